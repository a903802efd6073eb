//! Delivers the records of a queue to an AMQP client, and settles their leases.
//!
//! A consumer reads its queue through a *session*, which leases records to it. The session's
//! *credit* is how many unsettled leases it may hold.

use std::sync::Arc;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic};
use amq_protocol::types::ShortString;
use logmill_model::{BatchBuilder, Record};
use logmill_service::{Caller, Credit, MemoryPermit, QueueSession, QueuedRecord};
use logmill_wire::{Disposition, ErrorCode, LeaseId, QueuePoll, SettleOutcome};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::error::{Code, Error, Result};
use crate::message::render;
use crate::send_buffer::SendBuffer;
use crate::unacked::UnackedDeliveries;
use crate::{frame, limits};

/// The lease of an unacknowledged delivery. It keeps its session open, even after the consumer is
/// canceled.
#[derive(Clone)]
pub(crate) struct Lease {
    pub(crate) session: Arc<QueueSession>,
    pub(crate) id: LeaseId,
}

/// Wakes a connection no later than the earliest deadline of its deliveries. Settlements do not
/// change it, so it may expire when nothing is overdue.
#[derive(Clone, Default)]
pub(crate) struct DeadlineTimer(watch::Sender<Option<Instant>>);

impl DeadlineTimer {
    /// Makes the timer expire at `deadline`, unless it already expires earlier.
    pub(crate) fn schedule(&self, deadline: Instant) {
        self.0.send_if_modified(|earliest| {
            let is_earlier = earliest.is_none_or(|earliest| deadline < earliest);
            if is_earlier {
                *earliest = Some(deadline);
            }
            is_earlier
        });
    }

    /// Waits until the timer expires, and clears it. This is cancellation safe.
    pub(crate) async fn expired(&self) {
        let mut changes = self.0.subscribe();
        loop {
            let earliest = *changes.borrow_and_update();
            let Some(deadline) = earliest else {
                // This cannot fail, because `self` is a sender of the watch channel.
                let _ = changes.changed().await;
                continue;
            };
            if timeout_at(deadline, changes.changed()).await.is_err() {
                self.0.send_replace(None);
                return;
            }
        }
    }
}

/// How the messages of a consumer or a `basic.get` are delivered.
#[derive(Clone, Copy)]
pub(crate) struct DeliveryOptions {
    /// Whether the broker acknowledges each message itself, once it is in the send buffer.
    pub(crate) no_ack: bool,
    /// Whether the queue was declared as a quorum queue, whose redeliveries have the header
    /// `x-delivery-count`.
    pub(crate) is_quorum: bool,
    /// How long each delivery may stay unacknowledged; `None` is no limit.
    pub(crate) timeout: Option<Duration>,
}

/// Sends the deliveries of one channel, and tracks those that are not acknowledged.
#[derive(Clone)]
pub(crate) struct ChannelSender {
    pub(crate) channel: u16,
    /// The channel's unacknowledged deliveries. Consumers watch it for room under the global
    /// prefetch count.
    pub(crate) unacked: watch::Sender<UnackedDeliveries<Lease>>,
    pub(crate) deadline_timer: DeadlineTimer,
    pub(crate) send_buffer: SendBuffer,
    pub(crate) frame_bytes_max: usize,
    pub(crate) caller: Caller,
}

impl ChannelSender {
    /// Returns the credit for a consumer of this channel: the lower of its own `prefetch` count and
    /// the channel's global one, where 0 is no limit. With `no_ack`, neither applies.
    pub(crate) fn credit(&self, prefetch: u16, no_ack: bool) -> Credit {
        if no_ack {
            return Credit { records: u32::MAX };
        }
        let both = [prefetch, self.unacked.borrow().prefetch];
        let limit = both.into_iter().filter(|max| *max > 0).min();
        Credit { records: limit.map_or(u32::MAX, u32::from) }
    }

    /// Waits for the memory that `records` occupy until they are sent. Returns their size in bytes,
    /// and the permit.
    async fn reserve_memory(&self, records: &[(LeaseId, QueuedRecord)]) -> (usize, MemoryPermit) {
        let bytes: usize =
            records.iter().map(|(_, queued)| BatchBuilder::encoded_bytes(&queued.record)).sum();
        let mut permit = self.caller.identity().peer().responses.permit();
        permit.grow(bytes, 0).await;
        (bytes, permit)
    }

