//! A restricted token cannot reach other topics or secrets through the effects of its requests.

use bytes::Buf as _;
use logmill_client::{
    DeploymentPatch, ErrorCode, ProducerOptions, StartPosition, SubscribeOptions, World, ops,
};
use logmill_model::OutputGrant;
use logmill_tests::kafka::{Api, Connection, fields};
use logmill_tests::{Broker, Connector, Setup, guest, http, record, sqs, within};
use logmill_wire::{DeployRequest, ReplayRequest};
use serde_json::json;

use crate::PROGRAM;

/// A broker with the secret `env:API_KEY`, and a client that may deploy on `a.*`.
async fn start() -> (Broker, Connector) {
    let variables = vec![("API_KEY".to_owned(), "hunter2".to_owned())];
    let broker = Broker::start_with(PROGRAM, Setup { variables, ..Setup::default() }).await;
    let tenant = broker.with_token("a", "--allow deploy --topic a.*").await;
    (broker, tenant)
}

#[tokio::test]
async fn a_replay_candidate_needs_rights_on_its_topics() {
    let (broker, tenant) = start().await;
    broker.create_topic("b.pay", 1).await;
    let own = tenant.deploy("a.m", World::Consumer, &guest("scripted").await, "--on a.in").await;
    let base = DeployRequest::new(own.name.clone(), own.digest.unwrap());
    let foreign = || "b.pay".parse().unwrap();
    for candidate in [
        DeployRequest {
            patch: DeploymentPatch { on: Some(vec![foreign()]), ..base.patch.clone() },
            ..base.clone()
        },
        DeployRequest {
            patch: DeploymentPatch {
                out: Some(vec![OutputGrant { alias: None, topic: foreign() }]),
                ..base.patch.clone()
            },
            ..base.clone()
        },
        DeployRequest { patch: DeploymentPatch { dlq: Some(foreign()), ..base.patch }, ..base },
    ] {
        let mut replay = ReplayRequest::new(own.name.clone(), StartPosition::Earliest);
        replay.deploy = Some(Box::new(candidate));
        let denied = tenant.admin().await.replay(replay).await.unwrap_err();
        assert_eq!(denied.code(), Some(ErrorCode::Forbidden));
    }
}

