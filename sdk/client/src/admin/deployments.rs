//! Administration of deployments: modules, queues and webhooks.
//!
//! A lane is *lost* if retention has removed the next record that it would read.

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
    /// [`Error::Rejected`] if the module was not uploaded, or the broker refuses the deployment.
    pub async fn deploy(&self, request: DeployRequest) -> Result<Deployed, Error> {
        self.call(ops::ModuleDeploy(Box::new(request))).await
    }

    /// Downloads the component of a deployment's active version, and verifies it against `digest`,
    /// which the deployment's [description](Self::deployment) has.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist, or its active version has another
    /// module. [`Error::Protocol`] if the bytes do not match the digest.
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
    /// [`Error::Rejected`] if the deployment does not exist.
    pub async fn deployment(&self, name: DeploymentName) -> Result<DeploymentDescription, Error> {
        self.call(ops::ModuleDescribe { name }).await
    }

    /// Pauses a deployment until it is resumed.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist.
    pub async fn pause(&self, name: DeploymentName) -> Result<(), Error> {
        self.call(ops::ModulePause { name }).await
    }

    /// Resumes a paused deployment. A lane whose next record was removed by retention stays lost.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist.
    pub async fn resume(&self, name: DeploymentName) -> Result<(), Error> {
        self.call(ops::ModuleResume { name, skip_lost: false, owner: None }).await.map(drop)
    }

    /// Resumes a deployment, including its lost lanes, which continue after the records that
    /// retention has removed. Returns those lanes.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist.
    pub async fn resume_skipping_lost(
        &self,
        name: DeploymentName,
    ) -> Result<Vec<SkippedLane>, Error> {
        self.call(ops::ModuleResume { name, skip_lost: true, owner: None })
            .await
            .map(Option::unwrap_or_default)
    }

    /// Advances the watermark of a stream module, which closes the windows before `to`. Returns
    /// once the request is durable. Each lane applies it after the records that it has by then.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist or has no event time, or if `mode` does
    /// not accept the impact.
    pub async fn advance_watermark(
        &self,
        name: DeploymentName,
        to: logmill_model::Timestamp,
        mode: Mode,
    ) -> Result<(), Error> {
        self.call(ops::ModuleAdvance { name, to, mode }).await
    }

    /// Moves the cursors of a deployment to another position, and clears its parked records.
    /// Returns the lanes that have moved.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment or the position does not exist, if one offset is given
    /// for more than one lane, or if the request's mode does not accept the impacts.
    pub async fn reset(&self, request: ResetRequest) -> Result<Vec<MovedLane>, Error> {
        self.call(ops::ModuleReset(request)).await
    }

    /// Deletes a deployment with its cursors. Its topics are kept.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist.
    pub async fn delete_deployment(&self, name: DeploymentName) -> Result<(), Error> {
        self.call(ops::ModuleDelete { name, owner: None, discards_messages: false }).await
    }

    /// Reads lines that a deployment's module has logged.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist.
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
    /// [`Error::Rejected`] if the deployment does not exist.
    pub async fn versions(&self, name: DeploymentName) -> Result<Vec<VersionDescription>, Error> {
        self.call(ops::ModuleVersions { name }).await
    }

    /// Returns the settings that differ between two versions of a deployment.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist, or the broker no longer keeps one of
    /// the versions.
    pub async fn compare_versions(
        &self,
        name: DeploymentName,
        from: u32,
        to: u32,
    ) -> Result<Vec<SettingChange>, Error> {
        self.call(ops::ModuleDiff { name, from, to }).await
    }

    /// Activates an earlier version of a deployment. If `to` is `None`, that is the version before
    /// the active one. `mode` must accept the impacts, such as the removal of a source.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist, or the broker no longer keeps the
    /// version.
    pub async fn rollback(
        &self,
        name: DeploymentName,
        to: Option<u32>,
        mode: Mode,
    ) -> Result<Deployed, Error> {
        self.call(ops::ModuleRollback { name, to, mode }).await
    }

    /// Changes the limits on a deployment's memory, call deadline and state size, and returns all
    /// its limits. A limit that is `None` in `change` stays as it is. A state limit below the
    /// current state of a lane is an impact that `mode` must accept.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist, or the broker refuses the limits.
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

    /// Reports the outcomes of the queue records that this client has leased, and leases more.
    /// Applications normally use a [`Worker`](crate::Worker) instead.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist, or is not a queue.
    pub async fn poll_queue(&self, poll: QueuePoll) -> Result<QueueReply, Error> {
        self.call(ops::QueuePoll(Box::new(poll))).await
    }

    /// Creates a webhook, which sends each record of its topics to a URL. Returns its signing
    /// secret, which cannot be read later.
    ///
    /// # Errors
    /// [`Error::Rejected`] with the reason if the broker refuses the webhook.
    pub async fn create_webhook(&self, webhook: CreateWebhook) -> Result<WebhookSecret, Error> {
        self.call(ops::WebhookCreate(Box::new(webhook))).await
    }

    /// Changes the URL, headers, selection of records or retries of a webhook. Its signing secret
    /// stays.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist or is not a webhook, if a setting is
    /// invalid, if the request's mode does not accept the impact of a new selection of records, or
    /// if the broker has lost the key that encrypts its stored secrets.
    pub async fn alter_webhook(&self, change: AlterWebhook) -> Result<Deployed, Error> {
        self.call(ops::WebhookAlter(Box::new(change))).await
    }

    /// Replaces the signing secret of a webhook, and returns the new one. For a day, requests are
    /// signed with both the old and the new secret.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist, or is not a webhook.
    pub async fn rotate_webhook(&self, name: DeploymentName) -> Result<WebhookSecret, Error> {
        self.rotate_webhook_with_headers(name, Vec::new()).await
    }

    /// Replaces the signing secret of a webhook like [`rotate_webhook`](Self::rotate_webhook), and
    /// also sets or removes `headers`. If the broker has lost the key that encrypts its stored
    /// secrets, `headers` must include each header that has a secret value.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist or is not a webhook, or if a header is
    /// invalid.
    pub async fn rotate_webhook_with_headers(
        &self,
        name: DeploymentName,
        headers: Vec<WebhookHeader>,
    ) -> Result<WebhookSecret, Error> {
        self.call(ops::WebhookRotate { name, headers }).await
    }
}
