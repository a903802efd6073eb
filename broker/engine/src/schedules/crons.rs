//! Creates, lists and deletes cron entries.

use logmill_model::limits::RECORD_BYTES_MAX;
use logmill_model::{BatchBuilder, CommitClass, CronName, RecordBatch, Timestamp, TopicName};
use logmill_state::internal::{CronRecord, SchedulesRecord};
use logmill_wire::{CronDescription, CronEntry};

use crate::Error;
use crate::limits::{CRON_RECORD_BYTES_MAX, CRONS_MAX};
use crate::schedules::{Expression, Schedules};

/// Number of upcoming run times in a description.
const NEXT_TIMES: usize = 3;

impl Schedules {
    /// Creates a cron entry, durably.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; [`Error::ScheduleRejected`] if the name is in use, there are too many entries, or the
    /// expression is invalid or never matches; [`Error::Invalid`] if the record is invalid; [`Error::Quarantined`].
    pub async fn create_cron(&self, entry: CronEntry) -> Result<CronDescription, Error> {
        self.require_schedules()?;
        self.db.check_space(CommitClass::Produce)?;
        self.topics.open(&entry.topic).await?;
        let batch = RecordBatch::from_records([&entry.record])?;
        batch.decompressed(RECORD_BYTES_MAX * 2)?.check_produced(RECORD_BYTES_MAX)?;
        let bytes = BatchBuilder::encoded_bytes(&entry.record);
        if bytes > CRON_RECORD_BYTES_MAX {
            return Err(rejected(format!(
                "the record has {bytes} bytes, at most {CRON_RECORD_BYTES_MAX} are allowed in a cron entry"
            )));
        }
        let expression = Expression::new(&entry)?;
        let never = || rejected(format!("cron expression {:?} never matches", entry.expression));
        let next_ts = expression.after(self.db.clock.now()).ok_or_else(never)?;
        let ids = &self.db.schedule_ids;
        let lock = ids.locks.lock(ids.for_cron(&entry.name)).await;
        {
            let view = self.db.views.schedules();
            if view.crons().contains_key(&entry.name) {
                let name = &entry.name;
                let text = format!(
                    "cron entry {name} already exists; delete it first: `logmill cron delete {name}`"
                );
                return Err(rejected(text));
            }
            if view.crons().len() >= CRONS_MAX {
                return Err(rejected(format!(
                    "limit of {CRONS_MAX} cron entries reached; delete one first"
                )));
            }
        }
        let cron = CronRecord { entry, last_ts: None, next_ts };
        let record = SchedulesRecord::Cron(cron.entry.name.clone(), Some(Box::new(cron.clone())));
        self.change_schedules(record.encode(), CommitClass::Produce, lock).await?;
        Ok(describe(&cron))
    }

    /// Deletes a cron entry.
    ///
    /// # Errors
    /// [`Error::ScheduleRejected`] if there is none of this name; [`Error::Quarantined`].
    pub async fn delete_cron(&self, name: &CronName) -> Result<(), Error> {
        self.require_schedules()?;
        let ids = &self.db.schedule_ids;
        let lock = ids.locks.lock(ids.for_cron(name)).await;
        if !self.db.views.schedules().crons().contains_key(name) {
            let text = format!("cron entry {name} does not exist; `logmill cron ls` lists them");
            return Err(rejected(text));
        }
        let record = SchedulesRecord::Cron(name.clone(), None).encode();
        self.change_schedules(record, CommitClass::Housekeeping, lock).await
    }

    /// The topic of a cron entry.
    #[must_use]
    pub fn topic_of_cron(&self, name: &CronName) -> Option<TopicName> {
        Some(self.db.views.schedules().crons().get(name)?.entry.topic.clone())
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

fn rejected(what: String) -> Error {
    Error::ScheduleRejected(what)
}
