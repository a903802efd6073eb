//! Moves the starts of partitions.
//!
//! A start also records whether the last removed offsets had only transaction markers and aborted records. A
//! reader that is there has lost nothing (see [`Views::removed_end`](crate::views::Views::removed_end)).
//! It has the append time of the last removed record too, which shows whether a period is still complete.

use std::ops::Range;

use logmill_model::{CommitClass, Offset, PartitionId, RecordBatch, Timestamp};

use super::{Committer, Reader};
use crate::internal::{SegmentsRecord, StartRecord};
use crate::{Append, Commit, Error};

/// The reads of a search start small, since the last batch usually has records.
const READ_BYTES_MIN: usize = 1 << 10;
const READ_BYTES_MAX: usize = 1 << 20;

/// Removes the oldest records of partitions by moving their starts. Cheap to clone.
#[derive(Clone)]
pub struct Trimmer {
    pub(super) reader: Reader,
    pub(super) committer: Committer,
}

impl Trimmer {
    /// Durably moves the starts of partitions up to these offsets.
    ///
    /// # Errors
    /// Those of a commit.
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

    /// The commit that moves the starts of partitions to these offsets. May read from disk.
    pub(crate) async fn trim_commit(
        &self,
        starts: &[(PartitionId, Offset)],
    ) -> Result<Commit, Error> {
        Self::starts_commit(self.start_records(starts).await)
    }

    /// The records of these starts. May read from disk.
    pub(crate) async fn start_records(
        &self,
        starts: &[(PartitionId, Offset)],
    ) -> Vec<(PartitionId, StartRecord)> {
        let mut records = Vec::with_capacity(starts.len());
        for &(partition, offset) in starts {
            let (from, last_ts) = Box::pin(self.empty_from(partition, offset)).await;
            let empty_from = (from < offset).then_some(from);
            let last_ts = last_ts.or_else(|| self.reader.views.last_removed_ts(partition));
            let start = StartRecord { offset, empty_from, last_ts };
            records.push((partition, start));
        }
        records
    }

    /// The commit that stores these starts.
    pub(crate) fn starts_commit(starts: Vec<(PartitionId, StartRecord)>) -> Result<Commit, Error> {
        let records: Vec<_> = starts
            .into_iter()
            .map(|(partition, start)| SegmentsRecord::Start(partition, Some(start)).encode())
            .collect();
        let append = Append::new(PartitionId::SEGMENTS, RecordBatch::from_records(&records)?);
        Ok(Commit { appends: vec![append], class: CommitClass::Housekeeping, ..Commit::default() })
    }

    /// Where the markers and aborted records directly before `end` begin, including removed ones; `end` if
    /// there are none. Searches backward in doubling steps, so the work is proportional to their number.
    /// Also returns the append time of the record before them, if the search has read it.
    async fn empty_from(
        &self,
        partition: PartitionId,
        mut end: Offset,
    ) -> (Offset, Option<Timestamp>) {
        if partition.topic.is_internal()
            || self.reader.views.catalog().forwarded_to(partition).is_some()
        {
            return (end, None);
        }
        let removed = self.reader.views.removed_empty(partition);
        let mut step = 1_u64;
        while end > removed.end {
            let first = Offset(end.0.saturating_sub(step)).max(removed.end);
            match self.empty_from_within(partition, first..end).await {
                Ok((from, last_ts)) if from > first => return (from, last_ts),
                Ok(_) => end = first,
                Err(error) => {
                    tracing::debug!(%partition, %error, "unreadable offsets count as removed records");
                    return (end, None);
                }
            }
            step = step.saturating_mul(2);
        }
        (removed.start, None)
    }

    /// Where the markers and aborted records at the end of these offsets begin. An offset without a batch, or
    /// after the stable end, may have had a record. Also returns the append time of their last record.
    async fn empty_from_within(
        &self,
        partition: PartitionId,
        offsets: Range<Offset>,
    ) -> Result<(Offset, Option<Timestamp>), Error> {
        let mut last_ts = None;
        let mut from = offsets.start;
        let mut next = offsets.start;
        let mut bytes_max = READ_BYTES_MIN;
        while next < offsets.end {
            let batches = self.reader.read(partition, next, bytes_max).await?;
            if batches.is_empty() {
                return Ok((offsets.end, last_ts));
            }
            for stored in &batches {
                let envelope = &stored.envelope;
                if envelope.records > 0 && envelope.base_offset < offsets.end {
                    last_ts = Some(envelope.append_ts);
                }
                if envelope.records > 0 || envelope.transaction.is_none() {
                    from = envelope.end_offset();
                } else if envelope.base_offset > next {
                    from = envelope.base_offset;
                }
                next = envelope.end_offset();
                if next >= offsets.end {
                    break;
                }
            }
            bytes_max = (2 * bytes_max).min(READ_BYTES_MAX);
        }
        Ok((from.min(offsets.end), last_ts))
    }
}
