//! A running replay, across all its lanes. Its threads block, and have the lowest priority until a repair is confirmed,
//! so lanes never wait for them.

use std::future::Future;
use std::iter::once;
use std::num::NonZero;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use logmill_model::{LaneId, PartitionId};
use logmill_runtime::lanes::deployment_store::DeploymentStore;
use logmill_runtime::lanes::status::SharedStatus;
use logmill_runtime::limits::{LANE_RETRY_WAIT, RUN_RECORDS_MAX};
use logmill_runtime::rules::wait::WaitReason;
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use logmill_state::internal::{RecordPosition, ReplayProgressRecord, ReplayRecord};
use logmill_wasm::CancelFlag;
use logmill_wire::{ReplayId, ReplayMode};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::records::ReplayRecords;
use super::{Replays, Result, rejected};
use crate::{CatalogError, Error, StateError};

/// Maximum sleep between cancellation checks.
pub(super) const SLEEP: Duration = Duration::from_millis(50);
/// Niceness of replay threads, so that they use only spare CPU.
const NICENESS: i32 = 19;

pub(super) struct Job {
    pub(super) id: ReplayId,
    /// As it was when the job began.
    pub(super) record: Arc<ReplayRecord>,
    pub(super) db: Arc<Database>,
    pub(super) records: ReplayRecords,
    pub(super) supervisor: Arc<Supervisor>,
    pub(super) control: Arc<tokio::sync::Mutex<()>>,
    pub(super) runtime: Handle,
    pub(super) store: Arc<DeploymentStore>,
    pub(super) stop: CancelFlag,
    pub(super) status: SharedStatus,
    /// Set when a lane has failed, so that the others give up.
    pub(super) has_failed: AtomicBool,
    /// Whether lanes wait for it, or will. It then has the normal priority, and no rate limit.
    pub(super) is_urgent: AtomicBool,
    /// Number of differences so far, and bytes of outputs in them; only the first are kept.
    pub(super) differences: AtomicUsize,
    pub(super) difference_bytes: AtomicUsize,
    /// The most outcomes with outputs in a commit. Reduced when they do not fit.
    pub(super) outcomes_max: AtomicUsize,
    /// When the next record may be handled at the requested rate.
    due: Mutex<Instant>,
}

impl Job {
    pub(super) fn new(replays: &Replays, id: ReplayId, record: Arc<ReplayRecord>) -> Self {
        Self {
            id,
            store: Arc::new(DeploymentStore::new(record.deployment)),
            record,
            db: Arc::clone(&replays.db),
            records: replays.records.clone(),
            supervisor: Arc::clone(&replays.supervisor),
            control: Arc::clone(&replays.control),
            runtime: Handle::current(),
            stop: CancelFlag::default(),
            status: SharedStatus::default(),
            has_failed: AtomicBool::new(false),
            is_urgent: AtomicBool::new(false),
            differences: AtomicUsize::new(0),
            difference_bytes: AtomicUsize::new(0),
            outcomes_max: AtomicUsize::new(RUN_RECORDS_MAX),
            due: Mutex::new(Instant::now()),
        }
    }

    /// Works on all items, with one thread per core. Where history is gone, returns the latest of the possible starts.
    pub(super) fn in_parallel<T: Send>(
        &self,
        items: &mut [T],
        work: impl Fn(&mut T) -> Result<()> + Sync,
    ) -> Result<()> {
        let threads = available_parallelism().map_or(1, NonZero::get).min(items.len());
        let (items, errors) = (Mutex::new(items.iter_mut()), Mutex::new(Vec::new()));
        let run = || {
            if !self.is_urgent.load(Relaxed) {
                // On failure, the thread merely competes with lanes for CPU.
                let _ = logmill_platform::current().lower_thread_priority(NICENESS);
            }
            for error in
                std::iter::from_fn(|| items.lock().next()).filter_map(|item| work(item).err())
            {
                let mut errors = errors.lock();
                self.has_failed.fetch_or(!matches!(error, Error::HistoryGone { .. }), Relaxed);
                errors.push(error);
            }
        };
        std::thread::scope(|scope| {
            (0..threads).try_for_each(|_| thread().spawn_scoped(scope, run).map(drop))
        })
        .map_err(no_thread)?;
        errors.into_inner().into_iter().rev().max_by_key(Error::earliest_start).map_or(Ok(()), Err)
    }

