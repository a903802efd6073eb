//! The clock of a shard's SlateDB database.
//!
//! SlateDB rejects writes that are older than its latest write. If the previous owner's clock was
//! ahead, this clock stands still at the time of that write until the system clock catches up.

use std::pin::Pin;
use std::time::Duration;

use chrono::{DateTime, Utc};
use logmill_model::Timestamp;
use slatedb_common::clock::{DefaultSystemClock, SystemClock, SystemClockTicker};

/// The system clock, clamped to a lower bound.
#[derive(Debug)]
pub(super) struct DatabaseClock {
    machine: DefaultSystemClock,
    /// The lower bound, before which the clock never is.
    from: DateTime<Utc>,
}

impl DatabaseClock {
    pub(super) fn starting(from: Timestamp) -> Self {
        let from = i64::try_from(from.0).ok().and_then(DateTime::from_timestamp_millis);
        Self { machine: DefaultSystemClock::new(), from: from.unwrap_or_default() }
    }
}

impl SystemClock for DatabaseClock {
    fn now(&self) -> DateTime<Utc> {
        self.machine.now().max(self.from)
    }

    fn sleep<'a>(&'a self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        self.machine.sleep(duration)
    }

    fn ticker<'a>(&'a self, duration: Duration) -> SystemClockTicker<'a> {
        self.machine.ticker(duration)
    }
}

/// Extracts the time of the database's latest write from the text of SlateDB's error for a clock
/// that went backward. Returns `None` for any other error.
pub(super) fn last_write_time(error: &impl ToString) -> Option<Timestamp> {
    let text = error.to_string();
    let (_, after) = text.split_once("last_tick=`")?;
    after.split('`').next()?.parse().ok().map(Timestamp)
}
