//! The state of modules: a sorted map of keys and values for each lane.
//!
//! The internal topic `_state` logs every change, and is the source of truth. A *cache* on the
//! local disk and *checkpoints* among the log's files only save memory and time. A *private* state
//! is a temporary copy that is not logged, as for a replay. Each state also has an *index* of its
//! entries by due time, which is derived and never logged.
//!
//! A [`DeploymentState`] is recovered from its cache, a checkpoint or the log, and hands out a
//! [`LaneState`] for each lane. A [`StateTask`] writes caches and checkpoints in the background;
//! without one, all state stays in memory. `broker/internals/state.md` describes the design.

mod checkpoint;
mod erased;
mod recovery;
mod task;

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{
    CommitClass, Csn, DeploymentId, LaneId, Offset, PartitionId, RecordBatch, StartPosition,
    Timestamp,
};

use crate::cache::lane::KeyPresence;
use crate::cache::with_disk;
use crate::database::Database;
use crate::internal::{StateKey, StateRecord};
use crate::{Append, Commit, Error};
use recovery::{Loader, OnGap, Selection};

pub use crate::cache::budget::StateBudget;
pub use crate::cache::change::{StateChange, StateChanges, StatePage, compare_keys, merge_layers};
pub use crate::cache::deployment::DeploymentState;
pub use crate::cache::lane::LaneState;
pub use crate::cache::layer::InlineKey;
pub use crate::cache::{DiskReads, KEY_OVERHEAD_BYTES, KeyRange, StateUnavailable, cost};
pub use task::StateTask;

/// The size of changes at which a commit of [`DeploymentState::write`] takes no more, in bytes as
/// they count toward the state quota ([`cost`]). With its last change, the commit still fits one
/// batch.
const WRITE_BYTES: u64 = 512 << 10;

/// Creates an empty private state. If it grows large, it moves to temporary files, which are
/// removed when it is dropped.
pub fn scratch_state(db: &Database) -> Arc<LaneState> {
    DeploymentState::private(db.cache.get()).lane(PartitionId::CATALOG)
}

/// Builds a private copy of a lane's state as it was before the commit `before`, which was made at
/// `time`. Also returns the offset in `_state` at which the changes of that commit begin.
///
/// # Errors
/// [`Error::StateCompacted`] if compaction may have removed values that the lane had then;
/// [`Error::Quarantined`] if a part of `_state` is lost; [`Error::StateUnavailable`] or
/// [`Error::Log`] if a file cannot be read or written.
pub async fn state_before(
    db: &Database,
    lane: LaneId,
    before: Csn,
    time: Timestamp,
) -> Result<(Arc<LaneState>, Offset), Error> {
    let (state, offset) = copy_before(db, lane.deployment, Some(lane.source), before, time).await?;
    Ok((state.lane(lane.source), offset))
}

/// Like [`state_before`], but for the lane with this source partition, or for all lanes of the
/// deployment if `lane` is `None`. Copying one lane reads as much of the log as copying all.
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
        selection: Some(Selection { lane, before }),
    };
    for checkpoint in loader().checkpoints().await {
        let loader = loader();
        if loader.load_checkpoint(&checkpoint).await? {
            return Ok(loader.into_state());
        }
    }

    let loader = loader();
    let is_old = time < db.state_history.retained_since(deployment);
    let is_whole = loader.fold_log(if is_old { OnGap::Stop } else { OnGap::Continue }).await?;
    // The start of the retained history may have moved while the log was read.
    if !is_whole && time < db.state_history.retained_since(deployment) {
        let since = db.state_history.configured_since(deployment);
        return Err(Error::StateCompacted(StartPosition::Time(since)));
    }
    Ok(loader.into_state())
}

impl DeploymentState {
    /// Commits changes to the state of a lane that is not running, and applies them. A value of
    /// `None` deletes its key. Keys of the index are ignored, since they are derived. Many changes
    /// take several commits.
    ///
    /// # Errors
    /// Any error of [`recover`](Self::recover) or
    /// [`Committer::commit`](crate::database::Committer::commit). Some of the changes may be
    /// durable then.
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
            let mut page = Vec::new();
            let mut records = Vec::new();
            let mut page_bytes = 0;
            while page_bytes < WRITE_BYTES
                && let Some((key, value)) = changes.next()
            {
                page_bytes += cost(&key, value.as_deref().unwrap_or_default());
                records
                    .push(StateRecord { source, key: key.clone(), value: value.clone() }.encode());
                page.push((key, value));
            }
            let only_deletes = page.iter().all(|(_, value)| value.is_none());
            let class = if only_deletes { CommitClass::Housekeeping } else { CommitClass::Produce };

            lane.wait_for_room().await?;
            self.recover(db).await?;
            // The lock keeps a rebuild from emptying the state while its old values are read.
            let writer = self.writer.lock().await;
            if !self.is_ready() {
                return Err(StateUnavailable::new("it is being rebuilt").into());
            }
            let reader = Arc::clone(&lane);
            let (derived, bytes) =
                with_disk(move || reader.derive(page, KeyPresence::Unknown)).await?;
            drop(writer);

            // If this future is dropped, or the commit's outcome is unknown, the log may have
            // changes that the state lacks.
            let appends = vec![Append::new(partition, RecordBatch::from_records(&records)?)];
            let guard = InvalidateOnDrop(self);
            let committed =
                db.committer.commit(Commit { appends, class, ..Commit::default() }).await;
            if committed.as_ref().err().is_none_or(Error::has_no_side_effects) {
                std::mem::forget(guard);
            }
            let start = committed?.base_offsets[0];
            lane.apply(&derived, bytes, start..Offset(start.0 + records.len() as u64));
        }
        Ok(())
    }

    /// Invalidates the state, so that the next [recovery](Self::recover) rebuilds it without its
    /// cache. Call this after a lane has panicked, and so may not have applied its last commits,
    /// once those are durable.
    pub async fn discard(&self) {
        // A recovery that is running may have missed those commits, and would make the state ready.
        let _writer = self.writer.lock().await;
        self.invalidate(&StateUnavailable::new("a lane has panicked"));
    }
}

/// A guard that invalidates a state when it is dropped. It is forgotten instead once the outcome of
/// a commit or a flush is known.
struct InvalidateOnDrop<'a>(&'a DeploymentState);

impl Drop for InvalidateOnDrop<'_> {
    fn drop(&mut self) {
        self.0.invalidate(&StateUnavailable::new("the outcome of a change is unknown"));
    }
}

#[cfg(test)]
mod tests;
