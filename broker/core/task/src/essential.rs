//! Tasks whose panic ends the process, or the shard that they serve.

use tokio::sync::watch;

use crate::{OnPanic, Task, spawn_awaited};

/// Spawns a task that cannot be restarted, such as the writer of a log. If it panics, `fail` is called
/// with its name, and must stop everything that depends on it.
pub fn spawn_essential<T: Send + 'static>(
    task: &'static str,
    future: impl Future<Output = T> + Send + 'static,
    fail: impl Fn(&'static str) + Send + 'static,
) -> Task<T> {
    let future = Box::pin(future);
    spawn_awaited(task, async move {
        let _guard = OnPanic(move || fail(task));
        future.await
    })
}

/// Spawns the tasks without which a broker cannot run, and reports the first of them that panics.
/// Clones share that report.
#[derive(Debug, Clone, Default)]
pub struct EssentialTasks(watch::Sender<Option<&'static str>>);

impl EssentialTasks {
    /// Spawns a task whose panic resolves [`panicked`](Self::panicked).
    pub fn spawn(
        &self,
        task: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> Task<()> {
        let first = self.0.clone();
        spawn_essential(task, future, move |task| {
            first.send_modify(|first| *first = first.or(Some(task)))
        })
    }

    /// Waits until a task has panicked, and returns the name of the first that did. The caller must
    /// then stop the broker.
    pub async fn panicked(&self) -> &'static str {
        let mut first = self.0.subscribe();
        // Cannot fail: `self` owns a sender.
        let task = first.wait_for(Option::is_some).await.ok().and_then(|task| *task);
        task.unwrap_or_default()
    }
}
