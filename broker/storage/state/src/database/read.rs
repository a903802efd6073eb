//! The reader through which all features read the log.
//!
//! **It returns only committed records**, like Kafka's `read_committed`. It stops at the *stable
//! end*: the first offset of the oldest open transaction. A batch of an aborted transaction is
//! returned without its records, as after compaction, so that the caller still advances past its
//! offsets. The same applies to offsets that retention has removed, if they had only transaction
//! markers and aborted records.
//!
//! **It omits erased records.** Their batches keep their offsets, as after compaction. Only replays
//! and the broker's own work on an erasure use a reader that [shows them](Reader::showing).
//!
//! It likewise omits the [removed dead letters](crate::maintenance::closed_letters), for every reader.
//!
//! **It hides the header with a record's [lineage](Lineage)**, except from those who
//! [continue it](Reader::with_lineages).
//!
//! The views know the offsets of each aborted transaction as an *aborted range*. Maintenance
//! forgets a range once its records are removed from the log. The same goes for an erasure. A read that
//! overlaps with either is repeated.

use std::sync::Arc;

use logmill_log::{Log, StoredBatch};
use logmill_model::{
    Compression, Envelope, Lineage, Offset, PartitionId, Record, RecordBatch, StartPosition,
    Timestamp,
};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::Error;
use crate::clock::Clock;
use crate::limits::READ_TRIES_MAX;
use crate::read_memory::{ReadMemory, Source};
use crate::views::Views;
use crate::views::erasures::ShowErased;
use crate::views::quarantine::Quarantine;

/// Selects which records of transactions a read returns, like Kafka's `isolation.level`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Omits the records of aborted transactions, and stops before the first open transaction.
    Committed,
    /// Returns all records, including those of open and aborted transactions. Only Kafka clients
    /// may request this.
    Uncommitted,
}

/// Read-only access to a shard: the committed records of its log, and its views. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    pub log: Arc<dyn Log>,
    pub views: Arc<Views>,
    pub quarantine: Arc<Quarantine>,
    pub clock: Clock,
    /// The budget for the memory of batches that are being read or are held by readers.
    pub(super) memory: Arc<ReadMemory>,
    pub(super) shows_erased: ShowErased,
    pub(super) shows_lineages: bool,
}

impl Reader {
    /// Returns a reader that also returns these erased records.
    #[must_use]
    pub fn showing(&self, erased: ShowErased) -> Self {
        Self { shows_erased: erased, ..self.clone() }
    }

    /// Returns a reader that leaves the [header of a lineage](Lineage::HEADER) in its records. The
    /// caller must pass it to no client or module.
    #[must_use]
    pub fn with_lineages(&self) -> Self {
        Self { shows_lineages: true, ..self.clone() }
    }

