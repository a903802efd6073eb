//! The [`Job`]: the context that all threads of one running replay share.
//!
//! A replay is written as blocking code, because it spends its time in module calls and in state
//! that may be on disk. Its worker threads have the lowest priority until a repair is confirmed, so
//! that live lanes never wait for a preview.
//!
//! A replay counts all differences that it finds, and stores the first few as *examples*. It
//! identifies each lane by its source partition.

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
use logmill_state::database::{Database, Reader};
use logmill_state::internal::{RecordPosition, ReplayPosition, ReplayProgressRecord, ReplayRecord};
use logmill_state::store::{LaneState, state_before};
use logmill_state::views::erasures::ShowErased;
use logmill_wasm::CancelFlag;
use logmill_wire::{DifferenceKind, KeptExamples, ReplayDifference, ReplayId, ReplayMode};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::erased::ErasedHistory;
use super::records::ReplayRecords;
use super::shared_scan::SharedScan;
use super::{Replays, Result, rejected};
use crate::corrected::CorrectionIndexes;
use crate::limits::REPAIR_STALL_MAX;
use crate::{CatalogError, Error, StateError};

/// The longest time for which a waiting replay sleeps before it checks whether it was stopped.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The nice value of a replay's worker threads. It is the lowest priority, so they use only spare
/// CPU.
const NICENESS: i32 = 19;

/// A running replay, across all its lanes.
pub(super) struct Job {
    pub(super) id: ReplayId,
    /// The replay's stored definition and status, as of when the job began. [`Job::current_record`]
    /// has later changes, such as a confirmation.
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
    /// The reason why the replay is waiting, if it is, for the broker's status.
    pub(super) status: SharedStatus,
    pub(super) examples: ExampleBudget,
    pub(super) commit_limit: CommitLimit,
    pub(super) indexes: Arc<CorrectionIndexes>,
    pub(super) scan: Arc<SharedScan>,
    /// Reads the log with the erased records that the deployment's history still has.
    pub(super) reader: Reader,
    pub(super) erased: Arc<ErasedHistory>,
    /// Set while a repair keeps the deployment's lanes stopped.
    pub(super) are_lanes_stopped: Arc<AtomicBool>,
    /// Set when one worker thread has failed, so that the others give up.
    has_failed: AtomicBool,
    /// Set once a repair is confirmed. New worker threads then have the normal priority, and the
    /// rate limit no longer applies.
    is_urgent: AtomicBool,
    /// The earliest time at which the rate limit allows the next record to be handled.
    next_record_at: Mutex<Instant>,
    stall: Mutex<Stall>,
}

/// Measures how long a job has been retrying without progress. Replaying the same events again
/// after starting over does not count as progress.
#[derive(Default)]
struct Stall {
    /// The furthest position that the replay has committed in each lane.
    furthest: HashMap<PartitionId, ReplayPosition>,
    /// The time of the first retry since any lane last got further. `None` if there was no retry
    /// since.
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

    /// Records a retry at the time `now`, and returns how long there has been no progress.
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

    /// Counts the bytes of a difference that is stored as an example toward the size limit of all
    /// examples. This is separate from [`admit`](Self::admit), since the size is known only once
    /// the difference's outputs have been read.
    pub(super) fn charge(&self, difference: &ReplayDifference) {
        self.0.lock().add_bytes(difference.bytes());
    }
}

/// The maximum number of outcomes with outputs in one commit of a replay.
///
/// Bindings can make a commit too large, which shows only when the commit is rejected. So the limit
/// drops to an eighth after a rejection, and grows again by one with each accepted commit that has
/// reached it.
pub(super) struct CommitLimit(AtomicUsize);

impl CommitLimit {
    fn new() -> Self {
        Self(AtomicUsize::new(RUN_RECORDS_MAX))
    }

    pub(super) fn outcomes_max(&self) -> usize {
        self.0.load(Relaxed)
    }

    /// Raises the limit to one more than `outcomes`, after a commit of that many outcomes was
    /// accepted. The limit never drops here, and never exceeds [`RUN_RECORDS_MAX`].
    pub(super) fn accepted(&self, outcomes: usize) {
        self.0.fetch_max((outcomes + 1).min(RUN_RECORDS_MAX), Relaxed);
    }

    /// Lowers the limit after a commit of this many outcomes was rejected.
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
            reader: replays.db.reader.showing(ShowErased::ToReplayOf(record.deployment)),
            erased: Arc::new(ErasedHistory::new(&replays.db, record.deployment)),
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

    /// Clears the failure of a worker thread, so that the next call of
    /// [`in_parallel`](Self::in_parallel) can run.
    pub(super) fn clear_failure(&self) {
        self.has_failed.store(false, Relaxed);
    }

    /// Gives the replay's future worker threads the normal priority, and lifts its rate limit. A
    /// confirmed repair calls this, because lanes will wait for it.
    pub(super) fn make_urgent(&self) {
        self.is_urgent.store(true, Relaxed);
    }

