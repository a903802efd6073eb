//! Creates webhooks, and changes their settings and secrets.

use http::header::{AUTHORIZATION, COOKIE};
use logmill_model::{
    DeploymentName, DeploymentPatch, DeploymentSpec, Secret, SecretHeader, TopicName, WebhookKey,
    WebhookSettings, World,
};
use logmill_state::views::catalog::{Catalog, Role};
use logmill_wire::{
    AlterWebhook, CreateWebhook, DeployRequest, Deployed, Plan, WebhookHeader, WebhookSecret,
};
use sha2::{Digest as _, Sha256};

use crate::cascade::filter_in_use;
use crate::dependencies::unfiltered_topic;
use crate::deployments::Deployments;
use crate::egress::url::parse as parse_url;
use crate::egress::webhook_headers::{check_names, parse_name, parse_value};
use crate::limits::WEBHOOK_KEY_MS;
use crate::outbox::signature::new_secret;
use crate::outbox::webhook::{header_purpose, purpose, unseal_header};
use crate::settings::rejected;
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
    let Some(filter) = catalog.active_version(name) else { return Ok(()) };
    let sources = filter.settings.on.iter().filter(|_| filter.settings.world() == World::Filter);
    let needed =
        sources.flat_map(|topic| catalog.users(topic, Role::Reader)).find_map(|(_, user)| {
            Some((user.world(), unfiltered_topic(name.as_str(), &filter.settings, on, user)?))
        });
    match needed {
        Some((world, topic)) => Err(filter_in_use(name, world, topic)),
        None => Ok(()),
    }
}

/// Describes how a rollback to version `to` changes the URL and the secrets of a webhook. Empty for
/// other deployments.
pub(super) fn rollback_effects(
    name: &DeploymentName,
    to: u32,
    active: Option<&DeploymentSpec>,
    target: &DeploymentSpec,
) -> Vec<String> {
    let mut effects = Vec::new();
    let Some((active, target)) = active.and_then(DeploymentSpec::webhook).zip(target.webhook())
    else {
        return effects;
    };
    if active.url != target.url {
        effects.push(format!("send the requests of {name} to the URL of version {to}"));
    }
    if active.keys != target.keys {
        effects.push(format!(
            "sign the requests of {name} with the secret of version {to}, and discard newer secrets"
        ));
    }
    let restored = secret_header_names(target, |header| !active.secret_headers.contains(header));
    if !restored.is_empty() {
        effects.push(format!(
            "set secret headers of {name} ({restored}) to their values in version {to}"
        ));
    }
    effects.extend(header_removal(name, active, target));
    effects
}

/// Describes the secret headers that new settings remove, or send to another origin.
pub(super) fn secret_header_effects(
    name: &DeploymentName,
    active: &WebhookSettings,
    target: &WebhookSettings,
) -> Vec<String> {
    let mut effects = Vec::from_iter(header_removal(name, active, target));
    let origin = |settings: &WebhookSettings| parse_url(&settings.url).ok().map(|url| url.origin());
    let sent = secret_header_names(target, |_| true);
    if !active.secret_headers.is_empty() && !sent.is_empty() && origin(active) != origin(target) {
        effects.push(format!(
            "send secret headers of {name} ({sent}) to another scheme, host or port"
        ));
    }
    effects
}

fn header_removal(
    name: &DeploymentName,
    active: &WebhookSettings,
    target: &WebhookSettings,
) -> Option<String> {
    let removed = secret_header_names(active, |header| {
        target.secret_headers.iter().all(|kept| kept.name != header.name)
    });
    (!removed.is_empty()).then(|| format!("remove secret headers of {name} ({removed})"))
}

/// Sets the URL. Private-network access and secret headers were granted for one origin, so another one
/// inherits neither: `headers` must set or remove each secret header.
fn change_url(
    name: &DeploymentName,
    settings: &mut WebhookSettings,
    url: &str,
    headers: &[WebhookHeader],
) -> Result<(), Error> {
    let origin = |text: &str| parse_url(text).map(|parsed| parsed.origin()).map_err(rejected);
    if origin(url)? != origin(&settings.url)? {
        let bound = secret_header_names(settings, |header| {
            headers.iter().all(|change| !change.name.eq_ignore_ascii_case(&header.name))
        });
        if !bound.is_empty() {
            return Err(rejected(format!(
                "the secret headers of {name} ({bound}) are bound to the scheme, host and port of its current URL; set or remove each in the same command, as in `logmill webhook alter {name} --url URL --remove-header NAME`"
            )));
        }
        settings.allow_private = false;
    }
    url.clone_into(&mut settings.url);
    Ok(())
}

