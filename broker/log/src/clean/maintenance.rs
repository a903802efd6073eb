//! Maintenance of a file-backed log: reclaims space, one job at a time, and scrubs for corruption.
//!
//! A job takes effect through a commit to `_segments`, like any other durable change. It has three
//! steps: sync its segment, commit its records, switch readers to the segment. If the broker stops
//! before the second, the work is lost; before the third, recovery completes it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use logmill_model::{DiskLevel, as_ms};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{Cleaned, Cleaner, CleanerInputs, Job, Report, Throttle};
use crate::journal::preallocate::FilePool;
use crate::{
    CleanerStats, Error, LogHost, LogMaintenance, NotCommitted, Scrubber, Settings, TaskFuture,
};

/// How often the cleaner looks for work.
const CLEAN_EVERY: Duration = Duration::from_millis(200);
/// How often it plans without any change in the log, since tombstones expire.
const CLEAN_AGAIN_EVERY: Duration = Duration::from_secs(600);
/// How long it waits after a failure, such as a full disk.
const CLEAN_FAILED_WAIT: Duration = Duration::from_secs(5);

/// The cleaner and the scrubber of an open log.
#[derive(Debug)]
pub(crate) struct JournalMaintenance {
    cleaner: Cleaner,
    scrubber: Scrubber,
    work: Work,
}

/// State that the cleaner's task shares with its supervisor and observers.
#[derive(Debug, Clone)]
struct Work {
    throttle: Arc<Throttle>,
    stats: Arc<watch::Sender<CleanerStats>>,
    pool: Arc<FilePool>,
    bytes_per_second: u64,
    segment_bytes: u64,
}

/// The outcome of one iteration.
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
        let work = Work {
            throttle: Arc::new(Throttle::new(bytes_per_second)),
            stats: Arc::new(watch::Sender::default()),
            pool,
            bytes_per_second,
            segment_bytes: settings.segment_bytes.max(1),
        };
        Self { cleaner, scrubber, work }
    }
}

impl LogMaintenance for JournalMaintenance {
    fn watch(&self) -> watch::Receiver<CleanerStats> {
        self.work.stats.subscribe()
    }

    fn run(
        self: Box<Self>,
        host: Arc<dyn LogHost>,
        stop: CancellationToken,
    ) -> TaskFuture<'static, ()> {
        let Self { cleaner, scrubber, work } = *self;
        Box::pin(async move {
            let cleaning = tokio::spawn(work.clone().run(cleaner, host, stop.clone()));
            stop.cancelled().await;
            work.throttle.stop();
            scrubber.stop();
            // A task that panicked has already logged it.
            let _ = cleaning.await;
        })
    }
}

impl Work {
    async fn run(self, cleaner: Cleaner, host: Arc<dyn LogHost>, stop: CancellationToken) {
        let mut next_cleaner = Some(cleaner);
        let mut policies = host.policies();
        while let Some(cleaner) = next_cleaner.take() {
            policies.mark_unchanged();
            let (outcome, cleaner) = self.run_once(cleaner, &host).await;
            let wait = match outcome {
                Outcome::Done => Duration::ZERO,
                Outcome::Idle => CLEAN_EVERY,
                Outcome::Failed => CLEAN_FAILED_WAIT,
                Outcome::Ended => return,
            };
            // When idle, run again once something has changed, or once enough time has passed for
            // records to expire.
            let begin = Instant::now();
            let is_due = || {
                let has_changes = cleaner.as_ref().is_none_or(Cleaner::has_changes);
                let is_changed = has_changes || policies.has_changed().unwrap_or(false);
                !matches!(outcome, Outcome::Idle)
                    || is_changed
                    || begin.elapsed() >= CLEAN_AGAIN_EVERY
            };
            loop {
                if timeout(wait, stop.cancelled()).await.is_ok() {
                    return;
                }
                if is_due() {
                    break;
                }
            }
            next_cleaner = cleaner;
        }
    }

