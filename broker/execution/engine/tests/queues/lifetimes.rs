//! Queues that the broker deletes.

use logmill_engine::{CatalogError, Error, OwnerConnection, Session, SessionRole};
use logmill_model::{
    DeploymentName, DeploymentPatch, PolicyChange, RecordConditions, RetentionLimit, Unrouted,
    Update,
};
use logmill_wire::{DeployRequest, Mode, QueuePoll};

use super::{Bench, queue, settings};
use crate::harness::changes::Changes;
use crate::harness::{topic, until};

fn name() -> DeploymentName {
    "short".parse().unwrap()
}

/// A queue on `source` with a lifetime.
fn request(source: &str, lifetime: DeploymentPatch) -> DeployRequest {
    DeployRequest::queue(
        name(),
        None,
        DeploymentPatch { on: Some(vec![source.parse().unwrap()]), ..lifetime },
    )
}

fn expires(ms: u64) -> DeploymentPatch {
    DeploymentPatch { expires_ms: Some(Update::Set(ms)), ..DeploymentPatch::default() }
}

fn auto_delete() -> DeploymentPatch {
    DeploymentPatch { auto_delete: Some(true), ..DeploymentPatch::default() }
}

async fn deploy(bench: &Bench, request: DeployRequest) -> Result<(), Error> {
    bench.engine.deploy(request).await.map(drop)
}

async fn open(bench: &Bench, connection: Option<&OwnerConnection>) -> Result<Session, Error> {
    bench
        .engine
        .queues()
        .open_session(&name(), "worker".to_owned(), SessionRole::Consumer, connection)
        .await
}

async fn wait_for_deletion(bench: &Bench) {
    until("the queue is deleted", || bench.engine.reports().describe(&name()).is_err()).await;
}

