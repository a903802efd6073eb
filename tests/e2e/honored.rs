//! Input is honored or rejected, never ignored.

use logmill_tests::{Broker, CommandResult, HttpResponse, guest, http, read_all, sqs};
use serde_json::{Value, json};

use crate::PROGRAM;

/// Deploys `m` from a project file that ends with `settings`.
async fn deploy(broker: &Broker, settings: &str, flags: &str) -> CommandResult {
    let project = tempfile::tempdir().unwrap();
    let text = format!("name = 'm'\ncomponent = {:?}\n{settings}", guest("stateful").await);
    std::fs::write(project.path().join("logmill.toml"), text).unwrap();
    broker.run(&format!("module deploy {} {flags}", project.path().display())).await
}

#[tokio::test]
async fn a_setting_that_is_removed_from_the_project_file_returns_to_its_default() {
    let broker = Broker::start(PROGRAM).await;
    let minimal = "[deploy]\non = ['in']\n";
    deploy(&broker, minimal, "--max-parked 7").await.ok();
    let expected = broker.describe("m").await;
    let more =
        "allow_http = ['example.com']\nout = ['out']\nmax_state = '1MiB'\nconfig = { a = 1 }";
    deploy(&broker, &format!("{minimal}{more}"), "").await.ok();
    for _ in 0..2 {
        deploy(&broker, minimal, "").await.ok();
        let actual = broker.describe("m").await;
        assert_eq!((&actual.settings, actual.limits), (&expected.settings, expected.limits));
        broker.run("module rollback m --to 2").await.ok();
    }
}

#[tokio::test]
async fn a_deploy_points_out_the_declarations_that_it_does_not_create() {
    let broker = Broker::start(PROGRAM).await;
    let settings = "[deploy]\non = ['in']\n[[topic]]\nname = 'extra'\n\
                    [env.prod.module.m.deploy]\nmax_attempts = 9";
    let deployed = deploy(&broker, settings, "--env prod").await.ok();
    assert!(deployed.stderr.contains("`logmill apply "), "{deployed}");
    assert!(!broker.has_topic("extra").await);
    assert_eq!(broker.describe("m").await.settings.delivery().unwrap().max_attempts, 9);
    let component = guest("stateful").await;
    let line = format!("module deploy m {} --env prod", component.display());
    broker.run(&line).await.rejected(2, "remove --env");
}

async fn post(broker: &Broker, query: &str, headers: &[(&str, &str)]) -> HttpResponse {
    let bearer = format!("Bearer {}", broker.token());
    let headers = [headers, &[("authorization", &bearer)]].concat();
    http(broker, &format!("POST /topics/t/records?{query}"), &headers, br#"{"value":"v"}"#).await
}

#[tokio::test]
async fn control_headers_take_effect_in_the_native_apis() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --dedupe-window 1h").await.ok();
    let later = broker.json::<Value>("produce t v --delay 1h").await["deliver_ts"].to_string();
    assert_eq!(post(&broker, "", &[("Deliver-At", &later)]).await.status, 200);
    assert_eq!(post(&broker, &format!("header=deliver-at={later}"), &[]).await.status, 200);
    broker.run(&format!("produce t v --header deliver-at={later}")).await.ok();
    assert_eq!(broker.run("schedule ls -o json").await.ok().json::<Value>().len(), 4);

    assert_eq!(
        post(&broker, "header=Idempotency-Key=k&tombstone=false", &[("ttl", "1h")]).await.status,
        200
    );
    broker.run("produce t v --header Idempotency-Key=k").await.ok();
    let stored = read_all(&broker.client().await, "t").await;
    assert_eq!(stored.len(), 1);
    assert_eq!(stored[0].record.header("ttl").unwrap(), "1h");
}

#[tokio::test]
async fn a_control_header_in_another_case_is_data_with_a_warning() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let warning = "the header Deliver-At is treated as plain data";
    let posted = post(&broker, "header=Deliver-At=1", &[]).await;
    assert!(posted.head.contains(&format!("logmill-warning: {warning}")), "{posted:?}");
    let produced = broker.run("produce t v --header Deliver-At=1").await.ok();
    assert!(produced.stderr.contains(warning), "{produced}");
    let posted = post(&broker, "header=ttl=1h&header=Idempotency-Key=k", &[]).await;
    assert!(!posted.head.contains("logmill-warning"), "{posted:?}");
    assert_eq!(broker.values("t").await.len(), 3);
}

