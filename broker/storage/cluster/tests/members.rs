//! Shard ownership among brokers, without engines.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use logmill_cluster::{Bucket, Members};
use logmill_log::{BrokerAddress, Cluster, EssentialTasks};
use logmill_model::ShardId;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use tokio::time::timeout;

const SOON: Duration = Duration::from_secs(20);
/// Longer than it takes to notice a dead broker.
const WHILE: Duration = Duration::from_secs(6);

fn owns(shards: &BTreeSet<ShardId>) -> bool {
    shards.contains(&ShardId(0))
}

async fn start(store: &Arc<InMemory>, id: u32) -> Arc<dyn Cluster> {
    let bucket = Bucket::in_store(Arc::clone(store) as _, Path::default(), "memory:", false);
    let members: Arc<dyn Cluster> =
        Members::new(Arc::new(bucket.await.unwrap()), id, None).await.unwrap();
    Arc::clone(&members).join(BrokerAddress::default(), &EssentialTasks::default()).await;
    members
}

async fn becomes_owner(broker: &Arc<dyn Cluster>, within: Duration) -> bool {
    timeout(within, broker.assigned().wait_for(owns)).await.is_ok()
}

#[tokio::test]
async fn shard_fails_over_and_stays_when_the_old_owner_returns() {
    let store = Arc::new(InMemory::new());
    let first = start(&store, 1).await;
    assert!(becomes_owner(&first, SOON).await);
    let second = start(&store, 2).await;
    assert!(!becomes_owner(&second, WHILE).await, "the first one is alive");
    // Simulate a crash: peers are not notified.
    drop(first);
    assert!(becomes_owner(&second, SOON).await);
    let first = start(&store, 1).await;
    assert!(!becomes_owner(&first, WHILE).await, "the second one is alive");
    assert!(owns(&second.assigned().borrow()));
    // A planned handoff does not wait for failure detection.
    second.leave().await;
    second.release(ShardId(0)).await;
    assert!(becomes_owner(&first, Duration::from_secs(1)).await);
}

#[tokio::test]
async fn only_a_crash_is_reported_and_it_does_not_delay_later_handoffs() {
    let store = Arc::new(InMemory::new());
    let crashed = start(&store, 1).await;
    assert!(becomes_owner(&crashed, SOON).await);
    let leaving = start(&store, 2).await;
    drop(crashed);
    assert!(becomes_owner(&leaving, SOON).await);
    leaving.settled(ShardId(0)).await;
    let last = start(&store, 3).await;
    let mut brokers = last.brokers();
    assert!(timeout(SOON, brokers.wait_for(|brokers| brokers.len() == 2)).await.is_ok());
    leaving.leave().await;
    leaving.release(ShardId(0)).await;
    assert!(becomes_owner(&last, SOON).await);
    // The last heartbeat of the crashed broker still lists the shard.
    assert!(timeout(Duration::ZERO, last.settled(ShardId(0))).await.is_ok());
    drop(leaving);
    assert!(timeout(SOON, brokers.wait_for(|brokers| brokers.len() == 1)).await.is_ok());
    let health = last.health();
    assert!(health.dead.iter().map(|broker| broker.id).eq([1]), "{health:?}");
    assert!(health.unowned.is_empty());
}

#[tokio::test]
async fn only_one_of_the_brokers_that_start_at_once_opens_the_shard() {
    // Writes are slower than lists, so that each broker at first misses the others.
    let slow = ThrottleConfig {
        wait_put_per_call: Duration::from_millis(50),
        ..ThrottleConfig::default()
    };
    let store = Arc::new(ThrottledStore::new(InMemory::new(), slow));
    let bucket =
        Arc::new(Bucket::in_store(store, Path::default(), "memory:", false).await.unwrap());
    let mut brokers: Vec<Arc<dyn Cluster>> = Vec::new();
    for id in 1..=3 {
        brokers.push(Members::new(Arc::clone(&bucket), id, None).await.unwrap());
    }
    let tasks = EssentialTasks::default();
    join_all(
        brokers.iter().map(|broker| Arc::clone(broker).join(BrokerAddress::default(), &tasks)),
    )
    .await;
    assert!(select_all(brokers.iter().map(|broker| Box::pin(becomes_owner(broker, SOON)))).await.0);
    let is_owner =
        join_all(brokers.iter().map(|broker| becomes_owner(broker, Duration::from_secs(1))));
    assert_eq!(is_owner.await.into_iter().filter(|is_owner| *is_owner).count(), 1);
}
