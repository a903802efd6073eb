//! Module state stays consistent with the outputs across deploys, restarts and kills.

use std::collections::BTreeMap;

use logmill_client::World;
use logmill_tests::{Broker, guest};
use serde::Deserialize;
use serde_json::Value;

use crate::PROGRAM;

const STATEFUL: &str = "stateful";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    topic: String,
    partition: u32,
    key: String,
    value: Value,
    #[serde(default, rename = "raw")]
    _is_raw: bool,
}

fn entry(topic: &str, partition: u32, key: &str, value: impl Into<Value>) -> String {
    let value = value.into();
    format!("{topic}/{partition} {key}={value}")
}

async fn produce(broker: &Broker, topic: &str, partition: u32, values: &[&str]) {
    let lines = values.join("\n");
    let partition = partition.to_string();
    let args = ["produce", topic, "--partition", &partition, "--file", "-"];
    broker.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
}

/// The lines printed by `module state`.
async fn state(broker: &Broker, args: &str) -> Vec<String> {
    let line = format!("module state r {args} -o json");
    let result = broker.logmill(&line.split(' ').collect::<Vec<_>>()).await.ok();
    let entries: Vec<Entry> = result.json();
    entries.into_iter().map(|row| entry(&row.topic, row.partition, &row.key, row.value)).collect()
}

#[tokio::test]
async fn a_count_continues_after_failures_a_restart_and_a_kill() {
    let component = guest(STATEFUL).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    let inputs = [
        "0 count a",
        "1 count a fail",
        "2 count a drop",
        "3 count a reject",
        "4 count a flaky",
        "5 count a panic",
        "6 count b",
        "7 get a",
        "8 delete b",
        "9 get b",
        "10 count b",
    ];
    produce(&broker, "in", 0, &inputs).await;
    produce(&broker, "in", 1, &["0 get a", "1 count a"]).await;
    let flags = "--on in --out out --from earliest --max-attempts 2 --backoff fixed:5ms";
    broker.deploy("r", World::Consumer, &component, flags).await;
    let counts = broker.settled("r").await.counts;
    assert_eq!((counts.done, counts.dropped, counts.dead_lettered), (9, 1, 3));
    let output_counts: BTreeMap<String, u32> =
        broker.values("out").await.into_iter().fold(BTreeMap::new(), |mut seen, output| {
            *seen.entry(output).or_default() += 1;
            seen
        });
    // Partitions have their own keys, so both have an `a 1`.
    let expected = [("a -", 1), ("a 1", 2), ("a 2", 2), ("b -", 1), ("b 1", 2)];
    assert_eq!(output_counts, expected.map(|(output, times)| (output.to_owned(), times)).into());
    let all = [entry("in", 0, "a", 2), entry("in", 0, "b", 1), entry("in", 1, "a", 1)];
    assert_eq!(state(&broker, "ls").await, all);

    let (_, _, data) = broker.terminate().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    assert_eq!(state(&broker, "ls").await, all);
    produce(&broker, "in", 0, &["11 count a"]).await;
    broker.settled("r").await;
    let data = broker.kill().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    produce(&broker, "in", 0, &["12 count a"]).await;
    broker.settled("r").await;
    assert_eq!(state(&broker, "get a --partition 0").await, [entry("in", 0, "a", 4)]);
    broker.run("module pause r").await.ok();
    assert_eq!(
        state(&broker, "get a").await.len(),
        2,
        "the state can be read while the deployment is paused"
    );
}

#[tokio::test]
async fn state_is_listed_by_lane_and_page() {
    let component = guest(STATEFUL).await;
    let broker = Broker::start(PROGRAM).await;
    for topic in ["a", "b"] {
        broker.create_topic(topic, 2).await;
    }
    // Three pages limited by their number of keys, and several by their size.
    let counts: Vec<String> = (0..2500).map(|at| format!("{at} count k{at:04}")).collect();
    let counts: Vec<&str> = counts.iter().map(String::as_str).collect();
    produce(&broker, "a", 1, &counts).await;
    let large = ["l1 large 900000", "l2 large 900000", "l3 large 900000"];
    produce(&broker, "b", 0, &large).await;
    produce(&broker, "b", 1, &["0 count k0007"]).await;
    let flags = "--on a --on b --out out --from earliest";
    broker.deploy("r", World::Consumer, &component, flags).await;
    broker.settled("r").await;
    let all = state(&broker, "ls").await;
    assert_eq!(all.len(), 2504);
    let expected: Vec<String> =
        (0..2500).map(|at| entry("a", 1, &format!("k{at:04}"), 1)).collect();
    assert_eq!(all[..2500], expected);
    let larges = state(&broker, "ls --topic b --partition 0").await;
    assert_eq!(larges, all[2500..2503]);
    assert!(larges.iter().all(|line| line.len() > 900_000));
    let k7 = [entry("a", 1, "k0007", 1), entry("b", 1, "k0007", 1)];
    assert_eq!(state(&broker, "get k0007").await, k7);
    assert_eq!(state(&broker, "get k0007 --topic b").await, k7[1..]);
    let printed = broker.run("module state r get k0007").await.ok();
    assert_eq!(printed.stdout, "a/1  k0007  1\nb/1  k0007  1\n");
    let rejected = async |args: &[&str], message: &str| {
        let args: Vec<&str> = ["module", "state"].iter().chain(args).copied().collect();
        broker.logmill(&args).await.rejected(1, message);
    };
    rejected(&["r", "get", "k0007", "--partition", "7"], "has no key \"k0007\"").await;
    rejected(&["r", "ls", "--topic", "c"], "r has no lanes of topic c").await;
    rejected(&["q", "ls"], "deployment q does not exist").await;
}

