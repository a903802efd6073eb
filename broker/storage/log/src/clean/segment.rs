//! Writes a *segment*: the file into which the cleaner rewrites older *source files*.
//!
//! It consists of *blocks*, which are entries with the batches of one partition and a *table* that
//! lists them, then the *coverage*, which lists the offsets of each partition that it covers, and
//! finally a *seal*, the entry that ends a file.
//!
//! The file has its final name from the beginning, but becomes part of the log only once its record
//! in the internal topic `_segments` is durable. That record is committed after
//! [`SegmentWriter::finish`] returns. A file that a crash has left before then is garbage, which
//! recovery removes.

use std::io::IoSlice;
use std::sync::Arc;

use logmill_model::{PartitionId, limits};

use super::Throttle;
use crate::error::IoContext as _;
use crate::files::{EntryLocation, IndexBuilder, Seal};
use crate::format::{
    COVERAGE_BYTES, CommitInfo, Coverage, ENTRY_HEADER_BYTES, EntryBody, EntryHeader, EntryStamp,
    FileHeader, FileKind, Kind, ROW_BYTES_MAX, SEGMENT_FOLDER, Salt, SealReason, SegmentName,
    StartIdentity, control_entry,
};
use crate::journal::preallocate::spare;
use crate::storage::{Storage, StorageFile, SyncSite};
use crate::{Error, StoredBatch};

/// The target size of a block, in bytes.
const BLOCK_BYTES: usize = 256 * 1024;
/// An estimate of the bytes that a segment needs besides its blocks, unless it covers many
/// partitions.
const HEADERS_BYTES: u64 = 16 * 1024;
/// The bytes that are written between two syncs of a segment. This is small because the journal's
/// syncs wait while these bytes go to the disk.
const SYNC_BYTES: u64 = 8 * 1024 * 1024;

const _: () =
    assert!(BLOCK_BYTES + ROW_BYTES_MAX + limits::BATCH_BYTES_MAX < limits::COMMIT_BYTES_MAX);
const _: () = assert!(BLOCK_BYTES / ROW_BYTES_MAX < limits::APPENDS_MAX);

/// The identity of a new segment, and its place in the chain of commits.
#[derive(Debug, Clone, Copy)]
pub(super) struct Origin {
    pub(super) identity: StartIdentity,
    pub(super) name: SegmentName,
    /// The checksum of the last commit before the source files.
    pub(super) prev_crc: u32,
    /// The last commit of the source files.
    pub(super) newest: CommitInfo,
}

pub(super) struct SegmentWriter<'a> {
    storage: &'a dyn Storage,
    throttle: &'a Throttle,
    path: String,
    file: Arc<dyn StorageFile>,
    header: FileHeader,
    origin: Origin,
    position: u64,
    /// The file position up to which the segment has been synced.
    synced: u64,
    block: Block,
    index: IndexBuilder,
}

/// The batches of one partition that are collected for the next block.
#[derive(Default)]
struct Block {
    /// Copies of the batches. The originals would keep the large buffers that they were read from
    /// in memory.
    appends: Vec<StoredBatch>,
    /// An upper bound for the size of the block's table and batches.
    bytes: usize,
}

/// A complete and durable segment.
#[derive(Debug)]
pub(super) struct Written {
    pub(super) path: String,
    pub(super) header: FileHeader,
    pub(super) seal: Seal,
    pub(super) index: IndexBuilder,
}

impl<'a> SegmentWriter<'a> {
    /// Creates the segment's file and writes its header. `batches_bytes` is an upper bound for the
    /// size of its batches.
    pub(super) fn create(
        storage: &'a dyn Storage,
        origin: Origin,
        batches_bytes: u64,
        throttle: &'a Throttle,
    ) -> Result<Self, Error> {
        let path = origin.name.path();
        let StartIdentity { cluster, shard, epoch } = origin.identity;
        let header = FileHeader {
            format: crate::FORMAT_VERSION,
            kind: FileKind::Segment,
            shard,
            cluster,
            salt: Salt::random(&path)?,
            first: origin.name.first,
            epoch,
            supersedes: None,
        };
        // Tables may be as large as small batches.
        let bytes = 2 * batches_bytes + HEADERS_BYTES;
        let file = spare::create(storage, &path, bytes)?;
        let block = Block::default();
        let index = IndexBuilder::default();
        let mut writer = Self {
            storage,
            throttle,
            path,
            file,
            header,
            origin,
            position: 0,
            synced: 0,
            block,
            index,
        };
        writer.write(&[&header.encode()])?;
        Ok(writer)
    }

