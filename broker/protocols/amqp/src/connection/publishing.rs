//! Assembles published messages from their frames, produces them in batches, and confirms or
//! returns them.
//!
//! A *batch* is all messages that have arrived together. Its messages are divided into *groups*,
//! each of which is one commit to one *address*: an exchange, or one queue behind the default
//! exchange. An address is *direct* if its messages reach exactly one topic.
//!
//! Batches are confirmed in publishing order, after each of their messages has an [`Outcome`]. So a
//! confirm with `multiple` covers only messages that are durable, or for which a `basic.nack` was
//! already sent.
//!
//! Two rules keep the order of messages in each queue:
//!
//! - [`Batch::push`] adds a message to an earlier group only if it then overtakes no message with
//!   which it may share a queue. Both are then direct, so a binding or router that is created while
//!   they wait does not change that.
//! - The service rejects a commit only when it is submitted, never while it is in flight. A
//!   rejected commit is retried or bisected before the next one is submitted, so no later message
//!   overtakes it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::Pin;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic, connection};
use bytes::Bytes;
use futures_util::StreamExt as _;
use logmill_model::limits::VALUE_BYTES_MAX;
use logmill_model::{BatchBuilder, Record, TopicName};
use logmill_service::{Batches, ErrorCode, Fault, MemoryPermit, Stored, Storing, WriteOrder};
use tokio::time::{Instant, sleep};

use super::{Connection, open_channel};
use crate::error::{Code, Error, Result};
use crate::frame;
use crate::limits;
use crate::message::{self, Message, Publisher};
use crate::short_string::short;
use crate::topology::Destination;

/// The class ID and method ID of `basic.publish`.
pub(super) const PUBLISH: (u16, u16) = (60, 40);
/// The reply code of a `basic.return` for a mandatory message that no queue has received.
const NO_ROUTE: u16 = 312;
/// The estimated memory of a buffered message in addition to its encoded size, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 256;

/// A message whose frames are arriving.
pub(super) struct Incoming {
    publish: basic::Publish,
    /// The announced size of the body in bytes, and the encoded properties. `None` until the
    /// content header has arrived.
    header: Option<(usize, Bytes)>,
    /// The part of the body that has arrived.
    body: Vec<u8>,
}

impl Incoming {
    /// The size of the properties and of the body that have arrived so far, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.header.as_ref().map_or(0, |(_, properties)| properties.len()) + self.body.len()
    }
}

/// The messages that have arrived together, from any channels.
#[derive(Default)]
pub(super) struct Batch {
    messages: Vec<Publication>,
    /// The commits to make, in order.
    groups: Vec<Group>,
    /// The distinct addresses of the messages, so that each is resolved and authorized once per
    /// batch.
    addresses: Vec<Address>,
    /// The estimated memory of all records, in bytes.
    bytes: usize,
}

/// Where messages are published to: an exchange, or one queue behind the default exchange.
struct Address {
    /// The name of the exchange, which is empty for the default one.
    exchange: String,
    /// For the default exchange, the routing key, which names a queue. Empty for any other
    /// exchange.
    queue: String,
    /// The topic to produce to; `None` if messages to this address are unroutable.
    destination: Option<Destination>,
    /// The only topic that messages to this address reach; `None` for a named exchange, or if they
    /// may reach others too. It is determined after all messages of the batch have arrived, since
    /// the socket is not read while they are buffered.
    sole_topic: Option<TopicName>,
}

/// What is needed to confirm or return one published message.
struct Publication {
    channel: u16,
    /// The publish sequence number, if the channel is in confirm mode.
    tag: Option<u64>,
    /// A copy of the message for `basic.return`; `None` unless it is mandatory.
    returnable: Option<Record>,
    /// Whether the message was rejected for its size. As in RabbitMQ, that closes its channel even
    /// in confirm mode.
    is_too_large: bool,
    outcome: Outcome,
}

/// What has become of a published message.
enum Outcome {
    /// At least one topic has stored the message.
    Stored,
    /// No queue has received the message. Each message starts with this outcome.
    Unroutable,
    /// A full queue has rejected the message. As in RabbitMQ, only a `basic.nack` reports that.
    Overflowed,
    /// The message's commit has failed with this error.
    Rejected(Error),
}