fn has_topic(bench: &Bench, name: &str) -> bool {
    bench.engine.topics().describe(&name.parse().unwrap()).is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_queue_is_exclusive_and_ends_with_its_topics_and_bindings() {
    let bench = Bench::new(settings()).await;
    let connection = bench.engine.queues().new_owner_connection().unwrap();
    let held = request(
        "own",
        DeploymentPatch { owner_connection: Some(connection.id()), ..Default::default() },
    );
    deploy(&bench, held.clone()).await.unwrap();
    let binding: DeploymentName = "to-own".parse().unwrap();
    let patch = DeploymentPatch {
        on: Some(vec![topic()]),
        out: Some(vec!["own".parse().unwrap()]),
        ..DeploymentPatch::default()
    };
    let copy = DeployRequest::binding(binding.clone(), RecordConditions::default(), patch);
    deploy(&bench, copy).await.unwrap();
    assert!(matches!(open(&bench, None).await, Err(Error::Catalog(CatalogError::QueueLocked(_)))));
    assert!(matches!(
        bench.send(QueuePoll::new(name())).await,
        Err(Error::Catalog(CatalogError::QueueLocked(_)))
    ));
    let session = open(&bench, Some(&connection)).await.unwrap();
    drop(connection);
    session.deleted().await;
    assert!(!has_topic(&bench, "own") && !has_topic(&bench, "short.dlq"));
    assert!(bench.engine.reports().describe(&binding).is_err());
    assert!(matches!(
        deploy(&bench, held).await,
        Err(Error::Catalog(CatalogError::DeploymentRejected(_)))
    ));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_auto_delete_queue_survives_a_start_only_until_it_has_had_a_session() {
    let mut bench = Bench::new(settings()).await;
    deploy(&bench, request("own", auto_delete())).await.unwrap();
    bench.restart().await;
    let _session = open(&bench, None).await.unwrap();
    bench.restart().await;
    wait_for_deletion(&bench).await;
    assert!(!has_topic(&bench, "own"));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_another_queue_reads_outlives_the_last_session() {
    let bench = Bench::new(settings()).await;
    deploy(&bench, request("own", auto_delete())).await.unwrap();
    let patch = DeploymentPatch { on: Some(vec!["own".parse().unwrap()]), ..settings().patch };
    deploy(&bench, DeployRequest::queue("other".parse().unwrap(), None, patch)).await.unwrap();
    drop(open(&bench, None).await.unwrap());
    wait_for_deletion(&bench).await;
    assert!(has_topic(&bench, "own"));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_queue_expires_without_the_topic_that_existed_before() {
    let bench = Bench::new(settings()).await;
    let earlier = "earlier".parse().unwrap();
    let policy = logmill_model::TopicPolicy::default();
    bench.engine.topics().create(&earlier, 1, policy).await.unwrap();
    deploy(&bench, request("earlier", expires(10000))).await.unwrap();
    let shorter = deploy(&bench, request("earlier", expires(5000))).await;
    assert!(matches!(shorter, Err(Error::Catalog(CatalogError::ConfirmationRequired(_)))));
    bench.mock_clock.advance(20_000);
    wait_for_deletion(&bench).await;
    assert!(has_topic(&bench, "earlier") && !has_topic(&bench, "short.dlq"));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_does_not_expire_while_it_has_a_lease_or_is_paused() {
    let bench = Bench::new(settings()).await;
    let expiring = |name: &str| DeployRequest {
        name: name.parse().unwrap(),
        ..request(topic().as_str(), expires(5000))
    };
    let (leased, paused) = (expiring("leased"), expiring("paused"));
    for request in [leased.clone(), paused.clone(), expiring("short")] {
        deploy(&bench, request).await.unwrap();
    }
    bench.engine.pause(&paused.name).await.unwrap();
    bench.produce(&["a"]).await;
    let poll =
        QueuePoll { wait_ms: 5000, lease_ms: Some(600_000), ..QueuePoll::new(leased.name.clone()) };
    assert_eq!(bench.send(poll).await.unwrap().records.len(), 1);
    bench.mock_clock.advance(20_000);
    // Queues are checked in the order of their names, so this one is the last.
    wait_for_deletion(&bench).await;
    for name in [leased.name, paused.name, queue()] {
        assert!(bench.engine.reports().describe(&name).is_ok(), "{name}");
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_outlives_its_queue_if_it_was_altered_or_a_binding_rejects_records_for_it() {
    let bench = Bench::new(settings()).await;
    deploy(&bench, request("own", expires(5000))).await.unwrap();
    let longer = PolicyChange {
        retention_time_ms: Some(RetentionLimit::Of(1 << 40)),
        ..PolicyChange::default()
    };
    bench.engine.alter_topic(&"short.dlq".parse().unwrap(), &longer).await.unwrap();
    let patch = DeploymentPatch {
        on: Some(vec![topic()]),
        out: Some(vec!["own".parse().unwrap()]),
        unrouted: Some(Unrouted::Refuse),
        ..DeploymentPatch::default()
    };
    let strict =
        DeployRequest::binding("strict".parse().unwrap(), RecordConditions::default(), patch);
    deploy(&bench, strict).await.unwrap();
    bench.mock_clock.advance(20_000);
    wait_for_deletion(&bench).await;
    assert!(has_topic(&bench, "own") && has_topic(&bench, "short.dlq"));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_topic_ends_with_the_last_queue_that_has_a_lifetime() {
    let bench = Bench::new(settings()).await;
    deploy(&bench, request("own", expires(5000))).await.unwrap();
    let heir: DeploymentName = "heir".parse().unwrap();
    let later = request("own", expires(60000));
    deploy(&bench, DeployRequest { name: heir.clone(), ..later }).await.unwrap();
    bench.mock_clock.advance(20_000);
    wait_for_deletion(&bench).await;
    assert!(has_topic(&bench, "own"));
    bench.mock_clock.advance(60_000);
    until("the queue is deleted", || bench.engine.reports().describe(&heir).is_err()).await;
    assert!(!has_topic(&bench, "own"));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_accepted_jump_of_the_clock_neither_ends_an_idle_queue_nor_postpones_its_end() {
    const DAY_MS: u64 = 86_400_000;
    let bench = Bench::new(settings()).await;
    deploy(&bench, request("own", expires(600_000))).await.unwrap();
    for ahead_ms in [30 * DAY_MS, 0] {
        bench.mock_clock.set_ahead(ahead_ms);
        bench.engine.accept_clock(&Mode::Force).await.unwrap();
        bench.engine.executor().delete_if_ended(&name()).await.unwrap();
        assert!(has_topic(&bench, "own"), "{ahead_ms} ms ahead");
    }
    bench.mock_clock.advance(600_001);
    wait_for_deletion(&bench).await;
    bench.engine.shutdown().await.unwrap();
}
