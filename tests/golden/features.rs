//! Writes a log with every internal topic and every deployment kind, each with unfinished work.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use logmill_engine::clock;
use logmill_model::{DeploymentPatch, Owner, Record, Right, Rights, TopicName, TopicPolicy, World};
use logmill_tests::golden::{
    Credentials, Manifest, SECRET, Store, kafka_record, post_delivery, produce, settle_next,
};
use logmill_tests::kafka::{Api, Connection, fields};
use logmill_tests::{Broker, DataDir, Program, Receiver, Reply, listing, redis, until};
use logmill_wire::{CronEntry, DeployRequest, Disposition, ops};
use serde_json::{Value, json};

use crate::guest;
use crate::kafka::{add_compressed_batches, add_topic_settings, add_transactions};
use crate::storage::copy_kept;
use crate::streams::{SERVE_FLAGS, add_module_with_a_loss, add_repaired_module, add_stream_module};

/// The commands whose output the test must reproduce.
const QUERIES: [&str; 19] = [
    "audit --principal tenant",
    "cron ls",
    "dlq show counter --all",
    "dlq show mailer --all",
    "dlq show streamer --all",
    "erase status",
    "group describe readers",
    "module ls",
    "module state counter ls",
    "module state repaired ls",
    "module state streamer ls",
    "module versions counter",
    "replay describe 1",
    "replay describe 2",
    "replay describe 3",
    "schedule ls",
    "token ls",
    "topic ls",
    "trace --of counter",
];

/// Fields of these outputs that describe the process or the disk instead of the log.
const VOLATILE: [&str; 12] = [
    "bytes",
    "elapsed_ms",
    "is_stalled",
    "malformed",
    "next_event_timer",
    "next_processing_timer",
    "oldest",
    "processing_time",
    "retrying",
    "state_bytes",
    "waiting",
    "watermark_held_by",
];

pub(crate) async fn write(program: Program, store: Store, to: &Path) {
    let log = DataDir::new();
    let mut setup = store.new_setup(&log).with_pubsub_and_redis();
    setup.flags.extend(SERVE_FLAGS.map(str::to_owned));
    let broker = Broker::start_with(program, setup).await;
    if store == Store::Bucket {
        broker.run("topic create routed --shard-offset 1").await.ok();
    }
    add_erasures(&broker, store).await;
    add_routing(&broker).await;
    add_consumers(&broker).await;
    let state_token = add_stream_module(&broker).await;
    add_repaired_module(&broker).await;
    add_module_with_a_loss(&broker).await;
    add_queue(&broker).await;
    let ended_lease = add_slow_queue(&broker).await;
    add_topics(&broker).await;
    add_redis_stream(&broker).await;
    add_duplicate_output(&broker).await;
    add_kafka(&broker).await;
    add_topic_settings(&broker).await;
    add_compressed_batches(&broker).await;
    add_random_numbers(&broker).await;
    let (webhook_secret, pending_request) = add_outgoing_http(&broker, store).await;
    add_reset_webhook(&broker, store).await;
    add_restricted_token(&broker).await;
    add_owned_resources(&broker).await;
    let credentials =
        broker.json("token create app --allow admin --topic sqs* --expires 30d --aws").await;
    let (receipt_handle, sqs_attributes) = add_sqs_queue(&broker, &credentials).await;
    add_deleted_sqs_queue(&broker, &credentials).await;
    add_dead_letter_chain(&broker, &credentials).await;
    // Late, so that its session lasts until the broker stops.
    Connection::authenticated(&broker, "").await.join("members", "kafka", b"").await.unwrap();
    // Last, so that most of their timeout is left for the test.
    let open_transactions = add_transactions(&broker, store).await;
    if store == Store::Directory {
        broker.run(&format!("backup {}", to.with_file_name("repository").display())).await.ok();
    }

    let mut outputs = BTreeMap::new();
    for query in QUERIES {
        let mut output = Value::Array(broker.run(&format!("{query} -o json")).await.ok().json());
        remove_volatile(&mut output);
        outputs.insert(query.to_owned(), output);
    }
    let records = listing(&broker.client().await).await;
    assert!(broker.terminate().await.0.success());

    copy_kept(log.path(), to);
    let time = clock::now();
    let manifest = Manifest {
        time,
        credentials,
        webhook_secret,
        pending_request,
        receipt_handle,
        ended_lease,
        state_token,
        open_transactions,
        sqs_attributes,
        outputs,
    };
    let manifest = serde_json::to_string_pretty(&manifest).unwrap() + "\n";
    std::fs::write(to.with_extension("json"), manifest).unwrap();
    std::fs::write(to.with_extension("txt"), records).unwrap();
}

