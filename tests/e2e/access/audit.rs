//! The audit log.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use logmill_client::World;
use logmill_tests::kafka::{Api, Connection, fields};
use logmill_tests::{Broker, Cluster, Connector, ObjectStore, guest, http, metric, sqs, until};
use logmill_wire::{AuditEntry, Protocol};
use serde_json::{Value, json};

use super::quic::{Request, status};
use super::{DENIALS_MAX, audit_entries, console, summary};
use crate::PROGRAM;

/// Waits for an entry with this summary.
async fn logged(broker: &Connector, expected: &str) -> AuditEntry {
    let find =
        async || audit_entries(broker).await.into_iter().find(|entry| summary(entry) == expected);
    until(expected, find).await
}

#[tokio::test]
async fn the_audit_log_survives_a_crash_and_is_filtered_by_principal_and_time() {
    let broker = Broker::start(PROGRAM).await;
    let shop = broker.with_token("shop", "--allow admin --topic shop.*").await;
    shop.create_topic("shop.orders", 3).await;
    shop.produce("shop.orders", &["not a change"]).await;
    assert_eq!(status(&shop, json!({"op": "topic.delete", "topic": "other"})).await, "forbidden");
    logged(&broker, "shop topic.delete forbidden").await;
    let before = audit_entries(&broker).await;
    assert_eq!(
        before.iter().map(summary).collect::<Vec<_>>(),
        ["operator token.create ok", "shop topic.create ok", "shop topic.delete forbidden"]
    );
    assert_eq!((before[1].protocol, &*before[1].resource), (Protocol::Quic, "topic shop.orders"));
    assert!(before[1].detail.contains("partitions=3"), "{before:?}");

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let second = before[1].ts.to_rfc3339();
    for (flags, expected) in [
        ("", &before[..]),
        ("--principal shop", &before[1..]),
        ("--max 1", &before[2..]),
        (&format!("--from @{second}"), &before[1..]),
        (&format!("--to @{second}"), &before[..2]),
        ("--from @2100-01-01T00:00:00Z", &[]),
    ] {
        let found: Vec<AuditEntry> =
            broker.run(&format!("audit {flags} -o json")).await.ok().json();
        assert_eq!(found, expected, "{flags}");
    }
}

