//! Buffers the settlements of deliveries, and submits them in batches.
//!
//! To *settle* a delivery is to acknowledge, requeue or reject it. Each delivery is a lease in a
//! *session*, through which one consumer or a series of `basic.get` reads a queue.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::DeploymentName;
use logmill_service::QueueSession;
use logmill_task::TaskError;
use logmill_wire::{Disposition, LeaseId, QueuePoll};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use super::{Connection, open_channel, panicked};
use crate::consumer::{self, ChannelSender, Lease};
use crate::error::{Code, Result};
use crate::limits;

/// A client's decision about one delivery.
pub(super) struct Settlement {
    /// The number of the channel that has received the delivery.
    pub(super) channel: u16,
    lease: Lease,
    disposition: Disposition,
}

/// The settlements to submit to one session together.
struct SettleRequest {
    /// The number of the session's channel, which is closed if the request fails.
    channel: u16,
    session: Arc<QueueSession>,
    dispositions: Vec<(LeaseId, Disposition)>,
}

/// Returns the disposition for a `basic.nack` or `basic.reject` with this `requeue` flag.
pub(super) fn nack_disposition(requeue: bool) -> Disposition {
    if requeue {
        Disposition::Retry { after_ms: Some(0), reason: "requeued".to_owned() }
    } else {
        Disposition::Reject { reason: "rejected".to_owned() }
    }
}

impl Connection {
    /// Buffers `disposition` for the delivery `tag` of the channel `number`, and with `multiple`
    /// for all earlier ones too. Fails if the tag is unknown.
    pub(super) fn settle(
        &mut self,
        number: u16,
        tag: u64,
        multiple: bool,
        disposition: &Disposition,
    ) -> Result<()> {
        let channel = open_channel(&mut self.channels, number)?;
        let mut result = Ok(());
        channel.sender.unacked.send_if_modified(|unacked| {
            let was_full = !unacked.has_capacity();
            result = unacked.remove(tag, multiple, |lease| {
                self.settlements.push(Settlement {
                    channel: number,
                    lease,
                    disposition: disposition.clone(),
                });
            });
            // This wakes the consumers only if the global prefetch count has been holding them
            // back.
            was_full
        });
        result
    }

    /// Postpones the consumer timeouts of all deliveries by the time since `busy_since`, unless
    /// that is very short. The broker has not read the connection in that time, so acknowledgments
    /// may be waiting in the socket.
    pub(super) fn postpone_deadlines(&self, busy_since: Instant) {
        let now = Instant::now();
        let stall = now.duration_since(busy_since);
        if stall < limits::STALL_MIN {
            return;
        }
        for channel in self.channels.values() {
            // Consumers wait only for capacity, which does not change.
            channel.sender.unacked.send_if_modified(|unacked| {
                unacked.postpone_deadlines(stall, now);
                false
            });
        }
    }

    /// Fails the channels with a delivery that has exceeded its `x-consumer-timeout`, and schedules
    /// the next check for the others.
    pub(super) fn fail_overdue(&mut self) {
        let now = Instant::now();
        let mut overdue = Vec::new();
        for (number, channel) in &self.channels {
            let next = channel.sender.unacked.borrow().next_deadline();
            match next {
                Some((deadline, timeout)) if deadline <= now => overdue.push((*number, timeout)),
                Some((deadline, _)) => self.deadline_timer.schedule(deadline),
                None => {}
            }
        }

        for (number, timeout) in overdue {
            // The start of RabbitMQ's text, which applications search for.
            let error = Code::PreconditionFailed.error(format!(
                "delivery acknowledgement on channel {number} timed out. Timeout value used: {} ms",
                timeout.as_millis()
            ));
            tracing::warn!(%error, "an AMQP delivery has exceeded its x-consumer-timeout");
            self.fail(number, error);
        }
    }

    /// Requeues the unacknowledged messages of a closed channel, so that the client's next method
    /// finds them. If that fails, they are requeued shortly afterward, when their sessions close.
    pub(super) async fn requeue_all(&mut self, sender: &ChannelSender) {
        let mut may_requeue = !self.caller.identity().home().is_stopping();
        loop {
            let mut leases = Vec::new();
            sender
                .unacked
                .send_modify(|unacked| leases = unacked.take_oldest(QueuePoll::ANSWERS_MAX));
            if leases.is_empty() {
                return;
            }
            if !may_requeue {
                continue;
            }

            let requeued = leases.into_iter().map(|lease| Settlement {
                channel: sender.channel,
                lease,
                disposition: nack_disposition(true),
            });
            for SettleRequest { session, dispositions, .. } in by_session(requeued, |_| false) {
                // As at the end of the session: the client has not rejected these messages.
                session.abandon();
                if let Err(error) = consumer::settle(&self.caller, &session, dispositions).await {
                    tracing::debug!(%error, "failed to requeue the messages of an AMQP channel");
                    may_requeue = false;
                    break;
                }
            }
        }
    }