    /// Resets the number and size of the stored examples to those of the examples that are already
    /// committed. Call this whenever the replay starts over.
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

    /// Whether the replayed version, or the version that it is compared with, reads tables.
    pub(super) fn has_tables(&self) -> bool {
        let mut versions = once(&self.record.version).chain(&self.record.baseline);
        versions.any(|used| {
            used.version.settings.stream().is_some_and(|stream| !stream.tables.is_empty())
        })
    }

    /// Returns the ID of the deployment's lane that reads the partition `source`.
    pub(super) fn lane(&self, source: PartitionId) -> LaneId {
        LaneId { deployment: self.record.deployment, source }
    }

    /// Returns the latest durable version of the replay's record, which has its status and any
    /// confirmation.
    pub(super) fn current_record(&self) -> Arc<ReplayRecord> {
        self.db.views.replays().record(self.id).unwrap_or_else(|| Arc::clone(&self.record))
    }

    /// Returns the replay's durable progress in a lane, or `None` before its first commit there.
    pub(super) fn progress(&self, lane: PartitionId) -> Option<Arc<ReplayProgressRecord>> {
        let replays = self.db.views.replays();
        let (_, replay) = replays.get(self.id)?;
        replay.progress(lane).cloned()
    }

    /// Records that the replay has committed a lane's progress up to `position`. Getting further
    /// than before restarts the time after which a repair that keeps retrying fails.
    pub(super) fn note_progress(&self, lane: PartitionId, position: ReplayPosition) {
        self.stall.lock().advance(lane, position);
    }

    /// Returns a private copy of a lane's state before `commit`, which was made at `time`. Also
    /// returns the offset of that commit's changes in `_state`.
    pub(super) fn state_before(
        &self,
        lane: LaneId,
        commit: Csn,
        time: Timestamp,
    ) -> Result<(Arc<LaneState>, Offset)> {
        // A repair has kept its history from compaction since it began, so the commit's age does
        // not matter.
        let is_held = self.record.hold.is_some_and(|hold| time >= hold.state_known_since);
        let checked_time = if is_held { Timestamp(u64::MAX) } else { time };
        let (state, offset) = self.block_on(state_before(&self.db, lane, commit, checked_time))?;
        if state.bytes() > 0 {
            self.require_unexpired(time, "the module's state at that position is no longer known")?;
        }
        Ok((state, offset))
    }

    /// Fails with `why` if the state or table rows of this time have left the state history, whether
    /// or not compaction has removed them yet. Only a repair may still use them.
    pub(super) fn require_unexpired(&self, time: Timestamp, why: &str) -> Result<()> {
        let history = &self.db.state_history;
        if self.is_repair() || time >= history.retained_since(self.record.deployment) {
            return Ok(());
        }
        Err(Error::history_gone(why, history.configured_since(self.record.deployment)))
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

    /// Blocks the replay's thread on a future, such as a log read or a commit.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Blocks on a future, but fails as soon as the replay is stopped, another of its threads has
    /// failed, or its deployment is deleted. Use this for a lock whose holder may be waiting for
    /// the replay to stop.
    pub(super) fn block_on_unless_stopped<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let mut future = pin!(future);
        loop {
            self.check_running()?;
            if let Ok(output) = self.block_on(async { timeout(POLL_INTERVAL, &mut future).await }) {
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

    /// Shows the reason for a retry, and sleeps for as long as a lane would. Fails instead if an
    /// uncommitted repair has been retrying for a day, since it keeps retention from removing
    /// history meanwhile.
    pub(super) fn wait_to_retry(&self, reason: WaitReason) -> Result<()> {
        let holds_history = self.is_repair() && self.db.views.replays().repair(self.id).is_none();
        if holds_history && self.stall.lock().retry(Instant::now()) > REPAIR_STALL_MAX {
            return Err(rejected("it has made no progress for a day, and has changed nothing"));
        }
        self.set_wait_reason(Some(reason));
        self.sleep_until(Instant::now() + LANE_RETRY_WAIT)
    }

    /// Sleeps until the replay's rate limit allows the next record to be handled.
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

    /// Sleeps until `due`, but fails as soon as the replay is stopped, another of its threads has
    /// failed, or its deployment is deleted.
    pub(super) fn sleep_until(&self, due: Instant) -> Result<()> {
        while let Some(left) = due.checked_duration_since(Instant::now()) {
            self.block_on(async { tokio::time::sleep(left.min(POLL_INTERVAL)).await });
            self.check_running()?;
        }
        Ok(())
    }
}

/// Chooses which error of several worker threads to report: the one whose earliest possible start
/// is the latest, since that start suits all lanes. If no error names a start, it is the first
/// error.
fn most_informative_error(errors: Vec<Error>) -> Option<Error> {
    // Of equal items, `max_by_key` returns the last.
    errors.into_iter().rev().max_by_key(Error::earliest_start)
}

fn replay_thread() -> std::thread::Builder {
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
