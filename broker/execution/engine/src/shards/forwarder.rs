//! Sends the records of forwarding queues to their shards.
//!
//! Each topic has one task per shard, so a topic that rejects records blocks no other. A task has one
//! request in flight, sends only durable records, and removes them once their shard has acknowledged them.
//! It keeps no position: after a restart, it begins at the start of the queues, and the response skips ahead.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::future::select_all;
use logmill_catalog::DeploymentSet;
use logmill_model::{Offset, PartitionId, ShardId, TopicId, TopicName};
use logmill_runtime::lanes::stream::upstream::{is_followed, slowest_local_writer};
use logmill_runtime::limits::WATERMARK_CHECK;
use logmill_state::database::Database;
use logmill_state::database::peers::{Forward, SentBatch, Upstream};
use logmill_wire::{ErrorCode, ForwardingQueue};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Shards;
use crate::limits::{
    FORWARD_BATCHES_MAX, FORWARD_BYTES_MAX, FORWARD_RETRY_WAIT, FORWARD_UPDATE_EVERY,
};
use crate::{Error, StateError};

/// The running forwarders.
pub(super) type Forwarders = Mutex<BTreeMap<Route, Arc<Forwarder>>>;

/// The queues of one topic for one shard. A forwarder is replaced when any of this changes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    topic: TopicName,
    id: TopicId,
    to: ShardId,
    queues: Vec<PartitionId>,
    /// Whether a stream module follows the watermark of the topic's writers.
    is_followed: bool,
}

pub(super) struct Forwarder {
    db: Arc<Database>,
    route: Route,
    /// For each queue, the first offset that its shard has not acknowledged, if that is after its start.
    acknowledged: Mutex<HashMap<PartitionId, Offset>>,
    /// The code and the text of the error, if the last attempt has failed.
    failure: Mutex<Option<(ErrorCode, String)>>,
    progress: tokio::sync::watch::Sender<()>,
}

/// The routes that have had a record, or that carry a watermark. `known` has all that have had a record, unless it is
/// None; only their topics and the sources of modules are then visited.
fn routes(db: &Database, known: Option<&[Route]>) -> Vec<Route> {
    let catalog = db.views.catalog();
    let topics: BTreeMap<_, _> = match known {
        None => catalog.distributed().collect(),
        Some(known) => {
            let modules = catalog.deployments_in(DeploymentSet::Modules);
            let versions = modules.filter_map(|(name, _)| catalog.active_version(name));
            let sources = versions.flat_map(|version| &version.settings.on);
            let names = sources.chain(known.iter().map(|route| &route.topic));
            names.filter_map(|name| Some((name, catalog.topic(name)?))).collect()
        }
    };
    let mut routes = Vec::new();
    for (name, topic) in topics {
        let mut by_shard = BTreeMap::<ShardId, Vec<PartitionId>>::new();
        topic.queues().for_each(|(id, shard)| by_shard.entry(shard).or_default().push(id));
        let is_followed = is_followed(db, name);
        let route =
            |(to, queues)| Route { topic: name.clone(), id: topic.id, to, queues, is_followed };
        routes.extend(by_shard.into_iter().map(route));
    }
    routes.retain(|route| {
        route.is_followed
            || route.queues.iter().any(|queue| db.log.end_offset(*queue) > Offset::ZERO)
    });
    routes.sort();
    routes
}

impl Shards {
    /// Runs a forwarder for each route until `stop`.
    pub(crate) async fn run_forwarders(self, stop: CancellationToken) {
        if self.db.directory.shard_count() == 1 {
            return;
        }
        let mut catalog = self.db.views.watch(PartitionId::CATALOG);
        let mut unwatched = self.db.views.unwatched_queues.subscribe();
        let mut tasks = BTreeMap::new();
        let mut known = None::<Vec<Route>>;
        loop {
            let routes = routes(&self.db, known.as_deref());
            tasks.retain(|route, _| routes.binary_search(route).is_ok());
            self.forwarders.lock().retain(|route, _| tasks.contains_key(route));
            for route in &routes {
                tasks
                    .entry(route.clone())
                    .or_insert_with(|| self.spawn_forwarder(route.clone(), stop.clone()));
            }
            tokio::select! {
                () = stop.cancelled() => return,
                Ok(()) = catalog.changed() => known = Some(routes),
                Ok(()) = unwatched.changed() => known = None,
            }
        }
    }

    fn spawn_forwarder(&self, route: Route, stop: CancellationToken) -> AbortOnDropHandle<()> {
        let (acknowledged, failure) = Default::default();
        let forwarder = Arc::new(Forwarder {
            db: Arc::clone(&self.db),
            route: route.clone(),
            acknowledged,
            failure,
            progress: self.progress.clone(),
        });
        self.forwarders.lock().insert(route, Arc::clone(&forwarder));
        AbortOnDropHandle::new(tokio::spawn(async move {
            forwarder.db.supervise("forwarding", &stop, || forwarder.run()).await;
        }))
    }

