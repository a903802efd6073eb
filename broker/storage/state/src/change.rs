//! The types that describe a change of durable state: a [`Commit`], and its [`Outcome`].
//!
//! A *proposer* passes a commit to the sequencer, which either rejects it or *sequences* it: gives
//! it a commit sequence number (CSN), a time and offsets. The commit is then *in flight* until it
//! is durable.
//!
//! If the copies that bindings make do not fit their commit, they are *deferred*: that commit
//! assigns their offsets, and later commits write them.

use bytes::Bytes;
use logmill_model::{
    BatchKeys, CommitClass, Csn, DeploymentId, DeploymentName, DuplicateRecord, Epoch, LaneId,
    Offset, OutputSources, PartitionId, ProducerIdentity, ProducerStamp, RecordBatch,
    SequencedBatch, Timestamp, TopicId, TransactionRole,
};

use crate::internal::CopyRun;

/// A set of batches that are appended atomically, if all preconditions hold.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Commit {
    /// The batches to append. Several appends to one partition keep this order.
    pub appends: Vec<Append>,
    /// The conditions for the commit. They are checked against all earlier commits, durable or not.
    pub preconditions: Vec<Precondition>,
    /// Determines whether the commit is accepted when the disk is almost full.
    pub class: CommitClass,
}

impl Commit {
    /// Returns the total size of the commit's batches, in bytes. They stay in memory until the
    /// commit is durable.
    pub fn batch_bytes(&self) -> usize {
        self.appends.iter().map(|append| append.batch.bytes().len()).sum()
    }
}

/// One batch of a [`Commit`], with the partition to append it to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    /// The partition to append to.
    pub partition: PartitionId,
    /// The records to append. The first gets the partition's end offset at the time when the commit
    /// is sequenced.
    pub batch: RecordBatch,
    /// The ID, epoch and first sequence number of the batch's producer, if that is an idempotent
    /// producer.
    pub producer: Option<ProducerStamp>,
    /// How many hops the records have taken, through modules, bindings or dead-lettering.
    pub hops: u8,
    /// The idempotency keys of the batch's records, if they are explicit or the topic has a dedupe
    /// window.
    pub keys: Option<BatchKeys>,
    /// For a batch of a router's outputs or a binding's copies, the records in earlier appends of
    /// the commit that they were made from. It is set if those records may turn out to be
    /// duplicates, in which case the outputs or copies are not stored either.
    pub sources: Option<OutputSources>,
    /// If true, and the topic was deleted since the proposer looked it up, this append is omitted
    /// instead of failing the commit. The result is the same as if the commit had preceded the
    /// deletion. The append's base offset is then reported as 0.
    pub ends_with_topic: bool,
    /// If set, this append is omitted if the queue on its topic was deleted since the proposer
    /// looked it up. The value is the topic's `queue_deleted_ts` as the proposer has seen it, or
    /// zero if it had none.
    pub ends_with_queue: Option<Timestamp>,
    /// Determines what happens to this append if a queue on its topic is at its maximum length.
    pub on_full_queue: OnFullQueue,
    /// Whether the batch goes to a forwarding queue, and the shard that receives it must still
    /// apply the topic's bindings.
    pub awaits_routing: bool,
    /// The lowest output watermark, before this commit, of the stream modules that write to the
    /// topic; `None` if the batch has none. It is stored as
    /// [`Envelope::watermark`](logmill_model::Envelope::watermark).
    pub watermark: Option<Timestamp>,
    /// The base offset that the batch must get, instead of the partition's end. It is set for the
    /// local copy of a table, which keeps the offsets of another shard, and for deferred copies,
    /// whose offsets were assigned earlier.
    pub copied_from: Option<Offset>,
    /// The shard and commit in which the batch was first written, if another shard has forwarded
    /// it.
    pub origin: Option<logmill_model::BatchOrigin>,
    /// If the batch belongs to a Kafka transaction: that transaction's producer, and the batch's
    /// role in it.
    pub transaction: Option<(ProducerIdentity, TransactionRole)>,
    /// If set, the append consists of these deferred copies, which [later commits
    /// write](crate::commit::deferred). The append's `batch` then only spans their offsets, and
    /// another append of the commit stores their originals in `_copies`.
    pub deferred: Option<Vec<CopyRun>>,
    /// The dead letters in the batch that bindings have made of records of the same commit. The
    /// sequencer writes the offsets of those records into them.
    pub unlocated: Vec<UnlocatedLetter>,
}