    /// Adds a batch to the segment. Partitions must follow one another, each with its batches in
    /// order.
    pub(super) fn push(&mut self, stored: &StoredBatch) -> Result<(), Error> {
        let StoredBatch { partition, envelope, batch } = stored;
        if self.block.is_full() || self.block.partition() != Some(*partition) {
            self.flush()?;
        }
        let batch = batch.unshared();
        self.block.bytes += ROW_BYTES_MAX + batch.bytes().len();
        self.block.appends.push(StoredBatch { partition: *partition, envelope: *envelope, batch });
        Ok(())
    }

    /// Writes the last block, the `coverage` and the seal. The file is durable, including its
    /// directory entry, when this returns.
    pub(super) fn finish(mut self, coverage: &[Coverage]) -> Result<Written, Error> {
        self.flush()?;
        for part in coverage.chunks(limits::APPENDS_MAX) {
            let mut table = Vec::with_capacity(part.len() * COVERAGE_BYTES);
            for row in part {
                row.encode(&mut table);
                self.index.cover(row);
            }
            self.write_entry(Kind::Coverage, &table, &[])?;
        }

        let newest = self.origin.newest;
        let reason = SealReason::Cleaned;
        self.write(&[&control_entry(Kind::Seal(reason), newest, newest.csn, &self.header)])?;
        // A reused spare file may be longer.
        self.file.truncate(self.position).context("truncate", &self.path)?;
        self.sync()?;
        self.storage.sync_names(SEGMENT_FOLDER, SyncSite::SEGMENT_FOLDER)?;
        let prev_crc = self.origin.prev_crc;
        let seal = Seal { reason, prev_crc, newest, end: self.position };
        Ok(Written { path: self.path, header: self.header, seal, index: self.index })
    }

    /// Writes the collected batches as a block, if there are any.
    fn flush(&mut self) -> Result<(), Error> {
        let Block { appends, .. } = std::mem::take(&mut self.block);
        if appends.is_empty() {
            return Ok(());
        }
        let CommitInfo { csn, time, .. } = self.origin.newest;
        let body = EntryBody::new(EntryStamp { csn, time }, &appends);
        let mut batches = body.batches.concat();
        batches.extend(body.padding());
        let location = self.write_entry(Kind::Block, &body.table, &batches)?;
        for append in appends {
            self.index.add(append.partition, location, &append.envelope);
        }
        Ok(())
    }

    /// Writes a block or a coverage entry, and returns its location. `batches` includes the
    /// padding.
    fn write_entry(
        &mut self,
        kind: Kind,
        table: &[u8],
        batches: &[u8],
    ) -> Result<EntryLocation, Error> {
        let Origin { prev_crc, newest, .. } = self.origin;
        let bytes = ENTRY_HEADER_BYTES + table.len() + batches.len();
        let header = EntryHeader {
            kind,
            shard: self.header.shard,
            prev_crc,
            length: u32::try_from(bytes).expect("at most COMMIT_BYTES_MAX"),
            table_bytes: u32::try_from(table.len()).expect("a part of the entry"),
            csn: newest.csn,
            epoch: self.header.epoch,
            time: newest.time,
            durable_csn: newest.csn,
            table_crc: crc32c::crc32c(table),
        };
        let location = EntryLocation::new(self.position, header.length);
        let (head, _) = header.encode(self.header.salt);
        self.write(&[&head, table, batches])?;
        Ok(location)
    }

    /// Appends `parts` to the file at the throttle's rate, and syncs after every [`SYNC_BYTES`].
    fn write(&mut self, parts: &[&[u8]]) -> Result<(), Error> {
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        self.throttle.take(bytes)?;
        let slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
        self.file.write_at(&slices, self.position).context("write", &self.path)?;
        self.position += bytes;
        if self.position - self.synced >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Error> {
        self.synced = self.position;
        let site = SyncSite::SEGMENT;
        self.file.sync_as(&self.path, site)
    }
}

impl Block {
    fn partition(&self) -> Option<PartitionId> {
        self.appends.first().map(|first| first.partition)
    }

    fn is_full(&self) -> bool {
        self.bytes >= BLOCK_BYTES
    }
}
