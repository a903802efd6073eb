//! Each idempotency key takes effect exactly once, despite duplicates and broker kills.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_client::{Counts, Record, World};
use logmill_tests::{Broker, DataDir, Rng, Setup, guest, read_all, rounds, text};

use crate::PROGRAM;
use crate::crash::rebuild::{assert_same_state, rebuilt};

const PARTITIONS: u64 = 3;
/// Number of keys per round.
const KEYS: u64 = 60;
/// One deployment declares the key header; the other's module claims the key itself.
const DEPLOYMENTS: [(&str, &str); 2] = [("declared", "--idempotency header:id"), ("claimed", "")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_key_takes_effect_once_despite_duplicates_and_kills() {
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
            broker.create_topic("in", u32::try_from(PARTITIONS).unwrap()).await;
            for (name, more) in DEPLOYMENTS {
                let flags = format!(
                    "--on in --out {name}.out --from earliest --max-attempts 3 --backoff fixed:5ms {more}"
                );
                broker.deploy(name, World::Consumer, &component, &flags).await;
            }
        }
        let before = settled(&broker.describe("declared").await.counts);
        let handled = before + rng.between(0, 2 * KEYS);
        let sending = send(&broker, round, &mut rng);
        let working = broker.described("declared", |status| settled(&status.counts) >= handled);
        // The kill interrupts both.
        tokio::join!(sending, async {
            let _ = tokio::time::timeout(Duration::from_millis(2000), working).await;
        });
        broker.kill().await;
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    check_all(&broker).await;
    // A broker rebuilt from the log alone has the same claims.
    let names = DEPLOYMENTS.map(|(name, _)| name);
    let both = rebuilt(broker, &names).await;
    for broker in &both {
        resend_all(broker).await;
    }
    assert_same_state(&both, &names).await;
    for broker in &both {
        check_all(broker).await;
    }
}

async fn check_all(broker: &Broker) {
    for (name, _) in DEPLOYMENTS {
        let counts = broker.settled(name).await.counts;
        check(broker, name, counts).await;
    }
}

fn settled(counts: &Counts) -> u64 {
    counts.done + counts.dropped + counts.dead_lettered + counts.duplicates
}

/// Sends new keys, each up to three times, to random partitions.
async fn send(broker: &Broker, round: u64, rng: &mut Rng) {
    const VERDICTS: [&str; 6] = ["", "", "", " flaky", " drop", " reject"];
    let mut lines = vec![String::new(); usize::try_from(PARTITIONS).unwrap()];
    for number in 0..KEYS {
        let id = format!("{round}-{number}");
        let verdict = VERDICTS[rng.between(0, 5) as usize];
        let record = serde_json::json!({
            "value": format!("{id} once key-{id}{verdict}"), "headers": [["id", id]],
        });
        for _ in 0..rng.between(1, 3) {
            lines[rng.between(0, PARTITIONS - 1) as usize].push_str(&format!("{record}\n"));
        }
    }
    let produce = |partition: usize, lines: String| async move {
        let partition = partition.to_string();
        let args =
            ["produce", "in", "--partition", &partition, "--file", "-", "--format", "record"];
        broker.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
    };
    let [first, second, third] = lines.try_into().expect("one per partition");
    tokio::join!(produce(0, first), produce(1, second), produce(2, third));
}

/// Sends every key once more.
async fn resend_all(broker: &Broker) {
    let mut lines = BTreeMap::new();
    for input in read_all(&broker.client().await, "in").await {
        let value = text(&input.record);
        let id = value.split(' ').next().unwrap();
        let record = serde_json::json!({"value": value, "headers": [["id", id]]});
        lines.insert(id.to_owned(), format!("{record}\n"));
    }
    let lines: String = lines.into_values().collect();
    let produce = ["produce", "in", "--partition", "0", "--file", "-", "--format", "record"];
    broker.logmill_with_stdin(&produce, lines.as_bytes()).await.ok();
}

/// The numbers of outputs and dead letters of each key.
type Effects = BTreeMap<String, (u64, u64)>;

async fn check(broker: &Broker, name: &str, counts: Counts) {
    let client = broker.client().await;
    let mut expected = Effects::new();
    let mut found = Effects::new();
    let mut sent = 0;
    let mut keys = 0;
    for input in read_all(&client, "in").await {
        let words: Vec<&str> = text(&input.record).split(' ').collect();
        let (outputs, dead_letters) = expected.entry(words[0].to_owned()).or_default();
        match words.get(3) {
            // Dead-lettering does not claim the key, so every duplicate is dead-lettered too.
            Some(&"reject") => *dead_letters += 1,
            Some(&"drop") => {}
            _ => *outputs = 1,
        }
        sent += 1;
    }
    let id = |record: &Record| text(record).split(' ').next().unwrap().to_owned();
    for output in read_all(&client, &format!("{name}.out")).await {
        found.entry(id(&output.record)).or_default().0 += 1;
    }
    for dead_letter in read_all(&client, &format!("{name}.dlq")).await {
        found.entry(id(&dead_letter.record)).or_default().1 += 1;
    }
    for (id, expected) in &expected {
        keys += 1;
        assert_eq!(found.remove(id).unwrap_or_default(), *expected, "{id} in {name}");
    }
    assert!(found.is_empty(), "outcomes without an input: {found:?}");
    eprintln!("{name}: {keys} keys in {sent} records: {counts:?}");
    assert_eq!(settled(&counts), sent);
    assert!(sent > keys + KEYS, "some keys were repeated");
}
