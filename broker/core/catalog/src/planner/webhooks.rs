//! Creates *webhooks*, the deployments that send records to a URL, and changes their settings and
//! secrets.
//!
//! A webhook signs its requests with one or more *signing secrets* (its `keys`). A *secret header*
//! is a request header whose value is stored encrypted, and is bound to the *origin* of the URL:
//! its scheme, host and port.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::header::{AUTHORIZATION, COOKIE};
use logmill_model::{
    DeploymentName, DeploymentPatch, Right, Secret, SecretHeader, Timestamp, Update, WebhookKey,
    WebhookSettings,
};
use logmill_wire::{
    AlterWebhook, CreateWebhook, DeployRequest, Mode, WebhookHeader, WebhookSecret,
};

use crate::Error;
use crate::egress::url::parse as parse_url;
use crate::egress::webhook_headers::{
    check_names, header_purpose, parse_name, parse_value, purpose,
};
use crate::limits::WEBHOOK_KEY_MS;
use crate::planner::Planner;
use crate::planner::declarations::DeclaredTopics;
use crate::settings::rejected;

/// The maximum number of secrets that sign one request: the current one and its unexpired
/// predecessors.
const WEBHOOK_KEYS_MAX: usize = 16;

/// Sets the URL of the webhook `name`. Private-network access and secret headers were granted for
/// one origin, so another origin inherits neither: `headers` must then set or remove each secret
/// header.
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

/// Returns the names of the secret headers for which `is_selected` returns `true`, separated by
/// commas.
pub(super) fn secret_header_names(
    settings: &WebhookSettings,
    is_selected: impl Fn(&SecretHeader) -> bool,
) -> String {
    let selected = settings.secret_headers.iter().filter(|header| is_selected(header));
    selected.map(|header| header.name.as_str()).collect::<Vec<_>>().join(", ")
}