fn remove_volatile(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_volatile),
        Value::Object(fields) => {
            fields.retain(|name, _| !VOLATILE.contains(&name.as_str()));
            fields.values_mut().for_each(remove_volatile);
        }
        _ => {}
    }
}

/// A key that is hidden, and has returned since. A data directory also has a key that a full pass has
/// removed, which would take minutes in a bucket.
async fn add_erasures(broker: &Broker, store: Store) {
    broker.create_topic("people", 1).await;
    for key in ["removed", "hidden", "kept"] {
        produce(broker, "people", key, &[key]).await;
    }
    broker.run("erase removed --topic people --yes").await.ok();
    if store == Store::Directory {
        broker.run("clean").await.ok();
    }
    broker.run("erase hidden --topic people --yes").await.ok();
    produce(broker, "people", "hidden", &["returned"]).await;
}

/// A token with each kind of grant and quota, whose audit entries include a denial.
async fn add_restricted_token(broker: &Broker) {
    let tenant = broker.with_token("tenant", "--allow produce --topic jobs").await;
    let alter = "token alter tenant --yes --grant admin:topic:tenant.* --grant consume:group:tenant.* \
        --grant deploy:deployment:tenant.* --grant produce:producer:tenant.* \
        --max-bytes-per-second 1MiB --max-deployments 2 --max-module-memory 128MiB";
    broker.run(alter).await.ok();
    tenant.create_topic("tenant.in", 1).await;
    assert_eq!(tenant.run("audit").await.code, Some(1));
    let is_logged = async || {
        let entries = broker.run("audit --principal tenant -o json").await.ok().stdout;
        entries.contains("forbidden").then_some(())
    };
    until("the denial is in the audit log", is_logged).await;
}

/// A topic, a queue, a cron entry and a token, each named `owned`, that belong to a project.
async fn add_owned_resources(broker: &Broker) {
    let admin = broker.admin().await;
    let owner =
        || Some(Owner { project: "shop".parse().unwrap(), environment: "prod".parse().unwrap() });
    let topic: TopicName = "owned".parse().unwrap();
    let policy = TopicPolicy::default();
    let create = ops::TopicCreate {
        topic: topic.clone(),
        partitions: 1,
        policy,
        placement: Default::default(),
        owner: owner(),
        kafka_settings: Default::default(),
        labels: Default::default(),
        gateway: None,
        exchange: None,
    };
    admin.call(create).await.unwrap();
    let patch = DeploymentPatch { on: Some(vec![topic.clone()]), ..DeploymentPatch::default() };
    let queue = DeployRequest::queue("owned".parse().unwrap(), None, patch);
    admin.deploy(DeployRequest { owner: owner(), ..queue }).await.unwrap();
    let entry = CronEntry {
        name: "owned".parse().unwrap(),
        topic,
        // On a leap day, so that it is not due during the test.
        expression: "0 0 29 2 *".to_owned(),
        timezone: "UTC".to_owned(),
        missed: None,
        record: Record::default(),
        owner: owner(),
    };
    admin.create_cron(entry).await.unwrap();
    let token = ops::TokenCreate {
        name: "owned".parse().unwrap(),
        rights: Rights::new([Right::Produce], "owned".parse().unwrap()),
        read_state: Vec::new(),
        ttl_ms: None,
        aws: false,
        replace: false,
        owner: owner(),
    };
    admin.call(token).await.unwrap();
}