/// The names of the selected secret headers, separated by commas.
fn secret_header_names(
    settings: &WebhookSettings,
    is_selected: impl Fn(&SecretHeader) -> bool,
) -> String {
    let selected = settings.secret_headers.iter().filter(|header| is_selected(header));
    selected.map(|header| header.name.as_str()).collect::<Vec<_>>().join(", ")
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
        let name = request.name.clone();
        if self.db.views.catalog().deployment(&name).is_some() {
            let what = format!("{name} already exists; delete it, or use another name");
            return Err(Error::DeploymentRejected(what));
        }
        let (secret, request) = self.creation_request(request)?;
        let deployed = self.deploy(principal, request).await?;
        Ok(WebhookSecret { name, version: deployed.version, secret, previous_until: None })
    }

    /// Replaces all settings of a webhook, and keeps its signing secrets, its position and its pause.
    ///
    /// # Errors
    /// As [`alter_webhook`](Self::alter_webhook); [`Error::ConfirmationRequired`] as for a deploy.
    pub async fn replace_webhook(
        &self,
        principal: &Principal,
        request: CreateWebhook,
        confirmed: bool,
    ) -> Result<Deployed, Error> {
        let _changing = self.webhook_changes.lock().await;
        let request = self.replacement_request(principal, request)?;
        self.deploy(principal, DeployRequest { confirmed, ..request }).await
    }

    /// Reports the effect of creating or replacing a webhook.
    ///
    /// # Errors
    /// As [`plan`](Self::plan).
    pub async fn plan_webhook(
        &self,
        principal: &Principal,
        request: CreateWebhook,
    ) -> Result<Plan, Error> {
        let exists = self.db.views.catalog().deployment(&request.name).is_some();
        let request = match exists {
            true => self.replacement_request(principal, request)?,
            false => self.creation_request(request)?.1,
        };
        self.plan(principal, &request).await
    }

    /// The signing secret of a new webhook, and the request that deploys it.
    fn creation_request(&self, request: CreateWebhook) -> Result<(Secret, DeployRequest), Error> {
        let CreateWebhook { name, url, allow_private, .. } = &request;
        let denied = |why| Error::DeploymentRejected(format!("webhook {name} not created: {why}"));
        self.supervisor.lane_services().outbox.check_url(url, *allow_private).map_err(denied)?;
        let (secret, key) = self.new_key(name)?;
        Ok((secret, self.deploy_request(request, vec![key], &[])?))
    }

    /// The request that gives an existing webhook this specification.
    fn replacement_request(
        &self,
        principal: &Principal,
        request: CreateWebhook,
    ) -> Result<DeployRequest, Error> {
        let active = self.signing_settings(&request.name)?;
        let outbox = &self.supervisor.lane_services().outbox;
        outbox.check_url(&request.url, request.allow_private).map_err(rejected)?;
        // Other tokens may not set secret headers, and must not be able to test guesses of their values.
        let known = if principal.is_administrator() { active.secret_headers } else { Vec::new() };
        let request = self.deploy_request(request, active.keys, &known)?;
        Ok(DeployRequest { complete: true, ..request })
    }

    /// Converts a specification. A secret header whose value is among the `known` ones keeps its encrypted
    /// form, so that it is no change.
    fn deploy_request(
        &self,
        request: CreateWebhook,
        keys: Vec<WebhookKey>,
        known: &[SecretHeader],
    ) -> Result<DeployRequest, Error> {
        let CreateWebhook { name, url, filter, expression, allow_private, headers, .. } = request;
        let CreateWebhook {
            on,
            from,
            max_attempts,
            backoff,
            order,
            paused,
            owner,
            shard_offset,
            ..
        } = request;
        let mut settings = WebhookSettings {
            url,
            keys,
            filter,
            expression,
            allow_private,
            ..WebhookSettings::default()
        };
        self.change_headers(&name, &mut settings, &headers)?;
        let url = parse_url(&settings.url).map_err(rejected)?;
        let value = |header: &SecretHeader| unseal_header(&self.secrets, &name, &url, header).ok();
        for header in &mut settings.secret_headers {
            let old = known.iter().find(|old| old.name == header.name);
            if let Some(old) = old
                && value(old) == value(header)
            {
                header.clone_from(old);
            }
        }
        let on = Some(on);
        let patch =
            DeploymentPatch { on, from, max_attempts, backoff, order, ..Default::default() };
        Ok(DeployRequest {
            paused,
            owner,
            shard_offset,
            ..DeployRequest::webhook(name, settings, patch)
        })
    }

    /// Changes the settings of a webhook, and keeps its signing secrets.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`]; [`Error::DeploymentRejected`] if it is not a webhook, if a setting is
    /// invalid, or if a secret cannot be decrypted; [`Error::ConfirmationRequired`] for a new selection;
    /// [`Error::Forbidden`]; [`Error::Secret`].
    pub async fn alter_webhook(
        &self,
        principal: &Principal,
        request: AlterWebhook,
    ) -> Result<Deployed, Error> {
        let AlterWebhook {
            name,
            url,
            allow_private,
            selection,
            max_attempts,
            backoff,
            headers,
            confirmed,
        } = request;
        let _changing = self.webhook_changes.lock().await;
        let mut settings = self.signing_settings(&name)?;
        if let Some(url) = &url {
            change_url(&name, &mut settings, url, &headers)?;
        }
        settings.allow_private |= allow_private;
        if url.is_some() {
            let outbox = &self.supervisor.lane_services().outbox;
            outbox.check_url(&settings.url, settings.allow_private).map_err(rejected)?;
        }
        if let Some(selection) = selection {
            settings.filter = selection.filter;
            settings.expression = selection.expression;
        }
        self.change_headers(&name, &mut settings, &headers)?;
        let patch = DeploymentPatch { max_attempts, backoff, ..DeploymentPatch::default() };
        let request = DeployRequest { confirmed, ..DeployRequest::webhook(name, settings, patch) };
        self.deploy(principal, request).await
    }

    /// Replaces the secret of a webhook. Requests are signed with both for a day. Sets or removes
    /// `headers` in the same version, so that one rotation recovers from a lost secrets key.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`]; [`Error::DeploymentRejected`] if it is not a webhook, or if a header
    /// is invalid or cannot be decrypted; [`Error::Secret`].
    pub async fn rotate_webhook(
        &self,
        principal: &Principal,
        name: DeploymentName,
        headers: Vec<WebhookHeader>,
    ) -> Result<WebhookSecret, Error> {
        let _changing = self.webhook_changes.lock().await;
        let settings = self.webhook_settings(&name)?;
        let now = self.db.clock.now();
        let until = now.plus_ms(WEBHOOK_KEY_MS);
        let (secret, key) = self.new_key(&name)?;
        // A repeated rotation must not expire a secret that receivers still use.
        let previous = settings
            .keys
            .into_iter()
            .map(|key| WebhookKey { until: key.until.or(Some(until)), ..key });
        // A secret whose key file is lost can sign nothing, and would keep the webhook from starting.
        let previous: Vec<_> =
            previous.filter(|key| key.until > Some(now) && self.is_readable(&name, key)).collect();
        if previous.len() >= WEBHOOK_KEYS_MAX {
            let what = format!(
                "{name} has {WEBHOOK_KEYS_MAX} valid secrets; rotate it when the oldest has expired"
            );
            return Err(Error::DeploymentRejected(what));
        }
        let previous_until = previous.first().and_then(|key| key.until);
        let keys = [key].into_iter().chain(previous).collect();
        let mut settings = WebhookSettings { keys, ..settings };
        self.change_headers(&name, &mut settings, &headers)?;
        let request = DeployRequest::webhook(name.clone(), settings, DeploymentPatch::default());
        let deployed = self.deploy(principal, request).await?;
        Ok(WebhookSecret { name, version: deployed.version, secret, previous_until })
    }

    /// Encrypts the `authorization` header for a webhook with this name and URL, which need not exist yet.
    ///
    /// # Errors
    /// [`Error::DeploymentRejected`] if the URL or the value is invalid; [`Error::Secret`].
    pub fn seal_authorization(
        &self,
        name: &DeploymentName,
        url: &str,
        value: &Secret,
    ) -> Result<SecretHeader, Error> {
        let url = parse_url(url).map_err(rejected)?;
        let header = AUTHORIZATION;
        parse_value(&header, value.expose()).map_err(rejected)?;
        let sealed = self.secrets.seal(&header_purpose(name, &url, header.as_str()), value)?;
        Ok(SecretHeader { name: header.to_string(), value: Some(sealed) })
    }

    /// Decrypts a header of a webhook with this name and URL, and compares it with `value`. False if it cannot
    /// be decrypted.
    #[must_use]
    pub fn header_equals(
        &self,
        name: &DeploymentName,
        url: &str,
        header: &SecretHeader,
        value: &Secret,
    ) -> bool {
        let Ok(url) = parse_url(url) else { return false };
        // Hashes, so that the time of the comparison reveals no prefix of the secret.
        unseal_header(&self.secrets, name, &url, header)
            .is_ok_and(|known| Sha256::digest(known.expose()) == Sha256::digest(value.expose()))
    }

    /// Returns `header` if it can be decrypted for a webhook with this name and URL. Otherwise, returns the
    /// webhook's current header of that name if that can: an operator may have set it again.
    #[must_use]
    pub fn readable_header(
        &self,
        name: &DeploymentName,
        url: &str,
        header: &SecretHeader,
    ) -> Option<SecretHeader> {
        let url = parse_url(url).ok()?;
        let is_readable =
            |candidate: &SecretHeader| unseal_header(&self.secrets, name, &url, candidate).is_ok();
        if is_readable(header) {
            return Some(header.clone());
        }
        let current = self.webhook_settings(name).ok()?.secret_headers;
        current.into_iter().find(|other| other.name == header.name && is_readable(other))
    }

    /// The settings of a webhook's active version.
    fn webhook_settings(&self, name: &DeploymentName) -> Result<WebhookSettings, Error> {
        let catalog = self.db.views.catalog();
        let unknown = || self.db.quarantine.no_deployment(name);
        let settings = &catalog.active_version(name).ok_or_else(unknown)?.settings;
        let other = || rejected(format!("{name} is a {}, not a webhook", settings.world()));
        settings.webhook().cloned().ok_or_else(other)
    }

    /// The settings of a webhook whose signing secrets can be decrypted.
    fn signing_settings(&self, name: &DeploymentName) -> Result<WebhookSettings, Error> {
        let settings = self.webhook_settings(name)?;
        if !settings.keys.iter().all(|key| self.is_readable(name, key)) {
            return Err(rejected(format!(
                "cannot decrypt the signing secret of {name}; `logmill webhook rotate {name}` replaces it, and can set headers too"
            )));
        }
        Ok(settings)
    }

    fn is_readable(&self, name: &DeploymentName, key: &WebhookKey) -> bool {
        self.secrets.unseal(&purpose(name), &key.secret).is_ok()
    }

    /// Sets and removes headers. Rejects a result with a secret that cannot be decrypted: without its
    /// credentials, the receiver would reject every record.
    fn change_headers(
        &self,
        name: &DeploymentName,
        settings: &mut WebhookSettings,
        changes: &[WebhookHeader],
    ) -> Result<(), Error> {
        let url = parse_url(&settings.url).map_err(rejected)?;
        let names: Vec<_> = changes.iter().map(|change| change.name.as_str()).collect();
        check_names(&names).map_err(rejected)?;
        let WebhookSettings { headers, secret_headers, .. } = settings;
        for change in changes {
            let header = parse_name(&change.name).map_err(rejected)?;
            let is_other = |known: &str| !known.eq_ignore_ascii_case(header.as_str());
            let was_secret = secret_headers.iter().any(|known| !is_other(&known.name));
            let was_plain = headers.iter().any(|(known, _)| !is_other(known));
            headers.retain(|(known, _)| is_other(known));
            secret_headers.retain(|known| is_other(&known.name));
            let Some(value) = &change.value else {
                if was_secret || was_plain {
                    continue;
                }
                return Err(rejected(format!("cannot remove header {header}: {name} has none")));
            };
            parse_value(&header, value.expose()).map_err(rejected)?;
            if change.is_secret || was_secret || [AUTHORIZATION, COOKIE].contains(&header) {
                let sealed =
                    self.secrets.seal(&header_purpose(name, &url, header.as_str()), value)?;
                secret_headers.push(SecretHeader { name: header.to_string(), value: Some(sealed) });
            } else {
                let value = String::from_utf8_lossy(value.expose()).into_owned();
                headers.push((header.to_string(), value));
            }
        }
        let lost: Vec<_> = secret_headers
            .iter()
            .filter(|header| unseal_header(&self.secrets, name, &url, header).is_err())
            .map(|header| header.name.as_str())
            .collect();
        match lost.first() {
            None => Ok(()),
            Some(first) => Err(rejected(format!(
                "cannot decrypt the secret headers of {name} ({}); set each again, as in `logmill webhook rotate {name} --header {first}=env:VARIABLE`",
                lost.join(", ")
            ))),
        }
    }

    fn new_key(&self, name: &DeploymentName) -> Result<(Secret, WebhookKey), Error> {
        let secret = new_secret()?;
        let sealed = self.secrets.seal(&purpose(name), &secret)?;
        Ok((secret, WebhookKey { secret: sealed, until: None }))
    }
}
