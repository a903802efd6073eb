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

/// The largest distance that one point covers, in bytes, unless it is a single entry.
const POINT_SPAN_BYTES: u64 = 32 * 1024;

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

/// Neighboring batches of one partition in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    pub(crate) base: Offset,
    pub(crate) time: Timestamp,
    pub(crate) position: u32,
    /// The length of the part of the file that has the batches. It also has those of other partitions.
    pub(crate) bytes: u32,
    /// The size of the batches, by [`StoredBatch::bytes`](crate::StoredBatch::bytes).
    pub(crate) batch_bytes: u32,
}

impl IndexEntry {
    pub(crate) fn begin(self) -> u64 {
        u64::from(self.position)
    }

    /// Where its last entry ends.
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
    /// By [`StoredBatch::bytes`](crate::StoredBatch::bytes).
    pub(crate) bytes: u64,
    pub(crate) first_time: Timestamp,
    pub(crate) last_time: Timestamp,
    pub(crate) points: Vec<IndexEntry>,
}

impl PartitionIndex {
    /// The empty index of a partition whose first batch is about to be added.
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

    /// Adds a batch of this entry. Entries come in the order of the file.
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

/// The index of a file that is being written or read.
#[derive(Debug, Default)]
pub(crate) struct IndexBuilder {
    partitions: HashMap<PartitionId, PartitionIndex>,
}

impl IndexBuilder {
    /// Adds a batch of this entry. Entries come in the order of the file.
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

    /// Adds the coverage of a partition in a segment, after its batches.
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
        // Its first batch may begin earlier, if retention has removed its first records.
        (index.base, index.end) = (base, end);
        (index.first_time, index.last_time) = (first_time, last_time);
    }

    /// Where the batches of each partition begin and end in the file.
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

/// The end of a sealed file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Seal {
    pub(crate) reason: SealReason,
    /// The entry CRC of the commit before its first.
    pub(crate) prev_crc: u32,
    /// Its last commit, or the one before its first if it has none.
    pub(crate) newest: CommitInfo,
    /// The file's size.
    pub(crate) end: u64,
}

/// The metadata of a sealed file, available without scanning it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) salt: Salt,
    pub(crate) first: Csn,
    pub(crate) seal: Seal,
    /// Ordered by partition.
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
