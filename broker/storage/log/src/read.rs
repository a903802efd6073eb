//! The read path of a file-backed log: the implementation of [`Log`] on journal files and segments.
//!
//! Reads are served from a cache of the newest batches if possible, and otherwise from files. A
//! *corruption* is a damaged region of a file, and a *loss* is a range of offsets that it has made
//! unreadable. Reads of a loss fail until an operator *accepts* it, and then skip it.

mod envelopes;
mod partition;
mod reader;
mod span;
mod time_corrections;
mod visible_log;

pub use partition::ByteLimit;
pub use time_corrections::TimeCorrections;

pub(crate) use partition::{CorruptRange, LastFile, Partition, SpansIn};
pub(crate) use span::{Span, points_from};
pub(crate) use visible_log::VisibleLog;

use std::ops::Range;
use std::sync::Arc;

use logmill_model::{Csn, Offset, PartitionId, Timestamp};

use crate::backup::Copied;
use crate::damage::AcceptedLosses;
use crate::traits::{BackupRequest, blocking};
use crate::{
    Corruption, EntryId, EnvelopePage, Error, Log, LogFuture, Loss, OffsetRange, Purge, Stats,
    StoredBatch,
};
use partition::{AtTime, Available, RetainedFrom};
use reader::{CorruptRead, Read};

/// Handle to the log in a data directory. Clones are cheap and can read concurrently. Every disk
/// read verifies checksums.
#[derive(Debug, Clone)]
pub struct JournalLog {
    pub(crate) visible: Arc<VisibleLog>,
}

impl JournalLog {
    pub(crate) fn new(visible: Arc<VisibleLog>) -> Self {
        Self { visible }
    }

    /// The losses that an operator had accepted when the log was opened.
    pub(crate) fn accepted(&self) -> &AcceptedLosses {
        self.visible.corruptions.accepted().expect("a log is opened with what was accepted")
    }

    /// All known corruption, accepted or not.
    pub(crate) fn all_corruptions(&self) -> Vec<Corruption> {
        self.visible.corruptions.all()
    }

    /// Whether all losses caused by a corruption were accepted.
    pub(crate) fn is_accepted(&self, corruption: &Corruption) -> bool {
        self.visible.is_accepted(corruption)
    }

    /// Reads a partition's batches from the offset `from` like [`Log::read`], but leaves them with
    /// the times that they were written with, even if the log's time was later set back.
    fn read_written(
        &self,
        partition: PartitionId,
        mut from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        let Some(state) = self.visible.partition(partition) else { return Ok(Vec::new()) };
        loop {
            let (ranges, next_loss) = match state.available(from, bytes_max) {
                Available::InMemory(batches) => return Ok(batches),
                Available::OnDisk(ranges, next_loss) => (ranges, next_loss),
                Available::Lost(lost) => return Err(corrupt_range(partition, &lost)),
                Available::OutOfRange { start, end } => {
                    return Err(Error::OutOfRange { partition, asked: from, start, end });
                }
            };

            let Read { mut batches, lost } =
                reader::read(&self.visible.files, partition, &ranges, from, bytes_max)?;

            // The read ends at the next known loss, so whatever it found from there on is ignored.
            if let Some(next_loss) = next_loss {
                batches.retain(|batch| batch.envelope.base_offset < next_loss);
            }
            let new_loss = lost.filter(|read| next_loss.is_none_or(|next| read.lost.from < next));
            if let Some(new_loss) = &new_loss {
                self.record_corruption(partition, new_loss);
            }
            if !batches.is_empty() {
                return Ok(batches);
            }

            // There is no batch at `from`. Continue after the gap, if it may be skipped.
            if let Some(CorruptRead { lost, .. }) = new_loss {
                if !state.is_accepted(lost.from, lost.to) {
                    return Err(corrupt_range(partition, &lost));
                }
                from = lost.to;
                continue;
            }
            let Some(last_range) = ranges.last() else { return Ok(batches) };
            from = match next_loss {
                Some(next_loss) if last_range.end >= next_loss => next_loss,
                // Compaction removed everything in these ranges.
                _ if last_range.end > from => last_range.end,
                _ => return Ok(batches),
            };
        }
    }

