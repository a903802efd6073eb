//! The work that a shard does for and with the other shards of its cluster.
//!
//! No commit spans shards. A record for a partition of another shard is committed to a local
//! *forwarding queue*, and [sent](forwarder) from there. The owning shard [appends](receive) the
//! record together with its position in that queue, so it arrives exactly once and in order.
//!
//! The *controller* shard commits all definitions of *resources* (topics and deployments), and the
//! other shards [replicate](replication) them.

mod drain;
mod forwarder;
mod merge;
mod receive;
mod replication;
mod room;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use logmill_catalog::{Catalog, DeploymentSet, Measure};
use logmill_history::trace::Traces;
use logmill_log::backup::Checkpoint;
use logmill_model::internal::ResourceName;
use logmill_model::{
    Csn, DeploymentName, DesiredState, ModuleDigest, Offset, PartitionId, ShardId, StartPosition,
    TopicId, TopicName,
};
use logmill_runtime::limits::TABLE_DELAY;
use logmill_state::database::Database;
use logmill_state::database::corrections::CorrectionsDelivery;
use logmill_state::database::peers::{
    CommitQuery, Definitions, Forward, LaneReport, Links, PeerHandler, PeerRequest, PeerResponse,
    Received, Replication, ShardLinks, TableChunk, TraceRequest, TransactionRef,
    TransactionRequest,
};
use logmill_state::erasure::{Drained, Survey, SurveyQuery};
use logmill_state::internal::ErasureRecord;
use logmill_state::views::erasures::ShowErased;
use logmill_state::views::replays::ReplayParts;
use logmill_task::spawn_awaited;
use logmill_wire::{CleanProgress, ErasureId, ErasureStatus, StartOffset};
use tokio::sync::watch;

use crate::reconciler::follower::FirstStarts;
use crate::topics::Topics;
use crate::transactions::Transactions;
use crate::{Deletion, Error, StateError};

pub use room::RoomPermit;

/// The handle for a shard's communication with the other shards of its cluster. Clones share their
/// state.
#[derive(Clone)]
pub struct Shards {
    db: Arc<Database>,
    topics: Topics,
    transactions: Transactions,
    forwarders: Arc<forwarder::Forwarders>,
    deletion: Deletion,
    /// How far the other shards have acknowledged each forwarding queue.
    acknowledged: forwarder::Acknowledged,
    /// The latest replication progress that each other shard has reported since this one was
    /// opened. Used only in the controller shard.
    replication: watch::Sender<BTreeMap<ShardId, Replication>>,
    /// The latest error in fetching or applying the controller's catalog, or `None` if there is
    /// none. Unused in the controller shard.
    stall: Arc<parking_lot::Mutex<Option<String>>>,
    first_starts: Arc<FirstStarts>,
    room_locks: Arc<room::Locks>,
    /// Limits the concurrent forwarding requests that carry a record which exceeds the size limit
    /// of an ordinary batch.
    large_requests: Arc<tokio::sync::Semaphore>,
}

impl Shards {
    pub(crate) fn new(topics: Topics, transactions: Transactions, deletion: Deletion) -> Self {
        Self {
            db: Arc::clone(&topics.db),
            topics,
            transactions,
            forwarders: Arc::default(),
            deletion,
            acknowledged: watch::Sender::default(),
            replication: watch::Sender::default(),
            first_starts: Arc::default(),
            stall: Arc::default(),
            room_locks: Arc::default(),
            large_requests: Arc::new(tokio::sync::Semaphore::new(crate::limits::FORWARD_LARGE_MAX)),
        }
    }

    /// Sets the links over which requests reach the other shards. Until this is called, all such
    /// requests fail and are retried.
    pub fn connect(&self, links: Arc<dyn ShardLinks>) {
        self.db.peers.connect(links);
    }

    /// Returns the shards that store a topic or run a deployment, starting with the shard of
    /// partition 0. Empty if this shard's catalog does not have the resource.
    #[must_use]
    pub fn of(&self, name: &ResourceName) -> Vec<ShardId> {
        self.db.views.catalog().shards_of(name)
    }

    /// Whether this shard has partitions or lanes of a resource.
    #[must_use]
    pub fn has_part(&self, name: &ResourceName) -> bool {
        self.of(name).contains(&self.db.directory.shard)
    }

    /// Checks that this shard has partitions or lanes of a resource. An unknown resource passes.
    ///
    /// # Errors
    /// [`StateError::OtherShard`].
    pub fn require_part(&self, name: &ResourceName) -> Result<(), Error> {
        Ok(self.db.directory.require_part(name)?)
    }

