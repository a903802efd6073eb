//! Serves control streams, each of which carries one request and its response.

use bytes::Bytes;
use logmill_model::DeploymentName;
use logmill_service::{Cost, ErrorCode, Fault, ops};
use logmill_task::{Canceled, blocking_if};
use logmill_wire::{Disposition, Message, QueuePoll, QueueReply, Request, Response};

use crate::client::Client;
use crate::limits;
use crate::stream::FrameWriter;

/// Runs the control request that is encoded in `bytes`, and sends its response.
pub(crate) async fn control(client: &Client, bytes: Bytes, writer: FrameWriter) {
    let is_large = bytes.len() > limits::INLINE_REQUEST_BYTES_MAX;
    let request = match blocking_if(is_large, move || Request::from_bytes(&bytes)).await {
        Ok(Ok(request)) => request,
        Ok(Err(error)) => return writer.reject(error.into()).await,
        Err(Canceled) => return,
    };
    // The permit is held until the client has received the response.
    let _permit = match Cost::from(&request) {
        Cost::Small => None,
        Cost::Large => Some(client.large_responses.acquire().await),
        Cost::Slow => Some(client.slow_request.acquire().await),
    };

    let polled_queue = match &request {
        Request::QueuePoll(poll) => Some(poll.0.queue.clone()),
        _ => None,
    };
    // These may take long, and are of no use to a client that has left.
    let is_cancelable = polled_queue.is_some()
        || matches!(request, Request::StateWait(_))
        || Cost::from(&request) == Cost::Slow;
    let running = client.caller.dispatch(request);
    let result = if is_cancelable {
        let Some(result) = client.while_connected(running).await else { return };
        result
    } else {
        running.await
    };

    let response = match result {
        Ok(response) => response,
        Err(fault) => return writer.reject(fault).await,
    };
    // The reports of an apply wait for memory, since they have secrets that no second request
    // returns.
    let waits_for_memory = matches!(response, Response::Reports(_));
    let is_long = is_long(&response);
    let encode = move || {
        let encoded =
            response.to_bytes().map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()));
        (encoded, if let Response::Queue(reply) = response { Some(reply) } else { None })
    };
    let Ok((encoded, leased)) = blocking_if(is_long, encode).await else { return };
    let is_delivered = reply(client, encoded, waits_for_memory, writer).await;
    if !is_delivered && let (Some(queue), Some(reply)) = (polled_queue, leased) {
        release(client, queue, &reply).await;
    }
}

/// Whether a response lists so many resources that encoding it would hold up other connections.
fn is_long(response: &Response) -> bool {
    let items = match response {
        Response::Reports(reports) => reports.len(),
        Response::Topics(topics) => topics.len(),
        Response::Deployments(deployments) => deployments.len(),
        Response::Groups(groups) => groups.len(),
        Response::Tokens(tokens) => tokens.len(),
        Response::Crons(crons) => crons.len(),
        Response::Status(status) => status.topics.len() + status.deployments.len(),
        _ => 0,
    };
    items > limits::INLINE_ITEMS_MAX
}

/// Sends a response, or an error if a large one does not fit in memory. Returns whether the
/// response was sent.
async fn reply(
    client: &Client,
    encoded: Result<Bytes, Fault>,
    waits_for_memory: bool,
    mut writer: FrameWriter,
) -> bool {
    let mut memory = client.caller.identity().peer().responses.permit();
    if waits_for_memory
        && let Ok(bytes) = &encoded
        && bytes.len() > limits::LARGE_RESPONSE_BYTES
    {
        memory.grow(bytes.len(), 0).await;
    }

    let fault = match encoded {
        Ok(bytes)
            if bytes.len() <= limits::LARGE_RESPONSE_BYTES || memory.try_grow(bytes.len(), 0) =>
        {
            let is_sent = writer.reply_bytes(bytes).await.is_ok();
            if is_sent {
                writer.finish().await;
            }
            return is_sent;
        }
        Ok(_) => Fault::new(
            ErrorCode::Overloaded,
            "too many large responses are in flight; try again later",
        ),
        Err(fault) => fault,
    };
    writer.reject(fault).await;
    false
}

/// Releases the leases of a queue's reply that did not reach its worker, so that other workers get
/// those records.
async fn release(client: &Client, queue: DeploymentName, reply: &QueueReply) {
    let Some(records) = &reply.records else { return };
    let answers = records.leases.iter().map(|lease| (lease.id, Disposition::Release)).collect();
    let release = QueuePoll { answers, max: 0, ..QueuePoll::new(queue) };
    if let Err(fault) = client.caller.call(ops::QueuePoll(release.into())).await {
        tracing::debug!(
            error = fault.text,
            "failed to release undelivered records; their leases will expire"
        );
    }
}
