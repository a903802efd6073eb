//! Each redriven dead letter gets one more outcome, whenever the broker or the command is killed.

use std::collections::{BTreeMap, HashMap};
use std::process::Stdio;
use std::time::Duration;

use logmill_client::{ProducerOptions, World};
use logmill_tests::{Broker, DataDir, Rng, Setup, guest, read_all, record, rounds, text};

use crate::PROGRAM;
use crate::crash::rebuild::rebuilt;

const DEAD_LETTERS: u64 = 600;
const KEYS: u64 = 7;
/// Number of new records per round.
const LIVE: u64 = 40;

fn key(number: u64) -> String {
    format!("k{}", number % KEYS)
}

/// Produces records that the module rejects, then deploys a fixed module.
async fn prepare(broker: &Broker) {
    let component = guest("scripted").await;
    broker.create_topic("in", 3).await;
    broker.create_topic("c.dlq", 2).await;
    let line = |number: u64| {
        let value = format!("{number} reject");
        format!("{}\n", serde_json::json!({"key": key(number), "value": value}))
    };
    let lines: String = (0..DEAD_LETTERS).map(line).collect();
    let produce = ["produce", "in", "--file", "-", "--format", "record"];
    broker.logmill_with_stdin(&produce, lines.as_bytes()).await.ok();
    let flags = "--on in --out out --from earliest --order key --max-parked 100";
    broker.deploy("c", World::Consumer, &component, flags).await;
    broker.described("c", |status| status.counts.dead_lettered == DEAD_LETTERS).await;
    broker.deploy("c", World::Consumer, &component, "--config fixed=yes").await;
}

/// Runs the redrive command, and kills it after this time; returns whether it finished.
async fn redrive(broker: &Broker, time: Duration) -> bool {
    let mut command = PROGRAM.command();
    command.env("LOGMILL_CONNECT", &broker.connection().path);
    command.args(["dlq", "redrive", "c", "--rate", "400/s"]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().unwrap();
    let exit = tokio::time::timeout(time, child.wait()).await;
    // This fails if the command has already exited.
    let _ = child.kill().await;
    exit.is_ok_and(|status| status.unwrap().success())
}

/// Sends new records with the same keys until the broker exits.
async fn produce(broker: &Broker, round: u64) {
    let Ok(client) = broker.try_client().await else { return };
    // Don't retry unacknowledged records on the next broker, after later ones with the same key.
    let options = ProducerOptions { retry_for: Duration::ZERO, ..ProducerOptions::default() };
    let opened = client.producer_with("in".parse().unwrap(), options).await;
    let Ok(producer) = opened else { return };
    for number in 0..LIVE {
        let number = (round + 1) * 10_000 + number;
        let value = format!("{number} done");
        let Ok(sent) = producer.send(record(&key(number), value)).await else { return };
        if sent.wait().await.is_err() {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_redriven_dead_letter_has_one_more_outcome_in_key_order() {
    let mut rng = Rng::new();
    let data = DataDir::new();
    let broker = Broker::start_on(PROGRAM, &data).await;
    prepare(&broker).await;
    broker.kill().await;
    let mut killed_commands = 0;
    for round in rounds(6) {
        if rng.once_in(4) {
            let moment = rng.time_up_to(Duration::from_millis(60));
            Broker::start_and_kill(PROGRAM, Setup::on(&data), moment).await;
        }
        let broker = Broker::start_on(PROGRAM, &data).await;
        let command_dies = rng.time_up_to(Duration::from_millis(500));
        let broker_dies = rng.time_up_to(Duration::from_millis(700));
        // The kill interrupts both.
        let _ = tokio::time::timeout(broker_dies, async {
            let (done, ()) = tokio::join!(redrive(&broker, command_dies), produce(&broker, round));
            killed_commands += u64::from(!done);
            std::future::pending::<()>().await
        })
        .await;
        broker.kill().await;
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    let open: serde_json::Value = broker.json("dlq ls").await;
    eprintln!(
        "{killed_commands} commands were killed, and {} of {DEAD_LETTERS} dead letters are open",
        open["open"]
    );
    broker.run("dlq redrive c").await.ok();
    let counts = broker.settled("c").await.counts;
    compare(&broker).await;
    assert_eq!((counts.lost, counts.dead_lettered), (0, DEAD_LETTERS));
    rebuilt(broker, &["c"]).await;
}

async fn compare(broker: &Broker) {
    let client = broker.client().await;
    let mut outputs = HashMap::new();
    let mut by_key = BTreeMap::<_, Vec<u64>>::new();
    for output in read_all(&client, "out").await {
        let (number, _) = text(&output.record).split_once(' ').unwrap();
        let number: u64 = number.parse().unwrap();
        *outputs.entry(number).or_insert(0) += 1;
        let is_redriven = number < DEAD_LETTERS;
        by_key.entry((number % KEYS, is_redriven)).or_default().push(number);
    }
    let inputs = read_all(&client, "in").await;
    assert!(inputs.len() as u64 >= DEAD_LETTERS);
    for input in &inputs {
        let (number, _) = text(&input.record).split_once(' ').unwrap();
        let number: u64 = number.parse().unwrap();
        assert_eq!(outputs.remove(&number), Some(1), "outcomes of record {number}");
    }
    assert!(outputs.is_empty(), "outcomes without an input: {outputs:?}");
    for ((key, is_redriven), numbers) in by_key {
        assert!(numbers.is_sorted(), "key {key}, redriven {is_redriven}: {numbers:?}");
    }
    let dead_letters = read_all(&client, "c.dlq").await;
    assert_eq!(dead_letters.len() as u64, DEAD_LETTERS, "no record failed again");
}
