//! Queues that drop failed records, and queues with unlimited attempts.

use logmill_engine::{CatalogError, Error};
use logmill_model::{
    DeliverySpec, DeploymentPatch, FailureAction, Offset, OnExpired, PolicyChange, RetentionLimit,
};
use logmill_wire::SettleOutcome::Done;
use logmill_wire::{DeployRequest, Disposition, Mode};

use super::sweep::described;
use super::{Bench, LEASE_MS, queue, retry, settings};
use crate::harness::changes::Changes;
use crate::harness::topic;

fn with_action(action: FailureAction) -> DeployRequest {
    let patch = DeploymentPatch { on_failure: Some(action), ..settings().patch };
    DeployRequest { patch, ..settings() }
}

fn reject() -> Disposition {
    Disposition::Reject { reason: "no such user".to_owned() }
}

fn has_dlq(bench: &Bench) -> bool {
    bench.engine.topics().list().iter().any(|topic| topic.name.as_str() == "q.dlq")
}

async fn deploy(bench: &Bench, request: DeployRequest) -> Result<(), Error> {
    bench.engine.deploy(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_records_are_dropped_and_counted_without_a_dead_letter_topic() {
    let mut bench = Bench::new(with_action(FailureAction::Drop)).await;
    bench.produce(&["rejected", "retried", "abandoned"]).await;
    let first = bench.receive(3).await;
    assert_eq!(bench.answer(first[0].0, reject()).await, Done);
    assert_eq!(bench.answer(first[1].0, retry()).await, Done);
    assert_eq!(bench.answer(first[2].0, retry()).await, Done);
    bench.restart().await;
    let last = bench.receive(3).await;
    assert_eq!(Vec::from_iter(last.iter().map(|leased| (leased.1, leased.2))), [(1, 2), (2, 2)]);
    assert_eq!(bench.answer(last[0].0, retry()).await, Done);
    bench.mock_clock.advance(LEASE_MS);
    assert_eq!(bench.receive(3).await, []);
    let counts = described(&bench, |found| found.lag() == 0).await.counts;
    assert_eq!((counts.dropped, counts.dead_lettered, counts.retried), (3, 0, 2));
    assert!(!has_dlq(&bench));
    let redriven =
        bench.engine.dead_letters().redrive(&queue(), 0, &[Offset(0)], &Default::default()).await;
    assert!(matches!(redriven, Err(Error::LettersRejected(_))));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_record_needs_no_dead_letter_topic() {
    let bench = Bench::new(with_action(FailureAction::Drop)).await;
    let change = PolicyChange {
        ttl_ms: Some(RetentionLimit::Of(100)),
        on_expired: Some(OnExpired::DeadLetter),
        ..PolicyChange::default()
    };
    bench.engine.alter_topic(&topic(), &change).await.unwrap();
    bench.produce(&[""]).await;
    bench.mock_clock.advance(100);
    let counts = described(&bench, |found| found.counts.expired == 1).await.counts;
    assert_eq!((counts.dropped, counts.dead_lettered), (0, 0));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_lettering_creates_the_topic_and_dropping_needs_confirmation() {
    let bench = Bench::new(with_action(FailureAction::Drop)).await;
    let patch = DeploymentPatch { dlq: Some("dead".parse().unwrap()), ..settings().patch };
    let with_dlq = deploy(&bench, DeployRequest { patch, ..settings() }).await;
    assert!(
        matches!(with_dlq, Err(Error::Catalog(CatalogError::DeploymentRejected(_)))),
        "{with_dlq:?}"
    );
    deploy(&bench, with_action(FailureAction::DeadLetter)).await.unwrap();
    assert!(has_dlq(&bench));
    let unconfirmed = deploy(&bench, with_action(FailureAction::Drop)).await;
    assert!(
        matches!(unconfirmed, Err(Error::Catalog(CatalogError::ConfirmationRequired(_)))),
        "{unconfirmed:?}"
    );
    let confirmed = DeployRequest { mode: Mode::Force, ..with_action(FailureAction::Drop) };
    deploy(&bench, confirmed).await.unwrap();
    bench.produce(&[""]).await;
    let leased = bench.receive(1).await;
    assert_eq!(bench.answer(leased[0].0, reject()).await, Done);
    assert_eq!(bench.dead_letters(), 0);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn with_unlimited_attempts_a_record_is_retried_until_it_is_rejected() {
    let max_attempts = Some(DeliverySpec::UNLIMITED);
    let patch = DeploymentPatch { max_attempts, ..settings().patch };
    let bench = Bench::new(DeployRequest { patch, ..settings() }).await;
    bench.produce(&[""]).await;
    for attempt in 1..=10 {
        let leased = bench.receive(1).await;
        assert_eq!((leased[0].2, bench.dead_letters()), (attempt, 0));
        let answer = if attempt < 10 { retry() } else { reject() };
        assert_eq!(bench.answer(leased[0].0, answer).await, Done);
    }
    assert_eq!(bench.dead_letters(), 1);
    bench.engine.shutdown().await.unwrap();
}
