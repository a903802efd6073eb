//! Requests between the shards of a cluster.
//!
//! They carry no principal: the sender has authorized their cause. **Each is idempotent**, so a sender
//! repeats it after any failure. Their format is private to one release.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use logmill_log::backup::Checkpoint;
use logmill_log::{StoredBatch, TaskFuture};
use logmill_model::internal::{DeploymentRecord, TopicRecord, VersionRecord, Wiring};
use logmill_model::{
    Csn, DeploymentName, DeploymentSpec, ENVELOPE_BYTES, Envelope, ModuleDigest, Offset,
    PartitionId, ProducerIdentity, Record, RecordBatch, ShardId, StartPosition, Timestamp, TopicId,
    TopicName, TopicPolicy, TransactionalId,
};
use logmill_wire::{ErrorCode, Fault, StartOffset, TopicPartition, TracedCopy, TracedSource};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;
use tokio::time::{Instant, timeout};

use crate::Error;
use crate::internal::TransactionResult;
use crate::views::replays::ReplayParts;

/// The time for a request, including the wait for a shard's next owner.
const CALL_DEADLINE: Duration = Duration::from_secs(15);

/// How long a producer waits for the first definitions of a shard, and how often it checks.
const CURRENT_WAIT: Duration = Duration::from_secs(5);
const CURRENT_CHECK: Duration = Duration::from_millis(10);

/// Sends requests to the engines of other shards.
pub trait ShardLinks: Send + Sync {
    /// Runs a request on the current owner of a shard.
    fn call(
        &self,
        shard: ShardId,
        request: PeerRequest,
    ) -> TaskFuture<'_, Result<PeerResponse, Fault>>;
}

/// A request from another shard.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Appends the records of forwarding queues. Response: [`PeerResponse::Marks`].
    Forward(Forward),
    /// Looks up a topic. Response: [`PeerResponse::Topic`].
    Topic(TopicName),
    /// Whether the shard writes to a topic of another shard, reads it as a table, or has records for it.
    /// Response: [`PeerResponse::Uses`].
    Uses(TopicName),
    /// The deployments that may conflict with this one, including those that are being deployed.
    /// Response: [`PeerResponse::Wiring`].
    Wiring(Wiring),
    /// Reports the new partition count of a topic with this identity to a shard with a proxy of it.
    /// Response: [`PeerResponse::Done`].
    Grown(TopicName, u64, u32),
    /// Resolves a position in these partitions of a topic. Response: [`PeerResponse::Offsets`].
    Offsets(TopicName, Vec<u32>, StartPosition),
    /// Reads partitions of a table from these offsets. Response: [`PeerResponse::Table`].
    Table(TopicName, Vec<(u32, Offset)>),
    /// Reports a shard's progress to the controller shard, and waits a few seconds for newer definitions.
    /// Response: [`PeerResponse::Definitions`].
    Definitions(ShardId, Replication),
    /// Where the lanes of a replica are, or with `true` where they began. Response: [`PeerResponse::Starts`].
    Starts(DeploymentName, bool),
    /// Write-locks the [gate](Peers::gate) for this backup, under a lease. Response: [`PeerResponse::Done`].
    Hold(u64),
    /// Fixes the shard's point in time while this backup holds its gate. Response: [`PeerResponse::Checkpoint`].
    Checkpoint(u64),
    /// Unlocks the gate. Fails unless this backup has held it all the time, and thus also when repeated.
    /// Response: [`PeerResponse::Done`].
    Release(u64),
    /// What a replica would lose with these settings and this state limit. Response: [`PeerResponse::Losses`].
    VersionLosses(DeploymentName, Option<Box<DeploymentSpec>>, Option<u64>),
    /// What a part of a spread topic would lose with this policy. Response: [`PeerResponse::Losses`].
    PolicyLosses(TopicName, TopicPolicy),
    /// A part of a trace, with this limit of bytes for each search.
    Trace(Box<TraceRequest>, usize),

    /// Pauses this version of a deployment for a reason. Response: [`PeerResponse::Done`].
    Pause(DeploymentName, u32, String),
    /// Reports lanes of a spread stream module to the controller shard. Response: [`PeerResponse::Lanes`].
    Lanes(DeploymentName, LaneReport),
    /// Lists the shard's parts of spread replays. Response: [`PeerResponse::Replays`].
    Replays,
    /// A step of a Kafka transaction.
    Transaction(Box<TransactionRequest>),
    /// How far these partitions of a topic with this identity are below their limit. Fails if one is full.
    /// Response: [`PeerResponse::Room`].
    Room(TopicName, u64, Vec<u32>),
    /// Asks the controller shard to create the topic of a predeclared exchange, unless it exists.
    /// Response: [`PeerResponse::Done`].
    Predeclare(TopicName),
    /// Pins a topic for a deploy, and looks it up. Response: [`PeerResponse::Topic`].
    Pin(TopicName),
}

