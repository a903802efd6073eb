//! The context that all threads of one running replay share.
//!
//! A replay is written as blocking code, because it spends its time in module calls and in state that may be on disk.
//! Its workers have the lowest priority until a repair is confirmed, so that live lanes never wait for a preview.

use std::collections::HashMap;
use std::future::Future;
use std::iter::once;
use std::num::NonZero;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use logmill_model::{Csn, DeploymentSpec, LaneId, Offset, PartitionId, Timestamp};
use logmill_runtime::lanes::deployment_store::DeploymentStore;
use logmill_runtime::lanes::status::SharedStatus;
use logmill_runtime::limits::{LANE_RETRY_WAIT, RUN_RECORDS_MAX};
use logmill_runtime::rules::wait::WaitReason;
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use logmill_state::internal::{RecordPosition, ReplayPosition, ReplayProgressRecord, ReplayRecord};
use logmill_state::store::{LaneState, state_before};
use logmill_wasm::CancelFlag;
use logmill_wire::{DifferenceKind, KeptExamples, ReplayDifference, ReplayId, ReplayMode};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::records::ReplayRecords;
use super::shared_scan::SharedScan;
use super::{Replays, Result, rejected};
use crate::corrected::CorrectionIndexes;
use crate::limits::REPAIR_STALL_MAX;
use crate::{CatalogError, Error, StateError};

/// The longest time for which a waiting replay does not check whether it was stopped.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Niceness of replay threads, so that they use only spare CPU.
const NICENESS: i32 = 19;

/// A running replay, across all its lanes.
pub(super) struct Job {
    pub(super) id: ReplayId,
    /// The replay's record when the job began. [`Job::current_record`] has later changes, such as a confirmation.
    pub(super) record: Arc<ReplayRecord>,
    pub(super) db: Arc<Database>,
    pub(super) records: ReplayRecords,
    pub(super) supervisor: Arc<Supervisor>,
    /// The lock that requests hold while they start, pause, resume, confirm or cancel a replay.
    pub(super) control: Arc<tokio::sync::Mutex<()>>,
    pub(super) runtime: Handle,
    /// The live state of the deployment, into which a repair swaps its result.
    pub(super) store: Arc<DeploymentStore>,
    /// Set when the replay is paused or canceled, or the broker shuts down.
    pub(super) stop: CancelFlag,
    /// Shows why the replay waits.
    pub(super) status: SharedStatus,
    pub(super) examples: ExampleBudget,
    pub(super) commit_limit: CommitLimit,
    pub(super) indexes: Arc<CorrectionIndexes>,
    pub(super) scan: Arc<SharedScan>,
    /// Set while a repair keeps the deployment's lanes stopped.
    pub(super) are_lanes_stopped: Arc<AtomicBool>,
    /// Set when one thread has failed, so that the others give up.
    has_failed: AtomicBool,
    /// See [`Job::make_urgent`].
    is_urgent: AtomicBool,
    /// When the next record may be handled at the requested rate.
    next_record_at: Mutex<Instant>,
    stall: Mutex<Stall>,
}

/// Measures for how long a job has only been retrying. Starting over, and replaying the same events again, is no progress.
#[derive(Default)]
struct Stall {
    /// The furthest position that each lane has committed.
    furthest: HashMap<PartitionId, ReplayPosition>,
    /// The time of the first retry since any of them has advanced.
    since: Option<Instant>,
}

impl Stall {
    fn advance(&mut self, lane: PartitionId, position: ReplayPosition) {
        let furthest = self.furthest.entry(lane).or_default();
        if position > *furthest {
            *furthest = position;
            self.since = None;
        }
    }

    /// Accounts for a retry, and returns how long there has been no progress.
    fn retry(&mut self, now: Instant) -> Duration {
        now - *self.since.get_or_insert(now)
    }
}

/// Limits the differences that all lanes of a replay store as examples. Further ones are only counted.
#[derive(Default)]
pub(super) struct ExampleBudget(Mutex<KeptExamples>);

impl ExampleBudget {
    /// Returns whether a difference of this kind may be stored, and counts it if so.
    pub(super) fn admit(&self, kind: DifferenceKind) -> bool {
        let mut kept = self.0.lock();
        let has_room = kept.has_room_for(kind);
        if has_room {
            kept.add_kind(kind);
        }
        has_room
    }

