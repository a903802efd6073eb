//! An open connection.
//!
//! One loop handles its frames in order. Messages and settlements are buffered until no further frame has
//! arrived, and then committed in batches while the loop reads on. **Any other method first waits until they
//! are durable**, so it observes them, and no close loses them. Consumers run on their own tasks, and the
//! [`SendBuffer`] sends heartbeats, so both continue while the loop waits.

mod consuming;
mod methods;
mod publishing;
mod settling;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Weak;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic, channel, connection};
use amq_protocol::types::ShortString;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use logmill_model::DeploymentName;
use logmill_service::{Caller, MemoryPermit, QueueSession};
use logmill_wire::Disposition;
use tokio::io::AsyncRead;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout};

use crate::consumer::{ChannelSender, DeadlineTimer, Lease};
use crate::error::{Code, Error, Result};
use crate::frame::{Frames, Payload};
use crate::handshake::Negotiated;
use crate::limits;
use crate::send_buffer::SendBuffer;
use crate::topology::VirtualHost;
use crate::unacked::UnackedDeliveries;
use consuming::Subscription;
use publishing::{Batch, Incoming, PendingBatch};

/// The state of a connection after its handshake.
pub(crate) struct Connection {
    caller: Caller,
    host: VirtualHost,
    negotiated: Negotiated,
    send_buffer: SendBuffer,
    channels: BTreeMap<u16, Channel>,
    /// The channels that the broker has closed, until the client confirms that.
    closing: BTreeSet<u16>,
    /// Errors that have not closed their channel or the connection yet, with their channel numbers.
    failures: Vec<(u16, Error)>,
    /// The messages that are not produced yet.
    batch: Batch,
    /// The batches that are not confirmed yet, the oldest first.
    pending_batches: FuturesOrdered<PendingBatch>,
    /// The size of the messages whose frames are still arriving, and their memory.
    incomplete_bytes: usize,
    incomplete_memory: Option<MemoryPermit>,
    /// The settlements that are not submitted yet, with their channels.
    settlements: Vec<(u16, Lease, Disposition)>,
    settling: JoinSet<(u16, Result<()>)>,
    /// For each queue with nacks in flight, a receiver that closes when the latest of them has completed.
    pending_nacks: BTreeMap<DeploymentName, oneshot::Receiver<()>>,
    deadline_timer: DeadlineTimer,
    /// The consumer tasks. Each returns its channel number, its tag and its result.
    consumers: JoinSet<(u16, ShortString, Result<()>)>,
}

struct Channel {
    sender: ChannelSender,
    /// The message whose frames are arriving.
    incoming: Option<Incoming>,
    /// In confirm mode, the number of messages since `confirm.select`.
    published: Option<u64>,
    /// The prefetch count for consumers that start later; 0 for none.
    prefetch: u16,
    subscriptions: BTreeMap<ShortString, Subscription>,
    /// The queue and the session of the last `basic.get`. The session stays open only while it has
    /// unacknowledged messages.
    fetching: Option<(String, Weak<QueueSession>)>,
    /// The queue that an empty name stands for.
    last_queue: Option<String>,
    /// The tag and the queue of the channel's direct reply-to consumer.
    replies: Option<(ShortString, String)>,
}

/// How a client has closed its connection.
enum CloseKind {
    Closed,
    Disconnected,
}

fn panicked(error: &JoinError) -> Error {
    Code::Internal.error(format!("a task of the connection failed: {error}"))
}

fn open_channel(channels: &mut BTreeMap<u16, Channel>, number: u16) -> Result<&mut Channel> {
    let closed = || Code::BadChannel.error(format!("channel {number} is not open"));
    channels.get_mut(&number).ok_or_else(closed)
}

/// Waits until the broker must close a caller's connection.
async fn forced(caller: Caller) -> Error {
    tokio::select! {
        fault = caller.identity().revoked() => Code::ConnectionForced.error(fault.text),
        () = caller.identity().home().stopping() => Error::moved(),
    }
}

