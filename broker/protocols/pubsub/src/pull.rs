//! Handles `Pull` and `StreamingPull`, which lease the messages of a subscription's queue. A
//! lease's ID is the message's ack ID, and its duration is the acknowledgment deadline.
//!
//! Both methods wait for messages without holding a lease, so a call that is canceled while it
//! waits delays no message.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream;
use logmill_service::{Caller, Queue};
use logmill_wire::{Disposition, QueuePoll};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use crate::api::streaming_pull_response::{
    AcknowledgeConfirmation, ModifyAckDeadlineConfirmation, SubscriptionProperties,
};
use crate::api::{self, ReceivedMessage, StreamingPullRequest, StreamingPullResponse};
use crate::credit::{Credit, Credits};
use crate::error::{Error, Result};
use crate::grpc::{self, Encoder, Part, Requests, Response};
use crate::limits::{MESSAGES_MAX, PULL_BYTES, PULL_WAIT, REQUEST_BYTES_MAX};
use crate::names::Name;
use crate::settings::ack_deadline_ms;
use crate::subscriptions::Subscription;
use crate::{message, settle};

/// Leases up to `max` of the messages that are available now, without waiting. `lease_ms` replaces
/// the subscription's acknowledgment deadline. If there is a `credit`, the messages count against
/// that stream's flow control.
async fn receive(
    subscription: &Subscription,
    queue: &Queue,
    max: usize,
    lease_ms: Option<u64>,
    credit: Option<&Credit>,
) -> Result<Vec<ReceivedMessage>> {
    let max = u32::try_from(max).unwrap_or(u32::MAX).min(QueuePoll::RECORDS_MAX);
    let polled = Box::pin(queue.receive(max, 0, lease_ms)).await?;
    let counts_attempts = subscription.settings.dead_letter_policy.is_some();
    let messages = polled.records.iter().map(|(lease, queued)| {
        let message = message::from_record(lease.lane.source.topic, queued);
        if let Some(credit) = credit {
            credit.take(lease, polled.until, message.encoded_len());
        }
        let delivery_attempt = if counts_attempts { queued.attempt.cast_signed() } else { 0 };
        ReceivedMessage { ack_id: lease.to_string(), message: Some(message), delivery_attempt }
    });
    Ok(messages.collect())
}

/// Whether a message is so large that the queue leases it alone, and not together with others.
fn is_large(message: &ReceivedMessage) -> bool {
    message.encoded_len() > QueuePoll::BYTES_MAX as usize
}

/// Handles `Pull`. Waits up to [`PULL_WAIT`] for a first message, but responds well before the
/// client's `deadline`, with no messages if necessary.
pub(crate) async fn pull(
    caller: &Caller,
    request: api::PullRequest,
    deadline: Option<Duration>,
) -> Result<api::PullResponse> {
    let max = match usize::try_from(request.max_messages) {
        Ok(max) if max > 0 => max.min(MESSAGES_MAX),
        _ => return Err(Error::invalid("max_messages must be positive")),
    };
    #[expect(deprecated, reason = "clients still send it")]
    let wait = if request.return_immediately { Duration::ZERO } else { PULL_WAIT };
    let until = Instant::now() + deadline.map_or(wait, |deadline| wait.min(deadline * 3 / 4));

    let name = Name::subscription(&request.subscription)?;
    let (subscription, queue) = Subscription::open_queue(caller, &name).await?;

    let mut response = api::PullResponse::default();
    while response.received_messages.len() < max && response.encoded_len() < PULL_BYTES {
        let messages = &mut response.received_messages;
        match receive(&subscription, &queue, max - messages.len(), None, None).await {
            // A large message could make the response exceed what the client accepts. The next call
            // returns it alone.
            Ok(received) if !messages.is_empty() && received.first().is_some_and(is_large) => {
                let leases = received.iter().filter_map(|large| large.ack_id.parse().ok());
                // If this fails, the lease expires.
                let _ =
                    queue.settle(leases.map(|lease| (lease, Disposition::Release)).collect()).await;
                break;
            }
            Ok(received) if !received.is_empty() => messages.extend(received),
            // These messages are leased by now. The next call reports any error.
            _ if !messages.is_empty() => break,
            Err(error) => return Err(error),
            Ok(_) if Instant::now() >= until => break,
            Ok(_) => match timeout_at(until, queue.wait_for_records()).await {
                Ok(woken) => woken?,
                Err(_) => break,
            },
        }
    }
    Ok(response)
}

