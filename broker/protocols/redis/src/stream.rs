//! Finds and creates the topic that stores a Redis stream.

use std::sync::Arc;

use logmill_model::internal::TopicRecord;
use logmill_model::limits::VALUE_BYTES_MAX;
use logmill_model::{ForeignName, GatewayTopic, PartitionId, Right, TopicName, TopicPolicy};
use logmill_service::{Caller, Topology, ops, unless_missing};

use crate::error::{Error, Result};
use crate::session::Context;
use crate::view::View;

/// The first part of a topic's name if the key of its stream needs escaping.
pub(crate) const KIND: &str = "stream";

/// A topic that can act as a Redis stream: it has one partition, is in this shard, and is neither
/// compacted nor route-only.
#[derive(Clone)]
pub(crate) struct Stream {
    pub(crate) topic: TopicName,
    pub(crate) record: Arc<TopicRecord>,
}

/// Returns the name of the topic for the stream `key`. That is the key itself if it is a valid
/// topic name without the prefix `stream..`, and `stream..ESCAPED_KEY` otherwise.
pub(crate) fn topic_name(key: &str) -> TopicName {
    let has_prefix = key.split_once("..").is_some_and(|(kind, _)| kind == KIND);
    match key.parse() {
        Ok(plain) if !has_prefix => plain,
        _ => ForeignName::Prefixed(KIND, key).topic(""),
    }
}

impl Stream {
    /// Wraps a topic, whose stored definition is `record`, as a stream. Fails with `WRONGTYPE` if
    /// the topic has several partitions, is compacted or route-only, or is in another shard.
    pub(crate) fn new(topic: TopicName, record: Arc<TopicRecord>) -> Result<Self> {
        let Some(problem) = record.why_no_single_sequence() else {
            return Ok(Self { topic, record });
        };
        let text = format!("topic {topic} {problem}, so it is not a stream");
        Err(Error::with_code("WRONGTYPE", text))
    }

    /// Looks up the stream `key`, and returns `None` if it is missing or has expired. If the caller
    /// has no right on it, the error names the `needed` right, which the command requires next.
    pub(crate) async fn find(
        topology: &Topology,
        key: &str,
        needed: Right,
    ) -> Result<Option<Self>> {
        let topic = topic_name(key);
        let mut record = unless_missing(topology.topic_for(&topic, Some(needed)).await)?;
        // As in Redis, no command sees a key after its expiry.
        if record.as_ref().is_some_and(|record| record.expires_ts.is_some()) {
            Box::pin(topology.delete_if_expired(&topic)).await?;
            record = unless_missing(Box::pin(topology.topic_for(&topic, Some(needed))).await)?;
        }
        record.map(|record| Self::new(topic, record)).transpose()
    }

    /// Creates a stream, or returns the one that another client has just created.
    pub(crate) async fn create(cx: &Context<'_>, key: &str) -> Result<Self> {
        let topic = topic_name(key);
        if topic.as_str() == key && key.contains("..") {
            let text = "no such key; a name with two dots in a row is reserved for other protocols";
            return Err(Error::new(text));
        }

        let policy = TopicPolicy {
            allow_discards: true,
            max_record_bytes: Some(VALUE_BYTES_MAX as u64),
            ..TopicPolicy::default()
        };
        let request = ops::TopicCreate {
            gateway: Some(GatewayTopic::new(key)),
            ..ops::TopicCreate::new(topic.clone(), 1, policy)
        };
        let record = match Box::pin(cx.topology.declare_topic(request)).await? {
            Some(record) => record,
            None => cx.topology.topic(&topic).await?,
        };
        cx.shared.stream_created.notify_waiters();
        Self::new(topic, record)
    }

    /// Returns the stream's key if a Redis client has created it, and `None` for any other topic.
    pub(crate) fn own_key(&self) -> Option<&str> {
        let key = &self.record.gateway.as_ref()?.name;
        (topic_name(key) == self.topic).then_some(key)
    }

    /// Fails unless a Redis client has created the stream. Only such a stream can be deleted or
    /// given an expiry through Redis.
    pub(crate) fn require_own(&self) -> Result<()> {
        if self.own_key().is_some() {
            return Ok(());
        }
        Err(Error::new(format_args!(
            "no Redis client has created topic {0}; delete it with `logmill topic delete {0}`",
            self.topic
        )))
    }

    /// Returns the stream's only partition.
    pub(crate) fn partition(&self) -> PartitionId {
        PartitionId::new(self.record.id, 0)
    }

    /// Takes a snapshot of the stream's entries, for a caller with the right to consume.
    pub(crate) async fn view(&self, caller: &Caller) -> Result<View> {
        View::new(caller.reader(&self.topic)?, self.record.identity()).await
    }

    /// Takes a snapshot of the stream for a caller with the right to produce, who may learn only
    /// the IDs of its entries.
    pub(crate) async fn view_of_ids(&self, caller: &Caller) -> Result<View> {
        View::new(caller.writer(&self.topic)?.position_reader(), self.record.identity()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_keys_have_distinct_topics() {
        assert_eq!(topic_name("orders").as_str(), "orders");
        assert_eq!(topic_name("app:orders").as_str(), "stream..app_3aorders");
        assert_ne!(topic_name("stream..app_3aorders"), topic_name("app:orders"));
        assert_eq!(topic_name("_catalog").as_str(), "stream.._5fcatalog");
    }
}
