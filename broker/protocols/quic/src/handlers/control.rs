//! Control streams: one request, one response.

use logmill_model::DeploymentName;
use logmill_service::{Cost, ErrorCode, Fault, ops};
use logmill_wire::{Disposition, Message, QueuePoll, QueueReply, Request, Response};

use crate::client::Client;
use crate::limits;
use crate::stream::FrameWriter;

pub(crate) async fn control(client: &Client, bytes: &[u8], writer: FrameWriter) {
    let request = match Request::from_bytes(bytes) {
        Ok(request) => request,
        Err(error) => return writer.reject(error.into()).await,
    };
    // Held until the client has received the response.
    let _permit = match Cost::from(&request) {
        Cost::Small => None,
        Cost::Large => Some(client.large_responses.acquire().await),
        Cost::Slow => Some(client.slow_request.acquire().await),
    };
    let queue =
        if let Request::QueuePoll(poll) = &request { Some(poll.0.queue.clone()) } else { None };
    let is_cancelable = queue.is_some()
        || matches!(request, Request::StateWait(_))
        || Cost::from(&request) == Cost::Slow;
    let response = client.caller.dispatch(request);
    let response =
        if is_cancelable { client.while_connected(response).await } else { Some(response.await) };
    match response {
        None => {}
        Some(Err(fault)) => writer.reject(fault).await,
        Some(Ok(response)) => {
            if !reply(client, &response, writer).await
                && let (Some(queue), Response::Queue(reply)) = (queue, response)
            {
                release(client, queue, &reply).await;
            }
        }
    }
}

/// Sends a response. Returns false if the client does not get it.
async fn reply(client: &Client, response: &Response, mut writer: FrameWriter) -> bool {
    let mut memory = client.caller.identity().peer().responses.permit();
    let encoded = response.to_bytes();
    // The reports of an apply have secrets that no second request returns.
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

/// Makes records that did not reach their worker available to others.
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
