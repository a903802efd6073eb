//! The requests that the shards of a cluster send to each other.
//!
//! They carry no principal, since the sender has already authorized the client's request that
//! caused them. **Each request is idempotent**, so a sender repeats it after any failure. Their
//! format is private to one release.
//!
//! - The *controller shard* commits the catalog of all topics and deployments, and coordinates
//!   Kafka transactions.
//! - A record for a partition of another shard is first committed to a local *forwarding queue*,
//!   and then *forwarded*.
//! - A *trace* follows the *links* of a record: to its source, from which it was derived or copied,
//!   and to its copies.
//! - A *CSN* is the sequence number of a commit in its shard.
//!
//! A *revision* of the catalog is an end offset of the controller shard's `_catalog`. A shard's
//! *gate* is a lock that keeps it from committing anything that depends on other shards while a
//! cluster backup chooses its point in each log.

pub(crate) mod erasure;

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
    CleanProgress, ErasureId, ErasureStatus, ErrorCode, Fault, StartOffset, TopicPartition,
    TracedCopy, TracedSource, TypedRequest,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{RwLock, watch};
use tokio::time::timeout;

use super::corrections::CorrectionsDelivery;
use crate::Error;
use crate::internal::{Delay, ErasureRecord, TransactionResult};
use crate::views::erasures::ShowErased;
use crate::views::replays::ReplayParts;
use erasure::{Drained, Survey, SurveyQuery};

/// How long a request to another shard may take, including the wait for that shard's next owner
/// during a failover.
const CALL_DEADLINE: Duration = Duration::from_secs(15);

/// How long a producer's request waits for a shard to get the controller shard's catalog.
const CURRENT_WAIT: Duration = Duration::from_secs(5);

/// The transport that carries requests to other shards, whether they are on this broker or on
/// another.
pub trait ShardLinks: Send + Sync {
    /// Sends a request to the current owner of a shard, and returns its response.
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
    /// Reads batches from partitions of a topic, for the sender's local copy of a table. `from` has
    /// the number and the first offset of each partition. A single batch may exceed `bytes_max`.
    /// A replay also reads its deployment's outputs this way, with the `erased` records that it needs.
    Table: table(topic: TopicName, from: Vec<(u32, Offset)>, bytes_max: usize, erased: ShowErased) -> Vec<TableChunk>;
    /// Returns, for each of these partitions of a stream module's tables, the first offset that one of the receiver's
    /// lanes has yet to copy; `None` if the module has no lane there.
    TablePositions: table_positions(deployment: logmill_model::DeploymentId, partitions: Vec<PartitionId>) -> Vec<Option<Offset>>;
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
    /// Asks the controller shard to give a binding the dead-letter topic that it lacks.
    AddDeadLetterTopic: add_dead_letter_topic(name: DeploymentName) -> ();
    /// Reports to the shard that has lane 0 of a stream module whether the sender's lanes are busy
    /// or idle, and what they know about the partitioner of the input. Returns the merged reports
    /// of all shards.
    Lanes: lanes(name: DeploymentName, report: LaneReport) -> LaneReport;
    /// Lists the replays that run in several shards and have a part in the receiver, each with
    /// whether that part has ended.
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
    /// Finds the data that an erasure would remove from the receiver. Changes nothing.
    Survey: survey(query: Box<SurveyQuery>) -> Box<Survey>;
    /// Makes the receiver hide all records of an erasure's keys, whenever they are committed.
    Hide: hide(id: ErasureId, erasure: Box<ErasureRecord>) -> ();
    /// Waits a few seconds until the receiver has delivered the records that it committed before
    /// an erasure, or up to the commit `through` that an earlier response has named.
    Drain: drain(id: ErasureId, through: Option<Csn>) -> Drained;
    /// Makes the receiver delete what it keeps under an erasure's keys, and commit its cutoff.
    Close: close(id: ErasureId) -> ();
    /// Makes the receiver end its histories at the erasures that none of its repairs needs any more.
    /// Returns the erasures whose records it still needs, and which no shard may remove yet.
    EndHistories: end_histories() -> Vec<ErasureId>;
    /// Returns the receiver's progress with those of these erasures that it knows.
    Erasures: erasures(ids: Vec<ErasureId>) -> Vec<ErasureStatus>;
    /// Makes the receiver complete the full pass with this number, or its next one.
    Clean: clean(pass: Option<u64>) -> Box<CleanProgress>;
    /// Releases the receiver if it is held after a restore.
    EndHold: end_hold(was_idle: bool) -> ();
}