    /// Plans and runs one job. Returns the cleaner, unless its work has panicked.
    async fn run_once(
        &self,
        cleaner: Cleaner,
        host: &Arc<dyn LogHost>,
    ) -> (Outcome, Option<Cleaner>) {
        // The entry after a checkpoint is the checkpoint itself: without `next`, every restart
        // would write another one.
        if cleaner.newest() > host.checkpointed_csn().next()
            && let Err(outcome) = checkpoint(&**host).await
        {
            return (outcome, Some(cleaner));
        }
        let planner = Arc::clone(host);
        let planned = spawn_blocking(move || plan(cleaner, &*planner)).await;
        let Ok((mut cleaner, job)) = planned.inspect_err(report_panic) else {
            return (Outcome::Ended, None);
        };
        self.stats.send_modify(|stats| stats.backlog_bytes = cleaner.backlog_bytes());
        self.throttle.set_pace(self.pace(cleaner.backlog_bytes()));
        let Some(job) = job else { return (Outcome::Idle, Some(cleaner)) };
        let begin = Instant::now();
        let throttle = Arc::clone(&self.throttle);
        let done = spawn_blocking(move || job.run(&throttle)).await;
        let outcome = match done {
            Ok(Ok(cleaned)) => self.commit(&mut cleaner, cleaned, &**host, begin).await,
            Ok(Err(Error::Interrupted)) => Outcome::Ended,
            Err(error) => {
                report_panic(&error);
                Outcome::Ended
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "cleaner job failed; no data was lost");
                cleaner.failed(&error);
                self.stats.send_modify(|stats| stats.failed_jobs += 1);
                Outcome::Failed
            }
        };
        (outcome, Some(cleaner))
    }

    /// The rate grows with the backlog to keep it bounded. On a full disk there is no limit, since
    /// no writes compete with the cleaner.
    fn pace(&self, backlog_bytes: u64) -> u64 {
        if self.pool.level() != DiskLevel::Normal {
            return u64::MAX;
        }
        let segments_behind = backlog_bytes / self.segment_bytes;
        self.bytes_per_second.saturating_mul(1 + segments_behind)
    }

    async fn commit(
        &self,
        cleaner: &mut Cleaner,
        cleaned: Cleaned,
        host: &dyn LogHost,
        begin: Instant,
    ) -> Outcome {
        let records = cleaned.records();
        let committed =
            if records.is_empty() { Ok(()) } else { host.commit(records.to_vec()).await };
        match committed {
            Ok(()) => {
                let report = cleaned.report();
                cleaner.install(cleaned);
                self.count(report, begin);
                Outcome::Done
            }
            // Recovery determines whether it was committed.
            Err(NotCommitted::Unknown) => Outcome::Ended,
            Err(NotCommitted::Rejected(why)) => {
                tracing::warn!(why, "failed to commit a cleaner job; no data was lost");
                cleaner.discard(cleaned);
                self.stats.send_modify(|stats| stats.failed_jobs += 1);
                Outcome::Failed
            }
        }
    }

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

/// Checkpoints the producers, so that the sealed files they were recovered from can be deleted.
async fn checkpoint(host: &dyn LogHost) -> Result<(), Outcome> {
    host.checkpoint().await.map_err(|error| match error {
        NotCommitted::Unknown => Outcome::Ended,
        NotCommitted::Rejected(why) => {
            tracing::warn!(why, "failed to checkpoint the producers");
            Outcome::Failed
        }
    })
}

fn plan(mut cleaner: Cleaner, host: &dyn LogHost) -> (Cleaner, Option<Job>) {
    let job = cleaner.plan(&CleanerInputs {
        now: host.confirmed_now(),
        views_csn: host.checkpointed_csn(),
        is_compacted: &*host.compacted(),
        state_since: host.state_since(),
    });
    (cleaner, job)
}

fn report_panic(error: &tokio::task::JoinError) {
    if error.is_panic() {
        tracing::error!(%error, "the cleaner has stopped; restart the broker");
    }
}
