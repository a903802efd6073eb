//! Sends the records of forwarding queues to the shards that own their partitions.
//!
//! A *forwarding queue* is a local partition that holds this shard's records for a partition of
//! another shard. A *route* is a set of queues that go to one shard in one order, and a *forwarder*
//! is the task that sends them. Each topic has one route per shard, so a topic that rejects records
//! blocks no other. Topics that stream modules read together share a route instead, so that **the
//! records of one shard reach a lane in the order of their commits**.
//!
//! A forwarder has one request in flight, sends only durable records, and removes them once the
//! other shard has acknowledged them. It stores no position: after a restart, it begins at the
//! start of the queues, and the response skips ahead.
//!
//! Requests also report *output watermarks*: the event time up to which this shard's stream modules
//! have written all their outputs to a topic. A watermark must never arrive before those outputs.
//!
//! A *relay* is a topic whose records are copied by bindings only on arrival, and so may be
//! forwarded twice.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use logmill_log::Log;
use logmill_model::{Offset, PartitionId, ShardId, TopicId, TopicName};
use logmill_runtime::lanes::stream::upstream::{
    is_followed, slower, slowest_local_writer, timed_outputs,
};
use logmill_runtime::limits::WATERMARK_DELAY;
use logmill_state::database::Database;
use logmill_state::database::backlog::{Backlog, Lookup};
use logmill_state::database::peers::{Forward, PeerRequest, SentBatch, Upstream};
use logmill_state::internal::Delay;
use logmill_task::Task;
use logmill_wire::{ErrorCode, ForwardingQueue};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::Shards;
use super::merge::{Merge, Merged};
use crate::limits::{FORWARD_RETRY_WAIT, FORWARD_UPDATE_EVERY};
use crate::{Error, StateError};

/// The running forwarder of each topic and destination shard.
pub(super) type Forwarders = Mutex<BTreeMap<(TopicId, ShardId), Arc<Forwarder>>>;

/// For each forwarding queue, the first offset that the receiving shard has not acknowledged. A
/// queue without an entry is unacknowledged from its start.
pub(super) type Acknowledged = watch::Sender<HashMap<PartitionId, Offset>>;

/// The output watermarks of this shard, by topic.
type Watermarks = Vec<(TopicId, Upstream)>;

/// A forwarder's state for reporting output watermarks to the other shard.
#[derive(Default)]
struct WatermarkReports {
    /// The last reported watermarks, and when the other shard acknowledged them.
    last: Option<(Watermarks, Instant)>,
    /// Watermarks that a backlog holds back, and the offset up to which each queue of the route
    /// must be forwarded before they may be reported.
    pending: Option<(Watermarks, Vec<Offset>)>,
}

/// A set of forwarding queues that are sent to one shard in one order. A forwarder is replaced when
/// any field of its route changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    /// The shard that receives the records.
    to: ShardId,
    topics: BTreeMap<TopicId, TopicName>,
    queues: Vec<PartitionId>,
    /// Whether a stream module depends on the order of records across the queues; see
    /// [`Forward::is_ordered`].
    is_ordered: bool,
    /// The topics whose output watermarks are reported. Even if no module reads them, the other
    /// shard stores them with the batches.
    timed: BTreeSet<TopicId>,
    /// Whether a stream module takes its watermark from one of the route's topics.
    is_followed: bool,
    /// The local partitions of the relays whose copies the route may carry.
    relays: Vec<PartitionId>,
}

/// The state of the task that sends the queues of one route.
pub(super) struct Forwarder {
    db: Arc<Database>,
    route: Route,
    acknowledged: Acknowledged,
    /// Limits the concurrent requests, of all forwarders, that carry a record which exceeds the
    /// size limit of an ordinary batch.
    large_requests: Arc<Semaphore>,
    /// Wakes the removal of acknowledged records after a request with records has succeeded.
    has_sent: Notify,
    /// The failure of the last request, or `None` if it has succeeded.
    failure: Mutex<Option<Failure>>,
}

/// Why a forwarder's requests are failing.
#[derive(Clone)]
struct Failure {
    code: ErrorCode,
    /// The redacted text of the latest error.
    reason: String,
    /// When the first of the consecutive failures occurred.
    since: Instant,
}

