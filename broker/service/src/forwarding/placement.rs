//! Decides which shard serves a request.
//!
//! A *shard* is a log with one owning broker, and a *local* shard is one that this broker owns. The
//! *controller* shard commits the definitions of all topics and deployments.

use logmill_engine::BrokerView;
use logmill_model::internal::{ResourceName, shard_of_partition};
use logmill_model::{DeploymentName, ShardId, TopicName};

use crate::service::Service;

/// The subject of a request, which determines the broker that serves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resource {
    /// The request can run in any shard, preferably a local one.
    Any,
    /// The request needs a shard of this topic. A missing topic belongs to the controller shard,
    /// which creates topics.
    Topic(TopicName),
    /// The request needs the shard of this partition of a topic.
    Partition(TopicName, u32),
    /// The request needs a shard of this deployment. A missing deployment belongs to the controller
    /// shard.
    Deployment(DeploymentName),
    /// The request needs the controller shard, which has the definitions, the consumer groups and
    /// the queues that are exclusive to a connection.
    Controller,
    /// The request needs this particular shard.
    Shard(ShardId),
}

impl Service {
    /// Returns the shard to which a request for a resource must be sent. If this broker's
    /// information is stale or missing, that shard's owner forwards the request again.
    pub fn shard_for(&self, resource: &Resource) -> ShardId {
        let local = self.local_shards();
        let (name, partition) = match resource {
            Resource::Shard(shard) => return *shard,
            Resource::Controller => return ShardId::CONTROLLER,
            Resource::Any => {
                return local.first().map_or_else(|| self.any_owned_shard(), |shard| shard.id());
            }
            Resource::Topic(topic) => (ResourceName::Topic(topic.clone()), None),
            Resource::Partition(topic, partition) => {
                (ResourceName::Topic(topic.clone()), Some(*partition))
            }
            Resource::Deployment(name) => (ResourceName::Deployment(name.clone()), None),
        };

        let Some(known) = local.first() else { return self.any_owned_shard() };
        let shards = known.engine.shards().with_definitions(|catalog| catalog.shards_of(&name));
        if partition.is_none()
            && let Some(nearest) = local.iter().find(|shard| shards.contains(&shard.id()))
        {
            return nearest.id();
        }
        shard_of_partition(&shards, partition.unwrap_or(0))
    }

    /// The lowest shard that has an owner, preferring owners that are not suspected of having failed.
    /// Shard 0 if none has an owner.
    fn any_owned_shard(&self) -> ShardId {
        let owned = self.brokers().into_iter().flat_map(|broker| {
            broker.shards.into_iter().map(move |shard| (broker.is_suspect, shard))
        });
        let (_, shard) = owned.min().unwrap_or_default();
        shard
    }
}

/// Returns the other broker that owns a shard, if any. During a handoff or failover, two brokers
/// may claim the shard. The one that is neither suspected of having failed nor leaving is chosen,
/// since it will serve the shard.
pub(super) fn remote_owner(shard: ShardId, brokers: &[BrokerView]) -> Option<&BrokerView> {
    let owners = brokers.iter().filter(|broker| !broker.is_self && broker.shards.contains(&shard));
    owners.min_by_key(|broker| (broker.is_suspect, broker.is_leaving))
}
