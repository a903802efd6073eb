//! The interface between the engine and a log, in terms of partitions, offsets, commit sequence
//! numbers (CSNs) and times.
//!
//! An *entry* is the log's record of one commit. A *loss* is a range of offsets that corruption has
//! made unreadable; once an operator *accepts* it, reads skip it. A *shared* log is in an object
//! store, where another broker can take it over. A *time correction* lowers the times of earlier
//! entries that were written with a clock that was ahead.
//!
//! **The interface exposes no paths, file positions or syncs**, except in the text of errors and
//! reports. [`open`](crate::open) returns a file-backed log, and
//! [`MemoryLog`](crate::memory::MemoryLog) is an in-memory one. `tests/conformance.rs` checks both
//! against the same reference model.

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::backup::{BackupSink, Copied};
use logmill_model::{Csn, DiskLevel, Envelope, Offset, PartitionId, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    Completion, Corruption, EntryId, Error, NewEntry, OnDiskLevel, Purge, Stats, Stopped,
    StoredBatch,
};

/// The future of an operation that may wait for a disk or a remote store.
pub type LogFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send + 'a>>;

/// Returns the error for a backup operation that only a shared log supports, such as
/// [`Log::checkpoint`].
pub(crate) fn not_shared<T: Send + 'static>() -> LogFuture<'static, T> {
    let error = Error::BackupRejected("the log is not in an object store".to_owned());
    Box::pin(std::future::ready(Err(error)))
}

/// Runs blocking disk I/O on the blocking thread pool.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> LogFuture<'static, T> {
    Box::pin(async { logmill_task::blocking(work).await? })
}

/// Wraps a result in a [`LogFuture`] that is ready immediately.
pub(crate) fn ready<T: Send + 'static>(result: Result<T, Error>) -> LogFuture<'static, T> {
    Box::pin(std::future::ready(result))
}

/// The read half of a log. Only durable batches are ever visible.
///
/// Methods that may wait return futures; all others are served from memory.
pub trait Log: fmt::Debug + Send + Sync {
    /// The CSN of the newest durable commit; 0 if the log is empty.
    fn durable_csn(&self) -> Csn;

    /// All partitions that have or had batches, in order, each with the offsets it serves.
    fn partitions(&self) -> Vec<(PartitionId, Range<Offset>)>;

    /// The offsets that a partition serves. The range starts at its first batch or at the offset
    /// that it was trimmed to, and ends after its last durable batch. Returns `0..0` for an unknown
    /// partition.
    fn ends(&self, partition: PartitionId) -> Range<Offset>;

    /// The total size of a partition's batches from its start offset on, as counted by
    /// [`StoredBatch::bytes`]. After a trim, the size may be an estimate.
    fn partition_bytes(&self, partition: PartitionId) -> u64;

    /// The ranges of a partition's offsets that corruption has made unreadable, whether accepted or
    /// not. The ranges may overlap.
    fn losses(&self, partition: PartitionId) -> Vec<Loss>;

    /// The corruption found so far whose loss has not been accepted.
    fn corruptions(&self) -> Vec<Corruption>;

    /// The log's write counters and file sizes.
    fn stats(&self) -> Stats;

    /// Like [`read`](Self::read), but serves only batches that are cached in memory. Returns `None`
    /// if the cache cannot serve `from`; the caller must then use `read`.
    fn read_tail(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Option<Vec<StoredBatch>>;

    /// Reads consecutive batches of a partition, starting with the batch that contains the offset
    /// `from`, or else the next batch.
    ///
    /// The result has at most `bytes_max` bytes, as counted by [`StoredBatch::bytes`], but at least
    /// one batch if any exists. It is empty at the end of the partition. A read never skips a loss
    /// that has not been accepted. Time corrections are applied to the batches.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] if `from` is below the partition's start, [`Error::CorruptRange`] if
    /// `from` is in a loss that has not been accepted, [`Error::Corrupt`] or [`Error::Io`].
    fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> LogFuture<'_, Vec<StoredBatch>>;

    /// Returns the offset of the first batch that was appended at `time` or later, or the
    /// partition's end offset if there is no such batch.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    fn offset_at(&self, partition: PartitionId, time: Timestamp) -> LogFuture<'_, Offset>;

    /// Returns the start offset for size-based retention: the highest known offset from which the
    /// partition still has `bytes` bytes, as counted by [`StoredBatch::bytes`]. Everything before
    /// that offset can be trimmed. Returns the current start if the partition is smaller.
    ///
    /// # Errors
    /// [`Error::Interrupted`].
    fn retained_from(&self, partition: PartitionId, bytes: u64) -> LogFuture<'_, Offset>;

    /// Returns the start offset for time-based retention: an offset before which everything was
    /// appended earlier than `time`, and can be trimmed. To save a read, it may precede up to a
    /// minute of such batches.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    fn retained_since(&self, partition: PartitionId, time: Timestamp) -> LogFuture<'_, Offset> {
        self.offset_at(partition, time)
    }

