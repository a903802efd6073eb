//! Every change of durable state is one [`Commit`] to the sequencer, and has one [`Outcome`].

use bytes::Bytes;
use logmill_model::{
    BatchKeys, CommitClass, Csn, DeploymentId, DeploymentName, DuplicateRecord, Epoch, LaneId,
    Offset, OutputSources, PartitionId, ProducerIdentity, ProducerStamp, RecordBatch,
    SequencedBatch, Timestamp, TopicId, TransactionRole,
};

use crate::internal::CopyRun;

/// Batches to append atomically, and their preconditions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Commit {
    /// Several appends to one partition keep this order.
    pub appends: Vec<Append>,
    /// Checked against everything sequenced before, durable or not.
    pub preconditions: Vec<Precondition>,
    /// Determines whether the commit is accepted when the disk is almost full.
    pub class: CommitClass,
}

impl Commit {
    /// Total size of its batches, which stay in memory until the commit is durable.
    pub fn batch_bytes(&self) -> usize {
        self.appends.iter().map(|append| append.batch.bytes().len()).sum()
    }
}

/// One batch for one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    /// The partition to append to.
    pub partition: PartitionId,
    /// The batch; its first record gets the offset of the partition's end when the commit is
    /// sequenced.
    pub batch: RecordBatch,
    /// The producer's id and sequence, if it has an id.
    pub producer: Option<ProducerStamp>,
    /// How many modules the records have passed through.
    pub hops: u8,
    /// The idempotency keys of its records, if the topic has a dedupe window.
    pub keys: Option<BatchKeys>,
    /// The sources of its records, if they are outputs of a router, or copies of possible duplicates.
    pub sources: Option<OutputSources>,
    /// Whether the commit goes on without it if its topic was deleted since the proposer looked it up. The
    /// result is the same as if the commit had preceded the deletion. Its base offset is then 0.
    pub ends_with_topic: bool,
    /// If set, the append is also omitted if the queue of its topic was deleted in the meantime. The value is the
    /// topic's `queue_deleted_ts` as the proposer has seen it, or zero if it had none.
    pub ends_with_queue: Option<Timestamp>,
    /// What happens if a queue on its topic is full.
    pub on_full_queue: OnFullQueue,
    /// See [`Envelope::awaits_routing`](logmill_model::Envelope::awaits_routing).
    pub awaits_routing: bool,
    /// See [`Envelope::watermark`](logmill_model::Envelope::watermark).
    pub watermark: Option<Timestamp>,
    /// The batch's offset in another shard, if it goes to the copy of a table.
    pub copied_from: Option<Offset>,
    /// Where the batch was committed first, if another shard has forwarded it.
    pub origin: Option<logmill_model::BatchOrigin>,
    /// The producer whose open transaction it is part of.
    pub transaction: Option<(ProducerIdentity, TransactionRole)>,
    /// Set if later entries [write these copies](crate::commit::deferred). The batch then only spans their
    /// offsets, and the commit has their originals for `_copies`.
    pub deferred: Option<Vec<CopyRun>>,
}

/// What happens to an append if a queue on its topic has reached the length at which it rejects records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFullQueue {
    /// The commit is rejected. Until then, any batch is accepted, so the queue may exceed its length by one commit.
    Reject,
    /// The commit goes on without it. It is rejected only if the queue has room for a part of the batch, so that
    /// its proposer can split that.
    Omit,
    /// The sequencer has found this queue full, and omits the append.
    Omitted(DeploymentId),
}

impl Append {
    /// An append without producer, hops or keys.
    pub fn new(partition: PartitionId, batch: RecordBatch) -> Self {
        let producer = None;
        let keys = None;
        let sources = None;
        let copied_from = None;
        Self {
            partition,
            batch,
            producer,
            hops: 0,
            keys,
            sources,
            ends_with_topic: false,
            ends_with_queue: None,
            on_full_queue: OnFullQueue::Reject,
            awaits_routing: false,
            watermark: None,
            copied_from,
            origin: None,
            transaction: None,
            deferred: None,
        }
    }
}

/// A condition that must hold when the commit is sequenced. The partitions of its appends must
/// exist in any case, but see [`Append::ends_with_topic`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Precondition {
    /// The partition ends at this offset.
    EndOffset {
        /// The partition.
        partition: PartitionId,
        /// Its end.
        end: Offset,
    },
    /// A deployment of this name exists. This keeps a message for a queue from following that queue's deletion.
    Deployment(DeploymentName),
    /// The time of the commit is not after this one.
    Deadline(Timestamp),
    /// A record of an internal topic has this revision. This keeps a later commit of its owner from
    /// overtaking an earlier one that was rejected.
    Revision {
        /// The record.
        key: RevisionKey,
        /// Its revision.
        revision: Revision,
    },
}

