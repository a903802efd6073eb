//! Catches the panics of long-lived tasks, so that no task stops unnoticed.
//!
//! A panic is logged, counted, and shown by `logmill status`. The task's commits in flight are not
//! canceled, so the task is restarted only after they have an outcome, and then continues from the
//! durable state.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::Poll;
use std::time::Duration;

use logmill_model::{DeploymentName, as_ms};
use logmill_wire::TaskPanics;
use metrics::counter;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::commit::Sequencer;

/// The delay before a task is restarted after its first panic.
const BACKOFF_FIRST: Duration = Duration::from_millis(100);
/// The longest delay before a restart, however often the task has panicked.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long after its last panic a task is removed from the status, and its backoff is reset.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);

/// The error for a task that has panicked. The panic is already logged and counted.
#[derive(Debug, Clone, Copy)]
pub struct Panicked {
    /// How long to wait before restarting the task: 100 ms, doubled for each recent panic, up to 30
    /// s.
    pub backoff: Duration,
}

/// The number of recent panics and the time of the last one, by task name and deployment.
#[derive(Default)]
struct RecentPanics(BTreeMap<(&'static str, Option<DeploymentName>), (u32, Instant)>);

impl RecentPanics {
    /// Counts a panic, and returns the backoff for its task.
    fn add(
        &mut self,
        task: &'static str,
        deployment: Option<&DeploymentName>,
        now: Instant,
    ) -> Panicked {
        self.expire(now);
        let (count, last) = self.0.entry((task, deployment.cloned())).or_insert((0, now));
        let backoff = BACKOFF_FIRST.saturating_mul(2_u32.saturating_pow(*count)).min(BACKOFF_MAX);
        *count = count.saturating_add(1);
        *last = now;
        Panicked { backoff }
    }

    fn list(&mut self, now: Instant) -> Vec<TaskPanics> {
        self.expire(now);
        let all = self.0.iter().map(|((task, deployment), (count, last))| TaskPanics {
            task: (*task).to_owned(),
            deployment: deployment.clone(),
            count: *count,
            age_ms: as_ms(now.duration_since(*last)),
        });
        all.collect()
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, last)| now.duration_since(*last) < FORGOTTEN_AFTER);
    }
}

/// Runs long-lived tasks, reports their panics, and restarts them.
pub struct TaskSupervisor {
    sequencer: Sequencer,
    panics: parking_lot::Mutex<RecentPanics>,
}

impl TaskSupervisor {
    pub(super) fn new(sequencer: Sequencer) -> Self {
        Self { sequencer, panics: parking_lot::Mutex::default() }
    }

    /// Runs the future that `start` creates, and a new one after each panic, with a backoff in
    /// between. Returns when a future completes, or when `stop` is canceled during a backoff.
    /// `task` is the name to report, such as `retention`.
    pub async fn supervise<F: Future<Output = ()>>(
        &self,
        task: &'static str,
        stop: &CancellationToken,
        mut start: impl FnMut() -> F,
    ) {
        while let Err(Panicked { backoff }) = self.catch_panic(task, None, start()).await {
            if stop.run_until_cancelled(sleep(backoff)).await.is_none() {
                return;
            }
        }
    }

    /// Runs a future, and catches its panic. `task` is the name under which a panic is logged and
    /// shown in the status, such as `lane`.
    ///
    /// # Errors
    /// [`Panicked`] if the future panics. By then the panic is reported, and every commit that the
    /// future has proposed has an outcome.
    pub fn catch_panic<F: Future>(
        &self,
        task: &'static str,
        deployment: Option<&DeploymentName>,
        future: F,
    ) -> impl Future<Output = Result<F::Output, Panicked>> {
        let mut future = Box::pin(future);
        let caught = poll_fn(move |context| {
            match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context))) {
                Ok(poll) => poll.map(Ok),
                Err(payload) => {
                    Poll::Ready(Err(self.report_panic(task, deployment, message(&*payload))))
                }
            }
        });
        async move {
            let result = caught.await;
            if result.is_err() {
                self.sequencer.wait_for_proposed().await;
            }
            result
        }
    }

    /// Logs and counts a panic, such as one that was caught on another thread, and returns the
    /// backoff before a restart. `cause` may contain user data, so it appears only in the log, and
    /// not in the status.
    pub fn report_panic(
        &self,
        task: &'static str,
        deployment: Option<&DeploymentName>,
        cause: &str,
    ) -> Panicked {
        let name = deployment.map(DeploymentName::as_str);
        tracing::error!(
            task,
            deployment = name,
            cause,
            "a task panicked; this is a bug in Logmill"
        );
        counter!("logmill_task_panics_total").increment(1);
        self.panics.lock().add(task, deployment, Instant::now())
    }

    /// Lists the tasks that have panicked within the last hour.
    pub fn recent_panics(&self) -> Vec<TaskPanics> {
        self.panics.lock().list(Instant::now())
    }
}

/// Extracts the message from the payload of a panic.
fn message(payload: &(dyn Any + Send)) -> &str {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("unknown")
}

#[cfg(test)]
mod tests {
    use logmill_log::MemoryStore;

    use super::*;
    use crate::clock::Clock;
    use crate::database::Database;
    use crate::testing::Disk as _;

    #[test]
    fn the_backoff_doubles_up_to_its_limit_until_the_task_is_forgotten() {
        let now = Instant::now();
        let mut panics = RecentPanics::default();
        let backoffs: Vec<_> = (0..40).map(|_| panics.add("a", None, now).backoff).collect();
        assert_eq!(backoffs[..3], [100, 200, 400].map(Duration::from_millis));
        assert_eq!(backoffs[39], BACKOFF_MAX);
        assert_eq!(panics.add("b", None, now).backoff, BACKOFF_FIRST);
        assert_eq!(panics.list(now).len(), 2);
        assert!(panics.list(now + FORGOTTEN_AFTER).is_empty());
        assert_eq!(panics.add("a", None, now + FORGOTTEN_AFTER).backoff, BACKOFF_FIRST);
    }

    #[tokio::test]
    async fn a_task_that_panics_is_reported_and_restarted() {
        let (log, state) = MemoryStore::default().open_log().unwrap();
        let db = Database::start(log, state, Clock::machine(), Duration::MAX, None).db;
        let mut starts = 0;
        let start = || {
            starts += 1;
            let attempt = starts;
            async move { assert!(attempt > 2, "scripted") }
        };
        db.tasks.supervise("retention", &CancellationToken::new(), start).await;
        assert_eq!(starts, 3);
        let panics = db.tasks.recent_panics();
        assert_eq!((panics[0].task.as_str(), panics[0].count), ("retention", 2));
        db.sequencer.close().await.unwrap();
    }
}
