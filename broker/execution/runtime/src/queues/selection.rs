//! Selects the records that a queue or webhook delivers: with an expression, then with a filter module.
//! A queue that replaces a deleted SQS queue first drops the delayed messages of that one.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Instant;

use logmill_matching::{Expression, FailureCounter, InvalidExpression, MatchInput, TooCostly};
use logmill_model::{
    DeadLetter, DeploymentName, FailureReason, Header, Message, Offset, RecordBatch,
    RecordSelection, Timestamp, TopicName,
};
use logmill_state::clock::Clock;
use logmill_state::delivery::AttemptResult;
use parking_lot::Mutex;

use super::QueuedRecord;
use crate::Error;
use crate::lanes::spec::LaneSpec;
use crate::limits::FILTER_TIME_MAX;
use crate::modules::active_version::ActiveVersion;
use crate::modules::filter::Filter;
use crate::modules::pool::Pool;

/// Retry delay while the filter is unavailable, in milliseconds.
const NO_FILTER_MS: u64 = 1000;
/// Maximum number of records that are evaluated together.
pub(super) const WINDOW_RECORDS: usize = 256;

/// The parts of the engine that a selection runs on.
pub(crate) struct FilterHost {
    pub(crate) clock: Clock,
    pub(crate) pool: Pool,
    pub(crate) find_filter: FindFilter,
}

/// Returns the active version of a filter on a topic.
type FindFilter =
    Box<dyn Fn(&DeploymentName, &TopicName) -> Result<Arc<ActiveVersion>, Error> + Send + Sync>;

/// Selects a deployment's records on one partition.
pub(crate) struct Selection {
    host: FilterHost,
    /// When an earlier SQS queue on the topic was deleted.
    predecessor_deleted_ts: Option<Timestamp>,
    expression: Option<Arc<Expression>>,
    /// The filter, if it has one.
    name: Option<DeploymentName>,
    topic: TopicName,
    partition: u32,
    /// None before its first call.
    filter: Arc<Mutex<Option<Filter>>>,
    /// The results for records that the lane has not reached or leased yet.
    results: BTreeMap<Offset, Option<Skipped>>,
    /// The version of the filter that they came from.
    version: Weak<ActiveVersion>,
}

/// The result and detail for a record that is not delivered.
pub(super) type Skipped = (AttemptResult, String);

/// A record with the reason to skip it, or `None` if it is to be delivered.
type Selected = (QueuedRecord, Option<Skipped>);

impl Selection {
    pub(crate) fn new(
        host: FilterHost,
        RecordSelection { expression, filter }: &RecordSelection,
        predecessor_deleted_ts: Option<Timestamp>,
        LaneSpec { topic, source, .. }: &LaneSpec,
        failures: &Arc<FailureCounter>,
    ) -> Result<Option<Self>, InvalidExpression> {
        let expression = expression.as_deref().map(Expression::new).transpose()?;
        let may_drop = filter.is_some() || expression.is_some() || predecessor_deleted_ts.is_some();
        Ok(may_drop.then(|| Self {
            host,
            predecessor_deleted_ts,
            expression: expression.map(|parsed| Arc::new(parsed.with_failure_counter(failures))),
            name: filter.clone(),
            topic: topic.clone(),
            partition: source.index,
            filter: Arc::default(),
            results: BTreeMap::new(),
            version: Weak::new(),
        }))
    }

    /// Discards the results if another version of the filter has become active.
    pub(super) fn follow_filter(&mut self) {
        let Some(name) = &self.name else { return };
        let active = (self.host.find_filter)(name, &self.topic);
        let version = active.as_ref().map(Arc::downgrade).unwrap_or_default();
        if !version.ptr_eq(&self.version) {
            self.version = version;
            self.results.clear();
        }
    }

    /// The result for a record; `None` if it has not been evaluated.
    pub(super) fn result(&self, offset: Offset) -> Option<&Option<Skipped>> {
        self.results.get(&offset)
    }

    /// Removes a result, so that the record is evaluated again before another attempt.
    pub(super) fn take_result(&mut self, offset: Offset) -> Option<Option<Skipped>> {
        self.results.remove(&offset)
    }

    /// Evaluates the first record that has no result, and as many others as time allows.
    pub(super) async fn evaluate(&mut self, mut records: Vec<QueuedRecord>) {
        // The results of records that were parked meanwhile are not taken soon.
        while self.results.len() > WINDOW_RECORDS {
            self.results.pop_first();
        }
        records.retain(|record| !self.results.contains_key(&record.offset));
        let (left_over, records): (Vec<_>, Vec<_>) = records.into_iter().partition(|record| {
            self.predecessor_deleted_ts.is_some_and(|time| is_left_over(record, &self.topic, time))
        });
        let selected = self.select(records).await;
        for record in left_over {
            self.results.insert(record.offset, Some((AttemptResult::Dropped, String::new())));
        }
        self.results.extend(selected.into_iter().map(|(record, skipped)| (record.offset, skipped)));
    }

