//! Selects the records that a queue or webhook delivers: with an expression, then with a filter
//! module.
//!
//! A record that is not selected is *skipped*: it is dropped, or settled as a failed or postponed
//! attempt if it could not be evaluated. A queue that replaces a deleted SQS queue first drops the
//! delayed messages of that *predecessor*.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Instant;

use logmill_matching::{Expression, FailureCounter, InvalidExpression, MatchInput};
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

/// How long a record is postponed while its filter is unavailable, in milliseconds.
const NO_FILTER_MS: u64 = 1000;
/// The maximum number of records that are evaluated together.
pub(super) const WINDOW_RECORDS: usize = 256;

/// The services of the shard that a [`Selection`] needs to evaluate records.
pub(crate) struct FilterHost {
    pub(crate) clock: Clock,
    pub(crate) pool: Pool,
    pub(crate) find_filter: FindFilter,
}

/// Looks up the active version of the filter module with this name, for use on this topic.
type FindFilter =
    Box<dyn Fn(&DeploymentName, &TopicName) -> Result<Arc<ActiveVersion>, Error> + Send + Sync>;

/// Evaluates a deployment's expression and filter on the records of one partition, and caches the
/// results.
pub(crate) struct Selection {
    host: FilterHost,
    /// When an earlier SQS queue on the topic was deleted; `None` if there was none.
    predecessor_deleted_ts: Option<Timestamp>,
    expression: Option<Arc<Expression>>,
    /// The name of the filter module; `None` if the deployment has no filter.
    name: Option<DeploymentName>,
    topic: TopicName,
    partition: u32,
    /// The running filter module, shared with the pool's job. `None` until it is first needed.
    filter: Arc<Mutex<Option<Filter>>>,
    /// The evaluations of records that the lane has not reached or leased yet.
    results: BTreeMap<Offset, Evaluation>,
    /// The version of the filter that produced the cached evaluations.
    version: Weak<ActiveVersion>,
}

/// The result of applying a selection to a record.
pub(super) enum Evaluation {
    /// The record is to be delivered.
    Selected,
    /// The record is not delivered, but settled by the lane.
    Skipped(Skipped),
}

/// How the lane settles a record that it does not deliver.
#[derive(Clone)]
pub(super) struct Skipped {
    pub(super) result: AttemptResult,
    /// Why the record could not be evaluated; empty if it simply does not match.
    pub(super) detail: String,
}

impl Skipped {
    pub(super) fn new(result: AttemptResult) -> Self {
        Self { result, detail: String::new() }
    }

    /// Postpones a record without counting an attempt, for example while the filter is unavailable.
    pub(super) fn postponed(now: Timestamp, why: String) -> Self {
        Self { result: AttemptResult::Postponed { at: now, after_ms: NO_FILTER_MS }, detail: why }
    }

    /// Fails an attempt because the record could not be evaluated.
    fn failed(now: Timestamp, reason: FailureReason, detail: String) -> Self {
        Self { result: AttemptResult::Failed { reason, at: now, after_ms: None }, detail }
    }
}

impl Evaluation {
    /// Selects a record that matches, and drops one that does not.
    fn from_match(matches: bool) -> Self {
        if matches { Self::Selected } else { Self::Skipped(Skipped::new(AttemptResult::Dropped)) }
    }
}

impl Selection {
    /// Creates the selection of a lane. Returns `None` if the lane delivers all records.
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

    /// Discards the cached evaluations if another version of the filter has become active.
    pub(super) fn follow_filter(&mut self) {
        let Some(name) = &self.name else { return };
        let active = (self.host.find_filter)(name, &self.topic);
        let version = active.as_ref().map(Arc::downgrade).unwrap_or_default();
        if !version.ptr_eq(&self.version) {
            self.version = version;
            self.results.clear();
        }
    }

    /// Returns the cached evaluation of a record; `None` if it has not been evaluated.
    pub(super) fn evaluation(&self, offset: Offset) -> Option<&Evaluation> {
        self.results.get(&offset)
    }

    /// Removes and returns the cached evaluation of a record, so that it is evaluated again before
    /// another attempt.
    pub(super) fn take_evaluation(&mut self, offset: Offset) -> Option<Evaluation> {
        self.results.remove(&offset)
    }

