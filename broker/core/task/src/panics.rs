//! Catches, logs and counts panics.

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::Poll;

use logmill_model::DeploymentName;

use crate::Canceled;

/// Why a task has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TaskError {
    /// The task with this name has panicked. The panic's message is only in the log, since it may
    /// contain user data.
    #[error("the task `{0}` panicked; this is a bug in Logmill")]
    Panicked(&'static str),
    /// The task was aborted, or its runtime is shutting down.
    #[error(transparent)]
    Canceled(#[from] Canceled),
}

/// A guard that calls its function if it is dropped during a panic. The function must not panic
/// itself.
pub struct OnPanic<F: Fn()>(pub F);

impl<F: Fn()> Drop for OnPanic<F> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            (self.0)();
        }
    }
}

/// Runs `future` in the calling task, and keeps its panic from ending that task.
///
/// # Errors
/// [`TaskError::Panicked`] with the name `task`, once the panic is logged and counted.
pub fn catch<F: Future>(
    task: &'static str,
    future: F,
) -> impl Future<Output = Result<F::Output, TaskError>> {
    let caught = catch_message(future);
    async move {
        caught.await.map_err(|cause| {
            report(task, None, &cause);
            TaskError::Panicked(task)
        })
    }
}

/// Runs `future`, and returns the message of its panic as an error.
pub(crate) fn catch_message<F: Future>(
    future: F,
) -> impl Future<Output = Result<F::Output, String>> {
    let mut future = Box::pin(future);
    poll_fn(move |context| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context))) {
        Ok(poll) => poll.map(Ok),
        Err(payload) => Poll::Ready(Err(message(&*payload).to_owned())),
    })
}

/// Logs the failure of a task, and counts it in the metric that the alert on panics uses.
pub(crate) fn report(task: &'static str, deployment: Option<&DeploymentName>, cause: &str) {
    let deployment = deployment.map(DeploymentName::as_str);
    tracing::error!(task, deployment, cause, "a task panicked; this is a bug in Logmill");
    metrics::counter!("logmill_task_panics_total").increment(1);
}

/// Extracts the message from the payload of a panic.
fn message(payload: &(dyn Any + Send)) -> &str {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("unknown")
}
