//! Requests between the shards of a cluster.
//!
//! They carry no principal: the sender has authorized their cause. **Each is idempotent**, so a sender
//! repeats it after any failure. Their format is private to one release.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use logmill_catalog::Measure;
use logmill_log::backup::Checkpoint;
use logmill_log::{StoredBatch, TaskFuture};
use logmill_model::{
    Csn, DeploymentName, Envelope, ModuleDigest, Offset, PartitionId, ProducerIdentity, Record,
    RecordBatch, ShardId, StartPosition, Timestamp, TopicId, TopicName, TransactionalId,
};
use logmill_wire::{
    ErrorCode, Fault, StartOffset, TopicPartition, TracedCopy, TracedSource, TypedRequest,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{RwLock, watch};
use tokio::time::timeout;

use super::corrections::CorrectionsDelivery;
use crate::Error;
use crate::internal::{Delay, TransactionResult};
use crate::views::replays::ReplayParts;

/// The time for a request, including the wait for a shard's next owner.
const CALL_DEADLINE: Duration = Duration::from_secs(15);

/// How long a producer waits for the first definitions of a shard.
const CURRENT_WAIT: Duration = Duration::from_secs(5);

/// Sends requests to the engines of other shards.
pub trait ShardLinks: Send + Sync {
    /// Runs a request on the current owner of a shard.
    fn call(
        &self,
        shard: ShardId,
        request: PeerRequest,
    ) -> TaskFuture<'_, Result<PeerResponse, Fault>>;
}

logmill_wire::request_table! {
    /// A request that one shard sends to another with [`Peers::call`].
    #[derive(Debug)]
    pub enum PeerRequest;
    /// The response to the [`PeerRequest`] of the same name.
    #[derive(Debug, Clone)]
    pub enum PeerResponse;
    /// Serves the requests of other shards.
    pub trait PeerHandler;

    /// Appends records from the sender's forwarding queues to the receiver's partitions. Returns, for each queue, the
    /// offset of its first record that is not appended yet.
    Forward: forward(records: Forward) -> Vec<(PartitionId, Offset)>;
    /// Returns the age, in milliseconds, of the oldest record of these topics that the receiver has yet to forward to
    /// the shard `to`, directly or through a third shard. Returns 0 if there is no such record.
    InTransit: in_transit(to: ShardId, topics: Vec<TopicId>) -> u64;
    /// Returns, for each of these partitions, how many more bytes fit under the topic's size limit, or `u64::MAX` if
    /// there is no limit. Fails if a partition is full.
    Room: room(topic: TopicName, id: TopicId, partitions: Vec<u32>) -> Vec<u64>;
    /// Resolves a position, such as a time, to an offset in each of these partitions.
    Offsets: offsets(topic: TopicName, partitions: Vec<u32>, at: StartPosition) -> Vec<Offset>;
    /// Reads batches from partitions of a topic. `from` has the number and the first offset of each partition. A single
    /// batch may exceed `bytes_max`.
    Table: table(topic: TopicName, from: Vec<(u32, Offset)>, bytes_max: usize) -> Vec<TableChunk>;
    /// Returns the changes of the controller shard's catalog since a revision. A sender that includes a `report` of its
    /// progress is polling, so the receiver waits a few seconds for a change.
    Definitions: definitions(since: Option<Offset>, report: Option<Replication>) -> Definitions;
    /// Returns the next page of a snapshot of the catalog, after its first `skip` records. Returns `None` if the
    /// receiver no longer keeps that revision.
    Snapshot: snapshot(revision: Offset, skip: usize) -> Option<Definitions>;
    /// Returns the offsets that the receiver's lanes of a deployment read next. If the deployment `is_new`, returns the
    /// offsets at which they began instead.
    Starts: starts(name: DeploymentName, is_new: bool) -> Vec<StartOffset>;
    /// Returns the receiver's share of each quantity that the planner needs, such as a topic's number of records.
    Measure: measure(measures: Vec<Measure>) -> Vec<u64>;
    /// Compiles an uploaded module. Returns `false` if the compilation is still running after a second.
    Compile: compile(digest: ModuleDigest) -> bool;
    /// Makes the controller shard pause a deployment in all shards, if this version is still the active one.
    Pause: pause(name: DeploymentName, version: u32, reason: String) -> ();
    /// Reports the sender's lanes of a stream module to the shard of lane 0. Returns the merged reports of all shards.
    Lanes: lanes(name: DeploymentName, report: LaneReport) -> LaneReport;
    /// Lists the receiver's part of each replay.
    Replays: replays() -> ReplayParts;
    /// Returns the receiver's progress with the repairs that write corrections for a topic.
    CorrectionsDelivery: corrections_delivery(topic: TopicName) -> CorrectionsDelivery;
    /// Write-locks the receiver's [gate](Peers::gate) for the cluster backup with this ID. The lock is a lease: it
    /// expires unless it is released in time.
    Hold: hold(backup: u64) -> ();
    /// Fixes the point in the receiver's log up to which a cluster backup copies it. The backup must hold the
    /// receiver's [gate](Peers::gate).
    Checkpoint: checkpoint(backup: u64) -> Checkpoint;
    /// Unlocks the receiver's [gate](Peers::gate). Fails unless this backup has held the lock without interruption, so
    /// a repeated request fails too.
    Release: release(backup: u64) -> ();
    /// Finds the source or the copies of a record, for a trace. Also returns the number of bytes that were read, which
    /// count against the client's quota.
    Links: links(request: Box<TraceRequest>, bytes_max: usize) -> (Box<Links>, usize);
    /// Finds the records that one commit of the sender has forwarded to the receiver, for a trace. Also returns the
    /// number of bytes that were read, which count against the client's quota.
    Received: received(query: Box<CommitQuery>, bytes_max: usize) -> (Received, usize);
    /// Runs one step of a Kafka transaction in the receiver.
    Transaction: transaction(step: Box<TransactionRequest>) -> ();
    /// Returns whether the transaction coordinator has yet to send the result of this transaction.
    IsPending: is_pending(transaction: TransactionRef) -> bool;
}

/// A request between the coordinator of a transaction and another shard.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TransactionRequest {
    /// Lets the producer append to these partitions.
    Join(TransactionRef, Vec<TopicPartition>),
    /// Stores the markers. Any shard that has a commit may pass it on.
    End(TransactionRef, TransactionResult),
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

/// What a trace asks another shard.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TraceRequest {
    /// The source of a record that the shard stores.
    Source(Source),
    /// The links of a record that the shard has forwarded.
    Links(ForwardedRecord, Direction),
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
    /// Its log partition there; None if another shard has found it.
    pub partition: Option<PartitionId>,
}

