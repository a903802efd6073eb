//! A backup is split into more shards.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use logmill_client::{StartPosition, World};
use logmill_tests::{
    Broker, Cluster, DataDir, ObjectStore, Receiver, Reply, Setup, files, guest, pause, read_all,
    record, until, within,
};
use logmill_wire::{ReplayRequest, Trace};
use serde_json::Value;

use super::replay::replay;
use crate::PROGRAM;

/// Enough for each of six partitions to get one.
const KEYS: usize = 16;

/// Produces a value for each key. `KEY` in it stands for the key.
async fn produce(broker: &Broker, topic: &str, value: &str) {
    let client = broker.client().await;
    let producer = client.producer(topic.parse().unwrap()).await.unwrap();
    for key in (0..KEYS).map(|number| format!("k{number}")) {
        // The flush returns the outcome.
        let _ticket = producer.send(record(&key, value.replace("KEY", &key))).await.unwrap();
    }
    within("all records are acked", producer.flush()).await.unwrap();
}

/// Checks that `out` gets exactly these outputs for each key.
async fn assert_outputs(broker: &Broker, outputs: &[&str]) {
    let keys = (0..KEYS).map(|number| format!("k{number}"));
    let mut expected = Vec::from_iter(keys.flat_map(|key| {
        outputs.iter().map(move |text| format!("KEY {text}").replace("KEY", &key))
    }));
    let mut found = until("all outputs exist", async || {
        Some(broker.values("out").await).filter(|found| found.len() >= expected.len())
    })
    .await;
    expected.sort();
    found.sort();
    assert_eq!(found, expected);
}

/// The trace of the last record in each partition of the pipeline.
async fn traces(broker: &Broker) -> Vec<Trace> {
    let client = broker.client().await;
    let mut traces = Vec::new();
    for topic in ["in", "out", "copies"] {
        let records = read_all(&client, topic).await;
        for (partition, offset) in
            BTreeMap::from_iter(records.iter().map(|found| (found.partition, found.offset)))
        {
            traces.push(
                client.admin().trace(topic.parse().unwrap(), partition, offset).await.unwrap(),
            );
        }
    }
    traces
}

async fn assert_history_is_whole(broker: &Broker) {
    let counts = replay(broker, ReplayRequest::new("m".parse().unwrap(), StartPosition::Earliest))
        .await
        .counts;
    assert!(counts.records > 0 && counts.differences + counts.not_compared == 0, "{counts:?}");
    broker.assert_needs_no_repair("m").await;
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    files(dir).into_iter().map(|path| (path.clone(), fs::read(dir.join(path)).unwrap())).collect()
}

fn directory_of(store: &ObjectStore) -> PathBuf {
    store.url().strip_prefix("file://").unwrap().into()
}

fn flags(store: &ObjectStore, backup: &DataDir, shards: u16) -> Vec<String> {
    let from = backup.path().display();
    vec![
        format!("--store={}", store.url()),
        format!("--restore-from={from}"),
        format!("--shards={shards}"),
    ]
}

async fn grow(store: ObjectStore, backup: &DataDir, shards: u16) -> Cluster {
    let flags = flags(&store, backup, shards);
    let mut cluster = Cluster::start(PROGRAM, store, 0).await;
    cluster.add(0, &DataDir::new(), &[&flags[1], &flags[2]]).await;
    for shard in 0..shards {
        cluster.owner_of(shard).await;
    }
    cluster
}

/// Kills a growth as soon as it has written to a path in the store.
async fn interrupt(store: &ObjectStore, backup: &DataDir, data: &DataDir, path: &str) {
    let mut command = PROGRAM.command();
    command.args(["serve", "--data"]).arg(data.path()).args(flags(store, backup, 3));
    command.env("LOGMILL_LOG", "error").stdout(Stdio::null());
    let mut broker = command.spawn().unwrap();
    within("the growth makes progress", async {
        while !directory_of(store).join(path).exists() {
            assert_eq!(broker.try_wait().unwrap(), None, "the broker exited before {path}");
            pause(Duration::from_millis(1)).await;
        }
    })
    .await;
    broker.kill().await.unwrap();
}

