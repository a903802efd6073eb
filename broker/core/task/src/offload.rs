//! Runs a step of a task on another thread, so that it delays no other task. A panic of the step
//! continues in the task, as if the step had run there.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::{Notify, oneshot};

use crate::{TaskError, TaskFuture, catch};

/// The error for work that has not run to its end because nobody needs it any longer: the runtime is
/// shutting down, or the task was aborted. It never stands for a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the task was canceled")]
pub struct Canceled;

/// Starts `work` on the blocking thread pool, and returns a future of its result. The work continues
/// if that future is dropped.
///
/// # Errors
/// [`Canceled`] if the runtime is shutting down.
pub fn blocking<T, W>(work: W) -> impl Future<Output = Result<T, Canceled>> + use<T, W>
where
    T: Send + 'static,
    W: FnOnce() -> T + Send + 'static,
{
    let running = tokio::task::spawn_blocking(work);
    async {
        match running.await {
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            result => result.or(Err(Canceled)),
        }
    }
}

/// Runs `work` as [`blocking`] does, but returns its panic as an error, for a caller that can go on.
///
/// # Errors
/// [`TaskError::Panicked`] with the name `task`, or [`Canceled`] if the runtime is shutting down.
pub async fn blocking_caught<T: Send + 'static>(
    task: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, TaskError> {
    Ok(catch(task, blocking(work)).await??)
}

/// Runs `work` as [`blocking`] does if it `is_large`. Otherwise runs it in place, which saves two
/// changes of threads.
///
/// # Errors
/// [`Canceled`] if the runtime is shutting down.
pub async fn blocking_if<T: Send + 'static>(
    is_large: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Canceled> {
    if is_large { blocking(work).await } else { Ok(work()) }
}

/// Polls `work` on the blocking thread pool, for a future that computes much between its waits.
///
/// Unlike `block_on` in a blocking task, it holds no thread while `work` waits, and dropping it
/// cancels `work`. A wait for the object store must not hold a thread, because resolving its host
/// name needs one too.
///
/// # Errors
/// [`Canceled`] if the runtime is shutting down.
pub async fn offload<T: Send + 'static>(work: TaskFuture<'static, T>) -> Result<T, Canceled> {
    offload_while(|| true, work).await
}

/// Runs `work` in the calling task, but as [`offload`] does for as long as it `is_large`. That is
/// asked before each poll, so `work` must wait or yield between becoming large and computing.
///
/// # Errors
/// [`Canceled`] if the runtime is shutting down.
pub async fn offload_while<T: Send + 'static>(
    is_large: impl Fn() -> bool,
    mut work: TaskFuture<'static, T>,
) -> Result<T, Canceled> {
    let wakeup = Arc::new(Wakeup::default());
    loop {
        let in_place = poll_fn(|context| {
            if is_large() { Poll::Ready(None) } else { work.as_mut().poll(context).map(Some) }
        });
        if let Some(result) = in_place.await {
            return Ok(result);
        }

        let waker = Waker::from(Arc::clone(&wakeup));
        let poll_once = move || (work.as_mut().poll(&mut Context::from_waker(&waker)), work);
        match blocking(poll_once).await? {
            (Poll::Ready(result), _) => return Ok(result),
            (Poll::Pending, unfinished) => work = unfinished,
        }
        wakeup.0.notified().await;
    }
}

/// Runs `work` as [`offload`] does if it `is_large`, and otherwise in the calling task.
///
/// # Errors
/// [`Canceled`] if the runtime is shutting down.
pub async fn offload_if<T: Send + 'static>(
    is_large: bool,
    work: TaskFuture<'static, T>,
) -> Result<T, Canceled> {
    if is_large { offload(work).await } else { Ok(work.await) }
}

/// Starts `work` on a new thread with this name, and returns a future of its result. This is for
/// work that lowers the priority of its thread, or that runs for hours.
///
/// # Errors
/// If the thread cannot be created.
pub fn on_thread<T, W>(
    name: &'static str,
    work: W,
) -> std::io::Result<impl Future<Output = T> + use<T, W>>
where
    T: Send + 'static,
    W: FnOnce() -> T + Send + 'static,
{
    let (sender, receiver) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.to_owned());
    // Sending fails only if the caller has stopped waiting.
    thread.spawn(move || drop(sender.send(catch_unwind(AssertUnwindSafe(work)))))?;
    Ok(async {
        let result = receiver.await.expect("the thread sends even its panic");
        result.unwrap_or_else(|panic| resume_unwind(panic))
    })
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
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use super::*;

    #[test]
    fn waiting_work_leaves_its_thread_to_the_work_that_it_waits_for() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.max_blocking_threads(1).build().unwrap().block_on(async {
            let (sender, receiver) = oneshot::channel();
            let sending = async { blocking(|| sender.send(7)).await };
            let (received, _) = tokio::join!(offload(Box::pin(receiver)), sending);
            assert_eq!(received, Ok(Ok(7)));
        });
    }

    #[tokio::test]
    async fn work_leaves_the_async_thread_only_while_it_is_large() {
        static IS_LARGE: AtomicBool = AtomicBool::new(false);
        let async_thread = std::thread::current().id();
        let work = async move {
            let mut offloaded = Vec::new();
            for is_large in [false, true, true, false] {
                IS_LARGE.store(is_large, Relaxed);
                tokio::task::yield_now().await;
                offloaded.push(std::thread::current().id() != async_thread);
            }
            offloaded
        };
        let offloaded = offload_while(|| IS_LARGE.load(Relaxed), Box::pin(work)).await;
        assert_eq!(offloaded, Ok(vec![false, true, true, false]));
    }

    #[tokio::test]
    async fn a_panic_on_another_thread_continues_in_the_caller() {
        fn fail() {
            panic!("scripted");
        }
        let panicked = TaskError::Panicked("lane");
        assert_eq!(catch("lane", blocking(fail)).await, Err(panicked));
        assert_eq!(catch("lane", offload(Box::pin(async { fail() }))).await, Err(panicked));
        assert_eq!(catch("lane", on_thread("replay", fail).unwrap()).await, Err(panicked));
        assert_eq!(blocking_caught("lane", fail).await, Err(panicked));
    }
}
