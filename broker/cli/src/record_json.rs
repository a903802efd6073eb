//! The JSON forms in which commands print records, dead letters, replay differences and module
//! outputs with `-o json`.

use bytes::Bytes;
use logmill_client::ConsumedRecord;
use logmill_model::{
    CronName, DeadLetter, Header, MissedRuns, Offset, Owner, Record, RecordSource, ScheduleId,
    Timestamp, TopicName,
};
use logmill_wire::{
    BytesJson, CronDescription, CronEntry, DeadLetterStatus, DelayedRecord, RecordJson,
    ReplayDifference, ReplayOutcome, ReplayOutput, ReplayVerdict, ScheduleDescription, SkippedRuns,
};
use serde::Serialize;

/// The JSON form of a record with its position, and with its failure if it is a dead letter.
#[derive(Debug, Serialize)]
pub(crate) struct PositionedRecord<'a> {
    #[serde(flatten)]
    record: RecordJson<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dlq: Option<DeadLetterJson<'a>>,
}

impl<'a> PositionedRecord<'a> {
    pub(crate) fn new(topic: &'a str, consumed: &'a ConsumedRecord) -> Self {
        let ConsumedRecord { partition, offset, append_ts, record } = consumed;
        let place = (topic, *partition, *offset);
        Self { record: RecordJson::new(place, *append_ts, record), dlq: None }
    }

    /// Adds the cause and status of a dead letter.
    pub(crate) fn with_dead_letter(self, cause: &'a DeadLetter, status: DeadLetterStatus) -> Self {
        Self { dlq: Some(DeadLetterJson { status, cause }), ..self }
    }
}

/// The JSON form of a dead letter's status and cause.
#[derive(Debug, Serialize)]
struct DeadLetterJson<'a> {
    status: DeadLetterStatus,
    #[serde(flatten, serialize_with = "Cause::serialize")]
    cause: &'a DeadLetter,
}

/// The fields of a [`DeadLetter`] that are printed. Serde uses this as a remote definition of that
/// type.
#[derive(Serialize)]
#[serde(remote = "DeadLetter")]
struct Cause {
    reason: String,
    detail: String,
    attempts: u32,
    source: RecordSource,
    deployment: String,
    version: u32,
    digest: Option<String>,
    first_failed_ts: Timestamp,
    last_failed_ts: Timestamp,
    history: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    edited_from: Option<Offset>,
}

/// The JSON form of a record or timer whose outcome in a replay differs from its earlier one.
#[derive(Serialize)]
pub(crate) struct DifferenceJson<'a> {
    topic: &'a TopicName,
    partition: u32,
    offset: Option<Offset>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timer: Option<TimerJson<'a>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    on_current_state: bool,
    before: OutcomeJson<'a>,
    after: OutcomeJson<'a>,
}

#[derive(Serialize)]
struct TimerJson<'a> {
    key: BytesJson,
    name: &'a str,
    clock: &'static str,
    at: u64,
}

#[derive(Serialize)]
struct OutcomeJson<'a> {
    #[serde(flatten)]
    verdict: &'a ReplayVerdict,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<&'a str>,
    outputs: Vec<OutputJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<&'a str>,
}

/// The JSON form of a record that has no position or times, such as the output of a module.
#[derive(Serialize)]
pub(crate) struct OutputJson<'a> {
    topic: &'a TopicName,
    key: Option<BytesJson>,
    value: Option<BytesJson>,
    headers: Vec<(&'a str, BytesJson)>,
}

impl<'a> OutputJson<'a> {
    pub(crate) fn new(topic: &'a TopicName, record: &'a Record) -> Self {
        let Record { key, value, headers, .. } = record;
        Self::from_parts(topic, key.as_ref(), value.as_ref(), headers)
    }

    fn from_parts(
        topic: &'a TopicName,
        key: Option<&Bytes>,
        value: Option<&Bytes>,
        headers: &'a [Header],
    ) -> Self {
        let headers =
            headers.iter().map(|header| (header.name.as_str(), BytesJson(header.value.clone())));
        let key = key.cloned().map(BytesJson);
        let value = value.cloned().map(BytesJson);
        Self { topic, key, value, headers: headers.collect() }
    }
}