/// Links a dead letter to its record, which is in an earlier append of the same commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnlocatedLetter {
    /// The index of the dead letter in its batch.
    pub letter: u32,
    /// By how many appends the record precedes the dead letter. Unlike an index, this stays valid
    /// when commits are joined.
    pub appends_before: usize,
    /// The index of the record in its batch.
    pub record: u32,
}

/// Determines what happens to an append if a queue on its topic has reached the length at which it
/// rejects records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFullQueue {
    /// The whole commit is rejected. While the queue has any room, a batch of any size is accepted,
    /// so the queue may exceed its maximum length by one commit.
    Reject,
    /// The append is omitted, and the rest of the commit is stored. If the queue has room for only
    /// a part of the batch, the commit is rejected, so that its proposer can split the batch.
    Omit,
    /// Set by the sequencer in place of [`Omit`](Self::Omit) when it finds this queue full, and so
    /// omits the append.
    Omitted(DeploymentId),
}

impl Append {
    /// Creates a plain append: without a producer, idempotency keys or a transaction.
    pub fn new(partition: PartitionId, batch: RecordBatch) -> Self {
        Self {
            partition,
            batch,
            producer: None,
            hops: 0,
            keys: None,
            sources: None,
            ends_with_topic: false,
            ends_with_queue: None,
            on_full_queue: OnFullQueue::Reject,
            awaits_routing: false,
            watermark: None,
            copied_from: None,
            origin: None,
            transaction: None,
            deferred: None,
            unlocated: Vec::new(),
        }
    }
}

/// A condition that must hold when a commit is sequenced, or else the commit is rejected. The
/// partitions of the commit's appends must exist in any case, but see [`Append::ends_with_topic`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Precondition {
    /// Requires that a partition still ends at an offset, so that nothing was appended since the
    /// proposer read it.
    EndOffset {
        partition: PartitionId,
        /// The expected end offset.
        end: Offset,
    },
    /// Requires that a deployment of this name exists. This keeps a message for a queue from being
    /// appended after that queue's deletion.
    Deployment(DeploymentName),
    /// Requires that the commit is sequenced no later than this time.
    Deadline(Timestamp),
    /// Requires that a record of an internal topic, such as a lane's cursor, still has a revision.
    /// If a writer pipelines its commits and one is rejected, this makes the later ones fail too.
    Revision {
        /// The record to check.
        key: RevisionKey,
        /// The expected revision.
        revision: Revision,
    },
}

/// Identifies a record of an internal topic whose [`Revision`] a commit can depend on, such as the
/// cursor of a lane.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RevisionKey {
    /// The internal topic that has the record.
    pub topic: TopicId,
    /// The record's key in that topic.
    pub key: Bytes,
}

/// The version of an internal record, as a pair of its generation and its revision number. The
/// generation of a cursor grows when an operator moves it, and the revision number of any record
/// with each commit that changes it. The pair is `(0, 0)` if the record does not exist.
pub type Revision = (u32, u64);

/// The result of a commit that is durable: its position in the log, and the records that were not
/// stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// The commit sequence number, which orders all commits of the shard.
    pub csn: Csn,
    /// The epoch of the shard when it made the commit. The epoch grows with each start or change of
    /// owner.
    pub epoch: Epoch,
    /// When the commit was sequenced. This is the append time of its records.
    pub time: Timestamp,
    /// The base offset of each append, in the commit's order.
    pub base_offsets: Vec<Offset>,
    /// The records that were not stored because their idempotency keys exist, each with the index
    /// of its append. If an append has no other records, no batch is stored for it.
    pub duplicates: Vec<(usize, DuplicateRecord)>,
    /// The ascending indices of the appends that were omitted, because their
    /// [topic](Append::ends_with_topic) or [queue](Append::ends_with_queue) was deleted, or a queue
    /// was full.
    pub omitted: Vec<usize>,
    /// The appends that were omitted because a [queue was full](OnFullQueue::Omit). Their indices
    /// are also listed in `omitted`.
    pub overflowed: Vec<Overflowed>,
}

/// An append that was omitted from its commit because a queue was full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overflowed {
    /// The index of the append in its commit.
    pub append: usize,
    /// The full queue, and the partition of the append.
    pub lane: LaneId,
}

