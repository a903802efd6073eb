//! Replays one lane on a dedicated thread, and commits its progress.
//!
//! [`in_order`] or [`by_offset`] decides which calls are made. Each commit is conditional on the previous
//! one's progress. It also holds the outputs, and in a live replay the claims and decisions, so outputs are
//! written exactly once across restarts. After a restart, a stateful module reprocesses the earlier records
//! without side effects.

mod by_offset;
mod differences;
mod effects;
mod in_order;
mod trial;

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use logmill_model::{FailureReason, LaneId, Offset, PartitionId};
use logmill_runtime::lanes::store::ClaimCheck;
use logmill_runtime::limits::RUN_RECORDS_MAX;
use logmill_runtime::modules::outputs::BatchAccumulator;
use logmill_runtime::rules::FanOut;
use logmill_runtime::rules::wait::is_permanent;
use logmill_state::internal::{
    DecisionsRecord, RecordPosition, ReplayPosition, ReplayProgressRecord, ReplayedVersion,
    ReplaysRecord,
};
use logmill_state::store::{LaneState, scratch_state};
use logmill_wire::{Decision, ReplayCounts, ReplayMode};

use super::Job;
use super::runner::Runner;
use super::store::{ReplayStore, Source};
use crate::{CatalogError, Error, RuntimeError, StateError};
use by_offset::ByOffset;
use in_order::InOrder;

/// The reason a lane's replay ended early.
pub(super) enum End {
    /// It is paused, canceled, or the broker is stopping.
    Stopped,
    Failed(String),
}

impl<E> From<E> for End
where
    Error: From<E>,
{
    fn from(error: E) -> Self {
        let error = Error::from(error);
        match error {
            Error::State(StateError::ShuttingDown) => Self::Stopped,
            Error::Catalog(CatalogError::UnknownDeployment(_)) => {
                Self::Failed(super::DEPLOYMENT_DELETED.to_owned())
            }
            error => Self::Failed(error.log_and_redact()),
        }
    }
}

/// A lane that is being replayed.
struct LaneReplay<'a> {
    job: &'a Job,
    /// For a stream module, its source is the timers partition.
    id: LaneId,
    runner: Runner,
    /// Runs the version that the outcomes are compared with, if there is one.
    baseline: Option<Runner>,
    durable: Option<Arc<ReplayProgressRecord>>,
    /// The progress, as in [`ReplayProgressRecord`].
    next: Offset,
    position: ReplayPosition,
    has_state: bool,
    counts: ReplayCounts,
    /// Changes for the next commit.
    unsent: Unsent,
    /// Its share of the job's differences since the last commit.
    uncommitted_differences: usize,
    uncommitted_difference_bytes: usize,
    committed: Instant,
    /// The most that one output can become through bindings, as of the last commit.
    fan_out: FanOut,
    /// How many of the next records with outputs get a commit each. It outlives a restart.
    isolated: &'a Cell<usize>,
}

#[derive(Default)]
struct Unsent {
    records: usize,
    bytes: usize,
    differences: Vec<ReplaysRecord>,
    outputs: BatchAccumulator,
    decisions: Option<DecisionsRecord>,
    /// The open dead letters of records that are done now.
    dead_letters: Vec<RecordPosition>,
}

/// Replays the lane with this index from its durable progress to the end. `source` is its first input.
pub(super) fn replay(job: &Job, index: usize, source: PartitionId) -> Result<(), End> {
    let isolated = Cell::new(0);
    let run = || match &job.record.order {
        Some(order) => InOrder::new(job, order, &order.lanes[index], &isolated)?.run(),
        None => ByOffset::new(job, job.record.ranges[index], &isolated)?.run(),
    };
    let wait = |reason| {
        job.report(source, Some(reason));
        job.wait_to_retry()
    };
    let result = loop {
        match run() {
            // An error caused by cancellation is not a failure.
            Err(_) if job.stop.is_canceled() => break Err(End::Stopped),
            Err(Error::State(StateError::ShuttingDown)) => break Err(End::Stopped),
            // A dead letter was redriven or a key was claimed, so resume from the durable state.
            Err(Error::State(error)) if error.is_conflict() => {}
            // The outputs of each record of that commit may still fit one of their own.
            Err(Error::State(StateError::Rejected(rejection)))
                if is_permanent(&rejection) && isolated.get() == 0 =>
            {
                isolated.set(RUN_RECORDS_MAX);
            }
            // The commit is not accepted now. Wait as a lane does, holding no claims.
            Err(Error::State(error)) if must_wait(&error) => wait(error.into())?,
            Err(Error::Runtime(error @ RuntimeError::RouterNotReady { .. })) => wait(error.into())?,
            result => break result.map_err(End::from),
        }
    };
    job.report(source, None);
    result
}

