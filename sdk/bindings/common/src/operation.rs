//! [`Operation`], a future that the thread of Python or JavaScript polls, and the Tokio runtime
//! that does its IO.

use std::task::{Context, Poll, Waker};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

use crate::unfinished::Unfinished;
use crate::{Failure, Result};

/// A call to a [`Handle`](crate::Handle) that is in progress. It does nothing until it is polled,
/// and dropping it cancels it.
pub struct Operation {
    /// The call's future, or `None` once it has completed or was canceled.
    future: Option<BoxFuture<'static, Result>>,
    /// The process's runtime, or the failure to start it.
    process: Result<&'static Process>,
    origin: Origin,
}

impl Operation {
    pub(crate) fn new(future: impl Future<Output = Result> + Send + 'static) -> Self {
        Self { future: Some(Box::pin(future)), process: process(), origin: Origin::default() }
    }

    /// Returns the result if it is ready. Otherwise `waker` is called, on any thread, when the
    /// operation should be polled again.
    pub fn poll(&mut self, waker: &Waker) -> Poll<Result> {
        if !self.origin.is_this_process() {
            // A fork copies greenlets and coroutines, but not the thread that would wake them. The
            // destructor could wait for a lock of that thread.
            std::mem::forget(self.future.take());
            return Poll::Ready(Err(Failure::invalid("the call began in another process")));
        }

        let _entered = self.process.clone()?.runtime.enter();
        let future = self.future.as_mut().ok_or_else(|| Failure::invalid("the call has ended"))?;
        let polled = future.as_mut().poll(&mut Context::from_waker(waker));
        if polled.is_ready() {
            self.future = None;
        }
        polled
    }

    /// Cancels the operation by dropping its future now, rather than when the language collects its
    /// garbage.
    pub fn cancel(&mut self) {
        self.future = None;
    }
}

/// Remembers the process that has created a value, so that a fork can be detected.
#[derive(Default)]
pub(crate) struct Origin(forkguard::Guard);

impl Origin {
    pub(crate) fn is_this_process(&self) -> bool {
        !self.0.clone().detected_fork()
    }
}

/// The state that all clients of a process share: the Tokio runtime, and the list of the producers
/// to flush and the consumer group members to close before the process exits.
pub(crate) struct Process {
    pub(crate) runtime: Runtime,
    pub(crate) unfinished: Unfinished,
}

/// Returns the shared state of this process, and starts its runtime on the first call. A forked
/// process gets its own, since it inherits no threads.
pub(crate) fn process() -> Result<&'static Process> {
    static STARTED: Mutex<Option<(Origin, &Process)>> = Mutex::new(None);
    let mut started = STARTED.lock();
    if let Some((origin, process)) = started.as_ref()
        && origin.is_this_process()
    {
        return Ok(process);
    }

    let warnings = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
    // This fails after a fork, which keeps the subscriber.
    let _ = warnings.with_writer(std::io::stderr).try_init();

    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("logmill")
        .enable_all()
        .build()
        .map_err(|error| Failure::invalid(format!("failed to start a thread: {error}")))?;
    let process = &*Box::leak(Box::new(Process { runtime, unfinished: Unfinished::default() }));
    *started = Some((Origin::default(), process));
    Ok(process)
}