async fn evicted(memory: Option<&MemoryPermit>) {
    match memory {
        Some(memory) => memory.evicted().await,
        None => std::future::pending().await,
    }
}

impl Connection {
    pub(crate) fn new(
        caller: Caller,
        host: VirtualHost,
        negotiated: Negotiated,
        send_buffer: SendBuffer,
    ) -> Self {
        Self {
            caller,
            host,
            negotiated,
            send_buffer,
            channels: BTreeMap::new(),
            closing: BTreeSet::new(),
            failures: Vec::new(),
            batch: Batch::default(),
            pending_batches: FuturesOrdered::new(),
            incomplete_bytes: 0,
            incomplete_memory: None,
            settlements: Vec::new(),
            settling: JoinSet::new(),
            pending_nacks: BTreeMap::new(),
            deadline_timer: DeadlineTimer::default(),
            consumers: JoinSet::new(),
        }
    }

    /// Handles frames until the connection closes, and then completes the work that the client has sent. On
    /// an error, the caller must send `connection.close`.
    pub(crate) async fn serve(mut self, frames: &mut Frames<impl AsyncRead + Unpin>) -> Result<()> {
        let result = Box::pin(self.run(frames)).await;
        let numbers: Vec<u16> = self.channels.keys().copied().collect();
        Box::pin(self.remove_channels(&numbers)).await;
        let send_buffer = self.send_buffer.clone();
        let failure = self.failures.pop();
        // Releases the exclusive queues before the client receives `close-ok`.
        drop(self);
        let result = result?;
        // A `close-ok` would imply that all of the client's messages are stored.
        if let Some((_, error)) = failure {
            return Err(error);
        }
        if matches!(result, CloseKind::Closed) {
            let ok = connection::AMQPMethod::CloseOk(connection::CloseOk {});
            send_buffer.method(0, AMQPClass::Connection(ok));
        }
        Ok(())
    }

    async fn run(&mut self, frames: &mut Frames<impl AsyncRead + Unpin>) -> Result<CloseKind> {
        let mut forced = Box::pin(forced(self.caller.clone()));
        // Only the time in which the loop waits for bytes counts, so backpressure never looks like silence.
        let silence_max = self.negotiated.heartbeat.map_or(Duration::MAX, |interval| 2 * interval);
        let mut busy_since = Instant::now();
        loop {
            while let Some((number, payload)) = frames.take()? {
                if self.handle(number, payload).await?.is_break() {
                    return Ok(CloseKind::Closed);
                }
                self.close_failed().await?;
                // One read can hold thousands of frames, none of which has to wait.
                tokio::task::coop::consume_budget().await;
            }
            self.flush().await;
            self.close_failed().await?;
            self.charge_incomplete().await?;
            self.close_failed().await?;
            let unread = |_| Code::OutOfResources.error("the client does not read its responses");
            timeout(limits::REPLY_DEADLINE, self.send_buffer.wait_for_reply_capacity())
                .await
                .map_err(unread)?;
            self.postpone_deadlines(busy_since);
            tokio::select! {
                biased;
                error = &mut forced => return Err(error),
                Some(completed) = self.pending_batches.next() => {
                    // This may block the connection.
                    busy_since = Instant::now();
                    self.confirm_batch(completed).await;
                    continue;
                }
                Some(joined) = self.settling.join_next() => self.handle_settled(joined),
                Some(joined) = self.consumers.join_next() => {
                    let (number, tag, result) = joined.map_err(|error| panicked(&error))?;
                    self.handle_consumer_exit(number, &tag, result);
                }
                () = self.deadline_timer.expired() => self.fail_overdue(),
                () = evicted(self.incomplete_memory.as_ref()) => {
                    let text = "a message arrived too slowly while other clients waited for memory";
                    return Err(Code::OutOfResources.error(text));
                }
                filled = timeout(silence_max, frames.fill()) => match filled {
                    Ok(true) => {}
                    Ok(false) => return Ok(CloseKind::Disconnected),
                    Err(_) => return Err(Code::ConnectionForced.error("missed heartbeats from the client")),
                },
            }
            busy_since = Instant::now();
        }
    }

