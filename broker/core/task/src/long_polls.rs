//! Finds tasks that compute for long without waiting, which delays every connection of their thread.

use std::future::poll_fn;
use std::sync::OnceLock;
use std::time::Duration;

use logmill_platform::thread_cpu_time;

use crate::TaskFuture;

/// A poll of a task that took longer than the limit.
#[derive(Debug, Clone, Copy)]
pub struct LongPoll {
    /// The name with which the task was spawned.
    pub task: &'static str,
    /// The CPU time of the poll. Unlike the elapsed time, it does not grow on a busy machine.
    pub cpu_time: Duration,
}

struct Reporter {
    limit: Duration,
    report: Box<dyn Fn(LongPoll) + Send + Sync>,
}

static REPORTER: OnceLock<Reporter> = OnceLock::new();

/// Has `report` called after each poll of any task of this process that takes more CPU time than
/// `limit`. This is for tests, since it adds two system calls to every poll. Only the first call has
/// an effect.
pub fn report_long_polls(limit: Duration, report: impl Fn(LongPoll) + Send + Sync + 'static) {
    REPORTER.get_or_init(|| Reporter { limit, report: Box::new(report) });
}

/// Measures each poll of `future`, if long polls are being reported.
pub(crate) fn timed<T>(
    task: &'static str,
    mut future: TaskFuture<'static, T>,
) -> impl Future<Output = T> {
    poll_fn(move |context| {
        let Some(Reporter { limit, report }) = REPORTER.get() else {
            return future.as_mut().poll(context);
        };
        let before = thread_cpu_time();
        let poll = future.as_mut().poll(context);
        let cpu_time = thread_cpu_time().saturating_sub(before);
        if cpu_time > *limit {
            report(LongPoll { task, cpu_time });
        }
        poll
    })
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::{offload, spawn_awaited};

    #[tokio::test]
    async fn a_computation_is_reported_unless_it_is_offloaded() {
        const LIMIT: Duration = Duration::from_millis(20);
        static REPORTED: Mutex<Vec<&str>> = Mutex::new(Vec::new());
        async fn compute() {
            let end = thread_cpu_time() + 2 * LIMIT;
            while thread_cpu_time() < end {}
        }

        report_long_polls(LIMIT, |poll| REPORTED.lock().push(poll.task));
        spawn_awaited("inline", compute()).await.unwrap();
        spawn_awaited("offloaded", offload(Box::pin(compute()))).await.unwrap().unwrap();
        let reported = REPORTED.lock();
        assert!(reported.contains(&"inline") && !reported.contains(&"offloaded"), "{reported:?}");
    }
}
