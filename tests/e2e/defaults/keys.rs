//! Every topic honors an explicit idempotency key and the ID of a signed webhook, and a cron entry
//! catches up on the runs that it has missed.

use std::fmt::Write as _;

use logmill_client::{Header, Record, World};
use logmill_engine::clock;
use logmill_tests::golden::hmac_sha256;
use logmill_tests::{
    Broker, Cluster, HttpResponse, ObjectStore, START_TIME_VARIABLE, Setup, guest, http, metric,
    record, until,
};
use serde_json::{Value, json};

use crate::PROGRAM;

const DAY_MS: u64 = 24 * 3_600_000;
const LIST: (&str, &str) = ("content-type", "application/x-ndjson");

/// Posts to `/topics/PATH` with the broker's token and one more header.
async fn post(broker: &Broker, path: &str, header: (&str, &str), body: &str) -> HttpResponse {
    let token = format!("Bearer {}", broker.token());
    let headers = [("authorization", token.as_str()), header];
    http(broker, &format!("POST /topics/{path}"), &headers, body.as_bytes()).await
}

/// Returns a list of records without record keys, each with its value as its idempotency key.
fn list(values: &[&str]) -> String {
    let mut body = String::new();
    for value in values {
        let line = json!({"value": value, "headers": [["idempotency-key", value]]});
        writeln!(body, "{line}").unwrap();
    }
    body
}

async fn sorted_values(broker: &Broker, topic: &str) -> Vec<String> {
    let mut values = broker.values(topic).await;
    values.sort_unstable();
    values
}

/// Sends the same records through every interface. None has a record key, except the last.
async fn send_payments(broker: &Broker, topic: &str) {
    broker.run(&format!("produce {topic} command --idempotency-key command")).await.ok();
    let path = format!("{topic}/records");
    assert_eq!(post(broker, &path, ("Idempotency-Key", "http"), "http").await.status, 200);
    let listed = list(&["l1", "l2", "l3", "l4", "l5", "l1"]);
    assert_eq!(post(broker, &path, LIST, &listed).await.status, 200);
    let file = format!(
        "produce {topic} --file - --format ndjson --value-from /id --idempotency-key-from /id"
    );
    let lines = "{\"id\":1}\n{\"id\":2}\n{\"id\":3}\n{\"id\":2}\n";
    broker.logmill_with_stdin(&Vec::from_iter(file.split(' ')), lines.as_bytes()).await.ok();

    let producer = broker.client().await.producer(topic.parse().unwrap()).await.unwrap();
    let headers = vec![Header::new("idempotency-key", "client")];
    producer.send(Record { headers, ..record("k", "client") }).await.unwrap().wait().await.unwrap();
}

const PAYMENTS: [&str; 11] =
    ["1", "2", "3", "client", "command", "http", "l1", "l2", "l3", "l4", "l5"];

/// Restarts the broker with its clock at `time_ms`.
async fn restart_at(broker: Broker, time_ms: u64) -> Broker {
    let variables = vec![(START_TIME_VARIABLE.to_owned(), time_ms.to_string())];
    Broker::start_with(PROGRAM, Setup { variables, ..Setup::on(&broker.kill().await) }).await
}

#[tokio::test]
async fn a_default_topic_stores_a_repeated_payment_once_across_a_crash() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create payments").await.ok();
    for _ in 0..2 {
        send_payments(&broker, "payments").await;
    }
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    send_payments(&broker, "payments").await;
    let key = ("Idempotency-Key", "http");
    post(&broker, "payments/records", key, "other").await.rejected(422, "a new Idempotency-Key");
    assert_eq!(sorted_values(&broker, "payments").await, PAYMENTS);
}

