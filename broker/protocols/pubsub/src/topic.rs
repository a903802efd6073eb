//! Finds the Logmill topic that a Pub/Sub name refers to.
//!
//! A deleted topic that still has subscriptions is *hidden*: it keeps its messages for them, but
//! appears to be missing.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::internal::TopicRecord;
use logmill_model::{Right, TopicLifetime};
use logmill_service::{Topology, unless_missing};
use serde::{Deserialize, Serialize};

use crate::api;
use crate::error::{Error, Result};
use crate::limits::RETENTION_MS_DEFAULT;
use crate::message::to_duration;
use crate::names::Name;

/// The Pub/Sub settings of a topic that have no counterpart among Logmill's topic settings. They
/// are stored with the topic's definition, in its [`GatewayTopic`](logmill_model::GatewayTopic).
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct TopicSettings {
    /// The `message_retention_duration` that the client has set, in milliseconds. The topic may
    /// keep messages longer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) requested_retention_ms: Option<u64>,
    /// The topic's Pub/Sub labels.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) labels: BTreeMap<String, String>,
}

impl TopicSettings {
    /// How long the topic keeps messages, in milliseconds: the requested time, but at least
    /// [`RETENTION_MS_DEFAULT`].
    pub(crate) fn retention_ms(&self) -> u64 {
        self.requested_retention_ms.unwrap_or(0).max(RETENTION_MS_DEFAULT)
    }
}

/// A Logmill topic that Pub/Sub clients can use: it has one partition, is in the controller shard,
/// and is neither compacted nor route-only.
pub(crate) struct Topic {
    name: Name,
    pub(crate) record: Arc<TopicRecord>,
}

impl Topic {
    /// Looks up the topic `name`, even if it is hidden, and returns `None` if there is none. If the
    /// caller has no right on it, the error names the `needed` right, which the call requires next.
    pub(crate) async fn find(
        topology: &Topology,
        name: &Name,
        needed: Right,
    ) -> Result<Option<Self>> {
        let found = unless_missing(topology.topic_for(&name.to_topic(), Some(needed)).await)?;
        found.map(|record| Self::new(name.clone(), record)).transpose()
    }

    /// Like [`find`](Self::find), but fails with `NOT_FOUND` if the topic is missing or hidden.
    pub(crate) async fn open(topology: &Topology, name: &Name, needed: Right) -> Result<Self> {
        let found = Self::find(topology, name, needed).await?;
        found.filter(|topic| !topic.is_hidden()).ok_or_else(|| name.not_found())
    }

    /// Wraps the topic whose stored definition is `record`. Fails if the topic has several
    /// partitions, is compacted or route-only, or is in another shard.
    pub(crate) fn new(name: Name, record: Arc<TopicRecord>) -> Result<Self> {
        let Some(problem) = record.why_no_single_sequence() else {
            return Ok(Self { name, record });
        };
        Err(Error::precondition(format!(
            "topic {} {problem}, so Pub/Sub cannot use it",
            name.to_topic()
        )))
    }

    /// Whether a client has deleted the topic, and it remains only for its subscriptions.
    pub(crate) fn is_hidden(&self) -> bool {
        self.record.lifetime == TopicLifetime::Draining
    }

    /// Fails unless a Pub/Sub client has created the topic. Only such a topic can be changed or
    /// deleted through this API.
    pub(crate) fn require_own(&self) -> Result<()> {
        let stored_name = self.record.gateway.as_ref().map(|gateway| &gateway.name);
        if stored_name == Some(&self.name.to_string()) {
            return Ok(());
        }
        let topic = self.name.to_topic();
        Err(Error::precondition(format!(
            "no Pub/Sub client has created topic {topic}; use `logmill topic`"
        )))
    }

    /// Returns the topic as Pub/Sub clients see it. Fails if its stored settings are invalid.
    pub(crate) fn describe(&self) -> Result<api::Topic> {
        let settings = match &self.record.gateway {
            None => TopicSettings::default(),
            Some(gateway) => gateway.decode_settings().map_err(|error| {
                let topic = self.name.to_topic();
                Error::precondition(format!("{error}; correct topic {topic} in its project file"))
            })?,
        };
        Ok(api::Topic {
            name: self.name.to_string(),
            labels: settings.labels.into_iter().collect(),
            message_retention_duration: settings.requested_retention_ms.map(to_duration),
            ..api::Topic::default()
        })
    }
}
