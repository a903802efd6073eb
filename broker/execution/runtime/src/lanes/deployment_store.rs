//! The state and the claims of a deployment's lanes. They are recovered from the deployment's own partitions
//! of `_state` and `_claims` before its first lane starts, and stay loaded while lanes are restarted.

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{DeploymentId, PartitionId};
use logmill_state::database::Database;
use logmill_state::store::{DeploymentState, LaneState};
use parking_lot::Mutex;

use crate::Error;
use crate::lanes::claims::Claims;
use crate::lanes::swap::Swaps;

/// The module state and the claims of a deployment.
#[derive(Debug)]
pub struct DeploymentStore {
    deployment: DeploymentId,
    state: Arc<DeploymentState>,
    pub swaps: Swaps,
    /// Locked only for a lookup.
    pub(super) claims: Mutex<Option<Arc<Claims>>>,
}

impl DeploymentStore {
    /// Creates an empty store, to be filled by [`recover`](Self::recover).
    pub fn new(deployment: DeploymentId) -> Self {
        let state = DeploymentState::new(deployment);
        Self { deployment, swaps: Swaps::default(), state, claims: Mutex::default() }
    }

    pub fn deployment(&self) -> DeploymentId {
        self.deployment
    }

    /// Loads the durable state, or rebuilds it after its cache has failed, and settles an interrupted swap.
    /// Does nothing if it is ready.
    ///
    /// # Errors
    /// See [`DeploymentState::recover`].
    pub async fn recover(self: &Arc<Self>, db: &Arc<Database>) -> Result<(), Error> {
        self.state.recover(db).await?;
        self.settle(db).await
    }

    /// See [`DeploymentState::discard`].
    pub async fn discard(&self) {
        self.state.discard().await;
    }

    /// Whether the state is recovered and intact, and is not being swapped.
    pub fn is_ready(&self) -> bool {
        self.state.is_ready() && self.swaps.is_settled()
    }

    /// The state of the lane with this source. The handle stays valid across recoveries.
    pub fn lane(&self, source: PartitionId) -> Arc<LaneState> {
        self.state.lane(source)
    }

    /// Logs and applies changes of a lane that is not running.
    ///
    /// # Errors
    /// See [`DeploymentState::write`].
    pub async fn write(
        &self,
        db: &Database,
        lane: PartitionId,
        changes: Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<(), Error> {
        Ok(self.state.write(db, lane, changes).await?)
    }

    /// The keys that its lanes have claimed. `initial_window_ms` applies only if there is no table yet, so a caller
    /// with an outdated window cannot replace the table of running lanes.
    pub fn claims(&self, initial_window_ms: u64) -> Arc<Claims> {
        let new = || Arc::new(Claims::new(self.deployment, initial_window_ms));
        Arc::clone(self.claims.lock().get_or_insert_with(new))
    }

    /// Sets the idempotency window. If it has changed, the claims are recovered again at their next use. The
    /// caller holds the deployment's lock, and has stopped its lanes.
    pub(crate) fn set_window(&self, window_ms: u64) {
        let mut claims = self.claims.lock();
        let claims =
            claims.get_or_insert_with(|| Arc::new(Claims::new(self.deployment, window_ms)));
        if claims.window_ms() != window_ms {
            *claims = Arc::new(Claims::new(self.deployment, window_ms));
        }
    }

    /// Drops its claims. They are recovered at their next use.
    pub fn forget_claims(&self) {
        if let Some(claims) = self.claims.lock().as_mut() {
            *claims = Arc::new(Claims::new(self.deployment, claims.window_ms()));
        }
    }

    /// Replaces its claims.
    #[cfg(test)]
    pub(super) fn set_claims(&self, claims: Arc<Claims>) {
        *self.claims.lock() = Some(claims);
    }

    /// The states of all lanes that have one, ordered by source.
    pub fn all(&self) -> Vec<(PartitionId, Arc<LaneState>)> {
        self.state.all()
    }

    /// Drops the state of a removed lane, once the deletion is durable.
    pub fn forget(&self, source: PartitionId) {
        self.state.forget(source);
    }
}
