//! Measures the CPU time of a call for its deadline.

use std::time::Duration;

use logmill_model::FailureReason;
use rustix::time::{ClockId, clock_gettime};

use crate::{Failure, failure};

/// The CPU time that a call has used of its deadline.
///
/// The epoch's callback reads the CPU time of the thread once a millisecond while guest code runs.
/// So host calls count, but waiting for a core doesn't. The clock is first read at the first tick,
/// since the system call would cost short calls more than the rest of their overhead. A call may
/// therefore use up to a tick for free, or one long instruction, such as filling its whole memory.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    deadline: Duration,
    /// The thread's CPU time at the first tick.
    first_tick: Option<Duration>,
    /// Time that passed only for the guest: waits on WASI's clock.
    waited: Duration,
}

impl Meter {
    pub(crate) fn begin(&mut self, deadline_ms: u64) {
        *self = Self { deadline: Duration::from_millis(deadline_ms), ..Self::default() };
    }

    /// Checks the deadline. Called by the epoch's callback.
    pub(crate) fn tick(&mut self) -> Result<(), Failure> {
        let now = thread_cpu_time();
        let first_tick = *self.first_tick.get_or_insert(now);
        let used = now.saturating_sub(first_tick).saturating_add(self.waited);
        if used > self.deadline {
            let detail = format!("used more than its deadline of {} ms", self.deadline.as_millis());
            return Err(failure::lost(FailureReason::Deadline, detail));
        }
        Ok(())
    }

    /// Counts time that passes for the guest but not for the thread.
    pub(crate) fn wait(&mut self, time: Duration) -> Result<(), Failure> {
        self.waited = self.waited.saturating_add(time);
        if self.waited > self.deadline {
            let wait_ms = self.waited.as_millis();
            let deadline_ms = self.deadline.as_millis();
            let detail = format!("waits for {wait_ms} ms, its deadline is {deadline_ms} ms");
            return Err(failure::lost(FailureReason::Deadline, detail));
        }
        Ok(())
    }
}

/// The CPU time of this thread.
pub fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u32::try_from(time.tv_nsec).unwrap_or(0);
    Duration::new(seconds, nanos)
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
        while meter.tick().is_ok() {
            for _ in 0..1000 {
                work = std::hint::black_box(work.wrapping_mul(3));
            }
        }
        let failure = meter.tick().unwrap_err();
        assert_eq!(failure.to_string(), "deadline: used more than its deadline of 5 ms");
    }

    #[test]
    fn time_off_cpu_does_not_use_up_the_deadline() {
        let mut meter = Meter::default();
        meter.begin(20);
        meter.tick().unwrap();
        let never = Mutex::new(());
        let timeout = Duration::from_millis(60);
        let woken = Condvar::new().wait_timeout_while(never.lock().unwrap(), timeout, |()| true);
        assert!(woken.unwrap().1.timed_out());
        assert_eq!(meter.tick(), Ok(()));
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