    /// Adds `lease` to the channel's `unacked` deliveries, and returns its delivery tag.
    /// `is_counted` is whether it counts toward the global prefetch count. With a `timeout`, also
    /// schedules the check of its deadline.
    fn track(
        &self,
        unacked: &mut UnackedDeliveries<Lease>,
        lease: Lease,
        is_counted: bool,
        timeout: Option<Duration>,
    ) -> u64 {
        let tag = unacked.add(lease, is_counted);
        if let Some(timeout) = timeout {
            let deadline = Instant::now() + timeout;
            unacked.set_deadline(tag, deadline, timeout);
            self.deadline_timer.schedule(deadline);
        }
        tag
    }

    /// Responds to `basic.get` with the `fetched` record. `message_count` is the number of messages
    /// that remain in the queue.
    pub(crate) async fn send_fetched(
        &self,
        session: Arc<QueueSession>,
        fetched: &(LeaseId, QueuedRecord),
        options: DeliveryOptions,
        message_count: u32,
    ) -> Result<()> {
        let DeliveryOptions { no_ack, is_quorum, timeout } = options;
        let (id, queued) = fetched;
        let (bytes, permit) = self.reserve_memory(std::slice::from_ref(fetched)).await;
        self.unacked.send_modify(|unacked| {
            let lease = Lease { session: Arc::clone(&session), id: *id };
            let delivery_tag = if no_ack {
                unacked.next_tag()
            } else {
                self.track(unacked, lease, false, timeout)
            };
            let mut out = Vec::with_capacity(bytes);
            // RabbitMQ 3.10 sends the count with a first `basic.get` too.
            let count = is_quorum.then_some(queued.attempt.saturating_sub(1));
            self.put_message(&mut out, &queued.record, count, |exchange, routing_key| {
                let redelivered = queued.attempt > 1;
                let ok = basic::GetOk {
                    delivery_tag,
                    redelivered,
                    exchange,
                    routing_key,
                    message_count,
                };
                basic::AMQPMethod::GetOk(ok)
            });
            self.send_buffer.push(out, Some(permit));
        });

        let dispositions = if no_ack { vec![(*id, Disposition::Ack)] } else { Vec::new() };
        settle(&self.caller, &session, dispositions).await
    }

    /// Renders `record` as a message, and appends its frames to `out`. `method` builds the first
    /// frame from the message's exchange and routing key. `delivery_count` is the value of the
    /// header `x-delivery-count`, if the message should have one.
    pub(crate) fn put_message(
        &self,
        out: &mut Vec<u8>,
        record: &Record,
        delivery_count: Option<u32>,
        method: impl FnOnce(ShortString, ShortString) -> basic::AMQPMethod,
    ) {
        let message = render(record, delivery_count);
        let method = AMQPClass::Basic(method(message.exchange, message.routing_key));
        frame::put_method(out, self.channel, method);
        frame::put_content(
            out,
            self.channel,
            &message.properties,
            message.body,
            self.frame_bytes_max,
        );
    }
}

/// The settings through which a connection controls a running consumer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Control {
    /// The consumer's own limit of unacknowledged deliveries; 0 for none.
    pub(crate) prefetch: u16,
    pub(crate) is_canceled: bool,
}

/// A running consumer.
pub(crate) struct Consumer {
    pub(crate) tag: ShortString,
    pub(crate) options: DeliveryOptions,
    pub(crate) session: Arc<QueueSession>,
    pub(crate) sender: ChannelSender,
    /// Dropping this receiver signals to the connection that the consumer has stopped delivering.
    pub(crate) control: watch::Receiver<Control>,
}

