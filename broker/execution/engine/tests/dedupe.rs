//! Tests that a topic stores one record of each idempotency key within its dedupe window.

use std::time::Duration;

use logmill_engine::clock::Clock;
use logmill_engine::{
    Ack, Budgets, CatalogError, Engine, Error, Options, Produce, StateError, Subscribe,
};
use logmill_log::faulty::FaultyStorage;
use logmill_model::{
    Compression, DeploymentPatch, DuplicateRecord, Header, Offset, OutputGrant, ProducerIdentity,
    ProducerStamp, Record, RecordBatch, RecordConditions, StartPosition, TopicName, TopicPolicy,
};
use logmill_state::Rejection;
use logmill_state::testing::MockClock;
use logmill_wire::{DeployRequest, ProblemKind};
use tempfile::TempDir;

use crate::harness::changes::Changes;
use crate::harness::{options, topic};

const WINDOW_MS: u64 = 60_000;

async fn open(storage: &FaultyStorage, modules: &TempDir, mock_clock: &MockClock) -> Engine {
    open_with(storage, modules, mock_clock, Budgets::default()).await
}

async fn open_with(
    storage: &FaultyStorage,
    modules: &TempDir,
    mock_clock: &MockClock,
    budgets: Budgets,
) -> Engine {
    let clock = Clock::new(Box::new(mock_clock.clone()));
    let retention_interval = Duration::from_secs(3600);
    let options =
        Options { clock, retention_interval, budgets, ..options(storage, modules.path()) };
    Engine::open(options).await.unwrap()
}

async fn create(engine: &Engine) {
    let policy = TopicPolicy { dedupe_window_ms: Some(WINDOW_MS), ..TopicPolicy::default() };
    engine.topics().create(&topic(), 2, policy).await.unwrap();
}

fn record(key: &str) -> Record {
    let headers = match key {
        "" => Vec::new(),
        key => vec![Header::new("idempotency-key", key.to_owned())],
    };
    Record { value: Some(format!("of {key}").into()), headers, ..Record::default() }
}

/// A batch with a record for each of these keys. An empty key stands for a record without one.
fn batch(keys: &[&str]) -> RecordBatch {
    RecordBatch::from_records(&keys.iter().map(|key| record(key)).collect::<Vec<_>>()).unwrap()
}

async fn send(engine: &Engine, partition: u32, keys: &[&str]) -> Ack {
    let batch = batch(keys).compress(Compression::Zstd);
    engine.topics().produce(&topic(), partition, batch).await.unwrap().await.unwrap()
}

fn duplicate(index: u32, partition: u32, offset: u64) -> DuplicateRecord {
    DuplicateRecord { index, partition, offset: Offset(offset) }
}

