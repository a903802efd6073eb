//! The topics of the whole cluster, for clients that route by metadata. Outside the controller shard, they may be a moment old.

use std::collections::BTreeMap;

use logmill_engine::{CatalogError, Error, Observed, StateError};
use logmill_model::internal::TopicRecord;
use logmill_model::{
    DeploymentName, Exchange, KafkaSettings, Right, ShardId, TopicName, TopicPolicy,
};
use logmill_wire::ErrorCode;
use tokio::time::{Instant, timeout_at};

use crate::caller::Caller;
use crate::forwarding::calls::ForwardedRequest;
use crate::permission::Permission;
use crate::{Result, metrics};

/// A topic in any shard.
#[derive(Debug, Clone, Copy)]
pub struct TopicPlacement {
    /// Unique among all topics.
    pub id: u64,
    layout: logmill_model::internal::TopicLayout,
    /// Its partition count.
    pub partitions: u32,
    /// Its policy.
    pub policy: TopicPolicy,
}

impl TopicPlacement {
    fn new(topic: &TopicRecord) -> Self {
        Self {
            id: topic.identity(),
            layout: topic.layout,
            partitions: topic.partitions,
            policy: topic.policy,
        }
    }

    /// The shard that has a partition.
    #[must_use]
    pub fn shard_of(&self, partition: u32) -> ShardId {
        self.layout.shard_of(partition)
    }
}

impl Caller {
    /// The cluster's ID.
    pub fn cluster_id(&self) -> String {
        self.home().engine.recovered().cluster.to_string()
    }

    /// The topics on which it has any right.
    pub fn topics(&self) -> BTreeMap<TopicName, TopicPlacement> {
        metrics::request("topic.ls", self.peer().protocol, "ok");
        self.route(|_| true).engine().shards().with_definitions(|catalog| {
            let topics = catalog.topics().filter(|(name, _)| self.principal().sees(name));
            topics.map(|(name, topic)| (name.clone(), TopicPlacement::new(topic))).collect()
        })
    }

    /// Looks up a topic.
    ///
    /// # Errors
    /// Forbidden, unknown topic.
    pub fn topic(&self, topic: &TopicName) -> Result<TopicPlacement> {
        self.route(|_| true).look_up("topic.describe", &Permission::Describe(topic), || {
            self.place(topic)
                .ok_or_else(|| Error::Catalog(CatalogError::UnknownTopic(topic.clone())).into())
        })
    }

    /// Looks up the settings of a topic.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub fn topic_settings(&self, topic: &TopicName) -> Result<(TopicPolicy, KafkaSettings)> {
        self.route(|_| true).look_up("topic.describe", &Permission::Describe(topic), || {
            self.read_topic(topic, |record| (record.policy, record.kafka_settings.clone()))
                .ok_or_else(|| Error::Catalog(CatalogError::UnknownTopic(topic.clone())).into())
        })
    }

    /// Looks up the settings of a topic as an exchange.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub fn topic_exchange(&self, topic: &TopicName) -> Result<Option<Exchange>> {
        self.route(|_| true).look_up("topic.describe", &Permission::Describe(topic), || {
            self.read_topic(topic, |record| record.exchange.clone())
                .ok_or_else(|| Error::Catalog(CatalogError::UnknownTopic(topic.clone())).into())
        })
    }

    /// Whether a topic with a plain name exists and belongs to no queue, and so acts as the exchange of
    /// that name. `declared` is the topic that declaring the exchange creates, which has precedence;
    /// pass None to disregard it.
    ///
    /// This checks no right, so that a name resolves to the same topic for all clients.
    pub fn acts_as_exchange(&self, topic: &TopicName, declared: Option<&TopicName>) -> bool {
        if declared.is_some_and(|name| self.place(name).is_some()) {
            return false;
        }
        let is_queue = |name: DeploymentName| {
            self.contexts().any(|cx| {
                let settings = cx.engine().queues().settings(&name);
                !matches!(
                    settings,
                    Err(Error::Catalog(
                        CatalogError::UnknownDeployment(_) | CatalogError::NotAQueue { .. }
                    ))
                )
            })
        };
        let has_queue = || topic.as_str().parse::<DeploymentName>().is_ok_and(is_queue);
        self.read_topic(topic, |record| !record.lifetime.is_for_queue() && !has_queue())
            .unwrap_or(false)
    }

    /// Whether the broker creates a missing topic on first use.
    pub fn creates_topics(&self) -> bool {
        self.home().engine.options().create_topics
    }

    /// The partition count of a topic that is created without one.
    pub fn default_partitions(&self) -> u32 {
        self.home().engine.options().default_partitions
    }

    /// Looks up a topic, and asks the controller shard before it reports it missing. With `create`, a
    /// producer creates a missing topic if the broker allows that.
    ///
    /// # Errors
    /// As [`topic`](Self::topic); not owner if the controller shard does not respond by `deadline`.
    pub async fn find_topic(
        &self,
        topic: &TopicName,
        create: bool,
        deadline: Instant,
    ) -> Result<TopicPlacement> {
        match self.topic(topic) {
            Err(fault) if fault.code == ErrorCode::UnknownTopic => {}
            found => return found,
        }
        let cx = self.route(|_| true);
        if create && self.creates_topics() && cx.allows(Permission::Topic(Right::Produce, topic)) {
            self.call_owner(ForwardedRequest::auto_create(topic.clone())).await?;
        }
        match timeout_at(deadline, cx.engine().shards().catch_up()).await {
            Ok(Ok(())) => self.topic(topic),
            _ => Err(StateError::NoController.into()),
        }
    }

    pub(super) fn place(&self, topic: &TopicName) -> Option<TopicPlacement> {
        self.read_topic(topic, TopicPlacement::new)
    }

    fn read_topic<T>(&self, topic: &TopicName, read: impl Fn(&TopicRecord) -> T) -> Option<T> {
        self.route(|_| true).engine().shards().with_definitions(|catalog| {
            let record = catalog.topic(topic).map(AsRef::as_ref);
            self.observe(|| Observed::topic(topic, record));
            record.map(read)
        })
    }
}