impl Outcome {
    /// Updates a message's outcome with the result for one of its addresses. `stored` is the result
    /// of that address's commit, in which the message was record number `index`. A failure for any
    /// address takes precedence.
    fn add(&mut self, stored: &Stored, index: usize) {
        match self {
            Self::Stored | Self::Unroutable if stored.has_overflowed(index) => {
                *self = Self::Overflowed
            }
            Self::Unroutable if !stored.is_unrouted(index) => *self = Self::Stored,
            _ => {}
        }
    }
}

/// The records of a batch that go to one address in one commit.
struct Group {
    /// The index of the group's address in [`Batch::addresses`].
    address: usize,
    destination: Destination,
    /// Whether the group's address is direct, so that its records reach exactly one topic.
    is_direct: bool,
    records: Vec<Record>,
    /// For each record, the index of its message in [`Batch::messages`].
    messages: Vec<usize>,
}

/// A future that completes when all commits of a submitted batch have.
pub(super) type PendingBatch = Pin<Box<dyn Future<Output = CompletedBatch> + Send>>;

/// A batch whose commits have completed, and whose messages can now be confirmed.
pub(super) struct CompletedBatch {
    messages: Vec<Publication>,
    /// Each submitted group, with the result of its commit.
    results: Vec<(Group, Result<Stored, Fault>)>,
    _memory: MemoryPermit,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Whether the batch should be submitted without waiting for more messages.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= limits::BUFFERED_BYTES_MAX
            || self.addresses.len() >= limits::BUFFERED_DESTINATIONS_MAX
            || self.groups.len() >= limits::BUFFERED_DESTINATIONS_MAX
    }

    /// Adds the `record` of the batch's message number `index` to the latest group for its
    /// `address`. Starts a new group instead if there is none, or if the message would overtake one
    /// with which it may share a queue. For an unroutable address, only counts the record's size.
    fn push(&mut self, address: usize, record: Record, index: usize) {
        self.bytes += BatchBuilder::encoded_bytes(&record) + MESSAGE_OVERHEAD_BYTES;
        let Some(destination) = &self.addresses[address].destination else { return };

        // A message may overtake only those with which it cannot share a queue.
        let sole_topic = |address: usize| self.addresses[address].sole_topic.as_ref();
        let may_overtake = |other: usize| {
            sole_topic(address).zip(sole_topic(other)).is_some_and(|(own, other)| own != other)
        };
        let nearest = self.groups.iter_mut().rev().find(|group| !may_overtake(group.address));
        match nearest.filter(|group| group.address == address) {
            Some(group) => {
                group.records.push(record);
                group.messages.push(index);
            }
            None => {
                let destination = destination.clone();
                let is_direct = sole_topic(address).is_some();
                let records = vec![record];
                let messages = vec![index];
                self.groups.push(Group { address, destination, is_direct, records, messages });
            }
        }
    }
}

impl Group {
    /// Submits the records in `part` as one commit, and returns the future of its result.
    async fn submit(&self, part: Range<usize>) -> Result<Storing, Fault> {
        let mut batches = Batches::new(&self.records[part], None, self.destination.partitions)?;
        batches.skip_full_queues();
        if self.is_direct {
            batches.set_direct();
        }
        self.destination.writer.write(batches, WriteOrder::Strict).await
    }

    /// Commits the records in `part`, and waits until they are durable.
    async fn store(&self, part: Range<usize>) -> Result<Stored, Fault> {
        self.submit(part).await?.await
    }
}

/// What to do after a commit of published messages has failed.
#[derive(Debug, PartialEq, Eq)]
enum Recovery {
    /// Treat the messages as unroutable, since their destination was deleted in the meantime.
    Unroutable,
    /// Send `connection.blocked`, and retry until the commit succeeds.
    Block,
    /// Retry after a delay, until the time limit for retries has passed.
    Retry,
    /// Commit each half separately, to find the messages that cause the error.
    Split,
    /// Report the error to the client.
    Reject,
}

