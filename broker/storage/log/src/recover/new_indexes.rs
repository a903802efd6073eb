//! Buffers the indexes that recovery has rebuilt until it succeeds, since a failed startup must
//! change nothing on disk.

use crate::files::index_file;
use crate::storage::Storage;

/// The maximum total size of the buffered indexes, in bytes. Any others are rebuilt again on their
/// first read, or at the next startup.
const KEEP_BYTES_MAX: usize = 64 * 1024 * 1024;

#[derive(Default)]
pub(super) struct NewIndexes {
    /// The encoded indexes, each with the path of its log file.
    indexes: Vec<(String, Vec<u8>)>,
    /// The total size of the buffered indexes.
    bytes: usize,
}

impl NewIndexes {
    /// Buffers the `index` of the log file at `path`, unless that would exceed [`KEEP_BYTES_MAX`].
    pub(super) fn push(&mut self, path: &str, index: Vec<u8>) {
        if self.bytes + index.len() <= KEEP_BYTES_MAX {
            self.bytes += index.len();
            self.indexes.push((path.to_owned(), index));
        }
    }

    /// Writes the buffered indexes to disk. Their log files must be durably sealed.
    pub(super) fn write(&self, storage: &dyn Storage) {
        for (path, index) in &self.indexes {
            index_file::write(storage, path, index);
        }
    }
}