/// Whether a replay retries after this error.
fn must_wait(error: &StateError) -> bool {
    match error {
        StateError::Rejected(rejection) => !is_permanent(rejection),
        error => error.is_retryable(),
    }
}

impl Drop for LaneReplay<'_> {
    /// Frees the quota of differences that were not committed, since a retry finds them again.
    fn drop(&mut self) {
        self.job.differences.fetch_sub(self.uncommitted_differences, Ordering::Relaxed);
        self.job.difference_bytes.fetch_sub(self.uncommitted_difference_bytes, Ordering::Relaxed);
    }
}

impl<'a> LaneReplay<'a> {
    /// Begins at the durable progress, with empty state.
    fn new(job: &'a Job, id: LaneId, isolated: &'a Cell<usize>) -> Result<Self, Error> {
        let replays = job.db.views.replays();
        let durable =
            replays.get(job.id).and_then(|(_, replay)| replay.progress(id.source).cloned());
        let progress = durable.as_deref().cloned().unwrap_or_default();
        let (runner, baseline) = runners(job, id, || Ok(scratch_state(&job.db)))?;
        Ok(Self {
            job,
            id,
            runner,
            baseline,
            durable,
            next: progress.next,
            position: progress.position,
            has_state: progress.has_state,
            counts: progress.counts,
            unsent: Unsent::default(),
            uncommitted_differences: 0,
            uncommitted_difference_bytes: 0,
            committed: Instant::now(),
            fan_out: job.rules.table().fan_out_of(&job.record.version.version.settings),
            isolated,
        })
    }

    /// Replaces the instances, the states and the private claims. `state` returns a new copy for each version.
    fn restart(
        &mut self,
        state: impl FnMut() -> Result<Arc<LaneState>, Error>,
    ) -> Result<(), Error> {
        self.note_state();
        (self.runner, self.baseline) = runners(self.job, self.id, state)?;
        Ok(())
    }

    /// The runner of the replayed version, and then that of the baseline.
    fn runners(&mut self) -> impl Iterator<Item = &mut Runner> {
        std::iter::once(&mut self.runner).chain(&mut self.baseline)
    }

    /// Notes whether a restart has to repeat the calls so far.
    fn note_state(&mut self) {
        let has_changed = self.runners().any(|runner| runner.store.has_changed());
        self.has_state |= has_changed;
    }

    fn is_live(&self) -> bool {
        self.job.record.mode == ReplayMode::Live
    }
}

/// Creates the runners of the replayed version and of the baseline.
fn runners(
    job: &Job,
    id: LaneId,
    mut state: impl FnMut() -> Result<Arc<LaneState>, Error>,
) -> Result<(Runner, Option<Runner>), Error> {
    let mut runner = |version: &ReplayedVersion, is_live: bool| {
        let sources =
            Source::from_home(&job.db.views.catalog(), &version.version.settings, id.source);
        let sources = sources.ok_or_else(|| rejected("its source topic was deleted"))?;
        let mut consumer = job.consumer(version, &sources)?;
        consumer.grants.keeps_past_due_times = is_live;
        let (claims, find) = job.claims(consumer.window_ms)?;
        let store = match is_live {
            true => ReplayStore::live(state()?, sources, claims, find),
            false => ReplayStore::new(state()?, sources, Some((claims, find)), consumer.window_ms),
        };
        Ok::<_, Error>(Runner::new(consumer, store.with_topics_of(&job.db)))
    };
    let baseline =
        job.record.baseline.as_ref().map(|version| runner(version, false)).transpose()?;
    Ok((runner(&job.record.version, job.record.mode == ReplayMode::Live)?, baseline))
}

/// The result that the claim of a record's idempotency key had in an attempt.
fn claim_check(decision: Decision) -> ClaimCheck {
    if decision == Decision::Duplicate { ClaimCheck::Duplicate } else { ClaimCheck::First }
}

fn is_expired(decision: Decision) -> bool {
    decision.reason() == Some(FailureReason::Expired)
}

fn rejected(why: &str) -> Error {
    Error::ReplayRejected(why.to_owned())
}
