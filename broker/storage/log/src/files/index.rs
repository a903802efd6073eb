//! The index of a log file. It is built while the file is written or scanned, and saved next to a
//! sealed file.
//!
//! **An index is derived data, never the source of truth.** It is not synced. Readers verify its
//! checksums and that it matches the file, and rebuild a missing or corrupt index.
//!
//! # Layout of an index file, version 1 (little-endian)
//!
//! | at | bytes | index file |
//! |---:|---:|---|
//! | 0 | 80 | header |
//! | 80 | 80 × partitions | a row for each partition, by topic and partition; header and rows are the *summary* |
//! | | 28 × points | the points of the first partition, then those of the second, and so on |
//!
//! | at | bytes | header |
//! |---:|---:|---|
//! | 0 | 8 | magic, `LOGMILLI` |
//! | 8 | 1 | version, 1 |
//! | 9 | 1 | why the file was sealed, as the kind of its seal |
//! | 10 | 2 | 0 |
//! | 12 | 4 | CRC-32C of all the summary but this field |
//! | 16 | 16 | salt of the file |
//! | 32 | 8 | first CSN of the file, as its header has it |
//! | 40 | 8 | CSN of its last commit; one below the first if it has none |
//! | 48 | 8 | time of its last commit |
//! | 56 | 4 | entry CRC of its last commit |
//! | 60 | 4 | entry CRC of the commit before its first |
//! | 64 | 8 | length of the file, with its seal |
//! | 72 | 4 | partitions |
//! | 76 | 4 | 0 |
//!
//! | at | bytes | row |
//! |---:|---:|---|
//! | 0 | 8 | topic |
//! | 8 | 4 | partition |
//! | 12 | 4 | CRC-32C of its points |
//! | 16 | 8 | offset of its first batch |
//! | 24 | 8 | offset after its last batch |
//! | 32 | 8 | records |
//! | 40 | 8 | bytes of its batches and their envelopes |
//! | 48 | 8 | append time of its first batch |
//! | 56 | 8 | append time of its last batch |
//! | 64 | 8 | where its points begin in the index file |
//! | 72 | 4 | points |
//! | 76 | 4 | 0 |
//!
//! | at | bytes | point |
//! |---:|---:|---|
//! | 0 | 8 | offset of its first batch |
//! | 8 | 8 | append time of that batch |
//! | 16 | 4 | where in the file the entry with that batch begins |
//! | 20 | 4 | bytes from there to the end of the point's last entry |
//! | 24 | 4 | bytes of its batches and their envelopes |
//!
//! A point represents adjacent batches of one partition. Their entries all lie within its byte
//! range, which spans at most 32 KiB or a single entry.

mod codec;

use std::collections::HashMap;

use logmill_model::{Csn, ENVELOPE_BYTES, Envelope, Offset, PartitionId, Timestamp};

use crate::format::{CommitInfo, Coverage, Salt, SealReason};

pub(crate) use codec::{SUMMARY_HEADER_BYTES, decode_points, decode_summary, summary_bytes};

/// The most bytes of a file that one point covers, unless it is a single entry.
const POINT_SPAN_BYTES: u64 = 32 * 1024;

/// The position and size of an entry in its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntryLocation {
    pub(crate) position: u32,
    pub(crate) bytes: u32,
}

impl EntryLocation {
    pub(crate) fn new(position: u64, bytes: u32) -> Self {
        let position = u32::try_from(position)
            .expect("a file is at most JOURNAL_FILE_BYTES_MAX and one entry");
        Self { position, bytes }
    }

    fn end(self) -> u64 {
        u64::from(self.position) + u64::from(self.bytes)
    }
}

/// A *point* of an index: the location of some adjacent batches of one partition in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    /// The offset of the first of the batches.
    pub(crate) base: Offset,
    /// The append time of the first of the batches.
    pub(crate) time: Timestamp,
    /// The file position of the entry that holds the first of the batches.
    pub(crate) position: u32,
    /// The length of the part of the file that holds the batches. That part may also hold batches
    /// of other partitions.
    pub(crate) bytes: u32,
    /// The total size of the point's batches in bytes, with a fixed size for the envelope of each,
    /// as [`StoredBatch::bytes`](crate::StoredBatch::bytes) counts it.
    pub(crate) batch_bytes: u32,
}

impl IndexEntry {
    pub(crate) fn begin(self) -> u64 {
        u64::from(self.position)
    }

    /// The file position at which the point's last entry ends.
    pub(crate) fn end(self) -> u64 {
        u64::from(self.position) + u64::from(self.bytes)
    }
}

/// The index of one partition in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartitionIndex {
    pub(crate) base: Offset,
    pub(crate) end: Offset,
    pub(crate) records: u64,
    /// The total size of the partition's batches in the file in bytes, with a fixed size for the
    /// envelope of each, as [`StoredBatch::bytes`](crate::StoredBatch::bytes) counts it.
    pub(crate) bytes: u64,
    pub(crate) first_time: Timestamp,
    pub(crate) last_time: Timestamp,
    pub(crate) points: Vec<IndexEntry>,
}

