//! Spread topics and forwarding in the golden data. `tests/golden/spread.rs` writes them.

use std::path::Path;

use logmill_tests::golden::{SPREAD_KEYS, Store, produce, produce_spread, wait_until_queued};
use logmill_tests::{Broker, DataDir, START_TIME_VARIABLE, Setup, until};

use super::each_format;
use crate::PROGRAM;

/// The outputs for each key: two that have arrived, two that are pending, and two after the restart.
const OUTPUTS: [&str; 6] = ["n=1", "rate=7", "n=2", "rate=7", "n=3", "rate=8"];

#[tokio::test]
async fn forwarding_continues_from_a_golden_bucket() {
    for golden in each_format() {
        let path = golden.path().join("spread");
        let log = DataDir::copy_of(&path);
        Box::pin(continues(&path, Store::Bucket.setup(&log))).await;
    }
}

#[tokio::test]
async fn forwarding_continues_from_the_golden_backup_of_a_cluster() {
    for golden in each_format() {
        let path = golden.path().join("spread-backup");
        let backup = DataDir::copy_of(&path);
        let log = DataDir::new();
        let mut setup = Store::Bucket.setup(&log);
        setup.flags.extend(["--restore-from".to_owned(), backup.path().display().to_string()]);
        Box::pin(continues(&path, setup)).await;
    }
}

async fn continues(path: &Path, mut setup: Setup) {
    let time = std::fs::read_to_string(path.with_file_name("spread.time")).unwrap();
    setup.variables.push((START_TIME_VARIABLE.to_owned(), time.trim().to_owned()));
    let broker = Broker::start_with(PROGRAM, setup).await;
    broker.running("mover").await;
    wait_until_queued(&broker).await;
    expect_outputs(&broker, &OUTPUTS[..2]).await;

    broker.run("topic alter far --retention-bytes 1MiB").await.ok();
    expect_outputs(&broker, &OUTPUTS[..4]).await;
    // The queues keep their order, so a duplicate would arrive before these records.
    produce(&broker, "rates", "rate", &["8"]).await;
    produce_spread(&broker).await;
    expect_outputs(&broker, &OUTPUTS).await;

    // Only the stored shard count spreads a new topic.
    broker.create_topic("new", 2).await;
    let topic = broker.admin().await.topic("new".parse().unwrap()).await.unwrap();
    assert_eq!(topic.shards.len(), 2);
}

/// Waits until each key has exactly these outputs.
async fn expect_outputs(broker: &Broker, outputs: &[&str]) {
    let with_key = |key: &'static str| outputs.iter().map(move |output| format!("{key} {output}"));
    let expected: Vec<String> = SPREAD_KEYS.into_iter().flat_map(with_key).collect();
    let mut found = until("the outputs arrive", async || {
        Some(broker.values("far").await).filter(|found| found.len() >= expected.len())
    })
    .await;
    found.sort_by_key(|value| value.chars().next());
    assert_eq!(found, expected);
}
