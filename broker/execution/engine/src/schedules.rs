//! Delivers delayed records, and produces the records of cron entries, when they are due.
//!
//! Both are stored in the internal topic `_schedules`. A single task collects the due records of
//! each topic into *groups*, and produces each group as a client would, with routers and
//! idempotency keys. **The same commit deletes the records from `_schedules`**, so each is
//! delivered exactly once, even across crashes.
//!
//! Topics are served concurrently, so one that rejects records, or whose copies take long, does not
//! block others. After a rejection, a topic's groups are halved until the record that causes it is
//! alone, and can be skipped for a while.

mod cron;
pub(crate) mod crons;
pub(crate) mod delayed;
mod group;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use logmill_model::{PartitionId, ScheduleId, Timestamp, TopicId, TopicName};
use logmill_runtime::rules::wait::is_permanent;
use logmill_state::database::Database;
use logmill_state::internal::{RepairPhase, ScheduleLocation};
use logmill_state::views::Views;
use tokio_util::sync::CancellationToken;

use crate::limits::{
    SCHEDULE_CHECK, SCHEDULE_GROUP_MAX, SCHEDULE_GROUPS_AHEAD, SCHEDULE_RETRY_MS, SCHEDULE_SKIP_MS,
    SCHEDULE_TOPICS_AHEAD,
};
use crate::topics::Topics;
use crate::{Error, RuntimeError, StateError};
use cron::DueEntry;
use group::Group;

pub(crate) use logmill_catalog::planner::crons::expression::Expression;

/// The handle for creating, listing and canceling delayed records, and for describing cron entries.
#[derive(Clone)]
pub struct Schedules {
    pub(crate) db: Arc<Database>,
    pub(crate) topics: Topics,
}

/// Delivers due records and produces due cron entries, until the engine stops.
pub(crate) async fn run(topics: Topics, stop: CancellationToken) {
    let mut changes = topics.db.views.watch(PartitionId::SCHEDULES);
    let mut deliverer = Deliverer::default();
    let mut in_flight = Deliveries::new();
    while !topics.supervisor.stopping.is_canceled() {
        changes.mark_unchanged();
        // A due record is passed over while it is locked. Its creator holds that lock until after it is visible.
        let lock_freed = topics.db.schedule_ids.locks.freed();
        let wait = deliverer.start_due(&topics, &in_flight);

        let mut next = tokio::select! {
            Some(done) = in_flight.next() => Some(done),
            () = tokio::time::sleep(wait) => None,
            Ok(()) = changes.changed() => None,
            () = lock_freed => None,
            () = stop.cancelled() => break,
        };
        // Handle all deliveries that have finished.
        while let Some(done) = next {
            // The task is restarted, unless the broker is stopping.
            let Ok(()) = deliverer.finish(done, topics.db.clock.now()) else { return };
            next = in_flight.next().now_or_never().flatten();
        }
    }
    // Finish the deliveries in flight: their records must stay locked until their commits have an
    // outcome.
    while in_flight.next().await.is_some() {}
}

/// The deliveries that are in flight.
type Deliveries<'a> = FuturesUnordered<BoxFuture<'a, Delivered>>;

/// The outcome of a delivery of delayed records, or of a cron entry's record.
enum Delivered {
    /// The groups of one topic, each with its result.
    Groups(TopicId, Vec<(Group, Result<(), Error>)>),
    /// A cron entry, with the result of producing its record.
    Entry(DueEntry, Result<(), Error>),
}

/// Tracks the deliveries in flight, and when to retry failed ones.
#[derive(Default)]
struct Deliverer {
    /// The topics with groups in flight.
    busy: HashSet<TopicId>,
    /// The retry state of each topic whose deliveries have recently failed.
    topics: HashMap<TopicId, TopicBackoff>,
    /// The single delayed records and cron entries that have failed, each with the time until which
    /// it is skipped.
    skipped: HashMap<ScheduleId, Timestamp>,
}

/// The retry state of a topic whose deliveries have failed.
struct TopicBackoff {
    retry_at: Timestamp,
    /// The topic's reduced group size, which isolates a rejected record. It doubles with each
    /// success.
    records_max: usize,
}

