//! Grants for topics, groups, deployments and producer names.

use logmill_tests::kafka::Connection;
use logmill_tests::{Broker, http, sqs};
use serde_json::{Value, json};

use super::fixture::add_group;
use super::quic::{Request, status};
use crate::PROGRAM;

#[tokio::test]
async fn each_topic_grant_gives_only_its_right_on_its_pattern() {
    let broker = Broker::start(PROGRAM).await;
    let app =
        broker.with_token("app", "--grant produce:topic:out.* --grant consume:topic:in.*").await;
    for (topic, produce, subscribe) in [
        ("out.a", "ok", "forbidden"),
        ("in.a", "forbidden", "ok"),
        ("other", "forbidden", "forbidden"),
    ] {
        broker.create_topic(topic, 1).await;
        assert_eq!(Request::produce(topic).send(&broker, app.token()).await.status, produce);
        assert_eq!(Request::subscribe(topic).send(&broker, app.token()).await.status, subscribe);
    }
    assert_eq!(app.admin().await.topics().await.unwrap().len(), 2);
}

#[tokio::test]
async fn a_repeated_topic_flag_grants_each_right_on_each_pattern() {
    let broker = Broker::start(PROGRAM).await;
    let flags = "--allow produce --allow consume --topic a.* --topic b.*";
    let app = broker.with_token("app", flags).await;
    for (topic, expected) in [("a.1", "ok"), ("b.1", "ok"), ("c.1", "forbidden")] {
        broker.create_topic(topic, 1).await;
        assert_eq!(Request::produce(topic).send(&broker, app.token()).await.status, expected);
        assert_eq!(Request::subscribe(topic).send(&broker, app.token()).await.status, expected);
    }
}

#[tokio::test]
async fn a_repeated_grant_is_stored_once() {
    let broker = Broker::start(PROGRAM).await;
    let topics = "--topic aa --topic bb --topic bb --topic aa";
    broker.with_token("app", &format!("--allow produce {topics} --grant produce:topic:bb")).await;
    let listed = broker.run("token ls").await.ok().stdout;
    for grant in ["produce:topic:aa", "produce:topic:bb"] {
        assert_eq!(listed.matches(grant).count(), 1, "{listed}");
    }
}

#[tokio::test]
async fn a_group_grant_restricts_the_names_of_groups() {
    const GROUP_AUTHORIZATION_FAILED: i16 = 30;
    let broker = Broker::start(PROGRAM).await;
    for topic in ["t", "secret"] {
        broker.create_topic(topic, 1).await;
    }
    let app =
        broker.with_token("app", "--allow consume --topic t --grant consume:group:app.*").await;
    for (group, topic, expected) in
        [("app.a", "t", "ok"), ("other", "t", "forbidden"), ("app.b", "secret", "forbidden")]
    {
        add_group(&broker, group, topic).await;
        assert_eq!(status(&app, json!({"op": "group.describe", "group": group})).await, expected);
        let joined = Connection::authenticated(&app, "app").await.join(group, "t", b"").await;
        assert_eq!(joined.err(), (expected != "ok").then_some(GROUP_AUTHORIZATION_FAILED));
    }
    assert_eq!(app.json::<Value>("group ls").await["group"], "app.a");
}

#[tokio::test]
async fn a_deployment_grant_restricts_the_names_of_deployments_and_queues() {
    let broker = Broker::start(PROGRAM).await;
    let flags = "--allow admin --grant deploy:deployment:app.* --grant consume:deployment:shared";
    let app = broker.with_token("app", flags).await;
    app.run("queue create app.q --on t").await.ok();
    assert_eq!(app.run("queue create other --on t").await.code, Some(1));
    broker.run("queue create shared --on t").await.ok();
    for (name, pause, receive) in [("app.q", "ok", 403), ("shared", "forbidden", 200)] {
        assert_eq!(sqs(&app, "ReceiveMessage", &json!({"QueueUrl": name})).await.status, receive);
        assert_eq!(status(&app, json!({"op": "module.pause", "name": name})).await, pause);
    }
    assert_eq!(app.json::<Value>("module ls").await["name"], "app.q");
}

#[tokio::test]
async fn a_worker_lists_only_the_queues_that_it_may_receive_from() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create app.q --on t --dlq secret.dead --where value.secret==1").await.ok();
    broker.run("queue create app.other --on secret").await.ok();
    broker.run("queue create secret --on t").await.ok();
    let flags = "--allow consume --topic t --grant consume:deployment:app.*";
    let worker = broker.with_token("worker", flags).await;
    let listed: Value = worker.json("queue ls").await;
    assert_eq!(listed["name"], "app.q");
    assert!(!listed.to_string().contains("secret.dead"), "{listed}");
    assert!(!listed.to_string().contains("value.secret"), "{listed}");
    assert!(worker.admin().await.deployments().await.unwrap().is_empty());
    let producer = broker.with_token("producer", "--allow produce").await;
    assert!(!producer.run("queue ls").await.ok().stdout.contains("app.q"));
    assert!(broker.run("queue ls -o json").await.ok().stdout.contains("secret.dead"));
}