    /// Charges the size of an admitted difference, which is known only once its outputs have been read.
    pub(super) fn charge(&self, difference: &ReplayDifference) {
        self.0.lock().add_bytes(difference.bytes());
    }
}

/// The maximum number of outcomes with outputs in one commit of a replay.
///
/// Bindings can make a commit too large, which shows only when it is rejected. So the limit drops after a rejection,
/// and grows again by one with each accepted commit that has reached it.
pub(super) struct CommitLimit(AtomicUsize);

impl CommitLimit {
    fn new() -> Self {
        Self(AtomicUsize::new(RUN_RECORDS_MAX))
    }

    pub(super) fn outcomes_max(&self) -> usize {
        self.0.load(Relaxed)
    }

    /// Records that a commit of this many outcomes was accepted.
    pub(super) fn accepted(&self, outcomes: usize) {
        self.0.fetch_max((outcomes + 1).min(RUN_RECORDS_MAX), Relaxed);
    }

    /// Records that a commit of this many outcomes was rejected.
    pub(super) fn rejected(&self, outcomes: usize) {
        self.0.store(outcomes.div_ceil(8), Relaxed);
    }
}

impl Job {
    pub(super) fn new(replays: &Replays, id: ReplayId, record: Arc<ReplayRecord>) -> Self {
        let lanes = record.order.lanes.iter().map(|lane| lane.source).collect();
        Self {
            id,
            scan: Arc::new(SharedScan::new(&replays.db, lanes)),
            store: Arc::new(DeploymentStore::new(record.deployment)),
            record,
            db: Arc::clone(&replays.db),
            records: replays.records.clone(),
            supervisor: Arc::clone(&replays.supervisor),
            control: Arc::clone(&replays.control),
            runtime: Handle::current(),
            stop: CancelFlag::default(),
            status: SharedStatus::default(),
            examples: ExampleBudget::default(),
            commit_limit: CommitLimit::new(),
            indexes: Arc::clone(&replays.indexes),
            are_lanes_stopped: Arc::default(),
            has_failed: AtomicBool::new(false),
            is_urgent: AtomicBool::new(false),
            next_record_at: Mutex::new(Instant::now()),
            stall: Mutex::default(),
        }
    }

