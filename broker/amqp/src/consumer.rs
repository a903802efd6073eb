//! Delivers the records of a session, and settles their leases.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, basic};
use amq_protocol::types::ShortString;
use logmill_model::{BatchBuilder, Record};
use logmill_service::{Caller, Credit, MemoryPermit, QueueSession, QueuedRecord};
use logmill_wire::{Disposition, ErrorCode, LeaseId, QueuePoll, SettleOutcome};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::error::{Code, Error, Result};
use crate::ledger::Ledger;
use crate::message::render;
use crate::outbox::Outbox;
use crate::{frame, limits};

/// An unacknowledged delivery. It keeps its session open, also after its consumer is canceled.
pub(crate) struct Lease {
    pub(crate) session: Arc<QueueSession>,
    pub(crate) id: LeaseId,
}

/// The way to the client of one channel.
#[derive(Clone)]
pub(crate) struct Outlet {
    pub(crate) channel: u16,
    pub(crate) ledger: watch::Sender<Ledger<Lease>>,
    pub(crate) outbox: Outbox,
    pub(crate) frame_bytes_max: usize,
    pub(crate) caller: Caller,
}

impl Outlet {
    /// Waits for the memory that these records take until they are sent.
    async fn charge(&self, records: &[(LeaseId, QueuedRecord)]) -> (usize, MemoryPermit) {
        let bytes: usize =
            records.iter().map(|(_, queued)| BatchBuilder::encoded_bytes(&queued.record)).sum();
        let mut permit = self.caller.peer().responses.permit();
        permit.grow(bytes, 0).await;
        (bytes, permit)
    }

    /// Responds to `basic.get` with a record.
    pub(crate) async fn send_fetched(
        &self,
        session: Arc<QueueSession>,
        fetched: &(LeaseId, QueuedRecord),
        no_ack: bool,
        is_quorum: bool,
        message_count: u32,
    ) -> Result<()> {
        let (id, queued) = fetched;
        let (bytes, permit) = self.charge(std::slice::from_ref(fetched)).await;
        self.ledger.send_modify(|ledger| {
            let lease = Lease { session: Arc::clone(&session), id: *id };
            let delivery_tag = if no_ack { ledger.next_tag() } else { ledger.add(lease, false) };
            let mut out = Vec::with_capacity(bytes);
            // RabbitMQ 3.10 sends the count with a first `basic.get` too.
            let count = is_quorum.then_some(queued.attempt.saturating_sub(1));
            self.put(&mut out, &queued.record, count, |exchange, routing_key| {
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
            self.outbox.push(out, Some(permit));
        });
        let answers = if no_ack { vec![(*id, Disposition::Ack)] } else { Vec::new() };
        settle(&self.caller, &session, answers).await
    }

    /// Appends the frames of a message. `method` gets its exchange and routing key.
    pub(crate) fn put(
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

/// What a connection tells a running consumer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Control {
    /// Its own limit of unacknowledged deliveries; 0 for none.
    pub(crate) prefetch: u16,
    pub(crate) is_canceled: bool,
}

/// A running consumer.
pub(crate) struct Consumer {
    pub(crate) tag: ShortString,
    pub(crate) no_ack: bool,
    pub(crate) is_quorum: bool,
    pub(crate) session: Arc<QueueSession>,
    pub(crate) outlet: Outlet,
    /// Its sender sees from the closing of this receiver that nothing more is delivered.
    pub(crate) control: watch::Receiver<Control>,
}

impl Consumer {
    /// Delivers records until it is canceled or its queue is deleted.
    pub(crate) async fn run(&mut self) -> Result<()> {
        loop {
            let Control { prefetch, is_canceled } = *self.control.borrow_and_update();
            if is_canceled {
                return Ok(());
            }
            let (outlet, session, no_ack) = (&self.outlet, &self.session, self.no_ack);
            let receive = async {
                outlet.outbox.room_for_deliveries().await;
                let mut records = u32::MAX;
                if !no_ack {
                    // The outlet keeps the channel open.
                    let _ = outlet.ledger.subscribe().wait_for(Ledger::has_room).await;
                    let both = [prefetch, outlet.ledger.borrow().prefetch];
                    records =
                        both.into_iter().filter(|max| *max > 0).min().map_or(records, u32::from);
                }
                let credit = Credit { records, bytes: limits::UNACKED_BYTES_MAX };
                session.receive(credit, QueuePoll::WAIT_MS_MAX).await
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
                Err(fault) if fault.retryable && Code::of(&fault) != Code::ConnectionForced => {
                    sleep(limits::REFUSAL_INTERVAL).await;
                }
                Err(fault) => return Err(fault.into()),
            }
        }
    }

    async fn deliver(&self, records: &[(LeaseId, QueuedRecord)]) -> Result<()> {
        let Self { tag, no_ack, is_quorum, session, outlet, .. } = self;
        let (bytes, permit) = outlet.charge(records).await;
        let is_connected = !outlet.outbox.is_closed();
        let mut answers = Vec::new();
        // The frames are added under the ledger's lock, so that a channel's tags arrive in order.
        outlet.ledger.send_modify(|ledger| {
            let mut out = Vec::with_capacity(bytes + 64 * records.len());
            for (id, queued) in records {
                let delivery_tag = if is_connected && *no_ack {
                    answers.push((*id, Disposition::Ack));
                    ledger.next_tag()
                } else if is_connected && ledger.has_room() {
                    ledger.add(Lease { session: Arc::clone(session), id: *id }, true)
                } else {
                    // Another consumer has used the global prefetch, or the client has left.
                    answers.push((*id, Disposition::Release));
                    continue;
                };
                let count = (*is_quorum && queued.attempt > 1).then(|| queued.attempt - 1);
                outlet.put(&mut out, &queued.record, count, |exchange, routing_key| {
                    basic::AMQPMethod::Deliver(basic::Deliver {
                        consumer_tag: tag.clone(),
                        delivery_tag,
                        redelivered: queued.attempt > 1,
                        exchange,
                        routing_key,
                    })
                });
            }
            outlet.outbox.push(out, Some(permit));
        });
        settle(&outlet.caller, session, answers).await
    }
}

/// Settles up to 1,000 leases durably. AMQP has no response that could report a failure, so one that may
/// pass is waited out. The leases of a deleted queue count as settled.
pub(crate) async fn settle(
    caller: &Caller,
    session: &QueueSession,
    mut answers: Vec<(LeaseId, Disposition)>,
) -> Result<()> {
    let deadline = Instant::now() + limits::REFUSAL_WAIT;
    while !answers.is_empty() {
        let outcomes = match Box::pin(session.settle(answers.clone())).await {
            Err(fault) if fault.code == ErrorCode::UnknownDeployment => return Ok(()),
            outcomes => outcomes?,
        };
        let mut reason = None;
        let mut outcomes = outcomes.into_iter();
        answers.retain(|_| {
            let Some(SettleOutcome::Failed(why)) = outcomes.next() else { return false };
            reason = Some(why);
            true
        });
        if let Some(reason) = reason {
            if Instant::now() >= deadline || caller.home().is_stopping() {
                let text = format!("cannot settle a delivery: {reason}");
                return Err(Code::PreconditionFailed.error(text));
            }
            sleep(limits::REFUSAL_INTERVAL).await;
        }
    }
    Ok(())
}
