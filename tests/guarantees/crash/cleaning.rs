//! Acknowledged batches survive kills, exactly once and unaltered, while journal files roll over,
//! expire, and are dropped and rewritten. Unacknowledged batches are stored at most once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logmill_client::{Client, ConsumedRecord};
use logmill_tests::ledger::{self, Ledger};
use logmill_tests::{Broker, DataDir, Rng, Setup, read_all, record, rounds, until};
use tokio::task::{JoinHandle, JoinSet};

use crate::PROGRAM;
use crate::crash::sweep::{TOPIC, journal_files, large};

const PRODUCERS: u64 = 4;
const PARTITIONS: u32 = 3;
/// Stride between the first batch numbers of consecutive rounds.
const ROUND: u64 = 1 << 20;
/// A few large records fill such a file.
const SMALL_FILES: &str = "journal_file_bytes = \"1MiB\"\nretention_interval_ms = 20\n";
/// The large records that each of their topics gets in a round, at least.
const LARGE_MIN: u64 = 12;
/// A topic of large records with a size limit.
const SHORT: &str = "short";
/// A compacted topic of large records.
const COMPACTED: &str = "compacted";

fn setup(data: &DataDir) -> Setup {
    Setup { config: Some(SMALL_FILES.to_owned()), ..Setup::on(data) }
}

async fn create_topics(broker: &Broker) {
    broker.create_topic(TOPIC, PARTITIONS).await;
    let create = ["topic", "create", SHORT, "--retention-bytes", "300KiB"];
    broker.logmill(&create).await.ok();
    broker.logmill(&["topic", "create", COMPACTED, "--compact"]).await.ok();
}

/// A topic with one partition, whose record at offset N is the Nth large one.
struct LargeTopic {
    topic: &'static str,
    /// Number of acknowledged records; at most one more is in flight.
    acked: u64,
}