    /// Breaks when the client closes the connection.
    async fn handle(&mut self, number: u16, payload: Payload) -> Result<ControlFlow<()>> {
        let (cause, handled) = match payload {
            Payload::Heartbeat => return Ok(ControlFlow::Continue(())),
            Payload::Method(method) if number == 0 => return self.handle_connection(&method),
            Payload::Method(method) => {
                let cause = (method.get_amqp_class_id(), method.get_amqp_method_id());
                (cause, self.handle_method(number, method).await)
            }
            _ if self.closing.contains(&number) => return Ok(ControlFlow::Continue(())),
            Payload::Header { body_bytes, properties } => {
                (publishing::PUBLISH, self.receive_header(number, body_bytes, &properties))
            }
            Payload::Body(bytes) => (publishing::PUBLISH, self.receive_body(number, &bytes)),
        };
        if let Err(error) = handled {
            self.fail(number, error.caused_by(cause));
        } else if self.batch.is_full() {
            self.flush().await;
        }
        Ok(ControlFlow::Continue(()))
    }

    fn handle_connection(&self, method: &AMQPClass) -> Result<ControlFlow<()>> {
        use connection::AMQPMethod as M;
        match method {
            AMQPClass::Connection(M::Close(_)) => return Ok(ControlFlow::Break(())),
            // As with RabbitMQ's passwords, the connection keeps its credentials.
            AMQPClass::Connection(M::UpdateSecret(_)) => {
                let ok = M::UpdateSecretOk(connection::UpdateSecretOk {});
                self.send_buffer.method(0, AMQPClass::Connection(ok));
            }
            // A client may report its own state; the socket already slows the broker down.
            AMQPClass::Connection(M::Blocked(_) | M::Unblocked(_)) => {}
            _ => return Err(Code::CommandInvalid.error("unexpected method on channel 0")),
        }
        Ok(ControlFlow::Continue(()))
    }

    async fn handle_method(&mut self, number: u16, method: AMQPClass) -> Result<()> {
        use basic::AMQPMethod as B;
        if let Some(channel) = self.channels.get(&number) {
            if channel.incoming.is_some() {
                return Err(Code::UnexpectedFrame.error("expected the content of a message"));
            }
            match method {
                AMQPClass::Basic(B::Publish(publish)) => {
                    return self.begin_publish(number, publish);
                }
                AMQPClass::Basic(B::Ack(ack)) => {
                    return self.settle(number, ack.delivery_tag, ack.multiple, &Disposition::Ack);
                }
                AMQPClass::Basic(B::Nack(nack)) => {
                    let disposition = settling::nack_disposition(nack.requeue);
                    return self.settle(number, nack.delivery_tag, nack.multiple, &disposition);
                }
                AMQPClass::Basic(B::Reject(reject)) => {
                    let disposition = settling::nack_disposition(reject.requeue);
                    return self.settle(number, reject.delivery_tag, false, &disposition);
                }
                _ => {}
            }
        }
        Box::pin(self.handle_synchronous(number, method)).await
    }

    async fn handle_synchronous(&mut self, number: u16, method: AMQPClass) -> Result<()> {
        use channel::AMQPMethod as M;
        self.drain().await;
        self.close_failed().await?;
        let is_closing = self.closing.contains(&number);
        let reply = match method {
            AMQPClass::Channel(M::Close(_)) => {
                if !is_closing {
                    open_channel(&mut self.channels, number)?;
                    self.remove_channels(&[number]).await;
                }
                Some(AMQPClass::Channel(M::CloseOk(channel::CloseOk {})))
            }
            AMQPClass::Channel(M::CloseOk(_)) => {
                self.closing.remove(&number);
                None
            }
            // After both sides have closed at once, some clients omit their `close-ok`.
            AMQPClass::Channel(M::Open(_)) => {
                self.add_channel(number)?;
                self.closing.remove(&number);
                Some(AMQPClass::Channel(M::OpenOk(channel::OpenOk {})))
            }
            _ if is_closing => None,
            method => Box::pin(self.call(number, method)).await?,
        };
        if let Some(reply) = reply {
            self.send_buffer.method(number, reply);
        }
        Ok(())
    }

