//! [`Objects`] as files of a data directory.
//!
//! A file is written under a temporary name, synced, and renamed. So a file with the name of an
//! object is always complete.

use std::collections::BTreeSet;
use std::io::{ErrorKind, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{OBJECT_BYTES_MAX, OBJECT_DIRS, Objects};
use crate::error::IoContext as _;
use crate::storage::{Storage, SyncSite};
use crate::traits::blocking;
use crate::{Error, LogFuture};

/// The suffix of a file that is being written.
const PARTIAL: &str = ".partial";

/// Handle to the objects in a data directory. Clones share the same state.
#[derive(Debug, Clone)]
pub struct ObjectFiles {
    storage: Arc<dyn Storage>,
    /// The object directories that are known to exist durably. The lock is held during each write,
    /// so writes never overlap.
    dirs: Arc<Mutex<BTreeSet<String>>>,
}

impl ObjectFiles {
    #[must_use]
    pub fn new(storage: Arc<dyn Storage>) -> Self {
        Self { storage, dirs: Arc::default() }
    }

    /// Stores an object durably. Creates its directory again if that has been deleted.
    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        let mut dirs = self.dirs.lock();
        let dir = name.split_once('/').map_or("", |(dir, _)| dir);
        match self.write_in(&mut dirs, dir, name, bytes) {
            // An operator has deleted the directory.
            Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
                dirs.remove(dir);
                self.write_in(&mut dirs, dir, name, bytes)
            }
            written => written,
        }
    }

    /// Writes an object under a temporary name in `dir`, syncs it, and renames it. First creates
    /// `dir`, unless it is in `dirs`.
    fn write_in(
        &self,
        dirs: &mut BTreeSet<String>,
        dir: &str,
        name: &str,
        bytes: &[u8],
    ) -> Result<(), Error> {
        if !dirs.contains(dir) {
            self.storage.create_dir(dir).context("create", dir)?;
            self.storage.sync_names("", SyncSite::ROOT_FOLDER)?;
            dirs.insert(dir.to_owned());
        }
        let partial = format!("{name}{PARTIAL}");
        let written = self.write_partial(&partial, bytes);
        let renamed =
            written.and_then(|()| self.storage.rename(&partial, name).context("rename", &partial));
        if renamed.is_err() {
            // Best effort: the next write or startup removes it.
            let _ = self.storage.remove(&partial);
        }
        renamed?;
        self.storage.sync_names(dir, SyncSite::OBJECTS_FOLDER)
    }

    fn write_partial(&self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        let file = self.storage.replace(path).context("create", path)?;
        file.write_at(&[IoSlice::new(bytes)], 0).context("write", path)?;
        file.sync_as(path, SyncSite::OBJECT)
    }
}

impl Objects for ObjectFiles {
    /// Writes the file even if it already exists, since after a failed sync, it may be only in the
    /// page cache.
    fn put(&self, name: &str, bytes: Bytes) -> LogFuture<'_, ()> {
        let files = self.clone();
        let name = name.to_owned();
        blocking(move || files.write(&name, &bytes))
    }

    fn get(&self, name: &str) -> LogFuture<'_, Option<Bytes>> {
        let storage = Arc::clone(&self.storage);
        let name = name.to_owned();
        blocking(move || storage.read_whole(&name, OBJECT_BYTES_MAX).context("read", &name))
    }

    fn list(&self, dir: &str) -> LogFuture<'_, Vec<String>> {
        let storage = Arc::clone(&self.storage);
        let dir = dir.to_owned();
        blocking(move || {
            let mut names = storage.names(&dir)?;
            names.retain(|name| !is_partial(name));
            Ok(names)
        })
    }

    fn delete(&self, name: &str) -> LogFuture<'_, ()> {
        let storage = Arc::clone(&self.storage);
        let name = name.to_owned();
        blocking(move || storage.remove_if_exists(&name).context("remove", &name))
    }
}

fn is_partial(name: &str) -> bool {
    name.ends_with(PARTIAL)
}

/// Removes the files of interrupted writes at startup. On failure, the next startup retries.
pub(crate) fn clear(storage: &dyn Storage) {
    for dir in OBJECT_DIRS {
        let names = storage.names(dir).unwrap_or_default();
        for name in names.iter().filter(|name| is_partial(name)) {
            let _ = storage.remove(&format!("{dir}/{name}"));
        }
    }
}