    /// Tells each session which of its leases are about to be settled. The buffered messages are
    /// submitted before the settlements, and this keeps them from expiring merely because the
    /// consumers still seem to be at their prefetch limit.
    pub(super) fn announce_settlements(&self) {
        for run in self.settlements.chunk_by(|a, b| Arc::ptr_eq(&a.lease.session, &b.lease.session))
        {
            let session = &run[0].lease.session;
            session.announce_settlements(run.iter().map(|settlement| settlement.lease.id));
        }
    }

    /// Submits the buffered settlements. The requests run concurrently, except that those with
    /// nacks run one at a time for each queue.
    pub(super) async fn submit_settlements(&mut self) {
        self.pending_nacks.retain(|_, last| last.try_recv() == Err(TryRecvError::Empty));
        let settlements = std::mem::take(&mut self.settlements);
        for SettleRequest { channel, session, dispositions } in by_session(settlements, is_nack) {
            if self.settling.len() >= limits::IN_FLIGHT_MAX
                && let Some(joined) = self.settling.join_next().await
            {
                self.handle_settled(joined);
            }

            let caller = self.caller.clone();
            let (done_sender, done) = oneshot::channel::<()>();
            let has_nack = dispositions.iter().any(|(_, disposition)| is_nack(disposition));
            let previous = if has_nack {
                self.pending_nacks.insert(session.queue_name().clone(), done)
            } else {
                None
            };
            self.settling.spawn(async move {
                if let Some(previous) = previous {
                    // Nothing is sent: the previous request drops its sender when it completes.
                    let _ = previous.await;
                }
                let settled = consumer::settle(&caller, &session, dispositions).await;
                drop(done_sender);
                (channel, settled)
            });
        }
    }

    /// Handles the end of a task that has submitted settlements, and records any error for its
    /// channel.
    pub(super) fn handle_settled(&mut self, joined: Result<(u16, Result<()>), TaskError>) {
        match joined {
            Ok((_, Ok(()))) => {}
            Ok((number, Err(error))) => self.fail(number, error),
            Err(error) => self.fail(0, panicked(&error)),
        }
    }
}

/// Whether a disposition requeues or dead-letters the message. Clients can observe the order of
/// those.
fn is_nack(disposition: &Disposition) -> bool {
    !matches!(disposition, Disposition::Ack)
}

/// Groups settlements into requests of one session each, ordered by their first settlement. The
/// settlements for which `is_ordered` is true keep their order within each queue.
fn by_session(
    settlements: impl IntoIterator<Item = Settlement>,
    is_ordered: fn(&Disposition) -> bool,
) -> Vec<SettleRequest> {
    let mut requests: Vec<SettleRequest> = Vec::new();
    // The index of the request that each session is filling, by the session's address.
    let mut filling: BTreeMap<usize, usize> = BTreeMap::new();
    // The index of the request with the last ordered settlement of each queue.
    let mut last_ordered: BTreeMap<DeploymentName, usize> = BTreeMap::new();
    for Settlement { channel, lease: Lease { session, id }, disposition } in settlements {
        let key = Arc::as_ptr(&session).addr();
        let queue = is_ordered(&disposition).then(|| session.queue_name().clone());
        let earliest =
            queue.as_ref().and_then(|queue| last_ordered.get(queue)).copied().unwrap_or(0);
        let open = filling.get(&key).copied().filter(|at| *at >= earliest);
        let at = open.unwrap_or_else(|| {
            requests.push(SettleRequest { channel, session, dispositions: Vec::new() });
            requests.len() - 1
        });

        if let Some(queue) = queue {
            last_ordered.insert(queue, at);
        }
        let dispositions = &mut requests[at].dispositions;
        dispositions.push((id, disposition));
        if dispositions.len() == QueuePoll::ANSWERS_MAX {
            filling.remove(&key);
        } else {
            filling.insert(key, at);
        }
    }
    requests
}
