//! Deployments: modules, queues and webhooks.

use bytes::Bytes;
use logmill_model::limits::MODULE_BYTES_MAX;
use logmill_model::{DeploymentName, LimitsChange, ModuleDigest, ModuleLimits, as_ms};
use logmill_wire::{
    AlterWebhook, CreateWebhook, DeployRequest, Deployed, DeploymentDescription, ModuleLogLine,
    MovedLane, QueuePoll, QueueReply, ResetRequest, SettingChange, SkippedLane, VersionDescription,
    WebhookHeader, WebhookSecret, ops,
};
use sha2::{Digest as _, Sha256};

use crate::{Admin, Error, LogQuery, Mode};

impl Admin {
    /// Deploys an uploaded module, or a new version of a deployment.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown module, deployment refused.
    pub async fn deploy(&self, request: DeployRequest) -> Result<Deployed, Error> {
        self.call(ops::ModuleDeploy(Box::new(request))).await
    }

    /// Downloads the component of a deployment's active version, and verifies it. `digest` is that of its
    /// [description](Self::deployment).
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment; bad request if the active version has another module.
    /// [`Error::Protocol`] if the bytes do not match the digest.
    pub async fn download(
        &self,
        name: DeploymentName,
        digest: ModuleDigest,
    ) -> Result<Bytes, Error> {
        let mut component = Vec::new();
        while component.len() < MODULE_BYTES_MAX {
            let offset = component.len() as u64;
            let chunk =
                self.call(ops::ModuleDownload { name: name.clone(), digest, offset }).await?;
            component.extend_from_slice(&chunk.bytes);
            if chunk.bytes.is_empty() || component.len() as u64 >= chunk.size {
                break;
            }
        }
        if ModuleDigest(Sha256::digest(&component).into()) != digest {
            return Err(Error::Protocol(format!(
                "the component of {name} does not match its digest {digest}; upload it again"
            )));
        }
        Ok(component.into())
    }

    /// Lists all deployments, by name.
    pub async fn deployments(&self) -> Result<Vec<DeploymentDescription>, Error> {
        self.call_all(ops::ModuleLs).await
    }

    /// Describes a deployment.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment.
    pub async fn deployment(&self, name: DeploymentName) -> Result<DeploymentDescription, Error> {
        self.call(ops::ModuleDescribe { name }).await
    }

    /// Pauses a deployment until it is resumed.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment.
    pub async fn pause(&self, name: DeploymentName) -> Result<(), Error> {
        self.call(ops::ModulePause { name }).await
    }

    /// Resumes a deployment. A lane stays lost if retention removed its next record.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment.
    pub async fn resume(&self, name: DeploymentName) -> Result<(), Error> {
        self.call(ops::ModuleResume { name, skip_lost: false, owner: None }).await.map(drop)
    }

    /// Resumes a deployment, and its lost lanes after the removed records. Returns these lanes.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment.
    pub async fn resume_skipping_lost(
        &self,
        name: DeploymentName,
    ) -> Result<Vec<SkippedLane>, Error> {
        self.call(ops::ModuleResume { name, skip_lost: true, owner: None })
            .await
            .map(Option::unwrap_or_default)
    }

    /// Advances the watermark of a stream module, which closes the windows before `to`. Returns once the request is
    /// durable. Each lane applies it after the records that it has by then.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, one without event time, confirmation required.
    pub async fn advance_watermark(
        &self,
        name: DeploymentName,
        to: logmill_model::Timestamp,
        mode: Mode,
    ) -> Result<(), Error> {
        self.call(ops::ModuleAdvance { name, to, mode }).await
    }

    /// Resets cursors of a deployment. Parked records are cleared.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, a position that does not exist, an offset for more
    /// than one lane, confirmation required.
    pub async fn reset(&self, request: ResetRequest) -> Result<Vec<MovedLane>, Error> {
        self.call(ops::ModuleReset(request)).await
    }

