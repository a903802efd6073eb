//! Each HTTP request of a module is sent at least once, always with the same idempotency key,
//! across kills of the broker and the receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use logmill_client::World;
use logmill_tests::{
    Broker, DataDir, Ledger, Received, Receiver, Reply, Rng, Setup, guest, rounds,
};

use crate::PROGRAM;

const KEYS: u64 = 5;
/// Number of inputs per round.
const INPUTS: u64 = 40;

fn respond(request: &Received, before: usize) -> Reply {
    let id: u64 = request.body.split(' ').next().unwrap().parse().unwrap();
    match id % 7 {
        1 if before == 0 => Reply::status(500),
        2 if before == 0 => Reply::Reset,
        _ => Reply::status(200),
    }
}

/// Starts a receiver at a fixed address, so that it can be restarted.
async fn start_receiver(address: SocketAddr, ledger: &Ledger) -> Receiver {
    Receiver::start_at(address, Arc::clone(ledger), Arc::new(respond)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_keeps_its_key_across_broker_and_receiver_kills() {
    let component = guest("stateful").await;
    let mut rng = Rng::new();
    let data = DataDir::new();
    let ledger = Ledger::default();
    let mut receiver = start_receiver(SocketAddr::from(([127, 0, 0, 1], 0)), &ledger).await;
    let address = receiver.address;
    let mut sent = BTreeSet::new();
    for round in rounds(6) {
        if rng.once_in(4) {
            let moment = rng.time_up_to(Duration::from_millis(200));
            Broker::start_and_kill(PROGRAM, Setup::on(&data), moment).await;
        }
        let broker = Broker::start_on(PROGRAM, &data).await;
        if round == 0 {
            broker.create_topic("in", 2).await;
            // Any token will do: the variable exists in every process.
            let flags = format!(
                "--on in --allow-private --allow-http {address} --secret token=env:PATH --backoff fixed:5ms"
            );
            broker.deploy("c", World::Consumer, &component, &flags).await;
        }
        let mut lines = String::new();
        for id in round * INPUTS..(round + 1) * INPUTS {
            sent.insert(id);
            lines += &format!("k{}\t{id} http http://{address}/\n", id % KEYS);
        }
        produce(&broker, &lines).await;
        let wanted = ledger.borrow().len() as u64 + rng.between(0, INPUTS);
        let mut arrived = ledger.subscribe();
        let working = arrived.wait_for(|requests| requests.len() as u64 >= wanted);
        let _ = tokio::time::timeout(Duration::from_millis(2000), working).await;
        if rng.once_in(2) {
            receiver.kill().await;
            receiver = start_receiver(address, &ledger).await;
        }
        broker.kill().await;
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.settled("c").await;
    let requests = sent.len() as u64;
    let described = broker
        .described("c", |status| {
            status.requests.as_ref().is_some_and(|counts| counts.sent >= requests)
        })
        .await;
    assert_eq!(described.requests.unwrap().sent, requests);
    let mut keys = BTreeMap::<u64, BTreeSet<String>>::new();
    for request in ledger.borrow().iter() {
        let id = request.body.split(' ').next().unwrap().parse().unwrap();
        keys.entry(id).or_default().insert(request.key().to_owned());
    }
    assert_eq!(keys.keys().copied().collect::<BTreeSet<_>>(), sent, "every request was sent");
    // A request sent before its outcome was durable would be issued again with a different key.
    let several: Vec<_> = keys.iter().filter(|(_, keys)| keys.len() > 1).collect();
    assert!(several.is_empty(), "{several:?}");
    let all: BTreeSet<&String> = keys.values().flatten().collect();
    assert_eq!(all.len(), keys.len(), "no two requests share a key");
    receiver.kill().await;
}

/// Produces lines `KEY\tVALUE`, each once.
async fn produce(broker: &Broker, lines: &str) {
    let records = lines.lines().map(|line| {
        let (key, value) = line.split_once('\t').unwrap();
        format!("{}\n", serde_json::json!({"key": key, "value": value}))
    });
    let records: String = records.collect();
    let args = ["produce", "in", "--file", "-", "--format", "record"];
    broker.logmill_with_stdin(&args, records.as_bytes()).await.ok();
}
