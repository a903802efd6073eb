//! WASI's clocks for a module's code, the *guest*, and waiting on them.
//!
//! The wall clock shows the time of the call. The monotonic clock starts there and advances by the
//! guest's waits, so that a program that sleeps sees time pass. The thread never really waits, but
//! [`crate::meter`] counts the time against the call's deadline.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use logmill_model::Timestamp;
use wasmtime::Result;
use wasmtime::component::Resource;
use wasmtime_wasi::p2::bindings::clocks::{monotonic_clock, wall_clock};
use wasmtime_wasi::p2::bindings::io::poll as async_poll;
use wasmtime_wasi::p2::bindings::sync::io::poll;
use wasmtime_wasi::p2::{DynPollable, Pollable, subscribe};

use crate::failure;
use crate::host::Host;

const NANOS_PER_MS: u64 = 1_000_000;
/// The value of [`GuestTime::wanted_ns`] while no pollable waits.
const NEVER: u64 = u64::MAX;

/// The guest's monotonic time. Only the instance's thread uses it; it is atomic because pollables
/// share it.
#[derive(Debug)]
pub(super) struct GuestTime {
    now_ns: AtomicU64,
    /// The earliest time that a pending pollable waits for, or [`NEVER`].
    wanted_ns: AtomicU64,
}

impl GuestTime {
    pub(super) fn new(now: Timestamp) -> Self {
        let time = Self { now_ns: AtomicU64::new(0), wanted_ns: AtomicU64::new(NEVER) };
        time.set(now);
        time
    }

    pub(super) fn set(&self, now: Timestamp) {
        self.now_ns.store(now.0.saturating_mul(NANOS_PER_MS), Ordering::Relaxed);
    }

    fn now_ns(&self) -> u64 {
        self.now_ns.load(Ordering::Relaxed)
    }
}

/// A WASI pollable that becomes ready once the guest's monotonic time reaches `until_ns`.
struct Wait {
    until_ns: u64,
    time: Arc<GuestTime>,
}

#[wasmtime_wasi::async_trait]
impl Pollable for Wait {
    async fn ready(&mut self) {
        poll_fn(|_| {
            if self.until_ns <= self.time.now_ns() {
                return Poll::Ready(());
            }
            self.time.wanted_ns.fetch_min(self.until_ns, Ordering::Relaxed);
            Poll::Pending
        })
        .await;
    }
}

/// Polls `future` once, and returns its output if it is ready. There is no executor, so nothing
/// would ever wake it.
pub(super) fn now_or_never<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}

impl Host {
    /// Creates a pollable that becomes ready at the guest's monotonic time `until_ns`.
    fn wait_until(&mut self, until_ns: u64) -> Result<Resource<DynPollable>> {
        let wasi = self.wasi();
        let wait = Wait { until_ns, time: Arc::clone(&wasi.time) };
        let wait = wasi.table.push(wait)?;
        subscribe(&mut wasi.table, wait)
    }

    /// Advances the guest's monotonic time to the earliest time that it waits for. Fails if it
    /// waits for no time at all, or if the wait exceeds its deadline.
    fn pass_time(&mut self) -> Result<()> {
        let time = Arc::clone(&self.wasi().time);
        let wanted_ns = time.wanted_ns.swap(NEVER, Ordering::Relaxed);
        if wanted_ns == NEVER {
            return Err(failure::waits_forever().into());
        }
        let wait_ns = wanted_ns.saturating_sub(time.now_ns());
        self.meter.wait(Duration::from_nanos(wait_ns))?;
        time.now_ns.store(wanted_ns, Ordering::Relaxed);
        Ok(())
    }
}

impl wall_clock::Host for Host {
    fn now(&mut self) -> Result<wall_clock::Datetime> {
        let nanoseconds = u32::try_from(self.now.0 % 1000).unwrap_or(0) * 1_000_000;
        Ok(wall_clock::Datetime { seconds: self.now.0 / 1000, nanoseconds })
    }

    fn resolution(&mut self) -> Result<wall_clock::Datetime> {
        Ok(wall_clock::Datetime { seconds: 0, nanoseconds: 1_000_000 })
    }
}

impl monotonic_clock::Host for Host {
    fn now(&mut self) -> Result<u64> {
        Ok(self.wasi().time.now_ns())
    }

    fn resolution(&mut self) -> Result<u64> {
        Ok(1)
    }

    fn subscribe_instant(&mut self, when: u64) -> Result<Resource<DynPollable>> {
        self.wait_until(when)
    }

    fn subscribe_duration(&mut self, duration: u64) -> Result<Resource<DynPollable>> {
        let now_ns = self.wasi().time.now_ns();
        // One less than `NEVER`, which means that nothing waits.
        self.wait_until(now_ns.saturating_add(duration).min(NEVER - 1))
    }
}

impl poll::Host for Host {
    fn poll(&mut self, pollables: Vec<Resource<DynPollable>>) -> Result<Vec<u32>> {
        loop {
            let borrowed =
                pollables.iter().map(|pollable| Resource::new_borrow(pollable.rep())).collect();
            let polled = now_or_never(async_poll::Host::poll(self.table(), borrowed));
            match polled {
                Some(ready) => return ready,
                None => self.pass_time()?,
            }
        }
    }
}

impl poll::HostPollable for Host {
    fn ready(&mut self, pollable: Resource<DynPollable>) -> Result<bool> {
        let polled = now_or_never(async_poll::HostPollable::ready(self.table(), pollable));
        polled.unwrap_or(Ok(false))
    }

    fn block(&mut self, pollable: Resource<DynPollable>) -> Result<()> {
        loop {
            let borrowed = Resource::new_borrow(pollable.rep());
            let polled = now_or_never(async_poll::HostPollable::block(self.table(), borrowed));
            match polled {
                Some(done) => return done,
                None => self.pass_time()?,
            }
        }
    }

    fn drop(&mut self, pollable: Resource<DynPollable>) -> Result<()> {
        async_poll::HostPollable::drop(self.table(), pollable)
    }
}