/// Returns the routes that need a forwarder: those that lead to a stream module, carry watermarks,
/// or have ever had a record.
///
/// `known` is the previous result, if no queue has received its first record since. Then only its
/// topics are examined for records, rather than all topics.
fn routes(db: &Database, known: Option<&BTreeSet<Route>>) -> BTreeSet<Route> {
    let catalog = db.views.catalog();
    let mut others: BTreeSet<&TopicName> = match known {
        None => catalog.distributed().map(|(name, _)| name).collect(),
        Some(known) => known.iter().flat_map(|route| route.topics.values()).collect(),
    };

    let timed = BTreeSet::from_iter(timed_outputs(&catalog, db.directory.shard));
    others.extend(&timed);
    let ordered = catalog.ordered_sets();
    for name in ordered.iter().flatten() {
        others.remove(name);
    }

    // Each set of topics gets one route per shard. A topic outside the ordered sets is its own set.
    let ordered_sets = ordered.iter().map(|set| (Vec::from_iter(set), true));
    let single_topics = others.into_iter().map(|name| (vec![name], false));
    let mut routes = BTreeSet::new();
    for (set, is_ordered) in ordered_sets.chain(single_topics) {
        let relays = set
            .iter()
            .filter(|name| is_ordered && catalog.is_relay(name))
            .filter_map(|name| catalog.topic(name));
        let relays = Vec::from_iter(relays.flat_map(|topic| topic.local_partitions()));

        let mut by_shard = BTreeMap::new();
        for name in set {
            let Some(topic) = catalog.topic(name) else { continue };
            let is_followed = is_ordered && is_followed(&db.views, name);
            for (queue, to) in topic.queues() {
                let route = by_shard.entry(to).or_insert_with(|| Route {
                    to,
                    is_ordered,
                    relays: relays.clone(),
                    ..Route::default()
                });
                route.topics.insert(topic.id, name.clone());
                route.queues.push(queue);
                if is_followed || timed.contains(name) {
                    route.timed.insert(topic.id);
                }
                route.is_followed |= is_followed;
            }
        }

        let has_had_record = |queue: &PartitionId| db.log.end_offset(*queue) > Offset::ZERO;
        routes.extend(by_shard.into_values().filter(|route| {
            is_ordered || !route.timed.is_empty() || route.queues.iter().any(has_had_record)
        }));
    }
    routes
}

/// Returns the first offset of a forwarding queue that is not known to have arrived in the other
/// shard.
fn next(log: &dyn Log, acknowledged: &Acknowledged, queue: PartitionId) -> Offset {
    let acknowledged = acknowledged.borrow().get(&queue).copied().unwrap_or_default();
    acknowledged.max(log.start_offset(queue))
}

impl Shards {
    /// Runs one forwarder per route, and replaces them as the routes change, until `stop` is
    /// canceled. A standalone broker has no routes.
    pub(crate) async fn run_forwarders(self, stop: CancellationToken) {
        if self.db.directory.shard_count() == 1 {
            return stop.cancelled().await;
        }
        let mut catalog = self.db.views.watch(PartitionId::CATALOG);
        let mut unwatched = self.db.views.unwatched_queues.subscribe();
        let mut tasks = BTreeMap::new();
        let mut known = None;
        loop {
            let routes = routes(&self.db, known.as_ref());
            tasks.retain(|route, _| routes.contains(route));
            for route in &routes {
                tasks
                    .entry(route.clone())
                    .or_insert_with(|| self.spawn_forwarder(route.clone(), stop.clone()));
            }
            self.forwarders.lock().retain(|_, forwarder| routes.contains(&forwarder.route));
            let topics = self.db.views.catalog();
            self.acknowledged
                .send_modify(|all| all.retain(|queue, _| topics.topic_name(queue.topic).is_some()));

            tokio::select! {
                () = stop.cancelled() => return,
                Ok(()) = catalog.changed() => known = Some(routes),
                Ok(()) = unwatched.changed() => known = None,
            }
        }
    }

    /// Spawns and registers the forwarder of a route. Dropping the returned handle stops it.
    fn spawn_forwarder(&self, route: Route, stop: CancellationToken) -> Task<()> {
        let forwarder = Arc::new(Forwarder {
            db: Arc::clone(&self.db),
            route,
            acknowledged: self.acknowledged.clone(),
            large_requests: Arc::clone(&self.large_requests),
            has_sent: Notify::new(),
            failure: Mutex::default(),
        });
        let Route { to, topics, .. } = &forwarder.route;
        self.forwarders.lock().extend(topics.keys().map(|id| ((*id, *to), Arc::clone(&forwarder))));
        let start = move || {
            let forwarder = Arc::clone(&forwarder);
            async move {
                forwarder.run().await;
                // A topic of the route was deleted, so this task is about to be dropped.
                std::future::pending().await
            }
        };
        self.db.tasks.spawn_restarted("forwarding", stop, start).abort_on_drop()
    }

