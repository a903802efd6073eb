//! The state machines of Kafka transactions, as pure functions of the stored records.
//!
//! The *coordinator* shard has one [`TransactionRecord`] per transactional ID. Each *participant*,
//! a shard with partitions in a transaction, has one [`ParticipantRecord`] per producer. To *fence*
//! a producer is to raise the epoch of its ID, so that its requests fail.
//!
//! The rules follow Kafka's `TransactionCoordinator` before version 2 of its protocol (KIP-98,
//! KIP-360).

use std::collections::BTreeSet;

use logmill_model::limits::KAFKA_EPOCHS;
use logmill_model::{
    ClusterId, PartitionId, ProducerIdentity, Right, Timestamp, TopicName, TransactionalId,
};
use logmill_state::TransactionError;
use logmill_state::database::peers::TransactionRef;
use logmill_state::internal::TransactionResult::Abort;
use logmill_state::internal::TransactionState::{Complete, Empty, Ongoing, Prepare};
use logmill_state::internal::{ParticipantRecord, TransactionRecord, TransactionResult};

/// The highest producer epoch that a client gets. Kafka's epochs have 15 bits, and fencing the
/// client needs one more epoch.
pub(super) const EPOCH_MAX: u32 = KAFKA_EPOCHS + 32_766;

/// Returns the record of a newly registered transactional ID, with the first epoch of the producer
/// ID `producer`.
pub(super) fn new_id(
    producer: u64,
    timeout_ms: u64,
    cluster: ClusterId,
    now: Timestamp,
) -> TransactionRecord {
    TransactionRecord {
        revision: 0,
        producer: ProducerIdentity { id: producer, epoch: KAFKA_EPOCHS },
        previous: None,
        timeout_ms,
        number: 0,
        state: Empty,
        started_ts: now,
        cluster,
        partitions: Default::default(),
        shards: Default::default(),
        groups: Default::default(),
        owner: None,
        is_unrestricted: false,
        last_topics: Default::default(),
    }
}

/// The coordinator's next step in registering a producer under an existing transactional ID.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Registration {
    /// The request is a retry, and the record already has its result.
    Done,
    /// The open transaction must be aborted first.
    Fence,
    /// The producer gets this epoch.
    Epoch(u32),
    /// The epochs are exhausted, so the producer needs a new producer ID.
    NewProducer,
}

/// Decides the next step of registering a producer under the ID that has `record`. A producer that
/// recovers from an error passes its `own` identity, and is rejected if it has been fenced since.
pub(super) fn register(
    record: &TransactionRecord,
    own: Option<ProducerIdentity>,
) -> Result<Registration, TransactionError> {
    let is_repeated = own.is_some() && own == record.previous;
    if own.is_some_and(|own| own != record.producer) && !is_repeated {
        return Err(TransactionError::Fenced);
    }
    match record.state {
        Prepare(_) => Err(TransactionError::Concurrent),
        Ongoing => Ok(Registration::Fence),
        Empty if is_repeated => Ok(Registration::Done),
        _ if record.producer.epoch >= EPOCH_MAX => Ok(Registration::NewProducer),
        Empty | Complete(_) => Ok(Registration::Epoch(record.producer.epoch + 1)),
    }
}

/// Checks that `producer` is the current producer of a transactional ID, with the current epoch.
pub(super) fn check_holder(
    record: &TransactionRecord,
    producer: ProducerIdentity,
) -> Result<(), TransactionError> {
    if record.producer.id != producer.id {
        return Err(TransactionError::UnknownProducer);
    }
    if record.producer.epoch != producer.epoch {
        return Err(TransactionError::Fenced);
    }
    Ok(())
}

/// Begins a transaction in `record`, unless one is open. Fails while the result of the previous one
/// is still being sent to participants.
pub(super) fn begin(
    record: &mut TransactionRecord,
    cluster: ClusterId,
    now: Timestamp,
) -> Result<(), TransactionError> {
    match record.state {
        Ongoing => {}
        Prepare(_) => return Err(TransactionError::Concurrent),
        Empty | Complete(_) => {
            record.state = Ongoing;
            record.number += 1;
            record.started_ts = now;
            record.cluster = cluster;
            record.previous = None;
            let outputs = record.partitions.keys().cloned().collect();
            keep_topics(record, Right::Produce, outputs);
            record.partitions.clear();
        }
    }
    Ok(())
}

/// Commits or aborts the open transaction in `record`. It is complete at once unless other shards
/// participate. Repeating a decision changes nothing; any other call without an open transaction
/// fails.
pub(super) fn decide(
    record: &mut TransactionRecord,
    result: TransactionResult,
) -> Result<(), TransactionError> {
    match record.state {
        Ongoing => {
            record.state =
                if record.shards.is_empty() { Complete(result) } else { Prepare(result) };
            let sources = record.sources().cloned().collect();
            keep_topics(record, Right::Consume, sources);
            record.groups.clear();
            Ok(())
        }
        Prepare(decided) | Complete(decided) if decided == result => Ok(()),
        Empty | Prepare(_) | Complete(_) => Err(TransactionError::NotOpen),
    }
}

/// Remembers that using the ID still requires `right` on `topics`, after they are removed from its
/// transaction. An empty set keeps the topics of an earlier transaction.
fn keep_topics(record: &mut TransactionRecord, right: Right, topics: BTreeSet<TopicName>) {
    if !topics.is_empty() {
        record.last_topics.insert(right, topics);
    }
}

/// Aborts the open transaction and fences its producer. Only `successor` may still register with
/// its old identity.
pub(super) fn fence(
    record: &mut TransactionRecord,
    successor: Option<ProducerIdentity>,
) -> Result<(), TransactionError> {
    record.producer.epoch += 1;
    record.previous = successor;
    decide(record, Abort)
}