/// A `StreamingPull` in progress.
struct PullStream {
    caller: Caller,
    name: Name,
    /// The flow control of all streams, since this call may settle messages that another has
    /// delivered.
    credits: Arc<Credits>,
    /// The flow control of this stream.
    credit: Credit,
    /// The acknowledgment deadline of the messages that the stream delivers, in milliseconds. Any
    /// request may change it.
    lease_ms: AtomicU64,
    /// Whether the client expects a response to an empty request, which it sends as a heartbeat.
    responds_to_pings: bool,
    encoder: Encoder,
    /// Passes the responses and the final status to HTTP/2.
    parts: mpsc::Sender<Part>,
}

/// Starts a `StreamingPull`, which runs on its own task until the call ends.
pub(crate) async fn stream(
    caller: &Caller,
    credits: &Arc<Credits>,
    mut requests: Requests,
    encoder: &Encoder,
) -> Result<Response> {
    let first: StreamingPullRequest = requests.first().await?;
    let name = Name::subscription(&first.subscription)?;
    let lease_ms =
        ack_deadline_ms("stream_ack_deadline_seconds", first.stream_ack_deadline_seconds)?;
    Subscription::open_queue(caller, &name).await?;

    let (parts, mut sent) = mpsc::channel(1);
    let stream = PullStream {
        caller: caller.clone(),
        name,
        credits: Arc::clone(credits),
        credit: credits.open(first.max_outstanding_messages, first.max_outstanding_bytes),
        lease_ms: lease_ms.into(),
        responds_to_pings: first.protocol_version >= 1,
        encoder: encoder.clone(),
        parts,
    };
    logmill_task::spawn_expendable("Pub/Sub stream", async move {
        let result = tokio::select! {
            result = Box::pin(stream.handle_requests(first, &mut requests)) => result,
            result = Box::pin(stream.deliver()) => result,
            () = stream.parts.closed() => return,
        };
        // This fails if the client has left.
        let _ = stream.parts.send(Part::End(result)).await;
    });
    Ok(grpc::respond(stream::poll_fn(move |cx| sent.poll_recv(cx))))
}

impl PullStream {
    /// Adds the properties of `subscription` to `response`, and queues that for the client.
    async fn send(&self, subscription: &Subscription, mut response: StreamingPullResponse) {
        response.subscription_properties = Some(SubscriptionProperties {
            exactly_once_delivery_enabled: subscription.settings.enable_exactly_once_delivery,
            message_ordering_enabled: subscription.settings.enable_message_ordering,
        });
        // This fails if the client has left, which ends the task.
        let _ = self.parts.send(Part::Message(self.encoder.encode(response).await)).await;
    }

    /// Delivers messages to the client whenever the stream has credit. Runs until it fails.
    async fn deliver(&self) -> Result<()> {
        let shard = self.caller.identity().home();
        loop {
            // Wait until the client has taken the previous response. A message that is leased
            // before that would only expire.
            drop(self.parts.reserve().await);
            let (subscription, queue) = Subscription::open_queue(&self.caller, &self.name).await?;

            let now = shard.now();
            let max = match self.credit.available(now) {
                Ok(max) => max,
                Err(until) => {
                    let wait = Duration::from_millis(now.ms_until(until)).min(PULL_WAIT);
                    // Either way, the credit is checked again.
                    let _ =
                        shard.unless_stopping(timeout(wait, self.credit.freed.notified())).await?;
                    continue;
                }
            };

            let lease_ms = Some(self.lease_ms.load(Ordering::Relaxed));
            let received_messages =
                receive(&subscription, &queue, max, lease_ms, Some(&self.credit)).await?;
            if received_messages.is_empty() {
                // After the timeout, the next receive counts as a use of the subscription.
                if let Ok(woken) = timeout(PULL_WAIT, queue.wait_for_records()).await {
                    woken?;
                }
            } else {
                let response = StreamingPullResponse { received_messages, ..Default::default() };
                self.send(&subscription, response).await;
            }
        }
    }

