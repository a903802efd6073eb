//! Requests and descriptions of delayed records and cron entries.

use logmill_model::{
    BatchBuilder, CronName, DeliverAt, Owner, Record, ScheduleId, Timestamp, TopicName, record_form,
};
use serde::{Deserialize, Serialize};

/// A record to deliver later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScheduleRequest {
    /// The topic that it will be produced to.
    pub topic: TopicName,
    /// The partition; None partitions by key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// The record. An `idempotency-key` header deduplicates repeated requests.
    #[serde(with = "record_form")]
    pub record: Record,
    /// When to deliver it.
    #[serde(flatten)]
    pub deliver: DeliverAt,
}

/// A pending delayed record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleDescription {
    /// Its id.
    pub id: ScheduleId,
    /// The topic that it will be produced to.
    pub topic: TopicName,
    /// When it is due.
    pub deliver_ts: Timestamp,
    /// Whether the request was a duplicate of an earlier one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub duplicate: bool,
}

/// The next delayed records.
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
    /// Its id, topic and due time.
    #[serde(flatten)]
    pub schedule: ScheduleDescription,
    /// The record.
    #[serde(with = "record_form")]
    pub record: Record,
}

/// A record that the broker produces on a recurring schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CronEntry {
    /// Its name.
    pub name: CronName,
    /// The topic to produce to.
    pub topic: TopicName,
    /// The cron expression: optional second, minute, hour, day, month, weekday.
    pub expression: String,
    /// The time zone of the expression, as in `Europe/Vienna`.
    pub timezone: String,
    /// The record.
    #[serde(with = "record_form")]
    pub record: Record,
    /// The project and environment that created it, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
}

impl CronEntry {
    /// The highest rate that its expression's format allows, in bytes per minute: one record each second
    /// if it has a field for seconds, otherwise one each minute.
    #[must_use]
    pub fn bytes_per_minute(&self) -> u64 {
        let has_seconds = self.expression.split_whitespace().count() > 5;
        BatchBuilder::encoded_bytes(&self.record) as u64 * if has_seconds { 60 } else { 1 }
    }
}

/// A cron entry and its times.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CronDescription {
    /// The entry.
    #[serde(flatten)]
    pub entry: CronEntry,
    /// The time of its last record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ts: Option<Timestamp>,
    /// Its next run times.
    pub next: Vec<Timestamp>,
}
