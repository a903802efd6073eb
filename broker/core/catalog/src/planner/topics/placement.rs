//! Chooses the placement of a new topic, and checks that a topic's settings suit its shards. Pure.

use logmill_model::internal::{TopicRecord, needs_controller};
use logmill_model::{Placement, PlacementRequest, ShardId, TopicName, TopicPolicy};

use crate::Error;

/// The placement of a new topic. It is not spread if it has a setting that only one shard can honor.
pub(crate) fn choose(
    name: &TopicName,
    policy: &TopicPolicy,
    request: PlacementRequest,
) -> Result<Placement, Error> {
    let needs_controller = needs_controller(name, policy);
    let may_spread = !needs_controller && policy.dedupe_window_ms.is_none();
    let placement = request.or(Placement { shard_offset: 0, spread: may_spread });
    if (placement.spread && !may_spread) || (needs_controller && placement.shard_offset != 0) {
        return Err(conflict(name, policy));
    }
    Ok(placement)
}

/// Checks a topic after a change of its policy or partitions.
pub(super) fn check(name: &TopicName, topic: &TopicRecord) -> Result<(), Error> {
    let policy = &topic.policy;
    if ((needs_controller(name, policy) || topic.exchange.is_some())
        && topic.shards() != [ShardId::CONTROLLER])
        || (policy.dedupe_window_ms.is_some() && topic.is_spread())
    {
        return Err(conflict(name, policy));
    }
    Ok(())
}

fn conflict(name: &TopicName, policy: &TopicPolicy) -> Error {
    let rule = match needs_controller(name, policy) {
        true if policy.remove_processed => {
            "remove-processed needs a topic that is not spread and has no shard offset"
        }
        false if policy.dedupe_window_ms.is_some() => {
            "a dedupe window needs a topic that is not spread"
        }
        _ => "an AMQP exchange or SNS topic is not spread and has no shard offset",
    };
    Error::InvalidChange(format!(
        "{rule}, unlike topic {name}; create one with `logmill topic create NAME --no-spread`"
    ))
}
