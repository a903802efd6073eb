//! Pauses deployments whose module fails on every record.

use logmill_model::{DeploymentName, DesiredState};
use tokio::sync::mpsc;

use crate::Error;
use crate::deployments::Deployments;
use crate::lanes::breaker::PauseRequest;
use crate::limits::LANE_RETRY_WAIT;

/// Handles pause requests. The lanes that send them wait until they are stopped. Cancel safe.
pub(crate) async fn handle_pause_requests(
    deployments: Deployments,
    mut requests: mpsc::Receiver<PauseRequest>,
) {
    while let Some(request) = requests.recv().await {
        while let Err(error) = deployments.pause_requested(&request).await {
            tracing::error!(deployment = request.deployment, %error, "failed to pause a failing deployment; retrying");
            tokio::time::sleep(LANE_RETRY_WAIT).await;
        }
    }
}

impl Deployments {
    async fn pause_requested(&self, request: &PauseRequest) -> Result<(), Error> {
        // This always parses: the name was checked when it was deployed.
        let Ok(name) = request.deployment.parse::<DeploymentName>() else { return Ok(()) };
        let reason = request.reason.clone();
        if !self.db.is_controller() {
            return self
                .db
                .peers
                .pause(logmill_model::ShardId::CONTROLLER, name, request.version, reason)
                .await;
        }
        self.pause_version(name, request.version, reason).await
    }

    /// Pauses a deployment that this shard defines, if this version is still running.
    pub(crate) async fn pause_version(
        &self,
        name: DeploymentName,
        version: u32,
        reason: String,
    ) -> Result<(), Error> {
        let this = self.clone();
        self.run_change(name.clone(), async move { this.apply_pause(&name, version, reason).await })
            .await
    }

    /// Pauses a deployment, unless it was redeployed, paused or deleted in the meantime.
    async fn apply_pause(
        &self,
        name: &DeploymentName,
        version: u32,
        reason: String,
    ) -> Result<(), Error> {
        let _control = self.supervisor.control.lock(name).await;
        let catalog = self.db.views.catalog();
        let is_current = catalog.deployment(name).is_some_and(|record| {
            record.active_version == version && record.state == DesiredState::Running
        });
        if !is_current || self.supervisor.stopping.is_canceled() {
            return Ok(());
        }
        tracing::error!(deployment = %name, version, reason, "deployment paused");
        self.commit_state(name, DesiredState::Paused { reason }).await?;
        self.supervisor.activate(name).await;
        Ok(())
    }
}
