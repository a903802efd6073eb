//! Finds the oldest record that a consumer has yet to process, to report the time lag of groups and
//! deployments.
//!
//! Transaction markers and aborted records take offsets, but no consumer gets them, so the search
//! skips them.

use logmill_log::StoredBatch;
use logmill_model::{Offset, PartitionId, Timestamp};

use super::Reader;

/// The maximum number of reads in one search for the oldest record.
const READS_MAX: usize = 16;
/// The size limit of each read of a search after the first, in bytes.
const READ_BYTES_MAX: usize = 1 << 20;

/// Selects where [`Backlog::find`] may look for the oldest record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// Look only in the log's cache of the newest batches, so that the search never waits. Older
    /// records count as unreadable.
    Memory,
    /// Look in the cache, and also on the disk or in the object store.
    Storage,
}

/// Describes the records that a consumer has yet to process in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backlog {
    /// The consumer has no records to process, apart from aborted ones.
    Empty,
    /// The oldest unprocessed record was appended at this time. It counts even if an open
    /// transaction holds it back. If the search has reached its limit of reads, this is the time of
    /// the last batch that it skipped.
    Since(Timestamp),
    /// The log cannot be read at the consumer's position.
    Unreadable,
}

impl Backlog {
    /// Returns the age of the oldest unprocessed record, in milliseconds; `None` if there is no
    /// such record, or it cannot be read.
    pub fn age_ms(self, now: Timestamp) -> Option<u64> {
        match self {
            Self::Since(time) => Some(time.ms_until(now)),
            Self::Empty | Self::Unreadable => None,
        }
    }

    /// Finds the backlog of a consumer of `partition` whose next offset is `from`.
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
