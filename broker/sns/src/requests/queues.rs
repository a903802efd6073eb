//! Resolves the queues that a subscription names to their topics.

use logmill_model::{DeploymentName, Right, TopicLabels, TopicName};
use logmill_service::ErrorCode;
use logmill_sqs::default_queue_storage;

use super::{Context, unless_missing};
use crate::Error;
use crate::subscription::Attributes;

pub(super) async fn dead_letter_topic(
    cx: &Context<'_>,
    attributes: &Attributes,
) -> Result<Option<TopicName>, Error> {
    match attributes.dead_letter_queue()? {
        Some(queue) => queue_topic(cx, &queue).await.map(Some),
        None => Ok(None),
    }
}

/// The topic of a queue in any shard. As in AWS, the queue need not exist yet: it will then adopt the topic
/// of its name, which this creates.
pub(super) async fn queue_topic(
    cx: &Context<'_>,
    queue: &DeploymentName,
) -> Result<TopicName, Error> {
    let caller = &cx.client.caller;
    let settings = match caller.queue_for(queue.clone(), Right::Deploy) {
        Err(fault) if matches!(fault.code, ErrorCode::OtherShard | ErrorCode::NotOwner) => {
            caller.queues().await?.remove(queue)
        }
        opened => unless_missing(opened)?.map(|handle| handle.settings),
    };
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
        // Another shard may just have created it.
        if let Err(fault) = declared
            && (fault.code != ErrorCode::BadRequest
                || unless_missing(caller.await_topic(&topic).await)?.is_none())
        {
            return Err(fault.into());
        }
    }
    Ok(topic)
}
