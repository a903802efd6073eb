//! The placement of topics and deployments in a cluster. **A name belongs to one shard.**
//!
//! The controller shard allocates names. To create a topic, another shard publishes a claim in its
//! [`ShardContents`], and waits until the controller shard has recorded a placement with that claim.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::{Kind, TokenRecord, TopicRecord};
use crate::{DeploymentName, Error, Offset, ShardId, TokenName, TopicId, TopicName};

pub(super) const PLACE: Kind = Kind(29, "place");

/// The name of a topic or deployment. As text in a key: `topic/NAME` or `deployment/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[serde(into = "String", try_from = "String")]
pub enum PlacedName {
    /// A topic.
    #[display("topic {_0}")]
    Topic(TopicName),
    /// A deployment.
    #[display("deployment {_0}")]
    Deployment(DeploymentName),
}

impl From<PlacedName> for String {
    fn from(name: PlacedName) -> Self {
        match name {
            PlacedName::Topic(name) => format!("topic/{name}"),
            PlacedName::Deployment(name) => format!("deployment/{name}"),
        }
    }
}

impl TryFrom<String> for PlacedName {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        match text.split_once('/') {
            Some(("topic", name)) => Ok(Self::Topic(name.parse()?)),
            Some(("deployment", name)) => Ok(Self::Deployment(name.parse()?)),
            _ => Err(PLACE.bad("expected a topic or deployment")),
        }
    }
}

/// A record of `_catalog` in the controller shard that assigns a name to another shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementRecord {
    /// The topic id that groups use, which is stable across moves.
    pub id: TopicId,
    /// The shard.
    pub shard: ShardId,
    /// The claim that the name was allocated for.
    pub claim: u64,
    /// How many partitions a topic has.
    pub partitions: u32,
    /// The policy of a queue. It is stored, so that a new owner of the controller shard enforces it from the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<PlacedPolicy>,
}

/// The SNS messages that a queue accepts. The controller shard enforces this for all shards, because it routes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedPolicy {
    /// The topics that the queue reads.
    pub on: Vec<TopicName>,
    /// The JSON of its [`QueuePolicy`](crate::QueuePolicy).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub json: Option<String>,
    /// Its `MaximumMessageSize`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message_bytes_max: Option<u64>,
}

impl PlacedPolicy {
    /// The policy of a deployment with these settings; `None` unless it is a queue that restricts messages.
    pub fn from_settings(settings: &crate::DeploymentSpec) -> Option<Self> {
        let json = settings.queue_policy().map(str::to_owned);
        let message_bytes_max = settings.queue_message_bytes_max();
        (json.is_some() || message_bytes_max.is_some()).then(|| Self {
            on: settings.on.clone(),
            json,
            message_bytes_max,
        })
    }
}

/// A shard's request to allocate a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameClaim {
    /// Unique for each claim.
    pub claim: u64,
    /// How many partitions the topic will have.
    pub partitions: u32,
    /// The policy that the queue will have, so that the controller shard enforces it from the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<PlacedPolicy>,
}

/// The metadata that a shard publishes to the other shards.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardContents {
    /// Its topics.
    pub topics: BTreeMap<TopicName, TopicRecord>,
    /// Its deployments.
    pub deployments: BTreeSet<DeploymentName>,
    /// The names that it wants to allocate.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<PlacedName, NameClaim>,
    /// Missing topics that its clients requested, for the controller shard to create.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub missing: BTreeSet<TopicName>,
    /// The names allocated to other shards, without policies. Controller shard only.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub places: BTreeMap<PlacedName, PlacementRecord>,
    /// The tokens. Controller shard only.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tokens: BTreeMap<TokenName, TokenRecord>,
    /// The recent offsets of its partitions, from which the controller shard computes the lag of groups.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub offsets: BTreeMap<TopicName, BTreeMap<u32, Range<Offset>>>,
    /// The topics that its deployments use, for the rules between deployments of different shards.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub wiring: BTreeMap<DeploymentName, Wiring>,
    /// The policies of its queues. Empty for the controller shard.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub policies: BTreeMap<DeploymentName, PlacedPolicy>,
    /// The topics of other shards for which it has a proxy.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub proxies: BTreeSet<TopicName>,
    /// The end of its catalog, from which other shards learn that their replicas are outdated. Controller shard only.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub revision: Offset,
}

/// How the active version of a deployment uses topics.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wiring {
    /// Its kind.
    pub world: crate::World,
    /// The shards that run it.
    pub shards: Vec<ShardId>,
    /// Its sources.
    pub on: Vec<TopicName>,
    /// Its outputs, without its dead-letter topic.
    pub outputs: Vec<TopicName>,

    /// Whether it takes its watermark from the writers of its sources.
    pub follows_upstream: bool,
    /// Whether it rejects records without a route.
    pub rejects_unrouted: bool,
}

impl Wiring {
    /// Describes a deployment with these settings that runs in these shards.
    pub fn new(settings: &crate::DeploymentSpec, shards: Vec<ShardId>) -> Self {
        let event_time = settings.stream().map(|stream| &stream.event_time);
        Self {
            world: settings.world(),
            shards,
            on: settings.on.clone(),
            outputs: settings.outputs().cloned().collect(),

            follows_upstream: event_time == Some(&crate::EventTime::Upstream),
            rejects_unrouted: settings.unrouted() == Some(&crate::Unrouted::Refuse),
        }
    }

    /// Whether this deployment must see the records of `writer` in the commit that writes them, so that they
    /// cannot be forwarded to it.
    #[must_use]
    pub fn needs_commit_of(&self, writer: &Self) -> bool {
        self.world == crate::World::Binding
            && (self.rejects_unrouted || writer.world == crate::World::Binding)
    }
}

impl ShardContents {
    /// Whether the shard has a topic or deployment with this name.
    pub fn has(&self, name: &PlacedName) -> bool {
        match name {
            PlacedName::Topic(name) => self.topics.contains_key(name),
            PlacedName::Deployment(name) => self.deployments.contains(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_has_golden_bytes() {
        let limited = PlacedPolicy { on: Vec::new(), json: None, message_bytes_max: Some(1024) };
        for (policy, json) in [
            (None, r#"{"claim":7,"partitions":0}"#),
            (
                Some(limited),
                r#"{"claim":7,"partitions":0,"policy":{"on":[],"message_bytes_max":1024}}"#,
            ),
        ] {
            let claim = NameClaim { claim: 7, partitions: 0, policy };
            assert_eq!(serde_json::to_string(&claim).unwrap(), json);
            assert_eq!(serde_json::from_str::<NameClaim>(json).unwrap(), claim);
        }
    }
}