/// A step of a Kafka transaction that one shard asks another to run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TransactionRequest {
    /// Adds these partitions of the receiver to the transaction, so that its producer may append to
    /// them.
    Join(TransactionRef, Vec<TopicPartition>),
    /// Commits or aborts the transaction in the receiver, which appends its transaction markers.
    /// The coordinator sends this, but any shard that knows of a commit may pass it on.
    End(TransactionRef, TransactionResult),
}

/// Identifies one Kafka transaction across shards.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TransactionRef {
    /// The transactional ID that the client has configured.
    pub id: TransactionalId,
    /// The ID and epoch of the transaction's producer. If the producer was fenced, the request that
    /// ends the transaction has a higher epoch.
    pub producer: ProducerIdentity,
    /// The position of this transaction in the sequence of its producer's transactions.
    pub number: u64,
}

/// A question that a trace sends to another shard.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TraceRequest {
    /// Asks for the source of this record, which the receiver stores.
    Source(Source),
    /// Asks for the source or the copies of a record that the receiver has forwarded to the sender.
    Links(ForwardedRecord, Direction),
}

/// Selects which links of a record a trace follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// Follow the link to the record from which this one was derived or copied.
    Source,
    /// Follow the links to the copies that bindings made of the record.
    Copies,
}

/// A record that arrived from another shard, as the shard of its partition stores it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ForwardedRecord {
    pub topic: TopicName,
    /// The number of the record's partition.
    pub partition: u32,
    /// The record's offset in its partition, which differs from its offset in the forwarding queue.
    pub offset: Offset,
    /// The CSN of the commit that wrote the record in the shard that has forwarded it.
    pub csn: Csn,
    /// When the record was appended to its partition, after it was forwarded.
    pub arrived_ts: Timestamp,
    /// How many hops the record has taken, through modules, bindings or dead-lettering.
    pub hops: u8,
    /// The record's contents; `None` if retention or compaction has removed it.
    pub record: Option<Record>,
}

/// A search, in the receiving shard, for the records that one commit of another shard has forwarded
/// to a topic.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CommitQuery {
    /// The topic to search.
    pub topic: TopicName,
    /// The number of the partition to search; `None` for all partitions in the receiving shard.
    pub partition: Option<u32>,
    /// The shard that made the commit.
    pub shard: ShardId,
    /// The CSN of the commit in that shard.
    pub csn: Csn,
    /// The time of the commit, or an earlier time, from which the search begins.
    pub ts: Timestamp,
    /// If set, only records match that have taken this number of hops, and equal this record.
    pub equal_to: Option<(u8, Record)>,
    /// The number of records after which the search ends.
    pub max: u64,
}

/// The forwarded records that a [`CommitQuery`] has found.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Received {
    /// The partition numbers and offsets of the records found, in ascending order.
    pub offsets: Vec<(u32, Range<Offset>)>,
    /// Whether records may be missing from the result: the search has stopped at its limit of
    /// bytes, or has met batches from a restored backup, whose commits are unknown.
    pub is_partial: bool,
    /// Whether the topic has a dedupe window, so that forwarded records may have been dropped as
    /// duplicates on arrival.
    pub has_window: bool,
}

impl Received {
    /// Returns the number of records found.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.offsets.iter().map(|(_, offsets)| offsets.start.distance_to(offsets.end)).sum()
    }
}

/// The links that a trace has found for a record, in one [`Direction`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Links {
    /// The record from which the traced record was derived or copied, if one was found.
    pub source: Option<Source>,
    /// The copies that bindings made of the traced record.
    pub copies: Vec<TracedCopy>,
    /// Whether the result may be incomplete, because a link could not be followed.
    pub is_cut: bool,
}

