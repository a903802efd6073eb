//! Pauses deployments whose module fails on every record, like a circuit breaker.
//!
//! A lane that detects this sends a *pause request*. The pause is a change to the catalog, which
//! only the controller shard can commit.

use std::sync::Arc;

use logmill_catalog::planner::Maintenance;
use logmill_model::{DeploymentName, ShardId};
use logmill_runtime::lanes::breaker::PauseRequest;
use logmill_runtime::limits::LANE_RETRY_WAIT;
use logmill_state::database::peers::PeerRequest;
use tokio::sync::{Mutex, mpsc};

use crate::Error;
use crate::executor::Executor;

/// Handles pause requests until the channel closes, and retries each until it succeeds. The lane
/// that sent a request waits until it is stopped. Cancel safe.
pub(crate) async fn handle_pause_requests(
    executor: Executor,
    requests: Arc<Mutex<mpsc::Receiver<PauseRequest>>>,
) {
    let mut requests = requests.lock().await;
    while let Some(request) = requests.recv().await {
        while let Err(error) = executor.pause_requested(&request).await {
            tracing::error!(deployment = request.deployment, %error, "failed to pause a failing deployment; retrying");
            tokio::time::sleep(LANE_RETRY_WAIT).await;
        }
    }
}

impl Executor {
    /// Pauses the deployment that `request` names, directly or through the controller shard.
    async fn pause_requested(&self, request: &PauseRequest) -> Result<(), Error> {
        // This always parses: the name was checked when it was deployed.
        let Ok(name) = request.deployment.parse::<DeploymentName>() else { return Ok(()) };
        let reason = request.reason.clone();
        if !self.db.directory.is_controller() {
            let pause = PeerRequest::pause(name, request.version, reason);
            return Ok(self.db.peers.call(ShardId::CONTROLLER, pause).await?);
        }
        self.pause_version(name, request.version, reason).await
    }

    /// Pauses a deployment if `version` is still its running version. Works only in the controller
    /// shard.
    pub(crate) async fn pause_version(
        &self,
        name: DeploymentName,
        version: u32,
        reason: String,
    ) -> Result<(), Error> {
        if self.maintain(&name, Maintenance::Pause(version, reason.clone())).await? {
            tracing::error!(deployment = %name, version, reason, "deployment paused");
        }
        Ok(())
    }
}