/// A request between the coordinator of a transaction and another shard.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TransactionRequest {
    /// Lets the producer append to these partitions. Response: [`PeerResponse::Done`].
    Join(TransactionRef, Vec<TopicPartition>),
    /// Stores the markers. Any shard that has a commit may pass it on. Response: [`PeerResponse::Done`].
    End(TransactionRef, TransactionResult),
    /// Whether the coordinator will still send a result. Response: [`PeerResponse::Uses`].
    IsPending(TransactionRef),
}

/// Identifies a transaction.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TransactionRef {
    /// Its transactional ID.
    pub id: TransactionalId,
    /// Its producer. The epoch is higher at its end if the producer was fenced.
    pub producer: ProducerIdentity,
    /// Its number among the producer's transactions.
    pub number: u64,
}

/// The response to a [`PeerRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PeerResponse {
    /// Success, without a value.
    Done,
    /// For each partition of the request, the first offset of its queue that is not appended yet.
    Marks(Vec<(u32, Offset)>),
    /// The topic if the shard has it, or else its shard if that is known.
    Topic(Option<Box<TopicRecord>>, Option<ShardId>),
    /// The answer to a question.
    Uses(bool),
    /// One offset for each partition of the request.
    Offsets(Vec<Offset>),
    /// Those that the shard defines.
    Wiring(Vec<Wiring>),
    /// One chunk for each partition of the request.
    Table(Vec<TableChunk>),
    /// None if the shard has the newest ones.
    Definitions(Option<Box<Definitions>>),
    /// The checkpoint, and the modules that its catalog names.
    Checkpoint(Checkpoint, Vec<ModuleDigest>),
    /// The local lanes.
    Starts(Vec<StartOffset>),
    /// Verb phrases for a confirmation.
    Losses(Vec<String>),
    /// With the bytes that count against the client's quota.
    Links(Box<Links>, usize),
    /// With the bytes that count against the client's quota.
    Received(Received, usize),
    /// The lanes of all shards.
    Lanes(LaneReport),
    /// All that the shard keeps.
    Replays(ReplayParts),
    /// The bytes for each partition of the request; `u64::MAX` without a limit.
    Room(Vec<u64>),
}

/// What a trace asks another shard.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TraceRequest {
    /// The source of a record that the shard stores. Response: [`PeerResponse::Links`].
    Source(Source),
    /// The links of a record that the shard has forwarded. Response: [`PeerResponse::Links`].
    Links(ForwardedRecord, Direction),
    /// Where the shard stores records that the sender has forwarded. Response: [`PeerResponse::Received`].
    Received(CommitQuery),
}

/// Selects links of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// The record that it was derived or copied from.
    Source,
    /// The copies that bindings made of it.
    Copies,
}

/// A forwarded record, as the shard of its partition stores it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ForwardedRecord {
    /// Its topic.
    pub topic: TopicName,
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: Offset,
    /// Its commit in the shard that has forwarded it.
    pub csn: Csn,
    /// When it was appended to its partition.
    pub arrived_ts: Timestamp,
    /// Its number of hops.
    pub hops: u8,
    /// None if it was removed.
    pub record: Option<Record>,
}

/// Selects the records that one commit has forwarded to a topic.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CommitQuery {
    /// The topic.
    pub topic: TopicName,
    /// Only those for this partition.
    pub partition: Option<u32>,
    /// The shard of the commit.
    pub shard: ShardId,
    /// The commit.
    pub csn: Csn,
    /// Its time, or an earlier one.
    pub ts: Timestamp,
    /// Only those that have this number of hops, and equal this record.
    pub equal_to: Option<(u8, Record)>,
    /// The search ends once it has found this many.
    pub max: u64,
}

