//! Resolves the queues that a subscription names to their topics.

use logmill_model::{DeploymentName, DeploymentSpec, Right, TopicLabels, TopicName};
use logmill_service::{ErrorCode, unless_missing};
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
async fn queue_settings(
    cx: &Context<'_>,
    queue: &DeploymentName,
) -> Result<Option<DeploymentSpec>, Error> {
    let caller = &cx.client.caller;
    let settings = match caller.queue_for(queue.clone(), Right::Deploy) {
        Err(fault) if matches!(fault.code, ErrorCode::OtherShard | ErrorCode::NotOwner) => {
            caller.queues().await?.remove(queue)
        }
        opened => unless_missing(opened)?.map(|handle| handle.settings),
    };
    Ok(settings)
}

/// The topic of a queue in any shard. As in AWS, the queue need not exist yet: it will then adopt the topic
/// of its name, which this creates. Until a subscription uses that topic, another request may [`release`] it, so the
/// caller must retry if it is missing.
pub(super) async fn queue_topic(
    cx: &Context<'_>,
    queue: &DeploymentName,
) -> Result<TopicName, Error> {
    let caller = &cx.client.caller;
    let settings = queue_settings(cx, queue).await?;
    if let Some(topic) = settings.and_then(|settings| settings.on.into_iter().next()) {
        return Ok(topic);
    }
    let topic =
        queue.as_str().parse::<TopicName>().map_err(|error| Error::parameter("Endpoint", error))?;
    if unless_missing(caller.topic(&topic))?.is_none() {
        let mut labels = TopicLabels::default();
        labels.set_for_queue();
        let declared =
            cx.topology.declare_topic(&topic, default_queue_storage(queue), labels).await;
        // Another shard may just have created it, or another request may already have released it.
        if let Err(fault) = declared
            && fault.code != ErrorCode::UnknownTopic
            && (fault.code != ErrorCode::BadRequest
                || unless_missing(caller.await_topic(&topic).await)?.is_none())
        {
            return Err(fault.into());
        }
    }
    Ok(topic)
}

/// Deletes a topic that [`queue_topic`] has created, unless it is in use or has records. A failure does not change the
/// outcome of the request.
pub(super) async fn release(cx: &Context<'_>, topic: Option<&TopicName>) {
    let Some(topic) = topic else { return };
    if let Err(error) = unless_missing(Box::pin(cx.topology.remove_if_abandoned(topic)).await) {
        tracing::warn!(%topic, error = error.text, "failed to delete the unused topic of a missing queue");
    }
}
