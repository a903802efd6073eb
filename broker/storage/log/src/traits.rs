//! The interface between the engine and a log: partitions, offsets, commit numbers and times.
//!
//! **It exposes no paths, file positions or syncs**, except in the text of errors and reports.
//! [`open`](crate::open) returns a file-backed log, and [`MemoryLog`](crate::memory::MemoryLog) is
//! an in-memory one; `tests/conformance.rs` checks both against the same reference model.

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use logmill_model::{BackupReport, Csn, DiskLevel, Envelope, Offset, PartitionId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{
    Completion, Corruption, EntryId, Error, NewEntry, OnDiskLevel, Stats, Stopped, StoredBatch,
};

/// The future of an operation that may wait for a disk or a remote store.
pub type LogFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send + 'a>>;

/// Rejects a step of a cluster's backup.
pub(crate) fn not_shared<T: Send + 'static>() -> LogFuture<'static, T> {
    let error = Error::BackupRejected("the log is not in an object store".to_owned());
    Box::pin(std::future::ready(Err(error)))
}

/// Runs blocking disk I/O on the blocking thread pool.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> LogFuture<'static, T> {
    // A join error means that the runtime is shutting down or the work panicked.
    Box::pin(async { tokio::task::spawn_blocking(work).await.unwrap_or(Err(Error::Interrupted)) })
}

/// An immediately ready result.
pub(crate) fn ready<T: Send + 'static>(result: Result<T, Error>) -> LogFuture<'static, T> {
    Box::pin(std::future::ready(result))
}

/// The read half of a log. Only durable batches are ever visible.
///
/// Methods that may wait return futures; all others are served from memory.
pub trait Log: fmt::Debug + Send + Sync {
    /// The newest durable commit.
    fn durable_csn(&self) -> Csn;

    /// All partitions that have or had batches, in order, each with the offsets it serves.
    fn partitions(&self) -> Vec<(PartitionId, Range<Offset>)>;

    /// The offsets that a partition serves: from its first batch, or where it was trimmed to, up to
    /// its high watermark. `0..0` for an unknown partition.
    fn ends(&self, partition: PartitionId) -> Range<Offset>;

    /// The size of a partition's batches from its start, by [`StoredBatch::bytes`]. After a trim it
    /// may be an estimate.
    fn partition_bytes(&self, partition: PartitionId) -> u64;

    /// The offsets of a partition that can't be read, by their start. Ranges may overlap.
    fn losses(&self, partition: PartitionId) -> Vec<Loss>;

    /// The corruption found so far whose loss has not been accepted.
    fn corruptions(&self) -> Vec<Corruption>;

    /// Write statistics.
    fn stats(&self) -> Stats;

    /// Like [`read`](Self::read), but only from memory. `None` when the batches are no longer there:
    /// use `read`.
    fn read_tail(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Option<Vec<StoredBatch>>;

    /// The batch that contains `from`, or the next one, and those that follow it, up to `bytes_max`
    /// by [`StoredBatch::bytes`]: at least one if one exists, none at the end. A read never passes a
    /// loss that has not been accepted. Times are corrected.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] when `from` is below the partition's start; [`Error::CorruptRange`]
    /// when it is lost; [`Error::Corrupt`], [`Error::Io`].
    fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> LogFuture<'_, Vec<StoredBatch>>;

    /// The offset of the first batch appended at `time` or later; the end if there is none.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    fn offset_at(&self, partition: PartitionId, time: Timestamp) -> LogFuture<'_, Offset>;

    /// The highest known offset from which the partition still has `bytes` bytes by
    /// [`StoredBatch::bytes`]; its start if it has fewer. Everything before it can be trimmed.
    ///
    /// # Errors
    /// [`Error::Interrupted`].
    fn retained_from(&self, partition: PartitionId, bytes: u64) -> LogFuture<'_, Offset>;

    /// The highest offset, known without reading batches, before which everything was appended
    /// earlier than `time`. Everything before it can be trimmed.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    fn retained_since(&self, partition: PartitionId, time: Timestamp) -> LogFuture<'_, Offset> {
        self.offset_at(partition, time)
    }

    /// The entry that committed the batch with this offset, if all later batches of the partition
    /// are as they were committed. `None` when there is no such batch, or when the cleaner may have
    /// removed a later one.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    fn entry_of(&self, partition: PartitionId, offset: Offset) -> LogFuture<'_, Option<EntryId>>;

