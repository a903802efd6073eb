//! Chooses the placement of a new topic, and checks that a topic's settings suit its shards.
//!
//! A *placement* consists of the *shard offset*, which selects the shard of partition 0, and of
//! whether the other partitions are *spread* over further shards.

use logmill_model::internal::{TopicRecord, needs_controller};
use logmill_model::{Placement, PlacementRequest, ShardId, TopicName, TopicPolicy};

use crate::Error;

/// Returns the placement of a new topic, or an error if the `request` conflicts with the topic's
/// settings. By default, the topic is spread unless it has a setting that only one shard can honor.
///
/// In a cluster with a single shard, a topic-wide dedupe window does not prevent spreading. That
/// decision is left to a later split, by which time the window's scope may have changed.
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

/// Checks that the settings of a new or changed topic can be honored in the shards that store it.
pub(crate) fn check(name: &TopicName, topic: &TopicRecord) -> Result<(), Error> {
    let policy = &topic.policy;
    let must_be_in_controller = needs_controller(name, policy) || topic.exchange.is_some();
    if (must_be_in_controller && topic.shards() != [ShardId::CONTROLLER])
        || (policy.dedupes_topic_wide() && topic.is_spread())
    {
        return Err(conflict(name, policy));
    }
    Ok(())
}

/// Returns the error for a topic whose placement conflicts with its settings. The error names the
/// setting that needs one shard.
fn conflict(name: &TopicName, policy: &TopicPolicy) -> Error {
    let needs_controller = needs_controller(name, policy);
    let rule = if needs_controller && policy.allow_discards {
        "allow-discards needs a topic that is not spread and has no shard offset"
    } else if needs_controller && policy.remove_processed {
        "remove-processed needs a topic that is not spread and has no shard offset"
    } else if !needs_controller && policy.dedupes_topic_wide() {
        "without --dedupe-scope key, a dedupe window needs a topic that is not spread"
    } else {
        "an AMQP exchange or SNS topic is not spread and has no shard offset"
    };
    Error::InvalidChange(format!(
        "{rule}, unlike topic {name}; create one with `logmill topic create NAME --no-spread`"
    ))
}
