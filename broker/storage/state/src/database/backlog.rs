//! Finds the oldest record that a reader has yet to process, for the lag of groups and deployments.
//!
//! Transaction markers and aborted records take offsets, but no reader gets them. They are not a backlog.

use logmill_log::StoredBatch;
use logmill_model::{Offset, PartitionId, Timestamp};

use super::Reader;

/// The maximum number of reads of one search, and the bytes of each after the first.
const READS_MAX: usize = 16;
const READ_BYTES_MAX: usize = 1 << 20;

/// Where a measurement of lag may look for the oldest record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// Only in the cache of the newest batches, so it never waits. Older records count as unreadable.
    Memory,
    /// Also on the disk or in the store.
    Storage,
}

/// The records of a partition from an offset on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backlog {
    /// There are none, apart from aborted ones.
    Empty,
    /// The append time of the oldest one, even if an open transaction holds it back. If the search has
    /// reached its limit, the time of the last batch that it passed.
    Since(Timestamp),
    /// The log cannot be read there.
    Unreadable,
}

impl Backlog {
    /// The age of the oldest record in milliseconds, if there is one and it can be read.
    pub fn age_ms(self, now: Timestamp) -> Option<u64> {
        match self {
            Self::Since(time) => Some(time.ms_until(now)),
            Self::Empty | Self::Unreadable => None,
        }
    }

    /// Finds the backlog of a reader of `partition` whose next offset is `from`.
    pub async fn find(
        reader: &Reader,
        lookup: Lookup,
        partition: PartitionId,
        mut from: Offset,
    ) -> Self {
        let empty = reader.views.removed_empty(partition);
        if empty.contains(&from) {
            from = empty.end;
        }
        let end = reader.log.end_offset(partition);
        if from >= end {
            return Self::Empty;
        }
        let mut backlog = Self::Unreadable;
        // The first batch usually has records.
        let mut bytes_max = 1;
        for _ in 0..READS_MAX {
            let batches = match reader.log.read_tail(partition, from, bytes_max) {
                Some(batches) => Ok(batches),
                None if lookup == Lookup::Memory => return Self::Unreadable,
                None => {
                    let _load = reader.memory.begin_load().await;
                    reader.log.read(partition, from, bytes_max).await
                }
            };
            let Ok(batches) = batches else { return Self::Unreadable };
            if let Some(oldest) =
                batches.iter().find(|stored| has_records(reader, partition, stored))
            {
                return Self::Since(oldest.envelope.append_ts);
            }
            let Some(last) = batches.last().filter(|last| last.envelope.end_offset() < end) else {
                return Self::Empty;
            };
            backlog = Self::Since(last.envelope.append_ts);
            from = last.envelope.end_offset();
            bytes_max = READ_BYTES_MAX;
        }
        backlog
    }
}

/// Whether a batch has records that are not aborted.
fn has_records(reader: &Reader, partition: PartitionId, stored: &StoredBatch) -> bool {
    stored.envelope.records > 0
        && !reader.views.transactions().index.is_aborted(partition, &stored.envelope)
}
