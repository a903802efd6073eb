//! The state and the claims of a deployment's lanes. The state is recovered from the deployment's partition
//! of `_state` before its first lane starts, and stays loaded while lanes are restarted.

pub mod swap;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use logmill_model::{DeploymentId, PartitionId};
use logmill_state::database::Database;
use logmill_state::store::{DeploymentState, LaneState};

use crate::Error;
use crate::calls::pending::PendingCalls;
use crate::lanes::claims::Claims;
use crate::requests::tries::RequestTries;
use swap::Swaps;

/// The module state and the claims of a deployment.
#[derive(Debug)]
pub struct DeploymentStore {
    deployment: DeploymentId,
    state: Arc<DeploymentState>,
    pub swaps: Swaps,
    /// Which of the deployment's unfinished HTTP requests may have arrived.
    pub request_tries: Arc<RequestTries>,
    /// The HTTP calls that the deployment's records wait for.
    pub calls: Arc<PendingCalls>,
    claims: OnceLock<Arc<Claims>>,
}

impl DeploymentStore {
    /// Creates an empty store, to be filled by [`recover`](Self::recover).
    pub fn new(deployment: DeploymentId) -> Self {
        let state = DeploymentState::new(deployment);
        Self {
            deployment,
            swaps: Swaps::default(),
            request_tries: Arc::default(),
            calls: Arc::default(),
            state,
            claims: OnceLock::new(),
        }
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

    /// The claims that its lanes share.
    pub fn claims(&self, db: &Database) -> Arc<Claims> {
        Arc::clone(
            self.claims.get_or_init(|| Arc::new(Claims::new(db.keys.claims(self.deployment)))),
        )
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
