//! Removes the oldest records of partitions by moving their *starts*: their first offsets. Each
//! start is stored as a record of the internal topic `_segments`.
//!
//! That record also has the *empty tail* of the removed offsets: those at their end that had only
//! transaction markers and aborted records. A consumer whose position is in the empty tail has lost
//! nothing (see [`Views::removed_end`](crate::views::Views::removed_end)). And it has the append
//! time of the last removed record, which shows whether the partition still has all records of a
//! period.

use std::ops::Range;
use std::sync::Arc;

use logmill_model::{CommitClass, Offset, PartitionId, RecordBatch, Timestamp};
use tokio::sync::{Mutex, MutexGuard};

use super::{Committer, Reader};
use crate::internal::{SegmentsRecord, StartRecord};
use crate::{Append, Commit, Error};

/// The size of the first read in a search for the empty tail, in bytes. It is small, since the last
/// batch usually has records. Each further read is twice as large.
const READ_BYTES_MIN: usize = 1 << 10;
/// The size of the largest read in a search for the empty tail, in bytes.
const READ_BYTES_MAX: usize = 1 << 20;

/// The offsets at the end of a range that have only transaction markers and aborted records.
struct EmptyTail {
    /// The first of those offsets; the end of the range if there are none.
    start: Offset,
    /// The append time of the last record before the tail, if the search has read that record.
    last_record_ts: Option<Timestamp>,
}

/// Removes the oldest records of partitions by moving their starts. Cheap to clone.
#[derive(Clone)]
pub struct Trimmer {
    reader: Reader,
    committer: Committer,
    order: Arc<Mutex<()>>,
}

impl Trimmer {
    pub(super) fn new(reader: &Reader, committer: &Committer) -> Self {
        Self { reader: reader.clone(), committer: committer.clone(), order: Arc::default() }
    }

    /// Waits for the exclusive right to apply retention. The starts of two concurrent passes could
    /// be committed in the wrong order, which would move one back. The lock also excludes a
    /// [correction of the time](super::Database::accept_clock), so read the time after taking it.
    pub(crate) async fn lock_retention(&self) -> MutexGuard<'_, ()> {
        self.order.lock().await
    }

    /// Moves the starts of partitions up to these offsets, and waits until that is durable. Ignores
    /// an offset that is not after its partition's start.
    ///
    /// # Errors
    /// Any error of [`Committer::commit`].
    pub async fn trim(
        &self,
        starts: impl Iterator<Item = (PartitionId, Offset)>,
    ) -> Result<(), Error> {
        let moved: Vec<(PartitionId, Offset)> =
            starts.filter(|(id, offset)| *offset > self.reader.log.start_offset(*id)).collect();
        if moved.is_empty() {
            return Ok(());
        }
        let commit = self.trim_commit(&moved).await?;
        self.committer.commit(commit).await.map(drop)
    }

    /// Builds the commit that moves the starts of partitions to these offsets. May read from disk.
    pub(crate) async fn trim_commit(
        &self,
        starts: &[(PartitionId, Offset)],
    ) -> Result<Commit, Error> {
        Self::starts_commit(self.start_records(starts).await)
    }

    /// Builds the record for each of these new starts. May read from disk, to find the empty tails.
    pub(crate) async fn start_records(
        &self,
        starts: &[(PartitionId, Offset)],
    ) -> Vec<(PartitionId, StartRecord)> {
        let mut records = Vec::with_capacity(starts.len());
        for &(partition, offset) in starts {
            let tail = Box::pin(self.find_empty_tail(partition, offset)).await;
            let empty_from = (tail.start < offset).then_some(tail.start);
            let last_ts =
                tail.last_record_ts.or_else(|| self.reader.views.last_removed_ts(partition));
            records.push((partition, StartRecord { offset, empty_from, last_ts }));
        }
        records
    }

    /// Builds the commit that appends these start records to `_segments`.
    pub(crate) fn starts_commit(starts: Vec<(PartitionId, StartRecord)>) -> Result<Commit, Error> {
        let records: Vec<_> = starts
            .into_iter()
            .map(|(partition, start)| SegmentsRecord::Start(partition, Some(start)).encode())
            .collect();
        let append = Append::new(PartitionId::SEGMENTS, RecordBatch::from_records(&records)?);
        Ok(Commit { appends: vec![append], class: CommitClass::Housekeeping, ..Commit::default() })
    }

    /// Finds the empty tail of a partition's offsets before `end`, which may reach into offsets
    /// that are already removed. Searches backward in doubling steps, so the work is proportional
    /// to the length of the tail.
    async fn find_empty_tail(&self, partition: PartitionId, mut end: Offset) -> EmptyTail {
        // Internal topics and forwarding queues have no transactions.
        if partition.topic.is_internal()
            || self.reader.views.catalog().forwarded_to(partition).is_some()
        {
            return EmptyTail { start: end, last_record_ts: None };
        }

        let removed = self.reader.views.removed_empty(partition);
        let mut step = 1_u64;
        while end > removed.end {
            let first = Offset(end.0.saturating_sub(step)).max(removed.end);
            match self.read_empty_tail(partition, first..end).await {
                Ok(tail) if tail.start > first => return tail,
                Ok(_) => end = first,
                Err(error) => {
                    tracing::debug!(%partition, %error, "unreadable offsets count as removed records");
                    return EmptyTail { start: end, last_record_ts: None };
                }
            }
            step = step.saturating_mul(2);
        }
        EmptyTail { start: removed.start, last_record_ts: None }
    }

    /// Reads `offsets`, and returns their empty tail. An offset that has no batch, or is after the
    /// stable end, may have had a record, and so is not part of the tail.
    async fn read_empty_tail(
        &self,
        partition: PartitionId,
        offsets: Range<Offset>,
    ) -> Result<EmptyTail, Error> {
        let mut last_ts = None;
        let mut from = offsets.start;
        let mut next = offsets.start;
        let mut bytes_max = READ_BYTES_MIN;
        while next < offsets.end {
            let batches = self.reader.read(partition, next, bytes_max).await?;
            if batches.is_empty() {
                return Ok(EmptyTail { start: offsets.end, last_record_ts: last_ts });
            }
            for stored in &batches {
                let envelope = &stored.envelope;
                if envelope.records > 0 && envelope.base_offset < offsets.end {
                    last_ts = Some(envelope.append_ts);
                }
                if envelope.records > 0 || envelope.transaction.is_none() {
                    from = envelope.end_offset();
                } else if envelope.base_offset > next {
                    // Compaction has left a gap before this batch.
                    from = envelope.base_offset;
                }
                next = envelope.end_offset();
                if next >= offsets.end {
                    break;
                }
            }
            bytes_max = (2 * bytes_max).min(READ_BYTES_MAX);
        }
        Ok(EmptyTail { start: from.min(offsets.end), last_record_ts: last_ts })
    }
}
