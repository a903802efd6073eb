//! Acknowledges messages, and changes their acknowledgment deadlines. An ack ID is the ID of a
//! lease in the subscription's queue.
//!
//! An ordinary subscription ignores an ack ID that has expired. With exactly-once delivery, the
//! client gets an error for it.

use std::collections::HashMap;

use logmill_service::{Caller, Queue};
use logmill_wire::{Disposition, LeaseId, QueuePoll, SettleOutcome};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::api;
use crate::credit::Credits;
use crate::error::{Error, Result};
use crate::limits::ACK_DEADLINE_SECONDS;
use crate::names::Name;
use crate::subscriptions::Subscription;

/// With exactly-once delivery, a lease is extended before it is acknowledged, to prove that it is
/// still current. This is the duration of that extension, in milliseconds.
const ACK_LEASE_MS: u64 = 60_000;

/// The ack IDs of a request, by their outcome.
#[derive(Default)]
pub(crate) struct Settled {
    /// Whether the subscription has exactly-once delivery, so that the client expects the outcome
    /// of each ack ID.
    pub(crate) is_exactly_once: bool,
    /// The ack IDs that were acknowledged or got their new deadline.
    pub(crate) done: Vec<String>,
    /// The ack IDs whose lease has ended, or that the subscription's queue has not issued.
    pub(crate) expired: Vec<String>,
    /// The ack IDs that failed temporarily, which the client should send again.
    pub(crate) failed: Vec<String>,
    /// Why the last of the `failed` ack IDs has failed.
    reason: String,
}

impl Settled {
    /// Converts the outcomes to the status of a call. Expired ack IDs are an error only with
    /// exactly-once delivery.
    pub(crate) fn into_result(self) -> Result<()> {
        let Self { is_exactly_once, expired, failed, reason, .. } = self;
        if failed.is_empty() && (expired.is_empty() || !is_exactly_once) {
            return Ok(());
        }
        if !is_exactly_once {
            return Err(Error::new(Code::Unavailable, reason));
        }

        // The details tell the client which IDs to send again.
        let expired =
            expired.into_iter().map(|id| (id, "PERMANENT_FAILURE_INVALID_ACK_ID".to_owned()));
        let failed = failed.into_iter().map(|id| (id, "TRANSIENT_FAILURE_UNAVAILABLE".to_owned()));
        let outcomes: HashMap<_, _> = expired.chain(failed).collect();
        let details = ErrorDetails::with_error_info(
            "EXACTLY_ONCE_ACKID_FAILURE",
            "pubsub.googleapis.com",
            outcomes,
        );
        let text = "Some acknowledgement ids in the request were invalid or failed.";
        Err(Error(Status::with_error_details(Code::InvalidArgument, text, details)))
    }
}

/// Converts a new acknowledgment deadline in `seconds` to the change of a lease. 0 is a negative
/// acknowledgment, which makes the message be delivered again. Fails outside of 0 to 600.
pub(crate) fn to_disposition(seconds: i32) -> Result<Disposition> {
    match seconds {
        0 => Ok(Disposition::Retry {
            after_ms: None,
            reason: "the subscriber sent a nack".to_owned(),
        }),
        1.. if seconds <= *ACK_DEADLINE_SECONDS.end() => {
            Ok(Disposition::Extend { lease_ms: u64::from(seconds.unsigned_abs()) * 1000 })
        }
        _ => Err(Error::invalid(format!(
            "a deadline must be between 0 and 600 seconds, got {seconds}"
        ))),
    }
}

/// Handles `Acknowledge`.
pub(crate) async fn acknowledge(
    caller: &Caller,
    credits: &Credits,
    request: api::AcknowledgeRequest,
) -> Result<()> {
    let settlements = request.ack_ids.into_iter().map(|id| (id, Disposition::Ack));
    let name = Name::subscription(&request.subscription)?;
    settle(caller, credits, &name, settlements).await?.into_result()
}

/// Handles `ModifyAckDeadline`.
pub(crate) async fn modify_deadline(
    caller: &Caller,
    credits: &Credits,
    request: api::ModifyAckDeadlineRequest,
) -> Result<()> {
    let disposition = to_disposition(request.ack_deadline_seconds)?;
    let settlements = request.ack_ids.into_iter().map(|id| (id, disposition.clone()));
    let name = Name::subscription(&request.subscription)?;
    settle(caller, credits, &name, settlements).await?.into_result()
}

/// Applies each disposition in `settlements` to its ack ID in the subscription `name`, and updates
/// the flow control of the streams that have delivered those messages. Returns once the changes are
/// durable.
pub(crate) async fn settle(
    caller: &Caller,
    credits: &Credits,
    name: &Name,
    settlements: impl Iterator<Item = (String, Disposition)>,
) -> Result<Settled> {
    let (subscription, queue) = Subscription::open_queue(caller, name).await?;
    let is_exactly_once = subscription.settings.enable_exactly_once_delivery;
    let mut settled = Settled { is_exactly_once, ..Settled::default() };

    let mut leases = Vec::new();
    for (id, disposition) in settlements {
        match id.parse::<LeaseId>() {
            // Only the queue's own leases may free credit.
            Ok(lease) if queue.has_issued(&lease) => leases.push((lease, disposition)),
            Ok(_) => settled.expired.push(id),
            Err(_) => {
                return Err(Error::invalid(format!(
                    "You have passed an invalid ack ID (ack_id={id:.100})."
                )));
            }
        }
    }

    for settlements in leases.chunks(QueuePoll::ANSWERS_MAX) {
        let outcomes = settle_leases(&queue, settlements, is_exactly_once).await?;
        let now = caller.identity().home().now();
        for ((lease, disposition), outcome) in settlements.iter().zip(outcomes) {
            match outcome {
                SettleOutcome::Failed(reason) => {
                    settled.failed.push(lease.to_string());
                    settled.reason = reason;
                }
                SettleOutcome::LeaseLost => {
                    settled.expired.push(lease.to_string());
                    credits.update(lease, None);
                }
                SettleOutcome::Done => {
                    settled.done.push(lease.to_string());
                    let deadline = match disposition {
                        Disposition::Extend { lease_ms } => Some(now.plus_ms(*lease_ms)),
                        _ => None,
                    };
                    credits.update(lease, deadline);
                }
            }
        }
    }
    Ok(settled)
}

/// Settles leases in `queue`, and returns the outcome of each, in order.
///
/// A queue also accepts a late acknowledgment, although another worker may have the message by
/// then. So for exactly-once delivery, this first extends each lease, which proves that it is the
/// current one.
async fn settle_leases(
    queue: &Queue,
    settlements: &[(LeaseId, Disposition)],
    is_exactly_once: bool,
) -> Result<Vec<SettleOutcome>> {
    if !is_exactly_once
        || !settlements.iter().all(|(_, disposition)| *disposition == Disposition::Ack)
    {
        return Ok(Box::pin(queue.settle(settlements.to_vec())).await?);
    }

    let extended = settlements
        .iter()
        .map(|(lease, _)| (*lease, Disposition::Extend { lease_ms: ACK_LEASE_MS }));
    let mut outcomes = Box::pin(queue.settle(extended.collect())).await?;
    let current =
        settlements.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == SettleOutcome::Done);
    let current = Vec::from_iter(current.map(|(answer, _)| answer.clone()));

    let acked = Box::pin(queue.settle(current)).await?;
    for (outcome, acked) in
        outcomes.iter_mut().filter(|outcome| **outcome == SettleOutcome::Done).zip(acked)
    {
        *outcome = acked;
    }
    Ok(outcomes)
}
