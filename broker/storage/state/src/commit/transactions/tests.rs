//! Tests the checks of transactional appends, and the ranges and markers that the sequencer adds.

use logmill_model::limits::APPENDS_MAX;
use logmill_model::{Offset, Timestamp};

use super::*;
use crate::testing::transactions::{
    begin, end, partition, plain, producer, set_topic, transactional, with_role,
};

const NOW: Timestamp = Timestamp(1_000);

/// The partition, offset, number of records and role of a batch.
type Batch = (u32, u64, u32, Option<TransactionRole>);

fn after(commits: impl IntoIterator<Item = Commit>) -> CommitValidator {
    let mut validator = CommitValidator::default();
    for commit in commits {
        validator.propose(commit, NOW).unwrap();
    }
    validator
}

/// Returns the commit's batches in the topic, and the changes of ranges that its entry stores.
fn accept(
    validator: &mut CommitValidator,
    commit: Commit,
) -> (Vec<Batch>, Vec<TransactionsRecord>) {
    let mut batches = Vec::new();
    let mut ranges = Vec::new();
    for stored in validator.propose(commit, NOW).unwrap().entry.appends {
        let envelope = stored.envelope;
        if stored.partition == PartitionId::TRANSACTIONS {
            for record in stored.batch.plain().iter().flatten() {
                ranges.push(TransactionsRecord::decode(record.key, record.value).unwrap());
            }
        } else {
            let index = stored.partition.index;
            batches.push((index, envelope.base_offset.0, envelope.records, envelope.transaction));
        }
    }
    ranges.retain(|record| !matches!(record, TransactionsRecord::Participant(..)));
    (batches, ranges)
}

fn assert_rejected(validator: &mut CommitValidator, commit: Commit, error: TransactionError) {
    assert_eq!(validator.propose(commit, NOW).unwrap_err(), Rejection::Transaction(error));
}

fn open(index: u32, first: Option<u64>) -> TransactionsRecord {
    TransactionsRecord::Open(7, partition(index), first.map(Offset))
}

/// One commit with a transactional record for each of these partitions.
fn to_each(indexes: impl Iterator<Item = u32>) -> Commit {
    let appends = indexes.flat_map(|index| transactional(producer(7), index).appends).collect();
    Commit { appends, ..Commit::default() }
}

#[test]
fn only_the_first_append_to_a_partition_opens_a_range() {
    let mut validator = after([set_topic(Some(2)), plain(0), begin(producer(7), 2)]);
    let role = Some(TransactionRole::Records);
    let first = accept(&mut validator, to_each([0, 0].into_iter()));
    assert_eq!(first, (vec![(0, 1, 1, role), (0, 2, 1, role)], vec![open(0, Some(1))]));
    let second = accept(&mut validator, to_each(0..2));
    assert_eq!(second, (vec![(0, 3, 1, role), (1, 0, 1, role)], vec![open(1, Some(0))]));
}

#[test]
fn the_end_adds_a_marker_to_each_partition_with_records() {
    let own = producer(7);
    let range = AbortedRange { partition: partition(1), producer: 7, first: Offset(1) };
    let aborted = TransactionsRecord::Aborted(range, Some(Offset(3)));
    for (result, role, ranges) in [
        (TransactionResult::Commit, TransactionRole::Commit, vec![open(1, None)]),
        (TransactionResult::Abort, TransactionRole::Abort, vec![open(1, None), aborted]),
    ] {
        let mut validator = after([set_topic(Some(2)), begin(own, 2), begin(producer(8), 2)]);
        for commit in [plain(1), transactional(own, 1), transactional(producer(8), 1)] {
            accept(&mut validator, commit);
        }
        assert_eq!(accept(&mut validator, end(own, result)), (vec![(1, 3, 0, Some(role))], ranges));
        assert_eq!(accept(&mut validator, end(own, result)), (vec![], vec![]), "a repeated end");
        assert_eq!(accept(&mut validator, plain(1)).0, [(1, 4, 1, None)]);
        assert_eq!(validator.participants.ranges(8).count(), 1);
    }
}

#[test]
fn records_need_an_open_transaction_with_their_partition_and_copies_need_only_the_transaction() {
    let own = producer(7);
    let copy = || with_role(own, TransactionRole::Copies, 1);
    let mut validator = after([set_topic(Some(2))]);
    assert_rejected(&mut validator, transactional(own, 0), TransactionError::NotRegistered);
    accept(&mut validator, begin(own, 1));
    assert_rejected(&mut validator, to_each(0..2), TransactionError::NotRegistered);
    assert!(validator.participants.open.is_empty());
    assert_eq!(accept(&mut validator, copy()).1, [open(1, Some(0))]);
    accept(&mut validator, transactional(own, 0));
    assert_eq!(accept(&mut validator, end(own, TransactionResult::Commit)).0.len(), 2);
    for late in [transactional(own, 0), copy()] {
        assert_rejected(&mut validator, late, TransactionError::NotRegistered);
    }
}

#[test]
fn an_earlier_epoch_is_fenced() {
    let old = producer(7);
    let new = ProducerIdentity { epoch: old.epoch + 1, ..old };
    let mut validator = after([set_topic(Some(1)), begin(old, 1), transactional(old, 0)]);
    assert_rejected(&mut validator, transactional(new, 0), TransactionError::NotRegistered);
    for commit in [end(new, TransactionResult::Abort), begin(new, 1)] {
        accept(&mut validator, commit);
        assert_rejected(&mut validator, transactional(old, 0), TransactionError::Fenced);
    }
    assert_eq!(accept(&mut validator, transactional(new, 0)).1, [open(0, Some(2))]);
}

#[test]
fn a_range_in_a_deleted_topic_ends_without_a_marker() {
    let own = producer(7);
    for result in [TransactionResult::Commit, TransactionResult::Abort] {
        let mut validator =
            after([set_topic(Some(1)), begin(own, 1), transactional(own, 0), set_topic(None)]);
        let rejected = validator.propose(transactional(own, 0), NOW).unwrap_err();
        assert_eq!(rejected, Rejection::NoSuchPartition(partition(0)));
        assert_eq!(accept(&mut validator, end(own, result)), (vec![], vec![open(0, None)]));
    }
}

#[test]
fn the_added_append_counts_toward_the_limit_of_a_commit() {
    let mut validator = after([set_topic(Some(1)), begin(producer(7), 1)]);
    let full = || to_each(std::iter::repeat_n(0, APPENDS_MAX));
    let expected = Rejection::TooManyAppends { appends: APPENDS_MAX + 1, max: APPENDS_MAX };
    assert_eq!(validator.propose(full(), NOW).unwrap_err(), expected);
    assert_eq!(accept(&mut validator, to_each(0..1)).1, [open(0, Some(0))]);
    assert_eq!(accept(&mut validator, full()).0.len(), APPENDS_MAX);
}

#[test]
fn the_markers_of_the_largest_transaction_fit_in_one_commit() {
    let max = u32::try_from(TRANSACTION_PARTITIONS_MAX).unwrap();
    let own = producer(7);
    let mut validator = after([set_topic(Some(max + 1)), begin(own, max + 1)]);
    assert_rejected(&mut validator, to_each(0..=max), TransactionError::TooLarge);
    accept(&mut validator, to_each(0..max));
    assert_rejected(&mut validator, transactional(own, max), TransactionError::TooLarge);
    accept(&mut validator, transactional(own, 0));
    let (markers, _) = accept(&mut validator, end(own, TransactionResult::Abort));
    assert_eq!(markers.len(), TRANSACTION_PARTITIONS_MAX);
}
