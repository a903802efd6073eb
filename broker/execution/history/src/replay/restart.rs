//! Restart points: places within the range of a repair at which a later replay can start.
//!
//! **Problem.** Within the range of a repair, the recorded state in `_state` is the faulty
//! version's. A later replay would have to go back to the start of the repair, which soon leaves
//! the retained state history.
//!
//! **Approach.** For each day of its range, a repair logs how the repaired lane differs from the
//! recorded one. A later replay loads the recorded state at such a point, and applies these
//! differences.

use logmill_model::Timestamp;
use logmill_state::database::Database;
use logmill_state::internal::{RepairRecord, RestartPoint};
use serde::{Deserialize, Serialize};

use super::Result;
use super::events::InsertionProgress;
use super::history::Change;
use super::job::Job;
use super::pages::read_page;
use super::runner::{EarlierAttempts, Runner};

/// The shortest interval between two restart points, in milliseconds.
const INTERVAL_MS_MIN: u64 = 1000;

/// A part of the stored contents of a restart point.
#[derive(Serialize, Deserialize)]
pub(super) enum RestartEntry {
    /// State keys whose repaired value differs from the recorded one, with the repaired value.
    State(Vec<Change>),
    /// A record or timer that has attempts on both sides of the point.
    Unfinished(Box<EarlierAttempts>),
    /// The progress of inserting added and moved records, as of the point.
    Insertions(InsertionProgress),
}

/// Chooses the commits of a lane before which a repair logs a restart point: the first one of each interval.
pub(super) struct RestartSchedule {
    interval_ms: u64,
    /// The time from which the recorded state is known. No point precedes it.
    since: Timestamp,
    /// The number of the interval, counted from time zero, that has the latest restart point, or
    /// the lane's first commit if there is no point yet. `None` before the first commit.
    last_interval: Option<u64>,
}

impl RestartSchedule {
    /// Creates the schedule of a repair. Returns `None` for any other replay.
    ///
    /// The interval is the time for which state history is retained beyond its configured length: a
    /// day, unless the history is shorter. So a start within the configured history has a point
    /// within the retained one.
    pub(super) fn for_repair(job: &Job) -> Option<Self> {
        let interval_ms =
            job.db.state_history.margin_ms(job.record.deployment).max(INTERVAL_MS_MIN);
        Some(Self { interval_ms, since: job.record.hold?.state_known_since, last_interval: None })
    }

    /// Returns whether a restart point precedes the lane's next commit, which was appended at
    /// `time`. If so, its interval gets no further point.
    pub(super) fn is_due(&mut self, time: Timestamp) -> bool {
        let interval = time.0 / self.interval_ms;
        let last = self.last_interval.get_or_insert(interval);
        let is_due = interval > *last && time >= self.since;
        if is_due {
            *last = interval;
        }
        is_due
    }
}

/// Reads the restart points of a repair. The points of each lane are in the order of time.
pub(super) async fn read_points(db: &Database, repair: &RepairRecord) -> Result<Vec<RestartPoint>> {
    let mut points = Vec::new();
    let mut next = repair.restart_points.start;
    while next < repair.restart_points.end {
        points
            .extend(db.repair_pages.read_page::<RestartPoint>(repair.deployment, &mut next).await?);
    }
    Ok(points)
}

/// Applies the contents of a restart point to a runner that has the recorded state at that point.
/// Returns the progress of inserting added and moved records, if the point has one.
pub(super) fn restore(
    job: &Job,
    point: &RestartPoint,
    runner: &mut Runner,
) -> Result<Option<InsertionProgress>> {
    let mut insertions = None;
    let state = runner.state().flush()?;
    let mut next = point.pages.start;
    while next < point.pages.end {
        for entry in read_page(job, &mut next)? {
            match entry {
                RestartEntry::State(changes) => state.restore(changes)?,
                RestartEntry::Unfinished(attempts) => runner.restore_unfinished(*attempts)?,
                RestartEntry::Insertions(progress) => insertions = Some(progress),
            }
        }
    }
    runner.replace_state(state);
    Ok(insertions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_commit_of_each_later_interval_gets_a_point_if_its_state_is_known() {
        let mut schedule =
            RestartSchedule { interval_ms: 10, since: Timestamp(25), last_interval: None };
        let times = [3, 9, 12, 21, 26, 29, 30, 31, 75];
        let points =
            Vec::from_iter(times.into_iter().filter(|time| schedule.is_due(Timestamp(*time))));
        assert_eq!(points, [26, 30, 75]);
    }
}