#[tokio::test]
async fn an_earlier_version_needs_rights_on_its_topics() {
    let (broker, tenant) = start().await;
    let module = guest("scripted").await;
    broker.deploy("a.m", World::Consumer, &module, "--on b.pay --out a.out").await;
    broker.deploy("a.m", World::Consumer, &module, "--on a.in --yes").await;
    for line in [
        "module logs a.m",
        "module diff a.m 1 2",
        "module rollback a.m",
        "replay a.m --version 1 --from earliest --shadow",
        "replay a.m --compare 1 --from earliest",
    ] {
        let denied = tenant.run(line).await.rejected(1, "forbidden");
        assert!(!denied.stderr.contains("b.pay"), "{denied}");
    }
    assert!(broker.admin().await.replays().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_replay_hides_recorded_outputs_of_foreign_topics() {
    let (broker, tenant) = start().await;
    let module = guest("scripted").await;
    broker
        .deploy("a.m", World::Consumer, &module, "--on a.in --out b.out --config tag=private")
        .await;
    broker.produce("a.in", &["1 done"]).await;
    broker.settled("a.m").await;
    broker.deploy("a.m", World::Consumer, &module, "--out a.out --remove-config tag").await;
    let shown = tenant.run("replay a.m --from earliest").await.stdout;
    assert!(shown.contains("are hidden") && !shown.contains("private"), "{shown}");
}

#[tokio::test]
async fn topics_with_derived_names_need_rights() {
    let (broker, tenant) = start().await;
    let module = guest("scripted").await;
    tenant
        .try_deploy("b.orders", World::Consumer, &module, "--on a.in")
        .await
        .rejected(1, "b.orders.dlq");
    for line in [
        "queue create b.orders --on a.in",
        "webhook create b.orders --on a.in --url https://example.com",
    ] {
        tenant.run(line).await.rejected(1, "b.orders.dlq");
    }
    let suffix = broker.with_token("eu", "--allow admin --topic *-eu").await;
    sqs(&suffix, "CreateQueue", &json!({"QueueName": "jobs-eu"}))
        .await
        .rejected(403, "jobs-eu.dlq");
    let flags = "--on in-eu --dlq dead-eu";
    suffix
        .try_deploy("m", World::Consumer, &module, flags)
        .await
        .rejected(1, "m.requests.corrections");
    broker.deploy("m", World::Consumer, &module, flags).await;
    suffix.run("replay m --from earliest --shadow").await.rejected(1, "dead-eu.replay-");
}

#[tokio::test]
async fn secrets_and_private_access_are_bound_to_approved_hosts() {
    let (broker, tenant) = start().await;
    let module = guest("stateful").await;
    let deploy = async |client: &Connector, flags: &str| {
        client.try_deploy("a.m", World::Consumer, &module, flags).await
    };
    let grants = "--secret token=env:API_KEY --allow-private";
    deploy(&tenant, "--on a.in --allow-http evil.example").await.ok();
    deploy(&broker, grants).await.rejected(1, "evil.example");
    deploy(&broker, &format!("--allow-http api.example {grants}")).await.ok();
    deploy(&tenant, "--allow-http evil.example").await.rejected(1, "lacks the admin right");
    deploy(&tenant, &format!("--allow-http api.example {grants} --max-attempts 2")).await.ok();
}

const GROUP_AUTHORIZATION_FAILED: i16 = 30;

#[tokio::test]
async fn a_group_with_foreign_members_or_offsets_is_denied() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("a.in", 1).await;
    broker.create_topic("b.in", 1).await;
    let tenant = broker.with_token("a", "--allow consume --topic a.*").await;
    let owner = broker.with_token("b", "--allow consume --topic b.*").await;
    let mut member = Connection::authenticated(&owner, "b").await;
    let (_, id) = member.join("live", "b.in", b"").await.unwrap();
    member.join("no-topics", "", b"").await.unwrap();
    broker.run("group reset idle --topic b.in --to earliest --yes").await.ok();

    let mut intruder = Connection::authenticated(&tenant, "a").await;
    for group in ["idle", "live", "no-topics"] {
        assert_eq!(intruder.join(group, "a.in", b"").await, Err(GROUP_AUTHORIZATION_FAILED));
        let leave = fields().string(group).string(&id);
        assert_eq!(
            intruder.call(Api::LeaveGroup, 0, &leave).await.get_i16(),
            GROUP_AUTHORIZATION_FAILED
        );
        tenant
            .run(&format!("consume a.in --group {group}"))
            .await
            .rejected(1, "lacks the consume right");
    }
}

#[tokio::test]
async fn a_member_that_joined_first_cannot_lead_readers_of_foreign_topics() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("a", "--allow consume --topic a.*").await;
    let mut squatter = Connection::authenticated(&tenant, "a").await;
    let (generation, id) = squatter.join("g", "a.in", b"").await.unwrap();
    Connection::authenticated(&broker, "").await.join("g", "b.in", b"").await.unwrap();
    let heartbeat = fields().string("g").i32(generation).string(&id);
    assert_eq!(
        squatter.call(Api::Heartbeat, 0, &heartbeat).await.get_i16(),
        GROUP_AUTHORIZATION_FAILED
    );
}

#[tokio::test]
async fn a_named_producer_of_foreign_topics_cannot_be_fenced() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("a", "--allow produce --topic a.*").await;
    let produce = async |client: &Connector, topic: &str| {
        broker.create_topic(topic, 1).await;
        let options = ProducerOptions {
            name: Some("billing".parse().unwrap()),
            ..ProducerOptions::default()
        };
        let producer = client.client().await.producer_with(topic.parse().unwrap(), options).await?;
        producer.send(record("k", "v")).await?.wait().await
    };
    produce(&broker, "b.in").await.unwrap();
    assert_eq!(produce(&tenant, "a.in").await.unwrap_err().code(), Some(ErrorCode::Forbidden));
}

#[tokio::test]
async fn a_reset_needs_rights_on_the_dead_letter_topic() {
    let (broker, tenant) = start().await;
    broker.deploy("a.m", World::Consumer, &guest("scripted").await, "--on a.in --dlq b.dead").await;
    tenant.run("module reset a.m --to earliest --yes").await.rejected(1, "forbidden");
}