/// A router, a filter and a binding.
async fn add_routing(broker: &Broker) {
    let module = guest("scripted").await;
    broker
        .deploy(
            "router",
            World::Router,
            &module,
            "--on routed --out routed.out --alternate routed.rest",
        )
        .await;
    broker.deploy("filter", World::Filter, &module, "--on routed --config keep=to").await;
    produce(broker, "routed", "k", &["1 to routed.out", "2 none"]).await;
    let binding = "binding create large --on orders --out orders.large --pattern eu.# --where value.amount>100";
    broker.run(binding).await.ok();
    produce(broker, "orders", "eu.a", &[r#"{"amount":1}"#, r#"{"amount":101}"#]).await;
}

/// State, claims, dead letters of each status, a parked record, versions and a replay.
async fn add_consumers(broker: &Broker) {
    let module = guest("stateful").await;
    let flags =
        "--on counts --out counts.out --order key --backoff fixed:1h --idempotency-window 7d";
    broker.deploy("counter", World::Consumer, &module, flags).await;
    let values = ["1 count a", "2 count a", "3 count b", "4 delete b", "5 once x"];
    produce(broker, "counts", "k", &values).await;
    produce(broker, "counts", "k", &["6 count a reject"; 3]).await;
    broker.settled("counter").await;
    let edit = broker.data().path().join("edit");
    std::fs::write(&edit, "6 count edited").unwrap();
    broker.run("dlq purge counter --offset 0 --yes").await.ok();
    // The decisions of this attempt have the position of its dead letter.
    broker.run("dlq redrive counter --offset 1").await.ok();
    broker.described("counter", |counter| counter.counts.dead_lettered == 4).await;
    broker.run(&format!("dlq edit counter 2 --value-file {}", edit.display())).await.ok();

    // Another module decides differently, so that the replay has differences.
    broker.deploy("counter", World::Consumer, &guest("scripted").await, "--note broken").await;
    broker.run("module rollback counter").await.ok();
    let replay = broker.run("replay counter --from earliest --version 2").await;
    assert!(replay.stdout.contains("differences"), "{replay}");
    produce(broker, "counts", "parked", &["7 count parked flaky", "8 count parked"]).await;
    broker.described("counter", |counter| counter.lanes[0].parked == 2).await;
}

/// A queue with an acknowledged record, a dead letter and a waiting record.
async fn add_queue(broker: &Broker) {
    broker.run("queue create mailer --on mails --lease 1m --max-attempts 3 --order key").await.ok();
    produce(broker, "mails", "k", &["sent", "rejected", "waiting"]).await;
    for answer in [Disposition::Ack, Disposition::Reject { reason: "no address".to_owned() }] {
        settle_next(broker, answer).await;
    }
    // A selection, and a lease with its worker.
    broker.run("queue create picker --on picks --lease 12h --where value.n>1").await.ok();
    produce(broker, "picks", "k", &[r#"{"n":1}"#, r#"{"n":2}"#]).await;
    broker.run("queue receive picker --worker golden --wait 20s").await.ok();
    // The decision of a late ack.
    broker.run("queue create tardy --on errands").await.ok();
    produce(broker, "errands", "k", &["late"]).await;
    let leased: Value = broker.json("queue receive tardy --wait 20s").await;
    for action in ["release", "ack"] {
        let lease = leased["lease"]["id"].as_str().unwrap();
        broker.run(&format!("queue {action} tardy {lease}")).await.ok();
    }
}

/// A queue with a record that retention removed, and one whose lease has ended. Returns that lease.
async fn add_slow_queue(broker: &Broker) -> String {
    broker.run("queue create slow --on chores").await.ok();
    produce(broker, "chores", "k", &["removed"]).await;
    broker.run("topic alter chores --retention-time 1ms --on-unprocessed drop --yes").await.ok();
    broker.described("slow", |slow| slow.counts.lost == 1).await;
    broker.run("topic alter chores --retention-time unlimited").await.ok();
    produce(broker, "chores", "k", &["late"]).await;
    let leased: Value = broker.json("queue receive slow --wait 20s").await;
    let lease = leased["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue release slow {lease}")).await.ok();
    lease.to_owned()
}

/// Topic settings, a consumer group, a delayed record and a cron schedule.
async fn add_topics(broker: &Broker) {
    let secret = broker.data().write_secret("secret", SECRET);
    for line in [
        "topic create hooks --dedupe-window 1h",
        &format!("topic alter hooks --webhook-secret github:file:{}", secret.display()),
        "topic create hooks.gitlab",
        "topic alter hooks.gitlab --dedupe-scope key --webhook-key /project",
        &format!("topic alter hooks.gitlab --webhook-secret gitlab:file:{}", secret.display()),
        "topic create jobs --ttl 30d --on-expired dead-letter",
        "produce jobs delayed --delay 1h --header idempotency-key=1",
        "consume orders --group readers",
        "topic create trimmed --retention-time 1ms",
        "produce trimmed removed",
    ] {
        broker.run(line).await.ok();
    }
    // A subscription would fail if retention removed the record between its start and its first read.
    let admin = broker.admin().await;
    let is_trimmed = async || {
        let topic = admin.topic("trimmed".parse().unwrap()).await.unwrap();
        (topic.partitions[0].start.0 == 1).then_some(())
    };
    until("retention records a new start offset in _segments", is_trimmed).await;
    assert!(!post_delivery(broker).await);
    // A record of this size makes the broker save the keys of the window in `_keys`.
    broker.run("topic create paged --dedupe-window 1h").await.ok();
    let arguments = ["produce", "paged", "--file", "-", "--header", "idempotency-key=saved"];
    broker.logmill_with_stdin(&arguments, &vec![b'x'; 300_000]).await.ok();
    // Daily, and first due in one to two hours: not before the test advances the clock.
    let daily = format!("0 {} * * *", (clock::now().0 / 3_600_000 + 2) % 24);
    broker.logmill(&["cron", "create", "daily", "--out", "jobs", &daily, "cron"]).await.ok();
}

/// The decision of an output that a dedupe window dropped.
async fn add_duplicate_output(broker: &Broker) {
    let module = guest("scripted").await;
    broker.deploy("unique", World::Consumer, &module, "--on keyed --out keyed.out").await;
    broker.run("topic alter keyed.out --dedupe-window 1h").await.ok();
    produce(broker, "keyed", "k", &["1 keyed a", "2 keyed a"]).await;
    broker.settled("unique").await;
}

/// Data headers, and a retention limit that `cleanup.policy` keeps inactive.
async fn add_kafka(broker: &Broker) {
    const TOPIC: u8 = 2;
    const SET: u8 = 0;
    broker.run("topic create kafka").await.ok();
    broker.run("topic create table --compact").await.ok();
    let mut kafka = Connection::authenticated(broker, "").await;
    assert_eq!(kafka.produce("kafka", &kafka_record()).await, 0);
    let topic = fields().i32(1).raw(&[TOPIC]).string("table");
    let request = topic.i32(1).string("retention.ms").raw(&[SET]).string("1").raw(&[0]);
    kafka.call(Api::IncrementalAlterConfigs, 0, &request).await;
    produce(broker, "table", "k", &["live"]).await;
}

/// Outputs that depend on the secret of a deployment, and a state limit.
async fn add_random_numbers(broker: &Broker) {
    let flags = "--on throws --out numbers --max-state 1MiB";
    broker.deploy("dice", World::Consumer, &guest("scripted").await, flags).await;
    produce(broker, "throws", "k", &["1 random"]).await;
    broker.settled("dice").await;
}

/// A webhook and a module, each with a request that awaits its retry. Returns the webhook's secret and
/// the idempotency key of its request.
async fn add_outgoing_http(broker: &Broker, store: Store) -> (String, String) {
    let address = store.receiver();
    let receiver =
        Receiver::start_at(address, Arc::default(), Arc::new(|_, _| Reply::status(500))).await;
    let url = receiver.url("/");
    let create = format!(
        "webhook create notifier --on events --url {url} --allow-private --backoff fixed:1h --header x-tenant=eu --header authorization={SECRET}"
    );
    let created: Value = broker.json(&create).await;
    produce(broker, "events", "k", &["pending"]).await;
    let key = receiver.received(1).await[0].key().to_owned();
    broker
        .described("notifier", |webhook| webhook.counts.retried + webhook.counts.errors > 0)
        .await;

    let flags = format!(
        "--on calls --out replies --idempotency key --allow-private --allow-http {address} --http-repeat {address}=header:Idempotency-Key,24h --secret token=env:GOLDEN_SECRET"
    );
    broker.deploy("caller", World::Consumer, &guest("stateful").await, &flags).await;
    produce(broker, "calls", "without a response", &[&format!("0 http {url}")]).await;
    receiver.received(2).await;
    produce(broker, "calls", "k", &[&format!("1 http {url} replies")]).await;
    until("the call is sent", async || {
        receiver
            .ledger
            .borrow()
            .iter()
            .any(|request| request.body.ends_with("replies"))
            .then_some(())
    })
    .await;
    broker.run("module pause caller").await.ok();
    (created["secret"].as_str().unwrap().to_owned(), key)
}

/// A webhook that was reset, with a dead letter from before that and one from after it.
async fn add_reset_webhook(broker: &Broker, store: Store) {
    let url = format!("http://{}/", store.receiver());
    let create =
        format!("webhook create resent --on notes --url {url} --allow-private --max-attempts 1");
    broker.run(&create).await.ok();
    produce(broker, "notes", "k", &["failed"]).await;
    broker.described("resent", |webhook| webhook.counts.dead_lettered == 1).await;
    broker.run("module reset resent --to earliest --yes").await.ok();
    broker.described("resent", |webhook| webhook.counts.dead_lettered == 2).await;
}

/// A FIFO queue with a leased message and a waiting one. Returns the receipt handle and the queue's
/// attributes.
async fn add_sqs_queue(broker: &Broker, credentials: &Credentials) -> (String, Value) {
    let sqs = async |operation, body| credentials.sqs(broker, clock::now(), operation, body).await;
    let attributes = json!({"FifoQueue": "true", "ContentBasedDeduplication": "true", "VisibilityTimeout": "3600"});
    sqs(
        "CreateQueue",
        json!({"QueueName": "sqs.fifo", "Attributes": attributes, "tags": {"team": "a"}}),
    )
    .await;
    for body in ["leased", "waiting"] {
        let message = json!({
            "QueueUrl": "sqs.fifo", "MessageBody": body, "MessageGroupId": "g",
            "MessageAttributes": {"n": {"DataType": "Number", "StringValue": "7"}},
        });
        sqs("SendMessage", message).await;
    }
    let received =
        sqs("ReceiveMessage", json!({"QueueUrl": "sqs.fifo", "WaitTimeSeconds": 20})).await;
    let handle = received["Messages"][0]["ReceiptHandle"].as_str().unwrap().to_owned();
    (
        handle,
        sqs("GetQueueAttributes", json!({"QueueUrl": "sqs.fifo", "AttributeNames": ["All"]})).await,
    )
}

/// The topic of a deleted queue, which a consumer group keeps, with a record from after the deletion.
async fn add_deleted_sqs_queue(broker: &Broker, credentials: &Credentials) {
    let sqs = async |operation, body| credentials.sqs(broker, clock::now(), operation, body).await;
    sqs("CreateQueue", json!({"QueueName": "sqs-deleted"})).await;
    sqs("SendMessage", json!({"QueueUrl": "sqs-deleted", "MessageBody": "old"})).await;
    broker.run("consume sqs-deleted --group keepers").await.ok();
    sqs("DeleteQueue", json!({"QueueUrl": "sqs-deleted"})).await;
    broker.produce("sqs-deleted", &["later"]).await;
}

/// A message that is in the queue `sqs-first`, and as the dead letter of a dead letter in `sqs-last`.
async fn add_dead_letter_chain(broker: &Broker, credentials: &Credentials) {
    let sqs = async |operation, body| credentials.sqs(broker, clock::now(), operation, body).await;
    for name in ["sqs-first", "sqs-last"] {
        sqs("CreateQueue", json!({"QueueName": name})).await;
    }
    sqs("SendMessage", json!({"QueueUrl": "sqs-first", "MessageBody": "chained"})).await;
    for (queue, source, dlq) in [("link1", "sqs-first", "links"), ("link2", "links", "sqs-last")] {
        broker.run(&format!("queue create {queue} --on {source} --dlq {dlq}")).await.ok();
        let leased: Value = broker.json(&format!("queue receive {queue} --wait 20s")).await;
        let lease = leased["lease"]["id"].as_str().unwrap();
        broker.run(&format!("queue reject {queue} {lease} rejected")).await.ok();
    }
}

/// Explicit IDs, a discarded record, and an unlimited lease that was transferred.
async fn add_redis_stream(broker: &Broker) {
    let commands = [
        "XGROUP CREATE app:jobs g $ MKSTREAM",
        "XADD app:jobs 1-1 n 1",
        "XADD app:jobs 2-1 n 2",
        "XADD app:jobs 3-1 n 3 n 4",
        "XREADGROUP GROUP g a COUNT 1 STREAMS app:jobs >",
        "XCLAIM app:jobs g b 0 1-1",
        "XDEL app:jobs 2-1",
    ];
    let replies = redis::Connection::open(broker).await.pipeline(&commands).await;
    assert_eq!(replies.last().unwrap(), 1, "{replies:?}");
}
