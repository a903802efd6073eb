//! Delivers delayed records, and produces those of cron entries, when they are due.
//!
//! A single task groups the due records of each topic and produces each group as a client would,
//! with routers and idempotency keys. **The same commit deletes them from `_schedules`**, so each
//! is delivered exactly once, even across crashes. A topic that currently rejects records is
//! retried without blocking others.

mod cron;
pub(crate) mod crons;
pub(crate) mod delayed;
mod group;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use logmill_model::{PartitionId, ScheduleId, Timestamp, TopicId};
use logmill_runtime::rules::wait::is_permanent;
use logmill_state::database::Database;
use logmill_state::internal::ScheduleLocation;
use tokio_util::sync::CancellationToken;

use crate::limits::{
    SCHEDULE_CHECK, SCHEDULE_GROUP_MAX, SCHEDULE_GROUPS_AHEAD, SCHEDULE_RETRY_MS, SCHEDULE_SKIP_MS,
};
use crate::topics::Topics;
use crate::{Error, RuntimeError, StateError};
use group::Group;

pub(crate) use logmill_catalog::planner::crons::expression::Expression;

/// Manages and delivers delayed records and cron entries.
pub struct Schedules {
    pub(crate) db: Arc<Database>,
    pub(crate) topics: Topics,
}

/// Delivers due records until the engine stops.
pub(crate) async fn run(topics: Topics, stop: CancellationToken) {
    let mut changes = topics.db.views.watch(PartitionId::SCHEDULES);
    let mut deliverer = Deliverer::default();
    loop {
        changes.mark_unchanged();
        // An error means that the broker is shutting down.
        let Ok(wait) = deliverer.pass(&topics).await else { return };
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            Ok(()) = changes.changed() => {}
            () = stop.cancelled() => return,
        }
    }
}

/// Tracks failed deliveries and when to retry them.
#[derive(Default)]
struct Deliverer {
    topics: HashMap<TopicId, TopicBackoff>,
    /// Single records and cron entries.
    skipped: HashMap<ScheduleId, Timestamp>,
}

/// The retry state of a topic whose deliveries have failed.
struct TopicBackoff {
    retry_at: Timestamp,
    /// A reduced group size, to isolate a rejected record.
    records_max: usize,
}

impl Deliverer {
    /// Delivers all due records, and returns how long to wait.
    async fn pass(&mut self, topics: &Topics) -> Result<Duration, Error> {
        let db = &topics.db;
        loop {
            if topics.supervisor.stopping.is_canceled() {
                return Err(StateError::ShuttingDown.into());
            }
            let now = db.clock.now();
            if db.quarantine.schedules().is_some() {
                return Ok(SCHEDULE_CHECK);
            }
            let groups = self.due_groups(db, now);
            let entries = self.due_entries(db, now);
            if groups.is_empty() && entries.is_empty() {
                return Ok(self.wait(db, now));
            }
            self.deliver(topics, groups, now).await?;
            self.produce_entries(topics, entries, now).await?;
        }
    }

    fn is_skipped(&self, id: ScheduleId, now: Timestamp) -> bool {
        self.skipped.get(&id).is_some_and(|until| now < *until)
    }

    /// The next records of each topic that are due, locked.
    fn due_groups(&mut self, db: &Database, now: Timestamp) -> Vec<Group> {
        let view = db.views.schedules();
        // Read after the view, so a topic that is missing here was deleted.
        let catalog = db.views.catalog();
        let mut groups = Vec::new();
        for topic in view.topics() {
            let backoff = self.topics.get(&topic);
            if backoff.is_some_and(|backoff| now < backoff.retry_at) {
                continue;
            }
            let max = backoff.map_or(SCHEDULE_GROUP_MAX, |backoff| backoff.records_max);
            let name = catalog.topic_name(topic).cloned();
            let is_due = |place: &ScheduleLocation| name.is_none() || place.due <= now;
            let due = view.pending(topic).take_while(is_due);
            let due = due.filter(|place| !self.is_skipped(place.id, now));
            let places: Vec<ScheduleLocation> = due.take(max * SCHEDULE_GROUPS_AHEAD).collect();
            let locks = &db.schedule_ids.locks;
            let topic_groups = places
                .chunks(max)
                .filter_map(|chunk| Group::lock(locks, topic, name.clone(), chunk.to_vec()));
            groups.extend(topic_groups);
        }
        groups
    }