impl Deliverer {
    /// Starts to deliver the records and cron entries that are due, and returns how long to wait
    /// before the next check.
    fn start_due<'a>(&mut self, topics: &'a Topics, in_flight: &Deliveries<'a>) -> Duration {
        let db = &topics.db;
        let now = db.clock.now();
        if db.quarantine.schedules().is_some() {
            return SCHEDULE_CHECK;
        }
        for (topic, groups) in self.due_groups(db, now) {
            in_flight.push(Box::pin(deliver(topics, topic, groups, now)));
        }
        for entry in self.due_entries(db, now) {
            in_flight.push(Box::pin(entry.produce(topics, now)));
        }
        self.wait(&db.views, now)
    }

    /// Returns whether a delayed record or cron entry has failed, and its retry is not due yet.
    fn is_skipped(&self, id: ScheduleId, now: Timestamp) -> bool {
        self.skipped.get(&id).is_some_and(|until| now < *until)
    }

    /// Locks the next due records of each topic that is neither busy nor backing off, and returns
    /// them in groups. All records of a deleted topic count as due, so that they are removed.
    fn due_groups(&mut self, db: &Database, now: Timestamp) -> Vec<(TopicId, Vec<Group>)> {
        let held = topics_held_by_repairs(&db.views);
        let view = db.views.schedules();
        // Read the catalog after the view, so that a topic which is missing from it was deleted.
        let catalog = db.views.catalog();
        let mut groups = Vec::new();

        // Serve the longest due first, in case there are more topics than may be in flight.
        let first_due = |topic| Some((view.pending(topic).next()?.due, topic));
        let due = view.topics().filter_map(first_due);
        let due = due.filter(|(due, topic)| *due <= now || catalog.topic_name(*topic).is_none());
        for (_, topic) in itertools::sorted(due) {
            if self.busy.len() == SCHEDULE_TOPICS_AHEAD {
                break;
            }
            let backoff = self.topics.get(&topic);
            if self.busy.contains(&topic) || backoff.is_some_and(|backoff| now < backoff.retry_at) {
                continue;
            }
            let max = backoff.map_or(SCHEDULE_GROUP_MAX, |backoff| backoff.records_max);
            let name = catalog.topic_name(topic).cloned();
            if name.as_ref().is_some_and(|name| held.contains(name)) {
                continue;
            }

            let is_due = |place: &ScheduleLocation| name.is_none() || place.due <= now;
            let due = view.pending(topic).take_while(is_due);
            let due = due.filter(|place| !self.is_skipped(place.id, now));
            let places: Vec<ScheduleLocation> = due.take(max * SCHEDULE_GROUPS_AHEAD).collect();
            let locks = &db.schedule_ids.locks;
            let topic_groups = places
                .chunks(max)
                .filter_map(|chunk| Group::lock(locks, topic, name.clone(), chunk.to_vec()));
            let topic_groups = Vec::from_iter(topic_groups);
            if !topic_groups.is_empty() {
                self.busy.insert(topic);
                groups.push((topic, topic_groups));
            }
        }
        groups
    }

    /// Notes the outcome of a delivery, and schedules the retries of its failures. Fails only at
    /// shutdown, or if the outcome of a commit is unknown.
    fn finish(&mut self, done: Delivered, now: Timestamp) -> Result<(), Error> {
        let (topic, groups) = match done {
            Delivered::Groups(topic, groups) => (topic, groups),
            Delivered::Entry(entry, result) => return self.finish_entry(&entry, result, now),
        };
        self.busy.remove(&topic);
        for (group, result) in groups {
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

    /// Counts the records of a delivered group. If its topic was backing off, doubles the topic's
    /// group size.
    fn on_delivered(&mut self, group: &Group) {
        metrics::counter!("logmill_delayed_delivered_total").increment(group.places.len() as u64);
        let Some(backoff) = self.topics.get_mut(&group.topic) else { return };
        backoff.records_max *= 2;
        if backoff.records_max >= SCHEDULE_GROUP_MAX {
            self.topics.remove(&group.topic);
            tracing::info!(topic = group.name(), "delivery of delayed records resumed");
        }
    }

    /// Schedules the retry of a group that has failed. If its records are the cause, retries at
    /// once with half as many, or skips a single record for a while. Otherwise pauses the whole
    /// topic briefly.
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

        let backoff = if is_record_error {
            TopicBackoff { retry_at: now, records_max: (records / 2).max(1) }
        } else {
            let retry_at = now.plus_ms(SCHEDULE_RETRY_MS);
            TopicBackoff { retry_at, records_max: SCHEDULE_GROUP_MAX / 2 }
        };
        if self.topics.insert(group.topic, backoff).is_none() {
            tracing::warn!(topic, %error, "failed to deliver a topic's delayed records; will retry");
        }
    }

    /// Returns the time until the next record, retry or cron entry is due, but at most
    /// [`SCHEDULE_CHECK`], because the wall clock may be adjusted. Also forgets obsolete retry
    /// state.
    fn wait(&mut self, views: &Views, now: Timestamp) -> Duration {
        let view = views.schedules();
        self.skipped.retain(|_, until| now < *until);
        if view.is_empty() {
            self.topics.clear();
        }

        let next_due = |topic| match self.topics.get(&topic) {
            Some(backoff) if now < backoff.retry_at => Some(backoff.retry_at),
            _ if self.busy.contains(&topic) => None,
            _ => view.pending(topic).map(|place| place.due).find(|due| *due > now),
        };
        let records = view.topics().filter_map(next_due);
        let entries = view.crons().values().map(|cron| cron.next_ts).filter(|next| *next > now);
        match records.chain(entries).min() {
            Some(next) => Duration::from_millis(now.ms_until(next)).min(SCHEDULE_CHECK),
            None => SCHEDULE_CHECK,
        }
    }
}

/// The topics whose delayed records must wait, because a committed repair has yet to cancel some of them.
fn topics_held_by_repairs(views: &Views) -> HashSet<TopicName> {
    let replays = views.replays();
    let unfinished = replays.repairs().filter(|(_, repair)| repair.phase != RepairPhase::Complete);
    unfinished.flat_map(|(_, repair)| repair.topics_with_delays.iter().cloned()).collect()
}

/// Delivers the groups of one topic. Proposes all their commits in order, and then waits for the
/// outcomes.
async fn deliver(topics: &Topics, topic: TopicId, groups: Vec<Group>, now: Timestamp) -> Delivered {
    let mut sent = Vec::with_capacity(groups.len());
    for mut group in groups {
        let durable = group.send(topics, now).await;
        sent.push((group, durable));
    }
    let mut results = Vec::with_capacity(sent.len());
    for (group, durable) in sent {
        let result = match durable {
            Ok(durable) => durable.await,
            Err(error) => Err(error),
        };
        results.push((group, result));
    }
    Delivered::Groups(topic, results)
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
