//! Tests the recovery of transactions, from the log and from a snapshot.

use std::time::Duration;

use logmill_log::LogHost as _;
use logmill_log::storage::Storage as _;
use logmill_model::{ProducerIdentity, ProducerStamp, TransactionRole};

use super::snapshots::{append, save_snapshot, save_views};
use super::*;
use crate::clock::Clock;
use crate::commit::Registrant;
use crate::database::Database;
use crate::internal::TransactionResult;
use crate::testing::transactions::{
    begin, end, partition, plain, producer, set_topic, transactional, with_role,
};
use crate::views::Views;

const NOW: Timestamp = Timestamp(2_000);
const SNAPSHOT: &str = "views/state";

/// In partition 0, producer 7 has aborted, 8 has committed, and 9 has an open transaction from offset 4.
fn history() -> Vec<Commit> {
    let mut commits = vec![set_topic(Some(2)), plain(1)];
    for (id, result) in
        [(7, Some(TransactionResult::Abort)), (8, Some(TransactionResult::Commit)), (9, None)]
    {
        commits.extend([begin(producer(id), 1), transactional(producer(id), 0)]);
        commits.extend(result.map(|result| end(producer(id), result)));
    }
    commits
}

/// The view and the decisions of the validator as text, and how many bytes the start read.
fn recovered(storage: &FaultyStorage) -> (String, u64) {
    let (_opened, mut state) = storage.open_log().unwrap();
    let view = state.views.transactions.snapshot();
    assert_eq!(view.index.first_open(partition(0)), Some(Offset(4)));
    let aborted: Vec<_> = view.index.aborted().collect();
    assert_eq!((aborted.len(), aborted[0].0.producer, aborted[0].1), (1, 7, Offset(1)));
    let decisions = decisions(&mut state.validator);
    (format!("{:?} {aborted:?} {decisions}", view.participants), state.read_bytes)
}

fn decisions(validator: &mut CommitValidator) -> String {
    let probes = [
        transactional(producer(8), 0),
        transactional(producer(9), 0),
        end(producer(9), TransactionResult::Abort),
    ];
    format!("{:?}", probes.map(|probe| validator.propose(probe, NOW)))
}

#[test]
fn the_log_and_a_snapshot_give_the_same_transactions() {
    let (storage, mut original) = sequenced(history());
    let (from_log, _) = recovered(&storage);
    assert!(from_log.ends_with(&decisions(&mut original)), "{from_log}");
    save_snapshot(&storage);
    assert_eq!(recovered(&storage), (from_log, 0));

    let later = producer(10);
    append(
        &storage,
        [begin(later, 2), transactional(later, 1), end(later, TransactionResult::Commit)],
    );
    let (from_both, _) = recovered(&storage);
    storage.remove(SNAPSHOT).unwrap();
    assert_eq!(recovered(&storage).0, from_both);
}

/// Aborts the open transaction, and writes a snapshot when the views have only that commit's first append.
fn save_snapshot_during_abort(storage: &FaultyStorage) {
    let (opened, mut state) = storage.open_log().unwrap();
    let abort = state.validator.propose(end(producer(9), TransactionResult::Abort), NOW).unwrap();
    let (done, durable) = std::sync::mpsc::sync_channel(1);
    let mut journal = opened.writer;
    journal.append(abort.entry, Box::new(move |_| done.send(()).unwrap())).unwrap();
    durable.recv().unwrap();
    let mut internal = abort.internal;
    assert_eq!(internal.len(), 2);
    internal.truncate(1);
    let views = Views::new(opened.log, state.views, NOW);
    views.apply(internal, &[], NOW);
    save_views(storage, &views, opened.recovered.cluster);
    journal.close().unwrap();
}

#[test]
fn a_snapshot_between_the_appends_of_a_commit_hides_none_of_them() {
    let storage = log_of(history());
    let (_, all_bytes) = recovered(&storage);
    save_snapshot_during_abort(&storage);
    let (_opened, state) = storage.open_log().unwrap();
    assert!(state.read_bytes < all_bytes, "the snapshot was not used");
    let view = state.views.transactions.snapshot();
    assert_eq!((view.index.first_open(partition(0)), view.index.aborted_count()), (None, 2));
}

#[test]
fn a_snapshot_without_transactions_is_completed_from_the_log() {
    let storage = log_of(history());
    let (expected, all_bytes) = recovered(&storage);
    save_snapshot(&storage);
    let mut earlier = Snapshot::decode(storage.contents(SNAPSHOT).unwrap().into()).unwrap();
    earlier.partitions.retain(|part| part.partition != PartitionId::TRANSACTIONS);
    storage.set_contents(SNAPSHOT, &earlier.encode());
    let (found, read_bytes) = recovered(&storage);
    assert_eq!(found, expected);
    assert!(read_bytes < all_bytes, "the snapshot was not used");
}

fn register(storage: &FaultyStorage) -> ProducerIdentity {
    let (opened, mut state) = storage.open_log().unwrap();
    let (registered, identity) = state.validator.register(Registrant::New(None), NOW).unwrap();
    let mut journal = opened.writer;
    journal.append(registered.entry, Box::new(|_| {})).unwrap();
    journal.close().unwrap();
    producer(identity.id)
}

fn stamped(own: ProducerIdentity, index: u32, first_sequence: u64) -> Commit {
    let mut commit = transactional(own, index);
    commit.appends[0].producer =
        Some(ProducerStamp { id: own.id, epoch: own.epoch, first_sequence });
    commit
}

/// Their envelopes have the producer with sequence 0. A marker that fences it has the next epoch.
#[test]
fn markers_and_copies_are_not_recovered_as_batches_of_their_producer() {
    for (added_epochs, next_sequence) in [(0, 1), (1, 0)] {
        let storage = log_of([set_topic(Some(2))]);
        let old = register(&storage);
        let new = ProducerIdentity { epoch: old.epoch + added_epochs, ..old };
        let copy = with_role(old, TransactionRole::Copies, 1);
        let abort = end(new, TransactionResult::Abort);
        append(&storage, [begin(old, 1), stamped(old, 0, 0), copy, abort, begin(new, 2)]);
        let (_opened, mut state) = storage.open_log().unwrap();
        let repeated = state.validator.propose(stamped(old, 0, 0), NOW);
        assert!(matches!(repeated, Err(crate::Rejection::Duplicate(_))), "{repeated:?}");
        for commit in [stamped(new, 0, next_sequence), stamped(new, 1, 0)] {
            state.validator.propose(commit, NOW).unwrap();
        }
    }
}

#[tokio::test]
async fn a_loss_of_transaction_state_fails_reads_of_transactional_batches_and_holds_compaction() {
    let storage = log_of(history());
    let path = storage.paths().into_iter().find(|path| path.ends_with(".journal")).unwrap();
    let mut bytes = storage.contents(&path).unwrap();
    let at = bytes.windows(13).position(|window| window == b"participant/8").unwrap();
    bytes[at] ^= 1;
    storage.set_contents(&path, &bytes);
    let (log, state) = storage.open_log().unwrap();
    let db = Database::start(log, state, Clock::machine(), Duration::MAX, None).db;
    let read = db.reader.read(partition(0), Offset(0), 1).await;
    assert!(matches!(read, Err(Error::Quarantined(_))), "{read:?}");
    assert_eq!(db.reader.read(partition(1), Offset(0), 1).await.unwrap().len(), 1);
    assert_eq!(db.compaction_rules().transactions_csn, Csn::ZERO);
}
