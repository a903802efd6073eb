//! Decides which shard serves a request.

use logmill_engine::BrokerView;
use logmill_model::internal::{ResourceName, shard_of_partition};
use logmill_model::{DeploymentName, ShardId, TopicName};

use crate::service::Service;

/// The subject of a request, which determines the broker that serves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resource {
    /// Any shard, preferably a local one.
    Any,
    /// The shard of a topic. Missing topics belong to the controller shard, which creates them.
    Topic(TopicName),
    /// The shard of one partition of a topic.
    Partition(TopicName, u32),
    /// The shard of a deployment. Missing ones belong to the controller shard.
    Deployment(DeploymentName),
    /// The shard that has the definitions, the groups and the queues of connections.
    Controller,
    /// This shard.
    Shard(ShardId),
    /// A shard of the broker with this ID; any shard if that broker has none or is not alive.
    Broker(u32),
}

impl Service {
    /// The shard to send a request to. If this broker's information is stale or missing, that shard's owner forwards
    /// the request again.
    pub fn shard_for(&self, resource: &Resource) -> ShardId {
        let local = self.local_shards();
        let any = || {
            let brokers = self.brokers().into_iter();
            let owned = brokers.flat_map(|broker| {
                broker.shards.into_iter().map(move |shard| (broker.is_suspect, shard))
            });
            owned.min().unwrap_or_default().1
        };
        let (name, partition) = match resource {
            Resource::Shard(shard) => return *shard,
            Resource::Controller => return ShardId::CONTROLLER,
            Resource::Any => return local.first().map_or_else(any, |shard| shard.id()),
            Resource::Broker(id) => {
                let brokers = self.brokers();
                let broker = brokers.iter().find(|broker| broker.id == *id);
                let shard = broker.and_then(|broker| broker.shards.first().copied());
                return shard.unwrap_or_else(|| self.shard_for(&Resource::Any));
            }
            Resource::Topic(topic) => (ResourceName::Topic(topic.clone()), None),
            Resource::Partition(topic, partition) => {
                (ResourceName::Topic(topic.clone()), Some(*partition))
            }
            Resource::Deployment(name) => (ResourceName::Deployment(name.clone()), None),
        };
        let Some(known) = local.first() else { return any() };
        let shards = known.engine.shards().with_definitions(|catalog| catalog.shards_of(&name));
        let nearest = local
            .iter()
            .map(|shard| shard.id())
            .find(|id| partition.is_none() && shards.contains(id));
        nearest.unwrap_or_else(|| shard_of_partition(&shards, partition.unwrap_or(0)))
    }
}

/// The other broker that owns a shard. While two do, the one that is neither failing nor leaving will
/// serve it.
pub(super) fn remote_owner(shard: ShardId, brokers: &[BrokerView]) -> Option<&BrokerView> {
    let owners = brokers.iter().filter(|broker| !broker.is_self && broker.shards.contains(&shard));
    owners.min_by_key(|broker| (broker.is_suspect, broker.is_leaving))
}
