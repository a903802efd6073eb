//! Writes what AMQP and SNS store, and the settings of topics, bindings and queues that they are built on.
//!
//! This is a log of its own, because a restart changes its content: it ends leases and temporary queues.

use std::path::Path;
use std::sync::Arc;

use logmill_engine::clock;
use logmill_model::FanOutSubscriber;
use logmill_tests::amqp::{Connection, basic, consumer, durable, passive, queue, route};
use logmill_tests::golden::Store;
use logmill_tests::golden::gateways::{
    DELAY_MS, Manifest, TOPIC_ARN, WORK, declare, endpoint, name, publish, send_to_group, sns, sqs,
    typed_properties,
};
use logmill_tests::{Broker, DataDir, Program, Received, Receiver, Reply, until};
use logmill_wire::{GroupPoll, ops};
use serde_json::{Value, json};

use crate::storage::copy_kept;

const FILTER_POLICY: (&str, &str) = ("FilterPolicy", r#"{"n":[7]}"#);

pub(crate) async fn write(program: Program, store: Store, version: &Path) {
    let log = DataDir::new();
    let broker = Broker::start_with(program, store.new_setup(&log).with_amqp()).await;
    add_routing(&broker).await;
    add_uncommitted_group(&broker).await;
    let mut client = Connection::open(&broker).await;
    add_deleted_queues(&broker, &mut client).await;
    add_queue_subscriptions(&broker, store).await;
    let token: Value = broker.json("token create watcher --allow monitor").await;

    let started = clock::now();
    add_fifo_queue(&broker).await;
    let envelope = add_pending_notification(&broker, store).await;
    add_messages(&mut client).await;
    add_temporary_queues(&mut client).await;
    // The connection is still open, so its lease and its queues stay in the log.
    assert!(broker.terminate().await.0.success());
    let time = clock::now();
    assert!(time < started.plus_ms(DELAY_MS.into()), "the TTL or the retry may have become due");

    let to = version.join(name(store));
    copy_kept(log.path(), &to);
    let monitor_token = token["token"].as_str().unwrap().to_owned();
    let manifest = Manifest { time, monitor_token, envelope };
    let manifest = serde_json::to_string_pretty(&manifest).unwrap() + "\n";
    std::fs::write(to.with_extension("json"), manifest).unwrap();
}

/// A route-only topic with a label, its bindings, and a record for a queue that drops failed ones.
async fn add_routing(broker: &Broker) {
    for line in [
        "topic create fan --route-only --label team=billing",
        "topic create exact --remove-processed",
        "queue create taker --on exact --on-failure drop --max-attempts unlimited",
        "binding create exact --on fan --out exact --key a.* --set-header via=fan --unrouted keep",
        r#"binding create large --on fan --out large --filter-policy {"n":[2]} --filter-policy-scope MessageBody --unrouted keep"#,
        r#"produce fan {"n":2} --key a.*"#,
    ] {
        broker.run(line).await.ok();
    }
}

/// A group that has never committed, on a topic that removes processed records.
async fn add_uncommitted_group(broker: &Broker) {
    broker.run("topic create held --remove-processed").await.ok();
    let poll = GroupPoll {
        group: "uncommitted".parse().unwrap(),
        member: "m".to_owned(),
        client: "c".to_owned(),
        topics: vec!["held".parse().unwrap()],
        owned: Vec::new(),
        wait_ms: 0,
    };
    broker.admin().await.call(ops::GroupPoll(poll)).await.unwrap();
}

/// Two topics with a message of a deleted queue. An operator has created `shared`, and has set the
/// retention of `tuned`, which a consumer group keeps.
async fn add_deleted_queues(broker: &Broker, client: &mut Connection) {
    broker.create_topic("shared", 1).await;
    client.call(durable("shared", &[])).await;
    client.publish("", "shared", "old").await;
    client.call(queue::Delete { queue: "shared".into(), ..Default::default() }).await;

    sqs(broker, "CreateQueue", json!({"QueueName": "tuned"})).await;
    sqs(broker, "SendMessage", json!({"QueueUrl": "tuned", "MessageBody": "old"})).await;
    broker.run("topic alter tuned --retention-time 30d").await.ok();
    broker.run("consume tuned --group keepers").await.ok();
    sqs(broker, "DeleteQueue", json!({"QueueUrl": "tuned"})).await;
}

/// An SNS topic with a raw subscription, an enveloped one, and one that the policy of its queue denies.
async fn add_queue_subscriptions(broker: &Broker, store: Store) {
    if store == Store::Bucket {
        // The policy then applies in another shard than that of the queue.
        broker.run("topic create guarded --shard-offset 1").await.ok();
    }
    let statement = json!({
        "Effect": "Allow",
        "Principal": {"Service": "sns.amazonaws.com"},
        "Action": "sqs:SendMessage",
        "Condition": {"ArnEquals": {"aws:SourceArn": format!("{TOPIC_ARN}-other")}},
    });
    let attributes = json!({"Policy": json!({"Statement": [statement]}).to_string()});
    sqs(broker, "CreateQueue", json!({"QueueName": "guarded", "Attributes": attributes})).await;
    for queue in ["raw", "enveloped", "denied"] {
        sqs(broker, "CreateQueue", json!({"QueueName": queue})).await;
    }

    sns(broker, "CreateTopic", &[("Name", "orders")]).await;
    let arn = |queue: &str| format!("arn:aws:sqs:us-east-1:000000000000:{queue}");
    subscribe(broker, "sqs", &arn("raw"), &[("RawMessageDelivery", "true"), FILTER_POLICY]).await;
    subscribe(broker, "sqs", &arn("enveloped"), &[]).await;
    let redrive = json!({"deadLetterTargetArn": arn("denied")}).to_string();
    subscribe(broker, "sqs", &arn("guarded"), &[("RedrivePolicy", redrive.as_str())]).await;
}

/// Returns the ARN of the subscription.
async fn subscribe(
    broker: &Broker,
    protocol: &str,
    target: &str,
    attributes: &[(&str, &str)],
) -> String {
    let names = [
        ["Attributes.entry.1.key", "Attributes.entry.1.value"],
        ["Attributes.entry.2.key", "Attributes.entry.2.value"],
        ["Attributes.entry.3.key", "Attributes.entry.3.value"],
    ];
    let mut parameters = vec![
        ("TopicArn", TOPIC_ARN),
        ("Protocol", protocol),
        ("Endpoint", target),
        ("ReturnSubscriptionArn", "true"),
    ];
    for (index, &(key, value)) in attributes.iter().enumerate() {
        parameters.extend(names[index].into_iter().zip([key, value]));
    }
    sns(broker, "Subscribe", &parameters).await.element("SubscriptionArn").to_owned()
}

/// A deduplication ID whose scope is its message group.
async fn add_fifo_queue(broker: &Broker) {
    let attributes = json!({"FifoQueue": "true", "DeduplicationScope": "messageGroup"});
    sqs(broker, "CreateQueue", json!({"QueueName": "groups.fifo", "Attributes": attributes})).await;
    send_to_group(broker, "a", "first").await;
}

/// A confirmed HTTP subscription with a password, and a message that awaits its retry there and is in
/// the subscribed queues. Returns its envelope.
async fn add_pending_notification(broker: &Broker, store: Store) -> Value {
    let reply = Arc::new(|request: &Received, _| {
        let is_message = request.headers["x-amz-sns-message-type"] == "Notification";
        Reply::status(if is_message { 500 } else { 200 })
    });
    let receiver = Receiver::start_at(endpoint(store), Arc::default(), reply).await;
    let seconds = DELAY_MS / 1000;
    let retry = json!({"numRetries": 1, "minDelayTarget": seconds, "maxDelayTarget": seconds});
    let policy = json!({"healthyRetryPolicy": retry}).to_string();
    let url = format!("http://u:pw@{}/", receiver.address);
    let attributes =
        [FILTER_POLICY, ("DeliveryPolicy", policy.as_str()), ("AllowPrivateEndpoint", "true")];
    let arn = subscribe(broker, "http", &url, &attributes).await;
    let confirmation: Value = serde_json::from_str(&receiver.received(1).await[0].body).unwrap();
    let token = confirmation["Token"].as_str().unwrap();
    sns(broker, "ConfirmSubscription", &[("TopicArn", TOPIC_ARN), ("Token", token)]).await;

    publish(broker, "before", "7").await;
    let subscriber = FanOutSubscriber::parse(&format!("sns http envelope {arn}")).unwrap();
    let webhook = subscriber.webhook();
    broker.described(webhook.as_str(), |found| found.counts.retried == 1).await;
    let envelope = serde_json::from_str(&receiver.received(2).await[1].body).unwrap();
    assert_eq!(broker.values("denied").await, ["before"]);
    envelope
}

/// A dead letter that awaits its TTL, an unacknowledged message, and one with typed properties.
async fn add_messages(client: &mut Connection) {
    declare(client).await;
    client.publish("", "ranked", "low").await;
    client.publish_with(route("", "ranked"), typed_properties(), "high").await;
    client.publish("shop", "a.*", "rejected").await;
    let delivery_tag = client.get(WORK).await.tag;
    client.send(basic::Reject { delivery_tag, requeue: false });
    until("the dead letter arrives", async || {
        (client.call(passive("wait")).await.message_count == 1).then_some(())
    })
    .await;
    client.publish("shop", "a.*", "unacked").await;
    client.publish_with(route("shop", "a.*"), typed_properties(), "typed").await;
    assert_eq!(client.get(WORK).await.text(), "unacked");
}

/// An exclusive queue, and an auto-delete queue with and without a consumer.
async fn add_temporary_queues(client: &mut Connection) {
    let transient = |name: &str| queue::Declare { queue: name.into(), ..Default::default() };
    client.call(queue::Declare { exclusive: true, ..transient("exclusive") }).await;
    client.call(queue::Declare { auto_delete: true, ..transient("consumed") }).await;
    client.call(consumer("consumed")).await;
    client.call(queue::Declare { auto_delete: true, ..transient("unused") }).await;
}
