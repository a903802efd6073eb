//! Finds the topic that a Pub/Sub name refers to.

use std::sync::Arc;

use logmill_model::internal::TopicRecord;
use logmill_model::{Right, TopicLifetime};
use logmill_service::{Topology, unless_missing};

use crate::api;
use crate::error::{Error, Result};
use crate::message::to_duration;
use crate::names::Name;

/// The label with the name of a topic that a Pub/Sub client has created. Only those can be changed or deleted.
pub(crate) const NAME_LABEL: &str = "pubsub-topic";

/// The label with the requested retention, in milliseconds.
pub(crate) const RETENTION_LABEL: &str = "pubsub-retention";

/// The label with the topic's own labels, as JSON.
pub(crate) const LABELS_LABEL: &str = "pubsub-labels";

/// A topic that can act as one of Pub/Sub.
pub(crate) struct Topic {
    name: Name,
    pub(crate) record: Arc<TopicRecord>,
}

impl Topic {
    /// Also finds a hidden topic. A denial names the `needed` right, which the call requires next.
    pub(crate) async fn find(
        topology: &Topology,
        name: &Name,
        needed: Right,
    ) -> Result<Option<Self>> {
        let found = unless_missing(topology.topic_for(&name.to_topic(), Some(needed)).await)?;
        found.map(|record| Self::new(name.clone(), record)).transpose()
    }

    /// Finds a topic that is not deleted.
    pub(crate) async fn open(topology: &Topology, name: &Name, needed: Right) -> Result<Self> {
        let found = Self::find(topology, name, needed).await?;
        found.filter(|topic| !topic.is_hidden()).ok_or_else(|| name.not_found())
    }

    pub(crate) fn new(name: Name, record: Arc<TopicRecord>) -> Result<Self> {
        let Some(problem) = record.why_no_single_sequence() else {
            return Ok(Self { name, record });
        };
        Err(Error::precondition(format!(
            "topic {} {problem}, so Pub/Sub cannot use it",
            name.to_topic()
        )))
    }

    fn label(&self, name: &str) -> Option<&str> {
        self.record.labels.0.get(name).map(String::as_str)
    }

    pub(crate) fn is_hidden(&self) -> bool {
        self.record.lifetime == TopicLifetime::Draining
    }

    pub(crate) fn require_own(&self) -> Result<()> {
        self.label(NAME_LABEL).map(drop).ok_or_else(|| {
            let topic = self.name.to_topic();
            Error::precondition(format!(
                "no Pub/Sub client has created topic {topic}; use `logmill topic`"
            ))
        })
    }

    pub(crate) fn describe(&self) -> api::Topic {
        let labels = self.label(LABELS_LABEL).and_then(|json| serde_json::from_str(json).ok());
        let retention_ms = self.label(RETENTION_LABEL).and_then(|ms| ms.parse().ok());
        api::Topic {
            name: self.name.to_string(),
            labels: labels.unwrap_or_default(),
            message_retention_duration: retention_ms.map(to_duration),
            ..api::Topic::default()
        }
    }
}
