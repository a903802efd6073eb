//! Golden data with every internal topic and deployment kind, as a data directory and as a bucket.
//!
//! The broker's clock starts at the time the data was written. Otherwise claims, groups and tokens
//! would expire, and these tests would fail some weeks later.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use logmill_log::storage::{DiskStorage, Storage};
use logmill_model::{Timestamp, World};
use logmill_tests::golden::{
    Manifest, SECRET, Store, hmac_sha256, kafka_record, post_delivery, produce, settle_next,
};
use logmill_tests::kafka::Connection;
use logmill_tests::{
    Broker, DataDir, Receiver, Reply, START_TIME_VARIABLE, http, redis, until, within,
};
use logmill_wire::Disposition;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{assert_listing, each_format, kafka, streams, unpack};
use crate::PROGRAM;

const HOUR_MS: u64 = 3_600_000;

#[tokio::test]
async fn every_feature_continues_from_a_golden_data_directory() {
    for golden in each_format() {
        let path = golden.path().join(Store::Directory.name());
        let copy = DataDir::copy_of(&path);
        continues(Store::Directory, &path, &copy.copy_of_log()).await;
        continues(Store::Directory, &path, &copy).await;
    }
}

#[tokio::test]
async fn every_feature_continues_from_a_golden_bucket() {
    for golden in each_format() {
        let path = golden.path().join(Store::Bucket.name());
        continues(Store::Bucket, &path, &DataDir::copy_of(&path)).await;
    }
}

