//! The definitions of the topics of the whole cluster, for clients that route their own requests,
//! such as Kafka's.
//!
//! A *shard* is a log with one owning broker. The *controller* shard commits the definitions, and
//! lookups read a local shard's replica of them, which may be a moment old. An *exchange* is a
//! topic in the role of an AMQP exchange.
//!
//! *Any right* on a topic means `produce`, `consume`, `deploy` or `admin`. The caller's *attempt*
//! is one run of a request in [`Caller::retry_on_conflict`]: it records the request's lookups, and
//! its change fails if one of them is outdated.
//!
//! The `# Errors` sections name error codes in words: *other shard* redirects a request, and *not
//! owner* means that a shard's owner cannot be reached.

use std::collections::BTreeMap;

use logmill_engine::{CatalogError, Error, Observed, StateError};
use logmill_model::internal::{ResourceName, TopicRecord};
use logmill_model::{
    DeploymentName, Exchange, KafkaSettings, Right, ShardId, TopicName, TopicPolicy,
};
use logmill_wire::{Change, ErrorCode, Mode};
use tokio::time::{Instant, timeout_at};

use crate::caller::Caller;
use crate::caller::attempts::{ChangeError, ChangeOutcome};
use crate::context::Context;
use crate::forwarding::calls::Forwarder;
use crate::forwarding::requests::ForwardedRequest;
use crate::permission::Permission;
use crate::spread::Parts;
use crate::{Result, metrics};

/// A summary of a topic in any shard, which tells where its partitions are.
#[derive(Debug, Clone, Copy)]
pub struct TopicPlacement {
    /// The topic's ID, which is unique among the topics of all shards.
    pub id: u64,
    layout: logmill_model::internal::TopicLayout,
    /// The topic's partition count.
    pub partitions: u32,
    /// The topic's policy, such as its retention.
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

/// Looks up and changes the definitions of topics in all shards, for one client.
#[derive(Clone, Copy)]
pub struct Metadata<'a> {
    caller: &'a Caller,
}

impl Caller {
    /// The definitions of the topics in all shards, as this client may see them.
    pub fn metadata(&self) -> Metadata<'_> {
        Metadata { caller: self }
    }
}

