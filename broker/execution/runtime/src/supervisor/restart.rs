//! Restarts a deployment after one of its tasks has panicked.
//!
//! The lanes of a deployment share their state and their claims, so all of them are stopped, and
//! start again from the log.

use logmill_model::{DeploymentName, as_ms, format_duration};
use logmill_task::{Failed, spawn_expendable};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Supervisor;
use super::deployment::{Lanes, ModuleStatus};
use crate::{Error, StateError};

impl Supervisor {
    /// Runs a `change` that locks the deployment `name`. A panic may leave the lanes stopped, or
    /// running with replaced settings, so the deployment then restarts from the catalog. `task`
    /// names the change in the report of the panic.
    ///
    /// # Errors
    /// Fails with [`StateError::Panicked`] after a panic. The change may then be partly committed.
    pub async fn catch_panic<T>(
        &self,
        task: &'static str,
        name: &DeploymentName,
        change: impl Future<Output = T>,
    ) -> Result<T, Error> {
        if let Ok(result) = self.db.tasks.catch_panic(task, Some(name), change).await {
            return Ok(result);
        }

        let _control = self.control.lock(name).await;
        if let Some(deployment) = self.get(name) {
            deployment.stop_lanes().await;
        }
        if self.db.views.catalog().deployment(name).is_none() {
            self.remove(name);
        } else if !self.stopping.is_canceled() {
            self.activate(name).await;
        }
        Err(StateError::Panicked(task).into())
    }

    /// Stops a deployment's lanes in the background and [restarts them later](Self::restart_later),
    /// unless a change of the deployment cancels their token `stop` first.
    pub(super) fn restart_lanes(
        &self,
        name: DeploymentName,
        stop: CancellationToken,
        failed: Failed,
    ) {
        let Some(this) = self.this.upgrade() else { return };
        spawn_expendable("restart of a deployment", async move {
            let Some(_control) = stop.run_until_cancelled(this.control.lock(&name)).await else {
                return;
            };
            if !stop.is_cancelled() {
                this.stop_lanes(&name).await;
                this.restart_later(name, failed);
            }
        });
    }

    /// Sets a deployment's status to failed, and activates it again after the backoff, unless it is
    /// changed first. The caller must hold the deployment's lock, and its lanes must be stopped.
    pub(super) fn restart_later(&self, name: DeploymentName, Failed { backoff }: Failed) {
        let Some(deployment) = self.get(&name) else { return };
        deployment.set_module_status(ModuleStatus::Failed(format!(
            "one of its tasks panicked, which is a bug in Logmill; it restarts from its last commit within {}",
            format_duration(as_ms(backoff))
        )));

        // Whatever stops the lanes of a deployment also cancels their restart.
        let stop = CancellationToken::new();
        deployment.set_lanes(Lanes { stop: Some(stop.clone().drop_guard()), ..Lanes::default() });
        let supervisor = self.this.clone();
        spawn_expendable("restart of a deployment", async move {
            stop.run_until_cancelled(sleep(backoff)).await;
            let Some(this) = supervisor.upgrade() else { return };
            let Some(_control) = stop.run_until_cancelled(this.control.lock(&name)).await else {
                return;
            };
            if !stop.is_cancelled() && !this.stopping.is_canceled() {
                this.activate(&name).await;
            }
        });
    }
}
