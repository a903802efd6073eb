//! Stores the secrets that verify incoming webhooks.

use logmill_model::{Owner, Secret, TopicName, WebhookScheme};
use logmill_state::database::CatalogChange;
use logmill_state::internal::{CatalogRecord, TopicRecord, WebhookRecord};
use logmill_wire::TopicDescription;

use crate::Error;
use crate::settings::check_owner;
use crate::topics::Topics;

impl Topics {
    /// Stores the secret of a topic's sender, encrypted; None removes it.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; [`Error::Invalid`] if it is invalid for this scheme; [`Error::Secret`];
    /// [`Error::ConfirmationRequired`] if another secret is set and the change is not `confirmed`;
    /// [`Error::InvalidParameter`] if it has an owner other than `owner`.
    pub async fn set_webhook(
        &self,
        name: &TopicName,
        webhook: Option<(WebhookScheme, Secret)>,
        confirmed: bool,
        owner: Option<&Owner>,
    ) -> Result<TopicDescription, Error> {
        let sealed = self.seal_webhook(name, webhook.as_ref())?;
        let change = |catalog: &logmill_state::views::catalog::CatalogCopy| {
            let topic = catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
            check_owner(format_args!("topic {name}"), topic.owner.as_ref(), owner)?;
            catalog.require_ordinary(name)?;
            if !confirmed
                && let Some(consequence) = self.webhook_loss(name, topic, webhook.as_ref())
            {
                return Err(Error::ConfirmationRequired { consequence, flag: "--yes" });
            }
            let topic = TopicRecord { webhook: sealed.clone(), ..(**topic).clone() };
            let catalog = vec![CatalogRecord::Topic(name.clone(), Some(topic))];
            Ok((CatalogChange { catalog, ..CatalogChange::default() }, ()))
        };
        self.db.change_catalog(change).await?;
        self.describe(name)
    }

    /// Checks and encrypts a webhook secret.
    pub(super) fn seal_webhook(
        &self,
        name: &TopicName,
        webhook: Option<&(WebhookScheme, Secret)>,
    ) -> Result<Option<WebhookRecord>, Error> {
        let Some((scheme, secret)) = webhook else { return Ok(None) };
        scheme.key(secret)?;
        let secret = self.secrets.seal(&purpose(name), secret)?;
        Ok(Some(WebhookRecord { scheme: *scheme, secret }))
    }

    /// Describes the loss of a topic's webhook secret; None if it has none, or this one.
    pub(super) fn webhook_loss(
        &self,
        name: &TopicName,
        topic: &TopicRecord,
        webhook: Option<&(WebhookScheme, Secret)>,
    ) -> Option<String> {
        let stored = topic.webhook.as_ref()?;
        let secret = self.secrets.unseal(&purpose(name), &stored.secret);
        let is_kept = secret.is_ok_and(|secret| webhook == Some(&(stored.scheme, secret)));
        (!is_kept).then(|| {
            format!(
                "discard the webhook secret of topic {name} and reject deliveries signed with it"
            )
        })
    }

    /// The signature scheme and key of a topic's incoming webhooks, if configured.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::Secret`].
    pub fn webhook(&self, name: &TopicName) -> Result<Option<(WebhookScheme, Secret)>, Error> {
        let topic = self.db.topic(name)?;
        let Some(WebhookRecord { scheme, secret }) = &topic.webhook else { return Ok(None) };
        let secret = self.secrets.unseal(&purpose(name), secret)?;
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
                self.secrets.unseal(&purpose(name), &webhook.secret).is_err()
            };
            topic.webhook.as_ref().is_some_and(is_unreadable)
        });
        unreadable.map(|(name, _)| name.clone()).collect()
    }
}

fn purpose(topic: &TopicName) -> String {
    format!("webhook/{topic}")
}
