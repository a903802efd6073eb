//! Makes deleted data leave one shard: by its deadline, and on the request to erase record keys.
//!
//! | Module | Work |
//! |---|---|
//! | `passes` | Decides when a *full pass* runs, and reports whether the *deletion deadline* is at risk |
//! | `full_pass` | The steps of one pass, which removes all deleted, expired and superseded data from storage |
//! | `erase` | This shard's steps of an *erasure*, which hides some keys and deletes their state |
//!
//! [`Erasures`](crate::Erasures) coordinates both across the shards of a cluster.

mod erase;
mod full_pass;
mod passes;

use std::sync::Arc;
use std::time::Duration;

use logmill_state::database::Database;
use logmill_state::maintenance::snapshots::SnapshotTask;
use logmill_state::store::StateTask;
use tokio::sync::watch;

use crate::Schedules;
use crate::reconciler::Reconciler;
use passes::Activity;

/// The handle for removing deleted data from this shard. Clones share their state.
#[derive(Clone)]
pub struct Deletion {
    db: Arc<Database>,
    reconciler: Reconciler,
    schedules: Schedules,
    state_task: StateTask,
    snapshot_task: SnapshotTask,
    /// The time within which deleted data must leave storage.
    deadline: Duration,
    activity: watch::Sender<Activity>,
}

impl Deletion {
    pub(crate) fn new(
        reconciler: Reconciler,
        schedules: Schedules,
        state_task: StateTask,
        snapshot_task: SnapshotTask,
        deadline: Duration,
    ) -> Self {
        let db = Arc::clone(&reconciler.db);
        let activity = watch::Sender::default();
        Self { db, reconciler, schedules, state_task, snapshot_task, deadline, activity }
    }
}
