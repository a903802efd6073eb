//! The SQS API, with raw requests and with unmodified clients: boto3 and Celery.

use std::process::Stdio;

use logmill_client::DeploymentStatus;
use logmill_tests::{Broker, CommandResult, Connector, Setup, http, require_python, sqs, until};
use logmill_wire::DeployRequest;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::PROGRAM;

/// The address of the API, an access key and its secret.
async fn access(broker: &Broker, flags: &str) -> [String; 3] {
    let topic = if flags.contains("--topic") { "" } else { "--topic *" };
    let created: Value =
        broker.json(&format!("token create {flags} {topic} --aws --replace")).await;
    let text = |name: &str| created[name].as_str().unwrap().to_owned();
    let url = format!("http://{}/sqs", broker.connection().http.as_ref().unwrap());
    [url, text("access_key"), text("secret_key")]
}

/// Sends a request that must succeed.
async fn call(broker: &Connector, operation: &str, body: Value) -> Value {
    sqs(broker, operation, &body).await.json::<Value>(200).remove(0)
}

async fn run(broker: &Broker, scenario: &str, flags: &str) {
    let python = require_python("boto3");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/sqs/client.py");
    let mut command = Command::new(python);
    command.args([script, scenario]).args(access(broker, flags).await).kill_on_drop(true);
    let result = CommandResult::run(&mut command, b"").await;
    assert_eq!(result.code, Some(0), "{result}");
}

#[tokio::test]
#[ignore = "needs boto3"]
async fn boto3_sends_receives_and_deletes_messages() {
    let broker = Broker::start(PROGRAM).await;
    run(&broker, "messages", "app --allow admin").await;
    run(&broker, "batches", "app --allow admin").await;
}

#[tokio::test]
#[ignore = "needs boto3"]
async fn a_fifo_queue_keeps_the_order_of_each_group_and_removes_duplicates() {
    let broker = Broker::start(PROGRAM).await;
    run(&broker, "fifo", "app --allow admin").await;
}

#[tokio::test]
#[ignore = "needs boto3"]
async fn a_message_that_fails_too_often_is_a_dead_letter_that_can_be_moved_back() {
    let broker = Broker::start(PROGRAM).await;
    run(&broker, "dead_letters", "app --allow admin").await;
    run(&broker, "moved_to_fifo", "app --allow admin").await;
}

#[tokio::test]
#[ignore = "needs boto3"]
async fn a_rejected_or_deleted_queue_leaves_nothing_for_a_new_queue_of_the_same_name() {
    let broker = Broker::start(PROGRAM).await;
    run(&broker, "refused_queue", "app --allow admin").await;
}

#[tokio::test]
#[ignore = "needs boto3"]
async fn receiving_does_not_resume_a_paused_queue_that_lost_messages() {
    let config = Some("retention_interval_ms = 20".to_owned());
    let broker = Broker::start_with(PROGRAM, Setup { config, ..Setup::default() }).await;
    call(&broker, "CreateQueue", json!({"QueueName": "mails"})).await;
    broker.run("produce mails hello").await.ok();
    broker.run("module pause mails").await.ok();
    broker.run("topic alter mails --retention-time 1ms --on-unprocessed drop --yes").await.ok();
    broker.described("mails", |status| status.counts.lost == 1).await;
    run(&broker, "paused", "app --allow admin").await;
    broker.described("mails", |status| status.state == DeploymentStatus::Paused).await;
}

#[tokio::test]
#[ignore = "needs boto3"]
async fn a_delayed_message_is_delivered_later() {
    let broker = Broker::start(PROGRAM).await;
    run(&broker, "delayed", "app --allow admin").await;
}

#[tokio::test]
#[ignore = "needs boto3"]
async fn bad_requests_get_sqs_errors() {
    let broker = Broker::start(PROGRAM).await;
    run(&broker, "bad_input", "app --allow admin").await;
    run(&broker, "denied", "sender --allow produce --topic q*").await;
}