    /// Returns the first offset of a forwarding queue that the other shard has not acknowledged.
    pub(super) fn next(&self, queue: PartitionId) -> Offset {
        next(&*self.db.log, &self.acknowledged, queue)
    }

    /// Returns the number of records in a forwarding queue that the other shard has not
    /// acknowledged.
    fn lag(&self, queue: PartitionId) -> u64 {
        self.next(queue).distance_to(self.db.log.end_offset(queue))
    }

    /// Waits until each forwarding queue in `ends` is acknowledged up to its offset, or is empty.
    /// That may never happen, so the caller must set a deadline.
    pub async fn wait_until_forwarded(&self, ends: &[(PartitionId, Offset)]) {
        let is_forwarded =
            |&(queue, end): &(PartitionId, Offset)| self.next(queue) >= end || self.lag(queue) == 0;
        let mut progress = self.acknowledged.subscribe();
        while !ends.iter().all(is_forwarded) && progress.changed().await.is_ok() {}
    }

    /// Returns whether a writer should wait for a forwarding queue to drain: the queue leads to a
    /// stream module, and its forwarder has not been failing for `patience` or longer.
    #[must_use]
    pub fn is_worth_awaiting(&self, queue: PartitionId, patience: Duration) -> bool {
        let Some(to) = self.db.views.catalog().forwarded_to(queue) else { return false };
        self.forwarders.lock().get(&(queue.topic, to)).is_some_and(|forwarder| {
            let failure = forwarder.failure.lock();
            forwarder.route.is_ordered
                && failure.as_ref().is_none_or(|failure| failure.since.elapsed() < patience)
        })
    }

    /// Returns whether any forwarding queue of a topic has records that the other shard has not
    /// acknowledged.
    pub(super) fn has_backlog(&self, name: &TopicName) -> bool {
        let Ok(topic) = self.db.topics.get(name) else { return false };
        topic.queues().any(|(queue, _)| self.lag(queue) > 0)
    }

    /// Returns the age of the oldest record of `topics` that this shard has yet to forward to the
    /// shard `to`, in milliseconds, or 0 if there is none. Serves
    /// [`crate::PeerRequest::InTransit`].
    pub(super) async fn backlog_age_ms(
        &self,
        to: ShardId,
        topics: &[TopicId],
    ) -> Result<u64, Error> {
        let catalog = self.db.views.catalog();
        let mut queues = Vec::new();
        let mut relays = Vec::new();
        for name in topics.iter().filter_map(|id| catalog.topic_name(*id)) {
            let topic = self.db.topics.get(name)?;
            let is_relay = catalog.is_relay(name);
            // The copies of a relay's records may reach `to` through any other shard.
            queues.extend(topic.queues().filter(|(_, shard)| is_relay || *shard == to));
            if is_relay {
                relays.extend(topic.local_partitions());
            }
        }

        let mut oldest = Vec::new();
        for (queue, _) in queues {
            match Backlog::find(&self.db.reader, Lookup::Storage, queue, self.next(queue)).await {
                Backlog::Unreadable => return Err(StateError::ReadInterrupted.into()),
                Backlog::Since(time) => oldest.push(time),
                Backlog::Empty => {}
            }
        }

        let Some(appended_ts) = oldest.into_iter().min() else { return Ok(0) };
        let delays = self.db.directory.forwarding_delays(relays);
        Ok(Delay::earliest_commit(&delays, appended_ts).ms_until(self.db.entry_time()))
    }

