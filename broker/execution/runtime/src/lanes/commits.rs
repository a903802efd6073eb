//! Builds and proposes a lane's commits, and processes their outcomes.
//!
//! To overlap disk and module time, later runs start while up to `COMMITS_AHEAD_MAX` commits are in
//! flight. A run's result stays *unsent* until the next run has started, because building its
//! commit also takes time.
//!
//! Each commit is conditional on the cursor that the previous one leaves, so if one is rejected,
//! none of the later ones take effect. This relies on three invariants: the sequencer validates a
//! lane's commits in proposal order; a lane waiting to propose is not interrupted; and anything
//! else that moves a cursor starts a new generation. While a commit is pending, a lane only handles
//! records: it does not stop, halt or wait for anything else.

use std::ops::ControlFlow::{Break, Continue};

use logmill_model::{CommitClass, FailureReason, LaneId, PartitionId, RecordBatch, TopicId};
use logmill_state::delivery::DeliveryChanges;
use logmill_state::internal::StateRecord;
use logmill_state::{Append, Commit, Committed, Precondition, Rejection};
use logmill_wasm::Failure;
use metrics::{counter, histogram};

use super::blocker::Blocker;
use super::run::RunResult;
use super::store::WriteSet;
use super::{Flow, Interrupt, Lane};
use crate::lanes::claims::HeldKeys;
use crate::lanes::pipeline::{Completion, LaneCommit};
use crate::limits::SHARED_RUN_TIME_MAX;
use crate::modules::pool::Urgency;
use crate::rules::wait::is_permanent;

pub(crate) struct InFlightCommit {
    class: CommitClass,
    /// The index of its first append to `_state`, and the number of records there.
    state_at: Option<(usize, u64)>,
    result: RunResult,
    revision: u64,
}

impl Lane {
    /// Whether any run's result is not durable yet.
    pub(super) fn has_pending_commits(&self) -> bool {
        self.unsent.is_some() || !self.commits.is_empty()
    }

    /// Commits the result of a run and the changes of the `Delivery`. Waits for the outcome, unless the next
    /// run may start before it.
    pub(super) async fn commit(&mut self, mut result: RunResult) -> Flow {
        self.send_commit().await?;
        let may_run_ahead = self.may_run_ahead(&result);
        let blocker = result.blocker.take();
        self.store.ahead.push(&result.write_set.state, result.write_set.state_bytes);
        // The first cursor is in every commit: its revision orders them.
        let changed = self.drivers.iter_mut().enumerate();
        let changed =
            changed.filter(|(input, driver)| *input == 0 || driver.delivery.has_changes());
        let cursors = changed.map(|(_, driver)| (driver.id, driver.delivery.commit())).collect();
        let has_more = self.has_available();
        let was_long = result.times.run >= SHARED_RUN_TIME_MAX;
        self.urgency = if has_more && was_long { Urgency::Backlog } else { Urgency::Live };
        self.unsent = Some((result, cursors));
        self.commits.set_backlog(has_more);
        if !may_run_ahead {
            self.finish_commits().await?;
        } else if !(self.has_next_run() && self.commits.has_room()) {
            self.send_commit().await?;
        }
        match blocker {
            Some(Blocker::Claim(wait)) => Break(Interrupt::WaitForClaim(wait)),
            _ => Continue(()),
        }
    }

    /// Whether any `Delivery` has changes to commit.
    pub(super) fn has_changes(&self) -> bool {
        self.drivers.iter().any(|driver| driver.delivery.has_changes())
    }

    /// Whether the next run may start before this result is durable. That run sees what this one
    /// settled, parked, claimed and stored. In any unusual state, such as a failing module, the
    /// lane does not pipeline.
    fn may_run_ahead(&self, result: &RunResult) -> bool {
        (result.records > 0 || !result.write_set.state.is_empty())
            && result.blocker.is_none()
            // The retry of a timer reads its record.
            && !result.has_failed_timers
            && !result.frees_claims
            && result.failures.after(self.context.breaker.length()) == 0
            && self.records_max == self.context.run_records
            && self.poison.is_empty()
    }

    /// Builds and proposes the unsent commit. Breaks if it or an earlier one was rejected.
    pub(super) async fn send_commit(&mut self) -> Flow {
        let Some((mut result, cursors)) = self.unsent.take() else { return Continue(()) };
        while !self.commits.has_room() {
            self.commits.report_backlog();
            self.next_outcome().await?;
        }
        let revision = cursors[0].1.after.revision;
        let contents = self.build(&mut result, cursors);
        let Commit { appends, class, .. } = &contents.commit;
        let first = |topic| appends.iter().position(|append| append.partition.topic == topic);
        let logged = result.write_set.state.logged().count();
        let payload = InFlightCommit {
            class: *class,
            state_at: first(TopicId::STATE).map(|index| (index, logged as u64)),
            result,
            revision,
        };
        match self.commits.propose(contents, payload).await {
            Ok(()) => Continue(()),
            Err(_) => Break(Interrupt::Shutdown),
        }
    }

