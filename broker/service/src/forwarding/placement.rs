//! Decides which shard serves a request.

use logmill_engine::{BrokerView, Contents, Error};
use logmill_model::internal::{PlacedName, TopicRecord, shard_of_partition};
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
    /// This shard.
    Shard(ShardId),
    /// A shard of the broker with this ID; any shard if that broker has none or is not alive.
    Broker(u32),
}

impl Service {
    /// The shard to send a request to. If this broker's information is stale, that shard's owner forwards
    /// the request again.
    pub(super) fn shard_for(&self, resource: &Resource) -> ShardId {
        let local = self.local_shards();
        let (name, unknown) = match resource {
            Resource::Shard(shard) => return *shard,
            Resource::Partition(topic, partition) => {
                let spread = self.spread_shard(topic, *partition);
                return spread.unwrap_or_else(|| self.shard_for(&Resource::Topic(topic.clone())));
            }
            Resource::Topic(topic) => {
                if let Some(shard) = self.shard_of(topic) {
                    return shard.id();
                }
                (PlacedName::Topic(topic.clone()), Error::UnknownTopic(topic.clone()))
            }
            Resource::Deployment(name) => {
                let found = local
                    .iter()
                    .find(|shard| !shard.engine.deployments().topics_of(name).is_empty());
                if let Some(shard) = found {
                    return shard.id();
                }
                (PlacedName::Deployment(name.clone()), Error::UnknownDeployment(name.clone()))
            }
            Resource::Broker(id) => {
                let brokers = self.brokers();
                let broker = brokers.iter().find(|broker| broker.id == *id);
                let shard = broker.and_then(|broker| broker.shards.first().copied());
                return shard.unwrap_or_else(|| self.shard_for(&Resource::Any));
            }
            Resource::Any => {
                let owned = || self.brokers().into_iter().flat_map(|broker| broker.shards).min();
                return local.first().map(|shard| shard.id()).or_else(owned).unwrap_or_default();
            }
        };
        if let Some(first) = self.shard(ShardId::CONTROLLER) {
            return match first.engine.redirect(unknown) {
                Error::OtherShard { shard, .. } => shard,
                _ => ShardId::CONTROLLER,
            };
        }
        let is_local = |id| local.iter().any(|shard| shard.id() == id);
        published_shard(&name, &self.contents(), is_local)
    }

    /// The shard of a partition, if its topic is known to be spread.
    fn spread_shard(&self, topic: &TopicName, partition: u32) -> Option<ShardId> {
        let shard_in = |record: &TopicRecord| {
            let shards = record.shards();
            (!shards.is_empty()).then(|| shard_of_partition(shards, partition))
        };
        if let Some(local) = self.shard_of(topic).or_else(|| self.shard(ShardId::CONTROLLER)) {
            let record = local.engine.topics().record(topic).ok()?;
            return shard_in(&record);
        }
        let contents = self.contents();
        shard_in(contents.get(&ShardId::CONTROLLER)?.topics.get(topic)?)
    }
}

/// The shard of a name that no local shard has, according to the published contents. Without a record of
/// it, that is the controller shard, which knows all names.
fn published_shard(
    name: &PlacedName,
    contents: &Contents,
    is_local: impl Fn(ShardId) -> bool,
) -> ShardId {
    let first = contents.get(&ShardId::CONTROLLER);
    let place = first.and_then(|first| first.places.get(name));
    place.map(|place| place.shard).filter(|shard| !is_local(*shard)).unwrap_or_default()
}

/// The other broker that owns a shard. While two do, the one that is neither failing nor leaving will
/// serve it.
pub(super) fn remote_owner(shard: ShardId, brokers: &[BrokerView]) -> Option<&BrokerView> {
    let owners = brokers.iter().filter(|broker| !broker.is_self && broker.shards.contains(&shard));
    owners.min_by_key(|broker| (broker.is_suspect, broker.is_leaving))
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;
    use logmill_model::internal::{PlacementRecord, ShardContents};

    use super::*;

    #[test]
    fn unknown_names_and_those_that_left_a_local_shard_go_to_the_first_shard() {
        let name = |text: &str| PlacedName::Topic(text.parse().unwrap());
        let place = |shard| PlacementRecord {
            id: TopicId(16),
            shard: ShardId(shard),
            claim: 0,
            partitions: 1,
            policy: None,
        };
        let places = [(name("remote"), place(2)), (name("gone"), place(1))].into();
        let first = ShardContents { places, ..ShardContents::default() };
        let contents = Contents::from([(ShardId::CONTROLLER, first)]);
        let shard = |text| published_shard(&name(text), &contents, |shard| shard == ShardId(1)).0;
        assert_eq!(["remote", "gone", "unknown"].map(shard), [2, 0, 0]);
    }
}
