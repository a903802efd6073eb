//! Guards and task helpers that keep a panic in background work from going unnoticed.

use std::panic::resume_unwind;

use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::TaskFuture;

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

/// Spawns the tasks without which a broker cannot run, and reports the first of them that panics.
/// Clones share that report.
#[derive(Debug, Clone, Default)]
pub struct EssentialTasks(watch::Sender<Option<&'static str>>);

impl EssentialTasks {
    /// Spawns an essential task with the name `task`. Like [`spawn_logged`], but a panic also
    /// resolves [`panicked`](Self::panicked).
    pub fn spawn(
        &self,
        task: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        let first = self.0.clone();
        let on_panic = move || first.send_modify(|first| *first = first.or(Some(task)));
        spawn_guarded(task, Box::pin(future), Box::new(on_panic))
    }

    /// Waits until a task has panicked, and returns the name of the first that did.
    pub async fn panicked(&self) -> &'static str {
        let mut first = self.0.subscribe();
        // Cannot fail: `self` owns a sender.
        let task = first.wait_for(Option::is_some).await.ok().and_then(|task| *task);
        task.unwrap_or_default()
    }
}

/// Spawns a task, and logs an error if it panics. `task` is its name, such as `trace exporter`.
pub fn spawn_logged(
    task: &'static str,
    future: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    spawn_guarded(task, Box::pin(future), Box::new(|| ()))
}

/// Runs `work` on the blocking thread pool, and propagates its panic. Returns `None` if the runtime
/// is shutting down.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    match spawn_blocking(work).await {
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        result => result.ok(),
    }
}

fn spawn_guarded(
    task: &'static str,
    future: TaskFuture<'static, ()>,
    on_panic: Box<dyn Fn() + Send>,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        let _guard = OnPanic(move || {
            tracing::error!(task, "a task panicked; this is a bug in Logmill");
            on_panic();
        });
        future.await;
    })
}
