//! Creates, replaces and deletes *cron entries*, each of which produces a fixed record to a topic
//! on a schedule. A principal *manages* the entries on whose topics it has `deploy`.

pub mod expression;

use std::collections::BTreeMap;

use logmill_model::{
    BatchBuilder, CronName, ForeignName, Idempotency, MissedRuns, Owner, RecordBatch, Right,
    Timestamp, TopicPolicy,
};
use logmill_wire::{CronEntry, ImpactKind, ops};

use crate::limits::{CRON_RECORD_BYTES_MAX, TOKEN_CRONS_MAX};
use crate::planner::Planner;
use crate::settings::previous::{changes, present};
use crate::settings::{check_owner, require_owner};
use crate::{Catalog, Error};
use expression::Expression;

impl Planner<'_> {
    /// Returns all cron entries after the changes so far, and loads them on first use.
    pub(super) fn crons(&mut self) -> &mut BTreeMap<CronName, CronEntry> {
        self.crons.get_or_insert_with(|| self.facts.crons())
    }

    /// Returns the entry of this name, or `None` if there is none, and reports whether it exists.
    /// Fails if the principal does not manage it.
    fn managed_cron(&mut self, name: &CronName) -> Result<Option<CronEntry>, Error> {
        let entry = self.crons().get(name).cloned();
        if entry.as_ref().is_some_and(|entry| !self.principal.allows(Right::Deploy, &entry.topic)) {
            return Err(self
                .principal
                .denial(Right::Deploy, &format!("a topic of cron entry {name}")));
        }
        self.report().exists = entry.is_some();
        Ok(entry)
    }

    /// Creates a cron entry. Fails if the name is taken.
    pub(super) fn create_cron(&mut self, entry: &CronEntry) -> Result<(), Error> {
        let name = &entry.name;
        if self.crons().contains_key(name) {
            return Err(rejected(format!(
                "cron entry {name} already exists; delete it first: `logmill cron delete {name}`"
            )));
        }
        self.define_cron(entry)
    }

    /// Creates a cron entry or replaces the one of the same name. A missing topic is created if the
    /// broker creates topics on demand.
    pub(super) fn define_cron(&mut self, entry: &CronEntry) -> Result<(), Error> {
        let CronEntry { name, topic, .. } = entry;
        let mut entry = entry.clone();
        let old = self.managed_cron(name)?;
        // An entry that was stored without the setting keeps skipping until a request sets it.
        if old.as_ref().is_none_or(|old| old.missed.is_some()) {
            entry.missed.get_or_insert(MissedRuns::All);
        }
        if let Some(old) = old {
            check_owner(
                format_args!("cron entry {name}"),
                old.owner.as_ref(),
                entry.owner.as_ref(),
            )?;
            self.report().changed = changes(&by_name(&old), &by_name(&entry));
            entry.owner = old.owner;
        } else {
            self.check_cron_count()?;
        }
        if self.report().is_unchanged() {
            return Ok(());
        }

        if let Err(unknown) = self.topic(topic) {
            let may_create =
                !ForeignName::needs_declaration(topic) && !self.expected.contains(topic);
            let partitions = match self.environment.partitions_on_demand {
                Some(partitions) if may_create => partitions,
                _ => return Err(unknown),
            };
            let request = ops::TopicCreate::new(topic.clone(), partitions, TopicPolicy::default());
            self.create_topic(&request)?;
        }

        first_occurrence(&entry, self.environment.now)?;
        self.check_cron_quota(&entry)?;
        self.crons().insert(name.clone(), entry.clone());
        self.step.cron = Some((name.clone(), Some(entry)));
        Ok(())
    }

    /// Checks that the principal may manage one more cron entry.
    fn check_cron_count(&mut self) -> Result<(), Error> {
        let principal = self.principal;
        let crons = self.crons();
        let managed = crons.values().filter(|entry| principal.allows(Right::Deploy, &entry.topic));
        if principal.is_administrator()
            || crons.len() < TOKEN_CRONS_MAX
            || managed.count() < TOKEN_CRONS_MAX
        {
            return Ok(());
        }
        Err(rejected(format!(
            "a token may manage {TOKEN_CRONS_MAX} cron entries; delete one first, or ask an administrator"
        )))
    }

    /// Checks that the combined peak rate of the entries that the principal manages, including
    /// `new`, is within its quota of bytes per second.
    ///
    /// The check is made in advance, since cron entries outlive their token and cannot be
    /// throttled. A token above its quota can still make changes that do not raise the rate.
    fn check_cron_quota(&mut self, new: &CronEntry) -> Result<(), Error> {
        let principal = self.principal;
        let Some(max) = principal.quotas.bytes_per_second else { return Ok(()) };
        let crons = self.crons();
        let after = principal
            .cron_usage(crons.values().filter(|entry| entry.name != new.name).chain([new]));
        let needed = after.div_ceil(60);
        if needed <= max.get() || after <= principal.cron_usage(crons.values()) {
            return Ok(());
        }
        Err(Error::QuotaExceeded {
            token: principal.name().to_owned(),
            quota: "bytes per second for cron entries",
            max: max.get(),
            needed,
        })
    }

    /// Deletes a cron entry. If the request comes from the project `owner`, the entry must belong
    /// to it.
    pub(super) fn delete_cron(
        &mut self,
        name: &CronName,
        owner: Option<&Owner>,
    ) -> Result<(), Error> {
        let entry = self.managed_cron(name)?.ok_or_else(|| unknown_cron(name))?;
        require_owner(format_args!("cron entry {name}"), entry.owner.as_ref(), owner)?;
        self.impact(ImpactKind::DeletesResource, name, format!("delete cron entry {name}"));
        self.crons().remove(name);
        self.step.cron = Some((name.clone(), None));
        Ok(())
    }
}

