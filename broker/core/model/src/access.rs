//! Access control: the rights and quotas of access tokens.
//!
//! A *grant* gives a [`Right`] on all names of one kind, such as topics or consumer groups, that
//! match a pattern.

use std::collections::BTreeSet;
use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay, skip_serializing_none};

use crate::{Error, Owner, Timestamp, TokenName, TopicName, TopicPattern, named_enum};

named_enum! {
    /// An action that a token allows on its topics.
    Right as "right" {
        /// Allows producing records to the topics.
        Produce = "produce",
        /// Allows subscribing to the topics, receiving their records from queues, and committing
        /// the offsets of consumer groups. On all topics (`*`), it also allows reading the status
        /// and the metrics of the broker.
        Consume = "consume",
        /// Allows reading the state of the modules that read or write the topics, and nothing else.
        ReadState = "read-state",
        /// Allows reading the status and the metrics of the broker, and nothing else. It must be
        /// granted on all topics (`*`).
        Monitor = "monitor",
        /// Allows deploying and managing the modules that read or write the topics, including their
        /// state, replays and dead letters.
        Deploy = "deploy",
        /// Includes all other rights, and allows creating, altering and deleting the topics. On all
        /// topics (`*`), it also allows managing the broker, unless the token has quotas or grants
        /// on other kinds of name.
        Admin = "admin",
    }
}

impl Right {
    /// The rights of which any one allows describing a topic or queue, and using a filter.
    /// [`Admin`](Self::Admin) includes them.
    pub const DESCRIBING: [Self; 3] = [Self::Produce, Self::Consume, Self::Deploy];

    /// Returns whether a grant of this right also grants `other`.
    fn includes(self, other: Self) -> bool {
        self == other || matches!((self, other), (Self::Admin, _) | (Self::Deploy, Self::ReadState))
    }
}

named_enum! {
    /// The kind of name that a [`Grant`] applies to.
    ResourceKind as "resource" {
        /// The pattern matches the names of topics.
        Topic = "topic",
        /// The pattern matches the names of consumer groups.
        Group = "group",
        /// The pattern matches the names of modules, queues, webhooks and bindings.
        Deployment = "deployment",
        /// The pattern matches the names of named producers.
        Producer = "producer",
    }
}

/// A right on the names of one kind that match a pattern. Its text form is `RIGHT:KIND:PATTERN`.
#[derive(Debug, Clone, PartialEq, Eq, SerializeDisplay, DeserializeFromStr, Display)]
#[display("{right}:{kind}:{pattern}")]
pub struct Grant {
    right: Right,
    kind: ResourceKind,
    pattern: TopicPattern,
}

impl Grant {
    /// Creates a grant of `right` on the topics that match `pattern`.
    pub fn on_topics(right: Right, pattern: TopicPattern) -> Self {
        Self { right, kind: ResourceKind::Topic, pattern }
    }

    /// Creates a grant of `right` on the deployments that match `pattern`.
    pub fn on_deployments(right: Right, pattern: TopicPattern) -> Self {
        Self { right, kind: ResourceKind::Deployment, pattern }
    }

    /// Returns the pattern of the names that the grant covers.
    pub fn pattern(&self) -> &TopicPattern {
        &self.pattern
    }
}

impl FromStr for Grant {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = |problem: &dyn fmt::Display| Error::Grant(format!("{text:?}: {problem}"));
        let [right, kind, pattern] = text.splitn(3, ':').collect::<Vec<_>>()[..] else {
            return Err(invalid(&"must be RIGHT:KIND:PATTERN, such as consume:group:billing.*"));
        };
        let right = right.parse().map_err(|error| invalid(&error))?;
        let kind = kind.parse().map_err(|error| invalid(&error))?;

        let applies = match kind {
            ResourceKind::Topic => true,
            ResourceKind::Group => right == Right::Consume,
            ResourceKind::Deployment => !matches!(right, Right::Produce | Right::Monitor),
            ResourceKind::Producer => right == Right::Produce,
        };
        if !applies && right != Right::Admin {
            return Err(invalid(&format_args!("the right {right} does not apply to a {kind}")));
        }
        Ok(Self { right, kind, pattern: pattern.parse()? })
    }
}