/// Records from forwarding queues.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Forward {
    /// The sender.
    pub shard: ShardId,
    /// Its time.
    pub sent_ts: Timestamp,
    /// The topics. Either shard may not know yet that one was created again, and has another ID.
    pub topics: Vec<(TopicId, TopicName)>,
    /// Whether a stream module depends on the order between their partitions.
    pub is_ordered: bool,
    /// How long the originals of copies took to reach the [relays](logmill_catalog::Catalog::is_relay) of the sender.
    pub delays: Vec<Delay>,
    /// Consecutive batches of each queue, with their offsets there, sorted by commit and then by queue.
    pub batches: Vec<(PartitionId, SentBatch)>,
    /// The sender's output watermarks, which hold once all of these records are appended.
    pub upstream: Vec<(TopicId, Upstream)>,
}

/// A stored batch in a request or response.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SentBatch(Bytes, Bytes);

impl From<&StoredBatch> for SentBatch {
    fn from(stored: &StoredBatch) -> Self {
        let mut envelope = Vec::with_capacity(stored.envelope.encoded_bytes());
        stored.envelope.encode(&mut envelope);
        Self(envelope.into(), stored.batch.bytes().clone())
    }
}

impl SentBatch {
    /// Whether it is a single record that exceeds the size of a batch of several.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.1.len() > logmill_model::limits::SHARED_BATCH_BYTES_MAX
    }

    /// Decodes it, and verifies its checksum.
    ///
    /// # Errors
    /// [`Error::Invalid`].
    pub fn check(&self) -> Result<(Envelope, RecordBatch), Error> {
        let envelope = Envelope::decode(&self.0)?;
        if envelope.encoded_bytes() != self.0.len() {
            let what = "wrong size".to_owned();
            return Err(logmill_model::Error::Layout { noun: "envelope", what }.into());
        }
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
    At(OutputWatermark, DeploymentName),
    /// This writer has no watermark.
    WithoutEventTime(DeploymentName),
    /// No deployment writes to it.
    NoWriter,
}