/// Validates a cron entry, and returns its first occurrence after `now`.
///
/// # Errors
/// [`Error::Invalid`] if clients may not produce such a record. [`Error::InvalidChange`] if the
/// record is too large, or the schedule is invalid or never matches.
pub fn first_occurrence(entry: &CronEntry, now: Timestamp) -> Result<Timestamp, Error> {
    let batch = RecordBatch::from_records([&entry.record])?;
    batch.decompressed()?.check_produced()?;
    let bytes = BatchBuilder::encoded_bytes(&entry.record);
    if bytes > CRON_RECORD_BYTES_MAX {
        return Err(rejected(format!(
            "the record has {bytes} bytes, at most {CRON_RECORD_BYTES_MAX} are allowed in a cron entry"
        )));
    }
    let never = || rejected(format!("cron expression {:?} never matches", entry.expression));
    Expression::new(entry)?.after(now).ok_or_else(never)
}

/// Returns the settings of an entry as text, by name, for comparing two entries. The order of
/// headers matters only among those with the same name.
fn by_name(entry: &CronEntry) -> BTreeMap<String, String> {
    let text = |bytes: &[u8]| match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    };
    let mut named = present([
        ("topic", Some(entry.topic.to_string())),
        ("expression", Some(entry.expression.clone())),
        ("timezone", Some(entry.timezone.clone())),
        ("missed", Some(entry.missed_runs().to_string())),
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

fn rejected(what: String) -> Error {
    Error::InvalidChange(what)
}

/// Returns the error for a cron entry that does not exist.
pub fn unknown_cron(name: &CronName) -> Error {
    rejected(format!("cron entry {name} does not exist; `logmill cron ls` lists them"))
}

/// Checks that a cron entry may write to its topic, which need not exist.
///
/// # Errors
/// - [`Error::InvalidChange`] if the record has an idempotency key, and the topic is entirely in a
///   shard other than the controller. The topic's routers run in the controller shard, so a dedupe
///   window in another shard could not drop their outputs along with a duplicate.
/// - [`Error::TimersTopic`] or [`Error::CorrectionsTopic`] if only the broker writes to the topic.
pub fn check_cron_topic(catalog: &Catalog, entry: &CronEntry) -> Result<(), Error> {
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
