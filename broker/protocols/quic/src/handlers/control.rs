//! Serves control streams, each of which carries one request and its response.

use logmill_model::DeploymentName;
use logmill_service::{Cost, ErrorCode, Fault, ops};
use logmill_wire::{Disposition, Message, QueuePoll, QueueReply, Request, Response};

use crate::client::Client;
use crate::limits;
use crate::stream::FrameWriter;

/// Runs the control request that is encoded in `bytes`, and sends its response.
pub(crate) async fn control(client: &Client, bytes: &[u8], writer: FrameWriter) {
    let request = match Request::from_bytes(bytes) {
        Ok(request) => request,
        Err(error) => return writer.reject(error.into()).await,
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
    let is_delivered = reply(client, &response, writer).await;
    if !is_delivered && let (Some(queue), Response::Queue(reply)) = (polled_queue, response) {
        release(client, queue, &reply).await;
    }
}

/// Sends a response, or an error if a large one does not fit in memory. Returns whether the
/// response was sent.
async fn reply(client: &Client, response: &Response, mut writer: FrameWriter) -> bool {
    let mut memory = client.caller.identity().peer().responses.permit();
    let encoded = response.to_bytes();
    // The reports of an apply wait for memory, since they have secrets that no second request
    // returns.
    if let (Response::Reports(_), Ok(bytes)) = (response, &encoded)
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
        Err(error) => Fault::new(ErrorCode::Internal, error.to_string()),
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