/// Celery polls in its own way, with its own HTTP client.
#[tokio::test]
#[ignore = "needs Celery"]
async fn celery_runs_tasks_and_retries_them() {
    let python = require_python("celery, boto3, pycurl");
    let broker = Broker::start(PROGRAM).await;
    let [_, key, secret] = access(&broker, "celery --allow admin").await;
    let address = broker.connection().http.clone().unwrap();
    let address = format!("sqs://{key}:{secret}@{address}//");
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/sqs");
    let done = broker.data().path().join("done");
    let start = |args: &[&str]| {
        let mut command = Command::new(&python);
        command.args(["-m", "celery", "-A", "tasks"]).args(args).current_dir(directory);
        command.env("BROKER", &address).env("DONE", &done).env("PYTHONDONTWRITEBYTECODE", "1");
        command.kill_on_drop(true);
        command
    };
    let worker = ["worker", "--pool", "solo", "--loglevel", "info", "--without-mingle"];
    let log = std::fs::File::create(broker.data().path().join("celery.log")).unwrap();
    let mut worker = start(&worker).stdout(Stdio::null()).stderr(log).spawn().unwrap();
    for task in ["tasks.succeed", "tasks.retried"] {
        let called = CommandResult::run(&mut start(&["call", task]), b"").await;
        assert_eq!(called.code, Some(0), "{called}");
    }
    let lines = || std::fs::read_to_string(&done).unwrap_or_default();
    until("both tasks are done", async || {
        let exit = worker.try_wait().unwrap();
        let log = || std::fs::read_to_string(broker.data().path().join("celery.log"));
        assert!(exit.is_none(), "Celery exited: {}", log().unwrap());
        let all = lines();
        (all.contains("succeed 0") && all.contains("retried 1")).then_some(())
    })
    .await;
    worker.kill().await.unwrap();
    assert_eq!(lines().lines().count(), 3, "{}", lines());
}

#[tokio::test]
async fn a_queue_changes_and_deletes_only_the_topic_that_it_created() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("precious", 1).await;
    broker.produce("precious", &["p1"]).await;
    create_queue(&broker, "q").await;
    broker.run("queue create q --on precious --yes").await.ok();
    let retention = json!({"QueueUrl": "q", "Attributes": {"MessageRetentionPeriod": "60"}});
    sqs(&broker, "SetQueueAttributes", &retention).await.rejected(400, "does not apply");
    call(&broker, "DeleteQueue", json!({"QueueUrl": "q"})).await;
    assert_eq!(broker.values("precious").await, ["p1"]);
    assert!(!broker.has_topic("q").await);
    assert!(!broker.has_topic("q.dlq").await);
}

#[tokio::test]
async fn deleting_a_queue_keeps_a_later_topic_of_the_same_name() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("other", 1).await;
    create_queue(&broker, "q").await;
    broker.run("queue create q --on other --yes").await.ok();
    broker.run("topic delete q --yes").await.ok();
    broker.create_topic("q", 1).await;
    broker.produce("q", &["kept"]).await;
    broker.run("queue create q --on q --yes").await.ok();
    call(&broker, "DeleteQueue", json!({"QueueUrl": "q"})).await;
    assert_eq!(broker.values("q").await, ["kept"]);
}

#[tokio::test]
async fn deleting_a_queue_keeps_a_dead_letter_topic_that_existed_before() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create q.dlq").await.ok();
    create_queue(&broker, "q").await;
    call(&broker, "DeleteQueue", json!({"QueueUrl": "q"})).await;
    assert!(!broker.has_topic("q").await);
    assert!(broker.has_topic("q.dlq").await);
}

#[tokio::test]
async fn deleting_a_queue_keeps_a_topic_that_a_group_reads() {
    let broker = Broker::start(PROGRAM).await;
    create_queue(&broker, "q").await;
    for body in ["m1", "m2"] {
        call(&broker, "SendMessage", json!({"QueueUrl": "q", "MessageBody": body})).await;
    }
    broker.run("consume q --group g --max 1").await.ok();
    call(&broker, "DeleteQueue", json!({"QueueUrl": "q"})).await;
    assert_eq!(broker.values("q").await, ["m1", "m2"]);
    assert!(!broker.has_topic("q.dlq").await);
}

#[tokio::test]
async fn a_queue_that_is_created_again_on_its_kept_topic_is_empty() {
    let broker = Broker::start(PROGRAM).await;
    create_queue(&broker, "q").await;
    let bodies = ["m1", "m2", "m3"];
    for body in bodies {
        call(&broker, "SendMessage", json!({"QueueUrl": "q", "MessageBody": body})).await;
        assert_eq!(receive_ten(&broker, "q", 10).await.0, [body]);
        broker.run("consume q --group g --max 1").await.ok();
        call(&broker, "DeleteQueue", json!({"QueueUrl": "q"})).await;
        create_queue(&broker, "q").await;
    }
    assert_eq!(broker.values("q").await, bodies);
}

