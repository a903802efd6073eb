//! Tests the rate of a queue. A test checks only that records are not leased too fast.

use std::time::{Duration, Instant};

use logmill_engine::{Credit, Principal, SessionRole};
use logmill_model::Update;
use logmill_wire::{DeployRequest, QueuePoll};

use super::{Bench, queue, settings};

fn limited(rate: &str) -> DeployRequest {
    let mut request = settings();
    request.patch.rate = Some(Update::Set(rate.parse().unwrap()));
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_without_a_token_leases_nothing_and_reports_why() {
    let bench = Bench::new(limited("1/h")).await;
    bench.produce(&["", "", ""]).await;
    assert_eq!(bench.receive(10).await, []);

    let lane = bench.engine.reports().describe(&queue()).unwrap().lanes.remove(0);
    assert_eq!((lane.waiting.as_deref(), lane.parked), (Some("throttled to 1/h"), 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn long_polls_and_sessions_are_woken_and_share_the_rate() {
    const RECORDS: usize = 40;
    let started = Instant::now();
    let bench = Bench::new(limited("100/s")).await;
    bench.produce(&[""; RECORDS]).await;
    let queues = bench.engine.queues();
    let name = queue();
    let session = queues.open_session(&name, "worker".to_owned(), SessionRole::Consumer, None);
    let session = session.await.unwrap();

    let mut leased = 0;
    for turn in 0..RECORDS {
        let polled = if turn % 2 == 0 {
            bench.send(QueuePoll { max: 10, wait_ms: 20_000, ..QueuePoll::new(queue()) }).await
        } else {
            session.receive(&Principal::Operator, Credit { records: 40 }, 20_000).await
        };
        let records = polled.unwrap().records.len();
        assert!(records > 0, "a waiting worker is woken by the next token");
        leased += records;
        assert!(started.elapsed() >= Duration::from_millis(10 * leased as u64));
        if leased == RECORDS {
            break;
        }
    }
}