    /// Deletes a deployment with its cursors. Its topics are kept.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment.
    pub async fn delete_deployment(&self, name: DeploymentName) -> Result<(), Error> {
        self.call(ops::ModuleDelete { name, owner: None, discards_messages: false }).await
    }

    /// Reads a deployment's log.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment.
    pub async fn module_logs(
        &self,
        name: DeploymentName,
        query: LogQuery,
    ) -> Result<Vec<ModuleLogLine>, Error> {
        let LogQuery { after, max, wait } = query;
        self.call(ops::ModuleLogs { name, after, max, wait_ms: as_ms(wait) }).await
    }

    /// Lists the versions of a deployment, newest first.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment.
    pub async fn versions(&self, name: DeploymentName) -> Result<Vec<VersionDescription>, Error> {
        self.call(ops::ModuleVersions { name }).await
    }

    /// Returns the settings that differ between two versions.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment; deployment refused if a version is not kept.
    pub async fn compare_versions(
        &self,
        name: DeploymentName,
        from: u32,
        to: u32,
    ) -> Result<Vec<SettingChange>, Error> {
        self.call(ops::ModuleDiff { name, from, to }).await
    }

    /// Activates an earlier version; None is the one before the active one.
    /// `mode` must accept its impacts, such as the removal of a source.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment; deployment refused if the version is not kept.
    pub async fn rollback(
        &self,
        name: DeploymentName,
        to: Option<u32>,
        mode: Mode,
    ) -> Result<Deployed, Error> {
        self.call(ops::ModuleRollback { name, to, mode }).await
    }

    /// Changes the memory in bytes and the deadline in milliseconds of a deployment's instances;
    /// None keeps a limit. Returns all limits. A state limit below the current state of a lane is an
    /// impact that `mode` must accept.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, deployment refused.
    pub async fn set_limits(
        &self,
        name: DeploymentName,
        change: LimitsChange,
        mode: Mode,
    ) -> Result<ModuleLimits, Error> {
        let LimitsChange { memory_bytes, deadline_ms, max_state_bytes } = change;
        self.call(ops::ModuleLimits { name, memory_bytes, deadline_ms, max_state_bytes, mode })
            .await
    }

    /// Settles this client's leases and leases more records. Applications normally use a
    /// [`Worker`](crate::Worker) instead.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, or bad request if it is not a queue.
    pub async fn poll_queue(&self, poll: QueuePoll) -> Result<QueueReply, Error> {
        self.call(ops::QueuePoll(Box::new(poll))).await
    }

    /// Creates a webhook, which sends each record of its topics to a URL. The secret is returned
    /// only by this call.
    ///
    /// # Errors
    /// [`Error::Rejected`]: deployment refused, with the reason.
    pub async fn create_webhook(&self, webhook: CreateWebhook) -> Result<WebhookSecret, Error> {
        self.call(ops::WebhookCreate(Box::new(webhook))).await
    }

    /// Changes the URL, headers, selection or retries of a webhook. Its secret stays.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment; confirmation required for a new selection; or deployment
    /// refused if it is not a webhook, a setting is invalid, or the broker has lost its secrets key.
    pub async fn alter_webhook(&self, change: AlterWebhook) -> Result<Deployed, Error> {
        self.call(ops::WebhookAlter(Box::new(change))).await
    }

    /// Replaces the secret of a webhook. Requests are signed with both for a day.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, or deployment refused if it is not a webhook.
    pub async fn rotate_webhook(&self, name: DeploymentName) -> Result<WebhookSecret, Error> {
        self.rotate_webhook_with_headers(name, Vec::new()).await
    }

    /// Like [`rotate_webhook`](Self::rotate_webhook), and sets or removes these headers. If the broker
    /// has lost its secrets key, they must include each secret header.
    ///
    /// # Errors
    /// [`Error::Rejected`]: as for `rotate_webhook`, or deployment refused if a header is invalid.
    pub async fn rotate_webhook_with_headers(
        &self,
        name: DeploymentName,
        headers: Vec<WebhookHeader>,
    ) -> Result<WebhookSecret, Error> {
        self.call(ops::WebhookRotate { name, headers }).await
    }
}
