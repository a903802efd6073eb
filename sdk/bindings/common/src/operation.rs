//! Futures that the language's thread polls, and the runtime that does their IO.

use std::task::{Context, Poll, Waker};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

use crate::{Failure, Result};

/// A call in progress. It does nothing until it is polled, and dropping it cancels it.
pub struct Operation {
    /// None once it has ended.
    future: Option<BoxFuture<'static, Result>>,
    runtime: Result<&'static Runtime>,
}

impl Operation {
    pub(crate) fn new(future: impl Future<Output = Result> + Send + 'static) -> Self {
        Self { future: Some(Box::pin(future)), runtime: runtime() }
    }

    /// Returns the result, or arranges for `waker` to be called, on any thread, when it should be polled again.
    pub fn poll(&mut self, waker: &Waker) -> Poll<Result> {
        let _entered = self.runtime.clone()?.enter();
        let future = self.future.as_mut().ok_or_else(|| Failure::invalid("the call has ended"))?;
        let polled = future.as_mut().poll(&mut Context::from_waker(waker));
        if polled.is_ready() {
            self.future = None;
        }
        polled
    }

    /// Drops the future now, rather than when the language collects its garbage.
    pub fn cancel(&mut self) {
        self.future = None;
    }
}

/// The runtime of this process. A forked one gets its own, since it inherits no threads.
fn runtime() -> Result<&'static Runtime> {
    static STARTED: Mutex<Option<(u32, &Runtime)>> = Mutex::new(None);
    let (mut started, process) = (STARTED.lock(), std::process::id());
    if let Some((_, runtime)) = started.filter(|(owner, _)| *owner == process) {
        return Ok(runtime);
    }
    let warnings = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
    // This fails after a fork, which keeps the subscriber.
    let _ = warnings.with_writer(std::io::stderr).try_init();
    let built =
        Builder::new_multi_thread().worker_threads(1).thread_name("logmill").enable_all().build();
    let runtime =
        built.map_err(|error| Failure::invalid(format!("failed to start a thread: {error}")))?;
    Ok(started.insert((process, Box::leak(Box::new(runtime)))).1)
}
