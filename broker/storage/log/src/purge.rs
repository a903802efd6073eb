//! *Purging*: removing the bytes of deleted data from a log's storage on request.
//!
//! Routine cleaning works only where that frees enough space, so deleted data may stay in a file
//! indefinitely. A purge ([`Log::purge`](crate::Log::purge)) rewrites whatever it must, however
//! little that frees. Each kind of log has its own implementation; this file has what they share.

use std::fmt;
use std::sync::Arc;

use logmill_model::{Csn, Offset, PartitionId, RecordBatch};
use parking_lot::Mutex;

use crate::StoredBatch;

/// A request to remove data from a log's storage, and the progress of that work.
#[derive(Debug)]
pub struct Purge {
    pub scope: PurgeScope,
    progress: Mutex<PurgeProgress>,
}

/// The data that a [`Purge`] removes.
#[derive(Debug, Clone)]
pub enum PurgeScope {
    /// The batches of deleted topics and deployments, as far as a backup would copy them.
    DeletedPartitions,
    /// Everything that is no longer needed when the purge begins: deleted partitions, trimmed
    /// records, the superseded records and expired tombstones of compacted partitions, and the
    /// given erased records.
    Everything(Arc<dyn ErasedRecords>),
}

impl PurgeScope {
    pub(crate) fn is_everything(&self) -> bool {
        matches!(self, Self::Everything(_))
    }
}

/// Identifies the records that users have erased by their keys. The log does not know the rules.
pub trait ErasedRecords: fmt::Debug + Send + Sync {
    /// Whether a partition's batches from the commit `since` on may have erased records. If not,
    /// they need not be read.
    fn may_be_in(&self, partition: PartitionId, since: Csn) -> bool;

    /// Returns a batch without its erased records, or `None` if it has none. The result spans the
    /// same offsets, even if no record remains.
    ///
    /// # Errors
    /// If the batch may have erased records, but cannot be decompressed.
    fn remove_from(
        &self,
        stored: &StoredBatch,
    ) -> Result<Option<StoredBatch>, logmill_model::Error>;
}

/// How far a [`Purge`] has come.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PurgeProgress {
    /// The bytes of storage that are finished.
    pub done_bytes: u64,
    /// The bytes of storage that the purge examines.
    pub total_bytes: u64,
    /// A value from which the same log can [resume](Purge::resume) an interrupted purge. Only the
    /// log can interpret it. It is 0 at the beginning.
    pub position: u64,
    /// Whether everything is rewritten, and the purge waits until the old files or objects are
    /// deleted. A reader or a backup that still uses them delays that.
    pub awaits_deletion: bool,
}

impl Purge {
    /// Creates a request that starts at the beginning of the log.
    #[must_use]
    pub fn new(scope: PurgeScope) -> Arc<Self> {
        Self::resume(scope, 0)
    }

    /// Creates a request that continues an interrupted purge with the same erased records, which
    /// had reported this [`position`](PurgeProgress::position).
    #[must_use]
    pub fn resume(scope: PurgeScope, position: u64) -> Arc<Self> {
        let progress = PurgeProgress { position, ..PurgeProgress::default() };
        Arc::new(Self { scope, progress: Mutex::new(progress) })
    }

    /// Returns the progress that the log has last reported.
    #[must_use]
    pub fn progress(&self) -> PurgeProgress {
        self.progress.lock().clone()
    }

    /// Changes the reported progress. Only the log calls this.
    pub fn report(&self, change: impl FnOnce(&mut PurgeProgress)) {
        change(&mut self.progress.lock());
    }
}

impl StoredBatch {
    /// Returns this batch with only the records in `kept`, which must be a subset of its own. The
    /// offsets, the compression and the producer's sequence numbers stay the same.
    #[must_use]
    pub fn with_records(&self, kept: RecordBatch) -> Self {
        let batch = kept.compress_as(self.batch.codec());
        Self { partition: self.partition, envelope: self.envelope.for_batch(&batch), batch }
    }

    /// Returns this batch without its records before the offset `start`, or `None` if it has none.
    /// A partition's start can lie within a batch.
    ///
    /// # Errors
    /// If the batch begins before `start`, and cannot be decompressed.
    pub fn cut_before(&self, start: Offset) -> Result<Option<Self>, logmill_model::Error> {
        let base = self.envelope.base_offset;
        if base >= start {
            return Ok(None);
        }
        let records = self.batch.decompressed()?;
        let is_kept = |delta: u32| RecordBatch::offset_at(base, delta) >= start;
        if records.iter().all(|record| is_kept(record.offset_delta)) {
            return Ok(None);
        }
        Ok(Some(self.with_records(records.retain(|record| is_kept(record.offset_delta)))))
    }
}
