//! The background maintenance of a file-backed log: runs the *cleaner*, which reclaims space one
//! job at a time, and the *scrubber*, which looks for corruption.
//!
//! A job takes effect through a commit to the internal topic `_segments`, like any other durable
//! change. It has three steps: sync its new segment file, commit its records, and switch readers to
//! the segment. If the broker stops before the second step, the work is lost; if it stops before
//! the third, recovery completes it.
//!
//! So the cleaner can continue after a panic in the first step. After one in the others, only
//! recovery knows which files are current.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use logmill_model::{DiskLevel, as_ms};
use logmill_task::{Canceled, OnPanic, blocking};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{Cleaned, Cleaner, CleanerInputs, Job, Report, Throttle};
use crate::journal::preallocate::FilePool;
use crate::{
    CleanerStats, Error, LogHost, LogMaintenance, MaintenanceTask, NotCommitted, Scrubber, Settings,
};

/// How often an idle cleaner checks whether the log has changed.
const CLEAN_EVERY: Duration = Duration::from_millis(200);
/// How often the cleaner plans a job although the log has not changed, since tombstones expire with
/// time.
const CLEAN_AGAIN_EVERY: Duration = Duration::from_secs(600);
/// How often the cleaner plans a job although the log has not changed, while any topic has a
/// maximum compaction lag (a deadline for removing superseded records).
const CHECK_LAGS_EVERY: Duration = Duration::from_secs(5);
/// How long the cleaner waits after a failure, such as a full disk.
const CLEAN_FAILED_WAIT: Duration = Duration::from_secs(5);

/// The cleaner and the scrubber of an open log.
#[derive(Debug)]
pub(crate) struct JournalMaintenance {
    /// The cleaner. Only one step at a time uses it, so the lock is never contended.
    cleaner: Arc<Mutex<Cleaner>>,
    /// Whether the cleaner may have missed a committed job, after a panic. It must then not run
    /// again.
    is_inconsistent: AtomicBool,
    scrubber: Scrubber,
    throttle: Arc<Throttle>,
    stats: watch::Sender<CleanerStats>,
    /// The preallocated journal files, whose number shows whether the disk is full.
    pool: Arc<FilePool>,
    bytes_per_second: u64,
    segment_bytes: u64,
}

/// The outcome of one attempt to plan and run a job.
enum Outcome {
    /// A job was completed; there may be more.
    Done,
    /// There is nothing to do.
    Idle,
    /// A job failed.
    Failed,
    /// The broker is stopping, or its journal has failed.
    Ended,
}

impl JournalMaintenance {
    pub(crate) fn new(
        cleaner: Cleaner,
        scrubber: Scrubber,
        pool: Arc<FilePool>,
        settings: &Settings,
    ) -> Self {
        let bytes_per_second = settings.cleaner_bytes_per_second;
        Self {
            cleaner: Arc::new(Mutex::new(cleaner)),
            is_inconsistent: AtomicBool::new(false),
            scrubber,
            throttle: Arc::new(Throttle::new(bytes_per_second)),
            stats: watch::Sender::default(),
            pool,
            bytes_per_second,
            segment_bytes: settings.segment_bytes.max(1),
        }
    }
}

impl LogMaintenance for JournalMaintenance {
    fn watch(&self) -> watch::Receiver<CleanerStats> {
        self.stats.subscribe()
    }

    fn attach(self: Box<Self>, host: Arc<dyn LogHost>) -> MaintenanceTask {
        let this = Arc::new(*self);
        Box::new(move |stop| Box::pin(Arc::clone(&this).run(Arc::clone(&host), stop)))
    }
}

impl JournalMaintenance {
    async fn run(self: Arc<Self>, host: Arc<dyn LogHost>, stop: CancellationToken) {
        let mut cleaning = pin!(self.clean(&host, &stop));
        if stop.run_until_cancelled(cleaning.as_mut()).await.is_none() {
            // Interrupts the running job.
            self.throttle.stop();
            cleaning.await;
        }
    }

    /// The cleaner's main loop: runs jobs while there are any, and then waits for a change. Ends
    /// when `stop` is canceled or the log has failed.
    async fn clean(&self, host: &Arc<dyn LogHost>, stop: &CancellationToken) {
        let mut policies = host.policies();
        while !self.is_inconsistent.load(Ordering::Relaxed) {
            policies.mark_unchanged();
            let outcome = self.run_once(host).await;
            let wait = match outcome {
                Outcome::Done => Duration::ZERO,
                Outcome::Idle => CLEAN_EVERY,
                Outcome::Failed => CLEAN_FAILED_WAIT,
                Outcome::Ended => return,
            };

            // When idle, run again once something has changed, or once enough time has passed for
            // records to expire.
            let begin = Instant::now();
            let has_max_lags = self.cleaner.lock().has_max_lags;
            let again_after = if has_max_lags { CHECK_LAGS_EVERY } else { CLEAN_AGAIN_EVERY };
            let is_due = || {
                let has_changes = self.cleaner.lock().has_changes();
                let is_changed = has_changes || policies.has_changed().unwrap_or(false);
                !matches!(outcome, Outcome::Idle) || is_changed || begin.elapsed() >= again_after
            };
            loop {
                if timeout(wait, stop.cancelled()).await.is_ok() {
                    return;
                }
                self.scrubber.resume_panic();
                if is_due() {
                    break;
                }
            }
        }
    }

