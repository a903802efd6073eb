//! Measures the CPU time of a call of a module's code, the *guest*, and enforces its deadline.

use std::time::Duration;

use logmill_model::FailureReason;
use logmill_platform::thread_cpu_time;

use crate::limits::InputSize;
use crate::{Failure, failure};

/// The most time spent reading state from disk that is deducted from one call's CPU time. The reads
/// are timed by the wall clock, which includes waits that use no CPU. Without a limit, a guest that
/// keeps reading might therefore never reach its deadline.
const DISK_TIME_MAX: Duration = Duration::from_secs(10);

/// The CPU time that a call has used of its deadline.
///
/// While guest code runs, a *tick* reads the thread's CPU time about once a millisecond. So calls
/// to the host count, but waiting for a core does not. The time in which state is read from disk is
/// deducted, since it depends on the cache and not on the guest.
///
/// The clock is first read at the first tick, since the system call would cost short calls more
/// than the rest of their overhead. A call may therefore use up to 5 ms for free, or one long
/// instruction, such as filling its whole memory.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The deployment's deadline, which a large `input` extends.
    configured: Duration,
    input: InputSize,
    /// The thread's CPU time, and the time that does not count as the guest's, such as for disk
    /// reads, when the deadline was first checked in this call; `None` until then.
    first_tick: Option<(Duration, Duration)>,
    /// The time that has passed only for the guest, in its waits on WASI's clock.
    waited: Duration,
}

impl Meter {
    pub(crate) fn begin(&mut self, deadline_ms: u64) {
        *self = Self { configured: Duration::from_millis(deadline_ms), ..Self::default() };
    }

    pub(crate) fn set_input(&mut self, input: InputSize) {
        self.input = input;
    }

    fn deadline(&self) -> Duration {
        self.input.deadline(self.configured)
    }

    /// Fails if the call has exceeded its deadline. `disk_time` is the total time so far that is
    /// not the guest's, such as for reading state from disk. This runs about once a millisecond.
    pub(crate) fn tick(&mut self, disk_time: Duration) -> Result<(), Failure> {
        let now = thread_cpu_time();
        let (first_tick, first_disk_time) = *self.first_tick.get_or_insert((now, disk_time));
        let deducted = disk_time.saturating_sub(first_disk_time).min(DISK_TIME_MAX);
        let used =
            now.saturating_sub(first_tick).saturating_sub(deducted).saturating_add(self.waited);
        if used > self.deadline() {
            let detail =
                format!("used more than its deadline of {} ms", self.deadline().as_millis());
            return Err(failure::lost(FailureReason::Deadline, detail));
        }
        Ok(())
    }

    /// Counts a wait of the guest, for which the thread does not really sleep. Fails if its waits
    /// exceed the deadline.
    pub(crate) fn wait(&mut self, time: Duration) -> Result<(), Failure> {
        self.waited = self.waited.saturating_add(time);
        if self.waited > self.deadline() {
            let wait_ms = self.waited.as_millis();
            let deadline_ms = self.deadline().as_millis();
            let detail = format!("waits for {wait_ms} ms, its deadline is {deadline_ms} ms");
            return Err(failure::lost(FailureReason::Deadline, detail));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Condvar, Mutex};

    use super::*;

    #[test]
    fn computing_uses_up_the_deadline() {
        let mut meter = Meter::default();
        meter.begin(5);
        let mut work = 1u64;
        while meter.tick(Duration::ZERO).is_ok() {
            for _ in 0..1000 {
                work = std::hint::black_box(work.wrapping_mul(3));
            }
        }
        let failure = meter.tick(Duration::ZERO).unwrap_err();
        assert_eq!(failure.to_string(), "deadline: used more than its deadline of 5 ms");
    }

    #[test]
    fn time_off_cpu_does_not_use_up_the_deadline() {
        let mut meter = Meter::default();
        meter.begin(20);
        meter.tick(Duration::ZERO).unwrap();
        let never = Mutex::new(());
        let timeout = Duration::from_millis(60);
        let woken = Condvar::new().wait_timeout_while(never.lock().unwrap(), timeout, |()| true);
        assert!(woken.unwrap().1.timed_out());
        assert_eq!(meter.tick(Duration::ZERO), Ok(()));
    }

    #[test]
    fn only_disk_time_since_the_first_tick_is_deducted() {
        let mut meter = Meter::default();
        meter.begin(5);
        let earlier = Duration::from_secs(5);
        meter.tick(earlier).unwrap();
        let began = thread_cpu_time();
        while thread_cpu_time() - began < Duration::from_millis(10) {
            std::hint::spin_loop();
        }
        assert_eq!(meter.tick(earlier + Duration::from_secs(1)), Ok(()));
        assert!(meter.tick(earlier).is_err());
    }

    #[test]
    fn waits_of_the_guest_use_up_the_deadline() {
        let mut meter = Meter::default();
        meter.begin(100);
        assert_eq!(meter.wait(Duration::from_millis(60)), Ok(()));
        let failure = meter.wait(Duration::from_millis(60)).unwrap_err();
        assert_eq!(failure.to_string(), "deadline: waits for 120 ms, its deadline is 100 ms");
        meter.begin(100);
        assert_eq!(meter.wait(Duration::from_millis(60)), Ok(()));
    }
}