#[tokio::test]
async fn a_restricted_token_has_a_quota_of_group_memory() {
    const GROUP_MAX_SIZE_REACHED: i16 = 81;
    let flags = ["--client-memory", "10500000"].map(str::to_owned).into();
    let broker = Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await;
    let metadata = vec![0; 1_000_000];
    // Each gets four fifths of what is left.
    for (name, members) in [("a", 8), ("b", 1)] {
        let tenant = broker.with_token(name, &format!("--allow consume --topic {name}.*")).await;
        let mut kafka = Connection::authenticated(&tenant, name).await;
        for index in 0..=members {
            let group = format!("{name}.{index}");
            let joined = kafka.join(&group, &group, &metadata).await;
            assert_eq!(
                joined.err(),
                (index == members).then_some(GROUP_MAX_SIZE_REACHED),
                "{group}"
            );
        }
    }
}

#[tokio::test]
async fn listing_dead_letters_omits_foreign_topics() {
    let (broker, tenant) = start().await;
    for queue in ["a.jobs", "foreign"] {
        broker.run(&format!("queue create {queue} --on a.jobs")).await.ok();
    }
    let listed = tenant.run("dlq ls").await.ok();
    assert!(listed.stdout.contains("a.jobs.dlq") && !listed.stdout.contains("foreign"), "{listed}");
    assert!(listed.stderr.contains("foreign is omitted"), "{listed}");
}

/// Produces to `a.in` over HTTP, and expects an error with this code that names nothing of tenant `b`.
async fn rejection(client: &Connector, value: &str, code: ErrorCode) -> String {
    let bearer = format!("Bearer {}", client.token());
    let headers = [("authorization", bearer.as_str())];
    let body = http(client, "POST /topics/a.in/records", &headers, value.as_bytes()).await.body;
    assert!(body.contains(code.name()) && !body.contains("b."), "{body}");
    body
}

#[tokio::test]
async fn a_producer_does_not_learn_the_foreign_topics_and_bindings_on_its_route() {
    let broker = Broker::start(PROGRAM).await;
    let producer = broker.with_token("ap", "--allow produce --topic a.*").await;
    broker.run("binding create b.hidden --on a.in --out b.secret").await.ok();
    broker.produce("a.in", &["first"]).await;

    broker
        .run("binding create b.strict --on b.secret --out b.x --pattern x --unrouted refuse")
        .await
        .ok();
    assert!(rejection(&producer, "v", ErrorCode::RouterRejected).await.contains("unrouted"));
    broker.run("produce a.in v").await.rejected(1, "b.strict");
    broker.run("binding delete b.strict --yes").await.ok();

    broker.run("topic alter b.secret --retention-bytes 1 --on-full reject --yes").await.ok();
    assert!(!rejection(&producer, "v", ErrorCode::TopicFull).await.contains("bytes"));

    broker.run("module pause b.hidden").await.ok();
    rejection(&producer, "v", ErrorCode::RouterNotReady).await;
}

#[tokio::test]
async fn a_waiting_lane_does_not_name_a_foreign_binding() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("a", "--allow admin --topic a.*").await;
    let module = guest("scripted").await;
    broker.deploy("a.m", World::Consumer, &module, "--on a.in --out a.out --dlq a.dlq").await;
    broker.run("binding create b.hidden --on a.out --out b.secret").await.ok();
    broker.run("module pause b.hidden").await.ok();
    broker.produce("a.in", &["1 done"]).await;
    logmill_tests::until("the lane waits", async || {
        let shown = tenant.run("module describe a.m -o json").await.ok().stdout;
        assert!(!shown.contains("b.hidden"), "{shown}");
        shown.contains("ask an administrator").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_wait_reason_is_hidden_only_if_its_own_subject_is() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("a", "--allow admin --topic a.*").await;
    let module = guest("scripted").await;
    broker.deploy("a.m", World::Consumer, &module, "--on a.in --out a.out --dlq a.dlq").await;
    // Both hidden names occur in the text of the visible reason.
    broker.run("binding create i --on a.out --out d").await.ok();
    broker.run("binding create a.b --on a.out --out a.copies").await.ok();
    broker.produce("a.in", &["1 done"]).await;
    broker.settled("a.m").await;
    let wait_for = async |text: &str| {
        logmill_tests::until(text, async || {
            let shown = tenant.run("module describe a.m -o json").await.ok().stdout;
            assert!(!shown.contains("topic full"), "{shown}");
            shown.contains(text).then_some(())
        })
        .await;
    };
    broker.run("module pause a.b").await.ok();
    broker.produce("a.in", &["2 done"]).await;
    wait_for("binding a.b is paused").await;
    broker.run("topic alter d --retention-bytes 1 --on-full reject --yes").await.ok();
    broker.run("module resume a.b").await.ok();
    wait_for("ask an administrator").await;
}

#[tokio::test]
async fn a_producer_gets_the_message_of_a_foreign_router_but_not_its_outputs() {
    let broker = Broker::start(PROGRAM).await;
    let producer = broker.with_token("ap", "--allow produce --topic a.*").await;
    let module = guest("scripted").await;
    broker.deploy("b.rt", World::Router, &module, "--on a.in --out b.routed").await;
    broker.running("b.rt").await;
    let code = ErrorCode::RouterRejected;
    assert!(rejection(&producer, "1 to x", code).await.contains("not-granted"));
    assert!(rejection(&producer, "2 fail", code).await.contains("scripted"));

    broker.deploy("b.rt", World::Router, &module, "--out a.routed --yes").await;
    broker.running("b.rt").await;
    producer.logmill(&["produce", "a.in", "3 to x"]).await.rejected(1, "granted topics: a.routed");
}

#[tokio::test]
async fn a_topic_in_use_names_only_visible_deployments() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("a", "--allow admin --topic a.*").await;
    let module = guest("scripted").await;
    broker.deploy("b.m", World::Consumer, &module, "--on a.in --out b.out --order key").await;
    let denied = tenant.run("topic delete a.in --yes").await.rejected(1, "cannot access");
    assert!(!denied.stderr.contains("b.m"), "{denied}");

    tenant.deploy("a.m", World::Consumer, &module, "--on a.in --order key").await;
    tenant.run("topic delete a.in --yes").await.rejected(1, "deployment a.m");
    let denied = tenant.run("topic alter a.in --partitions 9").await.rejected(2, "a.m, some that");
    assert!(!denied.stderr.contains("b.m"), "{denied}");
}

