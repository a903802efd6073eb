//! Data directories of tests.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use logmill_backup::{Location, Repository};
use tempfile::TempDir;

use crate::small_disk::Mount;

/// A data directory; removed with its last handle.
#[derive(Debug, Clone)]
pub struct DataDir(Arc<Directory>);

#[derive(Debug)]
struct Directory {
    /// Dropped first, because a mount point can't be removed.
    mount: Option<Mount>,
    dir: TempDir,
}

impl DataDir {
    /// Creates an empty directory.
    #[must_use]
    pub fn new() -> Self {
        Self(Arc::new(Directory { mount: None, dir: tempfile::tempdir().unwrap() }))
    }

    /// Creates an empty directory on its own file system of this size.
    ///
    /// # Panics
    /// Without the permission to mount.
    #[must_use]
    pub fn on_small_disk(bytes: u64) -> Self {
        crate::require("mount");
        let dir = tempfile::tempdir().unwrap();
        let mount =
            Mount::over(dir.path(), bytes).expect("this test needs the permission to mount");
        Self(Arc::new(Directory { mount: Some(mount), dir }))
    }

    /// Remounts its small disk writable or read-only.
    pub fn set_writable(&self, writable: bool) {
        let mount = self.0.mount.as_ref().expect("it is on a small disk");
        mount.change(if writable { "rw" } else { "ro" }).unwrap();
    }

    /// The path.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.dir.path()
    }

    /// Writes a file that only its owner can access, and returns its path.
    #[must_use]
    pub fn write_secret(&self, name: &str, secret: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path().join(name);
        std::fs::write(&path, secret).unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        path
    }

    /// Copies all files.
    #[must_use]
    pub fn copy(&self) -> Self {
        Self::copy_of(self.path())
    }

    /// Copies only the log, without the files that a broker derives from it.
    #[must_use]
    pub fn copy_of_log(&self) -> Self {
        let copy = self.copy();
        for path in files(copy.path()) {
            if path.extension().is_some_and(|extension| extension == "index")
                || path.ends_with("views/state")
            {
                std::fs::remove_file(path).unwrap();
            }
        }
        copy
    }

    /// Restores the newest generation of a backup repository. With one shard, the result is a data
    /// directory. With several, it is what `--restore-from` takes.
    #[must_use]
    pub fn held_from(repository: &Path) -> Self {
        let repository =
            Repository::open(&Location::Directory(repository.to_owned()), None).unwrap();
        let restored = Self::new();
        repository.restore(&repository.find(None).unwrap(), restored.path(), &mut |_| {}).unwrap();
        restored
    }

    /// Like [`held_from`](Self::held_from), but as if it had been released with `--original-was-idle`.
    #[must_use]
    pub fn restored_from(repository: &Path) -> Self {
        let restored = Self::held_from(repository);
        for path in files(restored.path())
            .iter()
            .filter(|path| path.ends_with(logmill_model::Restores::OBJECT))
        {
            // The manifest of a cluster's backup has the size of each file.
            let width = std::fs::read(path).unwrap().len();
            let released = serde_json::to_string(&logmill_model::Restores::default()).unwrap();
            std::fs::write(path, format!("{released:width$}")).unwrap();
        }
        restored
    }

    /// Copies the files of this directory.
    #[must_use]
    pub fn copy_of(dir: &Path) -> Self {
        let copy = Self::new();
        for path in files(dir) {
            let to = copy.path().join(path.strip_prefix(dir).unwrap());
            std::fs::create_dir_all(to.parent().unwrap()).unwrap();
            std::fs::copy(path, to).unwrap();
        }
        copy
    }
}

impl Default for DataDir {
    fn default() -> Self {
        Self::new()
    }
}

/// All files in a directory, recursively.
#[must_use]
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let entries = match std::fs::read_dir(dir) {
        // A broker may have removed the directory since its parent was listed.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return found,
        entries => entries.unwrap(),
    };
    for entry in entries {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found
}
