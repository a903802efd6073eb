//! Restarts long-lived tasks, so that none stops unnoticed.
//!
//! Such a task has failed if it panics, or if it returns although nobody has stopped it. A failure
//! is logged and counted, and `logmill status` shows those of a shard's tasks. The task's commits in
//! flight are not canceled, so it is restarted only after they have an outcome, and then continues
//! from the durable state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use logmill_model::DeploymentName;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::{Task, TaskFuture, panics, spawn_awaited};

/// The delay before a task is restarted after its first failure.
const BACKOFF_FIRST: Duration = Duration::from_millis(100);
/// The longest delay before a restart, however often the task has failed.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long after its last failure a task is removed from the status, and its backoff is reset.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);
/// How long after a task has returned its stop may still be announced. A task can learn from a
/// commit that the log has failed before the log reports that.
const STOP_GRACE: Duration = Duration::from_millis(100);

/// The error for a task that has failed. The failure is already logged and counted.
#[derive(Debug, Clone, Copy)]
pub struct Failed {
    /// How long to wait before restarting the task: 100 ms, doubled for each recent failure, up to
    /// 30 s.
    pub backoff: Duration,
}

/// A task that has failed within the last hour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecentFailure {
    /// The name of the task, such as `retention`.
    pub task: &'static str,
    /// The deployment that the task belongs to, if any.
    pub deployment: Option<DeploymentName>,
    /// How often it has failed without an hour's pause.
    pub count: u32,
    /// The time since its last failure.
    pub age: Duration,
}

/// The number of recent failures and the time of the last one, by task name and deployment.
#[derive(Default)]
struct RecentFailures(BTreeMap<(&'static str, Option<DeploymentName>), (u32, Instant)>);

impl RecentFailures {
    /// Counts a failure, and returns the backoff for its task.
    fn add(
        &mut self,
        task: &'static str,
        deployment: Option<&DeploymentName>,
        now: Instant,
    ) -> Failed {
        self.expire(now);
        let (count, last) = self.0.entry((task, deployment.cloned())).or_insert((0, now));
        let backoff = BACKOFF_FIRST.saturating_mul(2_u32.saturating_pow(*count)).min(BACKOFF_MAX);
        *count = count.saturating_add(1);
        *last = now;
        Failed { backoff }
    }

    fn list(&mut self, now: Instant) -> Vec<RecentFailure> {
        self.expire(now);
        let all = self.0.iter().map(|((task, deployment), (count, last))| RecentFailure {
            task,
            deployment: deployment.clone(),
            count: *count,
            age: now.duration_since(*last),
        });
        all.collect()
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, last)| now.duration_since(*last) < FORGOTTEN_AFTER);
    }
}

/// Runs long-lived tasks, reports their failures, and restarts them. Clones share their state.
#[derive(Clone)]
pub struct TaskSupervisor(Arc<Shared>);

struct Shared {
    wait_for_commits: Box<dyn Fn() -> TaskFuture<'static, ()> + Send + Sync>,
    failures: Mutex<RecentFailures>,
    /// Canceled once tasks are expected to return.
    ending: CancellationToken,
    spawned: TaskTracker,
}

impl Default for TaskSupervisor {
    /// Creates a supervisor of tasks that commit nothing.
    fn default() -> Self {
        Self::new(|| Box::pin(async {}))
    }
}

