//! Builds and proposes the commits of a module's lane, and processes their outcomes.
//!
//! To overlap disk and module time, later runs start while up to `COMMITS_AHEAD_MAX` commits are in
//! flight. A run's result stays *unsent* until the next run has started, because building its
//! commit also takes time. A commit is *pending* while it is unsent or in flight.
//!
//! Each commit is conditional on the cursor that the previous one leaves, so if one is rejected,
//! none of the later ones take effect. This relies on three invariants:
//!
//! - The sequencer validates a lane's commits in proposal order.
//! - A lane that is waiting to propose is not interrupted.
//! - Anything else that moves a cursor starts a new generation of it.
//!
//! While a commit is pending, a lane only handles records: it does not stop, halt or wait for
//! anything else.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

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
use crate::limits::{SHARED_RUN_TIME_MAX, STATE_INLINE_BYTES_MAX};
use crate::modules::pool::Urgency;
use crate::rules::wait::is_permanent;

/// A finished run whose commit has not been proposed yet.
pub(super) struct UnsentCommit {
    result: RunResult,
    /// The cursor changes of the lane's first input, and of each other input that has any.
    cursors: Vec<(LaneId, DeliveryChanges)>,
    /// Keeps the lane off the async threads while it copies large state changes into the commit.
    /// `None` if they are small.
    large: Option<Arc<()>>,
}

/// The data that a module's lane needs to handle the outcome of a commit that it has proposed.
pub(crate) struct InFlightCommit {
    class: CommitClass,
    /// The commit's records in `_state`; `None` if it has none.
    logged_state: Option<LoggedState>,
    result: RunResult,
    /// The revision that the cursor of the lane's first partition has after the commit. That number
    /// grows with each commit of the cursor.
    revision: u64,
    /// Keeps the lane off the async threads until this commit is applied.
    _large: Option<Arc<()>>,
}

/// Locates the records that a commit appends to `_state`, whose offsets are known only once it is
/// sequenced.
struct LoggedState {
    /// The index of the commit's first append to `_state`.
    first_append: usize,
    /// The number of records in all its appends to `_state`.
    records: u64,
}

impl Lane {
    /// Whether any run's result is not durable yet.
    pub(super) fn has_pending_commits(&self) -> bool {
        self.unsent.is_some() || !self.commits.is_empty()
    }

