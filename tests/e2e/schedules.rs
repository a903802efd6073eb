//! Delayed records, cron schedules, and record expiry.

use logmill_client::{DeliverAt, Record, ScheduleRequest, World};
use logmill_tests::{Broker, guest, until};
use serde_json::{Value, json};

use crate::PROGRAM;

async fn delayed(broker: &Broker, line: &str) -> String {
    let response: Value = broker.json(line).await;
    response["id"].as_str().unwrap().to_owned()
}

/// Waits until a topic has these values.
async fn wait_for_values(broker: &Broker, topic: &str, values: &[&str]) {
    let check = async || (broker.values(topic).await == values).then_some(());
    until(&format!("{topic} has {values:?}"), check).await;
}

#[tokio::test]
async fn a_delayed_record_is_delivered_once_unless_it_is_canceled() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let first = delayed(&broker, "produce t first --delay 1h --key k --header a=1").await;
    let second = delayed(&broker, "produce t second --delay 300d").await;
    let third = delayed(&broker, "produce t third --delay 1500ms").await;
    delayed(&broker, "produce t now --deliver-at 2020-01-01T00:00:00Z").await;
    wait_for_values(&broker, "t", &["now"]).await;
    let waiting = broker.run("schedule ls --topic t -o json").await.ok().json::<Value>();
    let ids: Vec<_> = waiting.iter().map(|entry| entry["id"].as_str().unwrap()).collect();
    assert!(ids.ends_with(&[&first, &second]), "{ids:?}");
    let shown: Value = broker.json(&format!("schedule describe {first}")).await;
    let record = json!([shown["topic"], shown["key"], shown["value"], shown["headers"]]);
    assert_eq!(record, json!(["t", "k", "first", [["a", "1"]]]));
    let canceled: Value = broker.json(&format!("schedule cancel {first}")).await;
    assert_eq!(canceled, json!({"id": first, "canceled": true}));

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    wait_for_values(&broker, "t", &["now", "third"]).await;
    for id in [first, third] {
        let line = format!("schedule cancel {id}");
        broker.run(&line).await.rejected(3, "is no longer pending");
        broker.run(&format!("schedule describe {id}")).await.rejected(1, "is no longer pending");
    }
    let left = broker.run("schedule ls").await.ok().stdout;
    assert!(left.contains(&second) && left.lines().count() == 2, "{left}");
}

#[tokio::test]
async fn invalid_schedules_are_rejected() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    for (line, code, message) in [
        ("produce t v --delay 366d", 1, "at most 365 days"),
        ("produce t v --deliver-at 2400-01-01T00:00:00Z", 1, "at most 365 days"),
        ("produce t v --deliver-at tomorrow", 2, "include a time zone"),
        ("produce t v --delay 5", 2, "--delay"),
        ("produce t v --delay 5m --deliver-at 2100-01-01T00:00:00Z", 2, "cannot be used with"),
        ("produce t --file f --delay 5m", 2, "cannot be used with"),
        ("produce t v --delay 5m --compression zstd", 2, "cannot be used with"),
        ("produce t v --delay 5m --partition 1", 1, "partitions 0 to 0"),
        ("produce t v --delay 5m --header dlq-reason=x", 1, "reserved"),
        ("produce none v --delay 5m", 1, "topic none does not exist"),
        ("schedule cancel x", 2, "invalid schedule id"),
        ("schedule cancel 99-99", 3, "is no longer pending"),
        ("topic create u --ttl 0s", 2, "ttl must be greater than 0"),
        ("cron delete c --yes", 1, "`logmill cron ls` lists them"),
    ] {
        broker.run(line).await.rejected(code, message);
    }
    let cron = async |expression: &str, flags: &[&str]| {
        let args = ["cron", "create", "c", "--out", "t", expression, "v"];
        broker.logmill(&[&args, flags].concat()).await
    };
    cron("0 0 30 2 *", &[]).await.rejected(1, "never matches");
    cron("every day", &[]).await.rejected(1, "'*/5 * * * *'");
    cron("* * * * *", &["--timezone", "Mars"]).await.rejected(1, "Europe/Vienna");
    cron("0 3 * * *", &[]).await.ok();
    cron("0 3 * * *", &[]).await.rejected(1, "delete it first");
    let record = Record { value: Some(vec![0; (1 << 20) + 1].into()), ..Record::default() };
    let topic = "t".parse().unwrap();
    let deliver = DeliverAt::Delay(5);
    let large = ScheduleRequest { topic, partition: None, record, deliver };
    let error = broker.admin().await.schedule(large).await.unwrap_err();
    assert!(error.to_string().contains("at most 1048576 are allowed"), "{error}");
}

