//! Describes cron entries, each of which produces a record to a topic on a recurring schedule.

use logmill_catalog::planner::crons::unknown_cron;
use logmill_model::{CronName, Timestamp, TopicName};
use logmill_state::internal::CronRecord;
use logmill_wire::CronDescription;

use crate::Error;
use crate::schedules::{Expression, Schedules};

/// The number of upcoming run times that the description of a cron entry lists.
const NEXT_TIMES: usize = 3;

impl Schedules {
    /// Returns the topic that a cron entry produces to, or `None` if there is no such entry.
    #[must_use]
    pub fn topic_of_cron(&self, name: &CronName) -> Option<TopicName> {
        Some(self.db.views.schedules().crons().get(name)?.entry.topic.clone())
    }

    /// Describes a cron entry, with its last and next run times.
    ///
    /// # Errors
    /// [`CatalogError::InvalidChange`](crate::CatalogError::InvalidChange) if the entry does not
    /// exist.
    pub fn cron(&self, name: &CronName) -> Result<CronDescription, Error> {
        let cron = self.db.views.schedules().crons().get(name).cloned();
        let cron = cron.ok_or_else(|| unknown_cron(name))?;
        Ok(describe(&cron))
    }

    /// Describes all cron entries, sorted by name.
    #[must_use]
    pub fn crons(&self) -> Vec<CronDescription> {
        let crons: Vec<_> = self.db.views.schedules().crons().values().cloned().collect();
        crons.iter().map(|cron| describe(cron)).collect()
    }
}

/// Describes a stored cron entry, with up to [`NEXT_TIMES`] upcoming run times.
fn describe(cron: &CronRecord) -> CronDescription {
    let CronRecord { mut entry, last_ts, next_ts, skipped, .. } = cron.clone();
    entry.missed = Some(entry.missed_runs());
    let expression = Expression::new(&entry).ok();
    let after = |time: &Timestamp| expression.as_ref()?.after(cron.covered_until(*time));
    let next = std::iter::successors(Some(next_ts), after).take(NEXT_TIMES);
    // The highest timestamp stands for no further occurrence.
    let next = next.filter(|time| *time < Timestamp(u64::MAX)).collect();
    CronDescription { entry, last_ts, next, skipped }
}
