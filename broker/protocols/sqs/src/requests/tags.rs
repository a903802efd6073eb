//! Queue tags, which tools such as Terraform set.

use std::collections::BTreeMap;

use logmill_model::Right;
use serde::Serialize;

use super::{QueueRequest, queues};
use crate::Error;
use crate::api::Client;

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Tags {
    tags: BTreeMap<String, String>,
}

pub(crate) fn list(client: &Client, request: QueueRequest) -> Result<Tags, Error> {
    let (_, queue) = client.queue(&request.queue_url, Right::Consume)?;
    let tags = queue.attributes.tags().into_iter();
    Ok(Tags { tags: tags.map(|(name, value)| (name.to_owned(), value.to_owned())).collect() })
}

pub(crate) async fn add(client: &Client, request: QueueRequest) -> Result<(), Error> {
    let (_, mut queue) = client.queue(&request.queue_url, Right::Admin)?;
    queue.attributes.set_tags(request.tags)?;
    queues::deploy(client, queue, false).await
}

pub(crate) async fn remove(client: &Client, request: QueueRequest) -> Result<(), Error> {
    let (_, mut queue) = client.queue(&request.queue_url, Right::Admin)?;
    queue.attributes.remove_tags(&request.tag_keys);
    queues::deploy(client, queue, false).await
}
