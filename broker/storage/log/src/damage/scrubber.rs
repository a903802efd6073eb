//! The *scrubber*: a thread that reads all sealed files at a limited rate, to find corruption
//! before the data is needed.
//!
//! It changes nothing on disk. One *pass* reads each file once, and the next one starts after a
//! pause.

use std::any::Any;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use logmill_model::Csn;
use parking_lot::{Condvar, Mutex};

use super::file_check::FileCheck;
use crate::files::LogFile;
use crate::read::VisibleLog;
use crate::{Error, JournalLog};

/// The time between two passes over all files.
const PAUSE: Duration = Duration::from_secs(3600);
/// The bytes that the scrubber reads between two waits, rounded up to whole entries.
const CHUNK_BYTES: u64 = 256 * 1024;

/// The handle of the scrubber's thread. Dropping it stops the thread.
#[derive(Debug)]
pub struct Scrubber {
    stop: Arc<Stop>,
    panic: Arc<LastPanic>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The payload of a panic in a pass, until it is propagated.
type LastPanic = Mutex<Option<Box<dyn Any + Send>>>;

/// The signal that stops the scrubber's thread.
#[derive(Debug, Default)]
struct Stop {
    stopped: Mutex<bool>,
    wake: Condvar,
}

impl Stop {
    /// Sleeps for `time`. Returns `Break`, possibly earlier, if the scrubber is stopped.
    fn wait(&self, time: Duration) -> ControlFlow<()> {
        let mut stopped = self.stopped.lock();
        self.wake.wait_while_for(&mut stopped, |stopped| !*stopped, time);
        if *stopped { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl JournalLog {
    /// Spawns a thread that repeatedly reads all sealed files at up to this rate, and records the
    /// corruption it finds. A rate of 0 disables it.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn scrub(&self, bytes_per_second: u64) -> std::io::Result<Scrubber> {
        Scrubber::start(Arc::clone(&self.visible), bytes_per_second)
    }
}

impl Scrubber {
    /// Starts the thread, unless the rate is 0.
    pub(crate) fn start(visible: Arc<VisibleLog>, bytes_per_second: u64) -> std::io::Result<Self> {
        let stop = Arc::<Stop>::default();
        let panic = Arc::<LastPanic>::default();
        let mut thread = None;
        if bytes_per_second > 0 {
            let stop = Arc::clone(&stop);
            let panic = Arc::clone(&panic);
            let run = move || repeat(&stop, &panic, || pass(&visible, bytes_per_second, &stop));
            let builder = std::thread::Builder::new().name("logmill-scrubber".to_owned());
            thread = Some(builder.spawn(run)?);
        }
        Ok(Self { stop, panic, thread: Mutex::new(thread) })
    }

    /// Propagates the panic of a pass to the caller, if there was one since the last call. The
    /// scrubber's thread keeps running.
    pub(crate) fn resume_panic(&self) {
        let payload = self.panic.lock().take();
        if let Some(payload) = payload {
            resume_unwind(payload);
        }
    }

    /// Stops the scrubber's thread, and waits until it has exited.
    pub fn stop(&self) {
        *self.stop.stopped.lock() = true;
        self.stop.wake.notify_all();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread {
            // It holds nothing that a panic could break.
            let _ = thread.join();
        }
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Runs `pass` repeatedly until it returns `Break`. A panic is stored in `panic`, and the next pass
/// follows after the usual pause.
fn repeat(stop: &Stop, panic: &LastPanic, pass: impl Fn() -> ControlFlow<()>) {
    loop {
        let flow = match catch_unwind(AssertUnwindSafe(&pass)) {
            Ok(flow) => flow,
            Err(payload) => {
                *panic.lock() = Some(payload);
                stop.wait(PAUSE)
            }
        };
        if flow.is_break() {
            return;
        }
    }
}

/// Reads all sealed files once, and then pauses. Returns `Break` if the scrubber is stopped. Holds
/// only one file at a time, since a removed file keeps its space while it is open.
fn pass(visible: &VisibleLog, bytes_per_second: u64, stop: &Stop) -> ControlFlow<()> {
    let mut throttle = Throttle { bytes_per_second, bytes: 0, stop };
    let mut next = Csn::ZERO;
    while let Some(file) = visible.sealed.first_from(next) {
        next = file.header.first.next();
        match scrub(visible, &file, &mut throttle) {
            Ok(flow) => flow?,
            Err(error) => tracing::warn!(path = file.path, %error, "failed to scrub file"),
        }
    }
    stop.wait(PAUSE)
}

/// Checks one file, and records any corruption in it. Gives up on a file that the cleaner has
/// replaced meanwhile. Returns `Break` if the scrubber is stopped.
fn scrub(
    visible: &VisibleLog,
    file: &Arc<LogFile>,
    throttle: &mut Throttle<'_>,
) -> Result<ControlFlow<()>, Error> {
    let mut buffer = file.buffer(visible.files.open(file)?);
    let mut flow = ControlFlow::Continue(());
    let take = |_, head: &crate::format::Head, _: &bytes::Bytes| {
        flow = throttle.take(head.header.length);
        if file.is_obsolete() { ControlFlow::Break(()) } else { flow }
    };
    if let Some(checked) = FileCheck::run(&mut buffer, &file.path, &file.header, take)? {
        checked.corruptions.into_iter().for_each(|corruption| visible.found(corruption));
    }
    Ok(flow)
}

/// Limits the rate of reading.
struct Throttle<'a> {
    bytes_per_second: u64,
    /// The bytes that were read since the last wait.
    bytes: u64,
    stop: &'a Stop,
}

impl Throttle<'_> {
    /// Accounts for `bytes` that were read, and sleeps once enough have accumulated. Returns
    /// `Break` if the scrubber is stopped.
    fn take(&mut self, bytes: u32) -> ControlFlow<()> {
        self.bytes += u64::from(bytes);
        if self.bytes < CHUNK_BYTES.min(self.bytes_per_second) {
            return ControlFlow::Continue(());
        }
        let micros = std::mem::take(&mut self.bytes).saturating_mul(1_000_000);
        self.stop.wait(Duration::from_micros(micros / self.bytes_per_second))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_panic_of_a_pass_is_passed_on_once() {
        let scrubber =
            Scrubber { stop: Arc::default(), panic: Arc::default(), thread: Mutex::default() };
        scrubber.stop();
        repeat(&scrubber.stop, &scrubber.panic, || panic!("scripted"));
        let payload = catch_unwind(AssertUnwindSafe(|| scrubber.resume_panic())).unwrap_err();
        assert_eq!(payload.downcast_ref::<&str>(), Some(&"scripted"));
        scrubber.resume_panic();
    }
}
