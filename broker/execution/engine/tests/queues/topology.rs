//! Queues, topics and bindings that clients declare and remove.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use logmill_engine::{
    Binding, BindingEnds, CatalogError, Command, Credit, Error, Principal, Produce, ProduceRequest,
    QueueDeclaration, QueueState, RemoveIf, ScanQuota, Session, SessionRole, WaitReason,
};
use logmill_model::{
    DeadLetterRoute, DeliverAt, DeploymentName, DeploymentPatch, Exchange, ExchangeKind,
    ExchangeRef, FailureAction, Offset, Record, RecordBatch, TopicName, TopicPolicy, Update,
};
use logmill_wire::ops::TopicCreate;
use logmill_wire::{DeployRequest, Disposition, ErrorCode, Fault, ScheduleRequest, SettleOutcome};

use super::{Bench, settings};
use crate::harness::changes::Changes;

const ONE: Credit = Credit { records: 1 };

fn jobs() -> DeploymentName {
    "jobs".parse().unwrap()
}

fn topic(name: &str) -> TopicName {
    name.parse().unwrap()
}

fn declaration() -> QueueDeclaration {
    declaration_with(DeploymentPatch::default())
}

fn declaration_with(patch: DeploymentPatch) -> QueueDeclaration {
    let patch = DeploymentPatch { on_failure: Some(FailureAction::Drop), ..patch };
    QueueDeclaration { patch, ..QueueDeclaration::new(jobs()) }
}

/// Creates the exchange `x` with this alternate exchange.
async fn create_with_alternate(bench: &Bench, alternate: &str) {
    create(
        bench,
        "x",
        Exchange {
            alternate: Some(ExchangeRef::new("", alternate)),
            ..Exchange::new(ExchangeKind::Direct)
        },
    )
    .await;
}

async fn declare(bench: &Bench, declaration: QueueDeclaration) -> QueueState {
    bench.engine.declare_queue(declaration, None).await.unwrap()
}

async fn remove(bench: &Bench, only: RemoveIf) -> Result<u64, Error> {
    bench.engine.remove_queue(jobs(), only).await.map(|removed| removed.ready)
}

/// The numbers of ready records and of consumers.
fn counts(bench: &Bench) -> (u64, u64) {
    let state = bench.engine.queues().state(&jobs(), None).unwrap();
    (state.ready, state.consumers)
}

async fn open(bench: &Bench, role: SessionRole) -> Session {
    bench.engine.queues().open_session(&jobs(), "worker".to_owned(), role, None).await.unwrap()
}

async fn create_exchange(bench: &Bench, name: &str, auto_delete: bool) {
    create(bench, name, Exchange { auto_delete, ..Exchange::new(ExchangeKind::Topic) }).await;
}

async fn create(bench: &Bench, name: &str, exchange: Exchange) {
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    let request =
        TopicCreate { exchange: Some(exchange), ..TopicCreate::new(topic(name), 1, policy) };
    bench.engine.change(request).await.unwrap();
}

async fn bind(bench: &Bench, source: &str, destination: &str) -> Result<bool, Error> {
    bind_between(bench, source, destination, BindingEnds::default()).await
}

async fn bind_between(
    bench: &Bench,
    source: &str,
    destination: &str,
    ends: BindingEnds,
) -> Result<bool, Error> {
    let binding = Binding::new(
        format!("{source}-{destination}").parse().unwrap(),
        topic(source),
        topic(destination),
    );
    bench.engine.bind(binding, ends).await
}

async fn unbind(bench: &Bench, name: &str) -> bool {
    let name = name.parse().unwrap();
    bench.engine.change(Command::Unbind(name, None)).await.unwrap().exists
}

async fn produce(bench: &Bench, to: &str, count: usize) {
    let batch = RecordBatch::from_records(&vec![Record::default(); count]).unwrap();
    bench.engine.topics().produce(&topic(to), 0, batch).await.unwrap().await.unwrap();
}

