//! Operations made of several storage calls, or whose errors name the path.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::{Storage, StorageFile, StorageLock, SyncSite};
use crate::Error;
use crate::error::IoContext as _;
use crate::format::{
    CLUSTER_FILE, DecodedFileHeader, FILE_HEADER_BYTES, FOLDER, FileHeader, SEGMENT_FOLDER,
    SEGMENT_SUFFIX, SHARDS_FILE, SUFFIX, require_json_format,
};

/// Rejects a data directory or a backup that has a file in a format that cannot be read. Writes nothing and
/// needs no lock. Skips unreadable files, which recovery reports.
///
/// # Errors
/// [`Error::Format`].
pub fn require_format(storage: &dyn Storage) -> Result<(), Error> {
    for name in [CLUSTER_FILE, SHARDS_FILE] {
        if let Ok(Some(json)) = storage.read_whole(name, usize::MAX)
            && let Err(mismatch) = require_json_format(&json)
        {
            return Err(Error::Format { path: name.to_owned(), mismatch });
        }
    }
    for (dir, suffix) in [(FOLDER, SUFFIX), (SEGMENT_FOLDER, SEGMENT_SUFFIX)] {
        let names = storage.list(dir).unwrap_or_default();
        for name in names.iter().filter(|name| name.ends_with(suffix)) {
            let path = format!("{dir}/{name}");
            if let Ok(bytes) =
                storage.open(&path).and_then(|file| file.read_at(0, FILE_HEADER_BYTES))
                && let DecodedFileHeader::OtherFormat(mismatch) = FileHeader::decode(&bytes)
            {
                return Err(Error::Format { path, mismatch });
            }
        }
    }
    Ok(())
}

impl dyn Storage + '_ {
    /// Checks the directory's format, and takes its exclusive lock.
    ///
    /// # Errors
    /// [`Error::Locked`] if another process holds the lock; [`Error::Format`], without creating the
    /// lock file.
    pub(crate) fn own(&self) -> Result<Box<dyn StorageLock>, Error> {
        require_format(self)?;
        match self.lock() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(Error::Locked { place: self.place() })
            }
            lock => lock.context("lock", &self.place()),
        }
    }

    /// The names of the files in a directory. The list is empty if the directory is missing.
    pub(crate) fn names(&self, dir: &str) -> Result<Vec<String>, Error> {
        match self.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            names => names.context("list", dir),
        }
    }

    pub(crate) fn exists(&self, path: &str) -> Result<bool, Error> {
        match self.open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            file => file.map(|_| true).context("check for", path),
        }
    }

    /// Reads all bytes of a file. Returns `None` if it is missing, and fails if it is larger than
    /// `bytes_max`.
    pub(crate) fn read_whole(&self, path: &str, bytes_max: usize) -> io::Result<Option<Bytes>> {
        let file = match self.open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let length = usize::try_from(file.bytes()?).unwrap_or(usize::MAX);
        if length > bytes_max {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok(Some(file.read_at(0, length)?.into()))
    }

    pub(crate) fn remove_if_exists(&self, path: &str) -> io::Result<()> {
        match self.remove(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Creates an empty file at `path`, and first removes any existing one.
    pub(crate) fn replace(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.remove_if_exists(path)?;
        self.create(path)
    }

    /// Makes the names in a directory durable.
    pub(crate) fn sync_names(&self, dir: &str, site: SyncSite) -> Result<(), Error> {
        self.sync_dir(dir, site).map_err(|error| Error::sync(site, dir, error))
    }
}

impl dyn StorageFile + '_ {
    /// Makes this file durable. `path` and `site` describe the sync in the error.
    pub(crate) fn sync_as(&self, path: &str, site: SyncSite) -> Result<(), Error> {
        self.sync(site).map_err(|error| Error::sync(site, path, error))
    }
}
