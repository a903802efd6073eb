//! Redrives dead letters. Each record is parked again at its source offset, so it precedes all
//! later unsettled records with the same key.
//!
//! Changing a dead letter's status and parking its record are one commit, conditional on the lane's
//! cursor and the end of `_letters`. A dead letter is thus redriven once, and never counts as
//! redriven without being handled. The same commit purges the dead letters that are superseded.

use logmill_model::{CommitClass, LaneId};
use logmill_state::Commit;
use logmill_state::database::Database;
use logmill_state::delivery::{Delivery, RedriveCandidate, RedriveOutcome};
use logmill_wire::DeadLetterStatus;
use tokio::sync::{mpsc, oneshot};

use super::pipeline::append_cursors;
use crate::Error;

/// A request to a running lane to redrive some of its dead letters.
#[derive(Debug)]
pub struct Redrive {
    pub(super) candidates: Vec<RedriveCandidate>,
    pub(super) reply: oneshot::Sender<Result<Vec<RedriveOutcome>, Error>>,
}

impl Redrive {
    /// Creates a request and its reply receiver, which fails if the lane stops first.
    pub fn new(
        candidates: Vec<RedriveCandidate>,
    ) -> (Self, oneshot::Receiver<Result<Vec<RedriveOutcome>, Error>>) {
        let (reply, replied) = oneshot::channel();
        (Self { candidates, reply }, replied)
    }
}

/// The pending redrive requests of a lane.
pub(crate) struct RedriveInbox {
    requests: mpsc::Receiver<Redrive>,
    /// A request that was received but not yet taken.
    next: Option<Redrive>,
}

impl RedriveInbox {
    pub(super) fn new(requests: mpsc::Receiver<Redrive>) -> Self {
        Self { requests, next: None }
    }

    pub(super) fn has_request(&mut self) -> bool {
        self.next = self.next.take().or_else(|| self.requests.try_recv().ok());
        self.next.is_some()
    }

    /// Waits until there is a request. Cancel safe.
    pub(super) async fn ready(&mut self) {
        if self.next.is_none() {
            let Some(request) = self.requests.recv().await else {
                return std::future::pending().await;
            };
            self.next = Some(request);
        }
    }

    /// Takes the request that was received, unless its caller has disconnected.
    pub(super) fn take(&mut self) -> Option<Redrive> {
        self.next.take().filter(|request| !request.reply.is_closed())
    }

    /// Drops pending requests; the callers may retry.
    pub(super) fn reject_pending(&mut self) {
        while self.has_request() {
            self.next = None;
        }
    }

    /// Rejects pending and future requests, so that callers do not wait for a reply.
    pub(super) fn close(&mut self) {
        self.requests.close();
        self.reject_pending();
    }
}

/// Redrives dead letters of a lane in one commit, in the order of their records, and returns the
/// outcome of each.
///
/// # Errors
/// Fails if the commit does. Only `delivery` has changed then, and must be reloaded.
pub async fn redrive(
    db: &Database,
    lane: LaneId,
    delivery: &mut Delivery,
    candidates: &[RedriveCandidate],
) -> Result<Vec<RedriveOutcome>, Error> {
    let (outcomes, status_change) = {
        let dead_letters = db.views.dead_letters();
        let is_open = |position| dead_letters.status(position) == DeadLetterStatus::Open;
        let outcomes = delivery.redrive(candidates, is_open, db.entry_time());
        let statuses =
            candidates.iter().zip(&outcomes).filter_map(|(candidate, outcome)| match outcome {
                RedriveOutcome::Accepted => Some((candidate.position, DeadLetterStatus::Redriven)),
                RedriveOutcome::Superseded => Some((candidate.position, DeadLetterStatus::Purged)),
                _ => None,
            });
        let statuses: Vec<_> = statuses.collect();
        if statuses.is_empty() {
            return Ok(outcomes);
        }
        (outcomes, dead_letters.change_statuses(statuses)?)
    };
    let changes = delivery.commit();
    let commit = Commit {
        preconditions: vec![changes.precondition(lane), status_change.precondition],
        appends: append_cursors(&[(lane, changes)]).chain(status_change.appends).collect(),
        class: CommitClass::Produce,
    };
    db.committer.commit(commit).await?;
    Ok(outcomes)
}