#[tokio::test]
async fn a_binding_of_format_31_gets_a_dead_letter_topic_with_its_first_undecidable_record() {
    let golden = super::unpack_format(31);
    for store in [Store::Directory, Store::Bucket] {
        let path = golden.path().join(store.name());
        let broker = start(store, &DataDir::copy_of(&path), read_manifest(&path).time).await;
        let same = "binding create large --on orders --out orders.large --pattern eu.# --where value.amount>100";
        assert!(broker.run(same).await.ok().stdout.contains("version 1"));
        produce(&broker, "orders", "eu.b", &["{}"]).await;
        assert!(!broker.has_topic("large.dlq").await);

        produce(&broker, "orders", "eu.b", &[r#"{"amount":"2500"}"#, r#"{"amount":102}"#]).await;
        ends_with(&broker, "orders.large", &[r#"{"amount":102}"#]).await;
        ends_with(&broker, "large.dlq", &[r#"{"amount":"2500"}"#]).await;
        broker
            .run(&format!("{} --yes", same.replace("value.amount", "int(value.amount)")))
            .await
            .ok();
        broker.run("dlq redrive large").await.ok();
        ends_with(&broker, "orders.large", &[r#"{"amount":"2500"}"#]).await;
    }
}

#[tokio::test]
async fn golden_data_survives_cleaning_and_a_restore() {
    for golden in each_format() {
        let path = golden.path().join(Store::Directory.name());
        // A pass waits for the open transactions, which have timed out by then. No HTTP request is due
        // yet, which would reach the receiver of another test.
        let time = read_manifest(&path).time.plus_ms(HOUR_MS / 2);
        let broker = start(Store::Directory, &DataDir::copy_of(&path), time).await;
        broker.run("clock accept --yes").await.ok();
        within("the pass", broker.run("clean")).await.ok();
        let backup = broker.back_up().await;
        drop(broker);
        assert_is_restored(&backup, time).await;
    }
}

#[tokio::test]
async fn a_golden_backup_repository_is_restored() {
    // Format 30 had no repositories.
    for golden in each_format().filter(|golden| golden.path().join("repository").exists()) {
        let repository = golden.path().join("repository");
        let path = golden.path().join(Store::Directory.name());
        let time = read_manifest(&path).time;
        assert_is_restored(&DataDir::restored_from(&repository), time).await;
    }
}

/// Starts a broker on a restored backup of the golden directory, and checks its records and its
/// history.
async fn assert_is_restored(backup: &DataDir, time: Timestamp) {
    let broker = start(Store::Directory, backup, time).await;
    assert_eq!(broker.values("people").await, ["kept", "returned"]);
    let replay = broker.run("replay counter --from earliest --to 5").await.ok();
    assert!(replay.stdout.contains("; 0 differences"), "{replay}");
    random_numbers_are_replayed(&broker).await;
}

/// Fails when an internal topic or a deployment kind is added without golden data.
#[tokio::test]
async fn golden_data_has_every_internal_topic_and_deployment_kind() {
    macro_rules! ids_and_names {
        ($($group:ident { $($(#[$doc:meta])* $id:literal $constant:ident $name:literal $($field:ident)* $(: $value:tt)?,)* })*) => {
            [$($(($id, $name),)*)*]
        };
    }
    for store in [Store::Directory, Store::Bucket] {
        let mut topics = BTreeSet::new();
        let golden = unpack();
        let path = golden.path().join(store.name());
        let log = DataDir::copy_of(&path);
        let broker = start(store, &log, read_manifest(&path).time).await;
        let deployments = broker.admin().await.deployments().await.unwrap();
        let kinds: Vec<World> = deployments.iter().map(|deployment| deployment.world).collect();
        // A backup has the format of a data directory, whatever the store.
        let backup = broker.back_up().await;
        let dir = backup.path().join(if store == Store::Bucket { "shard-0" } else { "" });
        let storage: Arc<dyn Storage> = Arc::new(DiskStorage::open(&dir).unwrap());
        let dumped = logmill_log::dump(&storage, &mut |entry| {
            topics.extend(entry.batches.iter().map(|batch| batch.partition.topic.0));
            ControlFlow::Continue(())
        });
        dumped.unwrap();
        let advice = "see tests/golden/README.md";
        for (id, name) in logmill_model::internal_topics!(ids_and_names) {
            // It has records only while copies are being written. A unit test has their bytes.
            let is_transient = name == "_copies";
            assert!(
                is_transient || topics.contains(&id),
                "no golden {store:?} has {name}; {advice}"
            );
        }
        for kind in World::ALL {
            assert!(kinds.contains(&kind), "no golden {store:?} has a {kind}; {advice}");
        }
    }
}

pub(super) fn read_manifest(golden: &Path) -> Manifest {
    serde_json::from_slice(&std::fs::read(golden.with_extension("json")).unwrap()).unwrap()
}

pub(super) async fn start(store: Store, log: &DataDir, time: Timestamp) -> Broker {
    let mut setup = store.setup(log).with_pubsub_and_redis();
    setup.variables.push((START_TIME_VARIABLE.to_owned(), time.0.to_string()));
    let broker = Broker::start_with(PROGRAM, setup).await;
    for name in ["counter", "filter", "mailer", "notifier", "router", "sqs.fifo"] {
        broker.running(name).await;
    }
    broker
}

async fn continues(store: Store, golden: &Path, log: &DataDir) {
    let manifest = read_manifest(golden);
    let address = store.receiver();
    let listener =
        until("no other test run has the address", async || TcpListener::bind(address).await.ok())
            .await;
    let reply = Arc::new(|_: &_, _| Reply::Status(200, "", "reply".to_owned()));
    let receiver = Receiver::start_on(listener, Arc::default(), reply);

    let broker = start(store, log, manifest.time).await;
    streams::wait_until_loaded(&broker).await;
    assert_listing(
        &broker,
        &std::fs::read_to_string(golden.with_extension("txt")).unwrap(),
        "listing",
    )
    .await;
    for (query, expected) in &manifest.outputs {
        let found = Value::Array(broker.run(&format!("{query} -o json")).await.ok().json());
        assert_includes(&found, expected, query);
    }
    owners_are_kept(&broker).await;
    assert_eq!(broker.values("people").await, ["kept", "returned"]);
    kafka::clients_continue(&broker, &manifest).await;
    routing_continues(&broker).await;
    consumers_continue(&broker).await;
    queues_continue(&broker, &manifest).await;
    let fetched = Connection::authenticated(&broker, "").await.fetch("kafka").await;
    assert!(fetched.ends_with(&kafka_record().0));
    random_numbers_are_replayed(&broker).await;
    queue_selection_and_worker_are_kept(&broker).await;
    let trace = broker.run("trace keyed/0@1").await.ok().stdout;
    assert!(trace.contains("dropped a duplicate of keyed.out/0@0"), "{trace}");
    let trace = broker.run("trace errands/0@0").await.ok().stdout;
    assert!(trace.contains("late ack"), "{trace}");
    let dead_letter = broker.run("consume resent.dlq -o json").await.ok().stdout;
    assert!(dead_letter.contains("dlq-reset-ts"), "{dead_letter}");
    let redrive = broker.run("dlq redrive resent --dry-run -o json").await.json_line();
    assert_includes(&redrive, &json!({"redriven": 1, "superseded": 1}), "dlq redrive");
    a_recreated_sqs_queue_starts_at_the_deletion(&broker, &manifest).await;
    a_chain_of_dead_letters_has_one_message_id(&broker, &manifest).await;
    streams::streams_continue(&broker, &manifest).await;
    assert!(post_delivery(&broker).await, "the deduplication window was lost");
    let again: Value = broker.json("produce paged again --idempotency-key saved").await;
    assert_eq!(again["duplicate"], true, "{again}");
    let token = [("x-gitlab-token", SECRET)];
    let response = http(&broker, "POST /topics/hooks.gitlab/records", &token, b"{}").await;
    assert_eq!(response.status, 200, "{response:?}");
    the_token_keeps_its_rights(&broker, &manifest).await;
    assert!(broker.values("jobs").await.is_empty() && receiver.ledger.borrow().is_empty());
    broker.kill().await;

    let broker = start(store, log, manifest.time.plus_ms(3 * HOUR_MS)).await;
    ends_with(&broker, "counts.out", &["edited 1", "parked 1", "parked 2"]).await;
    until("the delayed record and the cron schedule fire", async || {
        let mut jobs = broker.values("jobs").await;
        jobs.sort();
        (jobs == ["cron", "delayed"]).then_some(())
    })
    .await;
    requests_are_retried(&broker, &receiver, &manifest).await;
    let headers = &receiver.received(1).await[0].headers;
    assert_eq!(headers["x-tenant"], "eu");
    assert_eq!(headers["authorization"], SECRET);
    streams::timers_and_retries_become_due(&broker).await;
    kafka::the_abandoned_transaction_is_aborted(&broker, &manifest).await;
}

async fn the_token_keeps_its_rights(broker: &Broker, manifest: &Manifest) {
    let bearer = format!("Bearer {}", manifest.credentials.token);
    for (topic, status) in [("sqs.fifo", 200), ("orders", 403)] {
        let request = format!("GET /topics/{topic}/records");
        assert_eq!(http(broker, &request, &[("authorization", &bearer)], b"").await.status, status);
    }
    until("the denial is in the audit log", async || {
        let entries: Vec<Value> = broker.run("audit --principal app -o json").await.ok().json();
        entries.iter().any(|entry| entry["resource"] == "topic orders").then_some(())
    })
    .await;
}

/// Compares JSON, ignoring the fields that `expected` lacks.
fn assert_includes(found: &Value, expected: &Value, path: &str) {
    match (found, expected) {
        (Value::Object(_), Value::Object(fields)) => {
            for (name, expected) in fields {
                assert_includes(&found[name], expected, &format!("{path}/{name}"));
            }
        }
        (Value::Array(found), Value::Array(items)) if found.len() == items.len() => {
            for (index, expected) in items.iter().enumerate() {
                assert_includes(&found[index], expected, &format!("{path}/{index}"));
            }
        }
        _ => assert_eq!(found, expected, "{path}"),
    }
}

pub(super) async fn ends_with(broker: &Broker, topic: &str, expected: &[&str]) {
    let expected: Vec<String> = expected.iter().map(ToString::to_string).collect();
    let description = format!("{topic} ends with {expected:?}");
    until(&description, async || broker.values(topic).await.ends_with(&expected).then_some(()))
        .await;
}

/// One resource of each kind has an owner. No other has.
async fn owners_are_kept(broker: &Broker) {
    let expected = [json!(["owned", {"project": "shop", "environment": "prod"}])];
    for kind in ["topic", "module", "cron", "token"] {
        let all: Vec<Value> = broker.run(&format!("{kind} ls -o json")).await.ok().json();
        let owned = all.iter().filter(|resource| !resource["owner"].is_null());
        let found: Vec<_> =
            owned.map(|resource| json!([resource["name"], resource["owner"]])).collect();
        assert_eq!(found, expected, "{kind}");
    }
}

async fn routing_continues(broker: &Broker) {
    produce(broker, "routed", "k", &["3 to routed.out", "4 none"]).await;
    assert_eq!(broker.values("routed.out").await, ["1 to routed.out", "3 to routed.out"]);
    assert_eq!(broker.values("routed.rest").await, ["2 none", "4 none"]);
    assert_eq!(broker.run("consume routed --filter filter").await.ok().stdout.lines().count(), 2);
    produce(broker, "orders", "eu.b", &[r#"{"amount":2}"#, r#"{"amount":102}"#]).await;
    produce(broker, "orders", "us.b", &[r#"{"amount":103}"#]).await;
    assert_eq!(broker.values("orders.large").await, [r#"{"amount":101}"#, r#"{"amount":102}"#]);
}

async fn consumers_continue(broker: &Broker) {
    let unread = broker.run("consume orders --group readers").await.ok();
    assert_eq!(unread.stdout.lines().count(), 3, "{unread}");
    let replay = broker.run("replay counter --from earliest --to 5").await.ok();
    assert!(replay.stdout.contains("; 0 differences"), "{replay}");
    produce(broker, "counts", "k", &["9 count a", "10 once x", "11 get b"]).await;
    ends_with(broker, "counts.out", &["a 3", "b -"]).await;
    broker.run("dlq redrive counter --offset 4").await.ok();
    ends_with(broker, "counts.out", &["b -", "edited 1"]).await;
}

/// Covers a record of the golden data and a new one.
async fn random_numbers_are_replayed(broker: &Broker) {
    produce(broker, "throws", "k", &["2 random"]).await;
    assert_eq!(broker.settled("dice").await.counts.done, 2);
    let replay = broker.run("replay dice --from earliest").await.ok();
    assert!(replay.stdout.contains("; 0 differences"), "{replay}");
}

async fn queue_selection_and_worker_are_kept(broker: &Broker) {
    let lease: Value = broker.json("queue pending picker").await;
    assert_includes(&lease, &json!({"offset": 1, "worker": "golden"}), "queue pending");
    broker.produce("picks", &[r#"{"n":0}"#]).await;
    broker.described("picker", |queue| queue.counts.dropped == 2).await;
}

async fn queues_continue(broker: &Broker, manifest: &Manifest) {
    assert_eq!(settle_next(broker, Disposition::Ack).await, "waiting");
    let lease = &manifest.ended_lease;
    broker.run(&format!("queue ack slow {lease}")).await.ok();
    let slow = broker.describe("slow").await;
    assert_eq!((slow.counts.done, slow.counts.lost), (1, 1));
    assert!(slow.lanes[0].removed_ts.is_some());
    let sqs = async |operation, mut body: Value| {
        body["QueueUrl"] = "sqs.fifo".into();
        manifest.credentials.sqs(broker, manifest.time, operation, body).await
    };
    let attributes = sqs("GetQueueAttributes", json!({"AttributeNames": ["All"]})).await;
    assert_includes(&attributes, &manifest.sqs_attributes, "GetQueueAttributes");
    assert_eq!(sqs("ListQueueTags", json!({})).await["Tags"], json!({"team": "a"}));
    sqs("DeleteMessage", json!({"ReceiptHandle": manifest.receipt_handle})).await;
    let next =
        sqs("ReceiveMessage", json!({"WaitTimeSeconds": 20, "MessageAttributeNames": ["All"]}))
            .await;
    let expected = json!([{"Body": "waiting", "MessageAttributes": {"n": {"DataType": "Number", "StringValue": "7"}}}]);
    assert_includes(&next["Messages"], &expected, "ReceiveMessage");
}

/// Receives the next message of an SQS queue.
async fn receive_message(broker: &Broker, manifest: &Manifest, queue: &str) -> Value {
    let request = json!({"QueueUrl": queue, "WaitTimeSeconds": 20});
    let mut response =
        manifest.credentials.sqs(broker, manifest.time, "ReceiveMessage", request).await;
    response["Messages"][0].take()
}

async fn a_recreated_sqs_queue_starts_at_the_deletion(broker: &Broker, manifest: &Manifest) {
    let sqs = async |operation, body| {
        manifest.credentials.sqs(broker, manifest.time, operation, body).await
    };
    sqs("CreateQueue", json!({"QueueName": "sqs-deleted"})).await;
    assert_eq!(receive_message(broker, manifest, "sqs-deleted").await["Body"], "later");
    assert_eq!(broker.values("sqs-deleted").await, ["old", "later"]);
}

async fn a_chain_of_dead_letters_has_one_message_id(broker: &Broker, manifest: &Manifest) {
    let first = receive_message(broker, manifest, "sqs-first").await;
    let last = receive_message(broker, manifest, "sqs-last").await;
    assert_eq!(last["Body"], "chained");
    assert_eq!(last["MessageId"], first["MessageId"]);
}

async fn requests_are_retried(broker: &Broker, receiver: &Receiver, manifest: &Manifest) {
    let request = &receiver.received(1).await[0];
    assert_eq!(request.key(), manifest.pending_request);
    let key = BASE64_STANDARD.decode(manifest.webhook_secret.trim_start_matches("whsec_")).unwrap();
    let headers = &request.headers;
    let signed = format!("{}.{}.pending", headers["webhook-id"], headers["webhook-timestamp"]);
    let signature = BASE64_STANDARD.encode(hmac_sha256(&key, &signed));
    assert_eq!(headers["webhook-signature"], format!("v1,{signature}"));

    broker.run("module resume caller").await.ok();
    ends_with(broker, "replies", &["reply"]).await;
    // The module has one waiting call, and one request without a response.
    for request in &receiver.received(3).await[1..] {
        assert_eq!(request.headers["authorization"], format!("Bearer {SECRET}"));
    }
    produce(broker, "calls", "k", &["a duplicate key"]).await;
    broker.described("caller", |caller| caller.counts.duplicates == 1).await;
}

#[tokio::test]
async fn a_redis_stream_continues_from_the_golden_data() {
    for golden in each_format() {
        let path = golden.path().join(Store::Directory.name());
        let broker =
            start(Store::Directory, &DataDir::copy_of(&path), read_manifest(&path).time).await;
        let read = ["b STREAMS app:jobs 0", "c STREAMS app:jobs >"]
            .map(|rest| format!("XREADGROUP GROUP g {rest}"));
        let replies = redis::Connection::open(&broker).await.pipeline(&read).await;
        assert_eq!(replies[0][0][1], json!([["1-1", ["n", "1"]]]));
        assert_eq!(replies[1][0][1], json!([["3-1", ["n", "3", "n", "4"]]]));
    }
}