/// The lowest output watermark of some lanes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputWatermark {
    /// Its value.
    pub at: Timestamp,
    /// When the last of the lanes began. The watermarks of earlier batches do not account for that lane.
    pub since: Timestamp,
}

/// How far a shard has applied the controller shard's definitions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// The shard.
    pub shard: ShardId,
    /// The last [revision](Definitions::revision) that it has applied since it was opened.
    pub applied: Option<Offset>,
    /// Why it cannot apply a later one.
    pub failure: Option<String>,
}

/// Records of the controller shard's catalog.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Definitions {
    /// The end of that catalog.
    pub revision: Offset,
    /// Whether the records belong to a copy of the whole catalog. Otherwise they are those at the last offsets before its end.
    pub is_snapshot: bool,
    /// The encoded records.
    pub records: Vec<Record>,
    /// Whether the snapshot [continues](PeerRequest::Snapshot).
    pub has_more: bool,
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
pub struct Peers {
    links: OnceLock<Arc<dyn ShardLinks>>,
    /// Read-locked while the catalog changes, or records of another shard are appended. A backup of the
    /// cluster write-locks it in all shards, so that none is copied ahead of another.
    pub gate: Arc<RwLock<()>>,
    /// The output watermarks of other shards, for local topics.
    pub upstream: Mutex<HashMap<(TopicId, ShardId), Upstream>>,
    is_current: watch::Sender<bool>,
}

impl Peers {
    pub(super) fn new(shard: ShardId) -> Self {
        Self {
            links: OnceLock::new(),
            gate: Arc::default(),
            upstream: Mutex::default(),
            is_current: watch::Sender::new(shard == ShardId::CONTROLLER),
        }
    }

    /// Sets the links. Only the first call has an effect.
    pub fn connect(&self, links: Arc<dyn ShardLinks>) {
        self.links.get_or_init(|| links);
    }

    /// Whether this shard may use its catalog. If not, the controller shard may have changed it, so no lane runs,
    /// and no topic accepts records.
    pub fn is_current(&self) -> bool {
        *self.is_current.borrow()
    }

    /// Sets whether this shard [is current](Self::is_current), and returns the previous value.
    pub fn set_current(&self, is_current: bool) -> bool {
        self.is_current.send_replace(is_current)
    }

    /// Checks that this shard [is current](Self::is_current).
    pub fn require_current(&self) -> Result<(), Error> {
        self.is_current().then_some(()).ok_or(Error::NoController)
    }

    /// Waits a few seconds at most until this shard [is current](Self::is_current), as after a failover.
    pub async fn wait_until_current(&self) -> Result<(), Error> {
        let mut is_current = self.is_current.subscribe();
        timeout(CURRENT_WAIT, is_current.wait_for(|is| *is))
            .await
            .map(drop)
            .map_err(|_| Error::NoController)
    }

    /// Sends a request to the current owner of `shard`, and waits up to 15 seconds for the response.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`] for every failure, including an error that the receiver returns. The request may
    /// have taken effect nevertheless.
    pub async fn call<R>(
        &self,
        shard: ShardId,
        TypedRequest { request, extract }: TypedRequest<PeerRequest, R>,
    ) -> Result<R, Error> {
        let response = self.send(shard, request).await?;
        extract(response).ok_or_else(|| {
            unavailable(shard, "unexpected response; all brokers must run the same release")
        })
    }

    async fn send(&self, shard: ShardId, request: PeerRequest) -> Result<PeerResponse, Error> {
        let links = self
            .links
            .get()
            .ok_or_else(|| unavailable(shard, "this shard is not connected to a cluster yet"))?;
        let response = timeout(CALL_DEADLINE, links.call(shard, request)).await;
        let response = response.map_err(|_| unavailable(shard, "it did not respond in time"))?;
        response.map_err(|fault| Error::ShardUnavailable {
            shard,
            code: fault.code,
            cause: fault.text,
        })
    }
}

fn unavailable(shard: ShardId, cause: &str) -> Error {
    Error::ShardUnavailable { shard, code: ErrorCode::Unavailable, cause: cause.to_owned() }
}
