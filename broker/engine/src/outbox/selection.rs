//! Selects the records that a webhook sends: with an expression, then with a filter module.

use std::sync::Arc;
use std::time::Instant;

use logmill_model::{
    DeploymentName, FailureReason, Message, RecordBatch, Timestamp, TopicName, WebhookSettings,
};
use logmill_state::clock::Clock;
use logmill_state::delivery::AttemptResult;
use parking_lot::Mutex;

use crate::Error;
use crate::lanes::spec::LaneSpec;
use crate::limits::FILTER_TIME_MAX;
use crate::matching::{Expression, FailureCounter, InvalidExpression, MatchInput, TooSlow};
use crate::modules::active_version::ActiveVersion;
use crate::modules::filter::Filter;
use crate::modules::pool::Pool;
use crate::queues::QueuedRecord;

/// Retry delay while the filter is unavailable, in milliseconds.
const NO_FILTER_MS: u64 = 1000;

/// The parts of the engine that a selection runs on.
pub(crate) struct FilterHost {
    pub(crate) clock: Clock,
    pub(crate) pool: Pool,
    pub(crate) find_filter: FindFilter,
}

/// Returns the active version of a filter on a topic.
type FindFilter =
    Box<dyn Fn(&DeploymentName, &TopicName) -> Result<Arc<ActiveVersion>, Error> + Send + Sync>;

/// Selects a webhook's records on one partition.
pub(crate) struct Selection {
    host: FilterHost,
    expression: Option<Arc<Expression>>,
    /// The filter, if it has one.
    name: Option<DeploymentName>,
    topic: TopicName,
    partition: u32,
    /// None before its first call.
    filter: Arc<Mutex<Option<Filter>>>,
}

/// The result and detail for a record that is not sent.
pub(super) type Skipped = (AttemptResult, String);

/// A record with the reason to skip it, or `None` if it is to be sent.
type Selected = (QueuedRecord, Option<Skipped>);

impl Selection {
    pub(crate) fn new(
        host: FilterHost,
        WebhookSettings { expression, filter, .. }: &WebhookSettings,
        LaneSpec { topic, partition, .. }: &LaneSpec,
        failures: &Arc<FailureCounter>,
    ) -> Result<Option<Self>, InvalidExpression> {
        let expression = expression.as_deref().map(Expression::new).transpose()?;
        Ok((filter.is_some() || expression.is_some()).then(|| Self {
            host,
            expression: expression.map(|parsed| Arc::new(parsed.with_failure_counter(failures))),
            name: filter.clone(),
            topic: topic.clone(),
            partition: *partition,
            filter: Arc::default(),
        }))
    }

    pub(super) async fn select(&self, records: Vec<QueuedRecord>) -> Vec<Selected> {
        let compared = self.apply_expression(records).await;
        let Some(name) = &self.name else { return compared };
        let (matching, mut selected): (Vec<_>, Vec<_>) =
            compared.into_iter().partition(|(_, skipped)| skipped.is_none());
        let mut rest: Vec<_> = matching.into_iter().map(|(record, _)| record).collect();
        while !rest.is_empty() {
            match (self.host.find_filter)(name, &self.topic) {
                Ok(active) => {
                    let (done, later) = self.apply_filter(name, active, rest).await;
                    selected.extend(done);
                    rest = later;
                }
                Err(error) => {
                    let skipped = postponed(self.host.clock.now(), error.to_string());
                    selected.extend(rest.drain(..).map(|record| (record, Some(skipped.clone()))));
                }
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

    /// Filters records for a bounded time, and also returns the rest.
    async fn apply_filter(
        &self,
        name: &DeploymentName,
        active: Arc<ActiveVersion>,
        records: Vec<QueuedRecord>,
    ) -> (Vec<Selected>, Vec<QueuedRecord>) {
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
            filter.follow(active);
            let started = Instant::now();
            let mut done = Vec::new();
            let mut records = records.into_iter();
            for record in records.by_ref() {
                let skipped = decide(filter, &topic, partition, &record, now);
                done.push((record, skipped));
                if started.elapsed() > FILTER_TIME_MAX {
                    break;
                }
            }
            (done, records.collect())
        };
        // Fails only during shutdown.
        self.host.pool.run(payer, job).await.unwrap_or_default()
    }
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
        Err(TooSlow) => {
            let reason = FailureReason::Deadline;
            let result = AttemptResult::Failed { reason, at: now, after_ms: None };
            Some((result, "the expression takes too long for this record".to_owned()))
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
fn postponed(now: Timestamp, why: String) -> Skipped {
    (AttemptResult::Postponed { at: now, after_ms: NO_FILTER_MS }, why)
}
