//! The brokers of a cluster are replaced one at a time, while unmodified clients keep a ledger.
//!
//! `LOGMILL_TEST_EARLIER` names the `logmill` program of another patch release, from which the cluster
//! is upgraded and to which it is rolled back. Without it, both releases are this build.

use std::process::Stdio;

use logmill_tests::{
    Broker, LoadBalancer, ObjectStore, Program, Setup, require_python, until, within,
};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use super::tunnel::proxy::{free_addresses, own_host};
use crate::PROGRAM;

/// Returns the setup of a broker that keeps its addresses across restarts.
fn member(store: &ObjectStore) -> Setup {
    let [http, kafka, amqp] = free_addresses(own_host());
    let url = store.url();
    let flags = format!("--store {url} --shards 3 --http {http} --kafka {kafka} --amqp {amqp}");
    Setup { variables: store.variables(), ..Setup::default() }.with_flags(&flags)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs SeaweedFS, HAProxy, curl, confluent-kafka and pika"]
async fn long_running_a_rolling_upgrade_and_its_rollback_lose_and_duplicate_nothing() {
    let earlier =
        std::env::var("LOGMILL_TEST_EARLIER").map_or(PROGRAM, |path| Program::new(path.leak()));
    let store = ObjectStore::s3().await;
    let setups = [(); 3].map(|()| member(&store));
    let mut brokers = Vec::new();
    for setup in &setups {
        brokers.push(Broker::start_with(earlier, setup.clone()).await);
    }
    let balancer = LoadBalancer::for_brokers(own_host(), &brokers).await;
    until("all shards are open", async || {
        (brokers[0].run("topic create payments --partitions 3").await.code == Some(0)).then_some(())
    })
    .await;
    brokers[0].run("token create anonymous --allow produce --allow consume --topic *").await.ok();
    let application = brokers[0].with_token("app", "--allow admin").await;

    let mut command = Command::new(require_python("confluent_kafka, pika"));
    command.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/upgrade/ledger.py")]);
    command.args([
        balancer.kafka.to_string(),
        format!("amqp://app:{}@{}", application.token(), balancer.amqp),
    ]);
    let mut ledger =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut requests = ledger.stdin.take().unwrap();
    let mut responses = BufReader::new(ledger.stdout.take().unwrap()).lines();
    let mut ask = async |request: &str| {
        requests.write_all(format!("{request}\n").as_bytes()).await.unwrap();
        let response = within(request, responses.next_line()).await.unwrap();
        eprintln!("{request}: {}", response.expect("the script has failed"));
    };

    ask("progress").await;
    for program in [PROGRAM, earlier] {
        for setup in &setups {
            let (status, ..) = brokers.remove(0).terminate().await;
            assert!(status.success(), "{status}");
            ask("progress").await;
            brokers.push(Broker::start_with(program, setup.clone()).await);
            ask("progress").await;
        }
    }
    ask("check").await;
}