/// The key of a record that has revisions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RevisionKey {
    /// The internal topic.
    pub topic: TopicId,
    /// The record's key there.
    pub key: Bytes,
}

/// Generation and revision of a record; (0, 0) if it does not exist.
pub type Revision = (u32, u64);

/// Where a commit was appended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// Its commit sequence number.
    pub csn: Csn,
    /// The epoch of the broker that committed it.
    pub epoch: Epoch,
    /// When it was sequenced.
    pub time: Timestamp,
    /// The base offset of each append, in the commit's order.
    pub base_offsets: Vec<Offset>,
    /// The records that were not stored because their idempotency keys exist, each with the index
    /// of its append. An append without any records left has no batch.
    pub duplicates: Vec<(usize, DuplicateRecord)>,
    /// The ascending indices of the appends that were left out, because their [topic](Append::ends_with_topic)
    /// or [queue](Append::ends_with_queue) was deleted, or a queue was full.
    pub omitted: Vec<usize>,
    /// Those that a [full queue](OnFullQueue::Omit) has left out.
    pub overflowed: Vec<Overflowed>,
}

/// An append that was left out because a queue was full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overflowed {
    /// Its index in the commit.
    pub append: usize,
    /// The queue and the partition.
    pub lane: LaneId,
}

/// Why a commit was not sequenced. It had no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// An append is to a partition that does not exist.
    #[error("partition {0} does not exist")]
    NoSuchPartition(PartitionId),
    /// Its [deadline](Precondition::Deadline) has passed.
    #[error("the commit was sequenced after its deadline")]
    Late,
    /// The deployment of a [precondition](Precondition::Deployment) does not exist.
    #[error("deployment {0} does not exist")]
    NoSuchDeployment(DeploymentName),
    /// A forwarding queue for this shard is at its limit.
    #[error(
        "too many records wait to be forwarded to shard {0}; try again later, and see `logmill status` for the cause"
    )]
    Backlog(logmill_model::ShardId),
    /// A partition does not end at the expected offset.
    #[error("partition {partition} ends at {end}, not at the expected offset")]
    EndMoved {
        /// The partition.
        partition: PartitionId,
        /// Its actual end.
        end: Offset,
    },
    /// A record has changed since it was read.
    #[error("a record of {} has changed", .0.topic)]
    StaleRevision(RevisionKey),
    /// The commit exceeds the size limit of an entry.
    #[error("commit has {bytes} bytes, at most {max} are allowed")]
    TooLarge {
        /// Its size as an entry, in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The commit has more appends than allowed.
    #[error("commit has {appends} appends, at most {max} are allowed")]
    TooManyAppends {
        /// Number of appends.
        appends: usize,
        /// The limit.
        max: usize,
    },
    /// The partition is at its topic's `retention_bytes`, and the topic's policy is to reject
    /// records.
    #[error("partition {partition} is full: it has {bytes} bytes, the limit is {max}")]
    Full {
        /// The partition.
        partition: PartitionId,
        /// Its size, including batches in flight.
        bytes: u64,
        /// Its topic's `retention_bytes`.
        max: u64,
    },
    /// A queue that rejects records at its maximum length has no room in this partition.
    #[error("a queue on partition {partition} has reached its maximum length of {max}")]
    QueueFull {
        /// The partition.
        partition: PartitionId,
        /// The queue's maximum length.
        max: u64,
    },
    /// Every append with a producer's stamp is a duplicate. Has their outcomes, in the order of the
    /// appends. Reported once those are durable.
    #[error("the batch was already appended")]
    Duplicate(Vec<SequencedBatch>),
    /// No record of the commit is stored, because all their idempotency keys exist. Reported once
    /// those records are durable.
    #[error("records with these idempotency keys already exist")]
    DuplicateKeys {
        /// The newest commit among those of the existing records.
        csn: Csn,
        /// The time of that commit.
        time: Timestamp,
        /// The end of the partition of each append.
        ends: Vec<Offset>,
        /// The existing records, each with the index of its append.
        duplicates: Vec<(usize, DuplicateRecord)>,
    },
    /// A dedupe window has reached its share of the [budget](crate::budget).
    #[error(
        "the dedupe window has no memory for more idempotency keys; try again when some have expired, or ask an operator to raise key_memory (see `logmill status`)"
    )]
    TooManyKeys,
    /// The append is a duplicate of one so old that its offset is no longer known.
    #[error(
        "batch {sequence} of producer {producer} was already appended to {partition}, but its offsets are no longer known"
    )]
    ExpiredDuplicate {
        /// The producer.
        producer: u64,
        /// The partition.
        partition: PartitionId,
        /// The sequence of its first record.
        sequence: u64,
    },
    /// The append does not follow the producer's last one.
    #[error(
        "batch {sequence} of producer {producer} leaves a gap in {partition}: {}; send the missing batches first",
        last.map_or_else(|| "expected sequence 0".to_owned(), |last| format!("the last sequence is {last}"))
    )]
    SequenceGap {
        /// The producer.
        producer: u64,
        /// The partition.
        partition: PartitionId,
        /// The sequence of its first record.
        sequence: u64,
        /// The last sequence there; None when there is none.
        last: Option<u64>,
    },
    /// The producer's name was registered again: this is an earlier holder of its id.
    #[error(
        "producer {producer} is fenced: it has epoch {current}, this batch has {epoch}; another client registered its name"
    )]
    Fenced {
        /// The producer.
        producer: u64,
        /// The epoch of the append.
        epoch: u32,
        /// The current epoch.
        current: u32,
    },
    /// The producer never registered, or was idle for too long.
    #[error("unknown or expired producer {0}; register again and read back unacknowledged batches")]
    UnknownProducer(u64),
    /// An append cannot be part of its transaction.
    #[error(transparent)]
    Transaction(TransactionError),
    /// The disk is too full for a commit of this class. Checked before everything else.
    #[error("disk full; free space or delete a topic, and writes resume automatically")]
    DiskFull,
    /// A binding on the way of a lane's records cannot copy them now.
    #[error("binding {binding} is {state}")]
    BindingNotReady {
        /// The binding.
        binding: DeploymentName,
        /// Its state.
        state: String,
    },
    /// A destination or its rules cannot accept the records of a lane or a replay now. Has the cause.
    #[error("{0}")]
    Blocked(String),
    /// The bindings of a topic reject an output of a module. Has the reason, such as `unrouted`.
    #[error("the bindings of an output's topic rejected it: {0}")]
    Unroutable(String),
    /// An append has no records, or has an invalid layout for its internal topic.
    #[error("append to {partition} is not valid: {what}")]
    Invalid {
        /// The partition.
        partition: PartitionId,
        /// The validation failure.
        what: String,
    },
}