#[tokio::test]
async fn the_delayed_messages_of_a_deleted_queue_reach_only_the_other_readers() {
    let broker = Broker::start(PROGRAM).await;
    create_queue(&broker, "q").await;
    broker.run("queue create other --on q").await.ok();
    let delayed = |body: &str| json!({"QueueUrl": "q", "MessageBody": body, "DelaySeconds": 2});
    call(&broker, "SendMessage", delayed("old")).await;
    call(&broker, "DeleteQueue", json!({"QueueUrl": "q"})).await;
    create_queue(&broker, "q").await;
    // A new version of the queue still drops them.
    call(&broker, "TagQueue", json!({"QueueUrl": "q", "Tags": {"team": "a"}})).await;
    call(&broker, "SendMessage", delayed("new")).await;
    assert_eq!(receive_ten(&broker, "q", 20).await.0, ["new"]);
    assert_eq!(receive_ten(&broker, "other", 20).await.0, ["old", "new"]);
}

#[tokio::test]
async fn a_dead_letter_that_was_delayed_can_be_moved_to_a_queue_that_was_created_again() {
    let broker = Broker::start(PROGRAM).await;
    create_with_dead_letter_queue(&broker, "q", "dead").await;
    broker.run("queue create other --on q").await.ok();
    let send = json!({"QueueUrl": "q", "MessageBody": "m", "DelaySeconds": 1});
    call(&broker, "SendMessage", send).await;
    assert_eq!(receive_and_fail(&broker, "q").await["Body"], "m");
    broker.described("dead", |dead| dead.lanes[0].lag == 1).await;
    call(&broker, "DeleteQueue", json!({"QueueUrl": "q"})).await;
    create_queue(&broker, "q").await;
    call(&broker, "StartMessageMoveTask", json!({"SourceArn": "dead", "DestinationArn": "q"}))
        .await;
    assert_eq!(receive_ten(&broker, "q", 20).await.0, ["m"]);
}

#[tokio::test]
async fn a_fifo_queue_deduplicates_only_the_messages_since_its_last_purge() {
    let broker = Broker::start(PROGRAM).await;
    let create = json!({"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true"}});
    call(&broker, "CreateQueue", create).await;
    let bodies = ["m1", "m2", "m3"];
    for body in bodies {
        for body in [body, "duplicate"] {
            let send = json!({"QueueUrl": "q.fifo", "MessageBody": body,
                "MessageGroupId": "g", "MessageDeduplicationId": "id"});
            call(&broker, "SendMessage", send).await;
        }
        let received = receive_and_fail(&broker, "q.fifo").await;
        assert_eq!(received["Body"], body);
        assert_eq!(received["Attributes"]["MessageDeduplicationId"], "id");
        call(&broker, "PurgeQueue", json!({"QueueUrl": "q.fifo"})).await;
    }
    assert_eq!(broker.values("q.fifo").await, bodies);
}

#[tokio::test]
async fn each_message_has_a_sender() {
    let broker = Broker::start(PROGRAM).await;
    let shop = broker.with_token("shop", "--allow produce").await;
    for queue in ["sent", "produced"] {
        call(&broker, "CreateQueue", json!({"QueueName": queue})).await;
    }
    call(&shop, "SendMessage", json!({"QueueUrl": "sent", "MessageBody": "m"})).await;
    broker.produce("produced", &["m"]).await;
    for (queue, sender) in [("sent", "shop"), ("produced", "000000000000")] {
        assert_eq!(receive_and_fail(&broker, queue).await["Attributes"]["SenderId"], sender);
    }
}

#[tokio::test]
async fn a_fifo_queue_that_is_created_again_deduplicates_only_its_own_messages() {
    let broker = Broker::start(PROGRAM).await;
    let create = json!({"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true"}});
    let bodies = ["m1", "m2", "m3"];
    for body in bodies {
        call(&broker, "CreateQueue", create.clone()).await;
        for body in [body, "duplicate"] {
            let send = json!({"QueueUrl": "q.fifo", "MessageBody": body,
                "MessageGroupId": "g", "MessageDeduplicationId": "id"});
            call(&broker, "SendMessage", send).await;
        }
        let received = receive_and_fail(&broker, "q.fifo").await;
        assert_eq!(received["Body"], body);
        assert_eq!(received["Attributes"]["MessageDeduplicationId"], "id");
        broker.run("consume q.fifo --group g --max 1").await.ok();
        call(&broker, "DeleteQueue", json!({"QueueUrl": "q.fifo"})).await;
    }
    assert_eq!(broker.values("q.fifo").await, bodies);
}