#[tokio::test]
async fn entries_have_the_grants_of_deployments_and_tokens() {
    let broker = Broker::start(PROGRAM).await;
    let flags = "--on in --allow-http 127.0.0.1:9 --allow-private";
    broker.deploy("m", World::Consumer, &guest("scripted").await, flags).await;
    broker.run("module limits m").await.ok();
    broker.with_token("app", "--grant produce:topic:in").await;
    let entries = audit_entries(&broker).await;
    let [deploy, token] = &entries[..] else { panic!("{entries:?}") };
    assert!(
        deploy.detail.contains(r#"allow_http=["127.0.0.1:9"] allow_private=true"#),
        "{deploy:?}"
    );
    assert!(token.detail.contains("grants=") && !token.detail.contains('*'), "{token:?}");
}

#[tokio::test]
async fn the_audit_log_holds_no_secrets_or_payloads() {
    let broker = Broker::start(PROGRAM).await;
    let file = broker.data().path().join("secret");
    std::fs::write(&file, "hunter2 none").unwrap();
    std::fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
    let file = file.display();
    let flags = format!(
        "--on in --config password=hunter2 --allow-http example.com --secret key=file:{file}"
    );
    broker.deploy("m", World::Consumer, &guest("scripted").await, &flags).await;
    broker.produce("in", &["hunter2 reject"]).await;
    broker.described("m", |module| module.counts.dead_lettered == 1).await;
    broker.run(&format!("dlq edit m 0 --value-file {file}")).await.ok();
    broker.run(&format!("topic alter in --webhook-secret github:file:{file}")).await.ok();
    broker.logmill(&["cron", "create", "c", "--out", "in", "0 0 1 1 *", "hunter2"]).await.ok();
    sqs(&broker, "CreateQueue", &json!({"QueueName": "q", "tags": {"key": "hunter2"}})).await;
    let token: Value = broker.json("token create app --allow produce --topic * --aws").await;
    let webhook: Value =
        broker.json("webhook create w --on hooks --url https://example.com/hunter2").await;
    http(&broker, "GET /topics/in/records", &[("authorization", "Bearer hunter2")], b"").await;
    logged(&broker, "- authenticate unauthenticated").await;

    let log = broker.run("audit -o json").await.ok().stdout;
    for operation in ["module.deploy", "dlq.edit", "topic.webhook", "cron.create", "webhook.create"]
    {
        assert!(log.contains(operation), "{operation} is not in {log}");
    }
    let generated = [&token["token"], &token["secret_key"], &webhook["secret"]];
    let generated = generated.map(|secret| secret.as_str().unwrap());
    for secret in generated.into_iter().chain(["hunter2", broker.token()]) {
        assert!(!log.contains(secret), "{secret} is in {log}");
    }
}

#[tokio::test]
async fn the_console_lists_audit_entries_after_a_restart_and_only_for_administrators() {
    let broker = Broker::start(PROGRAM).await;
    let monitor = broker.with_token("monitor", "--allow consume").await;
    sqs(&broker, "CreateQueue", &json!({"QueueName": "jobs"})).await;
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    for (token, is_listed) in [(broker.token(), true), (monitor.token(), false)] {
        let cookie = console::sign_in(&broker, token).await;
        let page = http(&broker, "GET /", &[("cookie", &cookie)], b"").await;
        assert_eq!(page.status, 200);
        for event in ["created token monitor.", "deployed a version of deployment "] {
            assert_eq!(page.body.contains(event), is_listed, "{page:?}");
        }
    }
}

#[tokio::test]
async fn denials_are_rate_limited_in_the_audit_log_but_not_in_the_metrics() {
    let broker = Broker::start(PROGRAM).await;
    let noisy = broker.with_token("noisy", "--allow produce --topic own").await;
    for _ in 0..20 {
        assert_eq!(status(&noisy, json!({"op": "status"})).await, "forbidden");
    }
    assert_eq!(status(&noisy, json!({"op": "clock.accept"})).await, "forbidden");
    logged(&broker, "noisy clock.accept forbidden").await;
    let entries = audit_entries(&broker).await;
    assert_eq!(entries.iter().filter(|entry| entry.operation == "status").count(), DENIALS_MAX);
    let series = r#"logmill_requests_total{op="status",protocol="quic",result="forbidden"}"#;
    assert_eq!(metric(&broker, series).await, 20);
}

#[tokio::test]
async fn a_revoked_token_is_named_on_open_and_new_connections() {
    let broker = Broker::start(PROGRAM).await;
    let open = broker.with_token("open", "--allow produce").await;
    let _connection = Connection::authenticated(&open, "open").await;
    broker.run("token revoke open --yes").await.ok();
    let closed = logged(&broker, "open authenticate unauthenticated").await;
    assert_eq!(closed.protocol, Protocol::Kafka);

    let later = broker.with_token("later", "--allow produce").await;
    broker.run("token revoke later --yes").await.ok();
    assert_eq!(status(&later, json!({"op": "topic.ls"})).await, "unauthenticated");
    logged(&broker, "later authenticate unauthenticated").await;
}

#[tokio::test]
async fn malformed_credentials_are_audited() {
    let broker = Broker::start(PROGRAM).await;
    http(&broker, "GET /topics/t/records", &[("authorization", "Basic eA==")], b"").await;
    let headers =
        [("authorization", "AWS4-HMAC-SHA256 x"), ("x-amz-target", "AmazonSQS.ListQueues")];
    http(&broker, "POST /sqs", &headers, b"{}").await;
    Connection::open(&broker).await.call(Api::SaslAuthenticate, 0, &fields().bytes(b"x")).await;
    for protocol in [Protocol::Http, Protocol::Sqs, Protocol::Kafka] {
        let find = async || {
            audit_entries(&broker).await.into_iter().find(|entry| entry.protocol == protocol)
        };
        assert_eq!(
            summary(&until(protocol.as_str(), find).await),
            "- authenticate unauthenticated"
        );
    }
}

#[tokio::test]
async fn denials_that_depend_on_an_earlier_version_are_audited_and_name_no_topic() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("a", "--allow deploy --topic a.*").await;
    let module = guest("scripted").await;
    broker.deploy("a.m", World::Consumer, &module, "--on b.pay").await;
    broker.deploy("a.m", World::Consumer, &module, "--on a.in --yes").await;
    for request in [
        json!({"op": "module.rollback", "name": "a.m"}),
        json!({"op": "replay.start", "name": "a.m", "from": "earliest", "version": 1}),
    ] {
        let outcome = Request::control(request.clone()).send(&broker, tenant.token()).await;
        assert!(outcome.status == "forbidden" && !outcome.text.contains("b.pay"), "{outcome:?}");
        logged(&broker, &format!("a {} forbidden", request["op"].as_str().unwrap())).await;
    }
    let mut kafka = Connection::authenticated(&tenant, "a").await;
    kafka.call(Api::FindCoordinator, 0, &fields().string("g")).await;
    logged(&broker, "a group.join forbidden").await;
}

