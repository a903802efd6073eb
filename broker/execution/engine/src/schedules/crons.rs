//! Creates, replaces, lists and deletes cron entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::limits::RECORD_BYTES_MAX;
use logmill_model::{
    BatchBuilder, CommitClass, CronName, Idempotency, Owner, RecordBatch, Timestamp, TopicName,
};
use logmill_state::database::Database;
use logmill_state::internal::{CronRecord, SchedulesRecord};
use logmill_wire::{CronDescription, CronEntry, Plan, SettingChange};

use crate::Error;
use crate::limits::{CRON_RECORD_BYTES_MAX, CRONS_MAX};
use crate::schedules::{Expression, Schedules};
use crate::settings::previous::{changes, present};
use crate::settings::{check_owner, require_owner};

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
        check_topic(&self.db, &entry)?;
        let next_ts = first_occurrence(&entry, self.db.clock.now())?;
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

    /// Replaces the topic, schedule and record of a cron entry, durably, and keeps its owner. An occurrence
    /// that is due is still produced, with the new record.
    ///
    /// # Errors
    /// As [`create_cron`](Self::create_cron); [`Error::ScheduleRejected`] if there is no entry of
    /// this name; [`Error::InvalidParameter`] if it has another owner.
    pub async fn replace_cron(&self, entry: CronEntry) -> Result<CronDescription, Error> {
        self.require_schedules()?;
        self.db.check_space(CommitClass::Produce)?;
        self.topics.open(&entry.topic).await?;
        check_topic(&self.db, &entry)?;
        let ids = &self.db.schedule_ids;
        let lock = ids.locks.lock(ids.for_cron(&entry.name)).await;
        let old = self.existing_cron(&entry)?.ok_or_else(|| unknown(&entry.name))?;
        if differences(&old.entry, &entry).is_empty() {
            return Ok(describe(&old));
        }
        let now = self.db.clock.now();
        // The clock may have been set back since the last record.
        let first = first_occurrence(&entry, old.last_ts.map_or(now, |last| last.max(now)))?;
        let keeps_schedule =
            old.entry.expression == entry.expression && old.entry.timezone == entry.timezone;
        let next_ts = if keeps_schedule || old.next_ts <= now { old.next_ts } else { first };
        let entry = CronEntry { owner: old.entry.owner.clone(), ..entry };
        let cron = CronRecord { entry, last_ts: old.last_ts, next_ts };
        let record = SchedulesRecord::Cron(cron.entry.name.clone(), Some(Box::new(cron.clone())));
        self.change_schedules(record.encode(), CommitClass::Produce, lock).await?;
        Ok(describe(&cron))
    }

    /// Reports the effect of creating or replacing a cron entry.
    ///
    /// # Errors
    /// As [`replace_cron`](Self::replace_cron), except for a missing entry or topic.
    pub fn plan_cron(&self, entry: &CronEntry) -> Result<Plan, Error> {
        self.require_schedules()?;
        check_topic(&self.db, entry)?;
        let old = self.existing_cron(entry)?;
        let changed = old.as_ref().map(|old| differences(&old.entry, entry)).unwrap_or_default();
        let mut plan = Plan { exists: old.is_some(), changed, ..Plan::default() };
        if !plan.is_unchanged() {
            first_occurrence(entry, self.db.clock.now())?;
            if !self.topics.is_created_on_demand(&entry.topic)
                && self.db.topic(&entry.topic).is_err()
            {
                plan.required_topics.push(entry.topic.clone());
            }
        }
        Ok(plan)
    }

    /// The stored entry that `entry` would replace.
    fn existing_cron(&self, entry: &CronEntry) -> Result<Option<Arc<CronRecord>>, Error> {
        let name = &entry.name;
        let old = self.db.views.schedules().crons().get(name).cloned();
        let owner = old.as_ref().and_then(|old| old.entry.owner.as_ref());
        check_owner(format_args!("cron entry {name}"), owner, entry.owner.as_ref())?;
        Ok(old)
    }

    /// Deletes a cron entry.
    ///
    /// # Errors
    /// [`Error::ScheduleRejected`] if there is none of this name; [`Error::Quarantined`];
    /// [`Error::InvalidParameter`] if it does not have the given `owner`.
    pub async fn delete_cron(&self, name: &CronName, owner: Option<&Owner>) -> Result<(), Error> {
        self.require_schedules()?;
        let ids = &self.db.schedule_ids;
        let lock = ids.locks.lock(ids.for_cron(name)).await;
        let cron = self.db.views.schedules().crons().get(name).cloned();
        let cron = cron.ok_or_else(|| unknown(name))?;
        require_owner(format_args!("cron entry {name}"), cron.entry.owner.as_ref(), owner)?;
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

/// Checks that an entry may write to its topic, if that exists. The topic's routers run in this shard, so a dedupe
/// window in another could not drop their outputs with a duplicate.
pub(super) fn check_topic(db: &Database, entry: &CronEntry) -> Result<(), Error> {
    let catalog = db.views.catalog();
    let name = &entry.topic;
    if entry.record.control(Idempotency::HEADER).is_some()
        && catalog.topic(name).is_some_and(|topic| !topic.is_local() && !topic.is_spread())
    {
        return Err(rejected(format!(
            "a cron entry cannot have an idempotency key for topic {name}, which has a shard offset and is not spread; remove that header"
        )));
    }
    catalog.require_ordinary(name)
}

/// Checks an entry, and returns its first occurrence after `now`.
fn first_occurrence(entry: &CronEntry, now: Timestamp) -> Result<Timestamp, Error> {
    let batch = RecordBatch::from_records([&entry.record])?;
    batch.decompressed(RECORD_BYTES_MAX * 2)?.check_produced(RECORD_BYTES_MAX)?;
    let bytes = BatchBuilder::encoded_bytes(&entry.record);
    if bytes > CRON_RECORD_BYTES_MAX {
        return Err(rejected(format!(
            "the record has {bytes} bytes, at most {CRON_RECORD_BYTES_MAX} are allowed in a cron entry"
        )));
    }
    let never = || rejected(format!("cron expression {:?} never matches", entry.expression));
    Expression::new(entry)?.after(now).ok_or_else(never)
}

fn differences(before: &CronEntry, after: &CronEntry) -> Vec<SettingChange> {
    changes(&by_name(before), &by_name(after))
}

/// Each setting as text. Only the order of headers with the same name counts.
fn by_name(entry: &CronEntry) -> BTreeMap<String, String> {
    let text = |bytes: &[u8]| match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    };
    let mut named = present([
        ("topic", Some(entry.topic.to_string())),
        ("expression", Some(entry.expression.clone())),
        ("timezone", Some(entry.timezone.clone())),
        ("key", entry.record.key.as_deref().map(text)),
        ("value", entry.record.value.as_deref().map(text)),
    ]);
    for header in &entry.record.headers {
        let value = text(&header.value[..]);
        named
            .entry(format!("header.{}", header.name))
            .and_modify(|values| *values = format!("{values}, {value}"))
            .or_insert(value);
    }
    named
}

fn unknown(name: &CronName) -> Error {
    rejected(format!("cron entry {name} does not exist; `logmill cron ls` lists them"))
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
