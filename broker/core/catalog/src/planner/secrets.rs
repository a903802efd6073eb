//! Finds the encrypted secrets in the definitions, and encrypts them again with the broker's current
//! secrets key, so that an earlier key can be retired.
//!
//! **Every stored [`SealedSecret`] must be found here.** One that is missed becomes unreadable when
//! its key is removed.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::internal::{CatalogRecord, TokenRecord, TopicRecord, VersionRecord};
use logmill_model::{
    DeploymentKind, DeploymentName, SealedSecret, SecretHeader, TokenName, TopicName,
};

use crate::egress::webhook_headers::{header_purpose, purpose};
use crate::planner::Planner;
use crate::planner::tokens::access_key_purpose;
use crate::planner::topics::topic_secret_purpose;
use crate::{Catalog, Error};

/// A resource that has encrypted secrets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum SecretHolder {
    /// A topic with the secret of incoming webhooks.
    #[display("topic {_0}")]
    Topic(TopicName),
    /// A webhook or an SNS subscription, with the secrets of all its stored versions.
    #[display("deployment {_0}")]
    Deployment(DeploymentName),
    /// A token with an AWS access key.
    #[display("token {_0}")]
    Token(TokenName),
}

/// An encrypted secret in a definition, with the purpose that it was encrypted for.
type Slot<'a> = (String, &'a mut SealedSecret);

/// Lists all stored secrets, each by its holder and the ID of its key.
pub fn stored_secrets(
    catalog: &Catalog,
    tokens: &BTreeMap<TokenName, Arc<TokenRecord>>,
) -> Vec<(SecretHolder, String)> {
    let mut found = Vec::new();
    let mut add = |holder: SecretHolder, slots: Vec<Slot<'_>>| {
        found.extend(slots.into_iter().map(|(_, secret)| (holder.clone(), secret.key_id.clone())));
    };

    for (name, topic) in catalog.topics() {
        add(SecretHolder::Topic(name.clone()), in_topic(name, &mut TopicRecord::clone(topic)));
    }
    for (name, _) in catalog.deployments() {
        for (_, version) in catalog.stored_versions(name) {
            add(SecretHolder::Deployment(name.clone()), in_version(name, &mut version.clone()));
        }
    }
    for (name, token) in tokens {
        add(SecretHolder::Token(name.clone()), in_token(&mut TokenRecord::clone(token)));
    }
    found
}

fn in_topic<'a>(name: &TopicName, topic: &'a mut TopicRecord) -> Vec<Slot<'a>> {
    let webhook = topic.webhook.iter_mut();
    webhook.map(|webhook| (topic_secret_purpose(name), &mut webhook.secret)).collect()
}

fn in_token(token: &mut TokenRecord) -> Vec<Slot<'_>> {
    token.access_key.iter_mut().map(|key| (access_key_purpose(&key.id), &mut key.secret)).collect()
}

fn in_version<'a>(name: &DeploymentName, version: &'a mut VersionRecord) -> Vec<Slot<'a>> {
    let mut slots = Vec::new();
    match &mut version.settings.kind {
        DeploymentKind::Webhook { target, .. } => {
            slots.extend(target.keys.iter_mut().map(|key| (purpose(name), &mut key.secret)));
            for header in &mut target.secret_headers {
                slots.extend(in_header(name, &target.url, header));
            }
        }
        // A subscription keeps the password of its URL for the webhook that it creates.
        DeploymentKind::Binding { subscription: Some(subscription), .. } => {
            if let Some(header) = &mut subscription.endpoint.credentials {
                let webhook = subscription.subscriber.webhook();
                slots.extend(in_header(&webhook, &subscription.endpoint.address, header));
            }
        }
        DeploymentKind::Binding { .. }
        | DeploymentKind::Consumer(_)
        | DeploymentKind::Router { .. }
        | DeploymentKind::Filter
        | DeploymentKind::Queue(_) => {}
    }
    slots
}

fn in_header<'a>(
    webhook: &DeploymentName,
    url: &str,
    header: &'a mut SecretHeader,
) -> Option<Slot<'a>> {
    // With an invalid URL, the secret is still listed, but cannot be decrypted.
    let purpose = url::Url::parse(url).map(|url| header_purpose(webhook, &url, &header.name));
    Some((purpose.unwrap_or_default(), header.value.as_mut()?))
}

impl Planner<'_> {
    /// Encrypts the secrets of a resource with the current key. Their values stay the same, so no
    /// new version is made. Does nothing if the resource no longer exists.
    pub(super) fn reencrypt(&mut self, holder: &SecretHolder) -> Result<(), Error> {
        match holder {
            SecretHolder::Topic(name) => {
                if let Ok(mut topic) = self.topic(name)
                    && self.reseal(in_topic(name, &mut topic))?
                {
                    self.put_topic(name, topic);
                }
            }
            SecretHolder::Deployment(name) => {
                let catalog = self.catalog.clone();
                for (number, version) in catalog.stored_versions(name) {
                    let mut version = version.clone();
                    if self.reseal(in_version(name, &mut version))? {
                        self.put(&CatalogRecord::Version(name.clone(), number, Some(version)));
                    }
                }
            }
            SecretHolder::Token(name) => {
                if let Ok(mut token) = self.token(name)
                    && self.reseal(in_token(&mut token))?
                {
                    self.put_token(name, token)?;
                }
            }
        }
        Ok(())
    }

    /// Replaces each secret that is encrypted with an earlier key, and returns whether there was
    /// any. Leaves those that cannot be decrypted.
    fn reseal(&self, slots: Vec<Slot<'_>>) -> Result<bool, Error> {
        let mut has_changed = false;
        for (purpose, stored) in slots {
            let Some(secret) = self.facts.unseal(&purpose, stored) else { continue };
            let sealed = self.facts.seal(&purpose, &secret)?;
            if sealed.key_id != stored.key_id {
                *stored = sealed;
                has_changed = true;
            }
        }
        Ok(has_changed)
    }
}
