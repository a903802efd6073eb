//! Tests when outcomes are delivered while the log delays durability.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use std::time::Duration;

use logmill_log::MemoryStore;
use logmill_model::{Offset, ProducerStamp, RecordBatch, TopicId};

use super::*;
use crate::database::Database;
use crate::internal::{CatalogRecord, TopicRecord};
use crate::testing::Disk as _;
use crate::{Append, Precondition};

/// A change of the catalog that requires `_catalog` to be empty.
fn first_topic(id: u64) -> Commit {
    let topic = TopicRecord::new(TopicId(id), 1, Timestamp(0));
    let record = CatalogRecord::Topic(format!("t{id}").parse().unwrap(), Some(topic)).encode();
    let partition = PartitionId::CATALOG;
    let end = Offset(0);
    Commit {
        appends: vec![Append::new(partition, RecordBatch::from_records([&record]).unwrap())],
        preconditions: vec![Precondition::EndOffset { partition, end }],
        ..Commit::default()
    }
}

/// Polls a handle.
async fn is_pending(handle: &mut CommitHandle) -> bool {
    tokio::select! {
        biased;
        _ = handle => false,
        () = tokio::task::yield_now() => true,
    }
}

#[tokio::test]
async fn an_ack_and_a_rejection_that_depends_on_it_wait_until_it_is_durable() {
    let storage = MemoryStore::default();
    let opened = storage.open_log().unwrap();
    let started = Database::start(opened.0, opened.1, Clock::machine(), Duration::MAX, None);
    let crate::database::Started { db, .. } = started;

    storage.log.hold();
    let mut accepted = db.sequencer.propose(first_topic(32)).await.unwrap();
    let mut rejected = db.sequencer.propose(first_topic(33)).await.unwrap();
    assert!(!accepted.is_rejected() && rejected.is_rejected());
    let waits = storage.clone();
    tokio::task::spawn_blocking(move || waits.log.wait_for_held()).await.unwrap();
    assert!(is_pending(&mut accepted).await);
    assert!(is_pending(&mut rejected).await);
    assert_eq!(db.log.end_offset(PartitionId::CATALOG), Offset(0));

    storage.log.release();
    let soon = Duration::from_secs(60);
    let accepted = tokio::time::timeout(soon, accepted).await.unwrap();
    assert!(matches!(accepted, Outcome::Committed(_)), "{accepted:?}");
    assert_eq!(db.log.end_offset(PartitionId::CATALOG), Offset(1));
    let end_moved = Rejection::EndMoved { partition: PartitionId::CATALOG, end: Offset(1) };
    let rejected = tokio::time::timeout(soon, rejected).await.unwrap();
    assert_eq!(rejected, Outcome::Rejected(end_moved));
    db.sequencer.close().await.unwrap();
}

#[tokio::test]
async fn a_requested_checkpoint_is_committed_although_no_producer_has_registered() {
    let (log, state) = MemoryStore::default().open_log().unwrap();
    let db = Database::start(log, state, Clock::machine(), Duration::MAX, None).db;

    let outcome = db.sequencer.checkpoint().await.unwrap();
    assert!(matches!(outcome, Outcome::Committed(_)), "{outcome:?}");
    db.sequencer.close().await.unwrap();
}

#[tokio::test]
async fn a_panic_is_returned_only_after_the_commits_in_flight_are_durable() {
    let storage = MemoryStore::default();
    let (log, state) = storage.open_log().unwrap();
    let db = Database::start(log, state, Clock::machine(), Duration::MAX, None).db;

    storage.log.hold();
    let task = async {
        let proposed = db.sequencer.propose(first_topic(32)).await;
        assert!(proposed.is_err(), "scripted");
    };
    let mut caught = std::pin::pin!(db.tasks.catch_panic("lane", None, task));
    tokio::select! {
        biased;
        _ = &mut caught => panic!("the commit is still in flight"),
        () = tokio::task::yield_now() => {}
    }
    assert_eq!(db.tasks.recent_failures().len(), 1);

    storage.log.release();
    assert!(tokio::time::timeout(Duration::from_secs(60), caught).await.unwrap().is_err());
    assert_eq!(db.log.end_offset(PartitionId::CATALOG), Offset(1));
    db.sequencer.close().await.unwrap();
}

/// A producer's first batch. It goes to `_catalog`, because any partition will do.
fn first_batch(producer: ProducerIdentity) -> Commit {
    let mut commit = first_topic(32);
    commit.preconditions.clear();
    commit.appends[0].producer =
        Some(ProducerStamp { id: producer.id, epoch: producer.epoch, first_sequence: 0 });
    commit
}

#[tokio::test]
async fn a_duplicate_gets_the_offset_of_its_original_once_that_is_durable() {
    let storage = MemoryStore::default();
    let opened = storage.open_log().unwrap();
    let started = Database::start(opened.0, opened.1, Clock::machine(), Duration::MAX, None);
    let crate::database::Started { db, .. } = started;
    let (_, producer) = db.sequencer.register(Registrant::New(None)).await.unwrap();
    let producer = producer.unwrap();

    storage.log.hold();
    let mut original = db.sequencer.propose(first_batch(producer)).await.unwrap();
    let mut duplicate = db.sequencer.propose(first_batch(producer)).await.unwrap();
    let waits = storage.clone();
    tokio::task::spawn_blocking(move || waits.log.wait_for_held()).await.unwrap();
    assert!(is_pending(&mut original).await);
    assert!(is_pending(&mut duplicate).await);

    storage.log.release();
    let soon = Duration::from_secs(60);
    let original = tokio::time::timeout(soon, original).await.unwrap();
    let Outcome::Committed(committed) = original else { panic!("{original:?}") };
    let duplicate = tokio::time::timeout(soon, duplicate).await.unwrap();
    let Outcome::Rejected(Rejection::Duplicate(known)) = duplicate else { panic!("{duplicate:?}") };
    assert_eq!((known[0].base_offset, known[0].csn), (committed.base_offsets[0], committed.csn));
    assert_eq!(db.log.end_offset(PartitionId::CATALOG), Offset(1));
    db.sequencer.close().await.unwrap();
}