    /// Plans one job, and runs and commits it if there is one.
    async fn run_once(&self, host: &Arc<dyn LogHost>) -> Outcome {
        let newest = self.cleaner.lock().newest();
        // The commit after the checkpointed one is the checkpoint itself. Without `next`, every
        // restart would write another one.
        if newest > host.checkpointed_csn().next()
            && let Err(outcome) = checkpoint(&**host).await
        {
            return outcome;
        }

        let planner = Arc::clone(host);
        let cleaner = Arc::clone(&self.cleaner);
        let Ok(job) = blocking(move || plan(&cleaner, &*planner)).await else {
            return Outcome::Ended;
        };
        let backlog_bytes = self.cleaner.lock().backlog_bytes();
        self.stats.send_modify(|stats| stats.backlog_bytes = backlog_bytes);
        self.throttle.set_pace(self.pace(backlog_bytes));
        let Some(job) = job else { return Outcome::Idle };

        let begin = Instant::now();
        let throttle = Arc::clone(&self.throttle);
        match blocking(move || job.run(&throttle)).await {
            Ok(Ok(cleaned)) => self.commit(cleaned, &**host, begin).await,
            Ok(Err(Error::Interrupted)) | Err(Canceled) => Outcome::Ended,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cleaner job failed; no data was lost");
                self.cleaner.lock().failed(&error);
                self.stats.send_modify(|stats| stats.failed_jobs += 1);
                Outcome::Failed
            }
        }
    }

    /// The cleaner's I/O rate in bytes per second. It grows with the backlog, to keep that bounded.
    /// On a full disk there is no limit, since no writes compete with the cleaner.
    fn pace(&self, backlog_bytes: u64) -> u64 {
        if self.pool.level() != DiskLevel::Normal {
            return u64::MAX;
        }
        let segments_behind = backlog_bytes / self.segment_bytes;
        self.bytes_per_second.saturating_mul(1 + segments_behind)
    }

    /// Commits the records of a finished job, and installs its result if that succeeds. `begin` is
    /// when the job started.
    async fn commit(&self, cleaned: Cleaned, host: &dyn LogHost, begin: Instant) -> Outcome {
        let on_fatal = Arc::clone(&self.cleaner.lock().on_fatal);
        let _guard = OnPanic(|| {
            self.is_inconsistent.store(true, Ordering::Relaxed);
            on_fatal(&Error::Panicked { task: "cleaner" });
        });
        let records = cleaned.records();
        let committed =
            if records.is_empty() { Ok(()) } else { host.commit(records.to_vec()).await };
        match committed {
            Ok(()) => {
                let report = cleaned.report();
                self.cleaner.lock().install(cleaned);
                self.count(report, begin);
                Outcome::Done
            }
            // Only a recovery can determine whether it was committed.
            Err(NotCommitted::Unknown) => {
                self.is_inconsistent.store(true, Ordering::Relaxed);
                Outcome::Ended
            }
            Err(NotCommitted::Rejected(why)) => {
                tracing::warn!(why, "failed to commit a cleaner job; no data was lost");
                self.cleaner.lock().discard(cleaned);
                self.stats.send_modify(|stats| stats.failed_jobs += 1);
                Outcome::Failed
            }
        }
    }

    /// Adds a committed job to the statistics, and logs it if it removed files.
    fn count(&self, report: Report, begin: Instant) {
        let Report { files, bytes, segment_bytes } = report;
        let reclaimed_bytes = bytes.saturating_sub(segment_bytes);
        self.stats.send_modify(|stats| {
            stats.jobs += 1;
            stats.bytes = self.throttle.bytes();
            stats.files_removed += files;
            stats.reclaimed_bytes += reclaimed_bytes;
            stats.segments += u64::from(segment_bytes > 0);
        });
        if files > 0 {
            let ms = as_ms(begin.elapsed());
            tracing::info!(files, reclaimed_bytes, segment_bytes, ms, "cleaned the log");
        }
    }
}

/// Checkpoints the state of the producers, so that recovery no longer needs the sealed files to
/// rebuild it. On failure, returns the outcome with which this attempt ends.
async fn checkpoint(host: &dyn LogHost) -> Result<(), Outcome> {
    host.checkpoint().await.map_err(|error| match error {
        NotCommitted::Unknown => Outcome::Ended,
        NotCommitted::Rejected(why) => {
            tracing::warn!(why, "failed to checkpoint the producers");
            Outcome::Failed
        }
    })
}

fn plan(cleaner: &Mutex<Cleaner>, host: &dyn LogHost) -> Option<Job> {
    cleaner.lock().plan(&CleanerInputs {
        // Read first, so that a correction of the time that follows `now` also follows this commit.
        views_csn: host.checkpointed_csn(),
        now: host.confirmed_now(),
        is_compacted: &*host.compacted(),
        rules: host.compaction_rules(),
    })
}
