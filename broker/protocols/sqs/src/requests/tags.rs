//! `ListQueueTags`, `TagQueue` and `UntagQueue`. Tags have no effect, but tools such as Terraform
//! set them.

use std::collections::BTreeMap;

use logmill_model::Right;
use logmill_wire::Mode;
use serde::Serialize;

use super::{QueueRequest, queues};
use crate::Error;
use crate::client::Client;
use crate::settings::tag_patch;

/// The response to `ListQueueTags`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Tags {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tags: BTreeMap<String, String>,
}

/// Handles `ListQueueTags`.
pub(crate) fn list(client: &Client, request: QueueRequest) -> Result<Tags, Error> {
    let (_, queue) = client.queue(&request.queue_url, Right::Consume)?;
    let tags = queue.attributes.tags().into_iter();
    Ok(Tags { tags: tags.map(|(name, value)| (name.to_owned(), value.to_owned())).collect() })
}

/// Handles `TagQueue`, which adds tags or replaces their values.
pub(crate) async fn add(client: Client, request: QueueRequest) -> Result<(), Error> {
    let (_, mut queue) = client.queue(&request.queue_url, Right::Admin)?;
    // This only validates the tags and their total number. The patch stores them.
    queue.attributes.set_tags(request.tags.clone())?;
    let tags = request.tags.into_iter().map(|(name, value)| (name, Some(value)));
    let command = queues::change(&queue, tag_patch(tags));
    Ok(queues::apply(&client, vec![command], Mode::Force).await?)
}

/// Handles `UntagQueue`, which ignores keys that the queue does not have.
pub(crate) async fn remove(client: Client, request: QueueRequest) -> Result<(), Error> {
    let (_, queue) = client.queue(&request.queue_url, Right::Admin)?;
    let tags = request.tag_keys.into_iter().map(|name| (name, None));
    let command = queues::change(&queue, tag_patch(tags));
    Ok(queues::apply(&client, vec![command], Mode::Force).await?)
}
