//! A queue with a backlog sleeps, but misses nothing that its sweeps have to notice.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::*;

const TTL_MS: u64 = 30 * 60_000;

/// Lets time pass for timers, but not for the broker's clock.
async fn skip_seconds(seconds: u64) {
    tokio::time::pause();
    let skipped = tokio::time::timeout(Duration::from_secs(seconds), std::future::pending::<()>());
    skipped.await.unwrap_err();
    tokio::time::resume();
}

/// Waits until the lane is not polled for five seconds.
async fn until_asleep(polls: &AtomicUsize) {
    for round in 0.. {
        assert!(round < 20, "the lane keeps waking up");
        skip_seconds(5).await;
        if polls.swap(0, Ordering::Relaxed) == 0 {
            return;
        }
    }
}

#[tokio::test]
async fn a_backlog_sleeps_until_a_trim_a_new_policy_or_a_jump_of_the_clock() {
    let (storage, modules) = (FaultyStorage::default(), tempfile::tempdir().unwrap());
    let (mock_clock, polls) = (MockClock::new(), Arc::new(AtomicUsize::new(0)));
    let counter = Arc::clone(&polls);
    let engine = Engine::open(Options {
        clock: Clock::new(Box::new(mock_clock.clone())),
        create_topics: true,
        before_lane_poll: Some(Arc::new(move || {
            counter.fetch_add(1, Ordering::Relaxed);
        })),
        ..options(&storage, modules.path())
    });
    let bench = Bench { engine: engine.await.unwrap(), storage, modules, mock_clock };
    let policy = TopicPolicy { retention_time_ms: Some(2 * TTL_MS), ..TopicPolicy::default() };
    bench.engine.topics().create(&topic(), 1, policy.or_dropping()).await.unwrap();
    bench.engine.deploy(settings()).await.unwrap();
    let cursor = || bench.engine.reports().describe(&queue()).unwrap().lanes[0].cursor;

    bench.produce(&[""]).await;
    until_asleep(&polls).await;
    bench.mock_clock.advance(3 * TTL_MS);
    until("the removed record is skipped", || cursor() == Offset(1)).await;

    bench.produce(&[""]).await;
    bench.mock_clock.advance(TTL_MS + 1);
    until_asleep(&polls).await;
    let change =
        PolicyChange { ttl_ms: Some(RetentionLimit::Of(TTL_MS)), ..PolicyChange::default() };
    bench.engine.alter_topic(&topic(), &change).await.unwrap();
    until("the new TTL applies", || cursor() == Offset(2)).await;

    bench.produce(&[""]).await;
    until_asleep(&polls).await;
    bench.mock_clock.set_ahead(TTL_MS + 1);
    until("the record expires", || cursor() == Offset(3)).await;
    bench.engine.shutdown().await.unwrap();
}
