//! Records that expire or are removed while no worker polls.

use std::time::Duration;

use logmill_model::{Header, OnExpired, PolicyChange, Record, RecordBatch, RetentionLimit};
use logmill_wire::SettleOutcome::Done;
use logmill_wire::{DeploymentDescription, Disposition, LaneState};
use tokio::time::timeout;

use super::{Bench, ordered, queue, retry, settings};
use crate::harness::changes::Changes;
use crate::harness::topic;

/// Waits until the queue's description satisfies a condition.
pub(super) async fn described(
    bench: &Bench,
    holds: impl Fn(&DeploymentDescription) -> bool,
) -> DeploymentDescription {
    let describe = || bench.engine.reports().describe(&queue()).unwrap();
    let held = timeout(Duration::from_secs(30), async {
        while !holds(&describe()) {
            tokio::task::yield_now().await;
        }
    });
    assert!(held.await.is_ok(), "{:?}", describe());
    describe()
}

#[tokio::test(flavor = "multi_thread")]
async fn new_and_parked_records_expire_without_a_worker() {
    for (on_expired, expected) in [(OnExpired::Drop, (2, 0)), (OnExpired::DeadLetter, (0, 2))] {
        let bench = Bench::new(settings()).await;
        let change = PolicyChange {
            ttl_ms: Some(RetentionLimit::Of(100)),
            on_expired: Some(on_expired),
            ..PolicyChange::default()
        };
        bench.engine.alter_topic(&topic(), &change).await.unwrap();
        bench.produce(&["leased", "parked", "new"]).await;
        let leased = bench.receive(2).await;
        let later = Disposition::Retry { after_ms: Some(3_600_000), reason: String::new() };
        assert_eq!(bench.answer(leased[1].0, later).await, Done);
        bench.mock_clock.advance(100);
        let counts = described(&bench, |found| found.lag() == 1).await.counts;
        assert_eq!((counts.expired, bench.dead_letters()), expected);
        assert_eq!(bench.answer(leased[0].0, Disposition::Ack).await, Done);
        bench.engine.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_expires_behind_others_that_do_not() {
    let bench = Bench::new(ordered()).await;
    let record = |ttl: Option<&str>| Record {
        key: Some("a".into()),
        headers: ttl.map(|ttl| Header::new("ttl", ttl.to_owned())).into_iter().collect(),
        ..Record::default()
    };
    let records = [record(None), record(None), record(Some("100")), record(None)];
    let batch = RecordBatch::from_records(&records).unwrap();
    bench.engine.topics().produce(&topic(), 0, batch).await.unwrap().await.unwrap();
    bench.mock_clock.advance(100);
    described(&bench, |found| found.counts.expired == 1).await;
    for expected in [0, 1, 3] {
        let [(id, offset, attempt)] = bench.receive(10).await[..] else { panic!("one is due") };
        assert_eq!((offset, attempt), (expected, 1));
        assert_eq!(bench.answer(id, Disposition::Ack).await, Done);
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_records_are_counted_unless_their_worker_acks_them() {
    let mut bench = Bench::new(ordered()).await;
    bench.produce(&["acked", "rejected", "retried", "acked", "new"]).await;
    let leased = bench.receive(3).await;
    let change = PolicyChange {
        retention_time_ms: Some(RetentionLimit::Of(1000)),
        on_unprocessed: Some(logmill_model::OnUnprocessed::Drop),
        ..PolicyChange::default()
    };
    bench.mock_clock.advance(2000);
    bench.engine.alter_topic(&topic(), &change).await.unwrap();
    described(&bench, |found| found.counts.lost == 2).await;
    bench.produce(&["acked"]).await;
    assert_eq!(bench.receive(1).await, [], "its key is still leased");
    let reject = Disposition::Reject { reason: String::new() };
    // A restart drops the lane's copy of the batch, so that no dead letter can be written.
    bench.restart().await;
    let answers = leased.iter().map(|(id, ..)| *id).zip([Disposition::Ack, reject, retry()]);
    assert_eq!(bench.poll(0, answers.collect()).await.outcomes, [Done, Done, Done]);
    assert_eq!(bench.receive(10).await.iter().map(|leased| leased.1).collect::<Vec<_>>(), [5]);
    let found = described(&bench, |found| found.counts.lost == 4).await;
    assert_eq!((found.counts.done, found.counts.dead_lettered), (1, 0));
    assert_eq!(found.lanes[0].state, LaneState::Running);
    assert!(found.lanes[0].removed_ts.is_some());
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_whose_ttl_has_passed_during_its_lease_expires_once_it_is_returned() {
    let bench = Bench::new(settings()).await;
    let change = PolicyChange { ttl_ms: Some(RetentionLimit::Of(100)), ..PolicyChange::default() };
    bench.engine.alter_topic(&topic(), &change).await.unwrap();
    bench.produce(&["leased", "new"]).await;
    let leased = bench.receive(1).await;
    bench.mock_clock.advance(100);
    described(&bench, |found| found.lag() == 1).await;
    assert_eq!(bench.answer(leased[0].0, Disposition::Release).await, Done);
    described(&bench, |found| found.lag() == 0).await;
    bench.engine.shutdown().await.unwrap();
}