#[tokio::test]
async fn input_that_cannot_be_honored_changes_nothing() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let list = ("content-type", "application/x-ndjson");
    for (query, header, error) in [
        ("header=deliver-at=1", Some(list), "deliver-at has no effect"),
        ("header=idempotency-key=k", Some(list), "a list must set keys"),
        ("", Some(("deliver-at", "noon")), "RFC 3339"),
        ("", Some(("ttl", "soon")), "ttl must be"),
        ("", Some(("content-encoding", "gzip")), "not supported"),
        ("header=idempotency-key=a", Some(("idempotency-key", "b")), "duplicate"),
        ("key=a&key=b", None, "duplicate"),
        ("key=a&key-from=/value", None, "mutually exclusive"),
        ("key=%FF", None, "must be UTF-8"),
    ] {
        post(&broker, query, header.as_slice()).await.rejected(400, error);
    }
    broker.run("produce t v --header ttl=soon").await.rejected(1, "ttl must be");
    broker
        .run("topic alter t --partitions 2 --on-full reject")
        .await
        .rejected(1, "retention-bytes");
    let topic = broker.admin().await.topic("t".parse().unwrap()).await.unwrap();
    assert_eq!((topic.partitions.len(), topic.partitions[0].records()), (1, 0));
}

#[tokio::test]
async fn sqs_requests_change_only_the_specified_settings() {
    let broker = Broker::start(PROGRAM).await;
    let call = async |operation, body| sqs(&broker, operation, &body).await.json::<Value>(200);
    call("CreateQueue", json!({"QueueName": "q"})).await;
    broker.run("topic alter q --retention-time unlimited").await.ok();
    broker.run("queue create q --max-attempts 3").await.ok();
    call("SetQueueAttributes", json!({"QueueUrl": "q", "Attributes": {"VisibilityTimeout": "5"}}))
        .await;
    call("PurgeQueue", json!({"QueueUrl": "q"})).await;
    assert!(broker.admin().await.topic("q".parse().unwrap()).await.unwrap().policy.is_default());
    assert_eq!(broker.describe("q").await.settings.delivery().unwrap().max_attempts, 3);
}

#[tokio::test]
async fn a_purge_removes_all_messages_or_is_rejected() {
    let broker = Broker::start(PROGRAM).await;
    for (queue, reader, status, left) in [
        ("alone", "topic describe alone", 200, "0"),
        ("shared", "queue create other --on shared", 400, "1"),
        ("grouped", "consume grouped --group g", 400, "1"),
    ] {
        assert_eq!(sqs(&broker, "CreateQueue", &json!({"QueueName": queue})).await.status, 200);
        broker.produce(queue, &["now"]).await;
        broker.run(reader).await.ok();
        broker.run(&format!("produce {queue} later --delay 1h")).await.ok();
        let purged = sqs(&broker, "PurgeQueue", &json!({"QueueUrl": queue})).await;
        assert_eq!(purged.status, status, "{purged:?}");
        assert_eq!(purged.body.contains("has other readers"), status == 400, "{purged:?}");
        let all = json!({"QueueUrl": queue, "AttributeNames": ["All"]});
        let described = sqs(&broker, "GetQueueAttributes", &all).await.json::<Value>(200);
        for count in ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesDelayed"] {
            assert_eq!(described[0]["Attributes"][count], left, "{count} of {queue}");
        }
    }
}

#[tokio::test]
async fn a_fifo_queue_removes_exactly_the_duplicates() {
    let broker = Broker::start(PROGRAM).await;
    let create = json!({"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true", "DeduplicationScope": "messageGroup"}});
    broker.create_topic("q.fifo", 1).await;
    sqs(&broker, "CreateQueue", &create).await.rejected(400, "--dedupe-window");
    broker.run("topic alter q.fifo --dedupe-window 5m").await.ok();
    assert_eq!(sqs(&broker, "CreateQueue", &create).await.status, 200);
    let mut ids = Vec::new();
    for (group, id) in [("a/b", "c"), ("a", "b/c"), ("a/b", "c")] {
        let message = json!({"QueueUrl": "q.fifo", "MessageBody": id, "MessageGroupId": group, "MessageDeduplicationId": id});
        ids.push(
            sqs(&broker, "SendMessage", &message).await.json::<Value>(200)[0]["MessageId"].clone(),
        );
    }
    assert_eq!(broker.values("q.fifo").await, ["c", "b/c"]);
    assert_eq!(ids[0], ids[2]);
}

#[tokio::test]
async fn a_retried_receive_returns_the_same_messages_until_they_are_deleted() {
    let broker = Broker::start(PROGRAM).await;
    let call =
        async |operation, body| sqs(&broker, operation, &body).await.json::<Value>(200).remove(0);
    call("CreateQueue", json!({"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true"}})).await;
    broker.run("produce q.fifo v --key group").await.ok();
    let receive =
        |id| call("ReceiveMessage", json!({"QueueUrl": "q.fifo", "ReceiveRequestAttemptId": id}));
    let first = receive("a").await;
    assert_eq!(receive("a").await, first);
    assert_eq!(receive("b").await, json!({}));
    let handle = &first["Messages"][0]["ReceiptHandle"];
    call("DeleteMessage", json!({"QueueUrl": "q.fifo", "ReceiptHandle": handle})).await;
    assert_eq!(receive("a").await, json!({}));
}

#[tokio::test]
async fn a_delivery_time_in_seconds_is_rejected() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    post(&broker, "", &[("deliver-at", "1800000000")]).await.rejected(400, "in seconds");
    broker.run("produce t v --header deliver-at=1800000000").await.rejected(1, "in seconds");
    assert!(broker.values("t").await.is_empty());
}