    /// Reads about `bytes_max` bytes of committed batches, starting with the batch that contains
    /// `from`. Uses the log's cache if possible. Returns at least one batch if `from` is before the
    /// [stable end](Views::stable_end).
    ///
    /// A large record may have to wait for memory, so drop the results of earlier reads first.
    ///
    /// # Errors
    /// [`Error::ReadInterrupted`], which is retryable; any error of the log, such as
    /// [`Error::OffsetOutOfRange`].
    pub async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        Ok(self.read_with(None, Isolation::Committed, partition, from, bytes_max).await?.0)
    }

    /// Like [`read`](Self::read), but continues beyond the stable end. From there on, it also returns
    /// the records of open and aborted transactions.
    pub(crate) async fn read_past_open(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        let is_stable = from < self.views.stable_end(partition);
        let isolation = if is_stable { Isolation::Committed } else { Isolation::Uncommitted };
        Ok(self.read_with(None, isolation, partition, from, bytes_max).await?.0)
    }

    /// Like [`read`](Self::read), for the requests of clients. A read from disk first waits for one
    /// of `permits`, and skips damaged offsets whose loss an operator has accepted.
    ///
    /// Returns the batches, and the permit if the read needed one, so that the caller can hold it
    /// until the batches are sent.
    pub async fn read_limited<'a>(
        &self,
        permits: &'a Semaphore,
        isolation: Isolation,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<(Vec<StoredBatch>, Option<SemaphorePermit<'a>>), Error> {
        self.read_with(Some(permits), isolation, partition, from, bytes_max).await
    }

    /// Implements [`read`](Self::read) and, if `client_permits` is set,
    /// [`read_limited`](Self::read_limited). If there is no memory for the first batch, waits for
    /// some and reads again. Also reads again if an aborted range was forgotten during the read.
    async fn read_with<'a>(
        &self,
        client_permits: Option<&'a Semaphore>,
        isolation: Isolation,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<(Vec<StoredBatch>, Option<SemaphorePermit<'a>>), Error> {
        let memory = &self.memory;
        let mut reserved = None;
        for _ in 0..READ_TRIES_MAX {
            let mut removed = self.removed_ranges();
            let finished_erasures = self.views.lock_erasures().finished_count();
            let mut permit = None;
            let admitted = if let Some(batches) = self.log.read_tail(partition, from, bytes_max) {
                memory.admit(batches, Source::Cache, reserved.take())
            } else {
                let mut from = from;
                if let Some(permits) = client_permits {
                    permit = Some(permits.acquire().await.map_err(|_| Error::ShuttingDown)?);
                    from = self.log.after_accepted(partition, from);
                }
                let _load = memory.begin_load().await;
                // Count again, since a range that was removed during the wait does not affect the
                // read.
                removed = self.removed_ranges();
                let batches = self.read_disk(partition, from, bytes_max).await?;
                memory.admit(batches, Source::Storage, reserved.take())
            };

            let batches = match admitted {
                Ok(batches) if isolation == Isolation::Uncommitted => Some(batches),
                Ok(batches) => self.committed(partition, from, batches, removed)?,
                Err(no_room) => {
                    drop(permit);
                    reserved = Some(Box::pin(memory.wait_for(partition.topic, no_room)).await);
                    continue;
                }
            };
            let Some(mut batches) = batches else { continue };
            if client_permits.is_some() {
                self.cut_at_start(from, &mut batches)?;
            }
            if !self.shows_lineages {
                batches.iter_mut().for_each(hide_lineages);
            }
            if let Some(batches) = self.without_erased(batches, finished_erasures).await? {
                return Ok((self.without_removed_letters(batches).await?, permit));
            }
        }
        Err(Error::ReadInterrupted)
    }

    /// Removes the records before the partition's start from the `batches` of a read at `from`. The
    /// start can lie within the first batch, and a client gets whole batches.
    fn cut_at_start(&self, from: Offset, batches: &mut [StoredBatch]) -> Result<(), Error> {
        let Some(first) = batches.first_mut() else { return Ok(()) };
        let base = first.envelope.base_offset;
        if base < from {
            let cut = first.cut_before(self.log.start_offset(first.partition));
            if let Some(cut) = cut.map_err(|error| Error::Unreadable { base, error })? {
                *first = cut;
            }
        }
        Ok(())
    }

    /// Omits the removed dead letters from the batches of one read.
    async fn without_removed_letters(
        &self,
        mut batches: Vec<StoredBatch>,
    ) -> Result<Vec<StoredBatch>, Error> {
        let Some((first, last)) = batches.first().zip(batches.last()) else { return Ok(batches) };
        let partition = first.partition;
        let statuses = {
            let statuses = self.views.dead_letters();
            let (from, to) = (first.envelope.base_offset, last.envelope.end_offset());
            if !statuses.may_have_removed(partition, from, to) {
                return Ok(batches);
            }
            Arc::clone(&statuses)
        };
        // After a split, the statuses that remain here do not describe the records to forward.
        if self.views.catalog().forwarded_to(partition).is_some() {
            return Ok(batches);
        }

        let is_compressed =
            batches.iter().any(|stored| stored.envelope.compression != Compression::None);
        let remove = move || {
            for stored in &mut batches {
                let base = stored.envelope.base_offset;
                let rest = statuses.without_removed(stored);
                if let Some(rest) = rest.map_err(|error| Error::Unreadable { base, error })? {
                    *stored = rest;
                }
            }
            Ok(batches)
        };
        if is_compressed { logmill_task::blocking(remove).await? } else { remove() }
    }

    /// Removes the erased records from the batches of one read. `finished` is the view's count of
    /// finished erasures before that read. Returns `None` if the count has changed, so that the
    /// read must be repeated.
    async fn without_erased(
        &self,
        mut batches: Vec<StoredBatch>,
        finished: u64,
    ) -> Result<Option<Vec<StoredBatch>>, Error> {
        let erasures = {
            let erasures = self.views.lock_erasures();
            if erasures.finished_count() != finished {
                return Ok(None);
            }
            let may_have_erased = batches
                .first()
                .is_some_and(|oldest| erasures.may_be_in(oldest.partition, oldest.envelope.csn));
            if !may_have_erased || self.shows_erased == ShowErased::All {
                return Ok(Some(batches));
            }
            Arc::clone(&erasures)
        };

        let is_compressed =
            batches.iter().any(|stored| stored.envelope.compression != Compression::None);
        let shown = self.shows_erased;
        let remove = move || {
            for stored in &mut batches {
                let base = stored.envelope.base_offset;
                let rest = erasures.remove_from(stored, |erasure| shown.hides(erasure));
                if let Some(rest) = rest.map_err(|error| Error::Unreadable { base, error })? {
                    *stored = rest;
                }
            }
            Ok(Some(batches))
        };
        if is_compressed { logmill_task::blocking(remove).await? } else { remove() }
    }

    /// Reads the record at an offset, together with the envelope (the metadata) of its batch.
    /// Returns `None` if the record was removed or is not committed.
    pub async fn record_at(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<(Envelope, Record)>, Error> {
        let batches = match self.read(partition, offset, 1).await {
            Err(Error::OffsetOutOfRange { .. }) => return Ok(None),
            batches => batches?,
        };
        let Some(stored) = batches.first() else { return Ok(None) };
        Ok(stored.record_at(offset)?.map(|record| (stored.envelope, record)))
    }

    /// Resolves a start position to an offset of a partition. A time may require a read from disk.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] for an offset before the start or after the end; any error of
    /// the log.
    pub async fn position(
        &self,
        partition: PartitionId,
        at: StartPosition,
    ) -> Result<Offset, Error> {
        match at {
            StartPosition::Earliest => Ok(self.log.start_offset(partition)),
            // The records of an open transaction are still to come.
            StartPosition::Latest => Ok(self.views.stable_end(partition)),
            StartPosition::Offset(asked) => {
                let start = self.log.start_offset(partition);
                let end = self.log.end_offset(partition);
                if (start..=end).contains(&asked) {
                    Ok(asked)
                } else {
                    Err(Error::OffsetOutOfRange { asked, start, end })
                }
            }
            StartPosition::Time(time) => self.offset_at(partition, time).await,
            StartPosition::Ago(ms) => {
                self.offset_at(partition, self.clock.now().minus_ms(ms)).await
            }
        }
    }

    /// Returns the first offset that was appended at `time` or later; the partition's end if there
    /// is none yet.
    async fn offset_at(&self, partition: PartitionId, time: Timestamp) -> Result<Offset, Error> {
        let found = self.log.offset_at(partition, time).await;
        found.map_err(|error| Error::from_read(error, &self.views.catalog()))
    }

    /// Reads batches from storage. If `from` is among removed offsets that had only transaction
    /// markers and aborted records, returns an empty batch that leads to the partition's start.
    async fn read_disk(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        let read = self.log.read(partition, from, bytes_max).await;
        if matches!(read, Err(logmill_log::Error::OutOfRange { .. })) {
            let empty = self.views.removed_empty(partition);
            if empty.contains(&from) {
                return Ok(vec![removed_batch(partition, Offset(empty.end.0 - 1))]);
            }
        }
        read.map_err(|error| match error {
            // The next owner of the log has the records: clients try again there.
            logmill_log::Error::Fenced { .. } => Error::ShuttingDown,
            error => Error::from_read(error, &self.views.catalog()),
        })
    }

    /// Returns how many aborted ranges the views have forgotten so far. A change during a read
    /// means that its batches may include aborted records that can no longer be recognized.
    fn removed_ranges(&self) -> u64 {
        self.views.transactions().index.removed_count()
    }

    /// Reduces the batches that a read at `from` has returned to their committed records. `removed`
    /// is the result of [`removed_ranges`](Self::removed_ranges) before that read.
    ///
    /// Returns `None` if the read must be repeated: it may have records that were removed in the
    /// meantime, together with their aborted range. That is rare, since ranges are removed once a
    /// minute.
    fn committed(
        &self,
        partition: PartitionId,
        from: Offset,
        mut batches: Vec<StoredBatch>,
        removed: u64,
    ) -> Result<Option<Vec<StoredBatch>>, Error> {
        if let Some(first) = self.views.first_open(partition) {
            let stable = batches.partition_point(|stored| stored.envelope.base_offset < first);
            if stable == 0
                && from < first
                && let Some(next) = batches.first()
            {
                // Compaction has removed everything from `from` up to the open transaction. An
                // empty batch lets the caller advance to there.
                let base_offset = Offset(first.0 - 1);
                let envelope =
                    Envelope { base_offset, producer: None, transaction: None, ..next.envelope };
                return Ok(Some(vec![without_records(partition, &envelope, 0)]));
            }
            batches.truncate(stable);
        }

        for stored in batches.iter_mut().filter(|stored| stored.envelope.transaction.is_some()) {
            self.quarantine.require_transactions()?;
            let transactions = self.views.transactions();
            if transactions.index.removed_count() != removed {
                return Ok(None);
            }
            if transactions.index.is_aborted(partition, &stored.envelope) {
                *stored = without_records(partition, &stored.envelope, stored.envelope.last_delta);
            }
        }
        Ok(Some(batches))
    }
}