/// The result of a [`CommitQuery`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Received {
    /// The partitions and offsets of the records, in ascending order.
    pub offsets: Vec<(u32, Range<Offset>)>,
    /// Whether the search has stopped at its limit of bytes, or met restored batches, whose commits are unknown.
    pub is_partial: bool,
    /// Whether the topic has a dedupe window, which drops records on arrival.
    pub has_window: bool,
}

impl Received {
    /// The number of records.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.offsets.iter().map(|(_, offsets)| offsets.start.distance_to(offsets.end)).sum()
    }
}

/// The links of a record in one [`Direction`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Links {
    /// The record that it was derived or copied from.
    pub source: Option<Source>,
    /// Its copies.
    pub copies: Vec<TracedCopy>,
    /// Whether there may be a link that could not be followed.
    pub is_cut: bool,
}

impl Links {
    /// The result of a search that has failed.
    #[must_use]
    pub fn cut() -> Self {
        Self { is_cut: true, ..Self::default() }
    }
}

/// A record that another was derived or copied from.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Source {
    /// As clients see it.
    pub traced: TracedSource,
    /// None if the topic was deleted, or is internal.
    pub topic: Option<TopicName>,
    /// The shard that stores it.
    pub shard: ShardId,
    /// Its log partition there; None if another shard has found it, since IDs are local.
    pub partition: Option<PartitionId>,
}

/// Records from the forwarding queues of one topic.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Forward {
    /// The sender.
    pub shard: ShardId,
    /// The topic.
    pub topic: TopicName,
    /// The topic's [identity](TopicRecord::identity). Either shard may not know yet that it was created again.
    pub identity: u64,
    /// The topic's ID in the sender, which identifies the queues.
    pub queues: TopicId,
    /// Whether the sender has applied the topic's bindings.
    pub has_copies: bool,
    /// Consecutive batches of each partition, with their offsets in its queue.
    pub partitions: Vec<(u32, Vec<SentBatch>)>,
    /// The sender's output watermark, which holds once all of these records are appended.
    pub upstream: Option<Upstream>,
}

/// A stored batch in a request or response.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SentBatch(Bytes, Bytes);

impl From<&StoredBatch> for SentBatch {
    fn from(stored: &StoredBatch) -> Self {
        let mut envelope = Vec::with_capacity(ENVELOPE_BYTES);
        stored.envelope.encode(&mut envelope);
        Self(envelope.into(), stored.batch.bytes().clone())
    }
}

impl SentBatch {
    /// Decodes it, and verifies its checksum.
    ///
    /// # Errors
    /// [`Error::Invalid`].
    pub fn check(&self) -> Result<(Envelope, RecordBatch), Error> {
        let short =
            |_| logmill_model::Error::Layout { noun: "envelope", what: "wrong size".to_owned() };
        let envelope = Envelope::decode(self.0[..].try_into().map_err(short)?)?;
        Ok((envelope, envelope.check_batch(self.1.clone())?))
    }
}

/// A part of a table's partition.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TableChunk {
    /// The partition's number.
    pub partition: u32,
    /// Its first offset.
    pub start: Offset,
    /// Its stable end.
    pub end: Offset,
    /// The transactions that may hold the end back: the ID of each producer, and the transaction's number.
    pub open: Vec<(u64, u64)>,
    /// Batches from the requested offset on. They may stop before the end.
    pub batches: Vec<SentBatch>,
}

/// The watermark of the deployments that write to a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Upstream {
    /// The lowest output watermark, and its deployment.
    At(Timestamp, DeploymentName),
    /// This writer has no watermark.
    WithoutEventTime(DeploymentName),
    /// No deployment writes to it.
    NoWriter,
}

/// How far a shard has applied the controller shard's definitions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// The last [revision](Definitions::revision) that it has applied since it was opened.
    pub applied: Option<Offset>,
    /// Why it cannot apply a later one.
    pub failure: Option<String>,
}