#[tokio::test]
async fn a_cron_schedule_fires_on_time_across_a_kill() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let args = ["cron", "create", "c", "--out", "t", "* * * * * *", "tick", "--key", "k"];
    broker.logmill(&args).await.ok();
    let args = ["cron", "create", "weekly", "--out", "t", "0 9 * * MON", "--timezone"];
    broker.logmill(&[&args[..], &["Europe/Vienna"]].concat()).await.ok();
    let two = async || (broker.values("t").await.len() >= 2).then_some(());
    until("there are two records", two).await;
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let crons = broker.run("cron ls -o json").await.ok().json::<Value>();
    assert_eq!((&crons[0]["name"], &crons[1]["name"]), (&json!("c"), &json!("weekly")));
    assert_eq!(crons[1]["next"].as_array().unwrap().len(), 3);
    let five = async || (broker.values("t").await.len() >= 5).then_some(());
    until("there are five records", five).await;
    broker.run("cron delete c --yes").await.ok();
    let records = broker.run("consume t -o json").await.ok().json::<Value>();
    let times: Vec<u64> =
        records.iter().map(|record| record["create_ts"].as_u64().unwrap()).collect();
    // Each tick produces exactly one record, with the tick's time.
    assert!(
        times.is_sorted_by(|a, b| a < b) && times.iter().all(|time| time % 1000 == 0),
        "{times:?}"
    );
    assert!(records.iter().all(|record| record["key"] == "k" && record["value"] == "tick"));
}

#[tokio::test]
async fn modules_delay_their_outputs_and_get_no_expired_records() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create in --ttl 1h --on-expired dead-letter").await.ok();
    broker.deploy("m", World::Consumer, &component, "--on in --out out --from earliest").await;
    broker.produce("in", &["1 later 500", "2 later 3600000", "3 done"]).await;
    for value in ["4 done", "5 done"] {
        broker.logmill(&["produce", "in", value, "--header", "ttl=0s"]).await.ok();
    }
    let settled = broker.settled("m").await;
    assert_eq!((settled.counts.done, settled.counts.dead_lettered), (3, 2));
    wait_for_values(&broker, "out", &["3 done", "1 later 500"]).await;
    let waiting = broker.run("schedule ls -o json").await.ok().json::<Value>();
    assert_eq!(waiting.len(), 1);
    let trace = broker.run("trace in 0 1").await.ok().stdout;
    assert!(trace.contains("delayed a record"), "{trace}");
    let dead = broker.run("dlq show m --reason expired -o json").await.ok().json::<Value>();
    assert_eq!((dead.len(), &dead[0]["dlq"]["attempts"]), (2, &json!(0)));
    // An explicit redrive overrides the expiry.
    broker.run("dlq redrive m").await.ok();
    broker.described("m", |status| status.counts.done == 5).await;
    broker.run("topic alter in --on-expired drop --yes").await.ok();
    broker.logmill(&["produce", "in", "6 done", "--header", "ttl=0s"]).await.ok();
    broker.described("m", |status| status.counts.expired == 1).await;
    let replay: Value = broker.json("replay m --from earliest").await;
    assert_eq!(replay["differences"], 0, "{replay}");
    assert_eq!(broker.run("schedule ls -o json").await.ok().json::<Value>().len(), 1);
}
