//! Reads and copies a log that no broker is serving, a few megabytes at a time, to split or restore
//! it.

use std::sync::Arc;

use logmill_log::{
    ExpectedState, Log, LogFuture, LogStore, LogWriter, Objects, OpenLog, Recovered, StoredBatch,
};
use logmill_model::{Offset, PartitionId, Record, RecordBatch};
use parking_lot::Mutex;

use super::Error;

const READ_BYTES: usize = 8 << 20;

/// A log that is being filled with copied batches, one partition after another. After a crash, each
/// of its partitions must have a prefix of the batches that were appended to it.
pub trait Sink: Send + Sync {
    /// Returns the offset after the last batch that the log has in a partition.
    fn end(&self, partition: PartitionId) -> Offset;

    /// Appends one or more batches to a single partition. They keep their offsets, times and commit
    /// sequence numbers.
    fn append(&mut self, batches: Vec<StoredBatch>) -> LogFuture<'_, ()>;
}

/// Appends those of `batches` that `sink` does not have yet. It has some if an earlier copy was
/// interrupted.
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

/// A log that is open only for reading, with the files next to it.
pub struct Source {
    pub log: Arc<dyn Log>,
    pub objects: Arc<dyn Objects>,
    pub recovered: Recovered,
    /// The log's writer, which is kept only because dropping it stops the log.
    _writer: Mutex<Box<dyn LogWriter>>,
}

impl Source {
    /// Opens a log. Its recovery may change files, so pass a copy of a backup.
    ///
    /// # Errors
    /// Any error of [`LogStore::open`].
    pub async fn open(store: &dyn LogStore) -> Result<Self, Error> {
        let OpenLog { log, writer, recovered, .. } =
            store.open(ExpectedState::default(), Arc::new(|_| {})).await?;
        Ok(Self { log, objects: store.objects(), recovered, _writer: Mutex::new(writer) })
    }

    /// Copies the batches of a partition that `sink` does not have yet.
    ///
    /// # Errors
    /// If the partition has damage whose loss was not accepted; any error of the sink.
    pub async fn copy(&self, partition: PartitionId, sink: &mut dyn Sink) -> Result<(), Error> {
        let mut next = sink.end(partition);
        while let Some(batches) = self.read(partition, &mut next).await? {
            sink.append(batches).await?;
        }
        Ok(())
    }

    /// Calls `visit` with the offset and contents of each record of a partition, starting with the
    /// batch that contains `from`.
    ///
    /// # Errors
    /// If the partition has damage whose loss was not accepted; any error of `visit`.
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

    /// Reads the next batches from the offset `next` on, and advances `next` past them. Skips
    /// accepted losses. Returns `None` at the end of the partition.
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