    /// Adds corruption that a read of `partition` ran into to the log's list of known corruption.
    fn record_corruption(&self, partition: PartitionId, found: &CorruptRead) {
        let CorruptRead { lost: CorruptRange { from, to, path, position }, bytes, what } = found;
        let lost = OffsetRange { partition, from: *from, to: *to };
        let corruption =
            Corruption { lost: Vec::from([lost]), ..Corruption::at(path, *position, *bytes, what) };
        self.visible.found(corruption);
    }

    /// The sequence number of the commit that created a partition, looked up in the catalog topic.
    /// Returns 0 for a partition that always exists, or if its catalog record is gone.
    fn created(&self, partition: PartitionId) -> Csn {
        let Some(offset) = partition.created_at() else { return Csn::ZERO };
        let batches = self.read(PartitionId::CATALOG, offset, 1).unwrap_or_default();
        match batches.first() {
            Some(batch) if batch.envelope.base_offset <= offset => batch.envelope.csn,
            _ => Csn::ZERO,
        }
    }
}

/// Blocking reads, for the log's own threads. [`Log`] provides the async equivalents.
impl JournalLog {
    /// Reads a partition's batches from the offset `from`, blocking the thread. See [`Log::read`].
    ///
    /// # Errors
    /// Same as the trait method.
    pub fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        Ok(self.visible.times.correct_all(self.read_written(partition, from, bytes_max)?))
    }

    /// Finds the first offset that was appended at `time` or later, blocking the thread. See
    /// [`Log::offset_at`].
    ///
    /// # Errors
    /// Same as the trait method.
    pub fn offset_at(&self, partition: PartitionId, time: Timestamp) -> Result<Offset, Error> {
        let Some(state) = self.visible.partition(partition) else { return Ok(Offset::ZERO) };
        match state.at_time(time, &self.visible.times) {
            AtTime::Known(offset) => Ok(offset),
            AtTime::In(range) => {
                let found = reader::offset_at(&self.visible.files, partition, &range, time)?;
                Ok(found.max(state.start()))
            }
        }
    }

    /// Finds the highest offset from which a partition still has `bytes` bytes, blocking the
    /// thread. See [`Log::retained_from`].
    #[must_use]
    pub fn retained_from(&self, partition: PartitionId, bytes: u64) -> Offset {
        let Some(state) = self.visible.partition(partition) else { return Offset::ZERO };
        let offset = match state.retained_from(bytes) {
            RetainedFrom::From(offset) => offset,
            RetainedFrom::In { range, base, spare_bytes } => {
                let files = &self.visible.files;
                let found = reader::point_after(files, partition, &range, spare_bytes);
                // An unreadable range is retained whole.
                found.ok().flatten().unwrap_or(base)
            }
        };
        offset.max(state.start())
    }

    /// Identifies the log entry that committed the batch with this offset, blocking the thread. See
    /// [`Log::entry_of`].
    ///
    /// # Errors
    /// Same as the trait method.
    pub fn entry_of(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<EntryId>, Error> {
        let Some(state) = self.visible.partition(partition) else { return Ok(None) };
        let Some(range) = state.range_at(offset) else { return Ok(None) };
        reader::entry_of(&self.visible.files, partition, &range, offset)
    }

    /// Reads a page of the batch envelopes that were committed after `csn`, blocking the thread.
    /// See [`Log::envelopes_after`].
    ///
    /// # Errors
    /// Same as the trait method.
    pub fn envelopes_after(&self, csn: Csn) -> Result<EnvelopePage, Error> {
        let mut page = envelopes::after(&self.visible, csn, envelopes::ENVELOPES_MAX)?;
        for (_, envelope) in &mut page.envelopes {
            self.visible.times.correct(envelope);
        }
        Ok(page)
    }
}

