//! The reader that all features share.
//!
//! **It returns only committed records.** It stops at the first offset of the oldest open transaction, and a
//! batch of an aborted one comes without its records, as after compaction. It passes removed offsets that had
//! only markers and aborted records.

use std::sync::Arc;

use logmill_log::{Log, StoredBatch};
use logmill_model::{Envelope, Offset, PartitionId, Record, RecordBatch, StartPosition, Timestamp};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::Error;
use crate::clock::Clock;
use crate::limits::READ_TRIES_MAX;
use crate::read_memory::{ReadMemory, Source};
use crate::views::Views;
use crate::views::quarantine::Quarantine;

/// Which records of transactions a reader gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Those of committed transactions, and nothing after an open one.
    Committed,
    /// All. Only Kafka clients may request this.
    Uncommitted,
}

/// Read-only access to a shard: the committed records of its log, and its views. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    pub log: Arc<dyn Log>,
    pub views: Arc<Views>,
    pub quarantine: Arc<Quarantine>,
    pub clock: Clock,
    pub(super) memory: Arc<ReadMemory>,
}

impl Reader {
    /// Reads batches starting at `from`, from memory if they are cached. Returns at least one if `from` is
    /// before the [stable end](Views::stable_end). May wait for the memory of a large record,
    /// so drop any earlier one first.
    ///
    /// # Errors
    /// [`Error::ReadInterrupted`], which is retryable; those of the log.
    pub async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        Ok(self.read_with(None, Isolation::Committed, partition, from, bytes_max).await?.0)
    }

    /// Like [`read`](Self::read), for clients: waits for one of these permits before it reads from disk, and
    /// starts after accepted losses. Also returns the permit, if it needed one.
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

    /// `client_permits` is set for [`read_limited`](Self::read_limited).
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
                // A removal during the wait does not affect the read.
                removed = self.removed_ranges();
                let batches = self.read_disk(partition, from, bytes_max).await?;
                memory.admit(batches, Source::Storage, reserved.take())
            };

            match admitted {
                Ok(batches) if isolation == Isolation::Uncommitted => return Ok((batches, permit)),
                Ok(batches) => {
                    if let Some(batches) = self.committed(partition, from, batches, removed)? {
                        return Ok((batches, permit));
                    }
                }
                Err(no_room) => {
                    drop(permit);
                    reserved = Some(Box::pin(memory.wait_for(partition.topic, no_room)).await);
                }
            }
        }
        Err(Error::ReadInterrupted)
    }

    /// The record at an offset, and the envelope of its batch; `None` if it was removed, or is not committed.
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

    /// The current offset of a position. May read from disk.
    pub async fn position(
        &self,
        partition: PartitionId,
        at: StartPosition,
    ) -> Result<Offset, Error> {
        match at {
            StartPosition::Time(time) => self.offset_at(partition, time).await,
            StartPosition::Ago(ms) => {
                self.offset_at(partition, self.clock.now().minus_ms(ms)).await
            }
            at => self.untimed_position(partition, at).map(Option::unwrap_or_default),
        }
    }

    /// The current offset of a position; None if the position is a time, which has to be looked up in the
    /// log.
    fn untimed_position(
        &self,
        partition: PartitionId,
        at: StartPosition,
    ) -> Result<Option<Offset>, Error> {
        let start = self.log.start_offset(partition);
        let end = self.log.end_offset(partition);
        match at {
            StartPosition::Earliest => Ok(Some(start)),
            // An open transaction is still to come.
            StartPosition::Latest => Ok(Some(self.views.stable_end(partition))),
            StartPosition::Offset(asked) if (start..=end).contains(&asked) => Ok(Some(asked)),
            StartPosition::Offset(asked) => Err(Error::OffsetOutOfRange { asked, start, end }),
            StartPosition::Time(_) | StartPosition::Ago(_) => Ok(None),
        }
    }

    /// The first offset that was appended at this time or later; the end if there is none yet.
    async fn offset_at(&self, partition: PartitionId, time: Timestamp) -> Result<Offset, Error> {
        let found = self.log.offset_at(partition, time).await;
        found.map_err(|error| Error::from_read(error, &self.views.catalog()))
    }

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

    fn removed_ranges(&self) -> u64 {
        self.views.transactions().index.removed_count()
    }

    /// The committed part of the batches that a read at `from` has returned. `removed` is the result of
    /// `removed_ranges` before that read.
    ///
    /// Returns `None` if the read must be repeated: it may have records that were removed in the meantime,
    /// together with their aborted range. That is rare, since ranges are removed once a minute.
    fn committed(
        &self,
        partition: PartitionId,
        from: Offset,
        mut batches: Vec<StoredBatch>,
        removed: u64,
    ) -> Result<Option<Vec<StoredBatch>>, Error> {
        if let Some(first) = self.views.first_open(partition) {
            let stable = batches.partition_point(|stored| stored.envelope.base_offset < first);
            if let Some(next) = batches.first().filter(|_| stable == 0 && from < first) {
                // Compaction has removed everything up to the transaction. The reader must get there.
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

fn without_records(partition: PartitionId, envelope: &Envelope, last_delta: u32) -> StoredBatch {
    let batch = RecordBatch::empty(last_delta);
    StoredBatch { partition, envelope: envelope.for_batch(&batch), batch }
}

/// A batch without records that takes a reader past a removed offset. It is older than any stored batch.
fn removed_batch(partition: PartitionId, base_offset: Offset) -> StoredBatch {
    let envelope = Envelope::without_batch(base_offset, Timestamp::ZERO);
    without_records(partition, &envelope, 0)
}

#[cfg(test)]
mod tests;