#[tokio::test]
async fn a_queue_on_any_other_existing_topic_begins_with_its_records() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("q", 1).await;
    broker.produce("q", &["earlier"]).await;
    create_queue(&broker, "q").await;
    assert_eq!(receive_ten(&broker, "q", 10).await.0, ["earlier"]);
}

#[tokio::test]
async fn a_denied_create_queue_names_the_admin_right() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("a", "--allow admin --topic a.*").await;
    create_queue(&broker, "b.jobs").await;
    for name in ["b.jobs", "b.missing"] {
        let denied = sqs(&tenant, "CreateQueue", &json!({"QueueName": name})).await;
        denied.rejected(403, &format!("lacks the admin right on queue {name};"));
    }
}

/// Creates `source` with the dead-letter queue `dead`, which gets a message after one receive.
async fn create_with_dead_letter_queue(broker: &Broker, source: &str, dead: &str) {
    create_queue(broker, dead).await;
    let policy = json!({"deadLetterTargetArn": dead, "maxReceiveCount": 1}).to_string();
    let create = json!({"QueueName": source, "Attributes": {"RedrivePolicy": policy}});
    call(broker, "CreateQueue", create).await;
}

#[tokio::test]
async fn attributes_report_the_settings_in_effect_after_a_native_change() {
    let broker = Broker::start(PROGRAM).await;
    create_with_dead_letter_queue(&broker, "jobs", "old").await;
    create_queue(&broker, "new").await;
    let attribute = async |name: &str| {
        let request = json!({"QueueUrl": "jobs", "AttributeNames": [name]});
        let response = call(&broker, "GetQueueAttributes", request).await;
        response["Attributes"][name].as_str().map(str::to_owned)
    };
    for (flags, target) in [
        ("--dlq new", Some("new")),
        ("--dlq unread", None),
        ("--dlq old", Some("old")),
        ("--on-failure drop", None),
    ] {
        broker.run(&format!("queue create jobs --on jobs {flags} --yes")).await.ok();
        let policy = attribute("RedrivePolicy").await;
        let policy = policy.map(|text| text.parse::<Value>().unwrap());
        let arn = policy.as_ref().map(|policy| policy["deadLetterTargetArn"].as_str().unwrap());
        assert_eq!(arn.and_then(|arn| arn.rsplit(':').next()), target, "{flags}");
    }
    let retention = json!({"QueueUrl": "jobs", "Attributes": {"MessageRetentionPeriod": "60"}});
    call(&broker, "SetQueueAttributes", retention).await;
    broker.run("topic alter jobs --retention-time 1h --on-unprocessed drop --yes").await.ok();
    assert_eq!(attribute("MessageRetentionPeriod").await.as_deref(), Some("3600"));
}

#[tokio::test]
async fn a_redrive_policy_hides_no_open_dead_letters_of_a_queue() {
    let broker = Broker::start(PROGRAM).await;
    create_queue(&broker, "dead").await;
    broker.run("queue create jobs --on jobs").await.ok();
    broker.produce("jobs", &["job"]).await;
    let leased: Value = broker.json("queue receive jobs --wait 20s").await;
    let lease = leased["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue reject jobs {lease} invalid")).await.ok();
    broker.described("jobs", |queue| queue.open_dead_letters == 1).await;

    let policy = json!({"deadLetterTargetArn": "dead", "maxReceiveCount": 1}).to_string();
    let change = json!({"QueueUrl": "jobs", "Attributes": {"RedrivePolicy": policy}});
    sqs(&broker, "SetQueueAttributes", &change).await.rejected(400, "logmill dlq redrive jobs");
    broker.run("dlq purge jobs --yes").await.ok();
    call(&broker, "SetQueueAttributes", change).await;
}

/// Receives a message, and makes it visible again at once.
async fn receive_and_fail(broker: &Broker, queue: &str) -> Value {
    let receive = json!({"QueueUrl": queue, "VisibilityTimeout": 0, "WaitTimeSeconds": 20, "AttributeNames": ["All"]});
    call(broker, "ReceiveMessage", receive).await["Messages"][0].take()
}

/// Waits until the latest move task of a queue has ended, and returns it.
async fn ended_task(broker: &Connector, source: &str) -> Value {
    until("the move task ends", async || {
        let mut tasks = call(broker, "ListMessageMoveTasks", json!({"SourceArn": source})).await;
        let task = tasks["Results"][0].take();
        (task["Status"] != "RUNNING").then_some(task)
    })
    .await
}

