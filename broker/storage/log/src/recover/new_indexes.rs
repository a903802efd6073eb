//! Rebuilt indexes, buffered until recovery succeeds: a failed startup changes nothing on disk.

use crate::files::index_file;
use crate::storage::Storage;

/// Maximum buffered bytes. Other indexes are rebuilt on first read, or at the next startup.
const KEEP_BYTES_MAX: usize = 64 * 1024 * 1024;

#[derive(Default)]
pub(super) struct NewIndexes {
    /// By the path of their file.
    indexes: Vec<(String, Vec<u8>)>,
    bytes: usize,
}

impl NewIndexes {
    pub(super) fn push(&mut self, path: &str, index: Vec<u8>) {
        if self.bytes + index.len() <= KEEP_BYTES_MAX {
            self.bytes += index.len();
            self.indexes.push((path.to_owned(), index));
        }
    }

    /// Writes them. The files must be durably sealed.
    pub(super) fn write(&self, storage: &dyn Storage) {
        for (path, index) in &self.indexes {
            index_file::write(storage, path, index);
        }
    }
}
