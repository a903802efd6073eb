//! The reader that all features share.
//!
//! **It returns only committed records.** It stops at the first offset of the oldest open transaction, and a
//! batch of an aborted one comes without its records, as after compaction.

use logmill_log::StoredBatch;
use logmill_model::{Envelope, Offset, PartitionId, Record, RecordBatch};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::Database;
use crate::Error;

/// Which records of transactions a reader gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Those of committed transactions, and nothing after an open one.
    Committed,
    /// All. Only Kafka clients may request this.
    Uncommitted,
}

impl Database {
    /// Reads batches starting at `from`, from memory if they are cached. Returns at least one if `from` is
    /// before the [stable end](crate::views::Views::stable_end).
    pub async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        let batches = match self.log.read_tail(partition, from, bytes_max) {
            Some(batches) => batches,
            None => self.read_disk(partition, from, bytes_max).await?,
        };
        self.committed(partition, from, batches)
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
        let (batches, permit) = match self.log.read_tail(partition, from, bytes_max) {
            Some(batches) => (batches, None),
            None => {
                let permit = permits.acquire().await.map_err(|_| Error::ShuttingDown)?;
                let from = self.log.after_accepted(partition, from);
                (self.read_disk(partition, from, bytes_max).await?, Some(permit))
            }
        };
        match isolation {
            Isolation::Committed => Ok((self.committed(partition, from, batches)?, permit)),
            Isolation::Uncommitted => Ok((batches, permit)),
        }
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

    async fn read_disk(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        let read = self.log.read(partition, from, bytes_max).await;
        read.map_err(|error| match error {
            // The next owner of the log has the records: clients try again there.
            logmill_log::Error::Fenced { .. } => Error::ShuttingDown,
            error => self.views.catalog().read_error(error),
        })
    }

    /// The committed part of the batches that a read at `from` has returned.
    fn committed(
        &self,
        partition: PartitionId,
        from: Offset,
        mut batches: Vec<StoredBatch>,
    ) -> Result<Vec<StoredBatch>, Error> {
        if let Some(first) = self.views.first_open(partition) {
            let stable = batches.partition_point(|stored| stored.envelope.base_offset < first);
            if let Some(next) = batches.first().filter(|_| stable == 0 && from < first) {
                // Compaction has removed everything up to the transaction. The reader must get there.
                let base_offset = Offset(first.0 - 1);
                let envelope =
                    Envelope { base_offset, producer: None, transaction: None, ..next.envelope };
                return Ok(vec![without_records(partition, &envelope, 0)]);
            }
            batches.truncate(stable);
        }
        for stored in batches.iter_mut().filter(|stored| stored.envelope.transaction.is_some()) {
            self.quarantine.require_transactions()?;
            let is_aborted =
                self.views.transactions().index.is_aborted(partition, &stored.envelope);
            // The index forgets a transaction once its records are removed, which may be during a read.
            if is_aborted || !self.log.ends(partition).contains(&stored.envelope.last_offset()) {
                *stored = without_records(partition, &stored.envelope, stored.envelope.last_delta);
            }
        }
        Ok(batches)
    }
}

fn without_records(partition: PartitionId, envelope: &Envelope, last_delta: u32) -> StoredBatch {
    let batch = RecordBatch::empty(last_delta);
    StoredBatch { partition, envelope: envelope.for_batch(&batch), batch }
}

#[cfg(test)]
mod tests;