impl Planner<'_> {
    /// Creates a webhook with a new signing secret, and reports that secret. Fails if the name is
    /// taken.
    pub(super) fn create_webhook(&mut self, request: &CreateWebhook) -> Result<(), Error> {
        let name = &request.name;
        self.principal.require(Right::Deploy, &request.on)?;
        if self.catalog.deployment(name).is_some() {
            return Err(rejected(format!("{name} already exists; delete it, or use another name")));
        }
        self.facts
            .check_url(&request.url, request.allow_private)
            .map_err(|why| rejected(format!("webhook {name} not created: {why}")))?;

        let (secret, key) = self.new_key(name)?;
        let deploy = self.deploy_request(request.clone(), vec![key], &[])?;
        self.deploy(&deploy, &DeclaredTopics::new())?;
        self.report_secret(name, secret, None)
    }

    /// Puts a webhook's new signing secret into the report, except in a dry run. `previous_until`
    /// is the time until which the replaced secret still signs requests.
    fn report_secret(
        &mut self,
        name: &DeploymentName,
        secret: Secret,
        previous_until: Option<Timestamp>,
    ) -> Result<(), Error> {
        let version = self.catalog.existing(name)?.active_version;
        self.report().secret = (*self.mode != Mode::DryRun).then(|| {
            Box::new(WebhookSecret { name: name.clone(), version, secret, previous_until })
        });
        Ok(())
    }

    /// Creates a webhook with the complete specification from a project file, or changes the
    /// existing webhook to match it. An existing webhook keeps its signing secrets.
    pub(super) fn define_webhook(&mut self, request: &CreateWebhook) -> Result<(), Error> {
        if self.catalog.deployment(&request.name).is_none() {
            return self.create_webhook(request);
        }
        let active = self.signing_settings(&request.name)?;
        self.facts.check_url(&request.url, request.allow_private).map_err(rejected)?;
        // Other tokens may not set secret headers, and must not be able to test guesses of their values.
        let known =
            if self.principal.is_administrator() { active.secret_headers } else { Vec::new() };
        let request = self.deploy_request(request.clone(), active.keys, &known)?;
        self.deploy(&DeployRequest { complete: true, ..request }, &DeclaredTopics::new())
    }

    /// Converts the specification of a webhook into a deploy request with the signing secrets
    /// `keys`. A secret header that has the same value as one of the `known` headers keeps that
    /// encrypted form, so that it does not count as a change.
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
        let value = |header: &SecretHeader| self.header_value(&name, &url, header);
        for header in &mut settings.secret_headers {
            let old = known.iter().find(|old| old.name == header.name);
            if let Some(old) = old
                && value(old) == value(header)
            {
                header.clone_from(old);
            }
        }

        let patch = DeploymentPatch {
            on: Some(on),
            from,
            max_attempts,
            backoff,
            order,
            rate: request.rate.map(Update::Set),
            concurrency: request.concurrency.map(Update::Set),
            timeout_ms: request.timeout_ms,
            ..DeploymentPatch::default()
        };
        Ok(DeployRequest {
            paused,
            owner,
            shard_offset,
            ..DeployRequest::webhook(name, settings, patch)
        })
    }

    /// Changes the settings of a webhook, and keeps its signing secrets.
    pub(super) fn alter_webhook(&mut self, request: &AlterWebhook) -> Result<(), Error> {
        let AlterWebhook {
            name,
            url,
            allow_private,
            selection,
            max_attempts,
            backoff,
            headers,
            ..
        } = request.clone();

        let mut settings = self.signing_settings(&name)?;
        if let Some(url) = &url {
            change_url(&name, &mut settings, url, &headers)?;
        }
        settings.allow_private |= allow_private;
        if url.is_some() {
            self.facts.check_url(&settings.url, settings.allow_private).map_err(rejected)?;
        }
        if let Some(selection) = selection {
            settings.filter = selection.filter;
            settings.expression = selection.expression;
        }
        self.change_headers(&name, &mut settings, &headers)?;
        let patch = DeploymentPatch {
            max_attempts,
            backoff,
            rate: request.rate,
            concurrency: request.concurrency,
            timeout_ms: request.timeout_ms,
            ..DeploymentPatch::default()
        };
        self.deploy(&DeployRequest::webhook(name, settings, patch), &DeclaredTopics::new())
    }

    /// Replaces the signing secret of a webhook. Requests are signed with both the old and the new
    /// secret for a day. Also sets or removes `headers` in the same version, so that one rotation
    /// recovers from the loss of the broker's encryption key.
    pub(super) fn rotate_webhook(
        &mut self,
        name: &DeploymentName,
        headers: &[WebhookHeader],
    ) -> Result<(), Error> {
        let settings = self.webhook_settings(name)?;
        let now = self.environment.now;
        let until = now.plus_ms(WEBHOOK_KEY_MS);
        let (secret, key) = self.new_key(name)?;

        // A repeated rotation must not expire a secret that receivers still use.
        let previous = settings
            .keys
            .into_iter()
            .map(|key| WebhookKey { until: key.until.or(Some(until)), ..key });
        // A secret whose key file is lost can sign nothing, and would keep the webhook from starting.
        let previous: Vec<_> =
            previous.filter(|key| key.until > Some(now) && self.is_readable(name, key)).collect();
        if previous.len() >= WEBHOOK_KEYS_MAX {
            let what = format!(
                "{name} has {WEBHOOK_KEYS_MAX} valid secrets; rotate it when the oldest has expired"
            );
            return Err(Error::DeploymentRejected(what));
        }

        let previous_until = previous.first().and_then(|key| key.until);
        let keys = [key].into_iter().chain(previous).collect();
        let mut settings = WebhookSettings { keys, ..settings };
        self.change_headers(name, &mut settings, headers)?;
        let request = DeployRequest::webhook(name.clone(), settings, DeploymentPatch::default());
        self.deploy(&request, &DeclaredTopics::new())?;
        self.report_secret(name, secret, previous_until)
    }

    /// Returns the settings of a webhook's active version. Fails if `name` is not a webhook.
    fn webhook_settings(&self, name: &DeploymentName) -> Result<WebhookSettings, Error> {
        let settings =
            self.catalog.settings(name).ok_or_else(|| Error::UnknownDeployment(name.clone()))?;
        let other = || rejected(format!("{name} is a {}, not a webhook", settings.world()));
        settings.webhook().cloned().ok_or_else(other)
    }

    /// Returns the settings of a webhook's active version. Fails if one of its signing secrets
    /// cannot be decrypted.
    fn signing_settings(&self, name: &DeploymentName) -> Result<WebhookSettings, Error> {
        let settings = self.webhook_settings(name)?;
        if !settings.keys.iter().all(|key| self.is_readable(name, key)) {
            return Err(rejected(format!(
                "cannot decrypt the signing secret of {name}; `logmill webhook rotate {name}` replaces it, and can set headers too"
            )));
        }
        Ok(settings)
    }

    /// Returns whether the broker can decrypt this signing secret of the webhook `name`.
    fn is_readable(&self, name: &DeploymentName, key: &WebhookKey) -> bool {
        self.facts.unseal(&purpose(name), &key.secret).is_some()
    }

    /// Decrypts a secret header of the webhook `name` for the origin of `url`. Returns `None` if
    /// that fails.
    fn header_value(
        &self,
        name: &DeploymentName,
        url: &url::Url,
        header: &SecretHeader,
    ) -> Option<Secret> {
        self.facts.unseal(&header_purpose(name, url, &header.name), header.value.as_ref()?)
    }

    /// Applies `changes` to the headers in `settings`; a change without a value removes its header.
    /// A header is stored as a secret if the change says so, if it was one before, or if it is
    /// `Authorization` or `Cookie`.
    ///
    /// Fails if a remaining secret header cannot be decrypted: without its credentials, the
    /// receiver would reject every record.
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
                    self.facts.seal(&header_purpose(name, &url, header.as_str()), value)?;
                secret_headers.push(SecretHeader { name: header.to_string(), value: Some(sealed) });
            } else {
                let value = String::from_utf8_lossy(value.expose()).into_owned();
                headers.push((header.to_string(), value));
            }
        }

        let lost: Vec<_> = secret_headers
            .iter()
            .filter(|header| self.header_value(name, &url, header).is_none())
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

    /// Generates a signing secret for the webhook `name`. Returns it in plain text for the client,
    /// and encrypted for storage.
    fn new_key(&self, name: &DeploymentName) -> Result<(Secret, WebhookKey), Error> {
        // The format of Standard Webhooks.
        let secret = Secret::new(format!("whsec_{}", BASE64_STANDARD.encode(self.facts.random()?)));
        let sealed = self.facts.seal(&purpose(name), &secret)?;
        Ok((secret, WebhookKey { secret: sealed, until: None }))
    }
}
