//! Tests topics that route their records without storing them.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use std::time::Duration;

use logmill_engine::clock::Clock;
use logmill_engine::{
    Ack, CatalogError, Engine, Error, Isolation, Options, Principal, Produce, ProduceRequest,
    QueueDeclaration, RuntimeError, ScanQuota, TransactionResult,
};
use logmill_log::faulty::FaultyStorage;
use logmill_model::{
    DeploymentPatch, FanOutSubscriber, FanOutSubscription, Header, Offset, OutputGrant,
    ProducerIdentity, ProducerStamp, Record, RecordBatch, RecordConditions, TopicName, TopicPolicy,
    TransactionalId, Unrouted,
};
use logmill_state::testing::MockClock;
use logmill_wire::{DeployRequest, TopicPartition};
use tokio::time::timeout;

use crate::harness::changes::Changes;
use crate::harness::{options, topic};

fn name(text: &str) -> TopicName {
    text.parse().unwrap()
}

fn route_only() -> TopicPolicy {
    TopicPolicy { route_only: true, ..TopicPolicy::default() }
}

/// Opens an engine with the route-only topic `t` and the ordinary topic `copies`.
async fn open(options: Options) -> Engine {
    let engine = Engine::open(Options { create_topics: true, ..options }).await.unwrap();
    engine.topics().create(&topic(), 1, route_only()).await.unwrap();
    engine.topics().create(&name("copies"), 1, TopicPolicy::default()).await.unwrap();
    engine
}

fn reading(source: &str) -> DeploymentPatch {
    DeploymentPatch { on: Some(vec![name(source)]), ..DeploymentPatch::default() }
}

async fn deploy(engine: &Engine, request: DeployRequest) -> Result<(), Error> {
    engine.deploy(request).await.map(drop)
}

async fn bind(engine: &Engine, on: &str, pattern: &str, to: &str, unrouted: Option<Unrouted>) {
    let out = Some(vec![OutputGrant { alias: None, topic: name(to) }]);
    let unrouted = Some(unrouted.unwrap_or_default());
    let patch = DeploymentPatch { out, unrouted, ..reading(on) };
    let pattern = Some(pattern.to_owned());
    let conditions = RecordConditions { pattern, ..RecordConditions::default() };
    let request = DeployRequest::binding(format!("{on}-{to}").parse().unwrap(), conditions, patch);
    deploy(engine, request).await.unwrap();
}

/// Creates a topic that exists for the queue of its name, and that queue.
async fn create_queue_topic(engine: &Engine, topic: &str, policy: TopicPolicy) {
    let request = DeployRequest::queue(topic.parse().unwrap(), None, DeploymentPatch::default());
    deploy(engine, DeployRequest { queue_topic: Some(policy.into()), ..request }).await.unwrap();
}

/// Subscribes a queue to the SNS topic `first`.
async fn subscribe(engine: &Engine, queue: &str) {
    let subscriber = FanOutSubscriber::parse("sns sqs raw arn:aws:sns:r:1:first:id").unwrap();
    let binding = subscriber.binding();
    let subscription =
        FanOutSubscription::new(subscriber, String::new(), vec![queue.parse().unwrap()]);
    let patch = DeploymentPatch {
        out: Some(vec![queue.parse().unwrap()]),
        subscription: Some(subscription.into()),
        ..reading("topic..first")
    };
    deploy(engine, DeployRequest::binding(binding, RecordConditions::default(), patch))
        .await
        .unwrap();
}

async fn delete_queue(engine: &Engine, queue: &str) {
    engine.delete(&queue.parse().unwrap()).await.unwrap();
}

/// A batch whose records have these keys, also as idempotency keys.
fn batch(keys: &[&str]) -> Produce {
    let record = |key: &&str| Record {
        key: Some((*key).to_owned().into()),
        headers: vec![Header::new("idempotency-key", (*key).to_owned())],
        ..Record::default()
    };
    let records: Vec<Record> = keys.iter().map(record).collect();
    Produce::new(0, RecordBatch::from_records(&records).unwrap())
}

fn stamped(identity: ProducerIdentity, keys: &[&str]) -> Produce {
    let stamp = ProducerStamp { id: identity.id, epoch: identity.epoch, first_sequence: 0 };
    Produce { producer: Some(stamp), ..batch(keys) }
}

async fn send(engine: &Engine, to: &str, produce: Produce) -> Result<Ack, Error> {
    send_request(engine, to, vec![produce].into()).await
}

async fn send_request(engine: &Engine, to: &str, request: ProduceRequest) -> Result<Ack, Error> {
    Ok(engine.topics().produce_all(&name(to), request).await?.await?.remove(0))
}

