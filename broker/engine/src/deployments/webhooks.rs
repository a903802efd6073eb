//! Creates webhooks, and replaces their secrets.

use logmill_model::{
    DeploymentName, DeploymentPatch, TopicName, WebhookKey, WebhookSettings, World,
};
use logmill_state::views::catalog::Catalog;
use logmill_wire::{CreateWebhook, DeployRequest, WebhookSecret};

use crate::deployments::Deployments;
use crate::limits::WEBHOOK_KEY_MS;
use crate::outbox::signature::new_secret;
use crate::outbox::webhook::purpose;
use crate::{Error, Principal};

/// Maximum number of secrets that sign a request.
const WEBHOOK_KEYS_MAX: usize = 16;

/// Rejects a change that leaves a filter on only the topics `on`, if a queue or webhook needs it on
/// another one. The error does not name that deployment, which the caller may not be allowed to see.
pub(super) fn check_filter_users(
    catalog: &Catalog,
    name: &DeploymentName,
    on: &[TopicName],
) -> Result<(), Error> {
    let active = catalog.active_version(name).map(|version| &version.settings);
    let Some(filter) = active.filter(|active| active.world() == World::Filter) else {
        return Ok(());
    };
    let needed = catalog
        .deployments()
        .filter_map(|(other, _)| Some(&catalog.active_version(other)?.settings))
        .filter(|other| other.selection().filter.as_ref() == Some(name))
        .flat_map(|user| user.on.iter().map(move |topic| (user.world(), topic)))
        .find(|(_, topic)| filter.on.contains(topic) && !on.contains(topic));
    match needed {
        Some((world, topic)) => Err(Error::DeploymentRejected(format!(
            "a {world} uses filter {name} on topic {topic}; delete the {world} first"
        ))),
        None => Ok(()),
    }
}

impl Deployments {
    /// Creates a webhook with a new secret, which only this response contains.
    ///
    /// # Errors
    /// [`Error::DeploymentRejected`] with the reason, [`Error::Secret`]; nothing has changed then.
    pub async fn create_webhook(
        &self,
        principal: &Principal,
        request: CreateWebhook,
    ) -> Result<WebhookSecret, Error> {
        let CreateWebhook { name, on, url, filter, expression, allow_private, .. } = request;
        if self.db.views.catalog().deployment(&name).is_some() {
            let what = format!("{name} already exists; delete it, or use another name");
            return Err(Error::DeploymentRejected(what));
        }
        let rejected =
            |why| Error::DeploymentRejected(format!("webhook {name} not created: {why}"));
        self.supervisor.lane_services().outbox.check_url(&url, allow_private).map_err(rejected)?;
        let (secret, key) = self.new_key(&name)?;
        let settings = WebhookSettings { url, keys: vec![key], filter, expression, allow_private };
        let CreateWebhook { from, max_attempts, backoff, order, .. } = request;
        let on = Some(on);
        let patch =
            DeploymentPatch { on, from, max_attempts, backoff, order, ..Default::default() };
        let request = DeployRequest::webhook(name.clone(), settings, patch);
        let deployed = self.deploy(principal, request).await?;
        Ok(WebhookSecret { name, version: deployed.version, secret, previous_until: None })
    }

    /// Replaces the secret of a webhook. Requests are signed with both for a day.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`]; [`Error::DeploymentRejected`] if it is not a webhook; [`Error::Secret`].
    pub async fn rotate_webhook(
        &self,
        principal: &Principal,
        name: DeploymentName,
    ) -> Result<WebhookSecret, Error> {
        let catalog = self.db.views.catalog();
        let unknown = || self.db.quarantine.no_deployment(&name);
        let version = catalog.active_version(&name).ok_or_else(unknown)?;
        let Some(settings) = version.settings.webhook().cloned() else {
            let what = format!("{name} is a {}, not a webhook", version.settings.world());
            return Err(Error::DeploymentRejected(what));
        };
        let now = self.db.clock.now();
        let until = now.plus_ms(WEBHOOK_KEY_MS);
        let (secret, key) = self.new_key(&name)?;
        // A repeated rotation must not expire a secret that receivers still use.
        let previous = settings
            .keys
            .into_iter()
            .map(|key| WebhookKey { until: key.until.or(Some(until)), ..key });
        // A secret whose key file is lost can sign nothing, and would keep the webhook from starting.
        let is_readable =
            |key: &WebhookKey| self.secrets.unseal(&purpose(&name), &key.secret).is_ok();
        let previous: Vec<_> =
            previous.filter(|key| key.until > Some(now) && is_readable(key)).collect();
        if previous.len() >= WEBHOOK_KEYS_MAX {
            let what = format!(
                "{name} has {WEBHOOK_KEYS_MAX} valid secrets; rotate it when the oldest has expired"
            );
            return Err(Error::DeploymentRejected(what));
        }
        let previous_until = previous.first().and_then(|key| key.until);
        let keys = [key].into_iter().chain(previous).collect();
        let settings = WebhookSettings { keys, ..settings };
        let request = DeployRequest::webhook(name.clone(), settings, DeploymentPatch::default());
        let deployed = self.deploy(principal, request).await?;
        Ok(WebhookSecret { name, version: deployed.version, secret, previous_until })
    }

    fn new_key(&self, name: &DeploymentName) -> Result<(logmill_model::Secret, WebhookKey), Error> {
        let secret = new_secret()?;
        let sealed = self.secrets.seal(&purpose(name), &secret)?;
        Ok((secret, WebhookKey { secret: sealed, until: None }))
    }
}