#[tokio::test]
async fn a_new_lane_does_not_inherit_the_state_of_a_removed_one() {
    let component = guest(STATEFUL).await;
    let mut broker = Broker::start(PROGRAM).await;
    for topic in ["a", "b"] {
        broker.create_topic(topic, 1).await;
        produce(&broker, topic, 0, &["0 count n", "1 count n"]).await;
    }
    let both = "--on a --on b --out out --from earliest";
    broker.deploy("r", World::Consumer, &component, both).await;
    broker.settled("r").await;
    let count_in = |topic: &str, count: u64| entry(topic, 0, "n", count);
    assert_eq!(state(&broker, "ls").await, [count_in("a", 2), count_in("b", 2)]);
    // It reads from the beginning again.
    for (restart, count) in [(false, 3), (true, 4)] {
        broker.deploy("r", World::Consumer, &component, "--on a --yes").await;
        assert_eq!(state(&broker, "ls").await, [count_in("a", 2)]);
        if restart {
            let data = broker.kill().await;
            broker = Broker::start_on(PROGRAM, &data).await;
        }
        broker.deploy("r", World::Consumer, &component, "--on a --on b").await;
        broker.running("r").await;
        produce(&broker, "b", 0, &["2 count n"]).await;
        broker.settled("r").await;
        assert_eq!(state(&broker, "ls").await, [count_in("a", 2), count_in("b", count)]);
    }
    // Nor does a new deployment with the name of a deleted one.
    broker.run("module delete r --yes").await.ok();
    broker.deploy("r", World::Consumer, &component, "--on a --out out --from latest").await;
    assert_eq!(state(&broker, "ls").await, Vec::<String>::new());
    let data = broker.kill().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    assert_eq!(state(&broker, "ls").await, Vec::<String>::new());
}

#[tokio::test]
async fn a_lane_halts_at_its_state_limit_and_only_a_per_call_limit_fails_the_record() {
    let component = guest(STATEFUL).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let mut inputs: Vec<String> = (0..18).map(|at| format!("{at:02} large 1000000")).collect();
    inputs.push("99 large 1048577".to_owned());
    inputs.push("18 count n".to_owned());
    let inputs: Vec<&str> = inputs.iter().map(String::as_str).collect();
    produce(&broker, "in", 0, &inputs).await;
    let flags = "--on in --out out --from earliest --max-attempts 1 --max-state 16MiB";
    broker.deploy("r", World::Consumer, &component, flags).await;
    let halted = broker
        .described("r", |deployment| deployment.has_halted_lanes() || deployment.lag() == 0)
        .await;
    assert_eq!((halted.counts.done, halted.counts.dead_lettered), (16, 0));
    let status = broker.run("status").await.stdout;
    assert!(status.contains("halted") && status.contains("--max-state"), "{status}");
    broker.run("module limits r --max-state 32MiB").await.ok();
    let counts = broker.settled("r").await.counts;
    assert_eq!((counts.done, counts.dead_lettered), (19, 1));
    let dead_letters: Vec<Value> = broker.run("dlq show r -o json").await.ok().json();
    let reasons: Vec<(&str, &str)> = dead_letters
        .iter()
        .map(|entry| (entry["value"].as_str().unwrap(), entry["dlq"]["reason"].as_str().unwrap()))
        .collect();
    assert_eq!(reasons, [("99 large 1048577", "state-limit")]);
    let keys: Vec<Entry> = broker.run("module state r ls -o json").await.ok().json();
    let keys: Vec<&str> = keys.iter().map(|entry| entry.key.as_str()).collect();
    assert_eq!((keys.len(), keys[17], keys[18]), (19, "17", "n"));
}

#[tokio::test]
async fn a_reset_keeps_the_state_unless_it_forgets_it() {
    let component = guest(STATEFUL).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    for partition in 0..2 {
        produce(&broker, "in", partition, &["0 count n", "1 count n"]).await;
    }
    let flags = "--on in --out out --from earliest";
    broker.deploy("r", World::Consumer, &component, flags).await;
    broker.settled("r").await;
    for (flags, counts) in [
        ("--to earliest --keep-state", [4, 4]),
        ("--to earliest --partition 1 --forget-state", [4, 2]),
        ("--to earliest --forget-state", [2, 2]),
    ] {
        let line = format!("module reset r --yes {flags}");
        let report = broker.logmill(&line.split(' ').collect::<Vec<_>>()).await.ok().stdout;
        assert_eq!(
            report.contains("deleted the module state"),
            flags.contains("--forget-state"),
            "{report}"
        );
        broker.settled("r").await;
        let [zero, one] = counts;
        assert_eq!(
            state(&broker, "ls").await,
            [entry("in", 0, "n", zero), entry("in", 1, "n", one)]
        );
    }
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    assert_eq!(state(&broker, "ls").await, [entry("in", 0, "n", 2), entry("in", 1, "n", 2)]);
}
