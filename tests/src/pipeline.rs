//! A pipeline of two stream modules whose results follow from its stored inputs.
//!
//! `rekey` counts the records of each key, and writes each to `mid` with a group as its new key. `windows`
//! follows its watermark, looks the group up in the table `rates`, and counts the group's records per window.

use std::collections::BTreeMap;

use logmill_client::{Client, ConsumedRecord, Record, World};
use serde_json::{Value, json};

use crate::{Broker, Connector, Program, guest, read_all, record, text, until, within};

/// The partition count of all topics except the table. Two or three shards divide it.
pub const PARTITIONS: u32 = 6;
const KEYS: u64 = 24;
const GROUPS: u64 = 5;
const WINDOW_MS: u64 = 1000;
/// After all inputs, but not in the future.
const END_MS: u64 = 100_000_000_000;

/// Sequences of values, by what they have in common.
type Results = BTreeMap<String, Vec<String>>;

/// The key and the value of an input. The value is both JSON and a script of the guest `stream`.
#[must_use]
pub fn input(source: &str, id: u64, time_ms: u64) -> (String, String) {
    let key = format!("{source}-{}", id % KEYS);
    let group = id % GROUPS;
    let script = format!(
        ";say {id};count n;forward group{group} say {key}/{id};lookup rates group{group};window {WINDOW_MS};"
    );
    (key, json!({"id": id, "script": script, "time": time_ms}).to_string())
}

/// Creates the topics and the deployments. `table_flags` are flags of `logmill topic create`.
pub async fn deploy(broker: &Connector, sources: &[&str], grace: &str, table_flags: &str) {
    for topic in sources.iter().chain(&["mid", "out"]) {
        broker.create_topic(topic, PARTITIONS).await;
    }
    broker.run(&format!("topic create rates --compact {table_flags}")).await.ok();
    for group in 0..GROUPS {
        broker.run(&format!("produce rates rate{group} --key group{group}")).await.ok();
    }
    let component = guest("stream").await;
    let on = sources.join(" --on ");
    let flags =
        format!("--on {on} --out mid --from earliest --event-time json:/time --grace {grace}");
    broker.deploy("rekey", World::Consumer, &component, &flags).await;
    let flags = "--on mid --out out --from earliest --event-time upstream --table rates";
    broker.deploy("windows", World::Consumer, &component, flags).await;
}

/// The key, the ID and the event time of each stored input, by partition and offset.
pub async fn stored(client: &Client, source: &str) -> Vec<(String, u64, u64)> {
    let parse = |consumed: &ConsumedRecord| {
        let value: Value = serde_json::from_str(text(&consumed.record)).unwrap();
        let id = value["id"].as_u64()?;
        Some((key_of(consumed), id, value["time"].as_u64().unwrap()))
    };
    read_all(client, source).await.iter().filter_map(parse).collect()
}

/// Closes all windows. Then checks that each stored input had one outcome, in the order of its key, and that
/// a standalone broker has the same results for these inputs.
pub async fn check(program: Program, broker: &Connector, sources: &[&str], grace: &str) {
    let client = broker.client().await;
    let end = Record { key: None, ..record("", json!({"time": END_MS}).to_string()) };
    let mut inputs = Vec::new();
    for source in sources {
        inputs.extend(stored(&client, source).await);
        let ends = (0..PARTITIONS).map(|partition| (partition, end.clone())).collect();
        send(&client, source, ends).await;
    }
    let expected = expected(&inputs);
    let found = results(broker, &expected).await;
    assert_same(&found, &expected, "the inputs");
    let counts = broker.describe("rekey").await.counts;
    let total = inputs.len() + sources.len() * PARTITIONS as usize;
    assert_eq!((counts.done, counts.dropped, counts.dead_lettered), (total as u64, 0, 0));

    let standalone = Broker::start(program).await;
    deploy(&standalone, sources, grace, "").await;
    let copier = standalone.client().await;
    for source in sources {
        let records = read_all(&client, source).await.into_iter();
        send(&copier, source, records.map(|read| (read.partition, read.record)).collect()).await;
    }
    assert_same(&found, &results(&standalone, &expected).await, "a standalone broker");
}

