//! Tests that the bindings, dedupe window and TTL of a topic apply to the records that the broker writes.

use logmill_engine::clock::Clock;
use logmill_engine::{Ack, Engine, Options, Polled, Principal, Subscribe, WaitReason};
use logmill_log::faulty::FaultyStorage;
use logmill_model::{
    DeploymentPatch, Header, Offset, OnExpired, OutputGrant, Record, RecordBatch, RecordConditions,
    StartPosition, TopicName, TopicPolicy,
};
use logmill_state::testing::MockClock;
use logmill_wire::{
    CronEntry, DeadLetterEdit, DeployRequest, Disposition, QueuePoll, SettleOutcome, ops,
};
use tempfile::TempDir;

use crate::dedupe::values;
use crate::harness::changes::Changes;
use crate::harness::{options, topic, until};

/// A stored build of `tests/guests/stateful`.
pub(crate) const STATEFUL: &[u8] =
    include_bytes!("../../../../tests/golden/modules/stateful-1.0.0.wasm");
const WINDOW_MS: u64 = 90_000;
const TTL_MS: u64 = 300_000;

/// The topic `t` with a dedupe window, a TTL, and a binding to `copies`. The queue `q` moves its expired
/// records to `q.dlq`.
struct Bench {
    engine: Engine,
    mock_clock: MockClock,
    _modules: TempDir,
}

fn name(text: &str) -> TopicName {
    text.parse().unwrap()
}

fn reading(source: &str) -> DeploymentPatch {
    DeploymentPatch { on: Some(vec![name(source)]), ..DeploymentPatch::default() }
}

fn piping(source: &str, output: &str) -> DeploymentPatch {
    let out = Some(vec![OutputGrant { alias: None, topic: name(output) }]);
    DeploymentPatch { out, ..reading(source) }
}

fn record(value: &str, idempotency_key: &str) -> Record {
    Record {
        key: Some("k".into()),
        value: Some(value.to_owned().into()),
        headers: vec![Header::new("idempotency-key", idempotency_key.to_owned())],
        ..Record::default()
    }
}

impl Bench {
    async fn new() -> Self {
        let modules = tempfile::tempdir().unwrap();
        let mock_clock = MockClock::new();
        let options = Options {
            clock: Clock::new(Box::new(mock_clock.clone())),
            create_topics: true,
            ..options(&FaultyStorage::new(), modules.path())
        };
        let engine = Engine::open(options).await.unwrap();
        let policy = TopicPolicy {
            dedupe_window_ms: Some(WINDOW_MS),
            ttl_ms: Some(TTL_MS),
            on_expired: OnExpired::DeadLetter,
            ..TopicPolicy::default()
        };
        engine.topics().create(&topic(), 1, policy).await.unwrap();
        for other in ["in", "copies", "q.dlq"] {
            engine.topics().create(&name(other), 1, TopicPolicy::default()).await.unwrap();
        }
        let bench = Self { engine, mock_clock, _modules: modules };
        let all = RecordConditions::default();
        bench
            .deploy(DeployRequest::binding("b".parse().unwrap(), all, piping("t", "copies")))
            .await;
        bench.deploy(DeployRequest::queue("q".parse().unwrap(), Some(30_000), reading("t"))).await;
        bench
    }

    async fn deploy(&self, request: DeployRequest) {
        self.engine.deploy(request).await.unwrap();
    }

    async fn produce(&self, topic: &str, record: Record) -> Ack {
        let batch = RecordBatch::from_records([&record]).unwrap();
        self.engine.topics().produce(&name(topic), 0, batch).await.unwrap().await.unwrap()
    }

    async fn poll(&self, poll: QueuePoll) -> Polled {
        self.engine.queues().poll(&Principal::Operator, poll, &WaitReason::to_string).await.unwrap()
    }

    /// Waits until a topic has as many records as expected, and compares their values.
    async fn expect_values(&self, topic: &str, expected: &[&str]) {
        let topic = name(topic);
        let end = || self.engine.topics().describe(&topic).unwrap().partitions[0].end;
        let what = format!("{topic} has {expected:?}");
        until(&what, || end() >= Offset(expected.len() as u64)).await;
        assert_eq!(values(&self.engine, &topic, 0).await, expected, "{topic}");
    }

