//! Limits the rate at which `logmill dlq redrive` sends dead letters back.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::commands::bench::Pace;

/// A limit on the number of dead letters per second.
#[derive(Debug)]
pub(super) struct Rate {
    /// The times at which dead letters are due, evenly spaced at the rate; `None` without a limit.
    pace: Option<Pace>,
    /// The time from which the rate is measured. The first wait sets it, also after a restart of
    /// the measurement.
    started: Option<Instant>,
    /// The number of dead letters sent since the measurement of the rate started.
    done: u64,
}

impl Rate {
    /// Creates a limit of `rate` dead letters per second. `None` is no limit.
    pub(super) fn new(rate: Option<u64>) -> Self {
        Self { pace: rate.map(|rate| Pace::new(rate, 1)), started: None, done: 0 }
    }

    /// Waits until at least one dead letter may be sent, and returns how many may, at most `max`.
    pub(super) async fn due(&mut self, max: usize) -> usize {
        let Some(pace) = self.pace else { return max };
        let started = *self.started.get_or_insert_with(Instant::now);
        sleep(pace.due(self.done).saturating_sub(started.elapsed())).await;
        self.due_by(started.elapsed(), max)
    }

    /// Returns the number of further dead letters that may be sent once `elapsed` has passed, from
    /// 1 to `max`.
    fn due_by(&self, elapsed: Duration, max: usize) -> usize {
        let due = self.pace.map_or(u64::MAX, |pace| pace.due_by(elapsed));
        usize::try_from(due.saturating_sub(self.done)).unwrap_or(max).clamp(1, max)
    }

    /// Counts dead letters that were sent against the limit.
    pub(super) fn count(&mut self, done: u64) {
        self.done += done;
    }

    /// Resets the schedule, so that no burst follows a wait.
    pub(super) fn restart(&mut self) {
        self.started = None;
        self.done = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_are_due_than_the_rate_allows() {
        let mut rate = Rate::new(Some(10));
        for done in 0..30 {
            let elapsed = rate.pace.unwrap().due(done);
            assert_eq!(elapsed, Duration::from_millis(100) * u32::try_from(done).unwrap());
            assert_eq!(rate.due_by(elapsed, 256), 1, "{done}");
            rate.count(1);
        }
        // After a delay all that are due come at once, unless the rate is restarted.
        assert_eq!(rate.due_by(Duration::from_secs(5), 256), 21);
        assert_eq!(rate.due_by(Duration::from_secs(5), 8), 8);
        rate.restart();
        assert_eq!(rate.due_by(Duration::ZERO, 256), 1);
        assert_eq!(Rate::new(None).due_by(Duration::ZERO, 256), 256);
    }
}
