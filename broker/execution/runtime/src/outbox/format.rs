//! The formats in which webhooks send the messages of other protocols.

use bytes::Bytes;
use http::HeaderMap;
use logmill_log::TaskFuture;
use logmill_model::{DeploymentName, DeploymentSpec, TopicId};

use super::BoxError;
use crate::queues::QueuedRecord;

/// A format for the requests of a webhook, which replaces the default body and signature of
/// Standard Webhooks.
pub trait WebhookFormat: Send + Sync {
    /// Returns the body of the request for a record, and adds the format's headers to the
    /// configured `headers`. The broker removes those that it sets itself, such as `host`. After an
    /// error, the record waits without spending an attempt.
    fn render<'a>(
        &'a self,
        delivery: WebhookDelivery<'a>,
        headers: &'a mut HeaderMap,
    ) -> TaskFuture<'a, Result<Bytes, BoxError>>;

    /// Whether a response with a status of 400 to 499 is retried, instead of making the record a
    /// dead letter.
    fn retries_client_errors(&self) -> bool {
        false
    }
}

/// A record that a webhook sends.
#[derive(Debug, Clone, Copy)]
pub struct WebhookDelivery<'a> {
    /// The request's idempotency key, which is the same for all attempts.
    pub id: &'a str,
    /// The topic that the record was read from.
    pub topic: TopicId,
    pub queued: &'a QueuedRecord,
}

/// Creates the [`WebhookFormat`] of each webhook that
/// [names](logmill_model::WebhookSettings::format_name) a certain format. A gateway implements this
/// trait, and the server passes the implementation to the engine.
pub trait WebhookFormatFactory: Send + Sync {
    /// The name by which webhooks select the format. Webhooks store this name, so it must not
    /// change.
    fn name(&self) -> &'static str;

    /// Creates the format for the webhook named `webhook`, whose settings are `spec`.
    ///
    /// # Errors
    /// The reason that the webhook cannot use the format. The webhook then does not run.
    fn create(
        &self,
        webhook: &DeploymentName,
        spec: &DeploymentSpec,
    ) -> Result<Box<dyn WebhookFormat>, BoxError>;
}
