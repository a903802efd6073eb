//! Produces the records of cron entries.
//!
//! The commit that produces a record also advances the entry, so each occurrence yields exactly one
//! record. An entry that has fallen behind is still due after that commit, and so catches up one
//! record at a time, unless it is set to skip to the latest occurrence.

use std::sync::Arc;

use logmill_catalog::planner::crons::expression::Expression;
use logmill_model::{CronName, Lineage, MissedRuns, PartitionId, Record, RecordBatch, Timestamp};
use logmill_state::Append;
use logmill_state::database::Database;
use logmill_state::internal::{CronRecord, SchedulesRecord};
use logmill_state::schedule_ids::Lock;
use logmill_wire::SkippedRuns;

use super::{Delivered, Deliverer};
use crate::cron_skips::report_skipped;
use crate::limits::{SCHEDULE_RETRY_MS, SCHEDULE_SKIP_MS};
use crate::topics::Topics;
use crate::topics::produce::Produce;
use crate::topics::produce::Source;
use crate::{Error, StateError};

/// A cron entry that is due, with the lock that keeps it from being changed or produced
/// concurrently.
pub(super) struct DueEntry {
    name: CronName,
    cron: Arc<CronRecord>,
    lock: Lock,
}

impl Deliverer {
    /// Locks and returns the cron entries that are due. Omits those that are already locked, or
    /// await a retry.
    pub(super) fn due_entries(&self, db: &Database, now: Timestamp) -> Vec<DueEntry> {
        let view = db.views.schedules();
        let ids = &db.schedule_ids;
        let mut entries = Vec::new();
        for (name, cron) in view.crons() {
            if cron.next_ts > now {
                continue;
            }
            let id = ids.for_cron(name);
            if self.is_skipped(id, now) {
                continue;
            }
            let lock = ids.locks.try_lock([id]);
            if !lock.ids().is_empty() {
                entries.push(DueEntry { name: name.clone(), cron: Arc::clone(cron), lock });
            }
        }
        entries
    }

    /// Notes the result of producing a cron entry's record, and schedules a retry after a failure.
    /// Fails only at shutdown, or if the outcome of the commit is unknown.
    pub(super) fn finish_entry(
        &mut self,
        DueEntry { name, lock, .. }: &DueEntry,
        result: Result<(), Error>,
        now: Timestamp,
    ) -> Result<(), Error> {
        match result {
            Ok(()) => {}
            Err(error @ Error::State(StateError::ShuttingDown | StateError::Unknown)) => {
                return Err(error);
            }
            Err(error) => {
                tracing::warn!(%name, %error, "failed to produce a cron entry's record; will retry");
                let is_retryable = logmill_wire::Fault::from(error).retryable;
                let until =
                    now.plus_ms(if is_retryable { SCHEDULE_RETRY_MS } else { SCHEDULE_SKIP_MS });
                self.skipped.extend(lock.ids().iter().map(|id| (*id, until)));
            }
        }
        Ok(())
    }
}

impl DueEntry {
    /// Produces the entry's record, and waits until it is durable.
    pub(super) async fn produce(self, topics: &Topics, now: Timestamp) -> Delivered {
        let result = self.send(topics, now).await;
        Delivered::Entry(self, result)
    }

    /// Commits the record for the entry's next run together with the entry's progress.
    async fn send(&self, topics: &Topics, now: Timestamp) -> Result<(), Error> {
        let CronRecord { entry, next_ts: due, .. } = &*self.cron;
        // The topic may have been created again.
        logmill_catalog::planner::crons::check_cron_topic(&topics.db.views.catalog(), entry)?;

        let expression = Expression::new(entry)?;
        let after = |time: Timestamp| expression.after(self.cron.covered_until(time));
        let is_behind = after(*due).is_some_and(|second| second <= now);
        let mut time = *due;
        let mut skipped = None;
        if is_behind && entry.missed_runs() == MissedRuns::Latest {
            time = expression.last(now).map_or(time, |latest| latest.max(time));
            let last_ts = expression.last(time.minus_ms(1)).map_or(*due, |last| last.max(*due));
            skipped = Some(SkippedRuns { first_ts: *due, last_ts });
        }

        let next = CronRecord {
            last_ts: Some(time),
            // An expression that is limited to a certain year may have no next occurrence.
            next_ts: after(time).unwrap_or(Timestamp(u64::MAX)),
            skipped: skipped.or(self.cron.skipped),
            ..CronRecord::clone(&self.cron)
        };
        let change = SchedulesRecord::Cron(self.name.clone(), Some(Box::new(next))).encode();
        let change = Append::new(PartitionId::SCHEDULES, RecordBatch::from_records([&change])?);

        let mut record = Record { create_ts: time, ..entry.record.clone() };
        if topics.db.views.catalog().leads_to_requests(&entry.topic) {
            let parts = [b"cron", self.name.as_str().as_bytes(), &time.0.to_be_bytes()];
            record.headers.push(Lineage::root(&parts, time).to_header());
        }
        let topic = topics.db.topics.get(&entry.topic)?;
        let partition = topic.partition_for(record.key.as_deref()).unwrap_or(0);
        let produced = vec![Produce::new(partition, RecordBatch::from_records([&record])?)];
        let source = Source::Schedule(vec![change]);
        topics.produce_with(&entry.topic, produced.into(), source).await?.await?;
        if let Some(skipped) = skipped {
            report_skipped(&self.name, skipped);
        }
        Ok(())
    }
}