/// The spread topics and deployments that one shard has a part of, as the controller shard stores them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Definitions {
    /// The end of the controller shard's catalog.
    pub revision: Offset,
    /// The topics.
    pub topics: BTreeMap<TopicName, TopicRecord>,
    /// The deployments, with their stored versions.
    pub deployments: BTreeMap<DeploymentName, (DeploymentRecord, Vec<(u32, VersionRecord)>)>,
    /// The other topics that these write to or read as tables.
    pub proxies: BTreeMap<TopicName, TopicRecord>,
}

/// What the lanes of a stream module share.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct LaneReport {
    /// The activity of lanes, by their numbers.
    pub activities: Vec<(u32, Activity)>,
    /// The partitioners that their keys have ruled out, as a bit for each.
    pub excluded_partitioners: u8,
}

/// Whether a lane of a stream module has recent records.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Activity {
    /// With the lane's watermark.
    Busy(Timestamp),
    /// All of its partitions are idle.
    Idle {
        /// When the last one became idle.
        since: Timestamp,
        /// The highest watermark of its partitions, if any has had a record.
        highest: Option<Timestamp>,
    },
}

/// A shard's links to the others, and what they have reported.
#[derive(Default)]
pub struct Peers {
    links: OnceLock<Arc<dyn ShardLinks>>,
    /// Read-locked while the catalog changes, or records of another shard are appended. A backup of the
    /// cluster write-locks it in all shards, so that none is copied ahead of another.
    pub gate: Arc<RwLock<()>>,
    /// The output watermarks of other shards, for local topics.
    pub upstream: Mutex<HashMap<(TopicId, ShardId), Upstream>>,
    /// For each table with remote partitions, when the last complete update of its copies began.
    pub(super) table_updates: Mutex<HashMap<TopicId, Arc<tokio::sync::Mutex<Option<Instant>>>>>,
    /// The deploys, rollbacks and starts of replays in progress that change how a deployment uses topics.
    pub rewirings: Mutex<Vec<Weak<(DeploymentName, Wiring)>>>,
    pub(super) pins: Mutex<super::pins::Pins>,
    /// Whether this shard's replicas are known to match the controller shard's definitions.
    pub are_replicas_current: AtomicBool,
}

impl Peers {
    /// Sets the links. Only the first call has an effect.
    pub fn connect(&self, links: Arc<dyn ShardLinks>) {
        self.links.get_or_init(|| links);
    }

    /// Whether this shard may use its replicas.
    pub fn is_current(&self) -> bool {
        self.are_replicas_current.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Waits a few seconds at most until this shard may use its replicas, as after a failover.
    pub async fn wait_until_current(&self) {
        let deadline = Instant::now() + CURRENT_WAIT;
        while !self.is_current() && Instant::now() < deadline {
            tokio::time::sleep(CURRENT_CHECK).await;
        }
    }

    /// Runs a request on a shard. `pick` extracts the expected kind of response.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`], also for an error of the request. It may have had its effect.
    pub async fn call<T>(
        &self,
        shard: ShardId,
        request: PeerRequest,
        pick: fn(PeerResponse) -> Option<T>,
    ) -> Result<T, Error> {
        let error =
            |code, cause: &str| Error::ShardUnavailable { shard, code, cause: cause.to_owned() };
        let failed = |cause: &str| error(ErrorCode::Unavailable, cause);
        let links = self
            .links
            .get()
            .ok_or_else(|| failed("this shard is not connected to a cluster yet"))?;
        let response = timeout(CALL_DEADLINE, links.call(shard, request)).await;
        let response = response.map_err(|_| failed("it did not respond in time"))?;
        pick(response.map_err(|fault| error(fault.code, &fault.text))?)
            .ok_or_else(|| failed("unexpected response; all brokers must run the same release"))
    }
}

/// Builds the argument of [`Peers::call`] that extracts one kind of [`PeerResponse`].
#[macro_export]
macro_rules! response {
    ($kind:ident $(($($field:ident),*))?) => {
        |response| match response {
            $crate::database::peers::PeerResponse::$kind $(($($field),*))? => Some(($($($field),*)?)),
            _ => None,
        }
    };
}