/// Returns whether a transaction is open and must be aborted: it has timed out, or was restored
/// from a backup into another `cluster`. The shards of a backup are copied at different times, so
/// some of its records may be missing.
pub(super) fn is_expired(record: &TransactionRecord, cluster: ClusterId, now: Timestamp) -> bool {
    record.state == Ongoing
        && (record.started_ts.ms_until(now) > record.timeout_ms || record.cluster != cluster)
}

/// Returns the reference by which other shards identify the current or last transaction of `id`.
pub(super) fn reference(id: &TransactionalId, record: &TransactionRecord) -> TransactionRef {
    TransactionRef { id: id.clone(), producer: record.producer, number: record.number }
}

/// Returns a participant's record after `partitions` have joined a transaction. `before` is its
/// current record for the producer. Fails if the transaction has already ended, or an earlier one
/// is still open.
pub(super) fn join(
    before: Option<&ParticipantRecord>,
    transaction: &TransactionRef,
    partitions: BTreeSet<PartitionId>,
    now: Timestamp,
) -> Result<ParticipantRecord, TransactionError> {
    match before {
        Some(before) if before.number == transaction.number && before.result.is_none() => {
            Ok(ParticipantRecord { partitions: &before.partitions | &partitions, ..before.clone() })
        }
        // The request was overtaken by the end of its transaction.
        Some(before) if before.number >= transaction.number => Err(TransactionError::NotRegistered),
        Some(before) if before.result.is_none() => Err(TransactionError::Concurrent),
        _ => Ok(ParticipantRecord { partitions, ..participant(transaction, None, now) }),
    }
}

/// Returns a participant's record after a transaction has ended with `result`, or `None` if its
/// current record `before` already reflects that.
pub(super) fn leave(
    before: Option<&ParticipantRecord>,
    transaction: &TransactionRef,
    result: TransactionResult,
    now: Timestamp,
) -> Option<ParticipantRecord> {
    match before {
        Some(before) if before.number > transaction.number => None,
        Some(before) if before.number == transaction.number && before.result.is_some() => None,
        // Only lost records can leave an earlier transaction open, and its result is unknown.
        Some(before) if before.number < transaction.number && before.result.is_none() => {
            Some(participant(transaction, Some(Abort), now))
        }
        _ => Some(participant(transaction, Some(result), now)),
    }
}

/// Returns a participant's record for a transaction, without partitions. `result` is `None` while
/// the transaction is open.
fn participant(
    transaction: &TransactionRef,
    result: Option<TransactionResult>,
    now: Timestamp,
) -> ParticipantRecord {
    ParticipantRecord {
        revision: 0,
        id: transaction.id.clone(),
        epoch: transaction.producer.epoch,
        number: transaction.number,
        result,
        started_ts: now,
        partitions: BTreeSet::new(),
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{ShardId, TopicId};
    use logmill_state::internal::TransactionResult::Commit;

    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 16]);
    const NOW: Timestamp = Timestamp(1000);

    fn open() -> TransactionRecord {
        let mut record = new_id(7, 100, CLUSTER, NOW);
        begin(&mut record, CLUSTER, NOW).unwrap();
        record
    }

    #[test]
    fn a_decision_can_be_repeated_but_not_changed() {
        let mut record = open();
        record.shards.insert(ShardId(1));
        for _ in 0..2 {
            decide(&mut record, Commit).unwrap();
            assert_eq!(record.state, Prepare(Commit));
        }
        assert_eq!(decide(&mut record, Abort), Err(TransactionError::NotOpen));
        assert_eq!(begin(&mut record, CLUSTER, NOW), Err(TransactionError::Concurrent));
        assert_eq!(register(&record, None), Err(TransactionError::Concurrent));
    }

    #[test]
    fn a_fenced_producer_cannot_take_its_id_back() {
        let mut record = open();
        let old = record.producer;
        assert_eq!(register(&record, None), Ok(Registration::Fence));
        fence(&mut record, None).unwrap();
        assert_eq!(record.state, Complete(Abort));
        assert_eq!(check_holder(&record, old), Err(TransactionError::Fenced));
        assert_eq!(register(&record, Some(old)), Err(TransactionError::Fenced));
        assert_eq!(register(&record, None), Ok(Registration::Epoch(old.epoch + 2)));
        record.producer.epoch = EPOCH_MAX;
        assert_eq!(register(&record, None), Ok(Registration::NewProducer));
    }

    #[test]
    fn a_transaction_expires_after_its_timeout_or_in_another_cluster() {
        let record = open();
        assert!(!is_expired(&record, CLUSTER, NOW.plus_ms(100)));
        assert!(is_expired(&record, CLUSTER, NOW.plus_ms(101)));
        assert!(is_expired(&record, ClusterId([2; 16]), NOW));
    }

    #[test]
    fn delayed_requests_do_not_reopen_a_transaction_or_end_the_next() {
        let first = reference(&"t".parse().unwrap(), &open());
        let second = TransactionRef { number: 2, ..first.clone() };
        let partitions = || BTreeSet::from([PartitionId::new(TopicId(32), 0)]);
        let ended = leave(None, &first, Abort, NOW).unwrap();
        assert_eq!(
            join(Some(&ended), &first, partitions(), NOW),
            Err(TransactionError::NotRegistered)
        );
        let next = join(Some(&ended), &second, partitions(), NOW).unwrap();
        assert_eq!(leave(Some(&next), &first, Abort, NOW), None);
        assert_eq!(leave(Some(&next), &second, Commit, NOW).unwrap().result, Some(Commit));
    }
}
