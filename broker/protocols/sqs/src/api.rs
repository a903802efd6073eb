//! The entry point of the SQS API, which decodes a request and dispatches it by the name of its
//! operation.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use logmill_service::Resource;
use serde::de::DeserializeOwned;

use crate::attempts::Attempts;
use crate::client::Client;
use crate::requests::moves::Moves;
use crate::requests::{Addressed, json, moves, queues, receive, send, settle, tags};
use crate::settings::parse_queue_name;
use crate::{Error, Kind};

/// The maximum number of JSON values in a request; a full batch has about 500. The limit bounds
/// memory, because a decoded value can take a hundred times its encoded size.
const VALUES_MAX: usize = 4096;

/// Handles SQS requests. It holds the message move tasks, and the recent `ReceiveMessage` responses
/// that clients of FIFO queues may request again. All other state is in the engine.
#[derive(Default)]
pub struct Api {
    moves: Arc<Moves>,
    attempts: parking_lot::Mutex<Attempts>,
}

impl Api {
    /// Returns the resource whose owner must handle a request in a cluster.
    ///
    /// That is the controller shard for a request that changes a queue's definition. Otherwise it
    /// is the queue, whose owner has its leases, its cached `ReceiveMessage` responses and its
    /// message move tasks. `None` if any broker can handle the request, or will reject it.
    #[must_use]
    pub fn resource(operation: &str, body: &[u8]) -> Option<Resource> {
        let request: Addressed = parse(body).ok()?;
        let address = match operation {
            "ListQueues" => return None,
            "CreateQueue" | "DeleteQueue" | "SetQueueAttributes" | "TagQueue" | "UntagQueue" => {
                return Some(Resource::Controller);
            }
            "GetQueueUrl" => request.queue_name,
            "StartMessageMoveTask" | "ListMessageMoveTasks" => request.source_arn,
            "CancelMessageMoveTask" => request.task_handle,
            _ => request.queue_url,
        };
        parse_queue_name(&address).ok().map(Resource::Deployment)
    }

    /// Handles an operation such as `SendMessage`. The request and response bodies are JSON.
    ///
    /// # Errors
    /// The SQS error to return to the client.
    pub fn handle<'a>(
        &'a self,
        client: &'a Client,
        operation: &'a str,
        body: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, Error>> {
        Box::pin(async move {
            match operation {
                "SendMessage" => json(&send::one(client, parse(body)?).await?),
                "SendMessageBatch" => json(&send::batch(client, parse(body)?).await?),
                "ReceiveMessage" => receive::receive(&self.attempts, client, parse(body)?).await,
                "DeleteMessage" => done(settle::delete(client, parse(body)?).await),
                "DeleteMessageBatch" => json(&settle::delete_batch(client, parse(body)?).await?),
                "ChangeMessageVisibility" => done(settle::change(client, parse(body)?).await),
                "ChangeMessageVisibilityBatch" => {
                    json(&settle::change_batch(client, parse(body)?).await?)
                }
                "CreateQueue" => json(&change(client, body, queues::create).await?),
                "DeleteQueue" => done(change(client, body, queues::delete).await),
                "PurgeQueue" => done(queues::purge(client, parse(body)?).await),
                "GetQueueUrl" => json(&queues::url(client, parse(body)?)?),
                "ListQueues" => json(&queues::list(client, parse(body)?).await?),
                "ListDeadLetterSourceQueues" => json(&queues::list_sources(client, parse(body)?)?),
                "GetQueueAttributes" => json(&queues::attributes(client, parse(body)?).await?),
                "SetQueueAttributes" => done(change(client, body, queues::set_attributes).await),
                "ListQueueTags" => json(&tags::list(client, parse(body)?)?),
                "TagQueue" => done(change(client, body, tags::add).await),
                "UntagQueue" => done(change(client, body, tags::remove).await),
                "StartMessageMoveTask" => {
                    json(&moves::start(&self.moves, client, parse(body)?).await?)
                }
                "ListMessageMoveTasks" => json(&moves::list(&self.moves, client, parse(body)?)?),
                "CancelMessageMoveTask" => json(&moves::cancel(&self.moves, client, parse(body)?)?),
                "AddPermission" | "RemovePermission" => {
                    let text = "SQS permissions are not supported; grant rights with `logmill token create`";
                    Err(Error::new(Kind::Unsupported, text))
                }
                _ => {
                    let text = format!("unknown SQS operation {operation}");
                    Err(Error::new(Kind::NoOperation, text))
                }
            }
        })
    }
}

/// Decodes `body` and calls `run`, which changes a queue's definition. Calls it again if a
/// concurrent change has invalidated what it has read.
async fn change<R: DeserializeOwned + Clone, T, F: Future<Output = Result<T, Error>>>(
    client: &Client,
    body: &[u8],
    run: fn(Client, R) -> F,
) -> Result<T, Error> {
    let request: R = parse(body)?;
    client
        .caller
        .retry_on_conflict(|caller| run(Client { caller, ..client.clone() }, request.clone()))
        .await
}

/// Decodes the JSON body of a request. An empty body counts as `{}`. Rejects more than about
/// [`VALUES_MAX`] values.
fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    if body.len() > VALUES_MAX && separators(body) > VALUES_MAX {
        let text = format!("bad request: more than {VALUES_MAX} JSON values");
        return Err(Error::new(Kind::BadJson, text));
    }
    let bad = |error| Error::new(Kind::BadJson, format!("bad request: {error}"));
    serde_json::from_slice(if body.is_empty() { b"{}" } else { body }).map_err(bad)
}

/// Counts the commas outside of strings in a JSON text, which approximates its number of values.
fn separators(json: &[u8]) -> usize {
    let mut bytes = json.iter();
    let mut is_string = false;
    let mut count = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => is_string = !is_string,
            b',' if !is_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Returns the empty JSON object as the response to an operation without a result, unless that
/// failed.
fn done(outcome: Result<(), Error>) -> Result<Vec<u8>, Error> {
    outcome.map(|()| b"{}".to_vec())
}
