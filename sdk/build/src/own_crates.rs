//! Keeps a project's own crates correct in the target directory that all projects share.
//!
//! Cargo identifies crates by their names and positions in their workspace, and treats results that
//! are newer than their sources as fresh. So it would use the library of another copy of a project,
//! or an outdated one after an older file was restored. Therefore a file records what the own
//! crates were built from. **If it doesn't prove that a result is current, the result is removed
//! before cargo runs.** Dependencies from registries and std stay.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::cargo::Crate;
use crate::digest::digest;
use crate::{Error, Options, cargo, target_dir};

/// In the target directory. Exists only while all own crates there are proven current.
const FILE: &str = "built-from.json";

/// The sources of the own crates in the target directory.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BuiltFrom {
    workspace: PathBuf,
    /// The names of its crates, including path dependencies.
    crates: BTreeSet<String>,
    /// The digest of each source file.
    files: BTreeMap<PathBuf, String>,
}

impl BuiltFrom {
    /// Removes the project's own crates from the target directory, unless they were built from the
    /// current files, or cargo sees which files are newer.
    pub(crate) fn check(
        crate_: &Crate,
        target_dir: &Path,
        options: &Options<'_>,
    ) -> Result<Self, Error> {
        let (workspace, crates) = cargo::own_crates(crate_, options)?;
        let path = target_dir.join(FILE);
        let recorded = Self::read(&path).filter(|recorded| {
            recorded.workspace == workspace
                && recorded.crates.is_superset(&crates)
                && recorded.is_current(&path)
        });
        // A failed build leaves crates of unknown state.
        if path.exists() {
            fs::remove_file(&path).map_err(|error| Error::io("failed to remove", &path, error))?;
        }
        if let Some(recorded) = recorded {
            return Ok(recorded);
        }
        target_dir::limit_artifacts(target_dir, target_dir::ARTIFACT_BYTES_MAX)?;
        cargo::clean(crate_, &crates, target_dir, options)?;
        Ok(Self { workspace, crates, files: BTreeMap::new() })
    }

    /// Records the sources of these libraries as well. If that fails, the next build starts from scratch.
    pub(crate) fn save(mut self, libraries: &[PathBuf], target_dir: &Path) {
        for library in libraries {
            let Ok(sources) = fs::read_to_string(library.with_extension("d")) else { return };
            for file in sources_of(&sources) {
                if let Some(digest) = digest(&file) {
                    self.files.insert(file, digest);
                }
            }
        }
        if let Ok(text) = serde_json::to_vec(&self) {
            // An error leaves no file or an unreadable one.
            let _ = fs::write(target_dir.join(FILE), text);
        }
    }

    fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    /// Whether each file is unchanged, or was changed after this record: cargo notices that, and
    /// removed files too.
    fn is_current(&self, path: &Path) -> bool {
        let changed =
            |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
        let written = changed(path);
        self.files.iter().all(|(file, recorded)| {
            digest(file).is_none_or(|actual| actual == *recorded) || changed(file) > written
        })
    }
}

/// Parses the sources that cargo lists for a library, as `library: file file` with escaped spaces.
fn sources_of(text: &str) -> Vec<PathBuf> {
    let Some((_, files)) = text.trim_end().split_once(": ") else { return Vec::new() };
    let files = files.replace("\\ ", "\0");
    files.split(' ').map(|file| file.replace('\0', " ").into()).collect()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn sources_are_read_as_cargo_writes_them() {
        let text = "/t/lib one.wasm: /a/src/lib.rs /a/my\\ data/x.txt\n";
        let expected: [PathBuf; 2] = ["/a/src/lib.rs".into(), "/a/my data/x.txt".into()];
        assert_eq!(sources_of(text), expected);
        assert_eq!(sources_of(""), Vec::<PathBuf>::new());
    }

    #[test]
    fn a_changed_file_with_an_old_time_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("lib.rs");
        let recorded = dir.path().join(FILE);
        let write = |text: &str, older_s: u64| {
            fs::write(&file, text).unwrap();
            let time = fs::metadata(&recorded)
                .map_or(SystemTime::UNIX_EPOCH, |metadata| metadata.modified().unwrap());
            let file = fs::File::options().write(true).open(&file).unwrap();
            file.set_modified(time - Duration::from_secs(older_s)).unwrap();
        };
        write("one", 0);
        let files = BTreeMap::from([(file.clone(), digest(&file).unwrap())]);
        let built = BuiltFrom { files, ..BuiltFrom::default() };
        fs::write(&recorded, "").unwrap();
        assert!(built.is_current(&recorded));
        write("two", 0);
        assert!(!built.is_current(&recorded), "as old as the record");
        write("two", 1000);
        assert!(!built.is_current(&recorded), "older");
        write("one", 1000);
        assert!(built.is_current(&recorded), "the same again");
        fs::remove_file(&file).unwrap();
        assert!(built.is_current(&recorded), "cargo notices removed files");
    }
}