impl Consumer {
    /// Delivers records until the consumer is canceled or its queue is deleted.
    pub(crate) async fn run(&mut self) -> Result<()> {
        loop {
            let Control { prefetch, is_canceled } = *self.control.borrow_and_update();
            if is_canceled {
                return Ok(());
            }

            let sender = &self.sender;
            let session = &self.session;
            let no_ack = self.options.no_ack;
            let receive = async {
                let writable = || sender.send_buffer.wait_for_delivery_capacity();
                if timeout(limits::UNSENT_DELIVERY_WAIT, writable()).await.is_err() {
                    session.set_credit(Credit::default());
                    writable().await;
                }
                if !no_ack && !sender.unacked.borrow().has_capacity() {
                    // The channel's global prefetch count is used up. The consumer keeps only the
                    // credit that its own acknowledgments will free.
                    let credit = sender.credit(prefetch, no_ack);
                    let held = u32::try_from(session.unsettled_count()).unwrap_or(u32::MAX);
                    session.set_credit(Credit { records: credit.records.min(held) });
                    // This cannot fail, because `sender` keeps the watch channel open.
                    let _ =
                        sender.unacked.subscribe().wait_for(UnackedDeliveries::has_capacity).await;
                }
                session.receive(sender.credit(prefetch, no_ack), QueuePoll::WAIT_MS_MAX).await
            };

            let received = tokio::select! {
                biased;
                changed = self.control.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => return Ok(()),
                },
                received = receive => received,
                deleted = session.deleted() => return deleted.map_err(Error::from),
            };

            match received {
                Ok(polled) if polled.records.is_empty() => {}
                Ok(polled) => self.deliver(&polled.records).await?,
                Err(fault) if fault.code == ErrorCode::UnknownDeployment => return Ok(()),
                Err(fault)
                    if fault.retryable && Code::from_fault(&fault) != Code::ConnectionForced =>
                {
                    sleep(limits::RETRY_INTERVAL).await;
                }
                Err(fault) => return Err(fault.into()),
            }
        }
    }

    /// Adds a `basic.deliver` for each of the leased `records` to the send buffer. Releases those
    /// that cannot be delivered after all.
    async fn deliver(&self, records: &[(LeaseId, QueuedRecord)]) -> Result<()> {
        let Self { tag, options, session, sender, .. } = self;
        let DeliveryOptions { no_ack, is_quorum, timeout } = options;
        let (bytes, permit) = sender.reserve_memory(records).await;
        let is_connected = !sender.send_buffer.is_closed();
        let mut dispositions = Vec::new();

        // The frames are added while `unacked` is locked, so that a channel's tags arrive in order.
        sender.unacked.send_modify(|unacked| {
            let mut out = Vec::with_capacity(bytes + 64 * records.len());
            for (id, queued) in records {
                let delivery_tag = if is_connected && *no_ack {
                    dispositions.push((*id, Disposition::Ack));
                    unacked.next_tag()
                } else if is_connected && unacked.has_capacity() {
                    let lease = Lease { session: Arc::clone(session), id: *id };
                    sender.track(unacked, lease, true, *timeout)
                } else {
                    // Another consumer has used the global prefetch, or the client has left.
                    dispositions.push((*id, Disposition::Release));
                    continue;
                };

                let count = (*is_quorum && queued.attempt > 1).then(|| queued.attempt - 1);
                sender.put_message(&mut out, &queued.record, count, |exchange, routing_key| {
                    basic::AMQPMethod::Deliver(basic::Deliver {
                        consumer_tag: tag.clone(),
                        delivery_tag,
                        redelivered: queued.attempt > 1,
                        exchange,
                        routing_key,
                    })
                });
            }
            sender.send_buffer.push(out, Some(permit));
        });
        settle(&sender.caller, session, dispositions).await
    }
}

/// Settles up to 1,000 leases durably. AMQP has no response that could report a failure, so failed
/// settlements are retried for [`RETRY_TIMEOUT`](limits::RETRY_TIMEOUT). The leases of a deleted
/// queue count as settled.
pub(crate) async fn settle(
    caller: &Caller,
    session: &QueueSession,
    mut dispositions: Vec<(LeaseId, Disposition)>,
) -> Result<()> {
    let deadline = Instant::now() + limits::RETRY_TIMEOUT;
    while !dispositions.is_empty() {
        let outcomes = match Box::pin(session.settle(dispositions.clone())).await {
            Err(fault) if fault.code == ErrorCode::UnknownDeployment => return Ok(()),
            outcomes => outcomes?,
        };

        let mut reason = None;
        let mut outcomes = outcomes.into_iter();
        dispositions.retain(|_| {
            let Some(SettleOutcome::Failed(error)) = outcomes.next() else { return false };
            reason = Some(error);
            true
        });
        if let Some(reason) = reason {
            if Instant::now() >= deadline || caller.identity().home().is_stopping() {
                let text = format!("cannot settle a delivery: {reason}");
                return Err(Code::PreconditionFailed.error(text));
            }
            sleep(limits::RETRY_INTERVAL).await;
        }
    }
    Ok(())
}