impl Links {
    /// Returns the result of a search that has failed: it has no links, and is flagged as
    /// incomplete.
    #[must_use]
    pub fn cut() -> Self {
        Self { is_cut: true, ..Self::default() }
    }
}

/// A record from which a traced record was derived or copied.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Source {
    /// The description of the source record for clients.
    pub traced: TracedSource,
    /// The source record's topic; `None` if the topic was deleted, or is internal.
    pub topic: Option<TopicName>,
    /// The shard that stores the source record.
    pub shard: ShardId,
    /// The ID of the source record's partition in that shard's log; `None` if the record was found
    /// by another shard.
    pub partition: Option<PartitionId>,
}

/// A request that delivers records from the sender's forwarding queues to the shard of their
/// partitions.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Forward {
    /// The shard that sends the records.
    pub shard: ShardId,
    /// The sender's time when it built this request.
    pub sent_ts: Timestamp,
    /// The sender's ID and the name of each topic in this request. The receiver may have another ID
    /// for the name, if the topic was deleted and created again, and either shard does not know
    /// that yet.
    pub topics: Vec<(TopicId, TopicName)>,
    /// Whether a stream module depends on the order of records across these partitions, so that the
    /// receiver must keep the sender's commits apart and in order.
    pub is_ordered: bool,
    /// For copies that the sender made of records which were themselves forwarded to it, how long
    /// those originals were in transit. Such copies come from a
    /// [relay](logmill_catalog::Catalog::is_relay): a topic whose bindings apply only once a record
    /// has arrived in its shard.
    pub delays: Vec<Delay>,
    /// Consecutive batches of each forwarding queue, with their offsets in that queue, sorted by
    /// commit and then by queue.
    pub batches: Vec<(PartitionId, SentBatch)>,
    /// For each topic, the watermark of the sender's deployments that write to it. The watermarks
    /// hold once all records of this request are appended.
    pub upstream: Vec<(TopicId, Upstream)>,
}

/// A stored batch, encoded for a request or response between shards: the bytes of its envelope (its
/// metadata), followed by the bytes of the batch.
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
    /// Whether this batch exceeds the size limit for batches of several records, and so consists of
    /// one large record.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.1.len() > logmill_model::limits::SHARED_BATCH_BYTES_MAX
    }

    /// Decodes the envelope and the batch, and verifies the batch's checksum.
    ///
    /// # Errors
    /// [`Error::Invalid`] if either is malformed, or the checksum does not match.
    pub fn check(&self) -> Result<(Envelope, RecordBatch), Error> {
        let envelope = Envelope::decode(&self.0)?;
        if envelope.encoded_bytes() != self.0.len() {
            let what = "wrong size".to_owned();
            return Err(logmill_model::Error::Layout { noun: "envelope", what }.into());
        }
        Ok((envelope, envelope.check_batch(self.1.clone())?))
    }
}

/// Batches that were read from one partition for another shard, together with the state of that
/// partition.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TableChunk {
    /// The partition's number.
    pub partition: u32,
    /// The partition's start offset.
    pub start: Offset,
    /// The partition's last stable offset: its end, or the first offset of its oldest open
    /// transaction.
    pub end: Offset,
    /// The open transactions that may keep the partition's stable end from advancing, each as its
    /// producer's ID and its [number](TransactionRef::number) among that producer's transactions.
    pub open: Vec<(u64, u64)>,
    /// The batches from the requested offset on. They stop before `end` if the response has reached
    /// its size limit.
    pub batches: Vec<SentBatch>,
}

/// The event-time watermark of a topic, as determined by the deployments that write to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Upstream {
    /// The lowest output watermark among the topic's writers, and the deployment that has it.
    At(OutputWatermark, DeploymentName),
    /// This deployment writes to the topic but does not track event time, so the topic has no
    /// watermark.
    WithoutEventTime(DeploymentName),
    /// No deployment writes to the topic.
    NoWriter,
}

/// The lowest output watermark among some lanes of stream modules: the event time before which they
/// will write no more records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputWatermark {
    /// The watermark's event time.
    pub at: Timestamp,
    /// When the most recently started of those lanes began. The watermarks on batches from before
    /// this time do not account for that lane.
    pub since: Timestamp,
}

