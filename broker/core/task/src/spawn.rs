//! Tasks that run once: their failure goes to their owner, or only to the log.

use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::task::{JoinError, JoinHandle, JoinSet};

use crate::{Canceled, TaskError, TaskFuture, catch, long_polls};

/// The handle of a task, and the future of its result. Dropping it lets the task run to its end,
/// unless it is set to [abort on drop](Self::abort_on_drop).
#[derive(Debug)]
pub struct Task<T> {
    handle: JoinHandle<Result<T, TaskError>>,
    aborts_on_drop: bool,
}

impl<T> Task<T> {
    /// Cancels the task at its next wait.
    pub fn abort(&self) {
        self.handle.abort();
    }

    /// Makes dropping this handle cancel the task.
    #[must_use]
    pub fn abort_on_drop(mut self) -> Self {
        self.aborts_on_drop = true;
        self
    }

    /// Whether the task has ended, in any way.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

impl<T> Future for Task<T> {
    type Output = Result<T, TaskError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.handle).poll(context).map(flatten)
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        if self.aborts_on_drop {
            self.abort();
        }
    }
}

/// Spawns a task whose owner waits for it, and handles its failure. The task continues if the owner
/// is canceled, so this also keeps a client's disconnect from stopping a change halfway.
#[must_use = "await the task, or use `spawn_expendable`"]
pub fn spawn_awaited<T: Send + 'static>(
    task: &'static str,
    future: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    Task { handle: tokio::spawn(observed(task, Box::pin(future))), aborts_on_drop: false }
}

/// Spawns a task whose panic is only logged and counted. Nothing may wait forever, or go wrong, if
/// it ends halfway.
pub fn spawn_expendable(
    task: &'static str,
    future: impl Future<Output = ()> + Send + 'static,
) -> Task<()> {
    spawn_awaited(task, future)
}

/// Tasks of one kind, such as the connections of a listener. The failure of one does not affect the
/// others, and dropping the set cancels all of them.
#[derive(Debug)]
pub struct TaskSet<T> {
    task: &'static str,
    running: JoinSet<Result<T, TaskError>>,
}

impl<T: Send + 'static> TaskSet<T> {
    /// Creates an empty set, whose tasks are reported under the name `task`.
    #[must_use]
    pub fn new(task: &'static str) -> Self {
        Self { task, running: JoinSet::new() }
    }

    /// Spawns a task in this set.
    pub fn spawn(&mut self, future: impl Future<Output = T> + Send + 'static) {
        self.running.spawn(observed(self.task, Box::pin(future)));
    }

    /// Waits for any task to end, and removes it. Returns `None` at once if the set is empty.
    /// Canceling this loses no result.
    pub async fn join_next(&mut self) -> Option<Result<T, TaskError>> {
        self.running.join_next().await.map(flatten)
    }

    /// Removes a task that has already ended, if there is one.
    pub fn try_join_next(&mut self) -> Option<Result<T, TaskError>> {
        self.running.try_join_next().map(flatten)
    }

    /// The number of tasks that have not been removed, including those that have ended.
    #[must_use]
    pub fn len(&self) -> usize {
        self.running.len()
    }

    /// Whether all tasks have been removed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }
}

/// Adds to a task's future the reports of its panic and of its long polls.
fn observed<T>(
    task: &'static str,
    future: TaskFuture<'static, T>,
) -> impl Future<Output = Result<T, TaskError>> {
    catch(task, long_polls::timed(task, future))
}

fn flatten<T>(joined: Result<Result<T, TaskError>, JoinError>) -> Result<T, TaskError> {
    joined.unwrap_or_else(|error| {
        // Only a destructor can panic outside of `catch`.
        Err(if error.is_panic() { TaskError::Panicked("destructor") } else { Canceled.into() })
    })
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_panic_and_a_cancellation_are_different_errors() {
        let panicking = spawn_awaited("swap", async { panic!("scripted") });
        assert_eq!(panicking.await, Err::<(), _>(TaskError::Panicked("swap")));

        let aborted = spawn_awaited("swap", pending::<()>());
        aborted.abort();
        assert_eq!(aborted.await, Err(Canceled.into()));
    }

    #[tokio::test]
    async fn a_dropped_task_continues_unless_it_aborts_on_drop() {
        let (sender, receiver) = oneshot::channel();
        drop(spawn_awaited("change", async { sender.send(1) }));
        assert_eq!(receiver.await, Ok(1));

        let (sender, receiver) = oneshot::channel();
        drop(spawn_awaited("watch", async { sender.send(1) }).abort_on_drop());
        receiver.await.unwrap_err();
    }

    #[tokio::test]
    async fn a_panic_in_a_set_leaves_the_other_tasks_running() {
        let mut connections = TaskSet::new("connection");
        let (sender, receiver) = oneshot::channel();
        connections.spawn(receiver);
        connections.spawn(async { panic!("scripted") });
        assert_eq!(connections.join_next().await, Some(Err(TaskError::Panicked("connection"))));
        sender.send(7).unwrap();
        assert_eq!(connections.join_next().await, Some(Ok(Ok(7))));
    }
}