    /// Evaluates the first of the records that has no cached evaluation, and as many others as time
    /// allows.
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
            self.results.insert(record.offset, Evaluation::from_match(false));
        }
        for (record, evaluation) in selected {
            self.results.insert(record.offset, evaluation);
        }
    }

    /// Applies the expression to the records, and the filter to those that match it. Omits the
    /// records for which the filter had no time.
    async fn select(&self, records: Vec<QueuedRecord>) -> Vec<(QueuedRecord, Evaluation)> {
        let compared = self.apply_expression(records).await;
        let Some(name) = &self.name else { return compared };
        let (matching, mut evaluated): (Vec<_>, Vec<_>) = compared
            .into_iter()
            .partition(|(_, evaluation)| matches!(evaluation, Evaluation::Selected));
        let matching: Vec<_> = matching.into_iter().map(|(record, _)| record).collect();
        if matching.is_empty() {
            return evaluated;
        }

        match (self.host.find_filter)(name, &self.topic) {
            Ok(active) => evaluated.extend(self.apply_filter(name, active, matching).await),
            Err(error) => {
                let skipped = Skipped::postponed(self.host.clock.now(), error.to_string());
                let postpone = |record| (record, Evaluation::Skipped(skipped.clone()));
                evaluated.extend(matching.into_iter().map(postpone));
            }
        }
        evaluated
    }

    /// Evaluates the expression for each record, on a worker thread. Selects all records if there
    /// is no expression.
    async fn apply_expression(
        &self,
        records: Vec<QueuedRecord>,
    ) -> Vec<(QueuedRecord, Evaluation)> {
        let Some(expression) = self.expression.clone() else {
            return records.into_iter().map(|record| (record, Evaluation::Selected)).collect();
        };
        let topic = self.topic.clone();
        let now = self.host.clock.now();
        let compare = move || {
            let compared = records.into_iter().map(|record| {
                let evaluation = evaluate_expression(&expression, &topic, &record, now);
                (record, evaluation)
            });
            compared.collect()
        };
        // Fails only during shutdown.
        self.host.pool.run(None, compare).await.unwrap_or_default()
    }

    /// Runs the filter module on the records, on a worker thread. Stops after [`FILTER_TIME_MAX`],
    /// and omits the remaining records.
    async fn apply_filter(
        &self,
        name: &DeploymentName,
        active: Arc<ActiveVersion>,
        records: Vec<QueuedRecord>,
    ) -> Vec<(QueuedRecord, Evaluation)> {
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
                    let evaluation = evaluate_filter(filter, &topic, partition, &record, now);
                    done.push((record, evaluation));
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
    let target = record.control(Header::DELAYED_FOR);
    target.is_some_and(|name| name == topic.as_str().as_bytes())
        && record.create_ts <= deleted_ts
        && *append_ts > deleted_ts
        // Outputs, redriven records and dead letters keep the header, but were sent to the new
        // queue.
        && *hops == 0
        && redriven_from.is_none()
        && DeadLetter::from_record(record).is_none()
}

fn evaluate_expression(
    expression: &Expression,
    topic: &TopicName,
    record: &QueuedRecord,
    now: Timestamp,
) -> Evaluation {
    // An expression reads encoded records.
    let batch = RecordBatch::from_records([&record.record]).ok().and_then(|batch| batch.plain());
    let Some(encoded) = batch.as_ref().and_then(|batch| batch.iter().next()) else {
        return Evaluation::Selected;
    };
    match expression.matches(topic.as_str(), &MatchInput::new(encoded)) {
        Ok(matches) => Evaluation::from_match(matches),
        Err(cause) => {
            Evaluation::Skipped(Skipped::failed(now, FailureReason::Undecidable, cause.to_string()))
        }
    }
}

fn evaluate_filter(
    filter: &mut Filter,
    topic: &TopicName,
    partition: u32,
    record: &QueuedRecord,
    now: Timestamp,
) -> Evaluation {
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
        Ok(matches) => Evaluation::from_match(matches),
        Err(Error::FilterFailed { reason, detail, .. }) => Evaluation::Skipped(Skipped::failed(
            now,
            reason,
            format!("the filter failed: {detail}"),
        )),
        Err(error) => Evaluation::Skipped(Skipped::postponed(now, error.to_string())),
    }
}