#[tokio::test]
async fn a_token_cannot_have_the_name_of_a_built_in_principal() {
    let broker = Broker::start(PROGRAM).await;
    let create =
        json!({"op": "token.create", "name": "operator", "allow": ["produce"], "topic": "*"});
    assert_eq!(status(&broker, create).await, "bad request");
}

#[tokio::test]
async fn a_change_in_a_cluster_has_one_entry() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    broker.run("topic create t --shard-offset 1").await.ok();
    broker.run("topic alter t --partitions 2").await.ok();
    let entries: Vec<AuditEntry> = broker.run("audit -o json").await.ok().json();
    assert_eq!(
        entries.iter().map(summary).collect::<Vec<_>>(),
        ["operator topic.create ok", "operator topic.alter ok"]
    );
}

#[tokio::test]
async fn entries_have_the_settings_of_built_in_deployments_but_not_the_values_of_conditions() {
    let broker = Broker::start(PROGRAM).await;
    for (line, expected) in [
        (
            "binding create b --on in --out out --pattern hunter2 --header key=hunter2 --where key=='hunter2'",
            &["pattern=true", r#"headers=["key"]"#, "where=true", "version=1"][..],
        ),
        ("queue create q --on in --lease 7s", &["lease_ms=7000"][..]),
        (
            "webhook create w --on in --url http://127.0.0.1:9/hunter2 --allow-private --where key=='hunter2' --max-attempts 3",
            &["allow_private=true", "where=true", "max_attempts=3"][..],
        ),
    ] {
        broker.run(line).await.ok();
        let detail = audit_entries(&broker).await.pop().unwrap().detail;
        assert!(expected.iter().all(|parameter| detail.contains(parameter)), "{line}: {detail}");
        assert!(!detail.contains("hunter2"), "{detail}");
    }
}

#[tokio::test]
async fn a_rollback_is_logged_with_the_version_that_it_activated() {
    let broker = Broker::start(PROGRAM).await;
    let module = guest("scripted").await;
    broker.deploy("m", World::Consumer, &module, "--on in").await;
    broker.deploy("m", World::Consumer, &module, "--config tag=new").await;
    broker.run("module rollback m").await.ok();
    let entries = audit_entries(&broker).await;
    let [_, deploy, rollback] = &entries[..] else { panic!("{entries:?}") };
    assert!(deploy.detail.contains("config=true"), "{deploy:?}");
    assert_eq!(rollback.detail, "version=1");
}

#[tokio::test]
async fn an_invalid_signature_is_logged_with_its_topic_if_that_has_a_secret() {
    let broker = Broker::start(PROGRAM).await;
    let file = broker.data().write_secret("secret", "s3cret");
    broker.create_topic("t", 1).await;
    broker
        .run(&format!("topic alter t --webhook-secret gitlab:file:{}", file.display()))
        .await
        .ok();
    for (topic, resource) in [("t", "topic t"), ("missing", "the broker")] {
        let request = format!("POST /topics/{topic}/records");
        let response = http(&broker, &request, &[("x-gitlab-token", "guessed")], b"{}").await;
        response.rejected(401, "invalid signature");
        let is_denial = |entry: &AuditEntry| {
            summary(entry) == "- authenticate unauthenticated" && entry.resource == resource
        };
        until(resource, async || audit_entries(&broker).await.into_iter().find(is_denial)).await;
    }
}
