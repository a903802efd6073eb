//! Redrives dead letters. Each record is parked again at its source offset, so it precedes all
//! later unsettled records with the same key.
//!
//! Marking a dead letter and parking its record are one commit, conditional on the lane's cursor
//! and the end of `_letters`. A dead letter is thus redriven once, and never marked without being
//! handled.

use logmill_model::{CommitClass, LaneId};
use logmill_state::Commit;
use logmill_state::database::Database;
use logmill_state::delivery::{Delivery, RedriveCandidate, RedriveOutcome};
use logmill_state::views::keyed_state::StateChanges;
use logmill_wire::DeadLetterStatus;
use tokio::sync::oneshot;

use super::pipeline::append_cursor;
use super::{Lane, Next};
use crate::Error;

/// A request to a running lane.
#[derive(Debug)]
pub(crate) struct Redrive {
    candidates: Vec<RedriveCandidate>,
    reply: oneshot::Sender<Result<Vec<RedriveOutcome>, Error>>,
}

impl Redrive {
    /// Creates a request and its reply receiver, which fails if the lane stops first.
    pub(crate) fn new(
        candidates: Vec<RedriveCandidate>,
    ) -> (Self, oneshot::Receiver<Result<Vec<RedriveOutcome>, Error>>) {
        let (reply, replied) = oneshot::channel();
        (Self { candidates, reply }, replied)
    }

    /// Returns the dead letters and the sender for their outcomes.
    pub(crate) fn into_parts(
        self,
    ) -> (Vec<RedriveCandidate>, oneshot::Sender<Result<Vec<RedriveOutcome>, Error>>) {
        (self.candidates, self.reply)
    }
}

/// Redrives dead letters of a lane, in the order of their records, and returns the outcome of each. After an
/// error, nothing has changed but `delivery`.
pub(crate) async fn redrive(
    db: &Database,
    lane: LaneId,
    delivery: &mut Delivery,
    candidates: &[RedriveCandidate],
) -> Result<Vec<RedriveOutcome>, Error> {
    let (outcomes, marking) = {
        let dead_letters = db.views.dead_letters();
        let is_open = |position| dead_letters.status(position) == DeadLetterStatus::Open;
        let outcomes = delivery.redrive(candidates, is_open);
        let accepted = candidates.iter().zip(&outcomes);
        let accepted = accepted.filter(|(_, outcome)| **outcome == RedriveOutcome::Accepted);
        let accepted: Vec<_> = accepted.map(|(candidate, _)| candidate.position).collect();
        if accepted.is_empty() {
            return Ok(outcomes);
        }
        (outcomes, dead_letters.mark(accepted, DeadLetterStatus::Redriven)?)
    };
    let changes = delivery.commit();
    let commit = Commit {
        appends: [append_cursor(lane, &changes)].into_iter().chain(marking.appends).collect(),
        preconditions: vec![changes.precondition(lane), marking.precondition],
        class: CommitClass::Produce,
    };
    db.commit(commit).await?;
    Ok(outcomes)
}

impl Lane {
    /// Drops pending requests; the callers may retry.
    pub(super) fn reject_redrives(&mut self) {
        while self.redrives.try_recv().is_ok() {}
    }

    /// Redrives dead letters between two runs.
    pub(super) async fn accept_redrive(&mut self, request: Redrive) -> Next {
        let Redrive { candidates, reply } = request;
        if reply.is_closed() {
            return Next::Continue;
        }
        let outcomes = redrive(&self.db, self.id, &mut self.delivery, &candidates).await;
        let next = match &outcomes {
            Ok(_) => {
                let revision = self.delivery.cursor().revision;
                self.store.state.apply(StateChanges::new(), revision);
                Next::Continue
            }
            Err(Error::Unknown | Error::ShuttingDown) => Next::End,
            Err(_) => {
                self.load();
                Next::Continue
            }
        };
        // A caller that has disconnected learns the outcome when it retries.
        let _ = reply.send(outcomes);
        next
    }
}