    /// The envelopes of the entries after `csn`, in order, including those of trimmed and deleted
    /// partitions. Includes at least all with a producer. For recovery, before any append.
    ///
    /// # Errors
    /// [`Error::Io`].
    fn envelopes_after(&self, csn: Csn) -> LogFuture<'_, EnvelopePage>;

    /// Confirms that no other broker appended anything before this call, so that earlier reads were
    /// not stale. Returns `None` if no confirmation is needed.
    ///
    /// # Errors
    /// [`Error::Fenced`].
    fn confirm(&self) -> Option<LogFuture<'_, ()>> {
        None
    }

    /// Copies everything that is durable now, and verifies it.
    ///
    /// # Errors
    /// [`Error::BackupRejected`], [`Error::ObjectDamaged`]; [`Error::NotAccepted`] for corruption
    /// whose loss was not accepted. [`Error::Interrupted`], [`Error::Io`], [`Error::Sync`]: the
    /// backup is then marked as incomplete, and the next one continues it.
    fn back_up(&self, request: BackupRequest) -> LogFuture<'_, BackupReport>;

    /// Preserves everything that is durable now, for [`LogStore::export`](crate::LogStore::export).
    ///
    /// # Errors
    /// [`Error::BackupRejected`] unless the log is shared; those of its store.
    fn checkpoint(&self) -> LogFuture<'_, Checkpoint> {
        not_shared()
    }

    /// Declares that a partition exists. If the log has no batch of it but lost entries that may
    /// have had some, its end moves past every offset that those can have used.
    fn ensure_partition(&self, partition: PartitionId);

    /// Moves the start of a partition up to `start`, and its end if that is lower; never down.
    fn trim(&self, partition: PartitionId, start: Offset);

    /// Stops serving the offsets before `end` from what is cached now. A cache may still have records that
    /// compaction has removed; no read that begins after this call returns those.
    fn invalidate_cached(&self, partition: PartitionId, end: Offset);

    /// Removes a partition whose topic was deleted: it reads as empty. Nothing may be appended to it
    /// any more.
    fn forget(&self, partition: PartitionId);

    /// Records that entry `csn` has corrected the time to `time`: earlier entries with a later time
    /// count as written at that moment.
    fn correct_time(&self, csn: Csn, time: Timestamp);

    /// The first offset that a partition serves.
    fn start_offset(&self, partition: PartitionId) -> Offset {
        self.ends(partition).start
    }

    /// The offset after a partition's last durable batch: its high watermark.
    fn end_offset(&self, partition: PartitionId) -> Offset {
        self.ends(partition).end
    }

    /// Where reading resumes from `offset`: after the accepted losses that contain it.
    fn after_accepted(&self, partition: PartitionId, mut offset: Offset) -> Offset {
        let losses = self.losses(partition);
        let contains =
            |offset| move |loss: &&Loss| loss.is_accepted && loss.offsets.contains(&offset);
        while let Some(loss) = losses.iter().find(contains(offset)) {
            offset = loss.offsets.end;
        }
        offset
    }

    /// The parts of a range that are in no known loss, accepted or not. Use this to count records: an
    /// end that moved past a loss includes offsets that never had one.
    fn outside_losses(&self, partition: PartitionId, range: Range<Offset>) -> Vec<Range<Offset>> {
        outside(&self.losses(partition), range)
    }

    /// How many offsets of a range are in no known loss.
    fn count_outside_losses(&self, partition: PartitionId, range: Range<Offset>) -> u64 {
        let outside = self.outside_losses(partition, range).into_iter();
        outside.map(|range| range.start.distance_to(range.end)).sum()
    }
}

/// The write half of a log. One thread owns it, since it determines the order of entries.
///
/// Dropping it stops the log immediately, like a crash; [`close`](Self::close) is graceful.
pub trait LogWriter: fmt::Debug + Send {
    /// Queues an entry and returns immediately. `done` runs exactly once, whatever happens. The caller
    /// limits the bytes in flight.
    ///
    /// # Errors
    /// [`Stopped`]; `done` has then received [`Durability::Unknown`](crate::Durability::Unknown).
    ///
    /// # Panics
    /// When the entry's number is not one above the last one's, or the entry exceeds the limits of
    /// `logmill_model::limits`.
    fn append(&mut self, entry: NewEntry, done: Completion) -> Result<(), Stopped>;

