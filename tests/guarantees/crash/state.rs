//! A module's state matches its outputs exactly, whenever the broker is killed.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_client::{Counts, StateLane, StateRequest, World};
use logmill_tests::{Broker, DataDir, Rng, Setup, guest, read_all, rounds, text};

use crate::PROGRAM;
use crate::crash::rebuild::rebuilt;

const PARTITIONS: u32 = 3;
const KEYS: u64 = 7;
/// Number of inputs per round.
const INPUTS: u64 = 80;

type Counted = BTreeMap<(u32, String), u64>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_count_is_written_once_and_the_state_matches_the_outputs() {
    let component = guest("stateful").await;
    let mut rng = Rng::new();
    let data = DataDir::new();
    for round in rounds(6) {
        if rng.once_in(4) {
            let moment = rng.time_up_to(Duration::from_millis(60));
            Broker::start_and_kill(PROGRAM, Setup::on(&data), moment).await;
        }
        let broker = Broker::start_on(PROGRAM, &data).await;
        if round == 0 {
            broker.create_topic("in", PARTITIONS).await;
            let flags = "--on in --out out --from earliest --max-attempts 3 --backoff fixed:5ms";
            broker.deploy("r", World::Consumer, &component, flags).await;
        }
        let inputs = inputs(round, &mut rng);
        let before = broker.describe("r").await.counts;
        let handled = rng.between(0, INPUTS);
        let produce = ["produce", "in", "--file", "-", "--format", "record"];
        let producing = broker.logmill_with_stdin(&produce, inputs.as_bytes());
        let working =
            broker.described("r", |status| settled(&status.counts) >= settled(&before) + handled);
        // The kill interrupts both.
        let (produced, _) = tokio::join!(producing, async {
            let _ = tokio::time::timeout(Duration::from_millis(2000), working).await;
        });
        produced.ok();
        broker.kill().await;
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.settled("r").await;
    let counted = counted(&broker).await;
    let expected = expected(&broker).await;
    assert_eq!(counted, expected);
    assert_eq!(stored_counts(&broker).await, counted);
    let total: u64 = counted.values().sum();
    eprintln!("{total} counts of {} keys", counted.len());
    assert!(total > INPUTS, "too little load");
    let [_, log_only] = rebuilt(broker, &["r"]).await;
    assert_eq!(stored_counts(&log_only).await, counted);
}

fn settled(counts: &Counts) -> u64 {
    counts.done + counts.dropped + counts.dead_lettered
}

fn inputs(round: u64, rng: &mut Rng) -> String {
    const VERDICTS: [&str; 8] = ["", "", "", " drop", " reject", " fail", " flaky", ""];
    let line = |number: u64, rng: &mut Rng| {
        let key = format!("k{}", rng.between(0, KEYS - 1));
        let verdict = VERDICTS[rng.between(0, 7) as usize];
        let value = format!("{round}-{number} count {key}{verdict}");
        format!("{}\n", serde_json::json!({"key": key, "value": value}))
    };
    (0..INPUTS).map(|number| line(number, rng)).collect()
}

/// The expected count of each key in each lane.
async fn expected(broker: &Broker) -> Counted {
    let mut expected = Counted::new();
    for input in read_all(&broker.client().await, "in").await {
        let words: Vec<&str> = text(&input.record).split(' ').collect();
        if matches!(words.get(3), None | Some(&"flaky")) {
            *expected.entry((input.partition, words[2].to_owned())).or_default() += 1;
        }
    }
    expected
}

/// The count of each key according to the outputs, which must be consecutive and in order.
async fn counted(broker: &Broker) -> Counted {
    let mut counted = Counted::new();
    // All records with the same key, and their outputs, are in one partition.
    let partition_of: BTreeMap<String, u32> =
        expected(broker).await.into_keys().map(|(partition, key)| (key, partition)).collect();
    for output in read_all(&broker.client().await, "out").await {
        let (key, number) = text(&output.record).split_once(' ').unwrap();
        let count = counted.entry((partition_of[key], key.to_owned())).or_default();
        *count += 1;
        assert_eq!(number, count.to_string(), "count of {key}");
    }
    counted
}

async fn stored_counts(broker: &Broker) -> Counted {
    let request = StateRequest::new("r".parse().unwrap());
    let entries = broker.admin().await.read_state(request).await.unwrap().values;
    let number = |value: &[u8]| std::str::from_utf8(value).unwrap().parse().unwrap();
    entries
        .into_iter()
        .map(|entry| {
            let (StateLane::Partition { partition, .. } | StateLane::Stream { lane: partition }) =
                entry.lane;
            let key = String::from_utf8_lossy(&entry.key).into_owned();
            ((partition, key), number(&entry.value))
        })
        .collect()
}
