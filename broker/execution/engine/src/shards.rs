//! A shard's work for the other shards of its cluster, and with them.
//!
//! No commit spans shards. A record for a partition of another shard is committed to a local *forwarding
//! queue*, and [sent](forwarder) from there. Its shard [appends](receive) it together with its position in that
//! queue, so it arrives exactly once and in order. The controller shard defines the topics and deployments that
//! are spread, and the others [replicate](replication) them.

mod forwarder;
mod proxies;
mod receive;
mod replication;
mod room;

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::internal::{PlacedName, TopicRecord};
use logmill_model::{ShardId, TopicName};
use logmill_state::database::Database;
use logmill_state::database::peers::{PeerRequest, PeerResponse, Replication, ShardLinks};
use tokio::sync::watch;

use crate::Error;
use crate::deployments::Deployments;
use crate::deployments::replicas::FirstStarts;
use crate::topics::Topics;
use crate::trace::Traces;
use crate::transactions::Transactions;

pub use room::RoomPermit;

/// Connects a shard to the others. All clones share one state.
#[derive(Clone)]
pub struct Shards {
    db: Arc<Database>,
    topics: Topics,
    deployments: Deployments,
    transactions: Transactions,
    forwarders: Arc<forwarder::Forwarders>,
    /// Changes when another shard has acknowledged records.
    progress: watch::Sender<()>,
    /// In the controller shard: what the others have reported since it was opened.
    replication: watch::Sender<BTreeMap<ShardId, Replication>>,
    first_starts: Arc<FirstStarts>,
    room_locks: Arc<room::Locks>,
}

impl Shards {
    pub(crate) fn new(
        topics: Topics,
        deployments: Deployments,
        transactions: Transactions,
    ) -> Self {
        let (forwarders, replication, first_starts) = Default::default();
        Self {
            db: Arc::clone(&topics.db),
            topics,
            deployments,
            transactions,
            forwarders,
            progress: watch::Sender::new(()),
            replication,
            first_starts,
            room_locks: Arc::default(),
        }
    }

    /// Provides the links to the other shards. Until then, all requests to them fail and are retried.
    pub fn connect(&self, links: Arc<dyn ShardLinks>) {
        self.db.peers.connect(links);
    }

    /// Whether placing a topic in `shard` would add that shard to the cluster.
    #[must_use]
    pub fn would_add(&self, shard: ShardId) -> bool {
        let directory = &self.db.directory;
        directory.check_shard(shard).is_ok()
            && shard != directory.shard
            && !directory.other_shards().contains(&shard)
    }

    /// The shards of a spread topic or deployment that this shard has a part of; empty for all others.
    #[must_use]
    pub fn spread_over(&self, name: &PlacedName) -> Vec<ShardId> {
        self.db.views.catalog().shards_of(name).to_vec()
    }

    fn traces(&self) -> Traces {
        Traces::new(&self.topics.supervisor)
    }

    fn look_up(&self, name: TopicName) -> PeerResponse {
        let db = &self.db;
        let topic = db.topic(&name).ok().map(|topic| Box::new(TopicRecord::clone(&topic)));
        let place = db.directory.place(&PlacedName::Topic(name), &db.views.catalog());
        PeerResponse::Topic(topic, place)
    }

    /// Runs the request of another shard. Confirm the ownership of this shard before responding.
    ///
    /// # Errors
    /// Those of the request.
    pub async fn serve(&self, request: PeerRequest) -> Result<PeerResponse, Error> {
        let Self { db, topics, deployments, .. } = self;
        Ok(match request {
            PeerRequest::Forward(forward) => {
                // Spawned, so that a lost link leaves no commit in flight without the gate.
                let receiving =
                    receive::receive(Arc::clone(db), Arc::clone(&topics.supervisor.rules), forward);
                let marks = tokio::spawn(receiving).await;
                PeerResponse::Marks(
                    marks
                        .map_err(|_| Error::Panicked("appending forwarded records panicked"))??,
                )
            }
            PeerRequest::Topic(name) => self.look_up(name),
            PeerRequest::Pin(name) => {
                db.pin_topic(&name).await;
                self.look_up(name)
            }
            PeerRequest::Grown(name, identity, partitions) => {
                db.grow_proxy(&name, identity, partitions).await?;
                PeerResponse::Done
            }
            PeerRequest::Predeclare(name) => {
                deployments.create_predeclared(&name).await?;
                PeerResponse::Done
            }
            PeerRequest::Room(name, identity, partitions) => {
                PeerResponse::Room(self.local_room(name, identity, &partitions)?)
            }
            PeerRequest::Uses(name) => PeerResponse::Uses(self.uses(&name).await),
            PeerRequest::Offsets(name, partitions, at) => {
                let mut offsets = Vec::new();
                for partition in partitions {
                    offsets.push(topics.offset_of(&name, partition, at).await?);
                }
                PeerResponse::Offsets(offsets)
            }
            PeerRequest::Wiring(wiring) => {
                PeerResponse::Wiring(deployments.related_wiring(&wiring, None))
            }
            PeerRequest::Table(name, from) => {
                PeerResponse::Table(db.read_table(&name, &from).await?)
            }
            PeerRequest::Definitions(shard, progress) => PeerResponse::Definitions(
                self.next_definitions(shard, progress).await?.map(Box::new),
            ),
            PeerRequest::Starts(name, is_new) => {
                let first = self.first_starts.lock().get(&name).cloned().filter(|_| is_new);
                PeerResponse::Starts(first.map_or_else(|| deployments.lane_starts(&name), Ok)?)
            }
            PeerRequest::Hold(backup) => deployments.backups.hold(backup).await?,
            PeerRequest::Checkpoint(backup) => deployments.backups.checkpoint(backup).await?,
            PeerRequest::Release(backup) => deployments.backups.release(backup)?,
            PeerRequest::VersionLosses(name, settings, max_state_bytes) => PeerResponse::Losses(
                deployments.local_losses(&name, settings.as_deref(), max_state_bytes).await?,
            ),
            PeerRequest::PolicyLosses(name, policy) => {
                PeerResponse::Losses(Vec::from_iter(topics.policy_loss(&name, policy).await?))
            }
            PeerRequest::Trace(request, bytes_max) => {
                Box::pin(self.traces().serve(*request, bytes_max)).await?
            }
            PeerRequest::Transaction(request) => {
                // Spawned for the same reason.
                let served = tokio::spawn(self.transactions.clone().serve(*request)).await;
                served.map_err(|_| Error::Panicked("a step of a transaction panicked"))??
            }
            PeerRequest::Replays => PeerResponse::Replays(db.views.replays().parts()),
            PeerRequest::Pause(name, version, reason) => {
                deployments.pause_version(name, version, reason).await?;
                PeerResponse::Done
            }
            PeerRequest::Lanes(name, report) => {
                let shared = topics.supervisor.get(&name).and_then(|running| running.shared());
                PeerResponse::Lanes(shared.ok_or(Error::StateNotReady(name))?.exchange(report))
            }
        })
    }
}
