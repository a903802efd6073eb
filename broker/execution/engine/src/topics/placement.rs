//! Chooses the shards of a new topic, and checks the settings of a spread one. Pure.

use logmill_model::internal::{PlacedName, needs_first_shard, shards_for};
use logmill_model::{ForeignName, ShardId, TopicName, TopicPolicy};
use logmill_state::views::catalog::Catalog;

use crate::Error;
use crate::dependencies::is_named_as_exchange;

/// The shards of a new topic, according to the controller shard's catalog.
pub(super) fn choose(
    catalog: &Catalog,
    shard_count: u16,
    name: &TopicName,
    like: Option<&TopicName>,
    partitions: u32,
    policy: &TopicPolicy,
) -> Result<Vec<ShardId>, Error> {
    if let Some(like) = like {
        return match (catalog.topic(like), catalog.place(&PlacedName::Topic(like.clone()))) {
            (Some(topic), _) if topic.layout.is_some() => Ok(topic.shards().to_vec()),
            (Some(_), _) => Ok(vec![ShardId::CONTROLLER]),
            (None, Some(place)) => Ok(vec![place.shard]),
            (None, None) => Err(Error::InvalidParameter(format!(
                "cannot create a topic like {like}, which does not exist"
            ))),
        };
    }
    if needs_first_shard(name, policy) {
        return Ok(vec![ShardId::CONTROLLER]);
    }
    let shards = shards_for(partitions, shard_count);
    if shards.len() > 1 && policy.dedupe_window_ms.is_none() {
        return Ok(shards);
    }
    // Dead letters could not reach it elsewhere, nor could unroutable messages if it has bindings.
    if is_named_as_exchange(catalog, name) {
        return Ok(vec![ShardId::CONTROLLER]);
    }
    // Spread topics load their shards evenly, so only the others count.
    let own = catalog.topics().filter(|(_, topic)| topic.layout.is_none());
    let own = own.map(|(_, topic)| (ShardId::CONTROLLER, topic.partitions));
    let all: Vec<_> =
        own.chain(catalog.places().values().map(|place| (place.shard, place.partitions))).collect();
    let load = |shard: &ShardId| -> u64 {
        all.iter().filter(|(at, _)| at == shard).map(|(_, partitions)| u64::from(*partitions)).sum()
    };
    Ok(vec![(0..shard_count).map(ShardId).min_by_key(load).unwrap_or_default()])
}

/// Checks that all shards of a topic get equally many partitions.
pub(super) fn check_partitions(
    name: &TopicName,
    shards: &[ShardId],
    partitions: u32,
) -> Result<(), Error> {
    let count = shards.len().max(1);
    if (partitions as usize).is_multiple_of(count) {
        return Ok(());
    }
    Err(Error::InvalidParameter(format!(
        "topic {name} is spread over {count} shards, so its partition count must be a multiple of {count}, got {partitions}"
    )))
}

/// Rejects `remove_processed` unless the whole topic is in the controller shard, which has the consumer groups.
/// `shards` is empty if the topic is only in `home`.
pub(super) fn check_removal(
    name: &TopicName,
    home: ShardId,
    shards: &[ShardId],
    policy: &TopicPolicy,
) -> Result<(), Error> {
    if !policy.remove_processed || (home == ShardId::CONTROLLER && shards.len() <= 1) {
        return Ok(());
    }
    Err(Error::InvalidParameter(format!(
        "remove-processed requires all partitions of topic {name} to be in shard 0, which has the offsets of consumer groups; a topic that is created with `logmill topic create --remove-processed` is placed there"
    )))
}

/// Rejects placing an exchange or SNS topic outside the controller shard, where its clients could not reach it.
/// `shards` is empty if the topic is only in `home`.
pub(super) fn check_exchange(
    name: &TopicName,
    home: ShardId,
    shards: &[ShardId],
) -> Result<(), Error> {
    if !ForeignName::needs_declaration(name) || (home == ShardId::CONTROLLER && shards.len() <= 1) {
        return Ok(());
    }
    Err(Error::InvalidParameter(format!(
        "topic {name} must be in shard 0, because its name is that of an AMQP exchange or SNS topic"
    )))
}

/// Rejects a dedupe window on a spread topic: a duplicate could reach another shard than its original.
pub(super) fn check_policy(
    name: &TopicName,
    shards: &[ShardId],
    policy: &TopicPolicy,
) -> Result<(), Error> {
    if shards.len() <= 1 || policy.dedupe_window_ms.is_none() {
        return Ok(());
    }
    Err(Error::InvalidParameter(format!(
        "topic {name} is spread over shards, which cannot detect each other's duplicates; a topic that is created with `logmill topic create --dedupe-window` stays in one shard"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exchange_or_sns_topic_is_in_the_first_shard() {
        for name in ["exchange..x", "topic..t"] {
            let name: TopicName = name.parse().unwrap();
            let chosen = choose(&Catalog::default(), 3, &name, None, 6, &TopicPolicy::default());
            assert_eq!(chosen.unwrap(), [ShardId::CONTROLLER]);
            assert!(check_exchange(&name, ShardId::CONTROLLER, &[]).is_ok());
            assert!(
                check_exchange(&name, ShardId::CONTROLLER, &[ShardId::CONTROLLER, ShardId(1)])
                    .is_err()
            );
            assert!(check_exchange(&name, ShardId(1), &[]).is_err());
        }
    }

    #[test]
    fn a_topic_that_removes_processed_records_is_in_the_first_shard() {
        let name: TopicName = "t".parse().unwrap();
        let policy = TopicPolicy { remove_processed: true, ..TopicPolicy::default() };
        assert_eq!(
            choose(&Catalog::default(), 3, &name, None, 6, &policy).unwrap(),
            [ShardId::CONTROLLER]
        );
        let spread = [ShardId::CONTROLLER, ShardId(1)];
        assert!(check_removal(&name, ShardId::CONTROLLER, &[], &policy).is_ok());
        assert!(check_removal(&name, ShardId::CONTROLLER, &spread, &policy).is_err());
        assert!(check_removal(&name, ShardId(1), &[], &policy).is_err());
        assert!(check_removal(&name, ShardId(1), &spread, &TopicPolicy::default()).is_ok());
    }
}
