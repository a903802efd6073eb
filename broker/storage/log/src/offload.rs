//! Runs a future that alternates between long computations and waits, such as a report on a million
//! partitions, without stalling the async runtime.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::Notify;

use crate::{TaskFuture, run_blocking};

/// Polls `work` on the blocking thread pool, so that its computations delay no other task.
///
/// Unlike `block_on` in a blocking task, it holds no thread while `work` waits, and dropping it
/// cancels `work`. A wait for the object store must not hold a thread, because resolving its host
/// name needs one too. Returns `None` if the runtime is shutting down, and passes on a panic.
pub async fn offload<T: Send + 'static>(mut work: TaskFuture<'static, T>) -> Option<T> {
    let wakeup = Arc::new(Wakeup::default());
    loop {
        let waker = Waker::from(Arc::clone(&wakeup));
        let poll_once = move || (work.as_mut().poll(&mut Context::from_waker(&waker)), work);
        match run_blocking(poll_once).await? {
            (Poll::Ready(result), _) => return Some(result),
            (Poll::Pending, unfinished) => work = unfinished,
        }
        wakeup.0.notified().await;
    }
}

/// A waker that signals the task which polls the offloaded future.
#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn waiting_work_leaves_its_thread_to_the_work_that_it_waits_for() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.max_blocking_threads(1).build().unwrap().block_on(async {
            let (sender, receiver) = oneshot::channel();
            let (received, _) =
                tokio::join!(offload(Box::pin(receiver)), run_blocking(|| sender.send(7)));
            assert_eq!(received, Some(Ok(7)));
        });
    }
}