/// The keys of a topic's committed records, separated by spaces.
async fn keys(engine: &Engine, topic: &str) -> String {
    let topics = engine.topics();
    let topic = name(topic);
    let mut next = Offset(0);
    let mut keys = Vec::new();
    loop {
        let read = topics.read_partition(&topic, 0, next, 1 << 20, Isolation::Committed);
        let chunk = Box::pin(read).await.unwrap();
        let Some(last) = chunk.batches.last() else { return keys.join(" ") };
        next = last.envelope.end_offset();
        for stored in &chunk.batches {
            let records = stored.batch.decompressed().unwrap();
            for (_, record) in records.to_records() {
                keys.push(String::from_utf8(record.key.unwrap().to_vec()).unwrap());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_passes_more_route_only_topics_than_it_has_hops() {
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&FaultyStorage::new(), modules.path())).await;
    let mut last = "t".to_owned();
    for level in 0..28 {
        let next = format!("level{level}");
        engine.topics().create(&name(&next), 1, route_only()).await.unwrap();
        bind(&engine, &last, "#", &next, None).await;
        last = next;
    }
    bind(&engine, &last, "#", "copies", None).await;
    assert!(send(&engine, "t", batch(&["a"])).await.unwrap().unrouted.is_empty());
    assert_eq!(keys(&engine, "copies").await, "a");
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_have_the_order_of_the_list_that_was_split_into_batches() {
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&FaultyStorage::new(), modules.path())).await;
    let wide = name("wide");
    engine.topics().create(&wide, 2, route_only()).await.unwrap();
    bind(&engine, "wide", "k.*", "copies", None).await;
    let batches = vec![
        Produce { indexes: vec![1, 2, 4], ..batch(&["k.1", "x", "k.4"]) },
        Produce { partition: 1, indexes: vec![0, 3], ..batch(&["k.0", "k.3"]) },
    ];
    let acks = engine.topics().produce_all(&wide, batches).await.unwrap().await.unwrap();
    assert_eq!(keys(&engine, "copies").await, "k.0 k.1 k.3 k.4");
    assert_eq!(acks[0].unrouted, [1]);
    assert!(acks[1].unrouted.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_direct_batch_skips_later_bindings_unless_its_topic_is_route_only() {
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&FaultyStorage::new(), modules.path())).await;
    engine.topics().create(&name("stored"), 1, TopicPolicy::default()).await.unwrap();
    for (source, only_stores) in [("stored", true), ("t", false)] {
        assert_eq!(engine.topics().only_stores(&name(source)), only_stores, "{source}");
        bind(&engine, source, "#", "copies", None).await;
        assert!(!engine.topics().only_stores(&name(source)), "{source}");
        let direct = ProduceRequest { is_direct: true, ..vec![batch(&[source])].into() };
        assert!(
            send_request(&engine, source, direct).await.unwrap().unrouted.is_empty(),
            "{source}"
        );
    }
    assert_eq!(keys(&engine, "stored").await, "stored");
    assert_eq!(keys(&engine, "copies").await, "t");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_copies_are_stored_and_the_ack_lists_records_without_any() {
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&FaultyStorage::new(), modules.path())).await;
    assert_eq!(send(&engine, "t", batch(&["a", "b"])).await.unwrap().unrouted, [0, 1]);

    engine.topics().create(&name("via"), 1, route_only()).await.unwrap();
    bind(&engine, "t", "a.*", "via", None).await;
    bind(&engine, "via", "a.b", "copies", None).await;
    let ack = send(&engine, "t", batch(&["x", "a.b", "a.c"])).await.unwrap();
    assert_eq!((ack.base_offset, ack.unrouted), (Offset(2), vec![0, 2]));
    for (topic, expected) in [("t", ""), ("via", ""), ("copies", "a.b")] {
        assert_eq!(keys(&engine, topic).await, expected, "{topic}");
    }
    assert!(send(&engine, "copies", batch(&["x"])).await.unwrap().unrouted.is_empty());

    let copies = name("copies");
    let quota = ScanQuota::unlimited();
    let traced = Box::pin(engine.traces().trace(&copies, 0, Offset(0), |_| true, &quota)).await;
    assert!(traced.unwrap().sources.is_empty());
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unmatched_record_still_fails_its_batch_if_a_binding_rejects_it() {
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&FaultyStorage::new(), modules.path())).await;
    bind(&engine, "t", "a", "copies", Some(Unrouted::Refuse)).await;
    let sent = send(&engine, "t", batch(&["a", "b"])).await;
    assert!(
        matches!(sent, Err(Error::Runtime(RuntimeError::RouterRejected { index: 1, .. }))),
        "{sent:?}"
    );
    assert_eq!(keys(&engine, "copies").await, "");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_has_no_copies_behind_a_route_only_topic() {
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&FaultyStorage::new(), modules.path())).await;
    let policy = TopicPolicy { dedupe_window_ms: Some(3_600_000), ..TopicPolicy::default() };
    engine.topics().create(&name("unique"), 1, policy).await.unwrap();
    bind(&engine, "unique", "#", "t", None).await;
    bind(&engine, "t", "#", "copies", None).await;
    send(&engine, "unique", batch(&["a", "a", "b"])).await.unwrap();
    assert_eq!(keys(&engine, "copies").await, "a b");
    assert_eq!(keys(&engine, "t").await, "");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_pass_the_dedupe_window_of_their_destination() {
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&FaultyStorage::new(), modules.path())).await;
    let policy = TopicPolicy { dedupe_window_ms: Some(3_600_000), ..TopicPolicy::default() };
    engine.topics().create(&name("unique"), 1, policy).await.unwrap();
    bind(&engine, "t", "#", "unique", None).await;
    send(&engine, "t", batch(&["a"])).await.unwrap();
    // Although its only copy is a duplicate, the record itself is not.
    let ack = send(&engine, "t", batch(&["a"])).await.unwrap();
    assert_eq!((ack.base_offset, ack.is_duplicate), (Offset(1), false));
    send(&engine, "t", batch(&["a", "b", "b"])).await.unwrap();
    assert_eq!(keys(&engine, "unique").await, "a b");
    assert_eq!(keys(&engine, "t").await, "");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_is_copied_once_after_a_power_cut() {
    let storage = FaultyStorage::new();
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&storage, modules.path())).await;
    bind(&engine, "t", "a", "copies", None).await;
    let producer = engine.topics().register_producer(None).await.unwrap();
    assert!(!send(&engine, "t", stamped(producer, &["a", "b"])).await.unwrap().is_duplicate);
    drop(engine);
    storage.power_cut(7);
    let engine = Engine::open(options(&storage, modules.path())).await.unwrap();
    let ack = send(&engine, "t", stamped(producer, &["a", "b"])).await.unwrap();
    assert_eq!((ack.is_duplicate, ack.unrouted), (true, vec![1]));
    assert_eq!(keys(&engine, "copies").await, "a");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copies_of_a_transaction_share_its_result() {
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&FaultyStorage::new(), modules.path())).await;
    bind(&engine, "t", "#", "copies", None).await;
    let transactions = engine.transactions();
    for (key, result) in [("a", TransactionResult::Abort), ("b", TransactionResult::Commit)] {
        let id: TransactionalId = key.parse().unwrap();
        let producer =
            transactions.register(&Principal::Operator, &id, 60_000, None).await.unwrap();
        let partitions = [TopicPartition { topic: topic(), partition: 0 }];
        transactions.add_partitions(&id, producer, &partitions).await.unwrap();
        for is_retry in [false, true] {
            let batches = vec![stamped(producer, &[key])];
            let request = ProduceRequest { transaction: Some(id.clone()), ..batches.into() };
            assert_eq!(send_request(&engine, "t", request).await.unwrap().is_duplicate, is_retry);
        }
        assert_eq!(keys(&engine, "copies").await, "");
        transactions.end(&id, producer, result).await.unwrap();
    }
    assert_eq!(keys(&engine, "copies").await, "b");
    assert_eq!(keys(&engine, "t").await, "");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_removes_the_empty_batches() {
    let modules = tempfile::tempdir().unwrap();
    let mock_clock = MockClock::new();
    let clock = Clock::new(Box::new(mock_clock.clone()));
    let engine = open(Options { clock, ..options(&FaultyStorage::new(), modules.path()) }).await;
    send(&engine, "t", batch(&["a", "b"])).await.unwrap();
    mock_clock.advance(120_000);
    let removed = timeout(Duration::from_secs(30), async {
        while engine.topics().describe(&topic()).unwrap().partitions[0].start < Offset(2) {
            tokio::task::yield_now().await;
        }
    });
    removed.await.expect("the start moves");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_links_records_across_a_route_only_topic() {
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&FaultyStorage::new(), modules.path())).await;
    let first = name("first");
    let copies = name("copies");
    engine.topics().create(&first, 1, TopicPolicy::default()).await.unwrap();
    bind(&engine, "first", "#", "t", None).await;
    bind(&engine, "t", "#", "copies", None).await;
    send(&engine, "first", batch(&["a"])).await.unwrap();

    let quota = ScanQuota::unlimited();
    let traced = Box::pin(engine.traces().trace(&first, 0, Offset(0), |_| true, &quota)).await;
    let found: Vec<_> = traced.unwrap().copies.into_iter().map(|copy| copy.topic).collect();
    assert_eq!(found, [name("copies")]);
    let traced = Box::pin(engine.traces().trace(&copies, 0, Offset(0), |_| true, &quota)).await;
    let found: Vec<_> = traced.unwrap().sources.into_iter().map(|source| source.topic).collect();
    assert_eq!(found, ["first"]);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_links_a_marked_copy_for_a_recreated_queue() {
    let modules = tempfile::tempdir().unwrap();
    let engine = open(options(&FaultyStorage::new(), modules.path())).await;
    let first = name("topic..first");
    let unique = name("unique");
    let policy = TopicPolicy { dedupe_window_ms: Some(3_600_000), ..TopicPolicy::default() };
    engine.topics().create(&first, 1, TopicPolicy::default()).await.unwrap();
    create_queue_topic(&engine, "unique", policy).await;
    subscribe(&engine, "unique").await;
    send(&engine, "topic..first", batch(&["a"])).await.unwrap();
    delete_queue(&engine, "unique").await;
    create_queue_topic(&engine, "unique", policy).await;
    send(&engine, "topic..first", batch(&["a"])).await.unwrap();
    assert_eq!(keys(&engine, "unique").await, "a a");

    let quota = ScanQuota::unlimited();
    let traced = Box::pin(engine.traces().trace(&first, 0, Offset(1), |_| true, &quota)).await;
    let found: Vec<_> = traced.unwrap().copies.into_iter().map(|copy| copy.offset).collect();
    assert_eq!(found, [Offset(1)]);
    let traced = Box::pin(engine.traces().trace(&unique, 0, Offset(1), |_| true, &quota)).await;
    let found: Vec<_> = traced.unwrap().sources.into_iter().map(|source| source.topic).collect();
    assert_eq!(found, ["topic..first"]);
    engine.shutdown().await.unwrap();
}