/// Limits on the resources that a token uses. A field that is `None` sets no limit.
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Quotas {
    /// The maximum throughput on each broker, in bytes per second. It applies separately to
    /// producing and to consuming.
    pub bytes_per_second: Option<NonZeroU64>,
    /// The maximum number of deployments that the token may manage in each shard.
    pub deployments: Option<u64>,
    /// The maximum sum of the memory limits of the token's deployments, in bytes.
    pub module_memory_bytes: Option<u64>,
}

crate::strict_fields!(Quotas);

impl Quotas {
    /// Returns whether no quota is set.
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }
}

/// The grants and quotas of a token.
///
/// To use a consumer group, deployment or producer name, the token needs the right on the topics
/// involved. If the token has any grant for that kind of name, one of these grants must also match
/// the name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// The rights on the topics that match `topic`.
    pub allow: BTreeSet<Right>,
    /// The pattern of the topics on which the rights in `allow` are granted.
    pub topic: TopicPattern,
    /// The token's grants in addition to `allow`, at most [`GRANTS_MAX`](Self::GRANTS_MAX).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<Grant>,
    /// The limits on the resources that the token uses.
    #[serde(default, skip_serializing_if = "Quotas::is_unlimited")]
    pub quotas: Quotas,
}

impl Rights {
    /// The maximum number of grants of a token.
    pub const GRANTS_MAX: usize = 64;

    /// Creates rights on the topics that match one pattern, without other grants or quotas.
    pub fn new(allow: impl IntoIterator<Item = Right>, topic: TopicPattern) -> Self {
        Self {
            allow: allow.into_iter().collect(),
            topic,
            grants: Vec::new(),
            quotas: Quotas::default(),
        }
    }

    /// Returns the rights of an administrator: [`Right::Admin`] on all topics.
    pub fn all() -> Self {
        Self::new([Right::Admin], TopicPattern::all())
    }

    /// Returns all grants: first one for each right in [`allow`](Self::allow), then the
    /// [`grants`](Self::grants).
    pub fn all_grants(&self) -> impl Iterator<Item = Grant> {
        let allowed = self.allow.iter().map(|right| Grant::on_topics(*right, self.topic.clone()));
        allowed.chain(self.grants.iter().cloned())
    }

    /// Returns the patterns of the grants for this `kind` of name whose right includes `right`.
    pub fn patterns(
        &self,
        right: Right,
        kind: ResourceKind,
    ) -> impl Iterator<Item = &TopicPattern> {
        let allowed = self.allow.iter().map(|right| (*right, ResourceKind::Topic, &self.topic));
        let granted = self.grants.iter().map(|grant| (grant.right, grant.kind, &grant.pattern));
        allowed.chain(granted).filter_map(move |(granted_right, granted_kind, pattern)| {
            (granted_kind == kind && granted_right.includes(right)).then_some(pattern)
        })
    }

    /// Returns whether `right` is granted on `topic`.
    pub fn allows(&self, right: Right, topic: &TopicName) -> bool {
        self.allows_name(right, ResourceKind::Topic, topic.as_str())
    }

    /// Returns whether `right` is granted on a name of this `kind`. For a group, deployment or
    /// producer, the caller must also check the topics that it uses.
    pub fn allows_name(&self, right: Right, kind: ResourceKind, name: &str) -> bool {
        !self.restricts(kind) || self.patterns(right, kind).any(|pattern| pattern.matches(name))
    }

    /// Returns whether a name of this kind needs a matching grant. Topics always do, and other
    /// names only if the token has any grant for their kind.
    pub fn restricts(&self, kind: ResourceKind) -> bool {
        kind == ResourceKind::Topic || self.grants.iter().any(|grant| grant.kind == kind)
    }