/// Produces each record to its partition.
pub async fn send(client: &Client, topic: &str, records: Vec<(u32, Record)>) {
    let producer = client.producer(topic.parse().unwrap()).await.unwrap();
    for (partition, record) in records {
        // The flush returns the outcome.
        let _ticket = producer.send_to(partition, record).await.unwrap();
    }
    within("all records are acked", producer.flush()).await.unwrap();
}

fn key_of(consumed: &ConsumedRecord) -> String {
    String::from_utf8(consumed.record.key.as_ref().expect("a key").to_vec()).unwrap()
}

/// Adds a record of `out`. Only those that have the same group and come from the same key have an order.
fn add_output(results: &mut Results, value: &str) {
    let sequence = value.split_once('/').map_or("unordered", |(group_and_key, _)| group_and_key);
    results.entry(format!("out {sequence}")).or_default().push(value.to_owned());
}

fn sorted(mut results: Results) -> Results {
    results.entry("out unordered".to_owned()).or_default().sort();
    results
}

fn expected(inputs: &[(String, u64, u64)]) -> Results {
    let mut results = Results::new();
    let mut windows = BTreeMap::<(u64, u64), u64>::new();
    for (key, id, time_ms) in inputs {
        let of_key = results.entry(format!("mid {key}")).or_default();
        let count = of_key.len() / 2 + 1;
        of_key.extend([format!("{key} {id}"), format!("{key} n={count}")]);
        let group = id % GROUPS;
        add_output(&mut results, &format!("group{group} {key}/{id}"));
        add_output(&mut results, &format!("group{group} group{group}=rate{group}"));
        *windows.entry((group, time_ms / WINDOW_MS * WINDOW_MS)).or_default() += 1;
    }
    for ((group, start_ms), count) in windows {
        add_output(&mut results, &format!("group{group} {start_ms}:{count}"));
    }
    sorted(results)
}

/// Reads the results once there are as many as expected, and no more are on their way.
async fn results(broker: &Connector, expected: &Results) -> Results {
    let client = broker.client().await;
    let admin = client.admin();
    let outputs = expected.iter().filter(|(name, _)| name.starts_with("out "));
    let count: u64 = outputs.map(|(_, values)| values.len() as u64).sum();
    until("all windows have closed", async || {
        let windows = admin.deployment("windows".parse().unwrap()).await.ok()?;
        assert_eq!(windows.counts.dead_lettered, 0, "no record is late");
        (admin.topic("out".parse().unwrap()).await.ok()?.records() >= count).then_some(())
    })
    .await;
    for name in ["rekey", "windows"] {
        broker.settled(name).await;
        until("all outputs have arrived", async || {
            admin.status().await.ok()?.forwarding.is_empty().then_some(())
        })
        .await;
    }
    let mut results = Results::new();
    for consumed in read_all(&client, "mid").await {
        let key = key_of(&consumed);
        if !key.starts_with("group") {
            results
                .entry(format!("mid {key}"))
                .or_default()
                .push(text(&consumed.record).to_owned());
        }
    }
    for consumed in read_all(&client, "out").await {
        add_output(&mut results, text(&consumed.record));
    }
    sorted(results)
}

fn assert_same(found: &Results, expected: &Results, according_to: &str) {
    for name in found.keys().chain(expected.keys()) {
        let [found, expected] =
            [found, expected].map(|results| results.get(name).map_or(&[][..], Vec::as_slice));
        let same = found.iter().zip(expected).take_while(|(one, other)| one == other).count();
        assert_eq!(
            found.get(same),
            expected.get(same),
            "value {same} of {name}, according to {according_to}"
        );
    }
}
