//! Bounds the CPU time that routers and bindings spend on one produced batch.

use std::time::{Duration, Instant};

use logmill_platform::thread_cpu_time;

use crate::limits::ROUTE_TIME_MAX;

/// The time within which a batch is not metered. Reading the CPU time is a system call, so a batch
/// that ends this quickly never reads it.
const UNMETERED: Duration = Duration::from_millis(1);

/// The deadline for routing one batch on the current thread.
///
/// It counts CPU time, so other work on the machine cannot make a batch fail. It is checked before
/// each record, so a batch of one record is subject only to the limits of its module or expression.
#[derive(Debug)]
pub struct RouteDeadline {
    started: Instant,
    /// The thread's CPU time at the first check after [`UNMETERED`].
    metered_from: Option<Duration>,
}

impl RouteDeadline {
    /// Starts the deadline of a batch on the current thread.
    pub fn start() -> Self {
        Self { started: Instant::now(), metered_from: None }
    }

    /// Checks whether another record may be routed.
    ///
    /// # Errors
    /// Returns the message for the producer if the batch has used up its time.
    pub fn check(&mut self) -> Result<(), String> {
        let elapsed = self.started.elapsed();
        if elapsed < UNMETERED {
            return Ok(());
        }
        let metered_from = *self.metered_from.get_or_insert_with(thread_cpu_time);
        if elapsed > ROUTE_TIME_MAX && thread_cpu_time() - metered_from > ROUTE_TIME_MAX {
            let seconds = ROUTE_TIME_MAX.as_secs();
            return Err(format!("more than {seconds} s for one batch; send smaller batches"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_spent_waiting_for_a_core_does_not_count() {
        let started = Instant::now() - 2 * ROUTE_TIME_MAX;
        let mut deadline = RouteDeadline { started, metered_from: Some(thread_cpu_time()) };
        assert_eq!(deadline.check(), Ok(()));
    }
}
