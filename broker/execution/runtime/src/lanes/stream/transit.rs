//! Holds the timers of a stream module while older records are in transit from other shards.
//!
//! **A timer fires only after its lane has read each record that any shard committed for it before
//! the due time.** Such a record is either still in that shard's forwarding queue, or it has
//! arrived together with its [`Delay`]. In a *round*, this shard asks all others for the age of
//! their oldest queued record. Only the firing is held: records continue, and so does the clock by
//! which they set timers.
//!
//! An *entrance* is a topic in which forwarded records arrive: a source, or a relay that leads to
//! one. A *relay* is a topic with a dedupe window and bindings, whose records may be forwarded a
//! second time.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::try_join_all;
use logmill_model::internal::ResourceName;
use logmill_model::{ShardId, Timestamp, TopicId, TopicName};
use logmill_state::database::Database;
use logmill_state::database::peers::PeerRequest;
use logmill_state::internal::Delay;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::limits::{TRANSIT_CHECK, TRANSIT_DEADLINE, TRANSIT_WAIT};

/// Tracks the records that other shards have yet to forward, for all lanes of a deployment in this
/// shard.
pub(crate) struct Transit {
    db: Arc<Database>,
    sources: Vec<TopicName>,
    /// The number of the deployment's lanes in all shards.
    lanes: u32,
    state: watch::Sender<State>,
}

/// The result of the last round, and the progress of the next one.
#[derive(Default)]
struct State {
    arrived: Arrived,
    /// When the last round was requested.
    requested: Option<Instant>,
    /// Whether a shard has yet to respond in the round that was requested last.
    is_pending: bool,
    /// The entrances that the last round asked about.
    entrances: Vec<TopicId>,
}

/// How far the records of other shards have arrived, according to the last round.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Arrived {
    /// All records that other shards committed before this local time are in their partitions.
    pub(crate) before: Timestamp,
    /// The shard that has the oldest record in transit, or that does not respond; `None` if there
    /// is neither.
    pub(crate) slowest: Option<ShardId>,
    /// Whether a shard has failed to respond in the current round, so that the time up to which
    /// records have arrived is out of date.
    pub(crate) is_stale: bool,
}

impl Arrived {
    /// The value that counts all records as arrived. It is for a lane that never waits for other
    /// shards: there is only one shard, or its module is not a stream module.
    pub(crate) const ALL: Self =
        Self { before: Timestamp(u64::MAX), slowest: None, is_stale: false };
}

impl Transit {
    pub(crate) fn new(db: &Arc<Database>, sources: &[TopicName], lanes: u32) -> Self {
        Self {
            db: Arc::clone(db),
            sources: sources.to_vec(),
            lanes,
            state: watch::Sender::default(),
        }
    }

    pub(crate) fn arrived(&self) -> Arrived {
        self.state.borrow().arrived
    }

    /// Starts a round, unless one is pending or recent.
    pub(crate) fn request(&self) {
        self.state.send_if_modified(|state| {
            let is_due =
                !state.is_pending && state.requested.is_none_or(|at| at.elapsed() >= TRANSIT_CHECK);
            if is_due {
                state.is_pending = true;
                state.requested = Some(Instant::now());
            }
            is_due
        });
    }

    /// Waits for the pending round, but at most until [`TRANSIT_WAIT`] after it was requested. A
    /// shard that is down thus delays records only once.
    pub(crate) async fn wait_for_round(&self) {
        let mut state = self.state.subscribe();
        let Some(requested) = state.borrow().requested else { return };
        let done = state.wait_for(|state| !state.is_pending || state.requested != Some(requested));
        // After the timeout, timers stay held.
        let _ = timeout_at(requested + TRANSIT_WAIT, done).await;
    }

    /// Waits until a round shows that records have arrived up to a later time than in `known`.
    pub(crate) async fn wait_for_more(&self, known: Arrived) {
        // This cannot fail, since `self` has the sender.
        let _ = self.state.subscribe().wait_for(|state| state.arrived.before > known.before).await;
    }

    /// Returns how long the forwarded records for the lane with this index took to arrive.
    pub(crate) fn delays(&self, lane: u32) -> Vec<Delay> {
        let catalog = self.db.views.catalog();
        let mut partitions = Vec::new();
        for name in self.state.borrow().entrances.iter().filter_map(|id| catalog.topic_name(*id)) {
            let is_relay = catalog.is_relay(name);
            let local = catalog.topic(name).into_iter().flat_map(|topic| topic.local_partitions());
            partitions.extend(local.filter(|id| is_relay || id.index % self.lanes == lane));
        }
        self.db.directory.forwarding_delays(partitions)
    }

    /// Executes the requested rounds, and repeats one until all shards respond. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut requests = self.state.subscribe();
        while requests.wait_for(|state| state.is_pending).await.is_ok() {
            match self.round().await {
                Ok((arrived, entrances)) => self.state.send_modify(|state| {
                    *state = State { arrived, is_pending: false, entrances, ..*state }
                }),
                Err(shard) => {
                    self.state.send_modify(|state| {
                        state.arrived =
                            Arrived { slowest: Some(shard), is_stale: true, ..state.arrived }
                    });
                    sleep(TRANSIT_CHECK).await;
                }
            }
        }
    }

    /// Asks all shards that can commit records for the deployment about their records in transit.
    /// Also returns the entrances. Fails with the ID of a shard that did not respond.
    async fn round(&self) -> Result<(Arrived, Vec<TopicId>), ShardId> {
        let (topics, mut shards, has_relay) = self.db.definitions.with_catalog(|all| {
            let entrances = all.entrances(&self.sources);
            let topics = entrances.iter().filter_map(|name| Some(all.topic(name)?.id));
            let sources = self.sources.iter().cloned().map(ResourceName::Topic);
            let shards = sources.flat_map(|source| all.shards_affected_by(&source));
            (
                Vec::from_iter(topics),
                BTreeSet::from_iter(shards),
                entrances.iter().any(|name| all.is_relay(name)),
            )
        });
        // The controller has all topics, and the cron entries.
        shards.insert(ShardId::CONTROLLER);
        // Through a relay, a record may return to this shard, or move on to one that has already
        // responded.
        shards.retain(|shard| has_relay || *shard != self.db.directory.shard);
        let asked = self.db.clock.now();
        let mut ages = Vec::new();
        let passes = if has_relay { 2 } else { 1 };
        for _ in 0..passes {
            ages.extend(try_join_all(shards.iter().map(|shard| self.ask(*shard, &topics))).await?);
        }

        let (age_ms, slowest) = ages.into_iter().filter(|(ms, _)| *ms > 0).max().unzip();
        let before = asked.minus_ms(age_ms.unwrap_or(0));
        Ok((Arrived { before, slowest, is_stale: false }, topics))
    }

    /// Asks a shard for the age of its oldest record in transit to `topics` in this shard, in
    /// milliseconds. As a duration, the age needs no common clock. Returns the shard's ID with the
    /// age, or alone if it does not respond.
    async fn ask(&self, shard: ShardId, topics: &[TopicId]) -> Result<(u64, ShardId), ShardId> {
        let request = self
            .db
            .peers
            .call(shard, PeerRequest::in_transit(self.db.directory.shard, topics.to_vec()));
        match timeout(TRANSIT_DEADLINE, request).await {
            Ok(Ok(age_ms)) => Ok((age_ms, shard)),
            failure => {
                tracing::debug!(%shard, ?failure, "failed to ask for the records in transit");
                Err(shard)
            }
        }
    }
}