    async fn select(&self, records: Vec<QueuedRecord>) -> Vec<Selected> {
        let compared = self.apply_expression(records).await;
        let Some(name) = &self.name else { return compared };
        let (matching, mut selected): (Vec<_>, Vec<_>) =
            compared.into_iter().partition(|(_, skipped)| skipped.is_none());
        let matching: Vec<_> = matching.into_iter().map(|(record, _)| record).collect();
        if matching.is_empty() {
            return selected;
        }
        match (self.host.find_filter)(name, &self.topic) {
            Ok(active) => selected.extend(self.apply_filter(name, active, matching).await),
            Err(error) => {
                let skipped = postponed(self.host.clock.now(), error.to_string());
                selected.extend(matching.into_iter().map(|record| (record, Some(skipped.clone()))));
            }
        }
        selected
    }

    /// Drops the records that do not match the expression.
    async fn apply_expression(&self, records: Vec<QueuedRecord>) -> Vec<Selected> {
        let Some(expression) = self.expression.clone() else {
            return records.into_iter().map(|record| (record, None)).collect();
        };
        let topic = self.topic.clone();
        let now = self.host.clock.now();
        let compare = move || {
            let compared = records.into_iter().map(|record| {
                let skipped = compare(&expression, &topic, &record, now);
                (record, skipped)
            });
            compared.collect()
        };
        // Fails only during shutdown.
        self.host.pool.run(None, compare).await.unwrap_or_default()
    }

    /// Filters records for a bounded time, and omits the rest.
    async fn apply_filter(
        &self,
        name: &DeploymentName,
        active: Arc<ActiveVersion>,
        records: Vec<QueuedRecord>,
    ) -> Vec<Selected> {
        let name = name.clone();
        let now = self.host.clock.now();
        let filter = Arc::clone(&self.filter);
        let topic = self.topic.clone();
        let partition = self.partition;
        let clock = self.host.clock.clone();
        let payer = Some(name.clone());
        let job = move || {
            let mut filter = filter.lock();
            let filter =
                filter.get_or_insert_with(|| Filter::new(name, Arc::clone(&active), clock));
            filter.run(Some(active), |filter| {
                let started = Instant::now();
                let mut done = Vec::new();
                for record in records {
                    let skipped = decide(filter, &topic, partition, &record, now);
                    done.push((record, skipped));
                    if started.elapsed() > FILTER_TIME_MAX {
                        break;
                    }
                }
                done
            })
        };
        // Fails only during shutdown.
        self.host.pool.run(payer, job).await.unwrap_or_default()
    }
}

/// Whether a record is an SQS message that was still delayed when the queue on `topic` was deleted.
fn is_left_over(queued: &QueuedRecord, topic: &TopicName, deleted_ts: Timestamp) -> bool {
    let QueuedRecord { record, append_ts, hops, redriven_from, .. } = queued;
    let target = record.control(Header::SQS_DELAYED_FOR);
    target.is_some_and(|name| name == topic.as_str().as_bytes())
        && record.create_ts <= deleted_ts
        && *append_ts > deleted_ts
        // Outputs, redriven records and dead letters keep the header, but were sent to the new queue.
        && *hops == 0
        && redriven_from.is_none()
        && DeadLetter::from_record(record).is_none()
}

fn compare(
    expression: &Expression,
    topic: &TopicName,
    record: &QueuedRecord,
    now: Timestamp,
) -> Option<Skipped> {
    let batch = RecordBatch::from_records([&record.record]).ok()?.plain()?;
    let matches = expression.matches(topic.as_str(), &MatchInput::new(batch.iter().next()?));
    match matches {
        Ok(true) => None,
        Ok(false) => Some((AttemptResult::Dropped, String::new())),
        Err(TooCostly) => {
            let reason = FailureReason::Deadline;
            let result = AttemptResult::Failed { reason, at: now, after_ms: None };
            Some((result, "the expression needs too many steps for this record".to_owned()))
        }
    }
}

fn decide(
    filter: &mut Filter,
    topic: &TopicName,
    partition: u32,
    record: &QueuedRecord,
    now: Timestamp,
) -> Option<Skipped> {
    let message = Message {
        topic: topic.clone(),
        partition,
        offset: Some(record.offset),
        record: record.record.clone(),
        append_ts: Some(record.append_ts),
        attempt: record.attempt,
        first_failed_ts: None,
    };
    match filter.matches(&message, record.offset) {
        Ok(true) => None,
        Ok(false) => Some((AttemptResult::Dropped, String::new())),
        Err(Error::FilterFailed { reason, detail, .. }) => {
            let result = AttemptResult::Failed { reason, at: now, after_ms: None };
            Some((result, format!("the filter failed: {detail}")))
        }
        Err(error) => Some(postponed(now, error.to_string())),
    }
}

/// Postpones a record while the filter is unavailable.
pub(super) fn postponed(now: Timestamp, why: String) -> Skipped {
    (AttemptResult::Postponed { at: now, after_ms: NO_FILTER_MS }, why)
}
