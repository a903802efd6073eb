//! An open AMQP connection, and the loop that handles its frames in order.
//!
//! A commit for each message would be slow. So the loop buffers published messages and
//! *settlements* (acks, nacks and rejects) until no further frame has arrived, and then commits
//! them in batches while it reads on. **Any other method first waits until they are durable**, so
//! it observes them, and no close loses them.
//!
//! Consumers run on their own tasks, and the [`SendBuffer`] sends heartbeats, so both continue
//! while the loop waits.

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
use logmill_task::{TaskError, TaskSet};
use logmill_wire::Disposition;
use tokio::io::AsyncRead;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};

use crate::consumer::{ChannelSender, DeadlineTimer};
use crate::error::{Code, Error, Result};
use crate::frame::{Frames, Payload};
use crate::handshake::Negotiated;
use crate::limits;
use crate::send_buffer::SendBuffer;
use crate::topology::VirtualHost;
use crate::unacked::UnackedDeliveries;
use consuming::{ConsumerExit, Subscription};
use publishing::{Batch, Incoming, PendingBatch};
use settling::Settlement;

/// The state of a connection after its handshake.
pub(crate) struct Connection {
    caller: Caller,
    host: VirtualHost,
    negotiated: Negotiated,
    send_buffer: SendBuffer,
    /// The open channels, by number.
    channels: BTreeMap<u16, Channel>,
    /// The channels that the broker has closed, until the client confirms that.
    closing: BTreeSet<u16>,
    /// Errors that have not closed their channel or the connection yet, with their channel numbers.
    failures: Vec<(u16, Error)>,
    /// The published messages that are buffered, and not yet submitted.
    batch: Batch,
    /// The submitted batches of messages that are not confirmed yet, oldest first.
    pending_batches: FuturesOrdered<PendingBatch>,
    /// The total size of what has arrived of the messages that are still incomplete, in bytes.
    incomplete_bytes: usize,
    /// The memory that is reserved for the messages whose frames are still arriving; `None` while
    /// none is.
    incomplete_memory: Option<MemoryPermit>,
    /// The settlements that are buffered, and not yet submitted.
    settlements: Vec<Settlement>,
    /// The submitted settlements. Each task returns its channel number and its result.
    settling: TaskSet<(u16, Result<()>)>,
    /// For each queue with submitted nacks or rejects, a receiver that closes when the latest of
    /// them has completed. The next ones wait for it, so that they take effect in order.
    pending_nacks: BTreeMap<DeploymentName, oneshot::Receiver<()>>,
    deadline_timer: DeadlineTimer,
    /// The tasks of the running consumers.
    consumers: TaskSet<ConsumerExit>,
}

/// The state of an open channel.
struct Channel {
    sender: ChannelSender,
    /// The published message whose frames are still arriving, if any.
    incoming: Option<Incoming>,
    /// The number of messages published since `confirm.select`; `None` unless the channel is in
    /// confirm mode.
    published: Option<u64>,
    /// The prefetch count of each consumer that starts from now on; 0 for no limit.
    prefetch: u16,
    /// The channel's running consumers, by consumer tag.
    subscriptions: BTreeMap<ShortString, Subscription>,
    /// The queue name of the last `basic.get`, and the session through which it has leased from
    /// that queue, for reuse by the next one. The session stays open only while it has
    /// unacknowledged messages.
    fetching: Option<(String, Weak<QueueSession>)>,
    /// The queue that was declared last on the channel, which an empty queue name stands for.
    last_queue: Option<String>,
    /// The consumer tag and the queue name of the channel's direct reply-to consumer, if it has
    /// one.
    replies: Option<(ShortString, String)>,
}

/// How a client has closed its connection.
enum CloseKind {
    /// The client has sent `connection.close`, and expects `close-ok`.
    Closed,
    /// The stream has ended without `connection.close`.
    Disconnected,
}

/// Converts the failure of one of the connection's tasks to the error that closes the connection.
fn panicked(error: &TaskError) -> Error {
    Code::Internal.error(error.to_string())
}

/// Returns the channel `number`, or a connection error if that is not open. This does not open it.
fn open_channel(channels: &mut BTreeMap<u16, Channel>, number: u16) -> Result<&mut Channel> {
    let closed = || Code::BadChannel.error(format!("channel {number} is not open"));
    channels.get_mut(&number).ok_or_else(closed)
}

/// Waits until the caller's rights are revoked or its shard stops, and returns the error that then
/// closes its connection.
async fn forced(caller: Caller) -> Error {
    tokio::select! {
        fault = caller.identity().revoked() => Code::ConnectionForced.error(fault.text),
        () = caller.identity().home().stopping() => Error::moved(),
    }
}

/// Waits until the memory budget demands `memory` back, because other clients need it. Never
/// returns for `None`.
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
            settling: TaskSet::new("AMQP settlement"),
            pending_nacks: BTreeMap::new(),
            deadline_timer: DeadlineTimer::default(),
            consumers: TaskSet::new("AMQP consumer"),
        }
    }

    /// Handles frames until the connection closes, and then completes the work that the client has
    /// sent. After an error, the calling function must send `connection.close`.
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

    /// Runs the connection's loop: handles all buffered frames, submits the resulting work, and
    /// waits for more bytes or for any of that work to complete. Returns when the client closes the
    /// connection, or with a connection error.
    async fn run(&mut self, frames: &mut Frames<impl AsyncRead + Unpin>) -> Result<CloseKind> {
        let mut forced = Box::pin(forced(self.caller.clone()));
        // Only the time in which the loop waits for bytes counts, so backpressure never looks like
        // silence.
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
                    let exit = joined.map_err(|error| panicked(&error))?;
                    self.handle_consumer_exit(exit);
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

    /// Handles one frame of the channel `number`. Returns `Break` if the client closes the
    /// connection. An error of a channel is only recorded, for
    /// [`close_failed`](Self::close_failed).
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

    /// Handles a method on channel 0. Returns `Break` for `connection.close`.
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

    /// Handles a method on the channel `number`. A publish or a settlement is only buffered. Any
    /// other method runs before this returns, once all earlier messages and settlements are
    /// durable.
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

    /// Waits until all earlier messages and settlements are durable, and then runs `method` and
    /// sends its response. A channel that the broker is closing ignores all methods except those
    /// that close or open it.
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

    /// Opens the channel `number`. Fails if it is already open, or the connection has its maximum
    /// of channels.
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

    /// Removes the channels with these `numbers`: cancels their consumers, completes their buffered
    /// work, and returns their unacknowledged messages to the queues.
    async fn remove_channels(&mut self, numbers: &[u16]) {
        // Consumers are canceled first, or the settlements would free prefetch capacity for more
        // deliveries.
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

    /// Records an error of the channel `number` for [`close_failed`](Self::close_failed). Only a
    /// channel's first error is kept, unless a later one closes the whole connection.
    fn fail(&mut self, number: u16, error: Error) {
        let is_known = |(failed, known): &(u16, Error)| {
            *failed == number && (known.is_fatal || !error.is_fatal)
        };
        if !self.failures.iter().any(is_known) {
            self.failures.push((number, error));
        }
    }

    /// Closes each channel that has a recorded error. If any of those errors closes the whole
    /// connection, returns that error instead.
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
            self.settlements
                .retain(|settlement| lost.iter().all(|(failed, _)| *failed != settlement.channel));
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