    /// Describes the forwarding of each topic to each shard, if it has a backlog or its last
    /// request has failed. Sorted by topic.
    #[must_use]
    pub fn queues(&self) -> Vec<ForwardingQueue> {
        let forwarders = self.forwarders.lock();
        let all = forwarders.iter().map(|(&(id, to), forwarder)| {
            let Route { topics, queues, .. } = &forwarder.route;
            let lag =
                queues.iter().filter(|queue| queue.topic == id).map(|queue| self.lag(*queue)).sum();
            let reason = forwarder.failure.lock().clone().map(|failure| failure.reason);
            ForwardingQueue {
                topic: topics[&id].clone(),
                from: self.db.directory.shard,
                to,
                lag,
                reason,
            }
        });
        let mut queues =
            Vec::from_iter(all.filter(|queue| queue.lag > 0 || queue.reason.is_some()));
        queues.sort_by(|one, other| one.topic.cmp(&other.topic));
        queues
    }

    /// Returns the first of `shards` to which forwarding the records of `topic` is failing, with
    /// the code and the text of the error. The text may name any topic or deployment.
    #[must_use]
    pub fn forwarding_failure(
        &self,
        topic: &TopicName,
        shards: &BTreeSet<ShardId>,
    ) -> Option<(ShardId, ErrorCode, String)> {
        let id = self.db.topics.get(topic).ok()?.id;
        let forwarders = self.forwarders.lock();
        shards.iter().find_map(|to| {
            let Failure { code, reason, .. } =
                forwarders.get(&(id, *to))?.failure.lock().clone()?;
            Some((*to, code, reason))
        })
    }
}

impl Forwarder {
    /// Returns each queue of the route with its next offset to send.
    fn positions(&self) -> Vec<(PartitionId, Offset)> {
        self.route
            .queues
            .iter()
            .map(|queue| (*queue, next(&*self.db.log, &self.acknowledged, *queue)))
            .collect()
    }

    /// Sends records and removes the acknowledged ones, until a topic of the route is deleted.
    async fn run(&self) {
        // Concurrently, since a removal waits for a write to the store.
        tokio::select! {
            () = self.send_all() => {}
            () = self.trim_all() => {}
        }
    }

    /// Sends requests, retrying after failures and waiting when there is nothing to send, until a
    /// topic of the route is deleted.
    async fn send_all(&self) {
        let Self { db, route, .. } = self;
        let mut ends: Vec<_> = route.queues.iter().map(|queue| db.views.watch(*queue)).collect();
        let mut merge = Merge::default();
        let mut reports = WatermarkReports::default();
        let signals =
            Vec::from_iter(route.timed.iter().map(|id| db.watermarks.of(&route.topics[id])));
        let mut writers = Vec::from_iter(signals.iter().map(|topic| topic.writers.subscribe()));
        loop {
            ends.iter_mut().for_each(watch::Receiver::mark_unchanged);
            let sent = self.send(&mut merge, &mut reports).await;
            self.report(sent.as_ref().err());
            match sent {
                Ok(true) => self.has_sent.notify_one(),
                Ok(false) => {
                    // Wait for new records, or until the watermarks may need another report.
                    let changes = ends.iter_mut().map(|end| Box::pin(end.changed()));
                    let next_report = async {
                        sleep(WATERMARK_DELAY).await;
                        if !route.is_followed {
                            let changes = writers.iter_mut().map(|all| Box::pin(all.changed()));
                            drop(select_all(changes).await);
                        }
                    };
                    tokio::select! {
                        (changed, ..) = select_all(changes) => if changed.is_err() { return },
                        () = next_report, if !route.timed.is_empty() => {}
                    }
                }
                Err(_) => sleep(FORWARD_RETRY_WAIT).await,
            }
        }
    }

    /// Removes acknowledged records from the route's queues, at most once per
    /// [`FORWARD_UPDATE_EVERY`]. Never returns.
    async fn trim_all(&self) {
        loop {
            sleep(FORWARD_UPDATE_EVERY).await;
            match self.db.trimmer.trim(self.positions().into_iter()).await {
                Ok(()) => self.has_sent.notified().await,
                Err(error) => {
                    tracing::warn!(%error, "failed to remove forwarded records; retrying")
                }
            }
        }
    }

    /// Stores the result of the latest request, which has failed if `error` is set. Logs only when
    /// forwarding begins to fail or resumes.
    fn report(&self, error: Option<&Error>) {
        let topic = || itertools::join(self.route.topics.values(), ", ");
        let shard = self.route.to.0;
        let mut failure = self.failure.lock();
        let since = failure.as_ref().map(|failure| failure.since);
        match (since, error) {
            (None, Some(error)) => {
                tracing::warn!(topic = %topic(), shard, %error, "failed to forward records; retrying")
            }
            (Some(_), None) => tracing::info!(topic = %topic(), shard, "forwarding resumed"),
            _ => {}
        }

        *failure = error.map(|error| Failure {
            code: match error {
                Error::State(StateError::ShardUnavailable { code, .. }) => *code,
                _ => ErrorCode::Unavailable,
            },
            reason: error.redacted(),
            since: since.unwrap_or_else(Instant::now),
        });
    }

