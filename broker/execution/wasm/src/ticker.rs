//! The thread that periodically interrupts running module code (*guests*), so that deadlines and
//! cancellation can be checked.
//!
//! Compiled code polls a counter of Wasmtime's, the *epoch*. Each increment of it is a *tick*, and
//! makes every running guest call back into the host.
//! A *call* is one invocation of a guest.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use wasmtime::EngineWeak;

/// The time between ticks while a guest is running.
const TICK: Duration = Duration::from_millis(1);
/// The time until the next tick if no guest is running. Under live traffic, calls are short and far
/// apart, and waking the thread for each would cost as much as the call. A long call thus gets its
/// first tick up to this late.
const IDLE_TICK: Duration = Duration::from_millis(5);
/// The number of consecutive ticks without any call after which the thread sleeps until the next
/// call wakes it.
const IDLE_TICKS: u32 = 2;

/// The handle of the thread that ticks once a millisecond while a guest runs, and sleeps otherwise.
/// A call's first tick may take up to [`IDLE_TICK`].
#[derive(Debug)]
pub(crate) struct Ticker {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// The state that the ticker thread shares with the callers of guests.
#[derive(Debug)]
struct Shared {
    /// The number of guests that are running now.
    running: AtomicUsize,
    /// Whether a call has begun since the last tick.
    has_run: AtomicBool,
    /// Whether the thread is parked indefinitely. The thread sets this before its final check of
    /// `running`, and callers read it after incrementing `running`, so that at least one side sees
    /// the other.
    asleep: AtomicBool,
    stopped: AtomicBool,
}

impl Ticker {
    pub(crate) fn start(engine: EngineWeak) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            running: AtomicUsize::new(0),
            has_run: AtomicBool::new(false),
            asleep: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
        });
        let thread_shared = Arc::clone(&shared);
        let thread = thread::Builder::new().name("wasm-epoch".to_owned()).spawn(move || {
            thread_shared.tick_while_running(&engine);
        })?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Registers a running guest, so that the thread keeps ticking until the returned guard is
    /// dropped.
    pub(crate) fn run(&self) -> Running<'_> {
        self.shared.running.fetch_add(1, Ordering::SeqCst);
        self.shared.has_run.store(true, Ordering::Relaxed);
        if self.shared.asleep.load(Ordering::SeqCst) {
            self.wake();
        }
        Running(&self.shared)
    }

    fn wake(&self) {
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        self.wake();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the epoch thread panicked");
        }
    }
}

/// A guard that counts as one running guest until it is dropped.
pub(crate) struct Running<'a>(&'a Shared);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Shared {
    /// The main loop of the ticker thread, until the ticker or the engine is dropped.
    fn tick_while_running(&self, engine: &EngineWeak) {
        let mut idle_ticks = 0;
        while !self.stopped.load(Ordering::SeqCst) {
            let is_running = self.running.load(Ordering::SeqCst) > 0;
            if self.has_run.swap(false, Ordering::Relaxed) || is_running {
                idle_ticks = 0;
            } else {
                idle_ticks += 1;
            }
            if idle_ticks > IDLE_TICKS {
                self.sleep();
                idle_ticks = 0;
                continue;
            }
            thread::park_timeout(if is_running { TICK } else { IDLE_TICK });
            let Some(engine) = engine.upgrade() else { return };
            engine.increment_epoch();
        }
    }

    /// Sleeps until a guest runs or the ticker is stopped.
    fn sleep(&self) {
        self.asleep.store(true, Ordering::SeqCst);
        while self.running.load(Ordering::SeqCst) == 0 && !self.stopped.load(Ordering::SeqCst) {
            thread::park();
        }
        self.asleep.store(false, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use wasmtime::{Config, Engine};

    use super::*;

    fn wait_for(condition: impl Fn() -> bool) {
        let began = Instant::now();
        while !condition() {
            assert!(began.elapsed() < Duration::from_secs(30), "timed out");
            thread::yield_now();
        }
    }

    #[test]
    fn the_thread_sleeps_when_no_guest_runs_and_wakes_for_one() {
        let engine = Engine::new(Config::new().epoch_interruption(true)).unwrap();
        let ticker = Ticker::start(engine.weak()).unwrap();
        let asleep = || ticker.shared.asleep.load(Ordering::SeqCst);
        for _ in 0..3 {
            wait_for(asleep);
            let one = ticker.run();
            let two = ticker.run();
            wait_for(|| !asleep());
            drop(one);
            // Longer than the thread stays awake without a guest.
            let began = Instant::now();
            while began.elapsed() < TICK * (IDLE_TICKS + 20) {
                assert!(!asleep(), "the second guest still runs");
                thread::yield_now();
            }
            drop(two);
        }
    }
}
