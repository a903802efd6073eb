//! Keeps a project's *own crates* (its workspace members and path dependencies) correct in the
//! target directory that all projects share.
//!
//! Cargo identifies crates by their names and their positions in their workspace, and treats
//! results that are newer than their sources as fresh. So it would use the library of another copy
//! of a project, or an outdated one after an older file was restored.
//!
//! Therefore a file records what the own crates were built from. **Unless that file proves that a
//! result is current, the result is removed before Cargo runs.** Dependencies from registries and
//! the standard library stay.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::cargo::Crate;
use crate::digest::digest;
use crate::{Error, Options, cargo, target_dir};

/// The name of the file in the target directory that stores a [`BuiltFrom`]. It exists only while
/// the own crates that it lists are proven to be current.
const FILE: &str = "built-from.json";

/// A record of the sources from which the own crates in the target directory were built.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BuiltFrom {
    /// The root directory of the Cargo workspace that was built last.
    workspace: PathBuf,
    /// The names of the workspace's crates, including path dependencies.
    crates: BTreeSet<String>,
    /// The SHA-256 of each source file, by its path.
    files: BTreeMap<PathBuf, String>,
}

impl BuiltFrom {
    /// Prepares the target directory for building `crate_`, and returns the record to
    /// [`save`](Self::save) afterward. It removes the results of the project's own crates, unless
    /// they were built from the current files or Cargo will notice the changes by itself.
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
        // The record is removed until the build succeeds, since a failed build leaves the crates in
        // an unknown state.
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

    /// Adds the sources of these newly built libraries to the record, and writes it to the target
    /// directory. If that fails, the next build rebuilds the own crates.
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

    /// Returns whether Cargo will build correctly from the recorded state: each source is
    /// unchanged, removed, or newer than the record's file at `path`. Cargo notices the last two by
    /// itself.
    fn is_current(&self, path: &Path) -> bool {
        let modified =
            |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
        let recorded_at = modified(path);
        self.files.iter().all(|(file, recorded)| {
            digest(file).is_none_or(|actual| actual == *recorded) || modified(file) > recorded_at
        })
    }
}

/// Parses the source paths from the dependency file that Cargo writes next to a library. Its format
/// is `library: file file`, with spaces in paths escaped.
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
