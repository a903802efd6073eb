//! Priorities, the maximum length, and the single active consumer.

use logmill_engine::{Error, StateError};
use logmill_model::{DeploymentPatch, Header, Overflow, Record, RecordBatch, Update};
use logmill_state::limits::OPEN_CHANGES_MAX;
use logmill_wire::SettleOutcome::Done;
use logmill_wire::{DeployRequest, Disposition, QueuePoll};

use super::{Bench, queue, retry, settings};
use crate::harness::{topic, until};

async fn bench_with(patch: DeploymentPatch) -> Bench {
    Bench::new(DeployRequest { patch: patch.or(settings().patch), ..settings() }).await
}

fn limited(max: u64, overflow: Overflow) -> DeploymentPatch {
    let max_length = Some(Update::Set(max));
    DeploymentPatch { max_length, overflow: Some(overflow), ..DeploymentPatch::default() }
}

async fn produce(bench: &Bench, priorities: &[&'static str]) -> Result<(), Error> {
    let record = |priority: &&'static str| Record {
        headers: vec![Header::new("priority", *priority)],
        ..Record::default()
    };
    let batch = RecordBatch::from_records(&Vec::from_iter(priorities.iter().map(record))).unwrap();
    bench.engine.topics().produce(&topic(), 0, batch).await?.await.map(drop)
}

async fn offsets(bench: &Bench, max: u32) -> Vec<u64> {
    bench.receive(max).await.into_iter().map(|(_, offset, _)| offset).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_keeps_its_priority_through_a_restart_and_a_retry() {
    let mut bench =
        bench_with(DeploymentPatch { max_priority: Some(5), ..Default::default() }).await;
    produce(&bench, &["high", "3", "5", "900", "0", "3"]).await.unwrap();
    let first = bench.receive(1).await[0];
    bench.restart().await;
    assert_eq!(bench.answer(first.0, retry()).await, Done);
    assert_eq!(offsets(&bench, 10).await, [2, 3, 1, 5, 0, 4]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_priority_overtakes_a_backlog_of_several_commits() {
    let bench = bench_with(DeploymentPatch { max_priority: Some(5), ..Default::default() }).await;
    for _ in 0..2 {
        produce(&bench, &vec!["1"; OPEN_CHANGES_MAX]).await.unwrap();
    }
    produce(&bench, &["2"]).await.unwrap();
    assert_eq!(offsets(&bench, 2).await, [2 * OPEN_CHANGES_MAX as u64, 0]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_that_is_too_long_fails_its_first_records_without_a_worker() {
    let bench = bench_with(limited(2, Overflow::DropHead)).await;
    produce(&bench, &[""]).await.unwrap();
    let leased = bench.receive(1).await[0];
    produce(&bench, &["", "", ""]).await.unwrap();
    until("one dead letter", || bench.dead_letters() == 1).await;
    assert_eq!(bench.answer(leased.0, retry()).await, Done);
    assert_eq!(offsets(&bench, 10).await, [2, 3]);
    assert_eq!(bench.dead_letters(), 2);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_rejects_records_until_one_is_leased() {
    let mut bench = bench_with(limited(2, Overflow::RejectPublish)).await;
    produce(&bench, &["", ""]).await.unwrap();
    bench.restart().await;
    let error = produce(&bench, &[""]).await.unwrap_err();
    assert!(matches!(error, Error::State(StateError::QueueFull { max: 2, .. })), "{error}");
    let leased = bench.receive(1).await[0];
    produce(&bench, &[""]).await.unwrap();
    assert_eq!(bench.answer(leased.0, retry()).await, Done);
    assert_eq!(offsets(&bench, 10).await, [0, 1, 2], "no accepted record is given up");
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_single_active_consumer_a_poll_waits_until_no_record_is_leased() {
    let single = DeploymentPatch { single_active_consumer: Some(true), ..Default::default() };
    let bench = bench_with(single).await;
    produce(&bench, &["", ""]).await.unwrap();
    let leased = bench.receive(1).await[0];
    assert_eq!(bench.receive(1).await, []);
    let waiting = bench.send(QueuePoll { max: 1, wait_ms: 30_000, ..QueuePoll::new(queue()) });
    let (polled, _) = tokio::join!(waiting, bench.answer(leased.0, Disposition::Ack));
    assert_eq!(polled.unwrap().records[0].1.offset.0, 1);
    bench.engine.shutdown().await.unwrap();
}
