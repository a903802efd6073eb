//! Subscriptions that follow a topic while it changes.

use logmill_client::{StartPosition, SubscribeOptions};
use logmill_tests::{Broker, text, within};

use crate::PROGRAM;

/// Follows a topic that grows twice, and expects each record once.
async fn follow_growth(counts: [u32; 3]) {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", counts[0]).await;
    let client = broker.client().await;
    let options = SubscribeOptions::new("t".parse().unwrap()).from(StartPosition::Latest);
    let mut follower = client.subscribe(options).await.unwrap();
    for count in &counts[1..] {
        broker.run(&format!("topic alter t --partitions {count} --yes")).await.ok();
        for partition in [count - 1, 0] {
            broker.run(&format!("produce t v{count} --partition {partition}")).await.ok();
            let read = within("a record", follower.next()).await.unwrap().unwrap();
            assert_eq!(read.partition, partition);
            assert_eq!(text(&read.record), format!("v{count}"));
        }
    }
}

#[tokio::test]
async fn a_follower_reads_added_partitions_from_their_first_record() {
    follow_growth([1, 2, 4]).await;
}

#[tokio::test]
async fn a_follower_reads_more_added_partitions_than_it_has_streams() {
    follow_growth([1, 300, 301]).await;
}
