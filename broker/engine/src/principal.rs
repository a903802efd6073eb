//! The identity that a request runs as, and its rights.
//!
//! Some requests have an effect that depends on stored state: a deploy inherits settings, a rollback
//! activates old ones, and a group has other members. The engine authorizes those after it has
//! resolved them.

use logmill_model::{BuiltIn, DeploymentSettings, Right, TopicName, TopicPattern};

use crate::outbox::access::HttpAccess;
use crate::{Error, Grant};

/// An authenticated client.
#[derive(Debug, Clone)]
pub enum Principal {
    /// Has all rights.
    Operator,
    /// Has the rights of a stored token.
    Token(Grant),
}

impl Principal {
    /// Whether it has a right on a topic.
    #[must_use]
    pub fn allows(&self, right: Right, topic: &TopicName) -> bool {
        self.grant().is_none_or(|grant| grant.rights().allows(right, topic))
    }

    /// Whether it has a right on all topics.
    #[must_use]
    pub fn allows_everywhere(&self, right: Right) -> bool {
        self.grant().is_none_or(|grant| grant.rights().allows_everywhere(right))
    }

    /// Whether it has a right on at least one topic.
    #[must_use]
    pub fn has(&self, right: Right) -> bool {
        self.grant().is_none_or(|grant| grant.rights().has(right))
    }

    /// Whether its topic pattern is `*` or equals that of `other`.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let pattern = |principal: &Self| {
            principal.grant().map_or_else(TopicPattern::all, |grant| grant.rights().topic.clone())
        };
        [TopicPattern::all(), pattern(other)].contains(&pattern(self))
    }

    fn grant(&self) -> Option<&Grant> {
        match self {
            Self::Operator => None,
            Self::Token(grant) => Some(grant),
        }
    }

    /// The error for a missing right on `resource`, such as `topic orders`.
    #[must_use]
    pub fn denial(&self, right: Right, resource: &str) -> Error {
        let token = self.grant().map_or("operator", |grant| grant.name().as_str()).to_owned();
        Error::Forbidden { token, right, resource: resource.to_owned() }
    }

    pub(crate) fn require<'a>(
        &self,
        right: Right,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<(), Error> {
        match topics.into_iter().find(|topic| !self.allows(right, topic)) {
            Some(topic) => Err(self.denial(right, &format!("topic {topic}"))),
            None => Ok(()),
        }
    }

    /// Authorizes replacing the `active` version of a deployment with one that has these settings.
    pub(crate) fn authorize_version(
        &self,
        settings: &DeploymentSettings,
        active: Option<&DeploymentSettings>,
    ) -> Result<(), Error> {
        for version in active.into_iter().chain([settings]) {
            self.require(Right::Deploy, version.sources_and_outputs())?;
        }
        if settings.world.has_lanes() && !self.allows(Right::Deploy, &settings.dlq) {
            let resource = format!("topic {}, the dead-letter topic", settings.dlq);
            return Err(self.denial(Right::Deploy, &resource));
        }
        if widens_privileges(settings, active) && !self.allows_everywhere(Right::Admin) {
            let resource =
                "all topics, which is required to grant a host secrets or private-network access";
            return Err(self.denial(Right::Admin, resource));
        }
        Ok(())
    }
}

/// Whether a host gets a secret or private-network access that the active version does not give it.
/// Both reach beyond topics: a secret can be any file that the broker can read, and private services
/// trust the broker's machine.
fn widens_privileges(settings: &DeploymentSettings, active: Option<&DeploymentSettings>) -> bool {
    let url = private_webhook_url(settings);
    if url.is_some() && url != active.and_then(private_webhook_url) {
        return true;
    }
    let grants = &settings.http;
    grants.is_privileged()
        && active.is_none_or(|active| {
            (grants.allow_private && !active.http.allow_private)
                || grants.secrets.iter().any(|secret| !active.http.secrets.contains(secret))
                || HttpAccess::adds_hosts(grants, &active.http)
        })
}

fn private_webhook_url(settings: &DeploymentSettings) -> Option<&str> {
    match &settings.built_in {
        Some(BuiltIn::Webhook(webhook)) if webhook.allow_private => Some(&webhook.url),
        _ => None,
    }
}
