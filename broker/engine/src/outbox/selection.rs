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
use crate::limits::FILTER_TIME_MAX;
use crate::matching::{Expression, FailureCounter, MatchInput, TooSlow};
use crate::modules::active_version::{ActiveVersion, NotReady};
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

/// Returns the active version of a filter, or the state that it is in instead.
type FindFilter =
    Box<dyn Fn(&DeploymentName) -> Result<Arc<ActiveVersion>, NotReady> + Send + Sync>;

/// Selects a webhook's records on one partition.
pub(crate) struct Selection {
    host: FilterHost,
    expression: Option<Arc<Expression>>,
    /// The filter, if it has one.
    name: Option<DeploymentName>,
    source: (TopicName, u32),
    /// None before its first call.
    filter: Arc<Mutex<Option<Filter>>>,
}

/// The result and detail for a record that is not sent.
pub(super) type Skipped = (AttemptResult, String);

impl Selection {
    pub(crate) fn new(
        host: FilterHost,
        WebhookSettings { expression, filter: name, .. }: &WebhookSettings,
        source: (TopicName, u32),
        failures: &Arc<FailureCounter>,
    ) -> Result<Option<Self>, String> {
        let expression = expression.as_deref().map(Expression::new).transpose()?;
        let expression =
            expression.map(|expression| Arc::new(expression.with_failure_counter(failures)));
        let name = name.clone();
        let filter = Arc::default();
        let is_needed = name.is_some() || expression.is_some();
        Ok(is_needed.then_some(Self { host, expression, name, source, filter }))
    }

    /// Pairs each record with the reason to skip it, or `None` if it is to be sent.
    pub(super) async fn select(
        &self,
        records: Vec<QueuedRecord>,
    ) -> Vec<(QueuedRecord, Option<Skipped>)> {
        let compared = self.apply_expression(records).await;
        let Some(name) = &self.name else { return compared };
        let (matching, mut others): (Vec<_>, Vec<_>) =
            compared.into_iter().partition(|(_, skipped)| skipped.is_none());
        let matching = matching.into_iter().map(|(record, _)| record).collect();
        others.extend(self.apply_filter(name, matching).await);
        others
    }

    /// Drops the records that do not match the expression.
    async fn apply_expression(
        &self,
        records: Vec<QueuedRecord>,
    ) -> Vec<(QueuedRecord, Option<Skipped>)> {
        let unchanged = |record| (record, None);
        let Some(expression) = self.expression.clone() else {
            return records.into_iter().map(unchanged).collect();
        };
        let topic = self.source.0.clone();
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

    async fn apply_filter(
        &self,
        name: &DeploymentName,
        mut records: Vec<QueuedRecord>,
    ) -> Vec<(QueuedRecord, Option<Skipped>)> {
        let mut selected = Vec::with_capacity(records.len());
        while !records.is_empty() {
            match self.filter_some(name, records).await {
                Ok((done, rest)) => {
                    selected.extend(done);
                    records = rest;
                }
                Err((rest, why)) => {
                    let postponed = |record| (record, Some(why.clone()));
                    selected.extend(rest.into_iter().map(postponed));
                    break;
                }
            }
        }
        selected
    }

    /// Filters records for a bounded time and returns the rest. Fails if the filter cannot run.
    async fn filter_some(
        &self,
        name: &DeploymentName,
        records: Vec<QueuedRecord>,
    ) -> Result<
        (Vec<(QueuedRecord, Option<Skipped>)>, Vec<QueuedRecord>),
        (Vec<QueuedRecord>, Skipped),
    > {
        let name = name.clone();
        let now = self.host.clock.now();
        let active = match (self.host.find_filter)(&name) {
            Ok(active) => active,
            Err(state) => {
                let result = AttemptResult::Postponed { at: now, after_ms: NO_FILTER_MS };
                return Err((records, (result, format!("filter {name} is {state}"))));
            }
        };
        let filter = Arc::clone(&self.filter);
        let source = self.source.clone();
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
                let skipped = decide(filter, &source.0, source.1, &record, now);
                done.push((record, skipped));
                if started.elapsed() > FILTER_TIME_MAX {
                    break;
                }
            }
            (done, records.collect())
        };
        // Fails only during shutdown.
        Ok(self.host.pool.run(payer, job).await.unwrap_or_default())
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
            let after_ms = None;
            let result = AttemptResult::Failed { reason, at: now, after_ms };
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
        Err(error) => {
            let result = AttemptResult::Postponed { at: now, after_ms: NO_FILTER_MS };
            Some((result, error.to_string()))
        }
    }
}