/// Deletes the queue `q`, and sends the record `during` to `t` before that is durable.
async fn send_during_deletion(engine: &Engine, storage: &FaultyStorage) -> Ack {
    // The deletion is sequenced, but the routing table has its queue until it is durable.
    storage.hold_syncs();
    let producing = Box::pin(async {
        let held = storage.clone();
        tokio::task::spawn_blocking(move || held.wait_for_held_sync()).await.unwrap();
        let routed = engine.topics().produce_all(&topic(), vec![batch(&["during"])]).await.unwrap();
        storage.release_syncs();
        routed.await.unwrap().remove(0)
    });
    let both = async { tokio::join!(delete_queue(engine, "q"), producing) };
    timeout(Duration::from_secs(60), both).await.unwrap().1
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_queue_gets_only_what_was_routed_after_the_deletion() {
    let modules = tempfile::tempdir().unwrap();
    let storage = FaultyStorage::new();
    // Everything happens in one millisecond.
    let clock = Clock::new(Box::new(MockClock::new()));
    let engine = open(Options { clock, ..options(&storage, modules.path()) }).await;
    create_queue_topic(&engine, "q", TopicPolicy::default()).await;
    engine.topics().create(&name("topic..first"), 1, route_only()).await.unwrap();
    bind(&engine, "t", "#", "topic..first", None).await;
    subscribe(&engine, "q").await;
    send(&engine, "t", batch(&["before"])).await.unwrap();
    send_during_deletion(&engine, &storage).await;
    send(&engine, "q", batch(&["after"])).await.unwrap();

    let declaration = QueueDeclaration::new("q".parse().unwrap());
    let declared = engine.declare_queue(declaration, None).await;
    assert_eq!(declared.unwrap().ready, 1, "{}", keys(&engine, "q").await);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_only_a_client_has_asked_for_ends_with_its_queue() {
    // The declared destination of a second binding, and what the topic then stores.
    for (second, expected) in [("q", "before"), ("reader", "before during"), ("", "before during")]
    {
        let modules = tempfile::tempdir().unwrap();
        let storage = FaultyStorage::new();
        let clock = Clock::new(Box::new(MockClock::new()));
        let engine = open(Options { clock, ..options(&storage, modules.path()) }).await;
        create_queue_topic(&engine, "q", TopicPolicy::default()).await;
        let reader = DeployRequest::queue("reader".parse().unwrap(), None, reading("q"));
        deploy(&engine, reader).await.unwrap();
        for (binding, queue) in [("binding..a", "q"), ("binding..b", second)] {
            if queue.is_empty() {
                bind(&engine, "t", "#", "q", None).await;
                continue;
            }
            let out = Some(vec![OutputGrant { alias: None, topic: name("q") }]);
            let patch = DeploymentPatch { out, ..reading("t") };
            let conditions = RecordConditions::default();
            let mut request = DeployRequest::binding(binding.parse().unwrap(), conditions, patch);
            request.patch.queue = queue.parse().ok();
            deploy(&engine, request).await.unwrap();
        }
        send(&engine, "t", batch(&["before"])).await.unwrap();
        let ack = send_during_deletion(&engine, &storage).await;
        assert_eq!(keys(&engine, "q").await, expected, "{second}");
        assert_eq!(ack.unrouted.is_empty(), expected.contains("during"), "{second}");
        engine.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_whose_only_copy_is_omitted_is_unrouted() {
    let modules = tempfile::tempdir().unwrap();
    let storage = FaultyStorage::new();
    let engine = open(options(&storage, modules.path())).await;
    engine.topics().create(&name("gone"), 1, TopicPolicy::default()).await.unwrap();
    bind(&engine, "t", "#", "gone", None).await;
    bind(&engine, "t", "b", "copies", None).await;

    // The deletion is sequenced, but the routing table has its binding until it is durable.
    storage.hold_syncs();
    let deleting = Box::pin(engine.remove_topic(name("gone"), false));
    let producing = Box::pin(async {
        let gone = name("gone");
        while engine.topics().produce_all(&gone, vec![batch(&["x"])]).await.unwrap().is_sequenced()
        {
            tokio::task::yield_now().await;
        }
        let batches = vec![batch(&["a", "b", "c"])];
        let routed = engine.topics().produce_all(&topic(), batches).await.unwrap();
        storage.release_syncs();
        routed.await.unwrap().remove(0)
    });
    let both = timeout(Duration::from_secs(60), async { tokio::join!(deleting, producing) });
    let (deleted, ack) = both.await.unwrap();
    deleted.unwrap();
    assert_eq!(ack.unrouted, [0, 2]);
    assert_eq!(keys(&engine, "copies").await, "b");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_is_stored_without_its_copy_for_a_topic_that_is_being_deleted() {
    let modules = tempfile::tempdir().unwrap();
    let storage = FaultyStorage::new();
    let engine = open(options(&storage, modules.path())).await;
    let source = topic();
    let gone = name("gone");
    let policy = TopicPolicy { dedupe_window_ms: Some(3_600_000), ..TopicPolicy::default() };
    engine.topics().create(&gone, 1, policy).await.unwrap();
    bind(&engine, "t", "#", "gone", None).await;
    bind(&engine, "t", "#", "copies", None).await;

    // The deletion is sequenced, but the routing table has its binding until it is durable.
    storage.hold_syncs();
    let deleting = Box::pin(engine.remove_topic(gone.clone(), false));
    let producing = Box::pin(async {
        let mut attempts = 0_u32;
        let direct = loop {
            attempts += 1;
            let unique = batch(&[attempts.to_string().as_str()]);
            let direct = engine.topics().produce_all(&gone, vec![unique]).await.unwrap();
            if !direct.is_sequenced() {
                break direct;
            }
            tokio::task::yield_now().await;
        };
        let routed = engine.topics().produce_all(&source, vec![batch(&["a", "b"])]).await.unwrap();
        storage.release_syncs();
        (direct.await, routed.is_sequenced(), routed.await)
    });
    let both = timeout(Duration::from_secs(60), async { tokio::join!(deleting, producing) });
    let (deleted, (direct, is_sequenced, routed)) = both.await.unwrap();
    deleted.unwrap();
    assert!(matches!(direct, Err(Error::Catalog(CatalogError::UnknownTopic(_)))), "{direct:?}");
    let ack = routed.unwrap().remove(0);
    assert!(is_sequenced && ack.unrouted.is_empty() && ack.base_offset == Offset(0), "{ack:?}");
    assert_eq!(keys(&engine, "copies").await, "a b");
    engine.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_exchange_or_sns_topic_is_not_created_on_demand() {
    let modules = tempfile::tempdir().unwrap();
    let options = options(&FaultyStorage::new(), modules.path());
    let engine = open(Options { topics_on_demand: true, ..options }).await;
    engine.topics().open(&name("plain")).await.unwrap();
    for missing in ["exchange..x", "topic..x"] {
        let opened = engine.topics().open(&name(missing)).await;
        assert!(matches!(opened, Err(Error::Catalog(CatalogError::UnknownTopic(_)))), "{opened:?}");
    }
}
