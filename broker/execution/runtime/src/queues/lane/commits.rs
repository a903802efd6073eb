//! Commits the changes of a [`QueueLane`], and replies to its workers once a commit is durable or
//! rejected.
//!
//! Methods that return [`ControlFlow`] break when the broker shuts down.

use std::ops::ControlFlow::{self, Break, Continue};

use logmill_model::CommitClass;
use logmill_state::Commit;
use logmill_state::commit::CommitPart;
use logmill_state::delivery::AttemptResult;
use tokio::sync::oneshot;

use super::QueueLane;
use super::failures::DeadLetters;
use super::replies::Replies;
use crate::lanes::pipeline::{Completion, LaneCommit};
use crate::queues::{Leased, LesseeKind};
use crate::rules::wait::WaitReason;

/// The data that a queue's lane needs to handle the outcome of a commit that it has proposed.
pub(super) struct InFlightCommit {
    replies: Replies,
    has_dead_letters: bool,
    /// Whether the commit is part of a joint commit, whose rejection does not indicate a problem
    /// with the queue.
    is_joint: bool,
}

impl QueueLane {
    /// Proposes the changes since the last commit, without waiting until they are durable.
    pub(super) async fn commit(&mut self) -> ControlFlow<()> {
        self.commit_to(None).await
    }

    /// Proposes the changes since the last commit. If `joint` is set, sends them there instead, as
    /// a part of a commit that several writers share.
    pub(super) async fn commit_to(
        &mut self,
        joint: Option<oneshot::Sender<CommitPart>>,
    ) -> ControlFlow<()> {
        let has_skipped = self.reader.take_has_skipped();
        let must_commit = std::mem::take(&mut self.must_commit) || has_skipped;
        let has_dead_letters = self.failures.has_writes();
        // The HTTP sender's leases need no commit until one is settled: a restart redelivers their
        // records anyway.
        if !must_commit
            && self.leasing.lessee == LesseeKind::Sender
            && self.replies.settled.is_empty()
            && !has_dead_letters
            && !self.attempts.has_decisions()
            && !self.driver.delivery.is_commit_full()
        {
            return Continue(());
        }

        let mut replies = std::mem::take(&mut self.replies);
        if !self.driver.delivery.has_changes() && !has_dead_letters {
            // A commit in the middle of a request has taken its changes, but not its reply.
            if let Some(newest) = self.commits.newest_mut() {
                replies.defer_changes(&mut newest.replies);
            }
            replies.send(self.driver.db.clock.now());
            return Continue(());
        }

        let changes = self.driver.delivery.commit();
        changes.parked().for_each(|offset| self.expiry.index.note_parked(offset));
        let DeadLetters { appends, unrouted } = self.failures.take_dead_letters(&self.driver.db);
        let class = if has_dead_letters { CommitClass::Produce } else { CommitClass::Progress };

        let settles = !replies.settled.is_empty();
        let is_awaited = settles || !replies.leased.is_empty();
        // Not after a lease, which hides the records that are ordered behind it.
        if settles {
            self.commits.set_backlog(self.order.has_available(&self.driver));
        }

        let in_flight = InFlightCommit { replies, has_dead_letters, is_joint: joint.is_some() };
        let contents = LaneCommit {
            commit: Commit { appends, class, ..Commit::default() },
            cursors: vec![(self.driver.id, changes)],
            decisions: self.attempts.take_decisions(),
            unrouted,
            joint,
            ..LaneCommit::default()
        };
        if self.commits.propose(contents, in_flight).await.is_err() {
            return Break(());
        }
        if is_awaited {
            self.commits.report_backlog();
        }
        Continue(())
    }

    /// Commits in the middle of a request if the changes of parked and leased records fill a
    /// commit.
    pub(super) async fn commit_if_changes_fill(&mut self) -> ControlFlow<()> {
        if self.driver.delivery.is_commit_full() {
            Box::pin(self.commit()).await?;
            self.driver.charge();
        }
        Continue(())
    }

    /// Commits in the middle of a request if the dead letters fill a commit.
    pub(super) async fn commit_if_dead_letters_fill(&mut self) {
        if self.failures.fills_commit(self.commits.fan_out()) {
            // At shutdown, the lane stops after this step.
            let _ = self.commit().await;
        }
    }

    /// Waits for the oldest commit in flight, if there is one, and sends its replies. If the commit
    /// was rejected, reloads the durable state and fails the replies of all later changes as well.
    pub(super) async fn finish_commit(&mut self) -> ControlFlow<()> {
        match self.commits.next().await {
            None => {}
            Some(Completion::Committed(commit, _)) => {
                if commit.has_dead_letters && !self.driver.status.get().is_corrupt {
                    // The destinations of dead letters accept records again.
                    self.driver.status.set_waiting(None);
                }
                for unsent in commit.replies.send(self.driver.db.clock.now()) {
                    self.release(unsent);
                }
            }
            Some(Completion::Rejected { rejection, first, later }) => {
                self.driver.reload();
                let why = WaitReason::from(self.driver.db.views.to_error(rejection));
                if first.has_dead_letters {
                    self.failures.block(&self.driver, why.clone());
                } else if !first.is_joint {
                    self.reader.pause.begin(&self.driver.status, why.clone());
                }
                self.discard_changes();

                first.replies.fail(&why);
                for commit in later {
                    commit.replies.fail(&why);
                }
                std::mem::take(&mut self.replies).fail(&why);
            }
            Some(Completion::Stopped) => return Break(()),
        }
        Continue(())
    }

    /// Waits for all commits in flight, and sends their replies.
    pub(super) async fn finish_commits(&mut self) -> ControlFlow<()> {
        while !self.commits.is_empty() {
            self.finish_commit().await?;
        }
        Continue(())
    }

    /// Returns the records of a lease that reached no worker to the queue, without counting an
    /// attempt.
    pub(super) fn release(&mut self, Leased { id, records, .. }: Leased) {
        for record in records {
            self.driver.delivery.settle_leased(id, record.offset, AttemptResult::Released);
        }
    }
}