/// Returns the delay before another attempt at a commit that has `waited` so far. It grows, since
/// each attempt encodes the messages again, and thousands of connections may be blocked.
fn retry_delay(waited: Duration) -> Duration {
    (waited / 2).clamp(limits::RETRY_INTERVAL, limits::RETRY_INTERVAL_MAX)
}

/// Decides what to do after a commit of this many `messages` has failed with `fault`. `can_nack` is
/// whether all of them are in confirm mode, and `is_overdue` is whether the time for retries has
/// run out.
fn choose_recovery(fault: &Fault, messages: usize, can_nack: bool, is_overdue: bool) -> Recovery {
    match fault.code {
        _ if !fault.no_side_effects || Code::from_fault(fault) == Code::ConnectionForced => {
            Recovery::Reject
        }
        ErrorCode::UnknownTopic | ErrorCode::UnknownDeployment | ErrorCode::TopicReplaced => {
            Recovery::Unroutable
        }
        ErrorCode::DiskFull => Recovery::Block,
        ErrorCode::TopicFull if messages > 1 => Recovery::Split,
        ErrorCode::TopicFull if !can_nack => Recovery::Block,
        ErrorCode::TopicFull => Recovery::Reject,
        _ if fault.retryable && !is_overdue => Recovery::Retry,
        _ if messages > 1 => Recovery::Split,
        _ => Recovery::Reject,
    }
}

impl Connection {
    /// Handles `basic.publish`. The message's content follows in further frames.
    pub(super) fn begin_publish(&mut self, number: u16, publish: basic::Publish) -> Result<()> {
        if publish.immediate {
            // Clients compare this text with RabbitMQ's.
            return Err(Code::NotImplemented.error("immediate=true"));
        }
        let incoming = Incoming { publish, header: None, body: Vec::new() };
        open_channel(&mut self.channels, number)?.incoming = Some(incoming);
        Ok(())
    }

    /// Handles the content header of the message that is arriving on the channel `number`.
    pub(super) fn receive_header(
        &mut self,
        number: u16,
        body_bytes: u64,
        properties: &[u8],
    ) -> Result<()> {
        let incoming = open_channel(&mut self.channels, number)?.incoming.as_mut();
        let Some(incoming) = incoming.filter(|incoming| incoming.header.is_none()) else {
            return Err(Code::UnexpectedFrame.error("a content header follows no basic.publish"));
        };
        message::check_size(body_bytes)?;
        // Copied, so that the message does not keep the read buffer alive.
        incoming.header = Some((body_bytes as usize, Bytes::copy_from_slice(properties)));
        self.incomplete_bytes += properties.len();
        self.receive_body(number, &[])
    }

    /// Appends `bytes` to the body of the message that is arriving on the channel `number`. Buffers
    /// the message once it is complete.
    pub(super) fn receive_body(&mut self, number: u16, bytes: &[u8]) -> Result<()> {
        let channel = open_channel(&mut self.channels, number)?;
        let Some(Incoming { header: Some((size, _)), body, .. }) = &mut channel.incoming else {
            return Err(Code::UnexpectedFrame.error("a content body follows no content header"));
        };
        if body.len() + bytes.len() > *size {
            return Err(Code::BadFrame.error("a body is longer than its header announced"));
        }

        body.extend_from_slice(bytes);
        self.incomplete_bytes += bytes.len();
        if body.len() < *size {
            return Ok(());
        }

        let Some(incoming) = channel.incoming.take() else { return Ok(()) };
        self.incomplete_bytes -= incoming.bytes();
        self.buffer(number, incoming)
    }