/// A shard's report of how far it has applied the controller shard's catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// The shard that reports.
    pub shard: ShardId,
    /// The last [revision](Definitions::revision) that the shard has applied; `None` if it has
    /// applied none since it was opened.
    pub applied: Option<Offset>,
    /// The error that keeps the shard from applying a later revision, if any.
    pub failure: Option<String>,
}

/// Records of the controller shard's catalog: either recent changes, or a page of a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Definitions {
    /// The revision that these records bring the catalog to: the end offset of the controller
    /// shard's `_catalog`.
    pub revision: Offset,
    /// Whether the records belong to a snapshot of the whole catalog. Otherwise they are the
    /// changes at the last offsets before `revision`.
    pub is_snapshot: bool,
    /// The encoded catalog records, in the order in which to apply them.
    pub records: Vec<Record>,
    /// Whether the snapshot has more pages, which [`PeerRequest::Snapshot`] fetches.
    pub has_more: bool,
}

/// The state that the lanes of a stream module share across shards.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct LaneReport {
    /// Whether each lane is busy or idle, with the lane's number.
    pub activities: Vec<(u32, Activity)>,
    /// The partitioners that the module's input cannot have been written with, judging by the
    /// partitions in which its keys were found. Has one bit for each
    /// [`Partitioner`](logmill_model::Partitioner).
    pub excluded_partitioners: u8,
}

/// Whether a lane of a stream module has received records recently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activity {
    /// The lane has recent records, and has this watermark.
    Busy(Timestamp),
    /// None of the lane's partitions has recent records.
    Idle {
        /// When the last of the lane's partitions became idle.
        since: Timestamp,
        /// The highest watermark among the lane's partitions; `None` if none of them has had a
        /// record.
        highest: Option<Timestamp>,
    },
}

/// Sends this shard's requests to the other shards, and keeps the state that depends on them.
pub struct Peers {
    /// The transport; unset until the broker has [connected](Self::connect) this shard.
    links: OnceLock<Arc<dyn ShardLinks>>,
    /// The backup gate. It is read-locked while the catalog changes, or while records from another
    /// shard are appended. A backup of the cluster write-locks it in all shards, so that no shard's
    /// copy depends on a commit that is missing from another's.
    pub gate: Arc<RwLock<()>>,
    /// The watermarks that other shards have reported for their writers of local topics, by topic
    /// and reporting shard.
    pub upstream: Mutex<HashMap<(TopicId, ShardId), Upstream>>,
    /// Whether this shard's catalog is current enough to run lanes and accept records. See
    /// [`is_current`](Self::is_current).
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

    /// Sets the transport for requests to other shards. Only the first call has an effect.
    pub fn connect(&self, links: Arc<dyn ShardLinks>) {
        self.links.get_or_init(|| links);
    }

    /// Whether this shard's catalog is current enough to use. If not, the controller shard may have
    /// changed definitions that this shard has not applied, so no lane runs, and no topic accepts
    /// records. The controller shard is always current.
    pub fn is_current(&self) -> bool {
        *self.is_current.borrow()
    }

    /// Sets whether this shard [is current](Self::is_current), and returns the previous value.
    pub fn set_current(&self, is_current: bool) -> bool {
        self.is_current.send_replace(is_current)
    }

    /// Checks that this shard's catalog [is current](Self::is_current).
    ///
    /// # Errors
    /// [`Error::NoController`] if it is not.
    pub fn require_current(&self) -> Result<(), Error> {
        if self.is_current() { Ok(()) } else { Err(Error::NoController) }
    }

    /// Waits until this shard's catalog [is current](Self::is_current), which takes a moment after
    /// a start or a failover.
    ///
    /// # Errors
    /// [`Error::NoController`] after 5 seconds.
    pub async fn wait_until_current(&self) -> Result<(), Error> {
        let mut is_current = self.is_current.subscribe();
        match timeout(CURRENT_WAIT, is_current.wait_for(|is_current| *is_current)).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::NoController),
        }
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
