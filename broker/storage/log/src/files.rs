//! Read access to the log's files: opens them on demand, closes the least recently used ones, and
//! caches their indexes.
//!
//! A file's index has *points* for each partition, each of which locates a few adjacent batches. A
//! *sealed* file is finished, and its index is stored next to it. Readers hold an open file through
//! an `Arc`, so closing it here does not affect them.

mod entries;
mod index;
mod index_cache;
pub(crate) mod index_file;
mod log_file;
mod read_buffer;
mod resync;
mod sealed;

pub(crate) use entries::Entries;
pub(crate) use index::{
    EntryLocation, IndexBuilder, IndexEntry, IndexRange, PartitionIndex, PartitionSummary, Seal,
    Summary,
};
pub(crate) use log_file::LogFile;
pub(crate) use read_buffer::{CHUNK_BYTES, ReadBuffer};
pub(crate) use resync::find_headers;
pub(crate) use sealed::{FileSnapshot, SealedFile, SealedFiles};

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use logmill_model::PartitionId;
use parking_lot::Mutex;

use crate::Error;
use crate::format::{FILE_HEADER_BYTES, FileHeader};
use crate::storage::{Storage, StorageFile};
use index_cache::IndexCache;

/// The maximum number of files that are kept open for readers.
const OPEN_MAX: usize = 64;

/// The open file handles and cached indexes of one log.
#[derive(Debug)]
pub(crate) struct Files {
    storage: Arc<dyn Storage>,
    next_id: AtomicU64,
    /// A counter of reads, which serves as the clock for finding the least recently used file.
    uses: AtomicU64,
    open: Mutex<Vec<Weak<LogFile>>>,
    points: IndexCache,
    access: Access,
    /// The lock that is held while an index is rebuilt, so that this is not done twice. In a
    /// read-only log, it also keeps the last rebuilt index, with the ID of its file.
    rebuilt: Mutex<Option<(u64, IndexBuilder)>>,
}

/// Whether a log may store the indexes that it rebuilds while reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    ReadOnly,
    ReadWrite,
}

impl Files {
    pub(crate) fn new(
        storage: Arc<dyn Storage>,
        access: Access,
        points_cache_bytes: usize,
    ) -> Self {
        Self {
            storage,
            next_id: AtomicU64::new(0),
            uses: AtomicU64::new(0),
            open: Mutex::default(),
            points: IndexCache::new(points_cache_bytes),
            access,
            rebuilt: Mutex::default(),
        }
    }

    pub(crate) fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    pub(crate) fn shared_storage(&self) -> Arc<dyn Storage> {
        Arc::clone(&self.storage)
    }

    /// Creates the read handle for an existing file, with a new ID. The file is not opened yet.
    pub(crate) fn add(&self, path: &str, header: FileHeader) -> Arc<LogFile> {
        Arc::new(LogFile::new(self.next_id.fetch_add(1, Relaxed), path, header))
    }

    /// Returns the open handle of a file, and opens it first if necessary.
    pub(crate) fn open(&self, file: &Arc<LogFile>) -> Result<Arc<dyn StorageFile>, Error> {
        let now = self.uses.fetch_add(1, Relaxed);
        let (handle, opened) = file.open(&*self.storage, now)?;
        if opened {
            self.track_open(file);
        }
        Ok(handle)
    }

    /// Adds a newly opened file to the list, and closes the least recently used one if there are
    /// then too many.
    fn track_open(&self, opened: &Arc<LogFile>) {
        let mut open = self.open.lock();
        open.retain(|file| file.strong_count() > 0);
        open.push(Arc::downgrade(opened));
        if open.len() > OPEN_MAX {
            let last_use =
                |file: &Weak<LogFile>| file.upgrade().map(|file| file.used.load(Relaxed));
            let oldest_index = (0..open.len()).min_by_key(|index| last_use(&open[*index]));
            let oldest = oldest_index.and_then(|index| open.swap_remove(index).upgrade());
            drop(open);
            if let Some(file) = oldest {
                file.close();
            }
        }
    }

    /// Returns a partition's index points in a sealed file: from the cache, from the location
    /// `range` in the stored index, or by rebuilding that index.
    pub(crate) fn points(
        &self,
        file: &Arc<LogFile>,
        partition: PartitionId,
        range: IndexRange,
    ) -> Result<Arc<[IndexEntry]>, Error> {
        if let Some(points) = self.points.get(file.id, partition) {
            return Ok(points);
        }
        if let Some(points) = index_file::read_points(&*self.storage, &file.path, range) {
            return Ok(self.points.put(file.id, partition, points));
        }

        // Another thread may have rebuilt the index while this one waited for the lock.
        let mut rebuilt = self.rebuilt.lock();
        let points = match index_file::read_points(&*self.storage, &file.path, range) {
            Some(points) => points,
            None => self.rebuild_index(file, partition, &mut rebuilt)?,
        };
        Ok(self.points.put(file.id, partition, points))
    }

    /// Rebuilds the missing or corrupt index of a sealed file, and returns a partition's points
    /// from it. The index is stored, or in a read-only log, left in `kept`.
    fn rebuild_index(
        &self,
        file: &Arc<LogFile>,
        partition: PartitionId,
        kept: &mut Option<(u64, IndexBuilder)>,
    ) -> Result<Vec<IndexEntry>, Error> {
        let Some(seal) = file.seal() else { return Ok(Vec::new()) };
        let index = match kept.take() {
            Some((id, index)) if id == file.id => index,
            _ => self.scan(file, seal)?,
        };
        let points = index.partition(partition).map(|index| index.points.clone());
        if self.access == Access::ReadOnly {
            *kept = Some((file.id, index));
            return Ok(points.unwrap_or_default());
        }
        let (_, bytes) = index.finish(file.header.salt, file.header.first, *seal);
        if index_file::write(&*self.storage, &file.path, &bytes) {
            tracing::warn!(path = file.path, "rebuilt a missing or corrupt index");
        }
        Ok(points.unwrap_or_default())
    }

    /// Builds the index of a sealed file from all its readable entries. Verifies their headers and
    /// lists of batches, but not the batches themselves.
    fn scan(&self, file: &Arc<LogFile>, seal: &Seal) -> Result<IndexBuilder, Error> {
        let mut buffer = file.buffer(self.open(file)?);
        let mut index = IndexBuilder::default();
        let mut entries = buffer.entries(file.header.salt, FILE_HEADER_BYTES as u64..seal.end);
        while let Some(head) = entries.next_head()? {
            let Ok(head) = head else {
                entries.skip()?;
                continue;
            };
            for coverage in &head.coverage {
                index.cover(coverage);
            }
            let location = EntryLocation::new(entries.position, head.header.length);
            for row in &head.rows {
                index.add(row.partition, location, &row.envelope);
            }
        }
        Ok(index)
    }
}