#[tokio::test]
async fn a_spread_topic_stores_a_repeated_payment_once_across_a_crash() {
    let mut cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 3).await;
    let broker = &cluster.brokers[&0];
    broker.create_topic("payments", 6).await;
    for _ in 0..2 {
        send_payments(broker, "payments").await;
    }
    cluster.kill_and_restart(0).await;
    for shard in 0..3 {
        cluster.owner_of(shard).await;
    }
    let broker = &cluster.brokers[&0];
    send_payments(broker, "payments").await;
    // Another interface finds the same originals.
    let response = post(broker, "payments/records", LIST, &list(&["1", "command", "http"])).await;
    assert_eq!(response.json::<Value>(200)[0]["duplicates"], 3);

    // Only the shard of the original can tell that this is a duplicate.
    let mut rejected = 0;
    for partition in 0..3 {
        let line =
            format!("produce payments command --idempotency-key command --partition {partition}");
        let result = broker.run(&line).await;
        if result.code != Some(0) {
            result.rejected(1, "give the record a key");
            rejected += 1;
        }
    }
    assert_eq!(rejected, 2);
    assert_eq!(sorted_values(broker, "payments").await, PAYMENTS);
    let grown = broker.run("topic alter payments --partitions 7").await;
    assert!(grown.code != Some(0) && grown.stderr.contains("miss duplicates"), "{grown}");
}

#[tokio::test]
async fn topics_that_cannot_have_a_dedupe_window_honor_explicit_keys() {
    let mut broker = Broker::start(PROGRAM).await;
    for line in [
        "topic create routed --route-only",
        "binding create route --on routed --out stored",
        "topic create latest --compact",
    ] {
        broker.run(line).await.ok();
    }
    for _ in 0..2 {
        send_payments(&broker, "routed").await;
        // Repeating the first balance must not undo the second, even once it is compacted away.
        for balance in ["10", "20", "10"] {
            let key = ("Idempotency-Key", balance);
            assert_eq!(post(&broker, "latest/records?key=ada", key, balance).await.status, 200);
        }
        broker.run("clean").await.ok();
        broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    }
    assert_eq!(sorted_values(&broker, "stored").await, PAYMENTS);
    assert!(broker.values("routed").await.is_empty());
    assert_eq!(broker.values("latest").await.last().unwrap(), "20");
}

#[tokio::test]
async fn a_duplicate_is_neither_delayed_nor_routed_again() {
    let router = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("r", World::Router, &router, "--on t --out later").await;
    broker.running("r").await;
    for values in [&["1 later 1"][..], &["1 later 1"], &["1 later 1", "2 later 1", "3 later 1"]] {
        assert_eq!(post(&broker, "t/records", LIST, &list(values)).await.status, 200);
    }
    let delayed = ["produce", "t", "2 later 1", "--idempotency-key", "2 later 1", "--delay", "1ms"];
    broker.logmill(&delayed).await.ok();
    until("nothing is delayed", async || {
        broker.run("schedule ls -o json").await.ok().json::<Value>().is_empty().then_some(())
    })
    .await;
    for topic in ["t", "later"] {
        assert_eq!(sorted_values(&broker, topic).await, ["1 later 1", "2 later 1", "3 later 1"]);
    }
}

#[tokio::test]
async fn a_duplicate_with_a_delay_that_outlasts_its_key_is_not_stored() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t").await.ok();
    for flags in ["first --idempotency-key 1", "again --idempotency-key 1 --delay 2d"] {
        broker.run(&format!("produce t {flags}")).await.ok();
    }
    broker.run("produce t last --idempotency-key 2 --delay 2d").await.ok();

    let broker = restart_at(broker, clock::now().0 + 3 * DAY_MS).await;
    let values = until("the delayed records arrive", async || {
        Some(broker.values("t").await).filter(|values| values.contains(&"last".to_owned()))
    });
    assert_eq!(values.await, ["first", "last"]);
}

#[tokio::test]
async fn copies_with_the_same_key_are_all_stored() {
    let broker = Broker::start(PROGRAM).await;
    for source in ["orders", "payments"] {
        broker.run(&format!("binding create from-{source} --on {source} --out all")).await.ok();
    }
    for topic in ["all", "orders", "payments"] {
        broker.run(&format!("produce {topic} {topic} --idempotency-key 17")).await.ok();
    }
    assert_eq!(broker.values("all").await, ["all", "orders", "payments"]);
}