impl PartitionIndex {
    /// Creates the empty index of a partition whose first batch, with this envelope, is about to be
    /// added.
    pub(crate) fn before(envelope: &Envelope) -> Self {
        Self {
            base: envelope.base_offset,
            end: envelope.base_offset,
            records: 0,
            bytes: 0,
            first_time: envelope.append_ts,
            last_time: envelope.append_ts,
            points: Vec::new(),
        }
    }

    /// Adds a batch that is in the given `entry`. Batches must be added in the order of the file.
    pub(crate) fn add(&mut self, entry: EntryLocation, envelope: &Envelope) {
        self.end = envelope.end_offset();
        self.records += u64::from(envelope.records);
        let batch_bytes = envelope.bytes.saturating_add(ENVELOPE_BYTES as u32);
        self.bytes += u64::from(batch_bytes);
        self.last_time = envelope.append_ts;
        match self.points.last_mut() {
            // The entry has two appends to the partition.
            Some(point) if point.end() > u64::from(entry.position) => {
                point.batch_bytes = point.batch_bytes.saturating_add(batch_bytes);
            }
            Some(point) if entry.end() - point.begin() <= POINT_SPAN_BYTES => {
                point.bytes = entry.position + entry.bytes - point.position;
                point.batch_bytes = point.batch_bytes.saturating_add(batch_bytes);
            }
            _ => self.points.push(IndexEntry {
                base: envelope.base_offset,
                time: envelope.append_ts,
                position: entry.position,
                bytes: entry.bytes,
                batch_bytes,
            }),
        }
    }
}

/// The index of a file, while that file is being written or scanned.
#[derive(Debug, Default)]
pub(crate) struct IndexBuilder {
    partitions: HashMap<PartitionId, PartitionIndex>,
}

impl IndexBuilder {
    /// Adds a partition's batch that is in the given `entry`. Batches must be added in the order of
    /// the file.
    pub(crate) fn add(
        &mut self,
        partition: PartitionId,
        entry: EntryLocation,
        envelope: &Envelope,
    ) {
        self.partitions
            .entry(partition)
            .or_insert_with(|| PartitionIndex::before(envelope))
            .add(entry, envelope);
    }

    /// Sets the offsets and times of a partition to those that a segment's `coverage` states, which
    /// include compacted records. Must be called after the partition's batches were added.
    pub(crate) fn cover(&mut self, coverage: &Coverage) {
        let Coverage { partition, base, end, first_time, last_time } = *coverage;
        let index = self.partitions.entry(partition).or_insert_with(|| PartitionIndex {
            base,
            end,
            records: 0,
            bytes: 0,
            first_time,
            last_time,
            points: Vec::new(),
        });
        // The first batch may begin before the coverage, if retention has trimmed its first
        // records.
        index.base = base;
        index.end = end;
        index.first_time = first_time;
        index.last_time = last_time;
    }

    /// For each partition, the file positions at which its first entry begins and its last one
    /// ends.
    pub(crate) fn extents(&self) -> HashMap<PartitionId, (u64, u64)> {
        let extent = |(id, index): (&PartitionId, &PartitionIndex)| {
            let first = index.points.first()?;
            let last = index.points.last()?;
            Some((*id, (first.begin(), last.end())))
        };
        self.partitions.iter().filter_map(extent).collect()
    }

    pub(crate) fn partition(&self, partition: PartitionId) -> Option<&PartitionIndex> {
        self.partitions.get(&partition)
    }
}

/// The description of how a sealed (finished) file ends, and of its place in the chain of commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Seal {
    pub(crate) reason: SealReason,
    /// The checksum of the last commit before this file.
    pub(crate) prev_crc: u32,
    /// The file's last commit, or the last one before it if it has none.
    pub(crate) newest: CommitInfo,
    /// The file's size in bytes, including the seal.
    pub(crate) end: u64,
}

/// The metadata of a sealed file, available without scanning it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) salt: Salt,
    pub(crate) first: Csn,
    pub(crate) seal: Seal,
    /// One row for each partition with data in the file, ordered by partition.
    pub(crate) partitions: Vec<PartitionSummary>,
}

/// The summary of one partition in a sealed file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PartitionSummary {
    pub(crate) partition: PartitionId,
    pub(crate) base: Offset,
    pub(crate) end: Offset,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    pub(crate) first_time: Timestamp,
    pub(crate) last_time: Timestamp,
    pub(crate) points: IndexRange,
}

/// The position and checksum of one partition's points in an index file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexRange {
    pub(crate) position: u32,
    pub(crate) count: u32,
    pub(crate) crc: u32,
}

#[cfg(test)]
mod tests;
