//! Finds the Logmill topics of the SQS queues that a subscription names, as its endpoint or in its
//! redrive policy.

use logmill_model::{DeploymentName, DeploymentSpec, Right, TopicLifetime, TopicName, TopicPolicy};
use logmill_service::{DeclaredTopics, unless_missing};
use logmill_sqs::default_queue_storage;

use super::Context;
use crate::Error;
use crate::subscription::Subscription;

/// Returns the topic of the queue in a subscription's redrive policy, or `None` without such a
/// policy.
pub(super) async fn dead_letter_topic(
    cx: &Context<'_>,
    subscription: &Subscription,
) -> Result<Option<TopicName>, Error> {
    let Some(queue) = subscription.attributes.dead_letter_queue()? else { return Ok(None) };
    Box::pin(queue_topic(cx, &queue)).await.map(Some)
}

/// Returns the settings of `queue` in any shard, or `None` if it does not exist.
fn queue_settings(
    cx: &Context<'_>,
    queue: &DeploymentName,
) -> Result<Option<DeploymentSpec>, Error> {
    let caller = &cx.client.caller;
    Ok(unless_missing(caller.queues().open_for(queue.clone(), Right::Deploy))?
        .map(|handle| handle.settings))
}

/// Returns the topic of `queue` in any shard.
///
/// As in AWS, the queue need not exist yet. The result is then the topic of its name, which the
/// subscription creates (see [`declared_topics`]) and which the queue adopts when it is created.
pub(super) async fn queue_topic(
    cx: &Context<'_>,
    queue: &DeploymentName,
) -> Result<TopicName, Error> {
    let caller = &cx.client.caller;
    let settings = queue_settings(cx, queue)?;
    if let Some(topic) = settings.and_then(|settings| settings.on.into_iter().next()) {
        return Ok(topic);
    }
    let topic =
        queue.as_str().parse::<TopicName>().map_err(|error| Error::parameter("Endpoint", error))?;
    // The topic may be missing, but this fails if the client has no right on its name.
    unless_missing(caller.metadata().topic(&topic))?;
    Ok(topic)
}

/// Returns the policies of the topics that a subscription may write to: the one that its webhook
/// reads, and those named after its queues. The engine creates each missing one that the binding or
/// the webhook actually uses.
pub(super) fn declared_topics(subscription: &Subscription) -> Result<DeclaredTopics, Error> {
    let mut topics = DeclaredTopics::new();
    if !subscription.is_queue() {
        let policy = TopicPolicy { remove_processed: true, ..TopicPolicy::default() };
        topics.insert(subscription.destination.clone(), (policy, TopicLifetime::default()));
    }

    let queues = [subscription.queue()?, subscription.attributes.dead_letter_queue()?];
    for queue in queues.into_iter().flatten() {
        if let Ok(topic) = queue.as_str().parse::<TopicName>() {
            topics.insert(topic, (default_queue_storage(&queue), TopicLifetime::Vacant));
        }
    }
    Ok(topics)
}
