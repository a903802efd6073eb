//! The state of modules. `_state` is the truth; caches and checkpoints only save memory and time.
//!
//! A [`DeploymentState`] is recovered from its cache, a checkpoint or the log, and hands out a
//! [`LaneState`] for each lane. A [`StateTask`] writes caches and checkpoints in the background;
//! without one, all state stays in memory. `broker/docs/internals/state.md` describes the design.

mod checkpoint;
mod recovery;
mod task;

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{
    CommitClass, Csn, DeploymentId, LaneId, Offset, PartitionId, RecordBatch, StartPosition,
    Timestamp,
};

use crate::cache::blocking;
use crate::database::Database;
use crate::internal::{StateKey, StateRecord};
use crate::{Append, Commit, Error};
use recovery::Loader;

pub use crate::cache::budget::StateBudget;
pub use crate::cache::change::{StateChange, StateChanges, StatePage, compare_keys, merge_layers};
pub use crate::cache::deployment::DeploymentState;
pub use crate::cache::lane::LaneState;
pub use crate::cache::layer::InlineKey;
pub use crate::cache::{DiskReads, KEY_OVERHEAD_BYTES, KeyRange, StateUnavailable, cost};
pub use task::StateTask;

/// The cost at which a commit of [`DeploymentState::write`] ends. With its last change, it fits a batch.
const WRITE_BYTES: u64 = 512 << 10;

/// An empty private state. If it is large, it has files until it is dropped.
pub fn scratch_state(db: &Database) -> Arc<LaneState> {
    DeploymentState::private(db.cache.get()).lane(PartitionId::CATALOG)
}

/// A private copy of a lane's state as it was before the commit `before`, which was made at `time`,
/// and the offset in `_state` at which the changes of that commit begin.
///
/// # Errors
/// [`Error::StateCompacted`] if compaction may have removed values that the lane had then;
/// [`Error::StateUnavailable`], [`Error::Quarantined`], [`Error::Log`].
pub async fn state_before(
    db: &Database,
    lane: LaneId,
    before: Csn,
    time: Timestamp,
) -> Result<(Arc<LaneState>, Offset), Error> {
    let (state, offset) = copy_before(db, lane.deployment, Some(lane.source), before, time).await?;
    Ok((state.lane(lane.source), offset))
}

/// Like [`state_before`], for one lane of a deployment or for all. It reads the same changes either way.
pub async fn copy_before(
    db: &Database,
    deployment: DeploymentId,
    lane: Option<PartitionId>,
    before: Csn,
    time: Timestamp,
) -> Result<(Arc<DeploymentState>, Offset), Error> {
    let Some(partition) = PartitionId::state_of(deployment) else {
        return Ok((DeploymentState::private(db.cache.get()), Offset::ZERO));
    };
    let loader = || Loader {
        state: DeploymentState::private(db.cache.get()),
        log: Arc::clone(&db.log),
        partition,
        only: Some((lane, before)),
    };
    for checkpoint in loader().checkpoints().await {
        let loader = loader();
        if loader.load_checkpoint(&checkpoint).await? {
            return Ok(loader.into_state());
        }
    }
    let loader = loader();
    let is_whole = loader.fold_log(time < db.state_history.retained_since(deployment)).await?;
    // The horizon may have moved while the log was read.
    if !is_whole && time < db.state_history.retained_since(deployment) {
        let since = db.state_history.configured_since(deployment);
        return Err(Error::StateCompacted(StartPosition::Time(since)));
    }
    Ok(loader.into_state())
}

impl DeploymentState {
    /// Logs and applies changes of a lane that is not running. Keys of the index are ignored,
    /// since they are derived. Many changes take several commits.
    ///
    /// # Errors
    /// Those of [`recover`](Self::recover) and [`Committer::commit`](crate::database::Committer::commit); some changes may be durable.
    pub async fn write(
        self: &Arc<Self>,
        db: &Database,
        source: PartitionId,
        mut changes: Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<(), Error> {
        let Some(partition) = self.partition else { return Ok(()) };
        let lane = self.lane(source);
        changes.retain(|(key, _)| !StateKey::is_derived(key));
        let mut changes = changes.into_iter().peekable();
        while changes.peek().is_some() {
            let (mut page, mut records, mut page_bytes) = (Vec::new(), Vec::new(), 0);
            while let Some((key, value)) = changes.next_if(|_| page_bytes < WRITE_BYTES) {
                page_bytes += cost(&key, value.as_deref().unwrap_or_default());
                records
                    .push(StateRecord { source, key: key.clone(), value: value.clone() }.encode());
                page.push((key, value));
            }
            let class = match page.iter().all(|(_, value)| value.is_none()) {
                true => CommitClass::Housekeeping,
                false => CommitClass::Produce,
            };
            lane.wait_for_room().await?;
            self.recover(db).await?;
            // Keeps a rebuild from emptying the state while it is read.
            let writer = self.writer.lock().await;
            if !self.is_ready() {
                return Err(StateUnavailable::new("it is being rebuilt").into());
            }
            let reader = Arc::clone(&lane);
            let (derived, bytes) = blocking(move || reader.derive(page, false)).await?;
            drop(writer);
            let appends = vec![Append::new(partition, RecordBatch::from_records(&records)?)];
            let doubt = Doubt(self);
            let committed =
                db.committer.commit(Commit { appends, class, ..Commit::default() }).await;
            if committed.as_ref().err().is_none_or(Error::has_no_side_effects) {
                std::mem::forget(doubt);
            }
            let start = committed?.base_offsets[0];
            lane.apply(&derived, bytes, start..Offset(start.0 + records.len() as u64));
        }
        Ok(())
    }

    /// Makes the next [recovery](Self::recover) rebuild the state without its cache, because a lane has
    /// panicked and may not have applied its last commits. These must be durable.
    pub async fn discard(&self) {
        // A recovery that is running may have missed them, and would make the state ready.
        let _writer = self.writer.lock().await;
        self.invalidate(&StateUnavailable::new("a lane has panicked"));
    }
}

/// Invalidates a state when it is dropped before the outcome of a commit or a flush is known.
struct Doubt<'a>(&'a DeploymentState);

impl Drop for Doubt<'_> {
    fn drop(&mut self) {
        self.0.invalidate(&StateUnavailable::new("the outcome of a change is unknown"));
    }
}

#[cfg(test)]
mod tests;