#[tokio::test]
async fn a_message_keeps_its_id_in_a_chain_of_dead_letter_queues_and_on_its_way_back() {
    let broker = Broker::start(PROGRAM).await;
    create_with_dead_letter_queue(&broker, "c", "d").await;
    for (source, dead) in [("b", "c"), ("a", "b")] {
        create_with_dead_letter_queue(&broker, source, dead).await;
    }
    let sent = call(&broker, "SendMessage", json!({"QueueUrl": "a", "MessageBody": "m"})).await;
    for queue in ["a", "b", "c", "d"] {
        let received = receive_and_fail(&broker, queue).await;
        assert_eq!(received["MessageId"], sent["MessageId"], "{queue}");
    }
    broker.run("dlq redrive c --offset 0").await.ok();
    assert_eq!(receive_and_fail(&broker, "c").await["MessageId"], sent["MessageId"], "redriven");
}

#[tokio::test]
async fn a_move_task_does_not_count_dead_letters_that_were_already_redriven() {
    let broker = Broker::start(PROGRAM).await;
    create_with_dead_letter_queue(&broker, "jobs", "dead").await;
    for body in ["redriven", "moved"] {
        call(&broker, "SendMessage", json!({"QueueUrl": "jobs", "MessageBody": body})).await;
        assert_eq!(receive_and_fail(&broker, "jobs").await["Body"], body);
    }
    broker.described("dead", |queue| queue.lanes[0].lag == 2).await;
    broker.run("dlq redrive jobs --offset 0").await.ok();
    call(&broker, "StartMessageMoveTask", json!({"SourceArn": "dead"})).await;
    let task = ended_task(&broker, "dead").await;
    assert_eq!(task["Status"], "COMPLETED", "{task}");
    assert_eq!(task["ApproximateNumberOfMessagesMoved"], 1);
    assert_eq!(task["ApproximateNumberOfMessagesToMove"], 1);
}

#[tokio::test]
async fn a_move_task_does_not_count_superseded_dead_letters() {
    let broker = Broker::start(PROGRAM).await;
    create_with_dead_letter_queue(&broker, "jobs", "dead").await;
    dead_letter(&broker, "jobs", "twice", 1).await;
    broker.run("queue reset jobs --to earliest --yes").await.ok();
    assert_eq!(receive_and_fail(&broker, "jobs").await["Body"], "twice");
    broker.described("dead", |queue| queue.lanes[0].lag == 2).await;
    call(&broker, "StartMessageMoveTask", json!({"SourceArn": "dead"})).await;
    let task = ended_task(&broker, "dead").await;
    assert_eq!(task["Status"], "COMPLETED", "{task}");
    assert_eq!(task["ApproximateNumberOfMessagesMoved"], 1);
    assert_eq!(task["ApproximateNumberOfMessagesToMove"], 1);
    assert_eq!(receive_ten(&broker, "jobs", 10).await.0, ["twice"]);
}

/// Sends a message and fails its only receive. Returns its ID once `dead` has `lag` messages.
async fn dead_letter(broker: &Broker, queue: &str, body: &str, lag: u64) -> Value {
    let send = json!({"QueueUrl": queue, "MessageBody": body});
    let id = call(broker, "SendMessage", send).await["MessageId"].take();
    assert_eq!(receive_and_fail(broker, queue).await["Body"], body);
    broker.described("dead", |dead| dead.lanes[0].lag == lag).await;
    id
}

#[tokio::test]
async fn a_move_task_moves_what_it_can_and_leaves_only_the_rest() {
    // At a rate of 1, each message is in a receive of its own.
    for rate in [500, 1] {
        let broker = Broker::start(PROGRAM).await;
        for source in ["a", "b"] {
            create_with_dead_letter_queue(&broker, source, "dead").await;
        }
        for (lag, (queue, body)) in (1..).zip([("a", "a1"), ("b", "b1"), ("a", "a2")]) {
            dead_letter(&broker, queue, body, lag).await;
        }
        call(&broker, "DeleteQueue", json!({"QueueUrl": "a"})).await;
        let start = json!({"SourceArn": "dead", "MaxNumberOfMessagesPerSecond": rate});
        call(&broker, "StartMessageMoveTask", start).await;
        let task = ended_task(&broker, "dead").await;
        assert_eq!(task["Status"], "FAILED", "{task}");
        assert_eq!(task["ApproximateNumberOfMessagesMoved"], 1);
        let reason = task["FailureReason"].as_str().unwrap();
        for part in ["2 messages could not be moved", "does not exist", "DestinationArn"] {
            assert!(reason.contains(part), "{reason}");
        }
        assert_eq!(receive_ten(&broker, "b", 10).await.0, ["b1"]);
        assert_eq!(receive_ten(&broker, "dead", 10).await.0, ["a1", "a2"]);
    }
}