    async fn expect_stored_and_copied(&self, expected: &[&str]) {
        self.expect_values("t", expected).await;
        self.expect_values("copies", expected).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rules_of_a_topic_apply_to_cron_records() {
    let bench = Bench::new().await;
    let entry = CronEntry {
        name: "minutely".parse().unwrap(),
        topic: topic(),
        expression: "* * * * *".to_owned(),
        timezone: "UTC".to_owned(),
        record: record("tick", "same"),
        missed: None,
        owner: None,
    };
    let schedules = bench.engine.schedules();
    bench.engine.change(ops::CronCreate(entry.into())).await.unwrap();
    // The second occurrence is within the window of the first.
    for stored in [1, 1, 2] {
        let last_ts = schedules.crons()[0].last_ts;
        bench.mock_clock.advance(60_000);
        until("the entry advances", || schedules.crons()[0].last_ts != last_ts).await;
        bench.expect_stored_and_copied(&["tick"; 2][..stored]).await;
    }
    bench
        .engine
        .force(ops::CronDelete { name: "minutely".parse().unwrap(), owner: None })
        .await
        .unwrap();

    bench.mock_clock.advance(TTL_MS);
    bench.expect_values("q.dlq", &["tick", "tick"]).await;
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rules_of_a_topic_apply_to_edited_dead_letters() {
    let bench = Bench::new().await;
    let patch = DeploymentPatch { dlq: Some(topic()), ..reading("in") };
    bench.deploy(DeployRequest::queue("jobs".parse().unwrap(), Some(30_000), patch)).await;
    bench.produce("in", record("original", "same")).await;
    let poll = || QueuePoll::new("jobs".parse().unwrap());
    let lease = bench.poll(QueuePoll { max: 1, ..poll() }).await.records[0].0;
    let answers = vec![(lease, Disposition::Reject { reason: "invalid".to_owned() })];
    let rejected = bench.poll(QueuePoll { max: 0, answers, ..poll() }).await;
    assert_eq!(rejected.outcomes, [SettleOutcome::Done]);

    // The window has this key, but a dead letter is never a duplicate.
    assert_eq!(bench.produce("t", record("produced", "same")).await.duplicates, []);
    bench.mock_clock.advance(WINDOW_MS / 2);
    let edit = DeadLetterEdit { name: "jobs".parse().unwrap(), partition: 0, offset: Offset(0) };
    let edited = bench.engine.dead_letters().edit(&edit, "edited".into()).await.unwrap();
    assert_eq!(edited, Offset(2));
    bench.expect_stored_and_copied(&["original", "produced", "edited"]).await;

    // Its TTL counts from the edit.
    bench.mock_clock.advance(TTL_MS - WINDOW_MS / 2);
    bench.expect_values("q.dlq", &["original", "produced"]).await;
    bench.mock_clock.advance(WINDOW_MS / 2);
    bench.expect_values("q.dlq", &["original", "produced", "edited"]).await;
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_binding_copies_the_records_that_its_filter_policy_accepts() {
    let bench = Bench::new().await;
    let binding = |policy: &str| {
        let conditions =
            RecordConditions { filter_policy: Some(policy.to_owned()), ..Default::default() };
        DeployRequest::binding("eu".parse().unwrap(), conditions, piping("in", "eu"))
    };
    let invalid = binding(r#"{"region": []}"#);
    let result = bench.engine.deploy(invalid).await;
    assert!(result.is_err_and(|error| error.to_string().contains("invalid filter policy")));
    bench.deploy(binding(r#"{"region": [{"prefix": "eu-"}]}"#)).await;
    for region in ["us-east", "eu-west"] {
        let headers = vec![Header::new("region", region)];
        let record = Record { value: Some(region.into()), headers, ..Record::default() };
        bench.produce("in", record).await;
    }
    bench.expect_values("eu", &["eu-west"]).await;
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_get_the_constant_headers_of_the_first_path_to_them() {
    let bench = Bench::new().await;
    let pairs = |text: &str| -> Vec<(String, String)> {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    };
    for topic in ["middle", "last", "sibling"] {
        bench.engine.topics().create(&name(topic), 1, TopicPolicy::default()).await.unwrap();
    }
    for (binding, on, to, required, set) in [
        ("b1", "in", "middle", "", "x=1 y=1"),
        ("b2", "in", "middle", "", "x=2 z=2"),
        ("b3", "middle", "last", "x=1", "y=3"),
        ("b4", "in", "sibling", "", ""),
    ] {
        let conditions = RecordConditions {
            headers: pairs(required),
            set_headers: pairs(set),
            ..Default::default()
        };
        bench
            .deploy(DeployRequest::binding(binding.parse().unwrap(), conditions, piping(on, to)))
            .await;
    }
    let headers = |text: &str| -> Vec<Header> {
        pairs(text).into_iter().map(|(name, value)| Header::new(name, value)).collect()
    };
    bench.produce("in", Record { headers: headers("x=0 w=0"), ..Record::default() }).await;
    for (topic, expected) in [
        ("in", "x=0 w=0"),
        ("middle", "w=0 x=1 y=1"),
        ("last", "w=0 x=1 y=3"),
        ("sibling", "x=0 w=0"),
    ] {
        assert_eq!(bench.engine.topics().describe(&name(topic)).unwrap().records(), 1, "{topic}");
        let from = StartPosition::Earliest;
        let wanted =
            Subscribe { topic: name(topic), partition: 0, from, filter: None, corrected: None };
        let mut subscription = bench.engine.topics().subscribe(wanted).await.unwrap();
        let batches = subscription.next(1 << 20).await.unwrap().batches;
        let records = batches[0].batch.decompressed().unwrap();
        let (_, record) = records.to_records().next().unwrap();
        assert_eq!(record.headers, headers(expected), "{topic}");
    }
}