    /// Identifies the entry that committed the batch with this offset, provided that all later
    /// batches of the partition are still as they were committed. Returns `None` if there is no
    /// such batch, or if the cleaner may have removed a later one.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    fn entry_of(&self, partition: PartitionId, offset: Offset) -> LogFuture<'_, Option<EntryId>>;

    /// Returns a page of the batch envelopes of the entries after `csn`, including those of trimmed
    /// and deleted partitions. A log may omit envelopes that have no producer. Recovery calls this
    /// to rebuild the state of producers, before anything is appended.
    ///
    /// # Errors
    /// [`Error::Io`].
    fn envelopes_after(&self, csn: Csn) -> LogFuture<'_, EnvelopePage>;

    /// Confirms that no other broker appended anything before this call, so that earlier reads were
    /// not stale. Returns `None` if no confirmation is needed.
    ///
    /// # Errors
    /// [`Error::Fenced`] if another broker has taken over the log.
    fn confirm(&self) -> Option<LogFuture<'_, ()>> {
        None
    }

    /// Passes everything that is durable now to the sink of `request`, and verifies it on the way.
    ///
    /// # Errors
    /// [`Error::BackupRejected`], [`Error::ObjectDamaged`], [`Error::NotAccepted`] for corruption
    /// whose loss was not accepted, [`Error::Interrupted`], [`Error::Io`], or an error of the sink.
    fn back_up(&self, request: BackupRequest) -> LogFuture<'_, Copied>;

    /// Removes data from the log's storage, and waits until its bytes have left the disk or the
    /// object store. The log's maintenance task must be running. Dropping the future cancels the
    /// purge; what it has removed stays removed.
    ///
    /// # Errors
    /// [`Error::PurgeBlocked`] with the reason, such as corruption; [`Error::Io`], as for a full
    /// disk; [`Error::Interrupted`] at shutdown.
    fn purge(&self, purge: Arc<Purge>) -> LogFuture<'_, ()>;

    /// Preserves the durable contents of a shared log as they are now, so that
    /// [`LogStore::export`](crate::LogStore::export) can copy them later.
    ///
    /// # Errors
    /// [`Error::BackupRejected`] unless the log is shared, or a failure of the object store.
    fn checkpoint(&self) -> LogFuture<'_, Checkpoint> {
        not_shared()
    }

    /// Declares that a partition exists, so that its offsets are never reused. If the log has no
    /// batch of the partition, but has lost entries that may have had some, the partition's end
    /// moves past every offset that those entries can have used.
    fn ensure_partition(&self, partition: PartitionId);

    /// Raises the start offset of a partition to `start`, which makes earlier records unreadable.
    /// Also raises the end offset if it is below `start`. Neither is ever lowered.
    fn trim(&self, partition: PartitionId, start: Offset);

    /// Stops serving a partition's offsets before `end` from what is cached now. A cache may still
    /// have records that compaction has removed; no read that begins after this call returns them.
    fn invalidate_cached(&self, partition: PartitionId, end: Offset);

    /// Removes a partition whose topic was deleted. The partition then reads as empty, and nothing
    /// may be appended to it any more.
    fn forget(&self, partition: PartitionId);

    /// Records that the entry `csn` has set the log's time back to `time`. Earlier entries with a
    /// later time then count as written at `time`.
    fn correct_time(&self, csn: Csn, time: Timestamp);

    /// The first offset that a partition serves.
    fn start_offset(&self, partition: PartitionId) -> Offset {
        self.ends(partition).start
    }

    /// The offset after a partition's last durable batch, which Kafka calls its high watermark.
    fn end_offset(&self, partition: PartitionId) -> Offset {
        self.ends(partition).end
    }

    /// Returns the offset at which reading continues from `offset`: the end of the accepted losses
    /// that contain it, or `offset` itself if there are none.
    fn after_accepted(&self, partition: PartitionId, mut offset: Offset) -> Offset {
        let losses = self.losses(partition);
        while let Some(loss) =
            losses.iter().find(|loss| loss.is_accepted && loss.offsets.contains(&offset))
        {
            offset = loss.offsets.end;
        }
        offset
    }

    /// The parts of an offset range that are in no known loss, accepted or not. Use this to count
    /// records: a partition whose end was moved past a loss has offsets that never had a record.
    fn outside_losses(&self, partition: PartitionId, range: Range<Offset>) -> Vec<Range<Offset>> {
        outside(&self.losses(partition), range)
    }

    /// Counts the offsets of a range that are in no known loss, accepted or not.
    fn count_outside_losses(&self, partition: PartitionId, range: Range<Offset>) -> u64 {
        let outside = self.outside_losses(partition, range).into_iter();
        outside.map(|range| range.start.distance_to(range.end)).sum()
    }
}