    fn add_channel(&mut self, number: u16) -> Result<()> {
        if self.channels.contains_key(&number) {
            return Err(Code::BadChannel.error("second 'channel.open' seen"));
        }
        // As in RabbitMQ, this limits how many channels are open, and not their numbers.
        let max = self.negotiated.channels_max;
        if self.channels.len() >= usize::from(max) {
            return Err(Code::NotAllowed.error(format!("a connection may have {max} channels")));
        }
        let sender = ChannelSender {
            channel: number,
            unacked: watch::Sender::new(UnackedDeliveries::new()),
            deadline_timer: self.deadline_timer.clone(),
            send_buffer: self.send_buffer.clone(),
            frame_bytes_max: self.negotiated.frame_bytes_max,
            caller: self.caller.clone(),
        };
        let channel = Channel {
            sender,
            incoming: None,
            published: None,
            prefetch: 0,
            subscriptions: BTreeMap::new(),
            fetching: None,
            last_queue: None,
            replies: None,
        };
        self.channels.insert(number, channel);
        Ok(())
    }

    /// Finishes the work of channels, and returns their unacknowledged messages to the queues.
    async fn remove_channels(&mut self, numbers: &[u16]) {
        // Consumers are canceled first, or the settlements would free prefetch capacity for more deliveries.
        for number in numbers {
            self.cancel_all(*number).await;
        }
        self.drain().await;
        for number in numbers {
            let Some(channel) = self.channels.remove(number) else { continue };
            self.incomplete_bytes -= channel.incoming.as_ref().map_or(0, Incoming::bytes);
            self.requeue_all(&channel.sender).await;
        }
    }

    /// Records an error for [`close_failed`](Self::close_failed). Only a channel's first error is kept,
    /// unless a later one is fatal.
    fn fail(&mut self, number: u16, error: Error) {
        let is_known = |(failed, known): &(u16, Error)| {
            *failed == number && (known.is_fatal || !error.is_fatal)
        };
        if !self.failures.iter().any(is_known) {
            self.failures.push((number, error));
        }
    }

    /// Closes the channels that have failed. Returns the error if the connection has.
    async fn close_failed(&mut self) -> Result<()> {
        while let Some((number, error)) = self.failures.first().cloned() {
            if let Some((_, fatal)) = self.failures.iter().find(|(_, error)| error.is_fatal) {
                return Err(fatal.clone());
            }
            if self.channels.contains_key(&number) {
                tracing::debug!(channel = number, %error, "closing an AMQP channel");
                Box::pin(self.remove_channels(&[number])).await;
                self.closing.insert(number);
                self.send_buffer.method(number, error.close_channel());
            }
            self.failures.remove(0);
        }
        Ok(())
    }

    /// Submits the buffered messages, and then the buffered settlements.
    async fn flush(&mut self) {
        self.announce_settlements();
        if !self.batch.is_empty() {
            let known = self.failures.len();
            Box::pin(self.produce()).await;
            // An acknowledgment may depend on a message that its channel has just lost.
            let lost = &self.failures[known..];
            self.settlements.retain(|(number, ..)| lost.iter().all(|(failed, _)| failed != number));
        }
        self.submit_settlements().await;
    }

    /// Waits until all buffered and in-flight messages and settlements have completed.
    async fn drain(&mut self) {
        self.flush().await;
        self.confirm_pending().await;
        while let Some(joined) = self.settling.join_next().await {
            self.handle_settled(joined);
        }
    }
}