    /// Checks a complete message, and adds it to the batch.
    fn buffer(&mut self, number: u16, incoming: Incoming) -> Result<()> {
        let Incoming { publish, header, body } = incoming;
        let exchange = publish.exchange.as_str();
        let routing_key = publish.routing_key.as_str();
        let channel = open_channel(&mut self.channels, number)?;
        let publisher = Publisher {
            user: &self.negotiated.user,
            reply_queue: channel.replies.as_ref().map(|(_, queue)| queue.as_str()),
            now: self.caller.identity().home().now(),
        };
        let properties = header.map(|(_, properties)| properties).unwrap_or_default();
        let message = Message { exchange, routing_key, properties, body: body.into() };
        let record = message.into_record(&publisher)?;

        channel.published = channel.published.map(|count| count + 1);
        let publication = Publication {
            channel: number,
            tag: channel.published,
            returnable: publish.mandatory.then(|| record.clone()),
            is_too_large: false,
            outcome: Outcome::Unroutable,
        };

        let queue = if exchange.is_empty() { routing_key } else { "" };
        let address = self.address(exchange, queue)?;
        // Behind the default exchange, each key in `CC` or `BCC` names another queue. Any other
        // exchange finds the queues of all keys with its bindings.
        let mut further = BTreeSet::new();
        if exchange.is_empty() {
            for key in message::further_keys(&record) {
                if let Ok(queue) = str::from_utf8(key) {
                    further.insert(self.address(exchange, queue)?);
                }
            }
        }
        further.remove(&address);
        if !further.is_empty() {
            let bytes = (further.len() + 1) * BatchBuilder::encoded_bytes(&record);
            if bytes > VALUE_BYTES_MAX {
                return Err(Code::PreconditionFailed.error(format!(
                    "the copies for CC and BCC have {bytes} bytes, more than {VALUE_BYTES_MAX}; publish to a named exchange"
                )));
            }
        }

        let index = self.batch.messages.len();
        self.batch.messages.push(publication);
        for address in further {
            self.batch.push(address, record.clone(), index);
        }
        self.batch.push(address, record, index);
        Ok(())
    }

    /// Returns the index of an [`Address`] in the batch, and first resolves and adds it if it is
    /// new. Fails if the exchange is missing or the client may not publish there.
    fn address(&mut self, exchange: &str, queue: &str) -> Result<usize> {
        let addresses = &mut self.batch.addresses;
        let known =
            addresses.iter().position(|known| known.exchange == exchange && known.queue == queue);
        if let Some(known) = known {
            return Ok(known);
        }

        let destination = self.host.destination(exchange, queue)?;
        let sole_topic = match &destination {
            Some(destination) if exchange.is_empty() => destination.writer.sole_destination(),
            _ => None,
        };
        addresses.push(Address {
            exchange: exchange.to_owned(),
            queue: queue.to_owned(),
            destination,
            sole_topic,
        });
        Ok(addresses.len() - 1)
    }

    /// Adjusts the memory that is reserved for the messages whose frames are still arriving, and
    /// waits for it if necessary. Fails if they exceed the connection's limit.
    pub(super) async fn charge_incomplete(&mut self) -> Result<()> {
        let bytes = self.incomplete_bytes;
        if bytes > limits::INCOMPLETE_BYTES_MAX {
            return Err(Code::OutOfResources.error("too many messages are incomplete at once"));
        }
        let held = self.incomplete_memory.take();
        if bytes == 0 {
            return Ok(());
        }

        let mut memory = held.unwrap_or_else(|| self.caller.identity().requests().permit());
        memory.shrink(bytes);
        // Declaring one more byte as missing lets the budget evict the permit.
        if !memory.try_grow(bytes, 1) {
            // The connection's own batches may hold the memory.
            self.confirm_pending().await;
            memory.grow(bytes, 1).await;
        }
        self.incomplete_memory = Some(memory);
        Ok(())
    }

    /// Submits the buffered messages, which fixes their order in the log. A [`PendingBatch`] then
    /// waits until they are durable.
    pub(super) async fn produce(&mut self) {
        let Batch { mut messages, groups, bytes, .. } = std::mem::take(&mut self.batch);
        // This permit may hold the budget's only reserve, for which the batch would wait forever.
        self.incomplete_memory = None;
        if self.pending_batches.len() >= limits::IN_FLIGHT_MAX
            && let Some(completed) = self.pending_batches.next().await
        {
            self.confirm_batch(completed).await;
        }

        // Twice the size, because the records are kept besides their encoding in case the commit
        // must be retried.
        let mut memory = self.caller.identity().requests().permit();
        if !memory.try_grow(2 * bytes, 0) {
            self.confirm_pending().await;
            memory.grow(2 * bytes, 0).await;
        }

        let mut storing = Vec::with_capacity(groups.len());
        for group in groups {
            match group.submit(0..group.records.len()).await {
                Ok(durable) => storing.push((group, durable)),
                Err(fault) => {
                    // Earlier batches are confirmed first, since this may block for long.
                    self.confirm_pending().await;
                    self.resolve(&group, Err(fault), &mut messages).await;
                    self.fail_unconfirmed(&messages);
                }
            }
        }

        self.pending_batches.push_back(Box::pin(async move {
            let mut results = Vec::with_capacity(storing.len());
            for (group, durable) in storing {
                results.push((group, durable.await));
            }
            CompletedBatch { messages, results, _memory: memory }
        }));
    }

