//! Dedupe windows and claims per record key give the same results on one broker and on three shards.

use std::fmt::Write as _;

use logmill_client::World;
use logmill_tests::{Broker, Cluster, ObjectStore, guest, http};
use serde_json::{Value, json};

use super::pipeline::{describe, expect_values};
use crate::PROGRAM;

/// Keys of the partitions 3, 4 and 5 of six, and so of each shard.
const KEYS: [&str; 3] = ["f", "a", "d"];
const WINDOW: &str = "--partitions 6 --dedupe-window 1h --dedupe-scope key";

#[tokio::test]
async fn a_standalone_broker_deduplicates_per_key() {
    let broker = Broker::start(PROGRAM).await;
    tokio::join!(Box::pin(check_window(&broker)), Box::pin(check_claims(&broker)));
    let exported = broker.run("export").await.ok().stdout;
    for line in [r#"dedupe_scope = "key""#, r#"idempotency_scope = "key""#] {
        assert!(exported.contains(line), "{exported}");
    }
}

#[tokio::test]
async fn three_shards_deduplicate_per_key() {
    let mut cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 3).await;
    let broker = &cluster.brokers[&0];
    tokio::join!(Box::pin(check_window(broker)), Box::pin(check_claims(broker)));
    assert_eq!(describe(broker, "unique").await.shards.len(), 3);
    Box::pin(check_rejections(broker)).await;

    // Neither a multiple of the partitions nor a restart forgets a key.
    for topic in ["unique", "events"] {
        broker.run(&format!("topic alter {topic} --partitions 12 --yes")).await.ok();
    }
    cluster.kill_and_restart(0).await;
    for shard in 0..3 {
        cluster.owner_of(shard).await;
    }
    let broker = &cluster.brokers[&0];
    let before = broker.values("unique").await;
    post(broker, "unique/records", "listed", "again").await;
    for (key, earlier) in KEYS.into_iter().zip(3..) {
        broker
            .run(&format!(
                "produce unique x --key {key} --partition {earlier} --idempotency-key listed"
            ))
            .await
            .ok();
    }
    assert_eq!(broker.values("unique").await, before);
    post_with(broker, "events/records", "id", "1", "again").await;
    assert_eq!(broker.settled("once").await.counts.duplicates, 6);
    assert_eq!(broker.json::<Value>("replay once --from earliest").await["differences"], 0);
}

/// Posts one list with the record `KEY TEXT` for each key, all with the same idempotency key.
async fn post(broker: &Broker, path: &str, id: &str, text: &str) {
    post_with(broker, path, "idempotency-key", id, text).await;
}

/// The same, with the ID in any header. Only a module looks at another one.
async fn post_with(broker: &Broker, path: &str, header: &str, id: &str, text: &str) {
    let mut body = String::new();
    for key in KEYS {
        let record =
            json!({"key": key, "value": format!("{key} {text}"), "headers": [[header, id]]});
        writeln!(body, "{record}").unwrap();
    }
    let token = format!("Bearer {}", broker.token());
    let headers = [("content-type", "application/x-ndjson"), ("authorization", &token)];
    let response = http(broker, &format!("POST /topics/{path}"), &headers, body.as_bytes()).await;
    assert_eq!(response.status, 200, "{}", response.body);
}

/// Waits until a topic has each text once for each key, and the `others`.
async fn expect(broker: &Broker, topic: &str, texts: &[&str], others: &[&str]) {
    let values =
        Vec::from_iter(texts.iter().flat_map(|text| KEYS.map(|key| format!("{key} {text}"))));
    expect_values(
        broker,
        topic,
        &Vec::from_iter(values.iter().map(String::as_str).chain(others.iter().copied())),
    )
    .await;
}

async fn check_window(broker: &Broker) {
    broker.run(&format!("topic create unique {WINDOW}")).await.ok();
    broker.run("binding create behind --on unique --out copies").await.ok();
    // Each topic stores the same idempotency keys once, and copies them from another shard.
    for number in 0..3 {
        let placement = format!("--no-spread --shard-offset {number}");
        broker.run(&format!("topic create in{number} --dedupe-scope key {placement}")).await.ok();
        broker
            .run(&format!("binding create before{number} --on in{number} --out unique"))
            .await
            .ok();
        post(broker, "unique/records", "listed", "listed").await;
        post(broker, &format!("in{number}/records"), "copied", "copied").await;
        broker.run(&format!("produce in{number} keyless --idempotency-key copied")).await.ok();
    }
    for key in KEYS.repeat(2) {
        broker
            .logmill(&[
                "produce",
                "unique",
                &format!("{key} delayed"),
                "--key",
                key,
                "--idempotency-key",
                "delayed",
                "--delay",
                "1ms",
            ])
            .await
            .ok();
    }
    for delay in ["", " --delay 1h"] {
        for (flags, expected) in
            [("", "has no key"), (" --key a --partition 1", "belongs in partition 4")]
        {
            broker
                .run(&format!("produce unique x --idempotency-key x{flags}{delay}"))
                .await
                .rejected(1, expected);
        }
    }
    // These follow the duplicates through each forwarding queue.
    let last = ["0", "1", "2"];
    for number in last {
        post(broker, &format!("in{number}/records"), number, number).await;
    }
    for topic in ["unique", "copies"] {
        expect(broker, topic, &[["listed", "copied", "delayed"], last].concat(), &["keyless"])
            .await;
    }
}

async fn check_claims(broker: &Broker) {
    broker.create_topic("events", 6).await;
    let module = guest("stateful").await;
    let flags = "--on events --out handled --from earliest --max-attempts 1 --idempotency header:id --idempotency-scope key";
    broker.deploy("once", World::Consumer, &module, flags).await;
    // The broker skips the second, and the module drops the third.
    for id in ["1", "1", "2"] {
        post_with(broker, "events/records", "id", id, "once welcome").await;
    }
    for flags in ["", " --key a --partition 0"] {
        broker.run(&format!("produce events x --header id=1{flags}")).await.ok();
    }
    let counts = broker.settled("once").await.counts;
    assert_eq!(
        (counts.done, counts.duplicates, counts.dropped, counts.dead_lettered),
        (3, 3, 3, 2)
    );
    expect(broker, "handled", &["once welcome"], &[]).await;
    assert_eq!(broker.json::<Value>("replay once --from earliest").await["differences"], 0);
}

async fn check_rejections(broker: &Broker) {
    for (line, expected) in [
        ("topic alter unique --partitions 7", "miss duplicates"),
        ("topic alter events --partitions 7", "miss duplicates"),
        ("topic alter unique --dedupe-scope topic --yes", "needs a topic that is not spread"),
    ] {
        let result = broker.run(line).await;
        assert!(result.code != Some(0) && result.stderr.contains(expected), "{result}");
    }
    broker.create_topic("four", 4).await;
    broker.run(&format!("topic create routed {WINDOW}")).await.ok();
    let module = guest("scripted").await;
    for (world, flags, expected) in [
        (
            World::Consumer,
            "--on events --on four --from latest --idempotency key --idempotency-keys shared",
            "must be co-partitioned",
        ),
        (World::Router, "--on routed --out four", "a dedupe window and a router"),
    ] {
        broker.try_deploy("rejected", world, &module, flags).await.rejected(1, expected);
    }
    broker.deploy("by-key", World::Consumer, &module, "--on four --idempotency key").await;
}
