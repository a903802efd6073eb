//! The topics of the whole cluster, for clients that route by metadata. Those of other brokers may be a
//! second old.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_engine::Error;
use logmill_model::internal::TopicRecord;
use logmill_model::{
    DeploymentName, KafkaSettings, Right, ShardId, Timestamp, TopicLabels, TopicName, TopicPolicy,
};
use logmill_wire::ErrorCode;
use tokio::time::{Instant, timeout_at};

use crate::caller::{Caller, Context};
use crate::handlers::topics::TopicAutoCreate;
use crate::permission::Permission;
use crate::{Result, metrics};

/// How long a topic that is new in another broker's shard may take to become known.
const NEW_TOPIC_WAIT: Duration = Duration::from_secs(5);

/// A topic in any shard.
#[derive(Debug, Clone, Copy)]
pub struct TopicPlacement {
    /// Unique among all topics.
    pub id: u64,
    /// When it was created.
    pub created_ts: Timestamp,
    /// The shard that has it, unless it is spread.
    shard: ShardId,
    /// The number of shards that it is spread over, which are those from 0 on.
    spread_over: usize,
    /// Its partition count.
    pub partitions: u32,
    /// Its policy.
    pub policy: TopicPolicy,
    /// When its queue was last deleted.
    pub queue_deleted_ts: Option<Timestamp>,
}

impl TopicPlacement {
    fn new(shard: ShardId, topic: &TopicRecord) -> Self {
        Self {
            id: topic.identity(),
            created_ts: topic.created_ts,
            shard,
            spread_over: topic.shards().len(),
            partitions: topic.partitions,
            policy: topic.policy,
            queue_deleted_ts: topic.queue_deleted_ts,
        }
    }

    /// The shard that has a partition.
    #[must_use]
    pub fn shard_of(&self, partition: u32) -> ShardId {
        if self.spread_over < 2 {
            return self.shard;
        }
        u16::try_from(partition as usize % self.spread_over).map_or(self.shard, ShardId)
    }
}

impl Caller {
    /// The cluster's ID.
    pub fn cluster_id(&self) -> String {
        self.home().engine.recovered().cluster.to_string()
    }

    /// The topics on which it has any right.
    pub fn topics(&self) -> BTreeMap<TopicName, TopicPlacement> {
        let mut names: Vec<_> = self
            .peer()
            .service
            .contents()
            .values()
            .flat_map(|shard| shard.topics.keys().cloned())
            .collect();
        names.extend(
            self.contexts().flat_map(|cx| cx.engine().topics().list()).map(|topic| topic.name),
        );
        names.retain(|name| self.principal().sees(name));
        let topics =
            names.into_iter().filter_map(|name| self.place(&name).map(|place| (name, place)));
        metrics::request("topic.ls", self.peer().protocol, "ok");
        topics.collect()
    }

    /// Looks up a topic.
    ///
    /// # Errors
    /// Forbidden, unknown topic.
    pub fn topic(&self, topic: &TopicName) -> Result<TopicPlacement> {
        self.route(|_| true).look_up("topic.describe", &Permission::Describe(topic), || {
            self.place(topic).ok_or_else(|| Error::UnknownTopic(topic.clone()).into())
        })
    }

    /// Looks up the settings of a topic.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub fn topic_settings(&self, topic: &TopicName) -> Result<(TopicPolicy, KafkaSettings)> {
        self.route(|_| true).look_up("topic.describe", &Permission::Describe(topic), || {
            self.read_topic(topic, |_, record| (record.policy, record.kafka_settings.clone()))
                .ok_or_else(|| Error::UnknownTopic(topic.clone()).into())
        })
    }

    /// Looks up the labels of a topic.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub fn topic_labels(&self, topic: &TopicName) -> Result<TopicLabels> {
        self.route(|_| true).look_up("topic.describe", &Permission::Describe(topic), || {
            self.read_topic(topic, |_, record| record.labels.clone())
                .ok_or_else(|| Error::UnknownTopic(topic.clone()).into())
        })
    }

    /// Whether a topic with a plain name exists and [acts as the exchange](TopicRecord::acts_as_exchange) of
    /// that name. `declared` is the topic that declaring the exchange creates; pass None to disregard it.
    ///
    /// This checks no right, so that a name resolves to the same topic for all clients.
    pub fn acts_as_exchange(&self, topic: &TopicName, declared: Option<&TopicName>) -> bool {
        let declared_ts = declared.and_then(|name| self.place(name)).map(|found| found.created_ts);
        let is_queue = |name: DeploymentName| {
            self.contexts().any(|cx| {
                let settings = cx.engine().queues().settings(&name);
                !matches!(settings, Err(Error::UnknownDeployment(_) | Error::NotAQueue { .. }))
            })
        };
        let has_queue = || topic.as_str().parse::<DeploymentName>().is_ok_and(is_queue);
        self.read_topic(topic, |_, record| record.acts_as_exchange(declared_ts, has_queue))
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

    /// Looks up a topic, and waits until `deadline` for one that is new in another shard. With `create`, a
    /// producer creates a missing topic if the broker allows that.
    ///
    /// # Errors
    /// As [`topic`](Self::topic); not owner while another shard creates it.
    pub async fn find_topic(
        &self,
        topic: &TopicName,
        create: bool,
        deadline: Instant,
    ) -> Result<TopicPlacement> {
        let unknown = match self.topic(topic) {
            Err(fault) if fault.code == ErrorCode::UnknownTopic => fault,
            found => return found,
        };
        let first = self.route(|_| true);
        if create
            && first.engine().options().create_topics
            && first.allows(Permission::Topic(Right::Produce, topic))
        {
            match self.call(TopicAutoCreate { topic: topic.clone() }).await {
                Err(fault) if fault.retryable => {
                    return self.await_place(topic, deadline).await.ok_or(fault);
                }
                created => created?,
            }
        }
        self.await_place(topic, deadline).await.ok_or(unknown)
    }

    /// Looks up a topic whose name is taken. It may be so new that its shard has not announced it yet.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub async fn await_topic(&self, topic: &TopicName) -> Result<TopicPlacement> {
        Box::pin(self.find_topic(topic, false, Instant::now() + NEW_TOPIC_WAIT)).await
    }

    async fn await_place(&self, topic: &TopicName, deadline: Instant) -> Option<TopicPlacement> {
        if self.place(topic).is_none() {
            let mut contents = self.peer().service.cluster.as_ref()?.contents();
            let published = contents
                .wait_for(|shards| shards.values().any(|shard| shard.topics.contains_key(topic)));
            timeout_at(deadline, published).await.ok()?.ok()?;
        }
        self.place(topic)
    }

    pub(super) fn place(&self, topic: &TopicName) -> Option<TopicPlacement> {
        self.read_topic(topic, TopicPlacement::new)
    }

    fn read_topic<T>(
        &self,
        topic: &TopicName,
        read: impl Fn(ShardId, &TopicRecord) -> T,
    ) -> Option<T> {
        let local =
            |cx: Context| Some(read(cx.shard.id(), &*cx.engine().topics().record(topic).ok()?));
        self.contexts().find_map(local).or_else(|| {
            let contents = self.peer().service.contents();
            let mut remote =
                contents.iter().filter(|(id, _)| self.peer().service.shard(**id).is_none());
            remote.find_map(|(id, shard)| Some(read(*id, shard.topics.get(topic)?)))
        })
    }
}
