//! The state and the claims of a deployment's lanes. They are recovered from the deployment's own partitions
//! of `_state` and `_claims` before its first lane starts, and stay in memory while lanes are restarted.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::{DeploymentId, PartitionId};
use logmill_state::database::Database;
use logmill_state::views::keyed_state::{KeyedStates, SharedKeyedState};
use logmill_state::views::recovery::recover;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::Error;
use crate::lanes::claims::Claims;

/// The module state and the claims of a deployment.
#[derive(Debug)]
pub(crate) struct DeploymentStore {
    deployment: DeploymentId,
    is_read: OnceCell<()>,
    /// Locked only for a lookup, insert or copy.
    lanes: Mutex<BTreeMap<PartitionId, Arc<SharedKeyedState>>>,
    /// Locked only for a lookup.
    claims: Mutex<Option<Arc<Claims>>>,
}

impl DeploymentStore {
    /// Creates an empty store, to be filled by [`recover`](Self::recover).
    pub(crate) fn new(deployment: DeploymentId) -> Self {
        let (is_read, lanes, claims) = Default::default();
        Self { deployment, is_read, lanes, claims }
    }

    pub(crate) fn deployment(&self) -> DeploymentId {
        self.deployment
    }

    /// Loads the durable state, once. The deployment's lanes start afterward.
    ///
    /// # Errors
    /// [`Error::Quarantined`] if some of it may be lost; [`Error::Log`].
    pub(crate) async fn recover(&self, db: &Database) -> Result<(), Error> {
        let read = async || {
            let Some(partition) = PartitionId::state_of(self.deployment) else { return Ok(()) };
            let log = &*db.log;
            let mut states = KeyedStates::default();
            let from = (partition, log.start_offset(partition));
            recover(log, from, &[], &mut states).await?.require_all::<KeyedStates>()?;
            for (source, state) in states.0 {
                self.lane(source).restore(state);
            }
            Ok(())
        };
        self.is_read.get_or_try_init(read).await.copied()
    }

    /// The state of the lane with this source.
    pub(crate) fn lane(&self, source: PartitionId) -> Arc<SharedKeyedState> {
        Arc::clone(self.lanes.lock().entry(source).or_default())
    }

    /// The keys that its lanes have claimed within this window. If the window has changed, they must be
    /// recovered again.
    pub(crate) fn claims(&self, window_ms: u64) -> Arc<Claims> {
        let mut claims = self.claims.lock();
        match &*claims {
            Some(current) if current.window_ms() == window_ms => Arc::clone(current),
            _ => Arc::clone(claims.insert(Arc::new(Claims::new(self.deployment, window_ms)))),
        }
    }

    /// Drops its claims. They are recovered at their next use.
    pub(crate) fn forget_claims(&self) {
        *self.claims.lock() = None;
    }

    /// Replaces its claims.
    #[cfg(test)]
    pub(super) fn set_claims(&self, claims: Arc<Claims>) {
        *self.claims.lock() = Some(claims);
    }

    /// The states of all lanes that have one, ordered by source.
    pub(crate) fn all(&self) -> Vec<(PartitionId, Arc<SharedKeyedState>)> {
        self.lanes.lock().iter().map(|(source, state)| (*source, Arc::clone(state))).collect()
    }

    /// Drops the state of a removed lane, once the deletion is durable.
    pub(crate) fn forget(&self, source: PartitionId) {
        self.lanes.lock().remove(&source);
    }
}