#[tokio::test]
async fn a_module_that_claims_per_record_key_gets_the_records_of_each() {
    let module = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    let flags = "--on in --out out --idempotency header:idempotency-key --idempotency-scope key";
    broker.deploy("m", World::Consumer, &module, flags).await;
    for key in ["ada", "bob", "ada"] {
        let value = format!("{key} done");
        broker
            .logmill(&["produce", "in", &value, "--key", key, "--idempotency-key", "1"])
            .await
            .ok();
    }
    broker.settled("m").await;
    assert_eq!(sorted_values(&broker, "out").await, ["ada done", "bob done"]);
}

#[tokio::test]
async fn a_webhook_is_stored_once_for_as_long_as_stripe_resends_it() {
    const SECRET: &str = "whsec_secret";
    let mut broker = Broker::start(PROGRAM).await;
    let secret = format!("stripe:file:{}", broker.data().write_secret("secret", SECRET).display());
    for (topic, flags) in [("default", ""), ("short", " --dedupe-window 5m")] {
        broker.run(&format!("topic create {topic}{flags}")).await.ok();
        broker.logmill(&["topic", "alter", topic, "--webhook-secret", &secret]).await.ok();
    }

    let event = r#"{"id":"evt_1","type":"paid"}"#;
    let start_ms = clock::now().0;
    for days in [0, 3, 30] {
        let now_ms = start_ms + days * DAY_MS;
        if days > 0 {
            broker = restart_at(broker, now_ms).await;
            // Retention then removes whatever it considers expired.
            broker.run("clock accept --yes").await.ok();
        }
        let time = now_ms / 1000;
        let signature = hmac_sha256(SECRET.as_bytes(), &format!("{time}.{event}"));
        let signature = format!("t={time},v1={signature:x}");
        for topic in ["default", "short"] {
            let request = format!("POST /topics/{topic}/records");
            let headers = [("stripe-signature", signature.as_str())];
            assert_eq!(http(&broker, &request, &headers, event.as_bytes()).await.status, 200);
            // Any other key is free again after a day, or after the dedupe window.
            broker.run(&format!("produce {topic} own --idempotency-key own")).await.ok();
        }
    }
    for topic in ["default", "short"] {
        assert_eq!(broker.values(topic).await, [event, "own", "own", "own"], "{topic}");
    }
}

#[tokio::test]
async fn a_cron_entry_produces_its_missed_runs_unless_it_is_set_to_skip_them() {
    let noon_ms = (clock::now().0 / DAY_MS + 1) * DAY_MS + DAY_MS / 2;
    let variables = vec![(START_TIME_VARIABLE.to_owned(), noon_ms.to_string())];
    let broker = Broker::start_with(PROGRAM, Setup { variables, ..Setup::default() }).await;
    for topic in ["bills", "polls"] {
        broker.create_topic(topic, 1).await;
    }
    broker.run("cron create bill --out bills @daily bill").await.ok();
    broker.run("cron create poll --out polls @daily poll --missed latest").await.ok();
    let broker = restart_at(broker, noon_ms + 3 * DAY_MS).await;

    let midnights = [0, 1, 2].map(|days| noon_ms + DAY_MS / 2 + days * DAY_MS);
    for (topic, expected) in [("bills", &midnights[..]), ("polls", &midnights[2..])] {
        let times = until("the latest run has its record", async || {
            let records =
                broker.run(&format!("consume {topic} -o json")).await.ok().json::<Value>();
            let times =
                Vec::from_iter(records.iter().filter_map(|record| record["create_ts"].as_u64()));
            times.contains(&midnights[2]).then_some(times)
        });
        assert_eq!(times.await, expected, "{topic}");
    }
    let crons = broker.run("cron ls -o json").await.ok().json::<Value>();
    assert_eq!(crons[0]["skipped"], Value::Null);
    assert_eq!(crons[1]["skipped"], json!({"first_ts": midnights[0], "last_ts": midnights[1]}));
    assert_eq!(metric(&broker, "logmill_cron_skips_total").await, 1);
    let exported = broker.run("export").await.ok().stdout;
    assert_eq!(exported.matches(r#"missed = "latest""#).count(), 1, "{exported}");
}