    /// Calls `work` for each item, on one thread per core.
    ///
    /// # Errors
    ///
    /// The first error, which also stops the other threads. [`Error::HistoryGone`] is an exception: each item may lack
    /// another part of the history, so all continue, and the error with the latest possible start is returned.
    pub(super) fn in_parallel<T: Send>(
        &self,
        items: &mut [T],
        work: impl Fn(&mut T) -> Result<()> + Sync,
    ) -> Result<()> {
        let thread_count = available_parallelism().map_or(1, NonZero::get).min(items.len());
        let remaining = Mutex::new(items.iter_mut());
        let next_item = || remaining.lock().next();
        let errors = Mutex::new(Vec::new());
        let worker = || {
            if !self.is_urgent.load(Relaxed) {
                // On failure, the thread merely competes with lanes for CPU.
                let _ = logmill_platform::current().lower_thread_priority(NICENESS);
            }
            while let Some(item) = next_item() {
                let Err(error) = work(item) else { continue };
                // The flag is set under the lock, so that the cause precedes the errors of threads that give up.
                let mut errors = errors.lock();
                if !matches!(error, Error::HistoryGone { .. }) {
                    self.has_failed.store(true, Relaxed);
                }
                errors.push(error);
            }
        };

        std::thread::scope(|scope| -> Result<()> {
            for _ in 0..thread_count {
                replay_thread().spawn_scoped(scope, worker).map_err(spawn_error)?;
            }
            Ok(())
        })?;

        match most_informative_error(errors.into_inner()) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Lets the threads of the next [`in_parallel`](Self::in_parallel) run after one has failed.
    pub(super) fn clear_failure(&self) {
        self.has_failed.store(false, Relaxed);
    }

    /// Gives the replay's further threads the normal priority, and lifts its rate limit, because lanes will wait for it.
    pub(super) fn make_urgent(&self) {
        self.is_urgent.store(true, Relaxed);
    }

    /// Sets the budget for examples to what the durable ones have used. Call this when the replay starts over.
    pub(super) fn load_example_counts(&self) {
        if let Some((_, replay)) = self.db.views.replays().get(self.id) {
            let mut kept = KeptExamples::default();
            for difference in replay.differences() {
                kept.add(difference);
            }
            *self.examples.0.lock() = kept;
        }
    }

    pub(super) fn is_repair(&self) -> bool {
        self.record.mode == ReplayMode::Repair
    }

    /// The settings of the replayed version.
    pub(super) fn settings(&self) -> &DeploymentSpec {
        &self.record.version.version.settings
    }

    /// Whether the replayed version or its baseline reads tables.
    pub(super) fn has_tables(&self) -> bool {
        let mut versions = once(&self.record.version).chain(&self.record.baseline);
        versions.any(|used| {
            used.version.settings.stream().is_some_and(|stream| !stream.tables.is_empty())
        })
    }

    /// The deployment's lane that reads this partition.
    pub(super) fn lane(&self, source: PartitionId) -> LaneId {
        LaneId { deployment: self.record.deployment, source }
    }

    /// The replay's latest durable record.
    pub(super) fn current_record(&self) -> Arc<ReplayRecord> {
        self.db.views.replays().record(self.id).unwrap_or_else(|| Arc::clone(&self.record))
    }

    /// The replay's durable progress in a lane; `None` before its first commit there.
    pub(super) fn progress(&self, lane: PartitionId) -> Option<Arc<ReplayProgressRecord>> {
        let replays = self.db.views.replays();
        let (_, replay) = replays.get(self.id)?;
        replay.progress(lane).cloned()
    }

    /// Notes that the progress of a lane is durable up to a position.
    pub(super) fn note_progress(&self, lane: PartitionId, position: ReplayPosition) {
        self.stall.lock().advance(lane, position);
    }

    /// A private copy of a lane's state before a commit that was made at `time`, and the offset of that commit in `_state`.
    pub(super) fn state_before(
        &self,
        lane: LaneId,
        commit: Csn,
        time: Timestamp,
    ) -> Result<(Arc<LaneState>, Offset)> {
        // A repair has held the history since it began, however old the commit has become meanwhile.
        let is_held = self.record.hold.is_some_and(|hold| time >= hold.state_known_since);
        let checked_time = if is_held { Timestamp(u64::MAX) } else { time };
        Ok(self.wait(state_before(&self.db, lane, commit, checked_time))?)
    }

    /// Fails if retention has removed a record that the replay of a lane has yet to compare.
    pub(super) fn check_retained(&self, lane: PartitionId, record: RecordPosition) -> Result<()> {
        let RecordPosition { partition, offset } = record;
        let start = self.db.log.start_offset(partition);
        let is_compared = self.record.ranges.iter().any(|range| range.source == partition);
        if offset >= start || !is_compared {
            return Ok(());
        }

        let was_compared_before_restart = self.progress(lane).is_some_and(|progress| {
            progress.next.iter().any(|(source, next)| *source == partition && *next >= start)
        });
        if was_compared_before_restart {
            return Ok(());
        }
        Err(rejected("retention has removed records before they were replayed"))
    }

    /// Blocks on a log read or commit.
    pub(super) fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Blocks on a future, but fails as [`check_running`](Self::check_running) does meanwhile. Use this for a lock whose holder may be
    /// waiting for the replay to stop.
    pub(super) fn wait_unless_stopped<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let mut future = pin!(future);
        loop {
            self.check_running()?;
            if let Ok(output) = self.wait(async { timeout(POLL_INTERVAL, &mut future).await }) {
                return Ok(output);
            }
        }
    }

    /// Fails if the replay was stopped, another of its threads has failed, or its deployment was deleted. Every long
    /// loop calls this.
    pub(super) fn check_running(&self) -> Result<()> {
        if self.stop.is_canceled() || self.has_failed.load(Relaxed) {
            return Err(StateError::ShuttingDown.into());
        }
        match self.db.views.catalog().deployment(&self.record.name) {
            Some(record) if record.id == self.record.deployment => Ok(()),
            _ => Err(CatalogError::UnknownDeployment(self.record.name.clone()).into()),
        }
    }

    /// Sets or clears the reason why the replay waits.
    pub(super) fn set_wait_reason(&self, waiting: Option<WaitReason>) {
        tracing::warn_span!("replay", id = self.id.0).in_scope(|| self.status.report(waiting));
    }