impl TaskSupervisor {
    /// Creates a supervisor that awaits `wait_for_commits` after each failure. That must resolve
    /// once every commit that has been proposed has an outcome.
    pub fn new(
        wait_for_commits: impl Fn() -> TaskFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Shared {
            wait_for_commits: Box::new(wait_for_commits),
            failures: Mutex::default(),
            ending: CancellationToken::new(),
            spawned: TaskTracker::new(),
        }))
    }

    /// Spawns a task that runs the future that `start` creates, and a new one after each failure,
    /// with a backoff in between. The future must return once `stop` is canceled, and not before.
    pub fn spawn_restarted<F: Future<Output = ()> + Send + 'static>(
        &self,
        task: &'static str,
        stop: CancellationToken,
        mut start: impl FnMut() -> F + Send + 'static,
    ) -> Task<()> {
        let this = self.clone();
        let restarting = async move {
            while let Err(Failed { backoff }) = this.watch(task, None, &stop, start()).await {
                if stop.run_until_cancelled(sleep(backoff)).await.is_none() {
                    return;
                }
            }
        };
        spawn_awaited(task, self.0.spawned.track_future(restarting))
    }

    /// Runs a future that must not return before `stop` is canceled, for a caller that restarts it
    /// together with others.
    ///
    /// # Errors
    /// [`Failed`] if the future panics or returns early. By then the failure is reported, and every
    /// commit that the future has proposed has an outcome.
    pub fn watch<F: Future<Output = ()>>(
        &self,
        task: &'static str,
        deployment: Option<&DeploymentName>,
        stop: &CancellationToken,
        future: F,
    ) -> impl Future<Output = Result<(), Failed>> {
        let caught = self.catch_panic(task, deployment, future);
        async move {
            caught.await?;
            tokio::select! {
                biased;
                () = stop.cancelled() => Ok(()),
                () = self.0.ending.cancelled() => Ok(()),
                () = sleep(STOP_GRACE) => {
                    let failed = self.report_panic(task, deployment, "it ended without being stopped");
                    (self.0.wait_for_commits)().await;
                    Err(failed)
                }
            }
        }
    }

    /// Runs a future, and catches its panic. `task` is the name under which a panic is logged and
    /// shown in the status, such as `activation`.
    ///
    /// # Errors
    /// [`Failed`] if the future panics. By then the panic is reported, and every commit that the
    /// future has proposed has an outcome.
    pub fn catch_panic<F: Future>(
        &self,
        task: &'static str,
        deployment: Option<&DeploymentName>,
        future: F,
    ) -> impl Future<Output = Result<F::Output, Failed>> {
        let caught = panics::catch_message(future);
        async move {
            let cause = match caught.await {
                Ok(output) => return Ok(output),
                Err(cause) => cause,
            };
            let failed = self.report_panic(task, deployment, &cause);
            (self.0.wait_for_commits)().await;
            Err(failed)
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
    ) -> Failed {
        panics::report(task, deployment, cause);
        self.0.failures.lock().add(task, deployment, Instant::now())
    }

    /// Lists the tasks that have failed within the last hour.
    #[must_use]
    pub fn recent_failures(&self) -> Vec<RecentFailure> {
        self.0.failures.lock().list(Instant::now())
    }

    /// Lets tasks return from now on, even before their own stop. Call it when a shutdown begins, or
    /// the log has failed.
    pub fn expect_ends(&self) {
        self.0.ending.cancel();
    }

    /// Waits until all tasks of [`spawn_restarted`](Self::spawn_restarted) have ended.
    pub async fn wait_for_all(&self) {
        self.0.spawned.close();
        self.0.spawned.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::blocking;

    #[test]
    fn the_backoff_doubles_up_to_its_limit_until_the_task_is_forgotten() {
        let now = Instant::now();
        let mut failures = RecentFailures::default();
        let backoffs: Vec<_> = (0..40).map(|_| failures.add("a", None, now).backoff).collect();
        assert_eq!(backoffs[..3], [100, 200, 400].map(Duration::from_millis));
        assert_eq!(backoffs[39], BACKOFF_MAX);
        assert_eq!(failures.add("b", None, now).backoff, BACKOFF_FIRST);
        assert_eq!(failures.list(now).len(), 2);
        assert!(failures.list(now + FORGOTTEN_AFTER).is_empty());
        assert_eq!(failures.add("a", None, now + FORGOTTEN_AFTER).backoff, BACKOFF_FIRST);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_restarted_after_a_panic_on_any_thread_and_after_an_early_return() {
        static WAITS_FOR_COMMITS: AtomicU32 = AtomicU32::new(0);
        let tasks = TaskSupervisor::new(|| {
            Box::pin(async { _ = WAITS_FOR_COMMITS.fetch_add(1, Ordering::Relaxed) })
        });
        let stop = CancellationToken::new();
        let mut starts = 0;
        tasks.spawn_restarted("retention", stop.clone(), move || {
            let (failures, stop) = (starts, stop.clone());
            starts += 1;
            async move {
                assert_eq!(WAITS_FOR_COMMITS.load(Ordering::Relaxed), failures);
                match failures {
                    0 => panic!("scripted"),
                    1 => blocking(|| panic!("scripted")).await.unwrap_or(()),
                    2 => {}
                    _ => stop.cancel(),
                }
            }
        });
        tokio::time::timeout(BACKOFF_MAX, tasks.wait_for_all()).await.unwrap();
        let failures = tasks.recent_failures();
        assert_eq!((failures[0].task, failures[0].count), ("retention", 3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_may_return_shortly_before_the_end_is_announced() {
        let (tasks, stop) = (TaskSupervisor::default(), CancellationToken::new());
        let announcing = async {
            tokio::time::advance(STOP_GRACE / 2).await;
            tasks.expect_ends();
        };
        let (watched, ()) = tokio::join!(tasks.watch("lane", None, &stop, async {}), announcing);
        watched.unwrap();
        assert_eq!(tasks.recent_failures(), []);
    }
}
