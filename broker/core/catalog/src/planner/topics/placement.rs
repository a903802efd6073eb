//! Chooses the placement of a new topic, and checks that a topic's settings suit its shards. Pure.

use logmill_model::internal::{TopicRecord, needs_controller};
use logmill_model::{Placement, PlacementRequest, ShardId, TopicName, TopicPolicy};

use crate::Error;

/// The placement of a new topic. It is not spread if it has a setting that only one shard can honor.
/// With a single shard, a dedupe window leaves that to a later split, by when its scope may have changed.
pub(crate) fn choose(
    name: &TopicName,
    policy: &TopicPolicy,
    request: PlacementRequest,
    shard_count: u16,
) -> Result<Placement, Error> {
    let needs_controller = needs_controller(name, policy);
    let may_spread = !needs_controller && (shard_count == 1 || !policy.dedupes_topic_wide());
    let placement = request.or(Placement { shard_offset: 0, spread: may_spread });
    if (placement.spread && !may_spread) || (needs_controller && placement.shard_offset != 0) {
        return Err(conflict(name, policy));
    }
    Ok(placement)
}

/// Checks a topic after a change of its policy or partitions.
pub(crate) fn check(name: &TopicName, topic: &TopicRecord) -> Result<(), Error> {
    let policy = &topic.policy;
    if ((needs_controller(name, policy) || topic.exchange.is_some())
        && topic.shards() != [ShardId::CONTROLLER])
        || (policy.dedupes_topic_wide() && topic.is_spread())
    {
        return Err(conflict(name, policy));
    }
    Ok(())
}

fn conflict(name: &TopicName, policy: &TopicPolicy) -> Error {
    let rule = match needs_controller(name, policy) {
        true if policy.allow_discards => {
            "allow-discards needs a topic that is not spread and has no shard offset"
        }
        true if policy.remove_processed => {
            "remove-processed needs a topic that is not spread and has no shard offset"
        }
        false if policy.dedupes_topic_wide() => {
            "without --dedupe-scope key, a dedupe window needs a topic that is not spread"
        }
        _ => "an AMQP exchange or SNS topic is not spread and has no shard offset",
    };
    Error::InvalidChange(format!(
        "{rule}, unlike topic {name}; create one with `logmill topic create NAME --no-spread`"
    ))
}