/// The reason why a commit was not sequenced. A rejected commit has no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The commit refers to a partition that does not exist.
    #[error("partition {0} does not exist")]
    NoSuchPartition(PartitionId),
    /// The commit's [deadline](Precondition::Deadline) has passed.
    #[error("the commit was sequenced after its deadline")]
    Late,
    /// The deployment of a [precondition](Precondition::Deployment) does not exist.
    #[error("deployment {0} does not exist")]
    NoSuchDeployment(DeploymentName),
    /// The forwarding queue that buffers records for the given shard has reached its limit of
    /// records or bytes.
    #[error(
        "too many records wait to be forwarded to shard {0}; try again later, and see `logmill status` for the cause"
    )]
    Backlog(logmill_model::ShardId),
    /// A partition does not end at the expected offset.
    #[error("partition {partition} ends at {end}, not at the expected offset")]
    EndMoved {
        partition: PartitionId,
        /// The partition's actual end offset.
        end: Offset,
    },
    /// An internal record no longer has the revision that a [precondition](Precondition::Revision)
    /// requires.
    #[error("a record of {} has changed", .0.topic)]
    StaleRevision(RevisionKey),
    /// The commit exceeds the size limit of a log entry.
    #[error("commit has {bytes} bytes, at most {max} are allowed")]
    TooLarge {
        /// The commit's size as a log entry, in bytes.
        bytes: usize,
        /// The maximum size of a log entry, in bytes.
        max: usize,
    },
    /// The commit has more appends than allowed.
    #[error("commit has {appends} appends, at most {max} are allowed")]
    TooManyAppends {
        /// The number of appends in the commit.
        appends: usize,
        /// The maximum number of appends in a commit.
        max: usize,
    },
    /// The partition is at its topic's `retention_bytes`, and the topic's policy is to reject
    /// records.
    #[error("partition {partition} is full: it has {bytes} bytes, the limit is {max}")]
    Full {
        partition: PartitionId,
        /// The partition's size in bytes, including batches in flight.
        bytes: u64,
        /// The topic's `retention_bytes`: the size limit of each partition.
        max: u64,
    },
    /// A queue that rejects records at its maximum length has no room in this partition.
    #[error("a queue on partition {partition} has reached its maximum length of {max}")]
    QueueFull {
        partition: PartitionId,
        /// The queue's maximum length, in records per partition.
        max: u64,
    },
    /// An idempotent producer has resent batches that were all appended before. Has the original
    /// offsets of each, in the order of the appends. It is reported once those batches are durable.
    #[error("the batch was already appended")]
    Duplicate(Vec<SequencedBatch>),
    /// No record of the commit is stored, because all their idempotency keys exist. It is reported
    /// once the existing records are durable.
    #[error("records with these idempotency keys already exist")]
    DuplicateKeys {
        /// The CSN of the newest commit so far. No existing record is in a later one.
        csn: Csn,
        /// The time at which the keys were checked, which no existing record's append time exceeds.
        time: Timestamp,
        /// The end offset of the partition of each append, in the commit's order.
        ends: Vec<Offset>,
        /// The duplicates, each with the index of its append and the position of the existing
        /// record.
        duplicates: Vec<(usize, DuplicateRecord)>,
    },
    /// A topic has no room for the commit's new idempotency keys, because it has used up its
    /// share of the [memory budget](crate::budget).
    #[error(
        "the topic has no memory for more idempotency keys; try again when some have expired, or ask an operator to raise key_memory or to set a short dedupe-window (see `logmill status`)"
    )]
    TooManyKeys,
    /// An idempotent producer has resent a batch that was appended so long ago that its offsets are
    /// no longer known.
    #[error(
        "batch {sequence} of producer {producer} was already appended to {partition}, but its offsets are no longer known"
    )]
    ExpiredDuplicate {
        /// The producer's ID.
        producer: u64,
        partition: PartitionId,
        /// The sequence number of the batch's first record.
        sequence: u64,
    },
    /// The sequence numbers of a batch do not follow those of its producer's last batch in the
    /// partition.
    #[error(
        "batch {sequence} of producer {producer} leaves a gap in {partition}: {}; send the missing batches first",
        last.map_or_else(|| "expected sequence 0".to_owned(), |last| format!("the last sequence is {last}"))
    )]
    SequenceGap {
        /// The producer's ID.
        producer: u64,
        partition: PartitionId,
        /// The sequence number of the batch's first record.
        sequence: u64,
        /// The producer's last sequence number in the partition; `None` if the batch had to start
        /// at 0.
        last: Option<u64>,
    },
    /// The batch has an outdated epoch: another client has since registered the producer's name,
    /// and taken over its ID.
    #[error(
        "producer {producer} is fenced: it has epoch {current}, this batch has {epoch}; another client registered its name"
    )]
    Fenced {
        /// The producer's ID.
        producer: u64,
        /// The producer epoch of the rejected batch.
        epoch: u32,
        /// The producer's current epoch.
        current: u32,
    },
    /// The producer with this ID never registered, or has expired because it was idle for too long.
    #[error("unknown or expired producer {0}; register again and read back unacknowledged batches")]
    UnknownProducer(u64),
    /// An append cannot be part of its Kafka transaction, or a transaction cannot be changed.
    #[error(transparent)]
    Transaction(TransactionError),
    /// The disk is too full for a commit of this class. This is checked before the commit's
    /// preconditions. A resent batch that is already stored gets [`Duplicate`](Self::Duplicate)
    /// instead.
    #[error("disk full; free space or delete a topic, and writes resume automatically")]
    DiskFull,
    /// A binding that would have to copy a lane's output records cannot do so now, for example
    /// because it is paused.
    #[error("binding {binding} is {state}")]
    BindingNotReady {
        /// The name of the binding.
        binding: DeploymentName,
        /// The binding's state, as text for the error message.
        state: String,
    },
    /// A destination topic, or one of its routers or bindings, cannot accept the records of a lane
    /// or a replay now. Has the cause, as text.
    #[error("{0}")]
    Blocked(String),
    /// The bindings of a topic reject an output of a module. Has the reason, such as `unrouted`.
    #[error("the bindings of an output's topic rejected it: {0}")]
    Unroutable(String),
    /// An append is not valid for its partition, for example because it has a malformed record for
    /// an internal topic.
    #[error("append to {partition} is not valid: {what}")]
    Invalid {
        partition: PartitionId,
        /// The description of the problem.
        what: String,
    },
}