#[tokio::test]
async fn a_dead_letter_of_a_deleted_queue_keeps_its_id_and_needs_a_destination() {
    let broker = Broker::start(PROGRAM).await;
    create_with_dead_letter_queue(&broker, "a", "dead").await;
    let id = dead_letter(&broker, "a", "old", 1).await;
    call(&broker, "DeleteQueue", json!({"QueueUrl": "a"})).await;
    assert_eq!(receive_and_fail(&broker, "dead").await["MessageId"], id, "deleted");
    create_with_dead_letter_queue(&broker, "a", "dead").await;
    assert_eq!(receive_and_fail(&broker, "dead").await["MessageId"], id, "recreated");

    call(&broker, "SendMessage", json!({"QueueUrl": "a", "MessageBody": "new"})).await;
    assert_eq!(receive_ten(&broker, "a", 10).await.0, ["new"]);
    call(&broker, "StartMessageMoveTask", json!({"SourceArn": "dead"})).await;
    let task = ended_task(&broker, "dead").await;
    assert!(task["FailureReason"].as_str().unwrap().contains("topic a, was deleted"), "{task}");
    call(&broker, "StartMessageMoveTask", json!({"SourceArn": "dead", "DestinationArn": "a"}))
        .await;
    assert_eq!(ended_task(&broker, "dead").await["Status"], "COMPLETED");
    assert_eq!(receive_ten(&broker, "a", 10).await.0, ["old"]);
}

#[tokio::test]
async fn a_recreated_dead_letter_queue_has_the_dead_letters_since_its_last_deletion() {
    let broker = Broker::start(PROGRAM).await;
    create_with_dead_letter_queue(&broker, "q", "dead").await;
    dead_letter(&broker, "q", "before", 1).await;
    for body in ["first", "second"] {
        call(&broker, "DeleteQueue", json!({"QueueUrl": "dead"})).await;
        call(&broker, "SendMessage", json!({"QueueUrl": "q", "MessageBody": body})).await;
        assert_eq!(receive_and_fail(&broker, "q").await["Body"], body);
        create_queue(&broker, "dead").await;
        assert_eq!(receive_ten(&broker, "dead", 10).await.0, [body]);
    }
}

#[tokio::test]
async fn the_time_of_the_first_receive_precedes_the_expiry_of_its_lease() {
    let broker = Broker::start(PROGRAM).await;
    create_queue(&broker, "q").await;
    call(&broker, "SendMessage", json!({"QueueUrl": "q", "MessageBody": "m"})).await;
    let receive = async || {
        let request = json!({"QueueUrl": "q", "VisibilityTimeout": 3, "WaitTimeSeconds": 20,
            "AttributeNames": ["All"]});
        let received = call(&broker, "ReceiveMessage", request).await;
        let time = &received["Messages"][0]["Attributes"]["ApproximateFirstReceiveTimestamp"];
        time.as_str().unwrap().parse::<u64>().unwrap()
    };
    let first = receive().await;
    let second = receive().await;
    assert!(second < first + 2500, "{first}, {second}");
}

#[tokio::test]
async fn a_move_task_does_not_name_a_foreign_destination() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("a", "--allow admin --topic a.*").await;
    for name in ["a.dead", "b.jobs"] {
        create_queue(&broker, name).await;
    }
    let start = json!({"SourceArn": "a.dead", "DestinationArn": "b.jobs"});
    call(&broker, "StartMessageMoveTask", start).await;
    assert_eq!(ended_task(&broker, "a.dead").await["DestinationArn"], "b.jobs");
    let task = ended_task(&tenant, "a.dead").await;
    assert_eq!(task["Status"], "COMPLETED");
    assert!(!task.to_string().contains("b.jobs"), "{task}");
}

#[tokio::test]
async fn a_denied_change_does_not_name_a_foreign_dead_letter_queue() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("a", "--allow admin --topic a.*").await;
    create_with_dead_letter_queue(&broker, "a.jobs", "b.jobs").await;
    let tag = json!({"QueueUrl": "a.jobs", "Tags": {"team": "a"}});
    let denied = sqs(&tenant, "TagQueue", &tag).await;
    denied.rejected(403, "the current dead-letter topic");
    assert!(!denied.body.contains("b.jobs"), "{denied:?}");
}

