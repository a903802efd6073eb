//! Tests copies that do not fit one commit.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use logmill_engine::clock::Clock;
use logmill_engine::{
    Ack, Engine, Error, JointCommit, Options, Principal, Produce, ProduceRequest,
};
use logmill_log::faulty::FaultyStorage;
use logmill_log::{JournalStore, Settings};
use logmill_model::limits::COMMIT_BYTES_MAX;
use logmill_model::{
    DeliverAt, DeploymentPatch, Header, Offset, OutputGrant, ProducerStamp, Record, RecordBatch,
    RecordConditions, TopicName, TopicPolicy, TransactionalId,
};
use logmill_state::testing::MockClock;
use logmill_wire::{DeployRequest, ScheduleRequest, TopicPartition};
use tempfile::TempDir;

use crate::dedupe::values;
use crate::harness::changes::Changes;
use crate::harness::{topic, until};

/// The copies of a large record take 20 MB: several entries.
const DESTINATIONS: usize = 40;
const PADDING_BYTES: usize = 500_000;

struct Machine {
    storage: FaultyStorage,
    modules: TempDir,
    mock_clock: MockClock,
}

impl Machine {
    /// Starts with a binding from [`topic`] to all destinations. The first has a dedupe window.
    async fn new() -> (Self, Engine) {
        let machine = Self {
            storage: FaultyStorage::new(),
            modules: tempfile::tempdir().unwrap(),
            mock_clock: MockClock::new(),
        };
        let engine = machine.open().await;
        engine.topics().create(&topic(), 1, TopicPolicy::default()).await.unwrap();
        for (number, name) in destinations().enumerate() {
            let dedupe_window_ms = (number == 0).then_some(3_600_000);
            let policy = TopicPolicy { dedupe_window_ms, ..TopicPolicy::default() };
            engine.topics().create(&name, 1, policy).await.unwrap();
        }
        bind(&engine, "b", topic(), destinations()).await;
        (machine, engine)
    }

    async fn open(&self) -> Engine {
        let settings = Settings { journal_file_bytes: 4 << 20, ..Settings::default() };
        let log = JournalStore::new(Arc::new(self.storage.clone()), settings);
        let clock = Clock::new(Box::new(self.mock_clock.clone()));
        let options = Options::new(Arc::new(log), self.modules.path().to_owned());
        Engine::open(Options { clock, ..options }).await.unwrap()
    }
}

async fn bind(engine: &Engine, name: &str, on: TopicName, to: impl Iterator<Item = TopicName>) {
    let out = to.map(|topic| OutputGrant { alias: None, topic }).collect();
    let patch = DeploymentPatch { on: Some(vec![on]), out: Some(out), ..Default::default() };
    let all = RecordConditions::default();
    engine.deploy(DeployRequest::binding(name.parse().unwrap(), all, patch)).await.unwrap();
}

fn destinations() -> impl Iterator<Item = TopicName> {
    (0..DESTINATIONS).map(|number| format!("d{number}").parse().unwrap())
}

/// A record whose value is also its idempotency key.
fn batch(value: &'static str, padding_bytes: usize) -> RecordBatch {
    let headers =
        vec![Header::new("idempotency-key", value), Header::new("padding", vec![0; padding_bytes])];
    let record = Record { value: Some(value.into()), headers, ..Record::default() };
    RecordBatch::from_records([&record]).unwrap()
}

async fn send(engine: &Engine, value: &'static str, padding_bytes: usize) -> Result<Ack, Error> {
    engine.topics().produce(&topic(), 0, batch(value, padding_bytes)).await?.await
}