/// The outcome of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The commit is durable, and visible to readers.
    Committed(Committed),
    /// The commit was not sequenced, and had no effect. This is reported once all commits that the
    /// decision is based on are durable.
    Rejected(Rejection),
    /// The broker stopped with the commit in flight. The commit was applied either completely or
    /// not at all, and only reading the log again shows which.
    Unknown,
}

/// The reason why a Kafka transaction cannot be changed, or cannot include an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    /// The producer's epoch is outdated: another producer has registered its transactional ID, or
    /// its transaction has timed out.
    #[error(
        "the producer is fenced: another one has registered its transactional ID, or its transaction has timed out"
    )]
    Fenced,
    /// The transactional ID has expired, or belongs to another producer ID.
    #[error(
        "the transactional ID is not registered for this producer; initialize transactions again"
    )]
    UnknownProducer,
    /// The producer's previous transaction is still being completed. The request can be retried.
    #[error("the previous transaction is still being completed; try again")]
    Concurrent,
    /// The partition or consumer group was not added to an open transaction of the producer.
    #[error("the partition or group was not added to an open transaction")]
    NotRegistered,
    /// No transaction is open, and the last one did not end in the requested way.
    #[error("no transaction is open")]
    NotOpen,
    /// The requested transaction timeout is out of range. Has the requested value, in milliseconds.
    #[error("the transaction timeout must be between 1 and {max} ms, got {0}", max = logmill_model::limits::TRANSACTION_TIMEOUT_MS_MAX)]
    Timeout(i32),
    /// The transaction's records would need a feature that transactions do not support. Has the
    /// words that complete "records of a transaction cannot", such as "be delayed".
    #[error(
        "records of a transaction cannot {0}; produce them without a transaction, or pass them on with a module"
    )]
    Unsupported(&'static str),
    /// The transaction has too many partitions or offsets.
    #[error("the transaction has too many partitions or offsets; use at most {max} partitions, and less offset metadata", max = crate::limits::TRANSACTION_PARTITIONS_MAX)]
    TooLarge,
    /// The broker has reached a limit, such as that of transactional IDs. Has the name of the limit
    /// and the remedy, as text for the error message.
    #[error("the broker has reached its limit of {0}")]
    Full(&'static str),
}

impl From<TransactionError> for crate::Error {
    fn from(error: TransactionError) -> Self {
        Self::Rejected(Rejection::Transaction(error))
    }
}
