//! A consumer's records keep exactly one outcome if the broker is killed at any disk step, or
//! before any call.

use logmill_client::{DeploymentStatus, World};
use logmill_tests::outcomes::{Inputs, Sender, Verb};
use logmill_tests::{Broker, CountFrom, DataDir, Rng, Setup, guest, lethal, rounds, soaks, within};

use crate::PROGRAM;
use crate::crash::sweep::{Killed, Sweep};

const PARTITIONS: u32 = 2;
const KEYS: u64 = 3;
/// Large enough that no id is the prefix of another.
const FIRST_ID: u64 = 100;
/// Several inputs for each verb; others with the same key follow a failing one.
const VERBS: [Verb; 14] = [
    Verb::Done(1),
    Verb::Flaky(1),
    Verb::Drop,
    Verb::Done(2),
    Verb::Reject,
    Verb::Fail,
    Verb::Done(0),
    Verb::Retry,
    Verb::Done(1),
    Verb::Flaky(1),
    Verb::Reject,
    Verb::Drop,
    Verb::Fail,
    Verb::Done(1),
];

/// A data directory with a paused deployment and its pending inputs.
async fn prepared(order: &str) -> (DataDir, Inputs) {
    let component = guest("scripted").await;
    let data = DataDir::new();
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.create_topic("in", PARTITIONS).await;
    let flags = format!(
        "--on in --out out --from earliest --paused --order {order} --max-attempts 2 --backoff fixed:1ms"
    );
    broker.deploy("c", World::Consumer, &component, &flags).await;
    let client = broker.client().await;
    let producer = client.producer("in".parse().unwrap()).await.unwrap();
    let inputs = Inputs::default();
    let mut sender = Sender::new(producer, &inputs);
    for (id, verb) in (FIRST_ID..).zip(VERBS) {
        assert!(sender.send(id, &format!("k{}", id % KEYS), verb).await);
    }
    sender.finish().await;
    client.close().await;
    broker.terminate().await;
    (data, inputs)
}

/// Runs until all inputs have their outcome, or the broker is killed.
async fn work(broker: &Broker) {
    let working = async {
        broker.run("module resume c").await;
        let Ok(client) = broker.try_client().await else { return broker.exited().await };
        loop {
            let Ok(found) = client.admin().deployment("c".parse().unwrap()).await else {
                return broker.exited().await;
            };
            if found.state == DeploymentStatus::Running
                && found.lanes.iter().all(|lane| lane.lag == 0)
            {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    let either = async {
        tokio::select! {
            () = working => {}
            () = broker.exited() => {}
        }
    };
    within("the inputs are handled or the broker exits", either).await;
}

/// Restarts the broker without faults and checks the outcomes.
async fn finish(data: &DataDir, inputs: &Inputs) {
    let broker = Broker::start_on(PROGRAM, data).await;
    broker.run("module resume c").await;
    broker.settled("c").await;
    let summary = inputs.check(&broker, "c").await;
    assert_eq!(summary.acked, VERBS.len());
    broker.kill().await;
}

async fn kill_at_any_step(order: &str, every: u64) {
    let (data, inputs) = prepared(order).await;
    let every = if soaks() { 1 } else { every };
    let path = "journal/";
    let from = CountFrom::Armed;
    let sweep = Sweep { data: &data, config: None, path, from, every };
    let act = async |broker: &Broker| {
        broker.arm();
        work(broker).await;
    };
    let check = async |data: DataDir, _: Killed| finish(&data, &inputs).await;
    let steps = sweep.run(act, check).await;
    eprintln!("{steps} steps");
    // The number depends on which commits of the two lanes share a sync.
    assert!(steps >= 8, "{steps} steps");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kill_at_any_step_never_loses_or_duplicates_records_in_partition_order() {
    kill_at_any_step("partition", 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kill_at_any_step_never_loses_or_duplicates_records_in_key_order() {
    kill_at_any_step("key", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kill_before_any_call_never_loses_or_duplicates_records() {
    let (data, inputs) = prepared("key").await;
    let mut rng = Rng::new();
    let every = if soaks() { 1 } else { 4 };
    for _ in rounds(1) {
        let first = FIRST_ID + rng.between(0, every - 1);
        let last = FIRST_ID + VERBS.len() as u64 - 1;
        for id in (first..=last).step_by(usize::try_from(every).unwrap()) {
            let data = data.copy();
            let wrapper = vec!["env".to_owned(), format!("{}={id} ", lethal::VARIABLE)];
            let setup = Setup { wrapper, ..Setup::on(&data) };
            let broker = Broker::start_with(PROGRAM, setup).await;
            work(&broker).await;
            assert!(broker.has_exited(), "the broker must exit before the call for {id}");
            finish(&data, &inputs).await;
        }
    }
}