pub(crate) async fn values(engine: &Engine, topic: &TopicName, partition: u32) -> Vec<String> {
    let wanted = Subscribe {
        topic: topic.clone(),
        partition,
        from: StartPosition::Earliest,
        filter: None,
        corrected: None,
    };
    let mut subscription = engine.topics().subscribe(wanted).await.unwrap();
    let end = engine.topics().describe(topic).unwrap().partitions[partition as usize].end;
    let mut values = Vec::new();
    let mut next = Offset(0);
    while next < end {
        for stored in subscription.next(1 << 20).await.unwrap().batches {
            let records = stored.batch.decompressed().unwrap();
            for (delta, record) in records.to_records() {
                let at = RecordBatch::offset_at(stored.envelope.base_offset, delta);
                assert_eq!(at.0, values.len() as u64, "offsets are dense");
                values.push(String::from_utf8(record.value.unwrap().to_vec()).unwrap());
            }
            next = stored.envelope.end_offset();
        }
    }
    values
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_stored_once_per_window_in_all_partitions_and_across_power_cuts() {
    let storage = FaultyStorage::new();
    let modules = tempfile::tempdir().unwrap();
    let mock_clock = MockClock::new();
    let mut engine = open(&storage, &modules, &mock_clock).await;
    create(&engine).await;
    let first = send(&engine, 0, &["a", "", "b"]).await;
    assert_eq!((first.base_offset, first.duplicates), (Offset(0), vec![]));
    mock_clock.advance(WINDOW_MS / 2);
    for round in 0..2 {
        // Another partition, a key that is in the batch twice, and a record without a key.
        let ack = send(&engine, 1, &["b", "c", "", "c", "a"]).await;
        let expected = match round {
            0 => vec![duplicate(0, 0, 2), duplicate(3, 1, 0), duplicate(4, 0, 0)],
            _ => {
                vec![duplicate(0, 0, 2), duplicate(1, 1, 0), duplicate(3, 1, 0), duplicate(4, 0, 0)]
            }
        };
        assert_eq!((ack.base_offset, ack.duplicates), (Offset(round * 2), expected));
        let all = send(&engine, 0, &["a", "b"]).await;
        assert_eq!(all.duplicates, [duplicate(0, 0, 0), duplicate(1, 0, 2)]);
        drop(engine);
        storage.power_cut(round);
        engine = open(&storage, &modules, &mock_clock).await;
    }
    assert_eq!(values(&engine, &topic(), 0).await, ["of a", "of ", "of b"]);
    assert_eq!(values(&engine, &topic(), 1).await, ["of c", "of ", "of "]);
    // The window is exact to the millisecond, by entry time.
    mock_clock.advance(WINDOW_MS / 2 - 1);
    assert_eq!(send(&engine, 0, &["a"]).await.duplicates, [duplicate(0, 0, 0)]);
    mock_clock.advance(1);
    let again = send(&engine, 0, &["a", "c"]).await;
    assert_eq!((again.base_offset, again.duplicates), (Offset(3), vec![duplicate(1, 1, 0)]));
    mock_clock.advance(WINDOW_MS - 1);
    drop(engine);
    storage.power_cut(7);
    let engine = open(&storage, &modules, &mock_clock).await;
    assert_eq!(send(&engine, 1, &["a"]).await.duplicates, [duplicate(0, 0, 3)]);
    mock_clock.advance(1);
    assert_eq!(send(&engine, 1, &["a"]).await.duplicates, []);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resent_batch_reports_the_same_duplicates_also_after_a_power_cut() {
    let storage = FaultyStorage::new();
    let modules = tempfile::tempdir().unwrap();
    let mock_clock = MockClock::new();
    let mut engine = open(&storage, &modules, &mock_clock).await;
    create(&engine).await;
    let producer = engine.topics().register_producer(None).await.unwrap();
    send(&engine, 1, &["x"]).await;
    let stamped = |identity: ProducerIdentity, first_sequence, keys: &[&str]| {
        let producer =
            Some(ProducerStamp { id: identity.id, epoch: identity.epoch, first_sequence });
        Produce { producer, ..Produce::new(0, batch(keys)) }
    };
    let own = (3..103).map(|index| duplicate(index, 0, 3));
    let many = [duplicate(1, 1, 0)].into_iter().chain(own).chain([duplicate(104, 0, 2)]);
    let sent = [
        (0, vec!["a", "x", "b"], 0, vec![duplicate(1, 1, 0)]),
        (3, vec!["a", "b"], 2, vec![duplicate(0, 0, 0), duplicate(1, 0, 1)]),
        (5, vec!["c"], 2, vec![]),
        // More duplicates than are kept with a batch: of other batches, and of its own records.
        (6, [["d", "x", ""].as_slice(), &["d"; 100], &["e", "c"]].concat(), 3, many.collect()),
    ];
    for round in 0..3 {
        for (first, keys, base, duplicates) in &sent {
            let produced = stamped(producer, *first, keys);
            let acks = engine.topics().produce_all(&topic(), vec![produced]).await.unwrap().await;
            let ack = acks.unwrap().remove(0);
            assert_eq!((ack.is_duplicate, ack.base_offset), (round > 0, Offset(*base)));
            assert_eq!(&ack.duplicates, duplicates);
        }
        assert_eq!(
            values(&engine, &topic(), 0).await,
            ["of a", "of b", "of c", "of d", "of ", "of e"]
        );
        drop(engine);
        storage.power_cut(round);
        engine = open(&storage, &modules, &mock_clock).await;
    }
    engine.shutdown().await.unwrap();
}

/// Copies from two batches share one batch, which keeps only the copies of stored records.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_duplicates_are_left_out() {
    let storage = FaultyStorage::new();
    let modules = tempfile::tempdir().unwrap();
    let mock_clock = MockClock::new();
    let engine = open(&storage, &modules, &mock_clock).await;
    create(&engine).await;
    let copies: TopicName = "copies".parse().unwrap();
    engine.topics().create(&copies, 1, TopicPolicy::default()).await.unwrap();
    let patch = DeploymentPatch {
        on: Some(vec![topic()]),
        out: Some(vec![OutputGrant { alias: None, topic: copies.clone() }]),
        ..DeploymentPatch::default()
    };
    let binding = DeployRequest::binding("b".parse().unwrap(), RecordConditions::default(), patch);
    engine.deploy(binding).await.unwrap();
    for (first, second, stored, copied) in [
        (&["a", "b", "a"][..], &["b", "c"][..], 3, "of a of b of c"),
        (&["c", "d"], &["a", "", "d", "e"], 6, "of a of b of c of d of  of e"),
        (&["a"], &["b", "c"], 6, "of a of b of c of d of  of e"),
    ] {
        let sent = vec![Produce::new(0, batch(first)), Produce::new(1, batch(second))];
        engine.topics().produce_all(&topic(), sent).await.unwrap().await.unwrap();
        assert_eq!(
            values(&engine, &topic(), 0).await.len() + values(&engine, &topic(), 1).await.len(),
            stored
        );
        assert_eq!(values(&engine, &copies, 0).await.join(" "), copied);
    }
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_with_an_empty_key_is_rejected_with_the_index_of_the_record() {
    let storage = FaultyStorage::new();
    let modules = tempfile::tempdir().unwrap();
    let mock_clock = MockClock::new();
    let engine = open(&storage, &modules, &mock_clock).await;
    create(&engine).await;
    let with_key = |key: &str| Record {
        headers: vec![Header::new("idempotency-key", key.to_owned())],
        ..Record::default()
    };
    for compression in [Compression::None, Compression::Zstd] {
        let records = [record("a"), with_key(" "), with_key(""), with_key("")];
        let batch = RecordBatch::from_records(&records).unwrap().compress(compression);
        let sent = vec![Produce::new(1, batch), Produce::new(0, self::batch(&["b"]))];
        let rejected = engine.topics().produce_all(&topic(), sent).await.err();
        let is_named = |error: &Error| {
            matches!(
                error,
                Error::State(StateError::Invalid(logmill_model::Error::EmptyIdempotencyKey {
                    index: 2
                }))
            )
        };
        assert!(rejected.as_ref().is_some_and(is_named), "{rejected:?}");
    }
    assert!(
        values(&engine, &topic(), 0).await.is_empty()
            && values(&engine, &topic(), 1).await.is_empty()
    );
    assert_eq!(send(&engine, 0, &["a", "b"]).await.duplicates, []);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_without_a_dedupe_window_stores_duplicates_whose_keys_are_not_explicit() {
    let storage = FaultyStorage::new();
    let modules = tempfile::tempdir().unwrap();
    let mock_clock = MockClock::new();
    let engine = open(&storage, &modules, &mock_clock).await;
    engine.topics().create(&topic(), 2, TopicPolicy::default()).await.unwrap();
    for _ in 0..2 {
        assert_eq!(send(&engine, 0, &["a", "a"]).await.duplicates, []);
    }
    assert_eq!(values(&engine, &topic(), 0).await.len(), 4);
    let compact =
        TopicPolicy { dedupe_window_ms: Some(5), compact: true, ..TopicPolicy::default() };
    let rejected = engine.topics().create(&"u".parse().unwrap(), 1, compact).await;
    assert!(matches!(rejected, Err(Error::Catalog(CatalogError::Invalid(_)))), "{rejected:?}");
    engine.shutdown().await.unwrap();
}

/// Sends records with explicit keys, and returns how many of them were duplicates.
async fn send_explicit(engine: &Engine, keys: &[impl AsRef<str>]) -> Result<usize, Error> {
    let batch = batch(&Vec::from_iter(keys.iter().map(AsRef::as_ref)));
    let sent = vec![Produce { has_explicit_keys: true, ..Produce::new(0, batch) }];
    Ok(engine.topics().produce_all(&topic(), sent).await?.await?[0].duplicates.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explicit_keys_last_a_day_across_power_cuts_whether_or_not_a_page_was_due() {
    const DAY_MS: u64 = 24 * 3_600_000;
    for count in [3, 20_000] {
        let storage = FaultyStorage::new();
        let modules = tempfile::tempdir().unwrap();
        let mock_clock = MockClock::new();
        let mut engine = open(&storage, &modules, &mock_clock).await;
        engine.topics().create(&topic(), 1, TopicPolicy::default()).await.unwrap();
        let keys = Vec::from_iter((0..count).map(|number| format!("key-{number}")));
        for part in keys.chunks(1000) {
            assert_eq!(send_explicit(&engine, part).await.unwrap(), 0);
        }
        // Other writes neither are duplicates nor take a key.
        assert_eq!(send(&engine, 0, &["key-0", "other"]).await.duplicates, []);
        engine.topics().delete_records(&topic(), 0, None).await.unwrap();
        mock_clock.advance(DAY_MS - 1);
        for round in 0..2 {
            drop(engine);
            storage.power_cut(round);
            engine = open(&storage, &modules, &mock_clock).await;
            for part in keys.chunks(1000) {
                assert_eq!(send_explicit(&engine, part).await.unwrap(), part.len());
            }
        }
        assert_eq!(send_explicit(&engine, &["other"]).await.unwrap(), 0);
        mock_clock.advance(1);
        assert_eq!(send_explicit(&engine, &["key-0", "other"]).await.unwrap(), 1);
        engine.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_budget_rejects_new_explicit_keys_and_forgets_none() {
    let storage = FaultyStorage::new();
    let modules = tempfile::tempdir().unwrap();
    let mock_clock = MockClock::new();
    let engine = open_with(&storage, &modules, &mock_clock, Budgets::new(|_| 35_000)).await;
    engine.topics().create(&topic(), 1, TopicPolicy::default()).await.unwrap();
    let keys = Vec::from_iter((0..1010).map(|number| format!("key-{number}")));
    let (stored, beyond) = keys.split_at(990);
    assert_eq!(send_explicit(&engine, stored).await.unwrap(), 0);
    let rejected = send_explicit(&engine, beyond).await;
    assert!(matches!(rejected, Err(Error::State(StateError::Rejected(Rejection::TooManyKeys)))));
    assert_eq!(send_explicit(&engine, stored).await.unwrap(), 990);
    assert_eq!(send_explicit(&engine, &[""]).await.unwrap(), 0, "it has no key");
    assert_eq!(values(&engine, &topic(), 0).await.len(), 991);
    engine.shutdown().await.unwrap();
}

/// Sends the keys with these numbers, and returns how many of them were duplicates.
async fn send_numbers(
    engine: &Engine,
    topic: &TopicName,
    numbers: std::ops::Range<u32>,
) -> Result<usize, Error> {
    let keys: Vec<String> = numbers.map(|number| format!("key-{number}")).collect();
    let batch = batch(&Vec::from_iter(keys.iter().map(String::as_str)));
    Ok(engine.topics().produce(topic, 0, batch).await?.await?.duplicates.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_window_rejects_only_its_own_new_keys_and_a_smaller_budget_forgets_none() {
    let storage = FaultyStorage::new();
    let modules = tempfile::tempdir().unwrap();
    let mock_clock = MockClock::new();
    let engine = open_with(&storage, &modules, &mock_clock, Budgets::new(|_| 35_000)).await;
    create(&engine).await;
    let other: TopicName = "other".parse().unwrap();
    let policy = TopicPolicy { dedupe_window_ms: Some(WINDOW_MS), ..TopicPolicy::default() };
    engine.topics().create(&other, 1, policy).await.unwrap();
    let is_full =
        |result| matches!(result, Err(Error::State(StateError::Rejected(Rejection::TooManyKeys))));

    send_numbers(&engine, &topic(), 0..700).await.unwrap();
    assert_eq!(engine.status().await.problems(), []);
    send_numbers(&engine, &topic(), 700..990).await.unwrap();
    let problems = engine.status().await.problems();
    assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.kind)), [ProblemKind::Memory]);
    for part in [&format!("topic {}", topic()), "99%", "--key-memory"] {
        assert!(problems[0].text.contains(part), "{problems:?}");
    }
    assert!(is_full(send_numbers(&engine, &topic(), 990..1010).await));
    assert_eq!(send_numbers(&engine, &other, 0..100).await.unwrap(), 0);
    drop(engine);

    storage.power_cut(1);
    let engine = open_with(&storage, &modules, &mock_clock, Budgets::new(|_| 2000)).await;
    assert_eq!(send_numbers(&engine, &topic(), 0..990).await.unwrap(), 990);
    assert!(is_full(send_numbers(&engine, &topic(), 990..991).await));
    assert!(send(&engine, 0, &[""]).await.duplicates.is_empty(), "it has no key");
    mock_clock.advance(WINDOW_MS);
    // Each window frees its expired keys when it gets new ones, or at the next retention pass.
    drop(send_numbers(&engine, &other, 0..1).await);
    assert_eq!(send_numbers(&engine, &topic(), 980..1000).await.unwrap(), 0);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_outlive_their_records_whether_or_not_a_page_was_due() {
    for count in [3, 20_000] {
        let storage = FaultyStorage::new();
        let modules = tempfile::tempdir().unwrap();
        let mock_clock = MockClock::new();
        let engine = open(&storage, &modules, &mock_clock).await;
        create(&engine).await;
        for first in (0..count).step_by(1000) {
            send_numbers(&engine, &topic(), first..count.min(first + 1000)).await.unwrap();
        }
        mock_clock.advance(2000);
        engine.topics().delete_records(&topic(), 0, None).await.unwrap();
        send_numbers(&engine, &topic(), count..count + 5).await.unwrap();
        drop(engine);
        storage.power_cut(count.into());
        let engine = open(&storage, &modules, &mock_clock).await;
        for first in (0..count + 5).step_by(1000) {
            let numbers = first..(count + 5).min(first + 1000);
            assert_eq!(
                send_numbers(&engine, &topic(), numbers.clone()).await.unwrap(),
                numbers.len()
            );
        }
        assert_eq!(send(&engine, 0, &["key-2"]).await.duplicates, [duplicate(0, 0, 2)]);
        mock_clock.advance(WINDOW_MS - 2000);
        assert_eq!(send_numbers(&engine, &topic(), count - 3..count + 5).await.unwrap(), 5);
        engine.shutdown().await.unwrap();
    }
}
