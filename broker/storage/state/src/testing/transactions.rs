//! Commits for tests of transactions. All partitions belong to one topic.

use logmill_model::limits::KAFKA_EPOCHS;
use logmill_model::{
    AbortedRange, PartitionId, ProducerIdentity, Record, RecordBatch, Timestamp, TopicId,
    TopicPolicy, TransactionRole,
};

use crate::internal::{
    CatalogRecord, ParticipantRecord, TopicRecord, TransactionResult, TransactionsRecord,
};
use crate::{Append, Commit};

pub(crate) fn partition(index: u32) -> PartitionId {
    PartitionId::new(TopicId(32), index)
}

pub(crate) fn producer(id: u64) -> ProducerIdentity {
    ProducerIdentity { id, epoch: KAFKA_EPOCHS }
}

fn append(partition: PartitionId, record: &Record) -> Commit {
    let batch = RecordBatch::from_records([record]).unwrap();
    Commit { appends: vec![Append::new(partition, batch)], ..Commit::default() }
}

/// Creates the topic with this number of partitions, or deletes it.
pub(crate) fn set_topic(partitions: Option<u32>) -> Commit {
    set_topic_with(partitions, TopicPolicy::default())
}

pub(crate) fn set_topic_with(partitions: Option<u32>, policy: TopicPolicy) -> Commit {
    let topic = partitions.map(|partitions| TopicRecord {
        policy,
        ..TopicRecord::new(partition(0).topic, partitions, Timestamp::ZERO)
    });
    append(PartitionId::CATALOG, &CatalogRecord::Topic("t".parse().unwrap(), topic).encode())
}

fn participate(
    producer: ProducerIdentity,
    result: Option<TransactionResult>,
    count: u32,
) -> Commit {
    let participant = ParticipantRecord {
        revision: 1,
        id: "id".parse().unwrap(),
        epoch: producer.epoch,
        number: 1,
        result,
        started_ts: Timestamp::ZERO,
        partitions: (0..count).map(partition).collect(),
    };
    let record = TransactionsRecord::Participant(producer.id, Some(participant));
    append(PartitionId::TRANSACTIONS, &record.encode())
}

/// Begins a transaction with the first `partitions` of the topic.
pub(crate) fn begin(producer: ProducerIdentity, partitions: u32) -> Commit {
    participate(producer, None, partitions)
}

pub(crate) fn end(producer: ProducerIdentity, result: TransactionResult) -> Commit {
    participate(producer, Some(result), 0)
}

pub(crate) fn remove_range(range: AbortedRange) -> Commit {
    append(PartitionId::TRANSACTIONS, &TransactionsRecord::Aborted(range, None).encode())
}

/// One record outside of a transaction.
pub(crate) fn plain(index: u32) -> Commit {
    append(partition(index), &Record::default())
}

/// One record of a transaction, without a sequence.
pub(crate) fn with_role(producer: ProducerIdentity, role: TransactionRole, index: u32) -> Commit {
    let mut commit = plain(index);
    commit.appends[0].transaction = Some((producer, role));
    commit
}

pub(crate) fn transactional(producer: ProducerIdentity, index: u32) -> Commit {
    with_role(producer, TransactionRole::Records, index)
}