    /// Reports that a proposer waits for the pending entries, and has had more work for this long. A
    /// log that delays writes to combine them can then avoid limiting its throughput.
    fn report_backlog(&self, _lasted: Duration) {}

    /// The disk level. An entry appended to a full disk waits for space, so reject it beforehand.
    fn disk_level(&self) -> DiskLevel;

    /// Calls `watcher` with the current level of the disk and with each new one. There is one
    /// watcher.
    fn watch_disk_level(&self, watcher: OnDiskLevel);

    /// Waits until everything appended is durable, then closes the log, so that recovery knows that
    /// nothing is missing. Entries for which the disk has no space are not written, and complete as
    /// [`Durability::Unknown`](crate::Durability::Unknown).
    ///
    /// # Errors
    /// The failure that stopped the log, now or earlier.
    fn close(self: Box<Self>) -> Result<(), Error>;
}

/// A page of a log's envelopes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvelopePage {
    pub envelopes: Vec<(PartitionId, Envelope)>,
    /// The page covers all commits up to this one, and the next page begins after it. The last page
    /// ends with the newest commit.
    pub up_to: Csn,
    /// Whether none of them is lost.
    pub is_whole: bool,
}

/// Offsets of a partition that can't be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// The range.
    pub offsets: Range<Offset>,
    /// Whether an operator has accepted the loss: the range then reads as a gap.
    pub is_accepted: bool,
}

/// The parts of a range that are in none of these losses.
fn outside(losses: &[Loss], range: Range<Offset>) -> Vec<Range<Offset>> {
    let mut lost: Vec<_> =
        losses.iter().map(|loss| (loss.offsets.start, loss.offsets.end)).collect();
    lost.sort_unstable();
    let mut next = range.start;
    let mut outside = Vec::new();
    for (from, to) in lost.into_iter().chain([(range.end, range.end)]) {
        let end = from.min(range.end);
        if next < end {
            outside.push(next..end);
        }
        next = next.max(to);
    }
    outside
}

/// Parameters of a backup.
#[derive(derive_more::Debug)]
#[debug("BackupRequest({to:?})")]
pub struct BackupRequest {
    /// A local directory that is empty or contains an earlier backup.
    pub to: PathBuf,
    /// The directory of the objects to include.
    pub objects: &'static str,
    /// Selects the objects to include by name.
    pub has_object: fn(&str) -> bool,
    /// Whether an object with this name is intact.
    pub is_intact: fn(&str, &[u8]) -> bool,
    pub created: Timestamp,
    /// Progress callback with the copied and total bytes; returns `false` to cancel.
    pub on_progress: Box<dyn Fn(u64, u64) -> bool + Send>,
}

/// A state of a shared log that any broker can read from the store.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Its name in the store.
    pub id: String,
    /// The log's time corrections.
    pub corrections: Vec<(Csn, Timestamp)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_outside_losses_are_found_whether_accepted_or_not() {
        let loss =
            |(from, to), is_accepted| Loss { offsets: Offset(from)..Offset(to), is_accepted };
        let losses = [loss((9, 1 << 40), false), loss((3, 5), false), loss((4, 6), true)];
        for ((from, to), more, expected) in [
            ((0, 3), None, vec![(0, 3)]),
            ((0, 12), None, vec![(0, 3), (6, 9)]),
            ((4, 8), Some((7, 8)), vec![(6, 7)]),
            ((3, 6), None, vec![]),
            ((8, 1 << 40), Some((0, 2)), vec![(8, 9)]),
            ((1 << 40, (1 << 40) + 2), None, vec![(1 << 40, (1 << 40) + 2)]),
            ((5, 5), None, vec![]),
            ((6, 5), None, vec![]),
        ] {
            let more = more.into_iter().map(|range| loss(range, false));
            let losses: Vec<Loss> = losses.iter().cloned().chain(more).collect();
            let found = outside(&losses, Offset(from)..Offset(to));
            let found: Vec<_> =
                found.into_iter().map(|range| (range.start.0, range.end.0)).collect();
            assert_eq!(found, expected, "{from} to {to}");
        }
    }
}
