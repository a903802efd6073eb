//! The topics of the whole cluster, for clients that route by metadata. Outside the controller shard, they may be a moment old.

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

    /// The topics on which it has any right.
    pub fn topics(self) -> BTreeMap<TopicName, TopicPlacement> {
        metrics::request("topic.ls", self.caller.identity().peer().protocol, "ok");
        Context::in_any_shard(self.caller).engine().shards().with_definitions(|catalog| {
            let topics =
                catalog.topics().filter(|(name, _)| self.caller.identity().principal().sees(name));
            topics.map(|(name, topic)| (name.clone(), TopicPlacement::new(topic))).collect()
        })
    }

    /// Looks up a topic.
    ///
    /// # Errors
    /// Forbidden, unknown topic.
    pub fn topic(self, topic: &TopicName) -> Result<TopicPlacement> {
        Context::in_any_shard(self.caller).look_up(
            "topic.describe",
            &Permission::Describe(topic),
            || {
                self.place(topic)
                    .ok_or_else(|| Error::Catalog(CatalogError::UnknownTopic(topic.clone())).into())
            },
        )
    }

    /// Looks up the settings of a topic.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub fn topic_settings(self, topic: &TopicName) -> Result<(TopicPolicy, KafkaSettings)> {
        Context::in_any_shard(self.caller).look_up(
            "topic.describe",
            &Permission::Describe(topic),
            || {
                self.read_topic(topic, |record| (record.policy, record.kafka_settings.clone()))
                    .ok_or_else(|| Error::Catalog(CatalogError::UnknownTopic(topic.clone())).into())
            },
        )
    }

    /// Looks up the settings of a topic as an exchange.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub fn topic_exchange(self, topic: &TopicName) -> Result<Option<Exchange>> {
        Context::in_any_shard(self.caller).look_up(
            "topic.describe",
            &Permission::Describe(topic),
            || {
                self.read_topic(topic, |record| record.exchange.clone())
                    .ok_or_else(|| Error::Catalog(CatalogError::UnknownTopic(topic.clone())).into())
            },
        )
    }

    /// Whether a topic with a plain name exists and belongs to no queue, and so acts as the exchange of
    /// that name. `declared` is the topic that declaring the exchange creates, which has precedence;
    /// pass None to disregard it.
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

    /// Looks up a topic, and asks the controller shard before it reports it missing. With `create`, a
    /// producer creates a missing topic if the broker allows that.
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
            Forwarder::new(self.caller)
                .call_owner(ForwardedRequest::auto_create(topic.clone()))
                .await?;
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

    pub(super) fn place(self, topic: &TopicName) -> Option<TopicPlacement> {
        self.read_topic(topic, TopicPlacement::new)
    }

    fn read_topic<T>(self, topic: &TopicName, read: impl Fn(&TopicRecord) -> T) -> Option<T> {
        Context::in_any_shard(self.caller).engine().shards().with_definitions(|catalog| {
            let record = catalog.topic(topic).map(AsRef::as_ref);
            self.caller.attempt().observe(|| Observed::topic(topic, record));
            record.map(read)
        })
    }
}