/// A task that sends large records.
struct SendTask {
    client: Client,
    acked: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl LargeTopic {
    /// Checks the topic's records against the acknowledged ones, and continues after them.
    async fn check(&mut self, broker: &Broker, invariant: impl Fn(u64, &[ConsumedRecord])) {
        let client = broker.client().await;
        let topic = self.topic.parse().unwrap();
        let end = client.admin().topic(topic).await.unwrap().partitions[0].end.0;
        let topic = self.topic;
        let acked = self.acked;
        assert!((acked..=acked + 1).contains(&end), "{topic} ends at {end}, {acked} were acked");
        let read = read_all(&client, topic).await;
        for stored in &read {
            let (key, value) = large(usize::try_from(stored.offset.0).unwrap());
            let found = (stored.record.key.as_deref(), stored.record.value.as_deref());
            let is_same = found == (Some(key.as_bytes()), Some(&value[..]));
            assert!(is_same, "{topic} {} is altered", stored.offset);
        }
        assert!(read.is_sorted_by(|a, b| a.offset < b.offset), "duplicate or unordered offsets");
        assert_eq!(read.last().map_or(0, |last| last.offset.0 + 1), end, "last offset of {topic}");
        invariant(end, &read);
        self.acked = end;
    }

    async fn send(&self, broker: &Broker) -> SendTask {
        let client = broker.client().await;
        let producer = client.producer(self.topic.parse().unwrap()).await.unwrap();
        let begin = self.acked;
        let acked = Arc::new(AtomicU64::new(self.acked));
        let counted = Arc::clone(&acked);
        let task = tokio::spawn(async move {
            for nth in begin.. {
                let (key, value) = large(usize::try_from(nth).unwrap());
                let Ok(sent) = producer.send(record(&key, value)).await else { return };
                if sent.wait().await.is_err() {
                    return;
                }
                counted.store(nth + 1, Ordering::Relaxed);
            }
        });
        SendTask { client, acked, task }
    }
}

impl SendTask {
    /// Returns the number of acknowledged records. Call after the broker has exited.
    async fn finish(self) -> u64 {
        self.client.close().await;
        self.task.await.unwrap();
        self.acked.load(Ordering::Relaxed)
    }
}

/// Asserts that the offsets have no gaps.
fn assert_no_gaps(_: u64, read: &[ConsumedRecord]) {
    let offsets = read.iter().map(|stored| stored.offset.0);
    assert!(offsets.zip(read.first().map_or(0, |first| first.offset.0)..).all(|(a, b)| a == b));
}

/// Asserts that the latest record of each key exists.
fn assert_latest_values(end: u64, read: &[ConsumedRecord]) {
    let key = |nth: u64| large(usize::try_from(nth).unwrap()).0;
    let found: BTreeMap<String, u64> =
        read.iter().map(|stored| (key(stored.offset.0), stored.offset.0)).collect();
    let expected: BTreeMap<String, u64> =
        (end.saturating_sub(12)..end).map(|nth| (key(nth), nth)).collect();
    assert_eq!(found, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acked_batches_survive_kills_while_files_are_rolled_over_dropped_and_cleaned() {
    let mut rng = Rng::new();
    let data = DataDir::new();
    let mut ledger = Ledger::default();
    let [mut short, mut compacted] = [SHORT, COMPACTED].map(|topic| LargeTopic { topic, acked: 0 });
    let mut kills = 0;
    let mut files = BTreeSet::new();
    for round in rounds(5) {
        if rng.once_in(2) {
            let moment = rng.time_up_to(Duration::from_millis(80));
            Broker::start_and_kill(PROGRAM, setup(&data), moment).await;
            kills += 1;
        }
        let broker = Broker::start_with(PROGRAM, setup(&data)).await;
        if round == 0 {
            create_topics(&broker).await;
        }
        files.extend(journal_files(data.path()));
        ledger.check(&broker.client().await, TOPIC).await;
        short.check(&broker, assert_no_gaps).await;
        compacted.check(&broker, assert_latest_values).await;
        let tasks = [short.send(&broker).await, compacted.send(&broker).await];
        // On a busy machine, the small records alone could fill the files, and leave nothing to clean.
        for (task, topic) in tasks.iter().zip([&short, &compacted]) {
            let is_sent = || task.acked.load(Ordering::Relaxed) >= topic.acked + LARGE_MIN;
            until("large records are acked", async || is_sent().then_some(())).await;
        }
        let load = Load::start(&broker, round, &mut rng).await;
        load.until(rng.between(1, 200), rng.time_up_to(Duration::from_millis(600))).await;
        broker.kill().await;
        kills += 1;
        load.finish(&mut ledger).await;
        let [short_sent, compacted_sent] = tasks;
        short.acked = short_sent.finish().await;
        compacted.acked = compacted_sent.finish().await;
    }
    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    ledger.check_all(&broker.client().await, TOPIC).await;
    short.check(&broker, assert_no_gaps).await;
    compacted.check(&broker, assert_latest_values).await;
    let (acked, unknown) = ledger.counts();
    let short = short.acked;
    let compacted = compacted.acked;
    eprintln!(
        "{kills} kills; {acked} batches acked, {unknown} unacknowledged; {short} and {compacted} large"
    );
    assert!(acked > 50 && unknown > 0, "{acked} acked, {unknown} unacknowledged");
    until("a file is cleaned", async || {
        (!files.is_subset(&journal_files(data.path()))).then_some(())
    })
    .await;
}

/// Producers that send until the broker exits.
struct Load {
    clients: Vec<Client>,
    producers: JoinSet<std::collections::HashMap<ledger::BatchId, ledger::Sent>>,
    acked: Arc<AtomicU64>,
}

impl Load {
    async fn start(broker: &Broker, round: u64, rng: &mut Rng) -> Self {
        let mut clients = Vec::new();
        let mut producers = JoinSet::new();
        let acked = Arc::new(AtomicU64::new(0));
        for id in 0..PRODUCERS {
            let client = broker.client().await;
            let producer = client.producer(TOPIC.parse().unwrap()).await.unwrap();
            clients.push(client);
            let rng = rng.fork();
            let count = Arc::clone(&acked);
            producers.spawn(ledger::produce(producer, id, round * ROUND.., rng, move || {
                count.fetch_add(1, Ordering::Relaxed);
            }));
        }
        Self { clients, producers, acked }
    }

    /// Waits until this many batches are acked, and then for `delay`.
    async fn until(&self, batches: u64, delay: Duration) {
        until("some batches are acked", async || {
            (self.acked.load(Ordering::Relaxed) >= batches).then_some(())
        })
        .await;
        // The kill comes at a random moment of the load.
        let _ = tokio::time::timeout(delay, std::future::pending::<()>()).await;
    }

    /// Adds the sent batches to the ledger. Call after the broker has exited.
    async fn finish(mut self, ledger: &mut Ledger) {
        for client in self.clients {
            // Otherwise the client would wait for the next broker.
            client.close().await;
        }
        while let Some(sent) = self.producers.join_next().await {
            ledger.add(sent.unwrap());
        }
    }
}
