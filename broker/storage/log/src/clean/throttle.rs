//! Limits the cleaner's disk bandwidth, and cancels its work at shutdown.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::Error;

/// A rate limiter for the bytes that the log cleaner reads and writes.
#[derive(Debug)]
pub struct Throttle {
    state: Mutex<State>,
    wake: Condvar,
}

#[derive(Debug)]
struct State {
    pace: Pace,
    bytes: u64,
    stopped: bool,
}

impl Throttle {
    /// Creates a throttle that allows `bytes_per_second`, for reads and writes together.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        let pace = Pace { bytes_per_second, free_at: None };
        Self { state: Mutex::new(State { pace, bytes: 0, stopped: false }), wake: Condvar::new() }
    }

    /// Changes the rate for subsequent bytes.
    pub fn set_pace(&self, bytes_per_second: u64) {
        self.state.lock().pace.bytes_per_second = bytes_per_second;
    }

    /// Cancels current and future work that uses this throttle, and wakes waiting threads.
    pub fn stop(&self) {
        self.state.lock().stopped = true;
        self.wake.notify_all();
    }

    /// The total bytes that have been read and written through this throttle.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.state.lock().bytes
    }

    /// Accounts for `bytes` of I/O, and blocks until the rate allows them. Fails with
    /// [`Error::Interrupted`] once the throttle is stopped.
    pub(crate) fn take(&self, bytes: u64) -> Result<(), Error> {
        let mut state = self.state.lock();
        state.bytes += bytes;
        let now = Instant::now();
        let until = now + state.pace.take(bytes, now);
        loop {
            if state.stopped {
                return Err(Error::Interrupted);
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            self.wake.wait_for(&mut state, left);
        }
    }
}

/// Schedules bytes at a fixed rate. Idle time does not allow later bursts.
#[derive(Debug)]
struct Pace {
    bytes_per_second: u64,
    /// When the bytes scheduled so far have used up their time at the rate, so that further ones
    /// may start; `None` before the first.
    free_at: Option<Instant>,
}

impl Pace {
    /// Schedules `bytes`, and returns how long they must wait for the earlier ones.
    fn take(&mut self, bytes: u64, now: Instant) -> Duration {
        let begin = self.free_at.map_or(now, |at| at.max(now));
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second.max(1));
        // Cap waits that would last centuries; only `stop` interrupts a wait.
        let nanos = u64::try_from(nanos).unwrap_or(u64::MAX).min(WAIT_NANOS_MAX);
        self.free_at = Some(begin + Duration::from_nanos(nanos));
        begin - now
    }
}

/// The longest delay that one request for bytes can cause, which is an hour.
const WAIT_NANOS_MAX: u64 = 3_600_000_000_000;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn bytes_wait_for_earlier_bytes() {
        let begin = Instant::now();
        let mut pace = Pace { bytes_per_second: 1000, free_at: None };
        let ms = Duration::from_millis;
        assert_eq!(pace.take(500, begin), ms(0));
        assert_eq!(pace.take(500, begin), ms(500));
        assert_eq!(pace.take(2000, begin + ms(900)), ms(100));
        assert_eq!(pace.take(1, begin + ms(2999)), ms(1));
        // An idle hour allows no burst.
        assert_eq!(pace.take(1000, begin + ms(3_600_000)), ms(0));
        assert_eq!(pace.take(1000, begin + ms(3_600_000)), ms(1000));
    }

    #[test]
    fn a_stop_wakes_waiting_threads() {
        let throttle = Arc::new(Throttle::new(1));
        throttle.take(1 << 40).unwrap();
        let waiting = Arc::clone(&throttle);
        let waiter = std::thread::spawn(move || waiting.take(1));
        while throttle.bytes() <= 1 << 40 {
            std::thread::yield_now();
        }
        throttle.stop();
        assert!(matches!(waiter.join().unwrap(), Err(Error::Interrupted)));
        assert!(matches!(throttle.take(1), Err(Error::Interrupted)));
    }
}