#[tokio::test]
async fn a_subscription_does_not_follow_the_name_of_its_filter_to_another_tenant() {
    let (broker, tenant) = start().await;
    let module = guest("scripted").await;
    broker.deploy("big", World::Filter, &module, "--on b.pay --config keep=card").await;
    let client = broker.client().await;
    let options = SubscribeOptions::new("b.pay".parse().unwrap()).filter("big".parse().unwrap());
    let mut subscriber = client.subscribe(options).await.unwrap();
    broker.produce("b.pay", &["1 card"]).await;
    within("the first record", subscriber.next()).await.unwrap().unwrap();

    broker.run("module delete big --yes").await.ok();
    tenant.deploy("big", World::Filter, &module, "--on a.in --config keep=card").await;
    broker.produce("b.pay", &["2 card"]).await;
    let error = within("the end", subscriber.next()).await.unwrap().err().unwrap();
    assert!(error.to_string().contains("not deployed on topic b.pay"), "{error}");
}

#[tokio::test]
async fn a_queue_does_not_inherit_the_move_tasks_of_its_name() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("a", "--allow admin --topic a.*").await;
    broker.run("queue create jobs --on b.in").await.ok();
    broker.run("queue create private --on b.out").await.ok();
    let task = json!({"SourceArn": "jobs", "DestinationArn": "private"});
    assert_eq!(sqs(&broker, "StartMessageMoveTask", &task).await.status, 200);
    let list = json!({"SourceArn": "jobs"});
    assert!(sqs(&broker, "ListMessageMoveTasks", &list).await.body.contains("private"));

    broker.run("queue delete jobs --yes").await.ok();
    broker.run("queue create jobs --on a.in").await.ok();
    let listed = sqs(&tenant, "ListMessageMoveTasks", &list).await;
    assert!(listed.status == 200 && !listed.body.contains("private"), "{listed:?}");
}

#[tokio::test]
async fn a_waiting_log_reader_gets_no_lines_about_foreign_topics() {
    let (broker, tenant) = start().await;
    let module = guest("scripted").await;
    tenant.deploy("a.m", World::Consumer, &module, "--on a.in").await;
    broker.running("a.m").await;
    let admin = tenant.client().await.admin();
    let poll = |after, wait_ms| {
        admin.call(ops::ModuleLogs { name: "a.m".parse().unwrap(), after, max: 100, wait_ms })
    };
    let last = poll(None, 0).await.unwrap().last().map(|line| line.sequence);
    let change = async {
        broker.deploy("a.m", World::Consumer, &module, "--on b.pay --yes").await;
        broker.produce("b.pay", &["1 log card"]).await;
    };
    let (lines, ()) = tokio::join!(poll(last, 30_000), change);
    assert_eq!(lines.unwrap_err().code(), Some(ErrorCode::Forbidden));
}