    /// Commits the result of a run together with the changes of the cursors. Waits for the outcome,
    /// unless the next run may start before it.
    pub(super) async fn commit(&mut self, mut result: RunResult) -> Flow {
        self.send_commit().await?;
        let is_large = result.write_set.state.packed_bytes() > STATE_INLINE_BYTES_MAX;
        let large = is_large.then(|| Arc::clone(&self.large_commits));
        if is_large {
            // The lane continues on a blocking thread.
            tokio::task::yield_now().await;
        }

        let may_run_ahead = self.may_run_ahead(&result);
        let blocker = result.blocker.take();
        self.store.ahead.push(&result.write_set.state, result.write_set.state_bytes);

        // The first cursor is in every commit: its revision orders them.
        let mut cursors = Vec::new();
        for (input, driver) in self.drivers.iter_mut().enumerate() {
            if input == 0 || driver.delivery.has_changes() {
                cursors.push((driver.id, driver.delivery.commit()));
            }
        }

        let has_more = self.has_available();
        let was_long = result.times.run >= SHARED_RUN_TIME_MAX;
        self.urgency = if has_more && was_long { Urgency::Backlog } else { Urgency::Live };
        self.unsent = Some(UnsentCommit { result, cursors, large });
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

    /// Whether the cursor of any input has changes to commit.
    pub(super) fn has_changes(&self) -> bool {
        self.drivers.iter().any(|driver| driver.delivery.has_changes())
    }

    /// Whether the next run may start before this result is durable. That run sees what this one
    /// settled, parked, claimed and stored. In any unusual situation, such as a failing module, the
    /// lane waits for the commit instead.
    fn may_run_ahead(&self, result: &RunResult) -> bool {
        (result.records > 0 || !result.write_set.state.is_empty())
            && result.blocker.is_none()
            // The retry of a timer reads the timer's record, which this commit writes.
            && !result.has_failed_timers
            && !result.frees_claims
            && result.streak.is_empty()
            && self.records_max == self.context.run_records
            && self.poison.is_empty()
    }

    /// Builds and proposes the unsent commit, if there is one. Waits first while too many commits
    /// are in flight, and breaks if one of them is rejected.
    pub(super) async fn send_commit(&mut self) -> Flow {
        let Some(UnsentCommit { mut result, cursors, large }) = self.unsent.take() else {
            return Continue(());
        };
        while !self.commits.has_room() {
            self.commits.report_backlog();
            self.next_outcome().await?;
        }

        let (_, home_changes) = &cursors[0];
        let revision = home_changes.after.revision;
        let contents = self.build(&mut result, cursors);
        let Commit { appends, class, .. } = &contents.commit;
        let first_append =
            appends.iter().position(|append| append.partition.topic == TopicId::STATE);
        let records = result.write_set.state.logged().count() as u64;
        let logged_state = first_append.map(|first_append| LoggedState { first_append, records });
        let payload =
            InFlightCommit { class: *class, logged_state, result, revision, _large: large };

        match self.commits.propose(contents, payload).await {
            Ok(()) => Continue(()),
            Err(_) => Break(Interrupt::Shutdown),
        }
    }

    /// Builds the commit of a run. Moves the outputs, timers and decisions out of `result`.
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

    /// Encodes a run's state changes and claims as appends to `_state` and `_claims`.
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

    /// Proposes the unsent commit, if there is one, and waits for the outcome of the oldest commit
    /// in flight.
    pub(super) async fn finish_commit(&mut self) -> Flow {
        self.send_commit().await?;
        self.next_outcome().await
    }

    /// Proposes the unsent commit, if there is one, and waits for the outcomes of all commits.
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

    /// Applies a commit that has become durable: records its metrics, updates the durable state,
    /// and releases the idempotency keys that its run held.
    fn complete(&mut self, commit: InFlightCommit, committed: &Committed) {
        let InFlightCommit { logged_state, result, revision, .. } = commit;
        let labels = [("deployment", self.context.spec().deployment.to_string())];
        counter!("logmill_lane_calls_total", &labels).increment(result.times.invocations);
        if let Some(duration) = result.times.first_invocation {
            histogram!("logmill_lane_call_seconds", &labels).record(duration);
            histogram!("logmill_lane_run_seconds", &labels).record(result.times.run);
        }

        let WriteSet { state, state_bytes, claims } = result.write_set;
        self.store.ahead.pop(&state);
        if !state.is_empty() {
            let logged = logged_state.and_then(|LoggedState { first_append, records }| {
                let base = *committed.base_offsets.get(first_append)?;
                Some(base..base.checked_add(records)?)
            });
            self.store.state.apply(&state, state_bytes, logged.unwrap_or_default());
        }
        self.store.state.set_revision(revision);

        self.apply_http_call_updates(result.http_calls);
        self.confirm_call_starts(&result.call_starts);
        drop(claims);

        self.records_max = self.records_max.saturating_mul(2).min(self.context.run_records);
        self.context.breaker.add(&result.streak);
        self.context.spec().log.malformed.add(result.malformed);
        self.claim_waits = 0;
        self.links.announce();
        self.drivers.iter().for_each(|driver| driver.status.report_progress());
    }

    /// Decides how the lane continues after a rejected commit. If the outputs themselves caused the
    /// rejection, shrinks the runs until one record is left, and then fails that record.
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

/// Turns batches into appends to `partition`. Returns none if there is no such partition.
fn appends(partition: Option<PartitionId>, batches: Vec<RecordBatch>) -> Vec<Append> {
    batches.into_iter().filter_map(|batch| Some(Append::new(partition?, batch))).collect()
}
