//! Pauses deployments whose module fails on every record.

use logmill_catalog::planner::Maintenance;
use logmill_model::DeploymentName;
use logmill_runtime::lanes::breaker::PauseRequest;
use logmill_runtime::limits::LANE_RETRY_WAIT;
use logmill_state::database::peers::PeerRequest;
use tokio::sync::mpsc;

use crate::Error;
use crate::executor::Executor;

/// Handles pause requests. The lanes that send them wait until they are stopped. Cancel safe.
pub(crate) async fn handle_pause_requests(
    executor: Executor,
    mut requests: mpsc::Receiver<PauseRequest>,
) {
    while let Some(request) = requests.recv().await {
        while let Err(error) = executor.pause_requested(&request).await {
            tracing::error!(deployment = request.deployment, %error, "failed to pause a failing deployment; retrying");
            tokio::time::sleep(LANE_RETRY_WAIT).await;
        }
    }
}

impl Executor {
    async fn pause_requested(&self, request: &PauseRequest) -> Result<(), Error> {
        // This always parses: the name was checked when it was deployed.
        let Ok(name) = request.deployment.parse::<DeploymentName>() else { return Ok(()) };
        let reason = request.reason.clone();
        if !self.db.directory.is_controller() {
            return Ok(self
                .db
                .peers
                .call(
                    logmill_model::ShardId::CONTROLLER,
                    PeerRequest::pause(name, request.version, reason),
                )
                .await?);
        }
        self.pause_version(name, request.version, reason).await
    }

    /// In the controller shard: pauses a deployment, if this version is still running.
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
