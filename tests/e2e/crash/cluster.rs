//! Every input has exactly one outcome while a cluster's brokers are killed and frozen, and its
//! object store is restarted.

use std::time::Duration;

use logmill_client::{Client, Counts, DeploymentStatus, ProducerOptions, World};
use logmill_tests::outcomes::{Inputs, Sender, Verb};
use logmill_tests::{Cluster, ObjectStore, Rng, guest, pause, soak, until};
use tokio::time::Instant;

use crate::PROGRAM;

const INPUTS: u64 = 20_000;
const INPUTS_PER_SECOND: u64 = 500;
/// Maximum time between two faults.
const FAULT_INTERVAL_MAX: Duration = Duration::from_secs(6);
/// Longer than an unresponsive owner keeps its log.
const FREEZE_TIME: Duration = Duration::from_secs(7);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_input_has_one_outcome_despite_broker_failures() {
    every_input_has_one_outcome(ObjectStore::directory()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs SeaweedFS and curl"]
async fn every_input_has_one_outcome_despite_broker_and_store_failures() {
    every_input_has_one_outcome(ObjectStore::s3().await).await;
}

async fn every_input_has_one_outcome(store: ObjectStore) {
    let total = INPUTS.max(soak().as_secs() * INPUTS_PER_SECOND);
    let mut rng = Rng::new();
    let inputs = Inputs::default();
    let component = guest("scripted").await;
    let mut cluster = Cluster::spread(PROGRAM, store, 3, 2).await;
    let broker = &cluster.brokers[&0];
    for topic in ["in", "out"] {
        broker
            .run(&format!("topic create {topic} --partitions 4 --shard-offset 1 --no-spread"))
            .await
            .ok();
    }
    let flags =
        "--on in --out out --from earliest --order key --max-attempts 3 --backoff fixed:20ms";
    broker.deploy("c", World::Consumer, &component, flags).await;
    let client = broker.client().await;
    let producing = tokio::spawn(produce(client.clone(), inputs.clone(), total, rng.fork()));
    let mut faults = 0;
    while !producing.is_finished() || faults < 4 {
        pause(rng.time_up_to(FAULT_INTERVAL_MAX)).await;
        // The controller shard has the names and tokens, the second one the records.
        let owner = cluster.owner_of(rng.between(0, 1) as u16).await;
        match faults % 4 {
            0 | 2 => cluster.kill_and_restart(owner).await,
            1 => {
                cluster.brokers[&owner].freeze();
                pause(FREEZE_TIME).await;
                cluster.brokers[&owner].thaw();
            }
            _ => cluster.store.restart().await,
        }
        faults += 1;
    }
    producing.await.unwrap();
    let admin = client.admin();
    let started = Instant::now();
    until("all are handled", async || {
        let found = admin.deployment("c".parse().unwrap()).await.ok()?;
        let Counts { done, dropped, dead_lettered, .. } = found.counts;
        let is_done = done + dropped + dead_lettered == total;
        (is_done && found.state == DeploymentStatus::Running).then_some(())
    })
    .await;
    eprintln!("{total} inputs, {faults} faults, {:?} to settle", started.elapsed());
    let summary = inputs.check(&cluster.brokers[&0], "c").await;
    assert_eq!((summary.acked as u64, summary.unknown), (total, 0));
}

async fn produce(client: Client, inputs: Inputs, total: u64, mut rng: Rng) {
    let options =
        ProducerOptions { retry_for: Duration::from_secs(120), ..ProducerOptions::default() };
    let producer = client.producer_with("in".parse().unwrap(), options).await.unwrap();
    let mut sender = Sender::new(producer, &inputs);
    for id in 0..total {
        let verb = match rng.between(1, 100) {
            1..=2 => Verb::Flaky(1),
            3..=6 => Verb::Drop,
            7 => Verb::Reject,
            8..=10 => Verb::Done(3),
            _ => Verb::Done(1),
        };
        let key = format!("k{}", rng.between(1, 2000));
        assert!(sender.send(id, &key, verb).await, "the producer failed");
        if id % 100 == 0 {
            // About 2,000 per second, so that records are always in flight.
            pause(Duration::from_millis(50)).await;
        }
    }
    sender.finish().await;
}