/// Produces a record that is addressed to the queue `jobs`.
async fn send_to_queue(bench: &Bench) -> Result<(), Error> {
    let batch = RecordBatch::from_records(&[Record::default()]).unwrap();
    let message = ProduceRequest { queue: Some(jobs()), ..vec![Produce::new(0, batch)].into() };
    bench.engine.topics().produce_all(&topic("jobs"), message).await?.await.map(drop)
}

/// Declares the queue `jobs`, and the queue `other`, which keeps its topic.
async fn declare_with_other_reader(bench: &Bench) {
    let mut other_reader = settings();
    other_reader.name = "other".parse().unwrap();
    other_reader.patch.on = Some(vec![topic("jobs")]);
    declare(bench, declaration()).await;
    bench.engine.deploy(other_reader).await.unwrap();
}

fn has_topic(bench: &Bench, name: &str) -> bool {
    bench.engine.topics().record(&topic(name)).is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_concurrent_declarations_creates_the_queue_with_its_topic() {
    let bench = Bench::new(settings()).await;
    let expiring = declaration_with(DeploymentPatch {
        expires_ms: Some(Update::Set(60_000)),
        ..Default::default()
    });
    let (first, second) = tokio::join!(declare(&bench, declaration()), declare(&bench, expiring));
    assert_ne!(first.is_created, second.is_created);
    assert_eq!(first.settings, second.settings);
    assert!(first.topic_record.policy.remove_processed);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_is_removed_with_its_topic_and_bindings_if_its_conditions_hold() {
    let bench = Bench::new(settings()).await;
    declare(&bench, declaration()).await;
    create_exchange(&bench, "x", false).await;
    assert!(bind(&bench, "x", "jobs").await.unwrap());
    assert!(!bind(&bench, "x", "jobs").await.unwrap());
    produce(&bench, "x", 2).await;
    let _session = open(&bench, SessionRole::Consumer).await;
    for only in [RemoveIf { unused: true, empty: false }, RemoveIf { unused: false, empty: true }] {
        assert!(
            matches!(
                remove(&bench, only).await,
                Err(Error::QueueRejected(_) | Error::Catalog(CatalogError::QueueNotEmpty(_)))
            ),
            "{only:?}"
        );
    }
    assert_eq!(remove(&bench, RemoveIf::default()).await.unwrap(), 2);
    assert!(has_topic(&bench, "x") && bench.engine.reports().bindings(None).is_empty());
    assert!(matches!(
        bind(&bench, "x", "jobs").await,
        Err(Error::Catalog(CatalogError::UnknownTopic(_)))
    ));
    assert_eq!(declare(&bench, declaration()).await.ready, 0);
    assert_eq!(remove(&bench, RemoveIf { unused: true, empty: true }).await.unwrap(), 0);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_for_a_deleted_queue_is_rejected_although_its_topic_remains() {
    let bench = Bench::new(settings()).await;
    declare_with_other_reader(&bench).await;
    send_to_queue(&bench).await.unwrap();
    assert_eq!(remove(&bench, RemoveIf::default()).await.unwrap(), 1);
    assert!(has_topic(&bench, "jobs"));

    assert!(matches!(
        send_to_queue(&bench).await,
        Err(Error::Catalog(CatalogError::UnknownDeployment(_)))
    ));
    assert_eq!(declare(&bench, declaration()).await.ready, 0);
    send_to_queue(&bench).await.unwrap();
    assert_eq!(counts(&bench), (1, 0));
    let other = bench.engine.queues().state(&"other".parse().unwrap(), None).unwrap();
    assert_eq!(other.ready, 2, "it has each acknowledged record");
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_binding_for_a_deleted_queue_is_rejected_although_its_topic_remains() {
    let bench = Bench::new(settings()).await;
    declare_with_other_reader(&bench).await;
    create_exchange(&bench, "x", false).await;
    let find = || {
        let id = bench.engine.queues().state(&jobs(), None).unwrap().id;
        BindingEnds { queue: Some((jobs(), id)), ..BindingEnds::default() }
    };
    let found = find();
    remove(&bench, RemoveIf::default()).await.unwrap();
    let to_missing = bind_between(&bench, "x", "jobs", found.clone()).await;
    assert!(matches!(to_missing, Err(Error::Catalog(CatalogError::UnknownDeployment(_)))));
    declare(&bench, declaration()).await;
    let to_next = bind_between(&bench, "x", "jobs", found).await;
    assert!(matches!(to_next, Err(Error::Catalog(CatalogError::UnknownDeployment(_)))));
    assert!(bind_between(&bench, "x", "jobs", find()).await.unwrap());
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_binding_is_rejected_if_its_source_was_declared_differently_meanwhile() {
    let bench = Bench::new(settings()).await;
    declare(&bench, declaration()).await;
    let ends = |kind| BindingEnds { source_kind: Some(kind), ..BindingEnds::default() };
    create(&bench, "x", Exchange::new(ExchangeKind::Fanout)).await;
    bench.engine.remove_topic(topic("x"), false).await.unwrap();
    create_exchange(&bench, "x", false).await;
    let from_earlier = bind_between(&bench, "x", "jobs", ends(ExchangeKind::Fanout)).await;
    assert!(matches!(from_earlier, Err(Error::Catalog(CatalogError::UnknownTopic(_)))));
    assert!(bind_between(&bench, "x", "jobs", ends(ExchangeKind::Topic)).await.unwrap());
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_is_removed_with_its_bindings_in_both_directions() {
    let bench = Bench::new(settings()).await;
    create_exchange(&bench, "x", false).await;
    create_exchange(&bench, "y", false).await;
    declare(&bench, declaration()).await;
    bind(&bench, "x", "y").await.unwrap();
    bind(&bench, "y", "jobs").await.unwrap();
    for (name, if_unused) in [("y", true), ("jobs", false)] {
        let removed = bench.engine.remove_topic(topic(name), if_unused).await;
        assert!(matches!(removed, Err(Error::Catalog(CatalogError::TopicInUse { .. }))), "{name}");
    }
    bench.engine.remove_topic(topic("y"), false).await.unwrap();
    assert!(!has_topic(&bench, "y") && bench.engine.reports().bindings(None).is_empty());
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alternate_takes_effect_whenever_its_exchange_exists() {
    const OTHER: &str = "exchange..other";
    let mut bench = Bench::new(settings()).await;
    declare(&bench, declaration()).await;
    create_with_alternate(&bench, "other").await;
    for (auto_delete, ready) in [(false, 1), (true, 2), (false, 3)] {
        assert!(!has_topic(&bench, OTHER));
        produce(&bench, "x", 1).await;
        Box::pin(bench.restart()).await;
        create_exchange(&bench, OTHER, auto_delete).await;
        bind(&bench, OTHER, "jobs").await.unwrap();
        produce(&bench, "x", 1).await;
        assert_eq!(counts(&bench), (ready, 0));
        if auto_delete {
            assert!(unbind(&bench, "exchange..other-jobs").await);
        } else {
            bench.engine.remove_topic(topic(OTHER), false).await.unwrap();
        }
    }
    create_exchange(&bench, OTHER, false).await;
    bench.engine.delete_topic(&topic(OTHER)).await.unwrap();
    bench.engine.remove_topic(topic("x"), true).await.unwrap();
    assert!(bench.engine.reports().bindings(None).is_empty());
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alternate_follows_whichever_topic_is_its_exchange() {
    let mut bench = Bench::new(settings()).await;
    declare(&bench, declaration()).await;
    create_with_alternate(&bench, "other").await;
    for (name, ready) in [("other", 1), ("exchange..other", 2), ("other", 3)] {
        produce(&bench, "x", 1).await;
        Box::pin(bench.restart()).await;
        create_exchange(&bench, name, false).await;
        bind(&bench, name, "jobs").await.unwrap();
        // The cycle ends at the source.
        bind(&bench, name, "x").await.unwrap();
        produce(&bench, "x", 1).await;
        assert_eq!(counts(&bench), (ready, 0));
        bench.engine.remove_topic(topic(name), false).await.unwrap();
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_follows_an_alternate_to_a_native_topic() {
    let bench = Bench::new(settings()).await;
    let (source, rest) = (topic("source"), topic("rest"));
    for name in [&source, &rest] {
        bench.engine.topics().create(name, 1, TopicPolicy::default()).await.unwrap();
    }
    create_with_alternate(&bench, "rest").await;
    bind(&bench, "source", "x").await.unwrap();
    produce(&bench, "source", 1).await;
    let quota = ScanQuota::unlimited();
    let traced =
        Box::pin(bench.engine.traces().trace(&source, 0, Offset(0), |_| true, &quota)).await;
    assert!(traced.unwrap().copies.iter().any(|copy| copy.topic == rest));
    let traced = Box::pin(bench.engine.traces().trace(&rest, 0, Offset(0), |_| true, &quota)).await;
    assert!(traced.unwrap().sources.iter().any(|from| from.topic == "source"));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_auto_delete_topic_is_deleted_with_its_last_binding() {
    let bench = Bench::new(settings()).await;
    declare(&bench, declaration()).await;
    for name in ["x", "y", "z"] {
        create_exchange(&bench, name, true).await;
    }
    for (source, destination) in [("x", "y"), ("y", "jobs"), ("y", "z"), ("z", "jobs")] {
        bind(&bench, source, destination).await.unwrap();
    }
    assert!(unbind(&bench, "z-jobs").await);
    assert!(!unbind(&bench, "y-z").await);
    assert!(!has_topic(&bench, "z") && has_topic(&bench, "y"));
    remove(&bench, RemoveIf::default()).await.unwrap();
    assert!(!has_topic(&bench, "y") && !has_topic(&bench, "x"));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_counts_the_ready_records_and_spares_the_leased_ones() {
    let bench = Bench::new(settings()).await;
    declare(&bench, declaration()).await;
    produce(&bench, "jobs", 3).await;
    let operator = Principal::Operator;
    let kept = open(&bench, SessionRole::Consumer).await;
    let closed = open(&bench, SessionRole::Consumer).await;
    let leased = Box::pin(kept.receive(&operator, ONE, 20_000)).await.unwrap().records;
    Box::pin(closed.receive(&operator, ONE, 20_000)).await.unwrap();
    assert_eq!(counts(&bench), (1, 2));
    drop(closed);
    assert_eq!(counts(&bench), (2, 1));
    assert_eq!(bench.engine.queues().skip_waiting(&jobs()).await.unwrap(), 2);
    assert_eq!(counts(&bench), (0, 1));
    let ack = vec![(leased[0].0, Disposition::Ack)];
    assert_eq!(kept.settle(ack, &WaitReason::to_string).await.unwrap(), [SettleOutcome::Done]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_consumers_decide_when_an_auto_delete_queue_is_deleted() {
    let bench = Bench::new(settings()).await;
    let auto_delete =
        || declaration_with(DeploymentPatch { auto_delete: Some(true), ..Default::default() });
    declare(&bench, auto_delete()).await;
    drop(open(&bench, SessionRole::Passive).await);
    assert!(!declare(&bench, auto_delete()).await.is_created);
    let _passive = open(&bench, SessionRole::Passive).await;
    let consumer = open(&bench, SessionRole::Exclusive).await;
    assert_eq!(counts(&bench), (0, 1));
    consumer.make_passive();
    assert!(declare(&bench, auto_delete()).await.is_created);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_durable_auto_delete_queue_survives_the_loss_of_its_consumers_in_a_restart() {
    let mut bench = Bench::new(settings()).await;
    let mut durable =
        declaration_with(DeploymentPatch { auto_delete: Some(true), ..Default::default() });
    durable.patch.survives_restart = Some(true);
    declare(&bench, durable.clone()).await;
    produce(&bench, "jobs", 1).await;
    let _lost = open(&bench, SessionRole::Consumer).await;
    bench.restart().await;
    // A declaration first deletes a queue that has ended.
    assert_eq!(declare(&bench, durable.clone()).await.ready, 1);

    // A server closes its connections before it shuts the engine down.
    let closed = open(&bench, SessionRole::Consumer).await;
    bench.engine.suspend_queue_lifetimes();
    drop(closed);
    // Like a declaration, this would first delete the queue.
    assert!(remove(&bench, RemoveIf { empty: true, unused: false }).await.is_err());
    bench.restart().await;
    assert_eq!(declare(&bench, durable.clone()).await.ready, 1);

    drop(open(&bench, SessionRole::Consumer).await);
    assert!(declare(&bench, durable).await.is_created);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_queue_counts_as_missing_until_its_deletion_is_durable() {
    let bench = Bench::new(settings()).await;
    let expiring = || {
        declaration_with(DeploymentPatch {
            expires_ms: Some(Update::Set(10_000)),
            ..Default::default()
        })
    };
    declare(&bench, expiring()).await;
    bench.storage.hold_syncs();
    bench.mock_clock.advance(20_000);
    let find = async {
        let storage = bench.storage.clone();
        tokio::task::spawn_blocking(move || storage.wait_for_held_sync()).await.unwrap();
        let found = bench.engine.queues().state(&jobs(), None);
        bench.storage.release_syncs();
        found
    };
    // The declaration deletes the expired queue, unless the maintenance does that first.
    let (declared, found) = tokio::join!(Box::pin(declare(&bench, expiring())), Box::pin(find));
    assert!(matches!(found, Err(Error::Catalog(CatalogError::UnknownDeployment(_)))), "{found:?}");
    assert!(declared.is_created);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_that_follows_the_deletion_of_its_queue_does_not_reach_the_next_one() {
    let mut request = settings();
    request.patch.route =
        Some(Update::Set(DeadLetterRoute::for_exchange("", "q", "", None).into()));
    let bench = Bench::new(request).await;
    declare_with_other_reader(&bench).await;
    bench.produce(&["jobs"]).await;
    let lease = bench.receive(1).await[0].0;

    // The lane still sees the queue while its deletion is sequenced, but not durable.
    bench.storage.hold_syncs();
    let reject = async {
        let storage = bench.storage.clone();
        tokio::task::spawn_blocking(move || storage.wait_for_held_sync()).await.unwrap();
        let release = async {
            // This lets the lane run first. The outcome must be the same in any order.
            for _ in 0..1000 {
                tokio::task::yield_now().await;
            }
            bench.storage.release_syncs();
        };
        tokio::join!(bench.answer(lease, Disposition::Reject { reason: String::new() }), release).0
    };
    let (removed, outcome) =
        tokio::join!(Box::pin(remove(&bench, RemoveIf::default())), Box::pin(reject));
    removed.unwrap();
    assert_eq!(outcome, SettleOutcome::Done);
    assert_eq!(declare(&bench, declaration()).await.ready, 0);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_message_for_a_deleted_queue_is_rejected_although_its_topic_remains() {
    let bench = Bench::new(settings()).await;
    declare_with_other_reader(&bench).await;
    let schedules = bench.engine.schedules();
    let request = || ScheduleRequest {
        topic: topic("jobs"),
        partition: None,
        record: Record::default(),
        deliver: DeliverAt::Delay(60_000),
    };
    schedules.create_for_queue(request(), jobs()).await.unwrap();
    remove(&bench, RemoveIf::default()).await.unwrap();
    let error = schedules.create_for_queue(request(), jobs()).await.unwrap_err();
    assert_eq!(Fault::from(error).code, ErrorCode::UnknownDeployment);
    assert_eq!(schedules.list(10, |_| true).total, 1);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_has_annotations_but_no_config() {
    let bench = Bench::new(settings()).await;
    let entry = ("queue.ttl-ms".to_owned(), "1000".to_owned());
    let configured = DeployRequest { config_set: vec![entry.clone()], ..settings() };
    let error = bench.engine.deploy(configured).await.unwrap_err();
    assert!(error.to_string().contains("only modules have a config"), "{error}");
    let annotated =
        declare(&bench, declaration_with(DeploymentPatch::default().annotated([entry].into())))
            .await
            .settings;
    assert_eq!((annotated.annotations.len(), annotated.queue_ttl_ms()), (1, None));
    bench.engine.shutdown().await.unwrap();
}