/// The outcome of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Durable and visible.
    Committed(Committed),
    /// Not sequenced. Reported once everything that the decision is based on is durable.
    Rejected(Rejection),
    /// The broker stopped with the commit in flight: it was applied completely or not at all, and
    /// only reading back shows which.
    Unknown,
}

/// Why a transaction cannot be changed, or cannot have an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    /// The producer has an old epoch.
    #[error(
        "the producer is fenced: another one has registered its transactional ID, or its transaction has timed out"
    )]
    Fenced,
    /// The transactional ID has expired, or belongs to another producer ID.
    #[error(
        "the transactional ID is not registered for this producer; initialize transactions again"
    )]
    UnknownProducer,
    /// The previous transaction is still being completed.
    #[error("the previous transaction is still being completed; try again")]
    Concurrent,
    /// The partition or group is not in an open transaction.
    #[error("the partition or group was not added to an open transaction")]
    NotRegistered,
    /// No transaction is open, and the last one did not end in the requested way.
    #[error("no transaction is open")]
    NotOpen,
    /// The timeout is out of range. Has the value, in milliseconds.
    #[error("the transaction timeout must be between 1 and {max} ms, got {0}", max = logmill_model::limits::TRANSACTION_TIMEOUT_MS_MAX)]
    Timeout(i32),
    /// The records would have to do this.
    #[error(
        "records of a transaction cannot {0}; produce them without a transaction, or pass them on with a module"
    )]
    Unsupported(&'static str),
    /// The transaction has too many partitions or offsets.
    #[error("the transaction has too many partitions or offsets; use at most {max} partitions, and less offset metadata", max = crate::limits::TRANSACTION_PARTITIONS_MAX)]
    TooLarge,
    /// The broker keeps too many of these, with the remedy.
    #[error("the broker has reached its limit of {0}")]
    Full(&'static str),
}

impl From<TransactionError> for crate::Error {
    fn from(error: TransactionError) -> Self {
        Self::Rejected(Rejection::Transaction(error))
    }
}