    /// Waits until the queue of each of these partitions is forwarded up to an offset. That may never happen,
    /// so the caller must set a deadline.
    pub async fn wait_until_forwarded(&self, topic: &TopicName, ends: &[(u32, Offset)]) {
        let is_forwarded = |&(index, end): &(u32, Offset)| {
            end == Offset::ZERO
                || self.forwarders.lock().iter().any(|(route, forwarder)| {
                    let queue = PartitionId::new(route.id, index);
                    route.topic == *topic
                        && route.queues.contains(&queue)
                        && forwarder.next(queue) >= end
                })
        };
        let mut progress = self.progress.subscribe();
        while !ends.iter().all(is_forwarded) && progress.changed().await.is_ok() {}
    }

    /// Whether a queue of a topic has records that its shard has not acknowledged.
    pub(super) fn has_backlog(&self, name: &TopicName) -> bool {
        let Ok(topic) = self.db.topic(name) else { return false };
        let forwarders = self.forwarders.lock();
        topic.queues().any(|(queue, _)| {
            let queued = self.db.log.ends(queue);
            !queued.is_empty()
                && forwarders.values().all(|forwarder| forwarder.next(queue) < queued.end)
        })
    }

    /// The queues that have records, or whose last request has failed.
    #[must_use]
    pub fn queues(&self) -> Vec<ForwardingQueue> {
        let forwarders = self.forwarders.lock();
        let all = forwarders.values().map(|forwarder| forwarder.describe());
        all.filter(|queue| queue.lag > 0 || queue.reason.is_some()).collect()
    }

    /// One of these shards to which forwarding a topic's records fails, with the code and the text of the error.
    /// The text may name any topic or deployment.
    #[must_use]
    pub fn forwarding_failure(
        &self,
        topic: &TopicName,
        shards: &BTreeSet<ShardId>,
    ) -> Option<(ShardId, ErrorCode, String)> {
        let forwarders = self.forwarders.lock();
        let mut used = forwarders
            .iter()
            .filter(|(route, _)| route.topic == *topic && shards.contains(&route.to));
        used.find_map(|(route, forwarder)| {
            let (code, reason) = forwarder.failure.lock().clone()?;
            Some((route.to, code, reason))
        })
    }
}

impl Forwarder {
    fn next(&self, queue: PartitionId) -> Offset {
        let acknowledged = self.acknowledged.lock().get(&queue).copied().unwrap_or_default();
        acknowledged.max(self.db.log.start_offset(queue))
    }

    fn describe(&self) -> ForwardingQueue {
        let Route { topic, to, queues, .. } = &self.route;
        let lag = queues
            .iter()
            .map(|queue| self.next(*queue).distance_to(self.db.log.end_offset(*queue)))
            .sum();
        let reason = self.failure.lock().clone().map(|(_, reason)| reason);
        ForwardingQueue { topic: topic.clone(), from: self.db.shard(), to: *to, lag, reason }
    }

    async fn run(&self) {
        let mut ends: Vec<_> =
            self.route.queues.iter().map(|queue| self.db.views.watch(*queue)).collect();
        let mut reported = None::<(Upstream, Instant)>;
        let mut trimmed = Instant::now();
        let mut has_marks = false;
        for round in 0_usize.. {
            ends.iter_mut().for_each(tokio::sync::watch::Receiver::mark_unchanged);
            let sent = self.send(round, &mut reported).await;
            if let Err(error) = &sent
                && !has_marks
            {
                // The request below may take as long to fail.
                self.report(Some(error));
                // A rejection has no marks, so records that arrived before a restart would count as lag.
                let empty = self.route.queues.iter().map(|queue| (queue.index, Vec::new()));
                has_marks = self.request(empty.collect(), None).await.is_ok();
            }
            let sent = match sent {
                Ok(sent) if trimmed.elapsed() >= FORWARD_UPDATE_EVERY => {
                    trimmed = Instant::now();
                    let starts: Vec<_> =
                        self.route.queues.iter().map(|queue| (*queue, self.next(*queue))).collect();
                    self.db.trim(starts.into_iter()).await.map(|()| sent).map_err(Error::from)
                }
                sent => sent,
            };
            self.report(sent.as_ref().err());
            match sent {
                Ok(true) => {}
                Ok(false) => {
                    let is_trimmed =
                        self.route.queues.iter().all(|queue| self.db.log.ends(*queue).is_empty());
                    let wait = match self.route.is_followed {
                        true => WATERMARK_CHECK,
                        false if is_trimmed => std::time::Duration::MAX,
                        false => FORWARD_UPDATE_EVERY.saturating_sub(trimmed.elapsed()),
                    };
                    let changes = ends.iter_mut().map(|end| Box::pin(end.changed()));
                    if let Ok((Err(_), ..)) = timeout(wait, select_all(changes)).await {
                        // The topic was deleted.
                        return;
                    }
                }
                Err(_) => sleep(FORWARD_RETRY_WAIT).await,
            }
        }
    }