    fn build(&self, result: &mut RunResult, cursors: Vec<(LaneId, DeliveryChanges)>) -> LaneCommit {
        let outputs = std::mem::take(&mut result.outputs);
        let has_writes = outputs.batches() > 0 || !result.write_set.state.is_empty();
        let class = if has_writes { CommitClass::Produce } else { CommitClass::Progress };
        let mut commit = Commit { class, ..Commit::default() };
        commit.appends.extend(outputs.into_appends(&self.db.schedule_ids));
        commit.appends.extend(self.append_write_set(&result.write_set));
        let (home, changes) = &cursors[0];
        let timers = appends(Some(home.source), std::mem::take(&mut result.timers).finish());
        if !timers.is_empty() {
            // The run has given the timers their offsets.
            let end = changes.before.next;
            commit.preconditions.push(Precondition::EndOffset { partition: home.source, end });
        }
        LaneCommit {
            commit,
            timers,
            cursors,
            decisions: result.decisions.take(),
            unrouted: 0,
            joint: None,
        }
    }

    fn append_write_set(&self, write_set: &WriteSet) -> Vec<Append> {
        let LaneId { deployment, source } = self.home().id;
        let logged = write_set.state.logged().map(|change| (change.key, change.value));
        let state = StateRecord::pack(source, logged).expect("a key and its value fit a batch");
        let claims = RecordBatch::pack(write_set.claims.iter().flat_map(HeldKeys::records))
            .expect("a page fits a batch");
        let mut all = appends(PartitionId::state_of(deployment), state);
        all.extend(appends(PartitionId::claims_of(deployment), claims));
        all
    }

    /// Sends the unsent result and waits for the next outcome.
    pub(super) async fn finish_commit(&mut self) -> Flow {
        self.send_commit().await?;
        self.next_outcome().await
    }

    /// Sends the unsent result and waits for all outcomes.
    pub(super) async fn finish_commits(&mut self) -> Flow {
        self.send_commit().await?;
        self.commits.report_backlog();
        self.outcomes().await
    }

    /// Waits for the outcomes of all commits in flight.
    pub(super) async fn outcomes(&mut self) -> Flow {
        while !self.commits.is_empty() {
            self.next_outcome().await?;
        }
        Continue(())
    }

    /// Waits for the oldest commit. If it was rejected, returns to the durable state and breaks.
    async fn next_outcome(&mut self) -> Flow {
        match self.commits.next().await {
            None => {}
            Some(Completion::Committed(first, committed)) => self.complete(first, &committed),
            Some(Completion::Stopped) => return Break(Interrupt::Shutdown),
            Some(Completion::Rejected { rejection, first, .. }) => {
                self.unsent = None;
                self.reload();
                return Break(self.handle_rejection(rejection, &first));
            }
        }
        Continue(())
    }

    fn complete(&mut self, commit: InFlightCommit, committed: &Committed) {
        let InFlightCommit { state_at, result, revision, .. } = commit;
        let labels = [("deployment", self.context.spec().deployment.to_string())];
        counter!("logmill_lane_calls_total", &labels).increment(result.times.calls);
        if let Some(call) = result.times.first_call {
            histogram!("logmill_lane_call_seconds", &labels).record(call);
            histogram!("logmill_lane_run_seconds", &labels).record(result.times.run);
        }
        let WriteSet { state, state_bytes, claims } = result.write_set;
        self.store.ahead.pop(&state);
        if !state.is_empty() {
            let logged = state_at.and_then(|(at, records)| {
                let base = *committed.base_offsets.get(at)?;
                Some(base..base.checked_add(records)?)
            });
            self.store.state.apply(&state, state_bytes, logged.unwrap_or_default());
        }
        self.store.state.set_revision(revision);
        self.apply_call_updates(result.calls);
        drop(claims);
        self.records_max = self.records_max.saturating_mul(2).min(self.context.run_records);
        self.context.breaker.add(result.failures);
        self.claim_waits = 0;
        self.links.announce();
        self.drivers.iter().for_each(|driver| driver.status.report_progress());
    }

    fn handle_rejection(&mut self, rejection: Rejection, commit: &InFlightCommit) -> Interrupt {
        match rejection {
            Rejection::DiskFull => Interrupt::WaitForSpace(commit.class),
            _ if is_permanent(&rejection) && commit.result.records > 0 => {
                if commit.result.records > 1 {
                    // Halve the run until the record with these outputs is isolated.
                    self.records_max = commit.result.records / 2;
                } else {
                    let reason = match rejection {
                        Rejection::Unroutable(_) => FailureReason::InvalidOutput,
                        _ => FailureReason::OutputLimit,
                    };
                    let detail = rejection.to_string();
                    let failure = Failure { reason, detail, instance_lost: false };
                    self.failed = commit.result.last.map(|at| (at, failure));
                }
                Interrupt::Restart
            }
            rejection => Interrupt::Wait(self.db.views.to_error(rejection).into()),
        }
    }
}

fn appends(partition: Option<PartitionId>, batches: Vec<RecordBatch>) -> Vec<Append> {
    batches.into_iter().filter_map(|batch| Some(Append::new(partition?, batch))).collect()
}