async fn assert_rejected(backup: &DataDir, shards: u16, reasons: &[&str]) {
    let store = ObjectStore::directory();
    let setup = Setup { flags: flags(&store, backup, shards), ..Setup::on(&DataDir::new()) };
    let exit = Broker::try_start(PROGRAM, setup).await.unwrap_err();
    assert!(reasons.iter().all(|reason| exit.stderr.contains(reason)), "{}", exit.stderr);
    assert!(files(&directory_of(&store)).is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_growth_is_repeated_and_keeps_state_and_history() {
    let broker = Broker::start(PROGRAM).await;
    for command in [
        "topic create in --partitions 6 --shard-offset 1",
        "topic create out --partitions 4",
        "topic create copies --shard-offset 5",
        "topic create gates --partitions 2 --compact",
        "binding create copy --on out --out copies",
        "produce copies first --delay 1h",
    ] {
        broker.run(command).await.ok();
    }
    let settings = "--on in --out out --table gates --idempotency-scope key";
    broker.deploy("m", World::Consumer, &guest("stream").await, settings).await;
    // The history that a repair repeats begins after other lanes' commits.
    produce(&broker, "in", "set n 7").await;
    broker.settled("m").await;
    broker.run("module reset m --to latest --forget-state --yes").await.ok();
    produce(&broker, "gates", "reject").await;
    produce(&broker, "in", "gate KEY; count n").await;
    broker.described("m", |status| status.counts.dead_lettered == KEYS as u64).await;
    assert_rejected(&broker.back_up().await, 3, &["m has open dead letters"]).await;
    produce(&broker, "gates", "a").await;
    broker.run("dlq redrive m").await.ok();
    produce(&broker, "in", "claim c; count n; timer t processing +3600000 say late").await;
    assert_outputs(&broker, &["n=1", "n=2"]).await;
    broker.run("group reset g --topic out --to latest --yes").await.ok();
    let traced = traces(&broker).await;
    let backup = broker.back_up().await;
    broker.kill().await;

    let (store, data, original) =
        (ObjectStore::directory(), DataDir::new(), contents(backup.path()));
    for path in
        ["cluster.json", "shards/0", "shards/0/objects", "shards/1/log/wal", "shards/2/objects"]
    {
        interrupt(&store, &backup, &data, path).await;
    }
    let three = grow(store, &backup, 3).await;
    assert!(contents(backup.path()) == original, "the backup has changed");
    let broker = &three.brokers[&0];
    broker.running("m").await;
    assert_eq!(traces(broker).await, traced);
    produce(broker, "in", "claim c; say twice").await;
    produce(broker, "in", "count n; lookup gates KEY").await;
    assert_outputs(broker, &["n=1", "n=2", "n=3", "KEY=a"]).await;
    let unread = broker.run(&format!("consume out --group g -f --max {}", 2 * KEYS)).await.ok();
    assert!(!unread.stdout.contains("n=1"), "{unread}");
    // A new log repeats the epoch that is part of the first one's ID.
    broker.run("produce out second --delay 1h").await.ok();
    assert_history_is_whole(broker).await;
    until("all outputs are copied", async || {
        (broker.values("copies").await.len() == 4 * KEYS).then_some(())
    })
    .await;

    let backup = broker.back_up().await;
    drop(three);
    assert_rejected(&backup, 4, &["choose a multiple of 3"]).await;
    let six = grow(ObjectStore::directory(), &backup, 6).await;
    let broker = &six.brokers[&0];
    broker.running("m").await;
    produce(broker, "gates", "b").await;
    produce(broker, "in", "claim c; say twice").await;
    produce(broker, "in", "count n; lookup gates KEY").await;
    assert_outputs(broker, &["n=1", "n=2", "n=3", "KEY=a", "n=4", "KEY=b"]).await;
    assert_eq!(broker.run("schedule ls -o json").await.ok().json::<Value>().len(), 2);
    assert_history_is_whole(broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_growth_rejects_or_confines_what_cannot_spread() {
    let receiver = Receiver::start(|_, _| Reply::status(503)).await;
    let broker = Broker::start(PROGRAM).await;
    for name in ["in", "joined", "claimed"] {
        broker.create_topic(name, 4).await;
    }
    for name in ["unique", "rescoped"] {
        broker.run(&format!("topic create {name} --partitions 4 --dedupe-window 1h")).await.ok();
    }
    broker.run("topic alter rescoped --dedupe-scope key --yes").await.ok();
    broker
        .deploy(
            "by-key",
            World::Consumer,
            &guest("scripted").await,
            "--on rescoped --idempotency key",
        )
        .await;
    for partition in 0..2 {
        broker.run(&format!("produce rescoped x --key a --partition {partition}")).await.ok();
    }
    let stream = guest("stream").await;
    broker.deploy("join", World::Consumer, &stream, "--on unique --on joined --out out").await;
    broker.deploy("claim", World::Consumer, &guest("claiming").await, "--on claimed").await;
    let url = receiver.url("/");
    let host = url.split('/').nth(2).unwrap();
    let settings = format!(
        "--on in --out out --lanes 2 --allow-http {host} --http-repeat {host}=header:Idempotency-Key,24h --allow-private --max-attempts 1000"
    );
    broker.deploy("m", World::Consumer, &stream, &settings).await;
    produce(&broker, "in", &format!("http {url}")).await;
    receiver.received(1).await;
    let backup = broker.back_up().await;
    assert_rejected(&backup, 3, &["deployment m", "number of shards that divides 2"]).await;
    assert_rejected(&backup, 2, &["m has pending HTTP requests", "not partitioned by murmur2"])
        .await;
    broker.run("module delete by-key --yes").await.ok();

    broker.run("module delete m --yes").await.ok();
    let cluster = grow(ObjectStore::directory(), &broker.back_up().await, 2).await;
    let broker = &cluster.brokers[&0];
    for name in ["in", "out", "rescoped", "unique", "joined", "join.timers", "claimed"] {
        let topic: Value =
            broker.run(&format!("topic describe {name} -o json")).await.ok().json_line();
        assert_eq!(
            topic["shards"].is_array(),
            matches!(name, "in" | "out" | "rescoped"),
            "{topic}"
        );
    }
    assert_eq!(broker.stderr().matches("the topic stays in one shard").count(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_growth_is_rejected_while_a_failed_request_could_be_separated_from_its_record() {
    let receiver = Receiver::start(|_, _| Reply::status(404)).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 4).await;
    let settings = format!("--on in --out out {}", receiver.grants());
    broker.deploy("m", World::Consumer, &guest("stream").await, &settings).await;
    produce(&broker, "in", &format!("http {}", receiver.url("/"))).await;
    broker.described("m", |status| status.open_dead_letters == KEYS as u64).await;

    assert_rejected(&broker.back_up().await, 2, &["m has open dead letters"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_growth_is_rejected_if_it_would_move_pending_requests_to_another_shard() {
    let receiver = Receiver::start(|_, _| Reply::status(503)).await;
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create in --shard-offset 1").await.ok();
    let settings = format!("--on in {}", receiver.grants());
    broker.deploy("m", World::Consumer, &guest("stream").await, &settings).await;
    produce(&broker, "in", &format!("http {}", receiver.url("/"))).await;
    receiver.received(1).await;

    assert_rejected(&broker.back_up().await, 2, &["m has pending HTTP requests"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhook_retries_with_the_same_idempotency_key_after_a_growth() {
    let receiver = Receiver::start(|_, _| Reply::status(503)).await;
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create in --shard-offset 1").await.ok();
    broker
        .run(&format!("webhook create w --on in --url {} --allow-private", receiver.url("/")))
        .await
        .ok();
    broker.run("module pause w").await.ok();
    broker.produce("in", &["a"]).await;
    let (store, backup) = (ObjectStore::directory(), broker.back_up().await);
    let mut flags = flags(&store, &backup, 2);
    flags.push(format!(
        "--secrets-key={}",
        broker.data().path().join("server/secrets.key").display()
    ));
    let grown = Broker::start_with(PROGRAM, Setup { flags, ..Setup::on(&DataDir::new()) }).await;
    broker.run("module resume w").await.ok();
    receiver.received(1).await;
    let _data = broker.kill().await;
    let before = receiver.received(1).await.len();
    grown.run("module resume w").await.ok();
    let all = receiver.received(before + 1).await;
    assert_eq!(all[0].key(), all[before].key());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_growth_waits_for_a_repair_and_keeps_its_results() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    broker.create_topic("out", 1).await;
    let module = guest("stream").await;
    broker.deploy("m", World::Consumer, &module, "--on in --out out").await;
    produce(&broker, "in", "old say wrong; new count n").await;
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &module, "--config fixed=1").await;
    broker.prepare_repair("m").await;
    assert_rejected(&broker.back_up().await, 2, &["of m is running"]).await;
    broker.repair("m --from earliest").await;
    produce(&broker, "in", "new count n; old say again").await;
    broker.settled("m").await;

    let cluster = grow(ObjectStore::directory(), &broker.back_up().await, 2).await;
    let broker = &cluster.brokers[&0];
    broker.running("m").await;
    broker.assert_needs_no_repair("m").await;
    // A cluster's backup also renumbers the commits.
    let restored = grow(ObjectStore::directory(), &broker.back_up().await, 2).await;
    restored.brokers[&0].running("m").await;
    restored.brokers[&0].assert_needs_no_repair("m").await;

    broker.run("module rollback m --yes").await.ok();
    let counts = broker.repair("m --from earliest").await.counts;
    assert_eq!((counts.outputs_retracted, counts.without_content), (2 * KEYS as u64, 0));
}
