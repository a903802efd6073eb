//! Watches a project's files for changes.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of watched files.
const FILES_MAX: usize = 10_000;
/// Build output and third-party directories.
const IGNORED: [&str; 5] = ["target", "node_modules", "vendor", "__pycache__", "package-lock.json"];
/// The endings of other build output.
const IGNORED_SUFFIXES: [&str; 3] = [".wasm", ".egg-info", ".tsbuildinfo"];

type Files = BTreeMap<PathBuf, (Option<SystemTime>, u64)>;

/// Directories of sources.
pub(super) struct Watched {
    dirs: Vec<PathBuf>,
    known: Files,
}

impl Watched {
    pub(super) fn new(mut dirs: Vec<PathBuf>) -> Self {
        // Keeps the outermost ones.
        dirs.sort();
        dirs.dedup_by(|inner, outer| inner.starts_with(outer));
        let known = files(dirs.clone());
        Self { dirs, known }
    }

    /// Waits until a file is written, created or removed, and the changes have settled.
    pub(super) async fn changed(&mut self) {
        let mut is_changed = false;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let dirs = self.dirs.clone();
            // An error means that the process is exiting.
            let Ok(now) = tokio::task::spawn_blocking(move || files(dirs)).await else { continue };
            if now != self.known {
                (self.known, is_changed) = (now, true);
            } else if is_changed {
                return;
            }
        }
    }
}

fn files(mut dirs: Vec<PathBuf>) -> Files {
    let mut found = Files::new();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let name = entry.file_name();
            let name = name.to_string_lossy();
            // This doesn't follow links.
            let Ok(metadata) = entry.metadata() else { continue };
            if name.starts_with('.')
                || IGNORED.contains(&&*name)
                || IGNORED_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
            {
                continue;
            }
            if metadata.is_dir() {
                dirs.push(path);
            } else if found.len() < FILES_MAX {
                found.insert(path, (metadata.modified().ok(), metadata.len()));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sources_are_watched() {
        let dir = tempfile::tempdir().unwrap();
        for path in [
            "src/lib.rs",
            "logmill.toml",
            "target/x",
            ".venv/y",
            "module.wasm",
            "vendor/z",
            "node_modules/a/b.js",
            "src/__pycache__/a.pyc",
            "package-lock.json",
            "a.egg-info/PKG-INFO",
        ] {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "1").unwrap();
        }
        let Watched { dirs, known: before } =
            Watched::new(vec![dir.path().join("src"), dir.path().to_owned()]);
        assert_eq!(dirs, [dir.path()]);
        assert_eq!(before.len(), 2);
        fs::write(dir.path().join("src/lib.rs"), "12").unwrap();
        assert_ne!(files(dirs), before);
    }
}