    /// Waits for all submitted batches, and confirms each in order.
    pub(super) async fn confirm_pending(&mut self) {
        while let Some(completed) = self.pending_batches.next().await {
            self.confirm_batch(completed).await;
        }
    }

    /// Sends the confirms and returns for a completed batch.
    pub(super) async fn confirm_batch(&mut self, mut completed: CompletedBatch) {
        for (group, result) in std::mem::take(&mut completed.results) {
            Box::pin(self.resolve(&group, result, &mut completed.messages)).await;
        }
        self.verify_unroutable(&mut completed.messages).await;
        self.fail_unconfirmed(&completed.messages);

        let mut out = Vec::new();
        let is_acked = |message: &Publication| {
            matches!(message.outcome, Outcome::Stored | Outcome::Unroutable)
        };
        // One confirm with `multiple` covers consecutive messages that have the same channel and
        // the same kind of outcome.
        for run in
            completed.messages.chunk_by(|a, b| a.channel == b.channel && is_acked(a) == is_acked(b))
        {
            let Some(last) = run.last() else { continue };
            let Some(channel) = self.channels.get(&last.channel) else { continue };
            let unroutable =
                run.iter().filter(|message| matches!(message.outcome, Outcome::Unroutable));
            for record in unroutable.filter_map(|message| message.returnable.as_ref()) {
                channel.sender.put_message(&mut out, record, None, |exchange, routing_key| {
                    let reply_code = NO_ROUTE;
                    let reply_text = short("NO_ROUTE");
                    let returned = basic::Return { reply_code, reply_text, exchange, routing_key };
                    basic::AMQPMethod::Return(returned)
                });
            }

            let Some(delivery_tag) = last.tag else { continue };
            let multiple = run.len() > 1;
            let confirm = if is_acked(last) {
                basic::AMQPMethod::Ack(basic::Ack { delivery_tag, multiple })
            } else {
                basic::AMQPMethod::Nack(basic::Nack { delivery_tag, multiple, requeue: false })
            };
            frame::put_method(&mut out, last.channel, AMQPClass::Basic(confirm));
        }
        self.send_buffer.push(out, None);
    }

    /// Rejects the unroutable `messages` unless this broker still owns the shard. A commit would
    /// fail on a former owner, but these messages may have made none, and the new owner may have
    /// their queue.
    async fn verify_unroutable(&mut self, messages: &mut [Publication]) {
        let is_unroutable = |message: &Publication| matches!(message.outcome, Outcome::Unroutable);
        if !messages.iter().any(is_unroutable) {
            return;
        }
        let Err(error) = Box::pin(self.host.confirm_ownership()).await else { return };
        for message in messages {
            if is_unroutable(message) {
                message.outcome = Outcome::Rejected(error.clone());
            }
        }
    }

    /// Records a channel error for each rejected message that a `basic.nack` cannot report: if its
    /// channel is not in confirm mode, if it is too large, or if its error closes the connection.
    fn fail_unconfirmed(&mut self, messages: &[Publication]) {
        for message in messages {
            if let Outcome::Rejected(error) = &message.outcome
                && (message.tag.is_none() || message.is_too_large || error.is_fatal)
            {
                self.fail(message.channel, error.clone().caused_by(PUBLISH));
            }
        }
    }