fn end(engine: &Engine, name: &TopicName) -> u64 {
    engine.topics().describe(name).unwrap().partitions[0].end.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_are_stored_in_order_before_their_ack_and_pass_the_dedupe_window() {
    let (_machine, engine) = Machine::new().await;
    let topics = engine.topics();
    let large = topics.produce(&topic(), 0, batch("a", PADDING_BYTES)).await.unwrap();
    let small = topics.produce(&topic(), 0, batch("b", 0)).await.unwrap();
    large.await.unwrap();
    assert!(destinations().all(|name| end(&engine, &name) >= 1));
    small.await.unwrap();
    send(&engine, "a", PADDING_BYTES).await.unwrap();
    for (number, name) in destinations().enumerate() {
        let expected = if number == 0 { &["a", "b"][..] } else { &["a", "b", "a"] };
        assert_eq!(values(&engine, &name, 0).await, expected, "{name}");
    }
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_cut_leaves_all_copies_or_none() {
    let mut has_resumed = false;
    for operation in 1..200 {
        let (machine, engine) = Machine::new().await;
        machine.storage.stop_at_operation(operation, operation);
        let is_acked = send(&engine, "a", PADDING_BYTES).await.is_ok();
        let was_unfinished = destinations().any(|name| end(&engine, &name) == 0);
        // This fails because the storage has stopped, but ends the tasks that could write after the cut.
        let _ = engine.shutdown().await;
        drop(engine);
        machine.storage.power_cut(operation);

        let engine = machine.open().await;
        let is_stored = end(&engine, &topic()) == 1;
        assert!(is_stored || !is_acked, "operation {operation}");
        has_resumed |= is_stored && was_unfinished;
        send(&engine, "b", 0).await.unwrap();
        let expected = if is_stored { &["a", "b"][..] } else { &["b"] };
        for name in destinations() {
            assert_eq!(values(&engine, &name, 0).await, expected, "{name}, operation {operation}");
        }
        let window = destinations().next().unwrap();
        let again = engine.topics().produce(&window, 0, batch("a", 0)).await.unwrap();
        assert_eq!(again.await.unwrap().duplicates.len(), usize::from(is_stored));
        engine.shutdown().await.unwrap();
        if !was_unfinished {
            break;
        }
    }
    assert!(has_resumed, "no power cut has interrupted the copies");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_destination_may_be_deleted_while_it_waits_for_its_copy() {
    let (_machine, engine) = Machine::new().await;
    let last = destinations().last().unwrap();
    let large = engine.topics().produce(&topic(), 0, batch("a", PADDING_BYTES)).await.unwrap();
    engine.delete(&"b".parse().unwrap()).await.unwrap();
    engine.delete_topic(&last).await.unwrap();
    large.await.unwrap();
    let others = || destinations().take(DESTINATIONS - 1);
    until("the others have it", || others().all(|name| end(&engine, &name) == 1)).await;
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copies_of_a_transactional_batch_must_fit_its_commit() {
    let (_machine, engine) = Machine::new().await;
    let id: TransactionalId = "x".parse().unwrap();
    let transactions = engine.transactions();
    let producer = transactions.register(&Principal::Operator, &id, 60_000, None).await.unwrap();
    let partitions = [TopicPartition { topic: topic(), partition: 0 }];
    transactions.add_partitions(&id, producer, &partitions).await.unwrap();
    let stamp = ProducerStamp { id: producer.id, epoch: producer.epoch, first_sequence: 0 };
    let produce = Produce { producer: Some(stamp), ..Produce::new(0, batch("a", PADDING_BYTES)) };
    let request = ProduceRequest { transaction: Some(id), ..vec![produce].into() };
    let rejected = async { engine.topics().produce_all(&topic(), request).await?.await };
    let error = Box::pin(rejected).await.unwrap_err().to_string();
    assert!(error.contains("a batch of a transaction may have"), "{error}");
    assert_eq!(end(&engine, &topic()), 0);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_commit_gets_its_turn_between_the_plans_of_two_busy_sources() {
    let (_machine, engine) = Machine::new().await;
    let [left, right]: [TopicName; 2] = ["left", "right"].map(|name| name.parse().unwrap());
    bind(&engine, "l", left.clone(), destinations().take(DESTINATIONS / 2)).await;
    bind(&engine, "r", right.clone(), destinations().skip(DESTINATIONS / 2)).await;
    let (rounds, is_done) = (Cell::new(0), Cell::new(false));
    let publish = async |source: &TopicName| {
        while !is_done.get() {
            rounds.set(rounds.get() + 1);
            assert!(rounds.get() < 30, "the small commit is still waiting");
            let produced = engine.topics().produce(source, 0, batch("a", PADDING_BYTES));
            Box::pin(produced).await.unwrap().await.unwrap();
        }
    };
    let small = async {
        until("both are busy", || rounds.get() > 5).await;
        Box::pin(send(&engine, "b", 0)).await.unwrap();
        is_done.set(true);
    };
    tokio::join!(publish(&left), publish(&left), publish(&right), publish(&right), small);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_record_does_not_wait_for_the_copies_of_another_topic() {
    const MINUTE_MS: u64 = 60_000;
    let (machine, engine) = Machine::new().await;
    let [marker, later]: [TopicName; 2] = ["marker", "later"].map(|name| name.parse().unwrap());
    for name in [&marker, &later] {
        engine.topics().create(name, 1, TopicPolicy::default()).await.unwrap();
    }
    let delay = async |topic: TopicName, bytes: usize, delay_ms: u64| {
        let record = Record { value: Some(vec![0; bytes].into()), ..Record::default() };
        let deliver = DeliverAt::Delay(delay_ms);
        let request = ScheduleRequest { topic, partition: None, record, deliver };
        Box::pin(engine.schedules().create(request)).await.unwrap();
    };
    delay(topic(), 1 << 20, MINUTE_MS).await;
    delay(marker.clone(), 1, MINUTE_MS).await;
    delay(later.clone(), 1, 2 * MINUTE_MS).await;

    // The marker shows that the large record's delivery has begun. Its copies cannot finish without a sync.
    machine.storage.hold_syncs();
    machine.mock_clock.advance(MINUTE_MS);
    let has_begun = sequences_first_record(&engine, &marker).await;
    machine.mock_clock.advance(MINUTE_MS);
    let has_overtaken = sequences_first_record(&engine, &later).await;
    machine.storage.release_syncs();
    assert!(has_begun && has_overtaken, "{has_begun}, {has_overtaken}");

    until("the copies are written", || destinations().all(|name| end(&engine, &name) == 1)).await;
    engine.shutdown().await.unwrap();
}

/// Whether an empty topic's first record is sequenced within 30 seconds. That record need not be durable, so this
/// tries to append a second one at offset 1.
async fn sequences_first_record(engine: &Engine, name: &TopicName) -> bool {
    let appended = tokio::time::timeout(Duration::from_secs(30), async {
        loop {
            let second =
                Produce { expected_end: Some(Offset(1)), ..Produce::new(0, batch("a", 0)) };
            let producing = Box::pin(engine.topics().produce_all(name, vec![second])).await;
            if producing.unwrap().is_sequenced() {
                return;
            }
            tokio::task::yield_now().await;
        }
    });
    appended.await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joint_commit_stops_collecting_once_its_copies_exceed_one_commit() {
    const COPIES: usize = 3;
    let (_machine, engine) = Machine::new().await;
    let source: TopicName = "source".parse().unwrap();
    bind(&engine, "few", source.clone(), destinations().skip(1).take(COPIES)).await;

    let mut joint = JointCommit::default();
    let mut rejection = None;
    for _ in 0..=COMMIT_BYTES_MAX / (COPIES * PADDING_BYTES) {
        let batches = vec![Produce::new(0, batch("a", PADDING_BYTES))];
        rejection =
            Box::pin(engine.topics().produce_in(&mut joint, &source, batches.into())).await.err();
    }
    let rejection = format!("{:?}", rejection.expect("the last part does not fit"));
    assert!(rejection.contains("TooLarge"), "{rejection}");
    engine.shutdown().await.unwrap();
}
