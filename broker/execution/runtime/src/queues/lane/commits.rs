//! The commits of a queue's lane, and the replies to its workers.

use std::ops::ControlFlow::{self, Break, Continue};

use logmill_model::{CommitClass, Timestamp};
use logmill_state::Commit;
use logmill_state::commit::CommitPart;
use logmill_state::delivery::AttemptResult;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::QueueLane;
use crate::lanes::pipeline::{Completion, LaneCommit};
use crate::limits::LANE_RETRY_WAIT;
use crate::queues::{Leased, LesseeKind, SettleOutcome};
use crate::rules::wait::WaitReason;

/// The replies that wait for a commit.
#[derive(Default)]
pub(crate) struct Replies {
    has_dead_letters: bool,
    /// Whether the commit is part of a joint one, whose rejection says nothing about the queue.
    is_joint: bool,
    pub(super) leased: Vec<(oneshot::Sender<Leased>, Leased)>,
    pub(super) skipped: Vec<(oneshot::Sender<u64>, u64)>,
    pub(super) answered: Vec<(oneshot::Sender<Vec<SettleOutcome>>, Vec<SettleOutcome>)>,
}

impl Replies {
    /// Moves the replies that report a change to those of a commit in flight.
    fn defer_changes(&mut self, commit: &mut Self) {
        let leased = self.leased.extract_if(.., |(_, leased)| !leased.records.is_empty());
        commit.leased.extend(leased);
        commit.skipped.append(&mut self.skipped);
        let answered =
            self.answered.extract_if(.., |(_, outcomes)| outcomes.contains(&SettleOutcome::Done));
        commit.answered.extend(answered);
    }

    /// Replies to the workers. Returns the leases that have expired or whose worker is gone.
    fn reply(self, now: Timestamp) -> Vec<Leased> {
        for (reply, outcomes) in self.answered {
            // A disconnected worker may retry, and then finds that the lease is gone.
            let _ = reply.send(outcomes);
        }
        for (reply, skipped) in self.skipped {
            let _ = reply.send(skipped);
        }
        let unsent = self.leased.into_iter().filter_map(|(reply, leased)| {
            let is_late = !leased.records.is_empty() && leased.until <= now;
            if is_late { Some(leased) } else { reply.send(leased).err() }
        });
        unsent.filter(|leased| !leased.records.is_empty()).collect()
    }

    /// Fails all replies. Workers waiting for records see their channel close.
    pub(super) fn fail(self, why: &WaitReason) {
        for (reply, outcomes) in self.answered {
            let failed = |outcome| match outcome {
                SettleOutcome::Done => SettleOutcome::Failed(why.clone()),
                other => other,
            };
            let _ = reply.send(outcomes.into_iter().map(failed).collect());
        }
    }
}

impl QueueLane {
    /// Proposes the changes since the last commit. Breaks at shutdown.
    pub(super) async fn commit(&mut self) -> ControlFlow<()> {
        self.commit_to(None).await
    }

    /// As [`commit`](Self::commit), or else sends the changes to a `joint` commit.
    pub(super) async fn commit_to(
        &mut self,
        joint: Option<oneshot::Sender<CommitPart>>,
    ) -> ControlFlow<()> {
        // A sender's leases need no commit until one is settled: a restart redelivers them anyway.
        if !std::mem::take(&mut self.must_commit)
            && self.leasing.lessee == LesseeKind::Sender
            && self.next_commit.answered.is_empty()
            && self.writes.batches() == 0
            && self.decisions.is_none()
            && !self.driver.delivery.is_commit_full()
        {
            return Continue(());
        }
        let mut next = std::mem::take(&mut self.next_commit);
        if !self.driver.delivery.has_changes() && self.writes.batches() == 0 {
            // A commit in the middle of a request has taken its changes, but not its reply.
            if let Some(newest) = self.commits.newest_mut() {
                next.defer_changes(newest);
            }
            next.reply(self.driver.db.clock.now());
            return Continue(());
        }
        let changes = self.driver.delivery.commit();
        changes.parked().for_each(|offset| self.expiries.note_parked(offset));
        let dead_letters = std::mem::take(&mut self.writes);
        let has_dead_letters = dead_letters.batches() > 0;
        let class = if has_dead_letters { CommitClass::Produce } else { CommitClass::Progress };
        let appends = dead_letters.into_appends(&self.driver.db.schedule_ids);
        let appends = appends.map(|append| self.tie_to_destination(append)).collect();
        let commit = Commit { appends, class, ..Commit::default() };
        let settles = !next.answered.is_empty();
        let is_awaited = settles || !next.leased.is_empty();
        // Not after a lease, which hides the records that are ordered behind it.
        if settles {
            self.commits.set_backlog(self.has_available());
        }
        let replies = Replies { has_dead_letters, is_joint: joint.is_some(), ..next };
        let decisions = self.decisions.take();
        let cursors = vec![(self.driver.id, changes)];
        let unrouted = std::mem::take(&mut self.unrouted);
        let contents =
            LaneCommit { commit, cursors, decisions, unrouted, joint, ..LaneCommit::default() };
        self.commits.propose(contents, replies).await.map_or(Break(()), Continue)?;
        if is_awaited {
            self.commits.report_backlog();
        }
        Continue(())
    }

    /// Commits in the middle of a step that changes many parked or leased records. Breaks at shutdown.
    pub(super) async fn commit_if_changes_fill(&mut self) -> ControlFlow<()> {
        if self.driver.delivery.is_commit_full() {
            Box::pin(self.commit()).await?;
            self.driver.charge();
        }
        Continue(())
    }

    /// Handles the outcome of the first commit in flight. Breaks at shutdown.
    pub(super) async fn next_outcome(&mut self) -> ControlFlow<()> {
        match self.commits.next().await {
            None => Continue(()),
            Some(Completion::Committed(first, _)) => {
                if first.has_dead_letters && !self.driver.status.get().is_corrupt {
                    // Its destinations accept records again.
                    self.driver.status.set_waiting(None);
                }
                let unsent = first.reply(self.driver.db.clock.now());
                unsent.into_iter().for_each(|leased| self.release(leased));
                Continue(())
            }
            Some(Completion::Rejected { rejection, first, later }) => {
                self.driver.reload();
                let next = std::mem::take(&mut self.next_commit);
                let why = WaitReason::from(self.driver.db.views.to_error(rejection));
                if first.has_dead_letters {
                    self.driver.status.report(Some(why.clone()));
                    self.undeliverable = Some((Instant::now() + LANE_RETRY_WAIT, why.clone()));
                } else if !first.is_joint {
                    self.pause_for(why.clone());
                }
                self.discard_changes();
                for replies in [first].into_iter().chain(later).chain([next]) {
                    replies.fail(&why);
                }
                Continue(())
            }
            Some(Completion::Stopped) => Break(()),
        }
    }

    /// Waits for all outcomes. Breaks at shutdown.
    pub(super) async fn outcomes(&mut self) -> ControlFlow<()> {
        while !self.commits.is_empty() {
            self.next_outcome().await?;
        }
        Continue(())
    }

    /// Releases records that reached no worker, without counting an attempt.
    pub(super) fn release(&mut self, Leased { id, records, .. }: Leased) {
        for record in records {
            self.driver.delivery.settle_leased(id, record.offset, AttemptResult::Released);
        }
    }
}