    /// Calls `read` with the catalog of the whole cluster. Outside the controller shard, that may
    /// be slightly out of date; see
    /// [`ClusterDefinitions::with_catalog`](logmill_state::database::ClusterDefinitions::with_catalog).
    pub fn with_definitions<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        self.db.definitions.with_catalog(read)
    }

    /// Updates this shard's copy of the cluster's [definitions](Self::with_definitions) with all
    /// changes that the controller has committed so far.
    ///
    /// # Errors
    /// [`StateError::ShardUnavailable`].
    pub async fn catch_up(&self) -> Result<(), Error> {
        Ok(self.db.definitions.fetch(None).await?)
    }

    /// Periodically copies the new rows of the tables that this shard's running stream modules read
    /// from other shards. A lane does that itself when it has records; this covers idle lanes, so
    /// that retention does not overtake them.
    pub(crate) async fn copy_tables(self) {
        loop {
            tokio::time::sleep(TABLE_DELAY).await;
            let catalog = self.db.views.catalog();
            let running = catalog.deployments_in(DeploymentSet::Modules).filter(|(_, record)| {
                record.state == DesiredState::Running && self.topics.supervisor.has_lanes_of(record)
            });
            let settings = running.filter_map(|(name, _)| catalog.settings(name));
            let mut tables = BTreeSet::from_iter(settings.flat_map(|used| used.tables()).cloned());
            tables.extend(self.db.table_copies.compacted());
            for table in tables {
                if let Err(error) = self.db.table_copies.update(&[table]).await {
                    // A lane that needs the rows reports this.
                    tracing::debug!(%error, "failed to copy the rows of a table");
                }
            }
        }
    }

    /// Periodically fetches how far the lanes in other shards have copied this shard's tables, for
    /// which retention and compaction wait.
    pub(crate) async fn follow_table_readers(self) {
        loop {
            let ask = |shard, id, partitions| {
                self.db.peers.call(shard, PeerRequest::table_positions(id, partitions))
            };
            self.db.readers.fetch_remote(&ask).await;
            tokio::time::sleep(TABLE_DELAY).await;
        }
    }

    fn traces(&self) -> Traces {
        Traces::new(&self.topics.supervisor)
    }

    /// Serves a request from another shard. The caller must [confirm](crate::Engine::confirm) that
    /// it still owns this shard before it sends the response.
    ///
    /// # Errors
    /// Any error with which the request fails.
    pub async fn serve(&self, request: PeerRequest) -> Result<PeerResponse, Error> {
        request.serve(self).await
    }
}

impl PeerHandler for Shards {
    type Error = Error;

    async fn forward(&self, records: Forward) -> Result<Vec<(PartitionId, Offset)>, Error> {
        // Spawned, so that the task keeps the backup gate locked until its commits are done, even
        // if the link is lost.
        let rules = Arc::clone(&self.topics.supervisor.rules);
        let receiving = receive::receive(Arc::clone(&self.db), rules, records);
        spawn_awaited("appending forwarded records", receiving).await.map_err(StateError::from)?
    }

    async fn in_transit(&self, to: ShardId, topics: Vec<TopicId>) -> Result<u64, Error> {
        self.backlog_age_ms(to, &topics).await
    }

    async fn measure(&self, measures: Vec<Measure>) -> Result<Vec<u64>, Error> {
        self.topics.executor.measure(&measures, |topic| self.has_backlog(topic)).await
    }

    async fn room(
        &self,
        topic: TopicName,
        id: TopicId,
        partitions: Vec<u32>,
    ) -> Result<Vec<u64>, Error> {
        self.local_room(topic, id, &partitions)
    }

    async fn offsets(
        &self,
        topic: TopicName,
        partitions: Vec<u32>,
        at: StartPosition,
    ) -> Result<Vec<Offset>, Error> {
        let mut offsets = Vec::new();
        for partition in partitions {
            offsets.push(self.topics.offset_of(&topic, partition, at).await?);
        }
        Ok(offsets)
    }

    async fn table(
        &self,
        topic: TopicName,
        from: Vec<(u32, Offset)>,
        bytes_max: usize,
        erased: ShowErased,
    ) -> Result<Vec<TableChunk>, Error> {
        Ok(self.db.table_copies.read_for_peer(&topic, &from, bytes_max, erased).await?)
    }

    async fn table_positions(
        &self,
        deployment: logmill_model::DeploymentId,
        partitions: Vec<PartitionId>,
    ) -> Result<Vec<Option<Offset>>, Error> {
        Ok(self.db.readers.in_copies(deployment, &partitions))
    }

    async fn definitions(
        &self,
        since: Option<Offset>,
        report: Option<Replication>,
    ) -> Result<Definitions, Error> {
        self.next_definitions(since, report).await
    }

