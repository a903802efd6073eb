//! Quotas for bytes per second, deployments and module memory.

use std::time::{Duration, Instant};

use logmill_client::World;
use logmill_tests::kafka::{Connection, record};
use logmill_tests::{Broker, Connector, guest, http, sqs, until};
use serde_json::json;

use super::Outcome;
use super::quic::{Request, status};
use crate::PROGRAM;

/// Only lower bounds are checked: the machine may be busy.
#[tokio::test]
async fn the_byte_rate_of_a_token_is_shared_by_all_protocols() {
    const RATE: usize = 10_000;
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on t").await.ok();
    let flags = format!("--allow produce --allow consume --max-bytes-per-second {RATE}");
    let app = broker.with_token("app", &flags).await;
    let bearer = format!("Bearer {}", app.token());
    let headers = [("authorization", bearer.as_str())];
    let mut kafka = Connection::authenticated(&app, "app").await;
    let value = "x".repeat(RATE);
    // The first second's bytes are a burst, and a request waits only for the debt of earlier ones.
    let minimum = Duration::from_secs(2);

    let started = Instant::now();
    assert_eq!(kafka.produce("t", &record(&value, &[])).await, 0);
    assert_eq!(http(&app, "POST /topics/t/records", &headers, value.as_bytes()).await.status, 200);
    let message = json!({"QueueUrl": "q", "MessageBody": value, "DelaySeconds": 900});
    assert_eq!(sqs(&app, "SendMessage", &message).await.status, 200);
    assert_eq!(Request::produce("t").send(&app, app.token()).await.status, "ok");
    assert!(started.elapsed() >= minimum, "produced in {:?}", started.elapsed());

    let started = Instant::now();
    assert_eq!(http(&app, "GET /topics/t/records?max=1", &headers, b"").await.status, 200);
    let receive = json!({"QueueUrl": "q", "MaxNumberOfMessages": 2, "WaitTimeSeconds": 20});
    assert!(sqs(&app, "ReceiveMessage", &receive).await.body.len() > 2 * RATE);
    until("Kafka returns records", async || (!kafka.fetch("t").await.is_empty()).then_some(()))
        .await;
    assert!(started.elapsed() >= minimum, "consumed in {:?}", started.elapsed());
    assert_eq!(Request::subscribe("t").send(&app, app.token()).await.status, "ok");
    assert!(started.elapsed() >= 2 * minimum, "consumed in {:?}", started.elapsed());
}

#[tokio::test]
async fn editing_a_dead_letter_counts_toward_the_byte_rate() {
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("m", World::Consumer, &guest("scripted").await, "--on in").await;
    broker.produce("in", &["0 reject"]).await;
    broker.described("m", |module| module.counts.dead_lettered == 1).await;
    let app = broker.with_token("app", "--allow deploy --max-bytes-per-second 1000").await;
    let file = broker.data().path().join("value");
    std::fs::write(&file, "x".repeat(4000)).unwrap();
    let started = Instant::now();
    for offset in 0..2 {
        app.run(&format!("dlq edit m {offset} --value-file {}", file.display())).await.ok();
    }
    assert!(started.elapsed() >= Duration::from_secs(3), "edited in {:?}", started.elapsed());
}

#[tokio::test]
async fn the_cron_entries_of_a_token_must_fit_its_byte_rate() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("a.in", 1).await;
    broker.create_topic("b.in", 1).await;
    let app =
        broker.with_token("app", "--allow deploy --topic a.* --max-bytes-per-second 1000").await;
    let value = "x".repeat(600);
    let create = async |client: &Connector, name: &str, topic: &str, expression: &str| {
        client.logmill(&["cron", "create", name, "--out", topic, expression, &value]).await
    };
    let every_second = "* * * 1 1 *";
    create(&broker, "foreign", "b.in", every_second).await.ok();
    create(&app, "first", "a.in", every_second).await.ok();
    create(&app, "second", "a.in", every_second).await.rejected(1, "a quota of 1000 bytes");
    create(&app, "second", "a.in", "* * 1 1 *").await.ok();
}

#[tokio::test]
async fn the_deployment_quota_counts_every_kind_that_the_token_manages() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create b.q --on b.in").await.ok();
    let app = broker.with_token("app", "--allow admin --topic a.* --max-deployments 1").await;
    app.run("queue create a.q --on a.in").await.ok();
    app.run("queue create a.q --on a.in --max-attempts 2").await.ok();
    let webhook = json!({"op": "webhook.create", "name": "a.w", "on": ["a.in"], "url": "https://example.com"});
    assert_eq!(status(&app, webhook.clone()).await, "quota exceeded");
    let created = sqs(&app, "CreateQueue", &json!({"QueueName": "a.sqs"})).await;
    assert_eq!(Outcome::from(created).status, "403 OverLimit");
    assert!(!broker.has_topic("a.sqs").await);
    app.run("module delete a.q --yes").await.ok();
    assert_eq!(status(&app, webhook).await, "ok");
}

#[tokio::test]
async fn the_memory_quota_limits_the_sum_of_the_memory_limits() {
    let broker = Broker::start(PROGRAM).await;
    let app = broker.with_token("app", "--allow deploy --max-module-memory 96MiB").await;
    let module = guest("scripted").await;
    let limit = async |name: &str, mib: u64| {
        status(&app, json!({"op": "module.limits", "name": name, "memory_bytes": mib << 20})).await
    };
    app.deploy("a", World::Consumer, &module, "--on in").await;
    assert_eq!(app.try_deploy("b", World::Consumer, &module, "--on in").await.code, Some(1));
    app.run("queue create q --on in").await.ok();
    assert_eq!(limit("a", 97).await, "quota exceeded");
    assert_eq!(limit("a", 32).await, "ok");
    app.deploy("b", World::Consumer, &module, "--on in").await;
    assert_eq!(limit("a", 33).await, "quota exceeded");
}
