//! Acknowledges messages, and changes their deadlines.
//!
//! An ordinary subscription ignores an ack ID that has expired. With exactly-once delivery, the client learns of it.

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

/// How long a lease lasts between the check that it is current and its acknowledgment, in milliseconds.
const ACK_LEASE_MS: u64 = 60_000;

/// The ack IDs of a request, by their outcome.
#[derive(Default)]
pub(crate) struct Settled {
    pub(crate) is_exactly_once: bool,
    pub(crate) done: Vec<String>,
    pub(crate) expired: Vec<String>,
    /// The client should send these again.
    pub(crate) failed: Vec<String>,
    reason: String,
}

impl Settled {
    pub(crate) fn into_result(self) -> Result<()> {
        let Self { is_exactly_once, expired, failed, reason, .. } = self;
        let (code, text) = match (failed.is_empty(), is_exactly_once && !expired.is_empty()) {
            (true, false) => return Ok(()),
            (false, _) if !is_exactly_once => return Err(Error::new(Code::Unavailable, reason)),
            // The details tell the client which IDs to send again.
            _ => (
                Code::InvalidArgument,
                "Some acknowledgement ids in the request were invalid or failed.",
            ),
        };
        let expired =
            expired.into_iter().map(|id| (id, "PERMANENT_FAILURE_INVALID_ACK_ID".to_owned()));
        let failed = failed.into_iter().map(|id| (id, "TRANSIENT_FAILURE_UNAVAILABLE".to_owned()));
        let outcomes: HashMap<_, _> = expired.chain(failed).collect();
        let details = ErrorDetails::with_error_info(
            "EXACTLY_ONCE_ACKID_FAILURE",
            "pubsub.googleapis.com",
            outcomes,
        );
        Err(Error(Status::with_error_details(code, text, details)))
    }
}

/// What a deadline in seconds does to a lease.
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

pub(crate) async fn acknowledge(
    caller: &Caller,
    credits: &Credits,
    request: api::AcknowledgeRequest,
) -> Result<()> {
    let answers = request.ack_ids.into_iter().map(|id| (id, Disposition::Ack));
    settle(caller, credits, &Name::subscription(&request.subscription)?, answers)
        .await?
        .into_result()
}

pub(crate) async fn modify_deadline(
    caller: &Caller,
    credits: &Credits,
    request: api::ModifyAckDeadlineRequest,
) -> Result<()> {
    let disposition = to_disposition(request.ack_deadline_seconds)?;
    let answers = request.ack_ids.into_iter().map(|id| (id, disposition.clone()));
    settle(caller, credits, &Name::subscription(&request.subscription)?, answers)
        .await?
        .into_result()
}

/// Returns once the changes are durable.
pub(crate) async fn settle(
    caller: &Caller,
    credits: &Credits,
    name: &Name,
    answers: impl Iterator<Item = (String, Disposition)>,
) -> Result<Settled> {
    let (subscription, queue) = Subscription::open_queue(caller, name).await?;
    let is_exactly_once = subscription.settings.enable_exactly_once_delivery;
    let mut settled = Settled { is_exactly_once, ..Settled::default() };
    let mut leases = Vec::new();
    for (id, disposition) in answers {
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
    for answers in leases.chunks(QueuePoll::ANSWERS_MAX) {
        let outcomes = settle_leases(&queue, answers, is_exactly_once).await?;
        let now = caller.identity().home().now();
        for ((lease, disposition), outcome) in answers.iter().zip(outcomes) {
            let (ids, until) = match (outcome, disposition) {
                (SettleOutcome::Failed(reason), _) => {
                    settled.failed.push(lease.to_string());
                    settled.reason = reason;
                    continue;
                }
                (SettleOutcome::LeaseLost, _) => (&mut settled.expired, None),
                (SettleOutcome::Done, Disposition::Extend { lease_ms }) => {
                    (&mut settled.done, Some(now.plus_ms(*lease_ms)))
                }
                (SettleOutcome::Done, _) => (&mut settled.done, None),
            };
            ids.push(lease.to_string());
            credits.update(lease, until);
        }
    }
    Ok(settled)
}

/// A queue also accepts a late acknowledgment, although another worker may have the record by then. For exactly-once
/// delivery, extending the lease first proves that it is the current one.
async fn settle_leases(
    queue: &Queue,
    answers: &[(LeaseId, Disposition)],
    is_exactly_once: bool,
) -> Result<Vec<SettleOutcome>> {
    if !is_exactly_once || !answers.iter().all(|(_, disposition)| *disposition == Disposition::Ack)
    {
        return Ok(Box::pin(queue.settle(answers.to_vec())).await?);
    }
    let extended =
        answers.iter().map(|(lease, _)| (*lease, Disposition::Extend { lease_ms: ACK_LEASE_MS }));
    let mut outcomes = Box::pin(queue.settle(extended.collect())).await?;
    let current =
        answers.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == SettleOutcome::Done);
    let current = Vec::from_iter(current.map(|(answer, _)| answer.clone()));
    let acked = Box::pin(queue.settle(current)).await?;
    for (outcome, acked) in
        outcomes.iter_mut().filter(|outcome| **outcome == SettleOutcome::Done).zip(acked)
    {
        *outcome = acked;
    }
    Ok(outcomes)
}