    fn report(&self, error: Option<&Error>) {
        let Route { topic, to, .. } = &self.route;
        let failure = error.map(|error| match error {
            Error::State(StateError::ShardUnavailable { code, .. }) => (*code, error.redacted()),
            _ => (ErrorCode::Unavailable, error.redacted()),
        });
        let before = std::mem::replace(&mut *self.failure.lock(), failure);
        match (before, error) {
            (None, Some(error)) => {
                tracing::warn!(%topic, shard = to.0, %error, "failed to forward records; retrying")
            }
            (Some(_), None) => tracing::info!(%topic, shard = to.0, "forwarding resumed"),
            _ => {}
        }
    }

    /// Sends one request if there are records, or a watermark to report. Returns whether there were records.
    async fn send(
        &self,
        round: usize,
        reported: &mut Option<(Upstream, Instant)>,
    ) -> Result<bool, Error> {
        let Self { db, route, .. } = self;
        // Before the queues are read, so that they have all outputs before this watermark.
        let upstream = route.is_followed.then(|| slowest_local_writer(db, &route.topic));
        let (partitions, is_complete) = self.read(round).await?;
        let upstream = upstream.filter(|upstream| is_complete && *upstream != Upstream::NoWriter);
        // It is repeated for the shard's next owner.
        let is_reported = |upstream: &Upstream| {
            reported
                .as_ref()
                .is_some_and(|(last, at)| last == upstream && at.elapsed() < FORWARD_UPDATE_EVERY)
        };
        let has_records = !partitions.is_empty();
        if !has_records && upstream.as_ref().is_none_or(is_reported) {
            return Ok(false);
        }
        self.request(partitions, upstream.clone()).await?;
        *reported = upstream.map(|upstream| (upstream, Instant::now()));
        Ok(has_records)
    }

    /// Sends batches, and notes how far the shard has received each of their queues.
    async fn request(
        &self,
        partitions: Vec<(u32, Vec<SentBatch>)>,
        upstream: Option<Upstream>,
    ) -> Result<(), Error> {
        let Self { db, route, .. } = self;
        let forward = Forward {
            shard: db.shard(),
            topic: route.topic.clone(),
            id: route.id,
            partitions,
            upstream,
        };
        let marks = db.peers.forward(route.to, forward).await?;
        let mut forwarded = 0;
        for (index, mark) in marks {
            let queue = PartitionId::new(route.id, index);
            if mark > db.log.end_offset(queue) {
                let cause = "it has received records that this shard does not have; restore all shards from one backup";
                return Err(StateError::ShardUnavailable {
                    shard: route.to,
                    code: ErrorCode::Unavailable,
                    cause: cause.to_owned(),
                }
                .into());
            }
            forwarded += self.next(queue).distance_to(mark);
            self.acknowledged.lock().insert(queue, mark);
        }
        self.progress.send_replace(());
        metrics::counter!("logmill_forwarded_records_total").increment(forwarded);
        Ok(())
    }

    /// Reads the next batches, beginning with another queue in each round. Also returns whether they reach
    /// the ends that all queues had before.
    async fn read(&self, round: usize) -> Result<(Vec<(u32, Vec<SentBatch>)>, bool), Error> {
        let queues = &self.route.queues;
        let mut partitions = Vec::new();
        let mut is_complete = true;
        let mut bytes_left = FORWARD_BYTES_MAX;
        let mut batches_left = FORWARD_BATCHES_MAX;
        for queue in queues.iter().cycle().skip(round % queues.len()).take(queues.len()).copied() {
            let end = self.db.log.end_offset(queue);
            let mut next = self.next(queue);
            let mut batches = Vec::new();
            while next < end && bytes_left > 0 && batches_left > 0 {
                let read = self.db.read(queue, next, bytes_left).await?;
                if read.is_empty() {
                    break;
                }
                for stored in read.iter().take(batches_left) {
                    bytes_left = bytes_left.saturating_sub(stored.bytes());
                    batches_left -= 1;
                    next = stored.envelope.end_offset();
                    batches.push(stored.into());
                }
            }
            is_complete &= next >= end;
            if !batches.is_empty() {
                partitions.push((queue.index, batches));
            }
        }
        Ok((partitions, is_complete))
    }
}
