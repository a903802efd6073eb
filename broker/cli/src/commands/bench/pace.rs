//! Schedules batches at a fixed rate.
//!
//! Latency is measured from a batch's scheduled time, even if it was sent later. A one-second stall
//! therefore counts against every batch due in that second, not only the one in flight. This avoids
//! coordinated omission.

use std::time::{Duration, Instant};

use tokio::sync::watch;

/// A fixed-rate batch schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pace {
    /// The number of records per batch, multiplied by 10⁹. Divided by `rate`, this is the interval
    /// between batches in nanoseconds.
    batch_ns: u128,
    /// The target rate, in records per second.
    rate: u128,
}

impl Pace {
    /// Creates a schedule for batches of `batch` records, at `rate` records per second.
    pub(crate) fn new(rate: u64, batch: u32) -> Self {
        Self { batch_ns: u128::from(batch) * 1_000_000_000, rate: u128::from(rate) }
    }

    /// Returns the time after the start at which the batch with this number is due. Batch 0 is due
    /// at once.
    pub(crate) fn due(&self, batch: u64) -> Duration {
        let ns = u128::from(batch) * self.batch_ns / self.rate;
        Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
    }

    /// Returns the number of batches that are due once `since_start` has elapsed.
    pub(crate) fn due_by(&self, since_start: Duration) -> u64 {
        // Round up to the end of the nanosecond, because `due` truncates.
        let batches = ((since_start.as_nanos() + 1) * self.rate - 1) / self.batch_ns;
        u64::try_from(batches).unwrap_or(u64::MAX).saturating_add(1)
    }
}

/// Keeps publishing the number of batches that are due to `due`, until all `batches` are or no
/// receiver is left. Blocks, and needs a dedicated thread because Tokio's timers have only
/// millisecond resolution.
pub(super) fn beat(pace: Pace, batches: u64, started: Instant, due: &watch::Sender<u64>) {
    loop {
        let elapsed = started.elapsed();
        let by_now = pace.due_by(elapsed).min(batches);
        due.send_replace(by_now);
        if by_now >= batches || due.is_closed() {
            return;
        }
        std::thread::park_timeout(pace.due(by_now).saturating_sub(elapsed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_due_at_even_intervals() {
        let pace = Pace::new(10_000, 100);
        assert_eq!(pace.due(0), Duration::ZERO);
        assert_eq!(pace.due(1), Duration::from_millis(10));
        assert_eq!(pace.due(250), Duration::from_millis(2500));
        assert_eq!(pace.due_by(Duration::ZERO), 1);
        assert_eq!(pace.due_by(Duration::from_micros(9_999)), 1);
        assert_eq!(pace.due_by(Duration::from_millis(10)), 2);
    }

    #[test]
    fn batch_is_never_due_early() {
        for (rate, batch) in [(1, 1), (3, 7), (999_983, 64), (u64::MAX, 1), (1, 65_536)] {
            let pace = Pace::new(rate, batch);
            for number in [0, 1, 2, 3, 1000, 12_345] {
                let due = pace.due(number);
                assert!(pace.due_by(due) > number, "{rate} {batch} {number}");
                if let Some(before) = due.checked_sub(Duration::from_nanos(1)) {
                    assert!(pace.due_by(before) <= number, "{rate} {batch} {number}");
                }
            }
        }
    }

    #[test]
    fn pacer_exits_when_all_are_due_or_receivers_are_dropped() {
        let (due, published) = watch::channel(0);
        beat(Pace::new(1_000_000, 1), 50, Instant::now(), &due);
        assert_eq!(*published.borrow(), 50);
        drop(published);
        beat(Pace::new(1, 1), u64::MAX, Instant::now(), &due);
    }
}
