//! Reads and copies a log that no broker serves, a few megabytes at a time.

use std::sync::Arc;

use logmill_log::{
    ExpectedState, Log, LogFuture, LogStore, LogWriter, Objects, OpenLog, Recovered, StoredBatch,
};
use logmill_model::{Offset, PartitionId, Record, RecordBatch};
use parking_lot::Mutex;

use super::Error;

const READ_BYTES: usize = 8 << 20;

/// A log that is being filled, one partition after another. After a crash, each partition must have a prefix of its batches.
pub trait Sink: Send + Sync {
    /// The offset after the batches that it has of a partition.
    fn end(&self, partition: PartitionId) -> Offset;

    /// Appends at least one batch to one partition, with its offsets, time and CSN.
    fn append(&mut self, batches: Vec<StoredBatch>) -> LogFuture<'_, ()>;
}

/// Appends the batches that an interrupted copy has not written.
pub(super) async fn append_new(
    sink: &mut dyn Sink,
    mut batches: Vec<StoredBatch>,
) -> Result<(), Error> {
    batches.retain(|stored| stored.envelope.end_offset() > sink.end(stored.partition));
    if !batches.is_empty() {
        sink.append(batches).await?;
    }
    Ok(())
}

/// An open log to which nothing is appended.
pub struct Source {
    pub log: Arc<dyn Log>,
    pub objects: Arc<dyn Objects>,
    pub recovered: Recovered,
    /// Dropping it stops the log.
    _writer: Mutex<Box<dyn LogWriter>>,
}

impl Source {
    /// Opens a log. Its recovery may change files, so pass a copy of a backup.
    ///
    /// # Errors
    /// Those of [`LogStore::open`].
    pub async fn open(store: &dyn LogStore) -> Result<Self, Error> {
        let OpenLog { log, writer, recovered, .. } =
            store.open(ExpectedState::default(), Arc::new(|_| {})).await?;
        Ok(Self { log, objects: store.objects(), recovered, _writer: Mutex::new(writer) })
    }

    /// Copies the batches of a partition that `sink` lacks.
    ///
    /// # Errors
    /// A loss that was not accepted; those of the sink.
    pub async fn copy(&self, partition: PartitionId, sink: &mut dyn Sink) -> Result<(), Error> {
        let mut next = sink.end(partition);
        while let Some(batches) = self.read(partition, &mut next).await? {
            sink.append(batches).await?;
        }
        Ok(())
    }

    /// Visits the records of a partition, from the batch with the offset `from` on.
    ///
    /// # Errors
    /// A loss that was not accepted; those of `visit`.
    pub async fn scan(
        &self,
        partition: PartitionId,
        mut from: Offset,
        mut visit: impl FnMut(Offset, Record) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while let Some(batches) = self.read(partition, &mut from).await? {
            for StoredBatch { envelope, batch, .. } in batches {
                for (delta, record) in batch.decompressed()?.to_records() {
                    visit(RecordBatch::offset_at(envelope.base_offset, delta), record)?;
                }
            }
        }
        Ok(())
    }

    /// The first batches from `next` on, which it moves past them; None at the end.
    pub(super) async fn read(
        &self,
        partition: PartitionId,
        next: &mut Offset,
    ) -> Result<Option<Vec<StoredBatch>>, Error> {
        let ends = self.log.ends(partition);
        let from = self.log.after_accepted(partition, ends.start.max(*next));
        if from >= ends.end {
            return Ok(None);
        }
        let batches = self.log.read(partition, from, READ_BYTES).await?;
        let Some(last) = batches.last() else { return Ok(None) };
        *next = last.envelope.end_offset();
        Ok(Some(batches))
    }
}