/// Receives up to ten messages, and returns their bodies and the batch entries that address them.
async fn receive_ten(broker: &Broker, queue: &str, wait: u32) -> (Vec<Value>, Vec<Value>) {
    let receive = json!({"QueueUrl": queue, "MaxNumberOfMessages": 10, "WaitTimeSeconds": wait});
    let received = call(broker, "ReceiveMessage", receive).await;
    let messages = received["Messages"].as_array().into_iter().flatten().enumerate();
    messages
        .map(|(id, message)| {
            let handle = &message["ReceiptHandle"];
            let entry =
                json!({"Id": id.to_string(), "ReceiptHandle": handle, "VisibilityTimeout": 0});
            (message["Body"].clone(), entry)
        })
        .unzip()
}

#[tokio::test]
async fn a_fifo_receive_returns_ten_messages_of_a_group_and_blocks_it() {
    let broker = Broker::start(PROGRAM).await;
    let create = json!({"QueueName": "q.fifo",
        "Attributes": {"FifoQueue": "True", "ContentBasedDeduplication": "True"}});
    for _ in 0..2 {
        call(&broker, "CreateQueue", create.clone()).await;
    }
    let bodies: Vec<Value> = (0..11).map(|number| number.to_string().into()).collect();
    for body in &bodies {
        let send = json!({"QueueUrl": "q.fifo", "MessageBody": body, "MessageGroupId": "g"});
        call(&broker, "SendMessage", send).await;
    }
    for operation in ["ChangeMessageVisibilityBatch", "DeleteMessageBatch"] {
        let (received, entries) = receive_ten(&broker, "q.fifo", 10).await;
        assert_eq!(received, bodies[..10]);
        assert!(receive_ten(&broker, "q.fifo", 0).await.0.is_empty());
        let settled =
            call(&broker, operation, json!({"QueueUrl": "q.fifo", "Entries": entries})).await;
        assert_eq!(settled["Successful"].as_array().unwrap().len(), 10, "{settled}");
    }
    assert_eq!(receive_ten(&broker, "q.fifo", 10).await.0, bodies[10..]);
}

#[tokio::test]
async fn a_visibility_change_in_a_fifo_queue_affects_only_its_message() {
    let broker = Broker::start(PROGRAM).await;
    let create = json!({"QueueName": "q.fifo", "Attributes":
        {"FifoQueue": "true", "ContentBasedDeduplication": "true", "VisibilityTimeout": "600"}});
    call(&broker, "CreateQueue", create).await;
    for body in ["a", "b"] {
        let send = json!({"QueueUrl": "q.fifo", "MessageBody": body, "MessageGroupId": "g"});
        call(&broker, "SendMessage", send).await;
    }
    let (_, entries) = receive_ten(&broker, "q.fifo", 10).await;
    for (entry, body) in entries.iter().zip(["a", "b"]) {
        let change = json!({"QueueUrl": "q.fifo", "Entries": [entry]});
        call(&broker, "ChangeMessageVisibilityBatch", change).await;
        let (received, again) = receive_ten(&broker, "q.fifo", 10).await;
        assert_eq!(received, [body]);
        call(&broker, "DeleteMessageBatch", json!({"QueueUrl": "q.fifo", "Entries": again})).await;
    }
}

#[tokio::test]
async fn a_fifo_queue_with_a_delay_keeps_order_and_deduplicates() {
    let broker = Broker::start(PROGRAM).await;
    let create = json!({"QueueName": "q.fifo", "Attributes":
        {"FifoQueue": "true", "ContentBasedDeduplication": "true", "DelaySeconds": "900"}});
    call(&broker, "CreateQueue", create).await;
    for body in ["a", "b", "a"] {
        let send = json!({"QueueUrl": "q.fifo", "MessageBody": body, "MessageGroupId": "g"});
        assert!(call(&broker, "SendMessage", send).await["SequenceNumber"].is_string());
    }
    assert!(receive_ten(&broker, "q.fifo", 0).await.0.is_empty());
    let get = json!({"QueueUrl": "q.fifo", "AttributeNames": ["All"]});
    let attributes = call(&broker, "GetQueueAttributes", get).await["Attributes"].take();
    assert_eq!(attributes["ApproximateNumberOfMessagesDelayed"], "2");
    assert_eq!(attributes["ApproximateNumberOfMessages"], "0");
    // As in SQS, the delay of a FIFO queue also changes for the messages that it already has.
    let set = json!({"QueueUrl": "q.fifo", "Attributes": {"DelaySeconds": "1"}});
    call(&broker, "SetQueueAttributes", set).await;
    for expected in ["a", "b"] {
        let receive = json!({"QueueUrl": "q.fifo", "WaitTimeSeconds": 10});
        let message = call(&broker, "ReceiveMessage", receive).await["Messages"][0].take();
        assert_eq!(message["Body"], expected);
        let delete = json!({"QueueUrl": "q.fifo", "ReceiptHandle": message["ReceiptHandle"]});
        call(&broker, "DeleteMessage", delete).await;
    }
    assert_eq!(broker.describe("q.fifo").await.lag(), 0);
}

