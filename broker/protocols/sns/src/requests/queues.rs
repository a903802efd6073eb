//! Resolves the queues that a subscription names to their topics.

use logmill_model::{DeploymentName, DeploymentSpec, Right, TopicLifetime, TopicName, TopicPolicy};
use logmill_service::{DeclaredTopics, unless_missing};
use logmill_sqs::default_queue_storage;

use super::Context;
use crate::Error;
use crate::subscription::Subscription;

/// The topic of the queue in a subscription's redrive policy.
pub(super) async fn dead_letter_topic(
    cx: &Context<'_>,
    subscription: &Subscription,
) -> Result<Option<TopicName>, Error> {
    let Some(queue) = subscription.attributes.dead_letter_queue()? else { return Ok(None) };
    Box::pin(queue_topic(cx, &queue)).await.map(Some)
}

/// The settings of a queue in any shard, if it exists.
fn queue_settings(
    cx: &Context<'_>,
    queue: &DeploymentName,
) -> Result<Option<DeploymentSpec>, Error> {
    let caller = &cx.client.caller;
    Ok(unless_missing(caller.queue_for(queue.clone(), Right::Deploy))?
        .map(|handle| handle.settings))
}

/// The topic of a queue in any shard. As in AWS, the queue need not exist yet: it will then adopt the topic
/// of its name, which is among the [`declared_topics`].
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
    unless_missing(caller.topic(&topic))?;
    Ok(topic)
}

/// The topics that the engine creates with the binding or the webhook of a subscription, if it writes to them.
pub(super) fn declared_topics(subscription: &Subscription) -> Result<DeclaredTopics, Error> {
    let mut topics = DeclaredTopics::new();
    if !subscription.is_queue() {
        let policy = TopicPolicy { remove_processed: true, ..TopicPolicy::default() };
        topics.insert(subscription.destination.clone(), (policy, TopicLifetime::default()));
    }
    for queue in
        subscription.queue()?.into_iter().chain(subscription.attributes.dead_letter_queue()?)
    {
        if let Ok(topic) = queue.as_str().parse::<TopicName>() {
            topics.insert(topic, (default_queue_storage(&queue), TopicLifetime::Vacant));
        }
    }
    Ok(topics)
}