    async fn snapshot(&self, revision: Offset, skip: usize) -> Result<Option<Definitions>, Error> {
        Ok(self.db.definitions.snapshot_page(revision, skip))
    }

    async fn starts(&self, name: DeploymentName, is_new: bool) -> Result<Vec<StartOffset>, Error> {
        if is_new && let Some(first) = self.first_starts.lock().get(&name) {
            return Ok(first.clone());
        }
        Ok(self.topics.executor.reconciler.lane_starts(&name))
    }

    async fn compile(&self, digest: ModuleDigest) -> Result<bool, Error> {
        Ok(self.topics.executor.components.poll_compiled(digest).await)
    }

    async fn pause(&self, name: DeploymentName, version: u32, reason: String) -> Result<(), Error> {
        self.topics.executor.pause_version(name, version, reason).await
    }

    async fn add_dead_letter_topic(&self, name: DeploymentName) -> Result<(), Error> {
        self.topics.executor.add_binding_dlq(name).await
    }

    async fn lanes(&self, name: DeploymentName, report: LaneReport) -> Result<LaneReport, Error> {
        let shared = self.topics.supervisor.get(&name).and_then(|running| running.shared());
        Ok(shared.ok_or(StateError::StateNotReady(name))?.exchange(report))
    }

    async fn replays(&self) -> Result<ReplayParts, Error> {
        Ok(self.db.views.replays().parts())
    }

    async fn corrections_delivery(&self, topic: TopicName) -> Result<CorrectionsDelivery, Error> {
        Ok(self.db.corrections.delivery(&topic))
    }

    async fn hold(&self, backup: u64) -> Result<(), Error> {
        self.topics.executor.components.backups.hold(backup).await
    }

    async fn checkpoint(&self, backup: u64) -> Result<Checkpoint, Error> {
        self.topics.executor.components.backups.checkpoint(backup).await
    }

    async fn release(&self, backup: u64) -> Result<(), Error> {
        self.topics.executor.components.backups.release(backup)
    }

    async fn links(
        &self,
        request: Box<TraceRequest>,
        bytes_max: usize,
    ) -> Result<(Box<Links>, usize), Error> {
        Ok(Box::pin(self.traces().serve(*request, bytes_max)).await?)
    }

    async fn received(
        &self,
        query: Box<CommitQuery>,
        bytes_max: usize,
    ) -> Result<(Received, usize), Error> {
        Ok(self.traces().received(&query, bytes_max).await?)
    }

    async fn transaction(&self, step: Box<TransactionRequest>) -> Result<(), Error> {
        // Spawned, so that the task keeps the backup gate locked until its commit is done, even if
        // the link is lost.
        let serving = self.transactions.clone().serve(*step);
        spawn_awaited("step of a transaction", serving).await.map_err(StateError::from)?
    }

    async fn is_pending(&self, transaction: TransactionRef) -> Result<bool, Error> {
        self.db.quarantine.require_transactions()?;
        Ok(self.transactions.is_pending(&transaction))
    }

    async fn survey(&self, query: Box<SurveyQuery>) -> Result<Box<Survey>, Error> {
        Ok(Box::new(Box::pin(self.deletion.survey(&query, &|queue| self.next(queue))).await?))
    }

    async fn hide(&self, id: ErasureId, erasure: Box<ErasureRecord>) -> Result<(), Error> {
        let deletion = self.deletion.clone();
        crate::reconciler::run_to_completion(async move {
            deletion.hide(id, *erasure).await?;
            deletion.drop_unhidden(id).await
        })
        .await
    }

    async fn drain(&self, id: ErasureId, through: Option<Csn>) -> Result<Drained, Error> {
        Box::pin(self.wait_until_drained(id, through)).await
    }

    async fn close(&self, id: ErasureId) -> Result<(), Error> {
        // Spawned, so that a long search is finished even if the sender stops waiting for it.
        let deletion = self.deletion.clone();
        crate::reconciler::run_to_completion(async move { deletion.close(id).await }).await
    }

    async fn end_histories(&self) -> Result<Vec<ErasureId>, Error> {
        Box::pin(self.deletion.end_histories()).await
    }

    async fn erasures(&self, ids: Vec<ErasureId>) -> Result<Vec<ErasureStatus>, Error> {
        let erasures = self.db.views.erasures();
        let known = ids.into_iter().filter_map(|id| erasures.get(id));
        Ok(known.map(|erasure| self.deletion.erasure_status(erasure)).collect())
    }

    async fn clean(&self, pass: Option<u64>) -> Result<Box<CleanProgress>, Error> {
        Ok(Box::new(self.deletion.request_pass(pass)?))
    }

    async fn end_hold(&self, was_idle: bool) -> Result<(), Error> {
        self.topics.executor.release(was_idle).await
    }
}
