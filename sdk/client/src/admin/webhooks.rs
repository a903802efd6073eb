//! Webhooks.

use logmill_model::DeploymentName;
use logmill_wire::{CreateWebhook, WebhookSecret, ops};

use crate::{Admin, Error};

impl Admin {
    /// Creates a webhook, which sends each record of its topics to a URL. The secret is returned
    /// only by this call.
    ///
    /// # Errors
    /// [`Error::Rejected`]: deployment refused, with the reason.
    pub async fn create_webhook(&self, webhook: CreateWebhook) -> Result<WebhookSecret, Error> {
        self.call(ops::WebhookCreate(Box::new(webhook))).await
    }

    /// Replaces the secret of a webhook. Requests are signed with both for a day.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, or deployment refused if it is not a webhook.
    pub async fn rotate_webhook(&self, name: DeploymentName) -> Result<WebhookSecret, Error> {
        self.call(ops::WebhookRotate { name }).await
    }
}
