//! Reads the secrets with which the signatures of incoming webhooks are verified. Such a webhook is
//! an HTTP request of another service that produces a record to a topic.

use logmill_catalog::planner::topics::topic_secret_purpose;
use logmill_model::{Secret, TopicName, WebhookScheme};
use logmill_state::internal::WebhookRecord;

#[cfg(doc)]
use crate::CatalogError;
use crate::Error;
use crate::topics::Topics;

impl Topics {
    /// Returns the signature scheme and the decrypted key of a topic's incoming webhooks, or `None`
    /// if the topic has no webhook secret.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::Secret`](crate::StateError::Secret) if the
    /// secret cannot be decrypted.
    pub fn webhook(&self, name: &TopicName) -> Result<Option<(WebhookScheme, Secret)>, Error> {
        let topic = self.db.topics.get(name)?;
        let Some(WebhookRecord { scheme, secret }) = &topic.webhook else { return Ok(None) };
        let secret = self.secrets.unseal(&topic_secret_purpose(name), secret)?;
        Ok(Some((*scheme, scheme.key(&secret)?)))
    }

    /// Whether a topic exists and has a webhook secret, even one that cannot be decrypted.
    #[must_use]
    pub fn has_webhook_secret(&self, name: &TopicName) -> bool {
        self.db.views.catalog().topic(name).is_some_and(|topic| topic.webhook.is_some())
    }

    /// The topics whose webhook secret cannot be decrypted.
    pub(crate) fn unreadable_webhook_secrets(&self) -> Vec<TopicName> {
        let catalog = self.db.views.catalog();
        let unreadable = catalog.topics().filter(|(name, topic)| {
            let is_unreadable = |webhook: &WebhookRecord| {
                self.secrets.unseal(&topic_secret_purpose(name), &webhook.secret).is_err()
            };
            topic.webhook.as_ref().is_some_and(is_unreadable)
        });
        unreadable.map(|(name, _)| name.clone()).collect()
    }
}