/// Removes the lineages from the records of a batch. Only the broker writes them, and it neither
/// compresses a batch nor numbers it like a producer.
fn hide_lineages(stored: &mut StoredBatch) {
    let StoredBatch { partition, envelope, batch } = stored;
    let is_produced = envelope.sequenced_by().is_some() && envelope.origin().is_none();
    if (envelope.has_lineage && !is_produced || *partition == PartitionId::SCHEDULES)
        && let Some(rest) = batch.plain().and_then(|plain| plain.without_control(Lineage::HEADER))
    {
        *envelope = Envelope { rewritten: envelope.rewritten, ..envelope.for_batch(&rest) };
        *batch = rest;
    }
}

/// Creates a batch that has no records, but spans the offsets from the envelope's base offset to
/// `last_delta` after it.
fn without_records(partition: PartitionId, envelope: &Envelope, last_delta: u32) -> StoredBatch {
    let batch = RecordBatch::empty(last_delta);
    StoredBatch { partition, envelope: envelope.for_batch(&batch), batch }
}

/// Creates a batch without records that takes a reader past the removed offset `base_offset`. Its
/// append time is zero, and so earlier than that of any stored batch.
fn removed_batch(partition: PartitionId, base_offset: Offset) -> StoredBatch {
    let envelope = Envelope::without_batch(base_offset, Timestamp::ZERO);
    without_records(partition, &envelope, 0)
}

#[cfg(test)]
mod tests;