#[tokio::test]
async fn the_console_links_to_a_queue_only_for_a_token_that_may_manage_it() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create jobs --on t").await.ok();
    let worker = broker.with_token("worker", "--allow consume --topic t").await;
    for (token, may_manage) in [(broker.token(), true), (worker.token(), false)] {
        let cookie = super::console::sign_in(&broker, token).await;
        let headers = [("cookie", cookie.as_str())];
        let page = http(&broker, "GET /groups", &headers, b"").await.body;
        assert!(page.contains(">jobs<"), "{page}");
        assert_eq!(page.contains("/jobs\""), may_manage, "{page}");
        let page = http(&broker, "GET /dead-letters", &headers, b"").await.body;
        assert_eq!(page.contains("No open dead letters."), may_manage, "{page}");
        assert_eq!(page.contains("that this token may manage"), !may_manage, "{page}");
    }
}

#[tokio::test]
async fn a_denial_does_not_reveal_whether_a_queue_exists() {
    let broker = Broker::start(PROGRAM).await;
    let app = broker.with_token("app", "--allow admin --topic app.*").await;
    let responses = async || {
        let mut all = Vec::new();
        for (operation, body) in [
            ("GetQueueUrl", json!({"QueueName": "ops.q"})),
            ("CreateQueue", json!({"QueueName": "ops.q"})),
            ("SendMessage", json!({"QueueUrl": "ops.q", "MessageBody": "m"})),
            ("ReceiveMessage", json!({"QueueUrl": "ops.q"})),
            ("PurgeQueue", json!({"QueueUrl": "ops.q"})),
            ("ListMessageMoveTasks", json!({"SourceArn": "ops.q"})),
        ] {
            let response = sqs(&app, operation, &body).await;
            response.rejected(403, "AccessDeniedException");
            all.push(response.body);
        }
        all.push(app.run("queue receive ops.q").await.stderr);
        all
    };
    let missing = responses().await;
    broker.run("queue create ops.q --on ops.q").await.ok();
    assert_eq!(responses().await, missing);
    let own = json!({"QueueName": "app.q"});
    sqs(&app, "GetQueueUrl", &own).await.rejected(400, "QueueDoesNotExist");
}

#[tokio::test]
async fn a_producer_grant_restricts_the_names_of_producers() {
    let broker = Broker::start(PROGRAM).await;
    let app = broker.with_token("app", "--allow produce --grant produce:producer:app-*").await;
    for (name, expected) in [(Some("app-1"), "ok"), (Some("billing"), "forbidden"), (None, "ok")] {
        assert_eq!(status(&app, json!({"op": "producer.register", "name": name})).await, expected);
    }
}

#[tokio::test]
async fn a_restricted_token_cannot_lift_its_restrictions() {
    let broker = Broker::start(PROGRAM).await;
    for (name, flags) in [("named", "--grant consume:group:g"), ("limited", "--max-deployments 1")]
    {
        let token = broker.with_token(name, &format!("--allow admin {flags}")).await;
        for (op, name) in [("token.alter", name), ("token.create", "new")] {
            let request = json!({"op": op, "name": name, "allow": ["admin"], "topic": "*"});
            assert_eq!(status(&token, request).await, "forbidden");
        }
    }
}

#[tokio::test]
async fn a_trace_shows_only_granted_deployments() {
    let broker = Broker::start(PROGRAM).await;
    for queue in ["app.jobs", "ops.archive"] {
        broker.run(&format!("queue create {queue} --on t")).await.ok();
    }
    broker.produce("t", &["a"]).await;
    let app = broker
        .with_token("app", "--allow consume --topic t --grant consume:deployment:app.*")
        .await;
    let trace = app.run("trace t/0@0").await.ok().stdout;
    assert!(trace.contains("app.jobs") && !trace.contains("ops.archive"), "{trace}");
}

#[tokio::test]
async fn a_filter_needs_a_grant_whether_or_not_it_exists() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create ops.q --on app.t").await.ok();
    let flags = "--grant admin:topic:app.* --grant deploy:deployment:app.*";
    let app = broker.with_token("app", flags).await;
    for command in ["queue create app.q --on app.t", "consume app.t"] {
        for filter in ["ops.q", "ops.missing"] {
            let denial = format!("lacks the consume right on deployment {filter}");
            app.run(&format!("{command} --filter {filter}")).await.rejected(1, &denial);
        }
    }
    let unrestricted = broker.with_token("all", "--allow admin --topic app.*").await;
    let result = unrestricted.run("queue create app.q --on app.t --filter ops.q").await;
    result.rejected(1, "not a filter");
}

#[tokio::test]
async fn a_trace_hides_a_copy_that_a_foreign_topic_dropped() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("a.t", 1).await;
    broker.run("topic create b.dd --dedupe-window 1h").await.ok();
    broker.run("binding create hidden --on a.t --out b.dd").await.ok();
    broker.run("produce b.dd z --idempotency-key K").await.ok();
    let app = broker.with_token("app", "--allow admin --topic a.*").await;
    app.run("produce a.t 1 --idempotency-key K").await.ok();
    let trace = broker.run("trace a.t/0@0").await.ok().stdout;
    assert!(trace.contains("hidden") && trace.contains("duplicate"), "{trace}");
    let trace = app.run("trace a.t/0@0").await.ok().stdout;
    assert!(!trace.contains("hidden") && !trace.contains("duplicate"), "{trace}");
}
