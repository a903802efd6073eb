//! Writes the bucket and the backup of a cluster with two shards that forward records to each other.
//!
//! ```text
//! hops (shard 1) ── mover ──▶ in (spread) ── looker ──▶ far (shard 1, full)
//!                                              ▲
//!                                       rates (shard 1)
//! ```

use std::path::Path;

use logmill_engine::clock;
use logmill_model::World;
use logmill_tests::golden::{Store, produce, produce_spread, wait_until_queued};
use logmill_tests::{Broker, DataDir, Program, until};

use crate::guest;
use crate::storage::copy_kept;

pub(crate) async fn write(program: Program, to: &Path) {
    let log = DataDir::new();
    let setup = Store::Bucket.new_setup(&log);
    let broker = Broker::start_with(program, setup).await;
    for topic in [
        "hops --shard-offset 1",
        "in --partitions 2",
        "rates --shard-offset 1 --compact",
        "far --shard-offset 1 --on-full reject --retention-bytes 1MiB",
    ] {
        broker.run(&format!("topic create {topic}")).await.ok();
    }
    produce(&broker, "rates", "rate", &["7"]).await;
    let module = guest("stream").await;
    broker.deploy("mover", World::Consumer, &module, "--on hops --out in --from earliest").await;
    let flags = "--on in --out far --table rates --from earliest";
    broker.deploy("looker", World::Consumer, &module, flags).await;
    produce_spread(&broker).await;
    let has_arrived = async || (broker.values("far").await.len() == 8).then_some(());
    until("the first outputs arrive", has_arrived).await;

    broker.run("topic alter far --retention-bytes 1 --yes").await.ok();
    produce_spread(&broker).await;
    wait_until_queued(&broker).await;
    let backup = broker.back_up().await;
    assert!(broker.terminate().await.0.success());

    copy_kept(log.path(), &to.join("spread"));
    let copy = to.join("spread-backup");
    for shard in ["shard-0", "shard-1"] {
        copy_kept(&backup.path().join(shard), &copy.join(shard));
    }
    std::fs::copy(backup.path().join("shards.json"), copy.join("shards.json")).unwrap();
    std::fs::write(to.join("spread.time"), format!("{}\n", clock::now().0)).unwrap();
}
