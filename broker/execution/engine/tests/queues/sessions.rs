//! Sessions, whose leases end with them instead of after a timeout.

use logmill_engine::{
    CatalogError, Credit, Error, Principal, RetryPosition, RuntimeError, Session, SessionRole,
    WaitReason,
};
use logmill_model::Backoff;
use logmill_wire::{Disposition, LeaseId, QueuePoll, SettleOutcome};

use super::{Bench, LEASE_MS, ordered, queue, retry, settings};
use crate::harness::changes::Changes;

const CREDIT: Credit = Credit { records: 10 };

async fn open(bench: &Bench, is_exclusive: bool) -> Result<Session, Error> {
    let role = if is_exclusive { SessionRole::Exclusive } else { SessionRole::Consumer };
    bench.engine.queues().open_session(&queue(), "worker".to_owned(), role, None).await
}

/// The lease, offset and attempt of each received record.
async fn receive(session: &Session, credit: Credit, wait_ms: u64) -> Vec<(LeaseId, u64, u32)> {
    let polled = session.receive(&Principal::Operator, credit, wait_ms).await.unwrap();
    polled.records.into_iter().map(|(id, record)| (id, record.offset.0, record.attempt)).collect()
}

async fn attempts(session: &Session) -> Vec<(u64, u32)> {
    let received = receive(session, CREDIT, 30_000).await;
    received.into_iter().map(|(_, offset, attempt)| (offset, attempt)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_of_a_session_is_an_attempt_without_backoff() {
    let mut request = settings();
    request.patch.backoff = Some(Backoff::Fixed(3_600_000));
    let bench = Bench::new(request).await;
    bench.produce(&[""]).await;
    let first = open(&bench, false).await.unwrap();
    assert_eq!(attempts(&first).await, [(0, 1)]);
    bench.produce(&[""]).await;
    drop(first);
    let second = open(&bench, false).await.unwrap();
    assert_eq!(attempts(&second).await, [(0, 2), (1, 1)]);
    drop(second);
    let third = open(&bench, false).await.unwrap();
    assert_eq!(attempts(&third).await, [(1, 2)]);
    assert_eq!(bench.dead_letters(), 1);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_of_a_session_outlasts_time_and_a_redeploy_but_not_a_start() {
    let mut bench = Bench::new(settings()).await;
    bench.produce(&[""]).await;
    let before = open(&bench, false).await.unwrap();
    assert_eq!(attempts(&before).await, [(0, 1)]);
    bench.mock_clock.advance(2 * LEASE_MS);
    let mut request = settings();
    request.patch.max_attempts = Some(3);
    bench.engine.deploy(request).await.unwrap();
    assert_eq!(bench.receive(1).await, []);
    bench.restart().await;
    let after = open(&bench, false).await.unwrap();
    assert_eq!(attempts(&after).await, [(0, 2)]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unsettled_records_use_credit() {
    let bench = Bench::new(settings()).await;
    bench.produce(&["", "", "", ""]).await;
    let session = open(&bench, false).await.unwrap();
    let two = Credit { records: 2 };
    let first = receive(&session, two, 0).await;
    assert_eq!(first.len(), 2);
    assert_eq!(receive(&session, two, 0).await, []);
    let ack = vec![(first[0].0, Disposition::Ack)];
    let outcomes = session.settle(ack, &WaitReason::to_string).await.unwrap();
    assert_eq!(outcomes, [SettleOutcome::Done]);
    assert_eq!(receive(&session, two, 0).await.len(), 1);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canceled_receive_returns_its_records() {
    let bench = Bench::new(settings()).await;
    bench.produce(&[""]).await;
    let session = open(&bench, false).await.unwrap();
    // Polled once, which sends the request to the lane.
    bench.storage.hold_syncs();
    let mut canceled = Box::pin(receive(&session, CREDIT, 30_000));
    tokio::select! {
        biased;
        _ = &mut canceled => unreachable!("its lease is not durable"),
        () = std::future::ready(()) => {}
    }
    bench.storage.wait_for_held_sync();
    bench.storage.release_syncs();
    drop(canceled);
    assert_eq!(attempts(&session).await, [(0, 1)]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exclusive_session_is_the_only_consumer() {
    let bench = Bench::new(settings()).await;
    let count = || bench.engine.reports().describe(&queue()).unwrap().sessions;
    let shared = open(&bench, false).await.unwrap();
    assert!(matches!(
        open(&bench, true).await,
        Err(Error::Runtime(RuntimeError::ConsumerConflict(_)))
    ));
    assert_eq!(count(), 1);
    drop(shared);
    let exclusive = open(&bench, true).await.unwrap();
    assert!(matches!(
        open(&bench, false).await,
        Err(Error::Runtime(RuntimeError::ConsumerConflict(_)))
    ));
    assert!(matches!(
        bench.send(QueuePoll::new(queue())).await,
        Err(Error::Runtime(RuntimeError::ConsumerConflict(_)))
    ));
    drop(exclusive);
    assert_eq!(count(), 0);
    assert_eq!(bench.receive(1).await, []);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_ends_with_its_queue_although_the_name_is_reused() {
    let bench = Bench::new(settings()).await;
    let session = open(&bench, false).await.unwrap();
    bench.engine.delete(&queue()).await.unwrap();
    session.deleted().await;
    bench.engine.deploy(settings()).await.unwrap();
    let received = session.receive(&Principal::Operator, CREDIT, 0).await;
    assert!(matches!(received, Err(Error::Catalog(CatalogError::UnknownDeployment(_)))));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_gets_retries_in_the_order_of_their_offsets() {
    let bench = Bench::new(settings()).await;
    bench.produce(&["", "", ""]).await;
    let session = open(&bench, false).await.unwrap();
    for (id, ..) in receive(&session, CREDIT, 0).await.into_iter().rev() {
        let retry = Disposition::Retry { after_ms: Some(0), reason: String::new() };
        session.settle(vec![(id, retry)], &WaitReason::to_string).await.unwrap();
        bench.mock_clock.advance(1);
    }
    for (records, wait_ms) in [(1, 0), (2, 30_000), (3, 0)] {
        let received = receive(&session, Credit { records }, wait_ms).await;
        assert_eq!(received[0].1, u64::from(records) - 1);
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_sessions_get_records_round_robin_within_their_credit() {
    let bench = Bench::new(settings()).await;
    let first = open(&bench, false).await.unwrap();
    let second = open(&bench, false).await.unwrap();
    let third = open(&bench, false).await.unwrap();
    let offsets = async |session: &Session, records: u32| -> Vec<u64> {
        let received = receive(session, Credit { records }, 30_000).await;
        received.into_iter().map(|(_, offset, _)| offset).collect()
    };
    // The first poll of each receive sends its request to the lane.
    let (first, second, third, _) = tokio::join!(
        Box::pin(offsets(&first, 10)),
        Box::pin(offsets(&second, 1)),
        Box::pin(offsets(&third, 10)),
        Box::pin(async {
            // Its reply shows that the lane has the earlier requests.
            assert_eq!(bench.receive(1).await, []);
            bench.produce(&["", "", "", "", "", ""]).await;
        }),
    );
    assert_eq!([first, second, third], [vec![0, 3, 5], vec![1], vec![2, 4]]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_without_records_ends_and_one_commit_leases_a_window() {
    let bench = Bench::new(settings()).await;
    let session = open(&bench, false).await.unwrap();
    assert_eq!(receive(&session, CREDIT, 20).await, []);
    bench.produce(&[""; 200]).await;
    assert_eq!(receive(&session, Credit { records: 200 }, 30_000).await.len(), 200);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_passive_session_gets_only_what_waiting_consumers_have_no_credit_for() {
    let bench = Bench::new(settings()).await;
    let queues = bench.engine.queues();
    let queue = queue();
    let consumer = open(&bench, false).await.unwrap();
    let passive =
        queues.open_session(&queue, "worker".to_owned(), SessionRole::Passive, None).await.unwrap();
    for round in 1..=20 {
        bench.produce(&["", ""]).await;
        // The unsettled records of earlier rounds leave each session credit for one.
        let credit = Credit { records: round };
        let (first, second) = tokio::join!(
            Box::pin(receive(&consumer, credit, 30_000)),
            Box::pin(receive(&passive, credit, 0)),
        );
        let end = u64::from(round) * 2;
        assert_eq!((first[0].1, second[0].1), (end - 2, end - 1));
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_stays_at_the_back_after_a_start_unless_the_queue_is_ordered() {
    for (request, expected) in
        [(settings(), [(1, 1), (0, 2), (2, 1)]), (ordered(), [(0, 2), (1, 1), (2, 1)])]
    {
        let mut bench = Bench::new(request).await;
        bench.produce(&["a", "b"]).await;
        let session = open(&bench, false).await.unwrap();
        session.set_retry_position(RetryPosition::Back);
        let (id, ..) = receive(&session, Credit { records: 1 }, 0).await[0];
        session.settle(vec![(id, retry())], &WaitReason::to_string).await.unwrap();
        bench.produce(&["c"]).await;
        bench.restart().await;
        assert_eq!(attempts(&open(&bench, false).await.unwrap()).await, expected);
        bench.engine.shutdown().await.unwrap();
    }
}