/// The JSON form of a delayed record, for `schedule describe`.
#[derive(Serialize)]
pub(crate) struct DelayedJson<'a> {
    id: ScheduleId,
    deliver_ts: Timestamp,
    #[serde(flatten)]
    record: OutputJson<'a>,
    create_ts: Timestamp,
}

impl<'a> From<&'a DelayedRecord> for DelayedJson<'a> {
    fn from(DelayedRecord { schedule, record }: &'a DelayedRecord) -> Self {
        let ScheduleDescription { id, deliver_ts, .. } = *schedule;
        let create_ts = record.create_ts;
        Self { id, deliver_ts, record: OutputJson::new(&schedule.topic, record), create_ts }
    }
}

/// The JSON form of a cron entry, for `cron ls`.
#[derive(Serialize)]
pub(crate) struct CronJson<'a> {
    name: &'a CronName,
    expression: &'a str,
    timezone: &'a str,
    #[serde(flatten)]
    record: OutputJson<'a>,
    last_ts: Option<Timestamp>,
    next: &'a [Timestamp],
    missed: MissedRuns,
    #[serde(skip_serializing_if = "Option::is_none")]
    skipped: Option<SkippedRuns>,
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<&'a Owner>,
}

impl<'a> From<&'a CronDescription> for CronJson<'a> {
    fn from(CronDescription { entry, last_ts, next, skipped }: &'a CronDescription) -> Self {
        let CronEntry { name, topic, expression, timezone, record, owner, .. } = entry;
        let record = OutputJson::new(topic, record);
        Self {
            name,
            expression,
            timezone,
            record,
            last_ts: *last_ts,
            next,
            missed: entry.missed_runs(),
            skipped: *skipped,
            owner: owner.as_ref(),
        }
    }
}

impl<'a> From<&'a ReplayOutput> for OutputJson<'a> {
    fn from(ReplayOutput { topic, key, value, headers }: &'a ReplayOutput) -> Self {
        Self::from_parts(topic, key.as_ref(), value.as_ref(), headers)
    }
}

impl<'a> From<&'a ReplayOutcome> for OutcomeJson<'a> {
    fn from(ReplayOutcome { verdict, detail, outputs, missing }: &'a ReplayOutcome) -> Self {
        let outputs = outputs.iter().map(OutputJson::from).collect();
        Self { verdict, detail: detail.as_deref(), outputs, missing: missing.as_deref() }
    }
}

impl<'a> From<&'a ReplayDifference> for DifferenceJson<'a> {
    fn from(difference: &'a ReplayDifference) -> Self {
        let timer = difference.timer.as_ref().map(|timer| TimerJson {
            key: BytesJson(timer.key.clone()),
            name: &timer.name,
            clock: timer.clock.as_str(),
            at: timer.at.0,
        });
        Self {
            topic: &difference.topic,
            partition: difference.partition,
            offset: difference.offset,
            timer,
            on_current_state: difference.on_current_state,
            before: OutcomeJson::from(&difference.before),
            after: OutcomeJson::from(&difference.after),
        }
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{FailureReason, ModuleDigest};

    use super::*;

    #[test]
    fn a_dead_letter_prints_where_it_came_from() {
        let source = RecordSource { topic: "orders".into(), partition: 1, offset: Offset(4) };
        let digest = ModuleDigest([0; 32]);
        let dead_letter = DeadLetter::new(FailureReason::Trap, "why", source, "triage", 2, digest);
        let partition = 3;
        let offset = Offset(77);
        let record = Record::default();
        let consumed = ConsumedRecord { partition, offset, append_ts: Timestamp(9), record };
        let printed = serde_json::to_value(
            PositionedRecord::new("orders", &consumed)
                .with_dead_letter(&dead_letter, DeadLetterStatus::Open),
        );
        assert_eq!(
            printed.unwrap()["dlq"],
            serde_json::json!({
                "status": "open", "reason": "trap", "detail": "why", "attempts": 1,
                "source": {"topic": "orders", "partition": 1, "offset": 4},
                "deployment": "triage", "version": 2, "digest": digest.to_string(),
                "first_failed_ts": 0, "last_failed_ts": 0, "history": [],
            })
        );
    }
}