async fn create_queue(broker: &Broker, name: &str) {
    call(broker, "CreateQueue", json!({"QueueName": name})).await;
}

#[tokio::test]
async fn tagging_a_queue_reverts_no_concurrent_change() {
    let broker = Broker::start(PROGRAM).await;
    create_queue(&broker, "q").await;
    let admin = broker.admin().await;
    for round in 1..=30_u64 {
        let lease_ms = (200 + round) * 1000;
        let change = DeployRequest::queue("q".parse().unwrap(), Some(lease_ms), Default::default());
        let tag = json!({"QueueUrl": "q", "Tags": {"round": round.to_string()}});
        let (changed, _) =
            tokio::join!(Box::pin(admin.deploy(change)), Box::pin(call(&broker, "TagQueue", tag)));
        changed.unwrap();
        let settings = admin.deployment("q".parse().unwrap()).await.unwrap().settings;
        assert_eq!(settings.queue().unwrap().lease_ms, lease_ms);
        assert_eq!(settings.annotations["sqs.tag.round"], round.to_string());
    }
}

#[tokio::test]
async fn a_message_that_is_released_again_and_again_starves_no_other() {
    let broker = Broker::start(PROGRAM).await;
    let fifo = json!({"FifoQueue": "true", "ContentBasedDeduplication": "true"});
    for (name, attributes) in [("q.fifo", fifo), ("q", json!({}))] {
        let create = json!({"QueueName": name, "Attributes": attributes});
        let url = &call(&broker, "CreateQueue", create).await["QueueUrl"];
        for body in ["a", "b"] {
            let group = (name == "q.fifo").then_some(body);
            let message = json!({"QueueUrl": url, "MessageBody": body, "MessageGroupId": group});
            call(&broker, "SendMessage", message).await;
        }
        for expected in ["a", "b", "a", "b"] {
            let received = call(&broker, "ReceiveMessage", json!({"QueueUrl": url})).await;
            assert_eq!(received["Messages"][0]["Body"], expected, "{name}");
            let handle = &received["Messages"][0]["ReceiptHandle"];
            let release = json!({"QueueUrl": url, "ReceiptHandle": handle, "VisibilityTimeout": 0});
            call(&broker, "ChangeMessageVisibility", release).await;
        }
    }
}

#[tokio::test]
async fn responses_omit_empty_lists() {
    let broker = Broker::start(PROGRAM).await;
    assert_eq!(call(&broker, "ListQueues", json!({})).await, json!({}));
    let queue = call(&broker, "CreateQueue", json!({"QueueName": "q"})).await;
    for operation in ["ListQueueTags", "ListDeadLetterSourceQueues", "ReceiveMessage"] {
        assert_eq!(call(&broker, operation, queue.clone()).await, json!({}), "{operation}");
    }
    let batch =
        json!({"QueueUrl": queue["QueueUrl"], "Entries": [{"Id": "1", "MessageBody": "a"}]});
    assert_eq!(call(&broker, "SendMessageBatch", batch).await.get("Failed"), None);
}

#[tokio::test]
async fn a_message_keeps_the_trace_header_of_its_request() {
    let broker = Broker::start(PROGRAM).await;
    let url = &call(&broker, "CreateQueue", json!({"QueueName": "q"})).await["QueueUrl"];
    let token = format!("Bearer {}", broker.token());
    let headers = [
        ("authorization", token.as_str()),
        ("content-type", "application/x-amz-json-1.0"),
        ("x-amz-target", "AmazonSQS.SendMessage"),
        ("x-amzn-trace-id", "Root=1-2-3"),
    ];
    let message = json!({"QueueUrl": url, "MessageBody": "a"}).to_string();
    assert_eq!(http(&broker, "POST /sqs", &headers, message.as_bytes()).await.status, 200);
    let receive = json!({"QueueUrl": url, "AttributeNames": ["All"]});
    let received = call(&broker, "ReceiveMessage", receive).await;
    assert_eq!(received["Messages"][0]["Attributes"]["AWSTraceHeader"], "Root=1-2-3");
}