impl Metadata<'_> {
    /// The cluster's ID.
    pub fn cluster_id(self) -> String {
        self.caller.identity().home().engine.recovered().cluster.to_string()
    }

    /// Lists the topics on which the caller has any right.
    pub fn topics(self) -> BTreeMap<TopicName, TopicPlacement> {
        let cx = Context::in_any_shard(self.caller);
        metrics::request("topic.ls", cx.identity().peer().protocol, "ok");
        cx.engine().shards().with_definitions(|catalog| {
            let topics = catalog.topics().filter(|(name, _)| cx.principal().sees(name));
            topics.map(|(name, topic)| (name.clone(), TopicPlacement::new(topic))).collect()
        })
    }

    /// Looks up a topic.
    ///
    /// # Errors
    /// Forbidden, unknown topic.
    pub fn topic(self, topic: &TopicName) -> Result<TopicPlacement> {
        self.describe(topic, TopicPlacement::new)
    }

    /// Looks up the policy of a topic, and the settings that only Kafka clients use.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub fn topic_settings(self, topic: &TopicName) -> Result<(TopicPolicy, KafkaSettings)> {
        self.describe(topic, |record| (record.policy, record.kafka_settings.clone()))
    }

    /// Looks up the exchange settings of a topic. Returns `None` if the topic has none.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub fn topic_exchange(self, topic: &TopicName) -> Result<Option<Exchange>> {
        self.describe(topic, |record| record.exchange.clone())
    }

    /// Extracts a value from a topic's definition, if the caller has any right on the topic.
    fn describe<T>(self, topic: &TopicName, read: impl Fn(&TopicRecord) -> T) -> Result<T> {
        let missing = || Error::Catalog(CatalogError::UnknownTopic(topic.clone())).into();
        let find = || self.read_topic(topic, read).ok_or_else(missing);
        let cx = Context::in_any_shard(self.caller);
        cx.look_up("topic.describe", &Permission::Describe(topic), find)
    }

    /// Whether `topic` acts as the AMQP exchange of the same name, which it does if it exists and
    /// belongs to no queue.
    ///
    /// `declared` is the topic that declaring that exchange would create. If it exists, it takes
    /// precedence and the result is `false`. Pass `None` to disregard it.
    ///
    /// This checks no right, so that a name resolves to the same topic for all clients.
    pub fn acts_as_exchange(self, topic: &TopicName, declared: Option<&TopicName>) -> bool {
        if declared.is_some_and(|name| self.place(name).is_some()) {
            return false;
        }

        let is_queue = |name: DeploymentName| {
            self.caller.local_shards().iter().any(|shard| {
                let settings = shard.engine.queues().settings(&name);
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
    pub fn creates_topics(self) -> bool {
        self.caller.identity().home().engine.options().create_topics
    }

    /// The partition count of a topic that is created without one.
    pub fn default_partitions(self) -> u32 {
        self.caller.identity().home().engine.options().default_partitions
    }

    /// Looks up a topic, and catches up with the controller shard before reporting it as missing.
    /// With `create`, creates a missing topic if the broker creates topics on first use and the
    /// caller may produce to it.
    ///
    /// # Errors
    /// As [`topic`](Self::topic); not owner if the controller shard does not respond by `deadline`.
    pub async fn find_topic(
        self,
        topic: &TopicName,
        create: bool,
        deadline: Instant,
    ) -> Result<TopicPlacement> {
        match self.topic(topic) {
            Err(fault) if fault.code == ErrorCode::UnknownTopic => {}
            found => return found,
        }

        let cx = Context::in_any_shard(self.caller);
        if create && self.creates_topics() && cx.allows(Permission::Topic(Right::Produce, topic)) {
            let call = ForwardedRequest::auto_create(topic.clone());
            Forwarder::new(self.caller).call_owner(call).await?;
        }
        match timeout_at(deadline, cx.engine().shards().catch_up()).await {
            Ok(Ok(())) => self.topic(topic),
            _ => Err(StateError::NoController.into()),
        }
    }

    /// The shards of a topic whose partitions are in several shards, beginning with the shard of
    /// partition 0. Empty for any other topic. The caller must already be authorized for the topic.
    ///
    /// # Errors
    /// Other shard, if none of the topic's partitions is in a shard that the caller can use locally.
    pub fn spread_shards(self, topic: &TopicName) -> Result<Vec<ShardId>> {
        let name = ResourceName::Topic(topic.clone());
        let cx = Context::for_resource(self.caller, || name.clone());
        cx.engine().shards().require_part(&name)?;
        Ok(Parts::if_spread(self.caller, &name).map(Parts::into_shards).unwrap_or_default())
    }

    /// Changes a definition, whichever broker owns the controller shard.
    ///
    /// # Errors
    /// The errors of the operation with the same effect; overloaded if a lookup of the caller's
    /// [attempt](Caller::retry_on_conflict) is outdated.
    pub async fn change(self, change: Change, mode: Mode) -> Result<()> {
        let attempt = self.caller.attempt();
        let call = ForwardedRequest::change(change, mode, attempt.observed());
        let changing = Forwarder::new(self.caller).call_shard(ShardId::CONTROLLER, &call);
        let error = match Box::pin(changing).await {
            Ok(ChangeOutcome::Applied) => return Ok(()),
            Ok(ChangeOutcome::Conflict) => ChangeError::Conflict,
            Err(fault) => ChangeError::Failed(fault),
        };
        Err(attempt.note_failure(error))
    }

    /// Like [`topic`](Self::topic), but checks no right. Returns `None` for a missing topic.
    pub(super) fn place(self, topic: &TopicName) -> Option<TopicPlacement> {
        self.read_topic(topic, TopicPlacement::new)
    }

    /// Extracts a value from a topic's definition without checking any right, and records the
    /// lookup in the caller's attempt. Returns `None` for a missing topic.
    fn read_topic<T>(self, topic: &TopicName, read: impl Fn(&TopicRecord) -> T) -> Option<T> {
        Context::in_any_shard(self.caller).engine().shards().with_definitions(|catalog| {
            let record = catalog.topic(topic).map(AsRef::as_ref);
            self.caller.attempt().observe(|| Observed::topic(topic, record));
            record.map(read)
        })
    }
}
