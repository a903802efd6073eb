//! The readers' handle to one journal file or segment, which is shared through an `Arc`. A file is
//! *sealed* once it is finished.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::index::Seal;
use super::index_file;
use super::read_buffer::ReadBuffer;
use crate::Error;
use crate::error::IoContext as _;
use crate::format::FileHeader;
use crate::storage::{Storage, StorageFile};

#[derive(Debug)]
pub(crate) struct LogFile {
    /// An ID that is unique among the log's files while the log is open.
    pub(crate) id: u64,
    pub(crate) path: String,
    pub(crate) header: FileHeader,
    /// The description of the file's end; unset until it is sealed.
    seal: OnceLock<Seal>,
    /// The open file, if it was read recently.
    handle: Mutex<Option<Arc<dyn StorageFile>>>,
    /// When the file was last read, on a clock that counts the reads of all files. It identifies
    /// the least recently used file, which is closed first.
    pub(crate) used: AtomicU64,
    /// Set once the file is no longer part of the log. Dropping the last handle then removes it
    /// from this storage.
    obsolete: OnceLock<Arc<dyn Storage>>,
}

impl LogFile {
    pub(crate) fn new(id: u64, path: &str, header: FileHeader) -> Self {
        Self {
            id,
            path: path.to_owned(),
            header,
            seal: OnceLock::new(),
            handle: Mutex::default(),
            used: AtomicU64::new(0),
            obsolete: OnceLock::new(),
        }
    }

    pub(crate) fn set_seal(&self, seal: Seal) {
        self.seal.get_or_init(|| seal);
    }

    pub(crate) fn seal(&self) -> Option<&Seal> {
        self.seal.get()
    }

    /// The size of the file in bytes if it is sealed, and otherwise 0.
    pub(crate) fn sealed_bytes(&self) -> u64 {
        self.seal().map_or(0, |seal| seal.end)
    }

    /// Has the file and its index removed once the last handle is dropped.
    pub(crate) fn mark_obsolete(&self, storage: Arc<dyn Storage>) {
        self.obsolete.get_or_init(|| storage);
    }

    /// Whether the file will be removed once the last handle is dropped.
    pub(crate) fn is_obsolete(&self) -> bool {
        self.obsolete.get().is_some()
    }

    /// Returns the open file, and whether this call had to open it. Records `now` as the time of
    /// its last read.
    pub(crate) fn open(
        &self,
        storage: &dyn Storage,
        now: u64,
    ) -> Result<(Arc<dyn StorageFile>, bool), Error> {
        self.used.store(now, Relaxed);
        let mut handle = self.handle.lock();
        if let Some(file) = &*handle {
            return Ok((Arc::clone(file), false));
        }
        let file = storage.open(&self.path).context("open", &self.path)?;
        *handle = Some(Arc::clone(&file));
        Ok((file, true))
    }

    /// Closes the file once its current readers are done with it.
    pub(crate) fn close(&self) {
        let handle = self.handle.lock().take();
        drop(handle);
    }

    pub(crate) fn buffer(&self, file: Arc<dyn StorageFile>) -> ReadBuffer {
        ReadBuffer::new(&self.path, file)
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        if let Some(storage) = self.obsolete.get() {
            index_file::remove(&**storage, &self.path);
            if let Err(error) = storage.remove(&self.path) {
                tracing::warn!(
                    path = self.path,
                    %error,
                    "failed to remove obsolete file; it will be removed on restart"
                );
            }
        }
    }
}
