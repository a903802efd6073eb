//! Requests and descriptions of delayed records and cron entries.
//!
//! A *delayed record* is kept by the broker, and produced to its topic once, when it is due. A
//! *cron entry* produces a record on a recurring schedule.

use logmill_model::{
    BatchBuilder, CronName, DeliverAt, MissedRuns, Owner, Record, ScheduleId, Timestamp, TopicName,
    record_form,
};
use serde::{Deserialize, Serialize};

/// A request to produce a record at a later time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduleRequest {
    /// The topic that the record will be produced to.
    pub topic: TopicName,
    /// The partition that the record will be produced to. `None` chooses it by the record's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// The record to produce. An `idempotency-key` header deduplicates repeated requests.
    #[serde(with = "record_form")]
    pub record: Record,
    /// The time, or the delay, at which to produce the record.
    #[serde(flatten)]
    pub deliver: DeliverAt,
}

/// The ID, topic and due time of a delayed record that has not been produced yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleDescription {
    /// The ID by which the delayed record can be read or canceled.
    pub id: ScheduleId,
    /// The topic that the record will be produced to.
    pub topic: TopicName,
    /// When the record is due.
    pub deliver_ts: Timestamp,
    /// Whether the request to delay the record repeated an earlier one with the same idempotency
    /// key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub duplicate: bool,
}

/// The delayed records that are due first, and the total number.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SchedulesPage {
    /// The records that are due first.
    pub schedules: Vec<ScheduleDescription>,
    /// The total number of delayed records.
    pub total: u64,
}

/// A delayed record, as it will be produced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedRecord {
    /// The record's ID, topic and due time.
    #[serde(flatten)]
    pub schedule: ScheduleDescription,
    /// The record's key, value and headers.
    #[serde(with = "record_form")]
    pub record: Record,
}

/// A record that the broker produces on a recurring schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct CronEntry {
    /// The entry's name.
    pub name: CronName,
    /// The topic to produce to.
    pub topic: TopicName,
    /// The cron expression: optional second, minute, hour, day, month, weekday.
    pub expression: String,
    /// The time zone of the expression, as in `Europe/Vienna`.
    pub timezone: String,
    /// The record to produce at each scheduled time.
    #[serde(with = "record_form")]
    pub record: Record,
    /// Which missed runs produce a record. A request without it asks for all of them, unless it
    /// replaces a [stored entry without it](Self::missed_runs). A description always has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missed: Option<MissedRuns>,
    /// The project and environment that created the entry, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
}

logmill_model::strict_fields!(CronEntry);

impl CronEntry {
    /// Returns which missed runs of a stored entry produce a record. An entry that was stored before
    /// format 32 lacks the setting, and produces only the latest.
    #[must_use]
    pub fn missed_runs(&self) -> MissedRuns {
        self.missed.unwrap_or(MissedRuns::Latest)
    }

    /// Returns an upper bound on the bytes that the entry produces per minute. It assumes one
    /// record each second if the expression has a field for seconds, and otherwise one each minute.
    #[must_use]
    pub fn bytes_per_minute(&self) -> u64 {
        let has_seconds = self.expression.split_whitespace().count() > 5;
        let records_per_minute = if has_seconds { 60 } else { 1 };
        BatchBuilder::encoded_bytes(&self.record) as u64 * records_per_minute
    }
}

/// A cron entry with its last and next run times.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CronDescription {
    /// The entry's definition.
    #[serde(flatten)]
    pub entry: CronEntry,
    /// The time of the entry's last record, or `None` if it has produced none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ts: Option<Timestamp>,
    /// The next few times at which the entry produces its record.
    pub next: Vec<Timestamp>,
    /// The runs that the entry has skipped most recently, if it ever has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<SkippedRuns>,
}

/// Consecutive scheduled times of a cron entry that have produced no record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedRuns {
    /// The first of the times.
    pub first_ts: Timestamp,
    /// The last of the times.
    pub last_ts: Timestamp,
}