    async fn deliver(
        &mut self,
        topics: &Topics,
        groups: Vec<Group>,
        now: Timestamp,
    ) -> Result<(), Error> {
        let mut sent = Vec::with_capacity(groups.len());
        for mut group in groups {
            let durable = group.send(topics, now).await;
            sent.push((group, durable));
        }
        for (group, durable) in sent {
            let result = match durable {
                Ok(durable) => durable.await,
                Err(error) => Err(error),
            };
            for (id, why) in &group.unreadable {
                tracing::error!(%id, why, "failed to read a delayed record; will retry");
                self.skipped.insert(*id, now.plus_ms(SCHEDULE_SKIP_MS));
            }
            match result {
                Ok(()) => self.on_delivered(&group),
                Err(error @ Error::State(StateError::ShuttingDown | StateError::Unknown)) => {
                    return Err(error);
                }
                Err(error) => self.on_failed(&group, &error, now),
            }
        }
        Ok(())
    }

    fn on_delivered(&mut self, group: &Group) {
        metrics::counter!("logmill_delayed_delivered_total").increment(group.places.len() as u64);
        let Some(backoff) = self.topics.get_mut(&group.topic) else { return };
        backoff.records_max *= 2;
        if backoff.records_max >= SCHEDULE_GROUP_MAX {
            self.topics.remove(&group.topic);
            tracing::info!(topic = group.name(), "delivery of delayed records resumed");
        }
    }

    fn on_failed(&mut self, group: &Group, error: &Error, now: Timestamp) {
        let topic = group.name();
        let records = group.places.len();
        let is_record_error = is_caused_by_records(error);
        if is_record_error && let [place] = group.places[..] {
            let id = place.id;
            tracing::error!(%id, topic, %error, "failed to deliver a delayed record; will retry");
            self.skipped.insert(id, now.plus_ms(SCHEDULE_SKIP_MS));
            return;
        }
        let records_max =
            if is_record_error { (records / 2).max(1) } else { SCHEDULE_GROUP_MAX / 2 };
        let retry_at = if is_record_error { now } else { now.plus_ms(SCHEDULE_RETRY_MS) };
        if self.topics.insert(group.topic, TopicBackoff { retry_at, records_max }).is_none() {
            tracing::warn!(topic, %error, "failed to deliver a topic's delayed records; will retry");
        }
    }

    /// The time until the next record is due, capped because the wall clock may be adjusted.
    fn wait(&mut self, db: &Database, now: Timestamp) -> Duration {
        let view = db.views.schedules();
        self.skipped.retain(|_, until| now < *until);
        if view.is_empty() {
            self.topics.clear();
        }
        let next_due = |topic| match self.topics.get(&topic) {
            Some(backoff) if now < backoff.retry_at => Some(backoff.retry_at),
            _ => view.pending(topic).map(|place| place.due).find(|due| *due > now),
        };
        let records = view.topics().filter_map(next_due);
        let entries = view.crons().values().map(|cron| cron.next_ts).filter(|next| *next > now);
        let next = records.chain(entries).min();
        next.map_or(SCHEDULE_CHECK, |next| {
            Duration::from_millis(now.ms_until(next)).min(SCHEDULE_CHECK)
        })
    }
}

/// Whether the records of a group caused its failure, so that a smaller group may succeed.
fn is_caused_by_records(error: &Error) -> bool {
    match error {
        Error::State(StateError::Rejected(rejection)) => is_permanent(rejection),
        error => matches!(
            error,
            Error::State(StateError::Invalid(_))
                | Error::Runtime(RuntimeError::RouterRejected { .. })
        ),
    }
}

#[cfg(test)]
mod tests;