    /// Returns whether `right` is granted on all topics, with the pattern `*`.
    pub fn allows_everywhere(&self, right: Right) -> bool {
        self.patterns(right, ResourceKind::Topic).any(|pattern| pattern.as_str() == "*")
    }

    /// Returns whether the token may read the status and the metrics of the broker.
    pub fn may_monitor(&self) -> bool {
        self.allows_everywhere(Right::Monitor) || self.allows_everywhere(Right::Consume)
    }

    /// Returns whether [`Right::Monitor`] is granted with a pattern other than `*`. Such a grant
    /// would allow nothing.
    pub fn restricts_monitor(&self) -> bool {
        self.all_grants()
            .any(|grant| grant.right == Right::Monitor && grant.pattern.as_str() != "*")
    }

    /// Returns whether the token may manage the broker. A token with quotas or with grants on names
    /// other than topics may not, since it could lift its own restrictions.
    pub fn is_administrator(&self) -> bool {
        self.allows_everywhere(Right::Admin)
            && self.quotas.is_unlimited()
            && self.grants.iter().all(|grant| grant.kind == ResourceKind::Topic)
    }

    /// Returns whether `right` is granted on any topic.
    pub fn has(&self, right: Right) -> bool {
        self.patterns(right, ResourceKind::Topic).next().is_some()
    }
}

/// The public properties of an access token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenDescription {
    /// The name of the token.
    pub name: TokenName,
    /// The token's rights.
    #[serde(flatten)]
    pub rights: Rights,
    /// When the token was created.
    pub created_ts: Timestamp,
    /// When the token expires, if ever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ts: Option<Timestamp>,
    /// Whether the token also has an access key for AWS-style request signing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub aws: bool,
    /// The project and environment that created the token, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_denied_unless_granted() {
        let rights = |allow: &[Right], topic: &str| {
            Rights::new(allow.iter().copied(), topic.parse().unwrap())
        };
        let topic = |name: &str| name.parse().unwrap();
        let produce = rights(&[Right::Produce], "orders.*");
        assert!(produce.allows(Right::Produce, &topic("orders.eu")));
        assert!(!produce.allows(Right::Produce, &topic("payments")));
        assert!(!produce.allows(Right::Consume, &topic("orders.eu")));
        assert!(!produce.allows_everywhere(Right::Produce));
        let admin = rights(&[Right::Admin], "orders.*");
        assert!(Right::ALL.iter().all(|right| admin.allows(*right, &topic("orders.eu"))));
        assert!(
            !admin.allows_everywhere(Right::Admin)
                && Rights::all().allows_everywhere(Right::Deploy)
        );
        assert!(!rights(&[], "*").allows(Right::Consume, &topic("orders")));
    }

    #[test]
    fn deploy_includes_read_state_which_includes_nothing() {
        let allowed = |right| {
            let rights = Rights::new([right], TopicPattern::all());
            Vec::from_iter(Right::ALL.into_iter().filter(|other| rights.has(*other)))
        };
        assert_eq!(allowed(Right::Deploy), [Right::ReadState, Right::Deploy]);
        assert_eq!(allowed(Right::ReadState), [Right::ReadState]);
        assert_eq!(allowed(Right::Consume), [Right::Consume]);
        assert!("read-state:deployment:shop.*".parse::<Grant>().is_ok());
        assert!("read-state:group:shop.*".parse::<Grant>().is_err());
    }

    #[test]
    fn monitor_includes_nothing_and_consumers_of_all_topics_may_monitor() {
        let rights = |right| Rights::new([right], TopicPattern::all());
        let monitor = rights(Right::Monitor);
        assert!(
            Right::ALL.into_iter().all(|right| monitor.has(right) == (right == Right::Monitor))
        );
        let allowed = Right::ALL.into_iter().filter(|right| rights(*right).may_monitor());
        assert_eq!(Vec::from_iter(allowed), [Right::Consume, Right::Monitor, Right::Admin]);
        assert!("monitor:deployment:*".parse::<Grant>().is_err());
    }
}
