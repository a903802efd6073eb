//! Resolves the queues that a subscription names to their topics.

use logmill_model::{DeploymentName, QueuePolicy, Right, TopicLabels, TopicName};
use logmill_service::ErrorCode;
use logmill_sqs::default_queue_storage;

use super::{Context, unless_missing};
use crate::arn::TopicArn;
use crate::subscription::Attributes;
use crate::{Error, Kind};

pub(super) async fn dead_letter_topic(
    cx: &Context<'_>,
    source: &TopicArn,
    attributes: &Attributes,
) -> Result<Option<TopicName>, Error> {
    match attributes.dead_letter_queue()? {
        Some(queue) => queue_topic(cx, source, &queue).await.map(Some),
        None => Ok(None),
    }
}

/// The topic of a queue in any shard. As in AWS, the queue need not exist yet: it will then adopt the topic
/// of its name, which this creates.
pub(super) async fn queue_topic(
    cx: &Context<'_>,
    source: &TopicArn,
    queue: &DeploymentName,
) -> Result<TopicName, Error> {
    let caller = &cx.client.caller;
    let settings = match caller.queue_for(queue.clone(), Right::Deploy) {
        Err(fault) if matches!(fault.code, ErrorCode::OtherShard | ErrorCode::NotOwner) => {
            caller.queues().await?.remove(queue)
        }
        opened => unless_missing(opened)?.map(|handle| handle.settings),
    };
    // The policy of a queue in shard 0 is checked for each message. A queue in another shard, for which the
    // topology returns an error, can be checked only now.
    let policy = settings
        .as_ref()
        .and_then(|settings| QueuePolicy::from_stored(settings.queue_policy()?, queue.as_str()));
    if policy.is_some_and(|policy| !policy.allows(&source.name)) {
        match cx.topology.queue(queue).await {
            Ok(_) => {}
            Err(fault)
                if matches!(fault.code, ErrorCode::BadRequest | ErrorCode::UnknownDeployment) =>
            {
                let text =
                    format!("the Policy of queue {queue} does not allow topic {}", source.name);
                return Err(Error::new(Kind::Denied, text));
            }
            Err(fault) => return Err(fault.into()),
        }
    }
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
            && (fault.code != ErrorCode::BadRequest || caller.await_topic(&topic).await.is_err())
        {
            return Err(fault.into());
        }
    }
    Ok(topic)
}
