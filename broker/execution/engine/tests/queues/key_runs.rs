//! Leasing several records of a key together, and a queue's delay.

use logmill_model::{Header, Record, RecordBatch};
use logmill_wire::SettleOutcome::{Done, LeaseLost};
use logmill_wire::{Disposition, LeaseId, QueuePoll};

use super::{Bench, LEASE_MS, ordered, queue, retry};

async fn receive(bench: &Bench, max: u32) -> Vec<LeaseId> {
    let poll = QueuePoll { max, key_runs: true, ..QueuePoll::new(queue()) };
    let polled = bench.send(poll).await.unwrap();
    polled.records.into_iter().map(|(id, _)| id).collect()
}

/// The offset and attempt of each lease.
fn attempts(leases: &[LeaseId]) -> Vec<(u64, u32)> {
    leases.iter().map(|id| (id.offset.0, id.attempt)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_stays_blocked_until_its_whole_run_is_settled() {
    let mut bench = Bench::new(ordered()).await;
    bench.produce(&["a", "b", "a", "b", "a", "a", "c"]).await;
    let run = receive(&bench, 3).await;
    assert_eq!(attempts(&run), [(0, 1), (2, 1), (4, 1)]);
    assert_eq!(attempts(&receive(&bench, 10).await), [(1, 1), (3, 1), (6, 1)]);
    bench.restart().await;
    for id in run {
        assert_eq!(receive(&bench, 10).await, []);
        assert_eq!(bench.answer(id, Disposition::Ack).await, Done);
    }
    assert_eq!(attempts(&receive(&bench, 10).await), [(5, 1)]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_of_a_run_returns_alone_once_no_earlier_one_is_leased() {
    let mut request = ordered();
    request.patch.max_attempts = Some(5);
    let mut bench = Bench::new(request).await;
    bench.produce(&["a", "a", "a", "a"]).await;
    let run = receive(&bench, 3).await;
    assert_eq!(bench.answer(run[1], retry()).await, Done);
    assert_eq!(receive(&bench, 10).await, [], "the first record is still leased");
    assert_eq!(bench.answer(run[0], Disposition::Ack).await, Done);
    bench.restart().await;
    let again = receive(&bench, 10).await;
    assert_eq!(attempts(&again), [(1, 2)], "the third record is still leased");
    let extend = Disposition::Extend { lease_ms: 2 * LEASE_MS };
    assert_eq!(bench.answer(run[2], extend).await, Done);
    bench.mock_clock.advance(LEASE_MS);
    assert_eq!(attempts(&receive(&bench, 10).await), [(1, 3)]);
    bench.mock_clock.advance(LEASE_MS);
    assert_eq!(attempts(&receive(&bench, 10).await), [(1, 4), (2, 2), (3, 1)]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_and_a_backlog_of_other_keys_do_not_starve_each_other() {
    let bench = Bench::new(ordered()).await;
    let keys = Vec::from_iter("a a b c d e f g h i j k l m".split(' '));
    bench.produce(&keys).await;
    let first = receive(&bench, 1).await[0];
    assert_eq!(bench.answer(first, retry()).await, Done);
    let mut offsets = Vec::new();
    for _ in 0..12 {
        offsets.push(receive(&bench, 1).await[0].offset.0);
    }
    assert_eq!(offsets, [2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 0, 12]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_lease_is_not_resumed_while_another_worker_has_its_key() {
    let bench = Bench::new(ordered()).await;
    bench.produce(&["a", "a"]).await;
    let run = receive(&bench, 2).await;
    bench.mock_clock.advance(LEASE_MS);
    assert_eq!(attempts(&receive(&bench, 1).await), [(0, 2)]);
    let answers = vec![(run[1], Disposition::Extend { lease_ms: LEASE_MS })];
    let resume = QueuePoll { answers, max: 0, resumes_expired: true, ..QueuePoll::new(queue()) };
    assert_eq!(bench.send(resume).await.unwrap().outcomes, [LeaseLost]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_delivers_a_record_only_after_its_delay() {
    let mut request = ordered();
    request.patch.delay_ms = Some(5000);
    let bench = Bench::new(request).await;
    bench.produce(&["a", "a"]).await;
    bench.mock_clock.advance(4999);
    bench.produce(&["a"]).await;
    assert_eq!((receive(&bench, 10).await, bench.receive(10).await), (Vec::new(), Vec::new()));
    assert_eq!(bench.engine.queues().count_delayed(&queue()).await.unwrap(), 3);
    bench.mock_clock.advance(1);
    assert_eq!(bench.engine.queues().count_delayed(&queue()).await.unwrap(), 1);
    assert_eq!(attempts(&receive(&bench, 10).await), [(0, 1), (1, 1)]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_delay_applies_only_to_messages_of_other_protocols() {
    let mut request = super::settings();
    request.patch.default_delay_ms = Some(20_000);
    let bench = Bench::new(request).await;
    let amqp = Record { headers: vec![Header::new("amqp-properties", "p")], ..Record::default() };
    let batch = RecordBatch::from_records(&[amqp, Record::default()]).unwrap();
    bench.engine.topics().produce(&crate::harness::topic(), 0, batch).await.unwrap().await.unwrap();
    assert_eq!(bench.engine.queues().count_delayed(&queue()).await.unwrap(), 1);
    let early = bench.receive(10).await;
    assert_eq!(early.iter().map(|leased| leased.1).collect::<Vec<_>>(), [1]);
    assert_eq!(bench.engine.queues().count_delayed(&queue()).await.unwrap(), 1);
    bench.mock_clock.advance(20_000);
    let late = bench.receive(10).await;
    assert_eq!(late.iter().map(|leased| (leased.1, leased.2)).collect::<Vec<_>>(), [(0, 1)]);
    bench.engine.shutdown().await.unwrap();
}