    /// Counts the differences that are durable.
    pub(super) fn count_differences(&self) {
        if let Some((_, replay)) = self.db.views.replays().get(self.id) {
            self.differences.store(replay.differences().len(), Relaxed);
            self.difference_bytes
                .store(replay.differences().map(|difference| difference.bytes()).sum(), Relaxed);
        }
    }

    pub(super) fn is_repair(&self) -> bool {
        self.record.mode == ReplayMode::Repair
    }

    pub(super) fn has_tables(&self) -> bool {
        let mut versions = once(&self.record.version).chain(&self.record.baseline);
        versions.any(|used| {
            used.version.settings.stream().is_some_and(|stream| !stream.tables.is_empty())
        })
    }

    pub(super) fn lane(&self, source: PartitionId) -> LaneId {
        LaneId { deployment: self.record.deployment, source }
    }

    /// The replay as it is now.
    pub(super) fn current(&self) -> Arc<ReplayRecord> {
        self.db.views.replays().record(self.id).unwrap_or_else(|| Arc::clone(&self.record))
    }

    /// The durable progress of a lane.
    pub(super) fn progress(&self, lane: PartitionId) -> Option<Arc<ReplayProgressRecord>> {
        self.db.views.replays().get(self.id)?.1.progress(lane).cloned()
    }

    /// Fails if retention has removed a record that a lane has yet to compare.
    pub(super) fn check_retained(
        &self,
        lane: PartitionId,
        RecordPosition { partition, offset }: RecordPosition,
    ) -> Result<()> {
        let start = self.db.log.start_offset(partition);
        let is_passed = |progress: Arc<ReplayProgressRecord>| {
            progress.next.iter().any(|(source, next)| *source == partition && *next >= start)
        };
        match offset < start
            && self.record.ranges.iter().any(|range| range.source == partition)
            && !self.progress(lane).is_some_and(is_passed)
        {
            true => Err(rejected("retention has removed records before they were replayed")),
            false => Ok(()),
        }
    }

    /// Blocks on a log read or commit.
    pub(super) fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Blocks on a lock whose holder may be waiting for the replay to stop.
    pub(super) fn unless_stopped<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let mut future = pin!(future);
        loop {
            self.check()?;
            if let Ok(output) = self.wait(async { timeout(SLEEP, &mut future).await }) {
                return Ok(output);
            }
        }
    }

    /// Fails when the replay must not continue.
    pub(super) fn check(&self) -> Result<()> {
        if self.stop.is_canceled() || self.has_failed.load(Relaxed) {
            return Err(StateError::ShuttingDown.into());
        }
        match self.db.views.catalog().deployment(&self.record.name) {
            Some(record) if record.id == self.record.deployment => Ok(()),
            _ => Err(CatalogError::UnknownDeployment(self.record.name.clone()).into()),
        }
    }

    /// Sets or clears the reason why it waits.
    pub(super) fn report(&self, waiting: Option<WaitReason>) {
        tracing::warn_span!("replay", id = self.id.0).in_scope(|| self.status.report(waiting));
    }

    pub(super) fn wait_to_retry(&self, reason: WaitReason) -> Result<()> {
        self.report(Some(reason));
        self.sleep_until(Instant::now() + LANE_RETRY_WAIT)
    }

    /// Waits until the next record may be handled at the requested rate. A pause does not permit a burst.
    pub(super) fn pace(&self) -> Result<()> {
        let Some(rate) = self.record.rate.filter(|_| !self.is_urgent.load(Relaxed)) else {
            return Ok(());
        };
        let interval = Duration::from_nanos(
            1_000_000_000 * self.record.rate_shares.unwrap_or(1) / rate.max(1),
        );
        let mut next = self.due.lock();
        let due = *next + next.elapsed().saturating_sub(SLEEP);
        *next = due + interval;
        drop(next);
        self.sleep_until(due)
    }

    pub(super) fn sleep_until(&self, due: Instant) -> Result<()> {
        while let Some(left) = due.checked_duration_since(Instant::now()) {
            self.wait(async { tokio::time::sleep(left.min(SLEEP)).await });
            self.check()?;
        }
        Ok(())
    }
}

pub(super) fn thread() -> std::thread::Builder {
    std::thread::Builder::new().name("replay".to_owned())
}

pub(super) fn no_thread(error: impl std::fmt::Display) -> Error {
    rejected(format!("failed to spawn a replay thread: {error}"))
}