impl Log for JournalLog {
    fn durable_csn(&self) -> Csn {
        self.visible.durable_csn()
    }

    fn partitions(&self) -> Vec<(PartitionId, Range<Offset>)> {
        self.visible.partitions()
    }

    fn ends(&self, partition: PartitionId) -> Range<Offset> {
        self.visible.partition(partition).map_or(Offset::ZERO..Offset::ZERO, |state| state.ends())
    }

    fn partition_bytes(&self, partition: PartitionId) -> u64 {
        self.visible.partition(partition).map_or(0, |partition| partition.bytes())
    }

    fn losses(&self, partition: PartitionId) -> Vec<Loss> {
        let found = self.visible.corruptions.lost_of(partition);
        match self.visible.partition(partition) {
            Some(state) => state.losses(&found),
            None => found
                .iter()
                .map(|lost| Loss { offsets: lost.from..lost.to, is_accepted: false })
                .collect(),
        }
    }

    fn corruptions(&self) -> Vec<Corruption> {
        self.visible.unaccepted_corruptions()
    }

    fn stats(&self) -> Stats {
        self.visible.stats()
    }

    fn read_tail(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Option<Vec<StoredBatch>> {
        match self.visible.partition(partition) {
            Some(state) => state
                .tail_from(from, bytes_max)
                .map(|batches| self.visible.times.correct_all(batches)),
            None => Some(Vec::new()),
        }
    }

    fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> LogFuture<'_, Vec<StoredBatch>> {
        let log = self.clone();
        blocking(move || log.read(partition, from, bytes_max))
    }

    fn offset_at(&self, partition: PartitionId, time: Timestamp) -> LogFuture<'_, Offset> {
        let log = self.clone();
        blocking(move || log.offset_at(partition, time))
    }

    fn retained_from(&self, partition: PartitionId, bytes: u64) -> LogFuture<'_, Offset> {
        let log = self.clone();
        blocking(move || Ok(log.retained_from(partition, bytes)))
    }

    fn entry_of(&self, partition: PartitionId, offset: Offset) -> LogFuture<'_, Option<EntryId>> {
        let log = self.clone();
        blocking(move || log.entry_of(partition, offset))
    }

    fn envelopes_after(&self, csn: Csn) -> LogFuture<'_, EnvelopePage> {
        let log = self.clone();
        blocking(move || log.envelopes_after(csn))
    }

    fn back_up(&self, request: BackupRequest) -> LogFuture<'_, Copied> {
        let log = self.clone();
        blocking(move || log.back_up(&request))
    }

    fn ensure_partition(&self, partition: PartitionId) {
        // Looking up the creation may read from disk, and only matters if whole entries were lost.
        let since = if self.visible.is_hiding() { self.created(partition) } else { Csn::ZERO };
        self.visible.ensure_partition(partition, since);
    }

    fn trim(&self, partition: PartitionId, start: Offset) {
        self.visible.partition_or_new(partition).trim(start);
        self.visible.count_change();
    }

    fn invalidate_cached(&self, partition: PartitionId, end: Offset) {
        if let Some(state) = self.visible.partition(partition) {
            state.bypass_tail_before(end);
        }
    }

    fn purge(&self, purge: Arc<Purge>) -> LogFuture<'_, ()> {
        let result = self.visible.purges.add(purge);
        Box::pin(async { result.await.unwrap_or(Err(Error::Interrupted)) })
    }

    fn forget(&self, partition: PartitionId) {
        self.visible.forget(partition);
    }

    fn correct_time(&self, csn: Csn, time: Timestamp) {
        self.visible.times.add(csn, time);
    }
}

/// Builds the error for a read of the `lost` offsets.
fn corrupt_range(partition: PartitionId, lost: &CorruptRange) -> Error {
    let CorruptRange { from, to, path, position } = lost;
    let path = path.to_string();
    let position = *position;
    Error::CorruptRange { partition, from: *from, to: *to, path, position }
}