    /// Shows the reason for a retry, and pauses for as long as a lane would. Fails instead if an uncommitted repair has been
    /// retrying for a day, since it holds the history meanwhile.
    pub(super) fn wait_to_retry(&self, reason: WaitReason) -> Result<()> {
        let holds_history = self.is_repair() && self.db.views.replays().repair(self.id).is_none();
        if holds_history && self.stall.lock().retry(Instant::now()) > REPAIR_STALL_MAX {
            return Err(rejected("it has made no progress for a day, and has changed nothing"));
        }
        self.set_wait_reason(Some(reason));
        self.sleep_until(Instant::now() + LANE_RETRY_WAIT)
    }

    /// Waits until the next record may be handled at the requested rate.
    pub(super) fn throttle(&self) -> Result<()> {
        let Some(rate) = self.record.rate else { return Ok(()) };
        if self.is_urgent.load(Relaxed) {
            return Ok(());
        }
        let shares = self.record.rate_shares.unwrap_or(1);
        let interval = Duration::from_nanos(1_000_000_000 * shares / rate.max(1));

        let mut next_record_at = self.next_record_at.lock();
        // A replay that has fallen behind catches up by at most one poll interval, so a pause permits no burst.
        let due = *next_record_at + next_record_at.elapsed().saturating_sub(POLL_INTERVAL);
        *next_record_at = due + interval;
        drop(next_record_at);
        self.sleep_until(due)
    }

    /// Sleeps, but fails as [`check_running`](Self::check_running) does meanwhile.
    pub(super) fn sleep_until(&self, due: Instant) -> Result<()> {
        while let Some(left) = due.checked_duration_since(Instant::now()) {
            self.wait(async { tokio::time::sleep(left.min(POLL_INTERVAL)).await });
            self.check_running()?;
        }
        Ok(())
    }
}

/// The error that names the latest possible start, or the first error if none names one.
fn most_informative_error(errors: Vec<Error>) -> Option<Error> {
    // Of equal items, `max_by_key` returns the last.
    errors.into_iter().rev().max_by_key(Error::earliest_start)
}

pub(super) fn replay_thread() -> std::thread::Builder {
    std::thread::Builder::new().name("replay".to_owned())
}

pub(super) fn spawn_error(error: std::io::Error) -> Error {
    rejected(format!("failed to spawn a replay thread: {error}"))
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;

    #[test]
    fn only_getting_further_than_before_ends_a_stall() {
        let lane = PartitionId::new(TopicId(32), 0);
        let at = |event| ReplayPosition { event, ..ReplayPosition::default() };
        let start = Instant::now();
        let hour = Duration::from_secs(3600);
        let mut stall = Stall::default();

        stall.advance(lane, at(5));
        assert_eq!(stall.retry(start), Duration::ZERO);
        stall.advance(lane, at(5));
        assert_eq!(stall.retry(start + hour), hour);
        stall.advance(lane, at(6));
        assert_eq!(stall.retry(start + 2 * hour), Duration::ZERO);
    }

    #[test]
    fn the_suggested_start_suits_every_lane() {
        let gone = |ms| Error::HistoryGone { why: String::new(), earliest: Timestamp(ms) };
        let error =
            most_informative_error(vec![gone(5), rejected("other"), gone(9), gone(7)]).unwrap();
        assert_eq!(error.earliest_start(), Some(Timestamp(9)));
    }

    #[test]
    fn the_cause_is_reported_instead_of_the_threads_that_gave_up() {
        let errors = vec![Error::Outdated, StateError::ShuttingDown.into()];
        assert!(matches!(most_informative_error(errors), Some(Error::Outdated)));
    }

    #[test]
    fn rejected_commits_shrink_to_one_outcome_and_accepted_ones_grow_again() {
        let limit = CommitLimit::new();
        for _ in 0..10 {
            limit.rejected(limit.outcomes_max());
        }
        assert_eq!(limit.outcomes_max(), 1);

        limit.accepted(0);
        assert_eq!(limit.outcomes_max(), 1);
        limit.accepted(1);
        assert_eq!(limit.outcomes_max(), 2);
        limit.accepted(RUN_RECORDS_MAX);
        assert_eq!(limit.outcomes_max(), RUN_RECORDS_MAX);
    }
}