/// The write half of a log. It has a single owner, since the order of calls determines the order of
/// entries.
///
/// Dropping the writer stops the log immediately, like a crash; [`close`](Self::close) is graceful.
pub trait LogWriter: fmt::Debug + Send {
    /// Queues an entry and returns immediately. The callback `done` runs exactly once, whatever
    /// happens. The queue is unbounded, so the caller must limit the bytes in flight.
    ///
    /// # Errors
    /// [`Stopped`] if the log has stopped. `done` has then received
    /// [`Durability::Unknown`](crate::Durability::Unknown).
    ///
    /// # Panics
    /// If the entry's CSN is not one above the previous one, or the entry exceeds the limits of
    /// `logmill_model::limits`.
    fn append(&mut self, entry: NewEntry, done: Completion) -> Result<(), Stopped>;

    /// Reports that a caller has more to commit, but is waiting for the pending entries to become
    /// durable. `_lasted` is how long it has had such a backlog. A log that delays writes in order
    /// to combine them can then write sooner, so that it does not limit the caller's throughput.
    fn report_backlog(&self, _lasted: Duration) {}

    /// Reports how full the disk is. An entry that is appended to a full disk waits for space, so
    /// the caller should reject the write beforehand.
    fn disk_level(&self) -> DiskLevel;

    /// Calls `watcher` with the current [disk level](Self::disk_level), and again whenever it
    /// changes. Replaces any previous watcher.
    fn watch_disk_level(&self, watcher: OnDiskLevel);

    /// Waits until everything appended is durable, then closes the log, so that recovery knows that
    /// nothing is missing. Entries for which the disk has no space are not written, and complete as
    /// [`Durability::Unknown`](crate::Durability::Unknown).
    ///
    /// # Errors
    /// The failure that stopped the log, now or earlier.
    fn close(self: Box<Self>) -> Result<(), Error>;
}

/// One page of the result of [`Log::envelopes_after`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvelopePage {
    /// The partition and envelope of each batch.
    pub envelopes: Vec<(PartitionId, Envelope)>,
    /// The CSN of the last commit that the page covers. The next page begins after it, and the last
    /// page ends with the newest commit.
    pub up_to: Csn,
    /// Whether all entries of the page were readable. If not, envelopes may be missing.
    pub is_whole: bool,
}

/// A range of a partition's offsets that corruption has made unreadable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// The unreadable offsets.
    pub offsets: Range<Offset>,
    /// Whether an operator has accepted the loss: the range then reads as a gap.
    pub is_accepted: bool,
}

/// Returns the parts of `range` that are in none of the `losses`, in ascending order.
fn outside(losses: &[Loss], range: Range<Offset>) -> Vec<Range<Offset>> {
    let mut lost: Vec<_> =
        losses.iter().map(|loss| (loss.offsets.start, loss.offsets.end)).collect();
    lost.sort_unstable();

    let mut next = range.start;
    let mut outside = Vec::new();
    // The empty loss at the end yields the part after the last real loss.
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
#[debug("BackupRequest")]
pub struct BackupRequest {
    /// The receiver of the files.
    pub sink: Arc<Mutex<dyn BackupSink>>,
    /// An empty local directory, in which a log on object storage is first written as files. The
    /// caller removes it.
    pub scratch: PathBuf,
    /// The name of the object directory whose objects, such as modules, the backup includes.
    pub objects: &'static str,
    /// Returns whether the backup includes the object with this name.
    pub has_object: fn(&str) -> bool,
    /// Returns whether an object is undamaged, given its name and content.
    pub is_intact: fn(&str, &[u8]) -> bool,
    /// The time that the backup records as its creation time.
    pub created: Timestamp,
    /// Progress callback with the copied and total bytes; returns `false` to cancel.
    pub on_progress: Box<dyn Fn(u64, u64) -> bool + Send + Sync>,
}

/// The preserved contents of a shared log at one moment, which any broker can read from the object
/// store.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The ID of the checkpoint in the object store.
    pub id: String,
    /// The log's time corrections: the CSN of each correcting entry, and the time that it set.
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
