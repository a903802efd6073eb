//! The clock of a shard's SlateDB database.
//!
//! SlateDB rejects a write that is older than its latest write. The same goes for its tables and its
//! compactions. If the previous owner's clock was ahead, this clock stands still at the latest of
//! those times until the system clock catches up.

use std::pin::Pin;
use std::time::Duration;

use chrono::{DateTime, Utc};
use logmill_model::Timestamp;
use slatedb::Db;
use slatedb::admin::Admin;
use slatedb::compactor::Compaction;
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

    /// Returns the time of the newest table or compaction of `db`, if this clock is behind that.
    /// `admin` must be for the same database.
    pub(super) async fn behind(
        &self,
        db: &Db,
        admin: &Admin,
    ) -> Result<Option<Timestamp>, slatedb::Error> {
        // Each ID has the time of its creation.
        let mut ids = Vec::new();
        for segment in db.manifest().segments() {
            ids.extend(segment.l0().iter().map(|view| view.sst.id.value()));
            ids.extend(segment.last_compacted_l0_sst_view_id());
        }
        if let Some(compactions) = admin.read_compactions(None).await? {
            ids.extend(compactions.recent_compactions().map(Compaction::id));
        }

        let mut newest_ms = 0;
        for id in ids {
            newest_ms = newest_ms.max(id.timestamp_ms());
        }
        let now_ms = u64::try_from(self.now().timestamp_millis()).unwrap_or(0);
        Ok((newest_ms > now_ms).then_some(Timestamp(newest_ms)))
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

/// Extracts the time that the database has reached from the text of SlateDB's error for a clock
/// that went backward. Returns `None` for any other error.
pub(super) fn last_write_time(error: &impl ToString) -> Option<Timestamp> {
    let text = error.to_string();
    let (_, after) = text.split_once("last_tick=`")?;
    after.split('`').next()?.parse().ok().map(Timestamp)
}