    /// Sets the outcomes of a group's `messages` from the `result` of its commit. If the commit
    /// failed without side effects, this may retry or bisect it, in order. The connection is not
    /// read in the meantime.
    async fn resolve(
        &mut self,
        group: &Group,
        result: Result<Stored, Fault>,
        messages: &mut [Publication],
    ) {
        let began = Instant::now();
        let deadline = began + limits::RETRY_TIMEOUT;
        // A stack of the ranges of records that have no outcome yet, with the earliest on top.
        let all = 0..group.records.len();
        let mut parts = vec![all];
        let mut first_result = Some(result);
        let mut is_blocked = false;
        while let Some(part) = parts.pop() {
            let members = &group.messages[part.clone()];
            let result = match first_result.take() {
                Some(result) => result,
                None => Box::pin(group.store(part.clone())).await,
            };
            let fault = match result {
                Ok(stored) => {
                    for (index, at) in members.iter().enumerate() {
                        messages[*at].outcome.add(&stored, index);
                    }
                    continue;
                }
                Err(fault) => fault,
            };

            let can_nack = members.iter().all(|at| messages[*at].tag.is_some());
            let may_wait =
                !self.send_buffer.is_closed() && !self.caller.identity().home().is_stopping();
            match choose_recovery(&fault, members.len(), can_nack, Instant::now() >= deadline) {
                // Every message starts with this outcome.
                Recovery::Unroutable => {}
                Recovery::Split => {
                    let middle = part.start.midpoint(part.end);
                    parts.extend([middle..part.end, part.start..middle]);
                }
                recovery @ (Recovery::Block | Recovery::Retry) if may_wait => {
                    if recovery == Recovery::Block && !is_blocked {
                        is_blocked = true;
                        let blocked = connection::Blocked { reason: short(&fault.text) };
                        self.notify_blocking(connection::AMQPMethod::Blocked(blocked));
                    }
                    tokio::select! {
                        () = sleep(retry_delay(began.elapsed())) => {}
                        () = self.caller.identity().home().stopping() => {}
                    }
                    parts.push(part);
                }
                Recovery::Block | Recovery::Retry | Recovery::Reject => {
                    let is_too_large = fault.code == ErrorCode::RecordTooLarge;
                    let error = Error::from(fault);
                    tracing::debug!(%error, messages = members.len(), "rejected AMQP messages");
                    for at in members {
                        messages[*at].outcome = Outcome::Rejected(error.clone());
                        messages[*at].is_too_large = is_too_large;
                    }
                }
            }
        }
        if is_blocked {
            self.notify_blocking(connection::AMQPMethod::Unblocked(connection::Unblocked {}));
        }
    }

    /// Sends `connection.blocked` or `connection.unblocked`, if the client accepts those methods.
    fn notify_blocking(&self, blocking: connection::AMQPMethod) {
        if self.negotiated.accepts_blocked {
            self.send_buffer.method(0, AMQPClass::Connection(blocking));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_commit_is_retried_bisected_or_rejected() {
        for (code, messages, can_nack, is_overdue, expected) in [
            (ErrorCode::DiskFull, 2, true, true, Recovery::Block),
            (ErrorCode::TopicFull, 1, false, true, Recovery::Block),
            (ErrorCode::TopicFull, 1, true, false, Recovery::Reject),
            // A queue may have room for some of them.
            (ErrorCode::TopicFull, 2, false, false, Recovery::Split),
            (ErrorCode::RouterNotReady, 2, false, false, Recovery::Retry),
            (ErrorCode::RouterNotReady, 1, false, true, Recovery::Reject),
            (ErrorCode::RouterRejected, 2, true, false, Recovery::Split),
            (ErrorCode::RouterRejected, 1, true, false, Recovery::Reject),
            (ErrorCode::UnknownTopic, 2, true, false, Recovery::Unroutable),
            (ErrorCode::UnknownDeployment, 2, true, false, Recovery::Unroutable),
            (ErrorCode::ShuttingDown, 2, true, false, Recovery::Reject),
            // Another attempt could store the messages twice.
            (ErrorCode::Unknown, 2, true, false, Recovery::Reject),
        ] {
            let recovery = choose_recovery(&Fault::new(code, ""), messages, can_nack, is_overdue);
            assert_eq!(recovery, expected, "{code:?}");
        }
    }
}