    /// Handles the stream's `first` request and then all further `requests`. Returns when the
    /// client has ended its stream.
    async fn handle_requests(
        &self,
        first: StreamingPullRequest,
        requests: &mut Requests,
    ) -> Result<()> {
        requests.pause_for(Box::pin(self.handle(first))).await??;
        while let Some((bytes, memory)) = requests.next(REQUEST_BYTES_MAX).await? {
            let request: StreamingPullRequest = grpc::decode(bytes)?;
            drop(memory);
            if request.max_outstanding_messages != 0 || request.max_outstanding_bytes != 0 {
                return Err(Error::invalid(
                    "only the first request of a stream sets its flow control",
                ));
            }
            requests.pause_for(Box::pin(self.handle(request))).await??;
        }
        Ok(())
    }

    /// Applies the acknowledgments and deadline changes in one request of the stream, and responds
    /// if the client expects that.
    async fn handle(&self, request: StreamingPullRequest) -> Result<()> {
        let is_ping = request == StreamingPullRequest::default();
        let StreamingPullRequest {
            ack_ids, modify_deadline_ack_ids, modify_deadline_seconds, ..
        } = request;
        if request.stream_ack_deadline_seconds != 0 {
            let ms = ack_deadline_ms(
                "stream_ack_deadline_seconds",
                request.stream_ack_deadline_seconds,
            )?;
            self.lease_ms.store(ms, Ordering::Relaxed);
        }
        if modify_deadline_ack_ids.len() != modify_deadline_seconds.len() {
            return Err(Error::invalid(
                "each of modify_deadline_ack_ids needs one of modify_deadline_seconds",
            ));
        }
        let deadlines = modify_deadline_seconds.into_iter().map(settle::to_disposition);
        let deadlines: Vec<_> = deadlines.collect::<Result<_>>()?;

        let mut response = StreamingPullResponse::default();
        if let Some(acked) = self.settle(ack_ids, std::iter::repeat(Disposition::Ack)).await? {
            response.acknowledge_confirmation = Some(AcknowledgeConfirmation {
                ack_ids: acked.done,
                invalid_ack_ids: acked.expired,
                unordered_ack_ids: Vec::new(),
                temporary_failed_ack_ids: acked.failed,
            });
        }
        if let Some(modified) = self.settle(modify_deadline_ack_ids, deadlines.into_iter()).await? {
            response.modify_ack_deadline_confirmation = Some(ModifyAckDeadlineConfirmation {
                ack_ids: modified.done,
                invalid_ack_ids: modified.expired,
                temporary_failed_ack_ids: modified.failed,
            });
        }

        if (is_ping && self.responds_to_pings) || response != StreamingPullResponse::default() {
            let subscription = Subscription::open(&self.caller.topology()?, &self.name).await?;
            self.send(&subscription, response).await;
        }
        Ok(())
    }

    /// Applies `dispositions` to the ack `ids`, pairwise. Returns the outcomes if the client
    /// expects a confirmation, which it does only with exactly-once delivery.
    async fn settle(
        &self,
        ids: Vec<String>,
        dispositions: impl Iterator<Item = Disposition>,
    ) -> Result<Option<settle::Settled>> {
        if ids.is_empty() {
            return Ok(None);
        }
        let settlements = ids.into_iter().zip(dispositions);
        let settled = settle::settle(&self.caller, &self.credits, &self.name, settlements).await?;
        if settled.is_exactly_once {
            return Ok(Some(settled));
        }
        settled.into_result()?;
        Ok(None)
    }
}