    /// Sends one request if there are records, or watermarks to report. Returns whether there were records.
    async fn send(&self, merge: &mut Merge, reports: &mut WatermarkReports) -> Result<bool, Error> {
        let Self { db, route, .. } = self;
        // Take the watermarks first, so that the queues contain all outputs that precede them.
        let current = Watermarks::from_iter(
            route.timed.iter().map(|id| (*id, slowest_local_writer(db, &route.topics[id]))),
        );

        let mut merged = merge.read(&db.reader, self.positions()).await?;
        let mut _permit = None;
        if merged.batches.iter().any(|(_, batch)| batch.is_large()) {
            // Each topic has a forwarder, so they must not all hold a large record while they wait.
            drop(merged);
            _permit = self.large_requests.acquire().await.ok();
            merged = merge.read(&db.reader, self.positions()).await?;
        }
        let Merged { batches, is_complete } = merged;

        let mut upstream = if is_complete {
            reports.pending = None;
            current
        } else {
            self.passed_watermarks(current, reports)
        };
        upstream.retain(|(_, watermark)| *watermark != Upstream::NoWriter);

        // Unchanged watermarks are repeated periodically, in case the shard has a new owner.
        let is_reported = reports
            .last
            .as_ref()
            .is_some_and(|(last, at)| *last == upstream && at.elapsed() < FORWARD_UPDATE_EVERY);
        let has_records = !batches.is_empty();
        if has_records || !(upstream.is_empty() || is_reported) {
            self.request(batches, upstream.clone()).await?;
            reports.last = Some((upstream, Instant::now()));
        }
        Ok(has_records)
    }

    /// Returns the watermarks to report while the queues have a backlog: earlier ones whose outputs
    /// have all arrived by now, or else none. Keeps `current` for a later report, unless one is
    /// still pending.
    fn passed_watermarks(&self, current: Watermarks, reports: &mut WatermarkReports) -> Watermarks {
        let passed = reports.pending.take_if(|(_, ends)| {
            self.positions().iter().zip(&*ends).all(|((_, next), end)| next >= end)
        });
        let ends = self.route.queues.iter().map(|queue| self.db.log.end_offset(*queue));
        reports.pending.get_or_insert_with(|| (current.clone(), ends.collect()));
        let Some((passed, _)) = passed else { return Watermarks::new() };

        let mut watermarks = Watermarks::new();
        for ((id, then), (_, now)) in passed.into_iter().zip(current) {
            if then != Upstream::NoWriter {
                // A writer may have been added or reset since, which lowers the watermark.
                watermarks.push((id, slower(then, now)));
            }
        }
        watermarks
    }

    /// Sends one request with `batches` and the output watermarks `upstream`, and stores how far
    /// the other shard has received each queue.
    async fn request(
        &self,
        batches: Vec<(PartitionId, SentBatch)>,
        upstream: Watermarks,
    ) -> Result<(), Error> {
        let Self { db, route, .. } = self;
        let forward = Forward {
            shard: db.directory.shard,
            sent_ts: db.entry_time(),
            topics: route.topics.clone().into_iter().collect(),
            is_ordered: route.is_ordered,
            delays: db.directory.forwarding_delays(route.relays.iter().copied()),
            batches,
            upstream,
        };
        let received = db.peers.call(route.to, PeerRequest::forward(forward)).await?;
        if received.iter().any(|(queue, end)| *end > db.log.end_offset(*queue)) {
            let cause = "it has received records that this shard does not have; restore all shards from one backup";
            return Err(StateError::ShardUnavailable {
                shard: route.to,
                code: ErrorCode::Unavailable,
                cause: cause.to_owned(),
            }
            .into());
        }

        let forwarded = received
            .iter()
            .map(|(queue, end)| next(&*db.log, &self.acknowledged, *queue).distance_to(*end));
        metrics::counter!("logmill_forwarded_records_total").increment(forwarded.sum());
        self.acknowledged.send_modify(|all| all.extend(received));
        Ok(())
    }
}
