//! Describes cron entries.

use logmill_catalog::planner::crons::unknown_cron;
use logmill_model::{CronName, Timestamp, TopicName};
use logmill_state::internal::CronRecord;
use logmill_wire::CronDescription;

use crate::Error;
use crate::schedules::{Expression, Schedules};

/// Number of upcoming run times in a description.
const NEXT_TIMES: usize = 3;

impl Schedules {
    /// The topic of a cron entry.
    #[must_use]
    pub fn topic_of_cron(&self, name: &CronName) -> Option<TopicName> {
        Some(self.db.views.schedules().crons().get(name)?.entry.topic.clone())
    }

    /// One cron entry.
    ///
    /// # Errors
    /// [`Error::InvalidParameter`] if it does not exist.
    pub fn cron(&self, name: &CronName) -> Result<CronDescription, Error> {
        let cron = self.db.views.schedules().crons().get(name).cloned();
        Ok(cron.map(|cron| describe(&cron)).ok_or_else(|| unknown_cron(name))?)
    }

    /// The cron entries, by name.
    #[must_use]
    pub fn crons(&self) -> Vec<CronDescription> {
        let crons: Vec<_> = self.db.views.schedules().crons().values().cloned().collect();
        crons.iter().map(|cron| describe(cron)).collect()
    }
}

fn describe(cron: &CronRecord) -> CronDescription {
    let CronRecord { entry, last_ts, next_ts } = cron.clone();
    let expression = Expression::new(&entry).ok();
    let after = |time: &Timestamp| expression.as_ref()?.after(*time);
    let next = std::iter::successors(Some(next_ts), after).take(NEXT_TIMES);
    let next = next.filter(|time| *time < Timestamp(u64::MAX)).collect();
    CronDescription { entry, last_ts, next }
}
