//! AMQP together with the other protocols and with operations.

use logmill_client::DeployRequest;
use logmill_model::{DeploymentPatch, RecordConditions, World, partition_of_key};
use logmill_tests::amqp::{
    AMQPValue, Connection, Login, basic, binding, durable, exchange, persistent, queue, route,
    string, table, typed_exchange,
};
use logmill_tests::{
    Broker, Cluster, DataDir, ObjectStore, Setup, form, guest, http_at, kafka, metric, read_all,
    sqs, text, until,
};
use serde_json::{Value, json};

use super::{deleted, enqueue, ready, start};
use crate::PROGRAM;

#[tokio::test]
async fn a_queue_is_the_same_in_every_protocol() {
    let (broker, mut client) = start().await;
    client.call(durable("jobs", &[])).await;
    client.call(binding("jobs", "amq.topic", "#")).await;
    let properties = persistent().with_headers(table(&[("color", string("crimson"))]));
    client.publish_with(route("amq.topic", "order.new"), properties, "from AMQP").await;

    let stored = read_all(&broker.client().await, "jobs").await;
    let record = &stored[0].record;
    assert_eq!((record.key.as_deref(), text(record)), (Some(&b"order.new"[..]), "from AMQP"));
    let mut kafka = kafka::Connection::authenticated(&broker, "").await;
    let fetched = String::from_utf8_lossy(&kafka.fetch("jobs").await).into_owned();
    // A header is its name, twice the length of its value, and that value.
    for expected in ["order.new", "from AMQP", "color\x0ecrimson"] {
        assert!(fetched.contains(expected), "{expected:?}: {fetched:?}");
    }
    let call =
        async |operation, body| sqs(&broker, operation, &body).await.json::<Value>(200).remove(0);
    let received = call("ReceiveMessage", json!({"QueueUrl": "jobs", "WaitTimeSeconds": 20})).await;
    let message = &received["Messages"][0];
    assert_eq!(message["Body"], "from AMQP");
    call("DeleteMessage", json!({"QueueUrl": "jobs", "ReceiptHandle": message["ReceiptHandle"]}))
        .await;

    broker.run("produce jobs native --key k").await.ok();
    assert_eq!(kafka.produce("jobs", &kafka::record("Kafka", &[("ttl", Some("0"))])).await, 0);
    call("SendMessage", json!({"QueueUrl": "jobs", "MessageBody": "SQS"})).await;
    let messages = [client.get("jobs").await, client.get("jobs").await, client.get("jobs").await];
    assert_eq!(messages.each_ref().map(|message| message.text()), ["native", "Kafka", "SQS"]);
    assert_eq!(messages[0].routing_key, "k");
    assert_eq!(messages[1].header("ttl"), Some(&string("0")));
}

#[tokio::test]
async fn deliveries_from_a_native_queue_are_traced_and_counted() {
    let (broker, mut client) = start().await;
    broker.run("queue create q --on q --backoff fixed:1ms").await.ok();
    enqueue(&mut client, "q", &["m"]).await;
    let delivery_tag = client.get("q").await.tag;
    client.send(basic::Reject { delivery_tag, requeue: true });
    let message = client.get("q").await;
    client.ack(&message);
    client.close().await;
    assert_eq!(broker.settled("q").await.counts.done, 1);

    let trace: Vec<Value> = broker.run("trace q 0 0 -o json").await.ok().json();
    let last = trace.last().unwrap();
    assert_eq!((&last["attempt"], &last["verdict"]), (&json!(2), &json!("done")), "{trace:?}");
    for (name, count) in [("received_records", 1), ("sent_records", 2)] {
        let series = format!("logmill_{name}_total{{protocol=\"amqp\"}}");
        until(&series, async || (metric(&broker, &series).await == count).then_some(())).await;
    }
}

#[tokio::test]
async fn a_backup_has_exchanges_bindings_and_unacknowledged_messages() {
    let (broker, mut client) = start().await;
    client.call(typed_exchange("x", "topic")).await;
    client.call(durable("orders:new", &[])).await;
    client.call(binding("orders:new", "x", "a.*")).await;
    client.call(queue::Declare { exclusive: true, ..durable("own", &[]) }).await;
    let properties = persistent().with_message_id("id".into());
    for body in ["acknowledged", "held", "ready"] {
        client.publish_with(route("x", "a.1"), properties.clone(), body).await;
    }
    let first = client.get("orders:new").await;
    client.ack(&first);
    client.replace_channel().await;
    client.get("orders:new").await;
    let to = broker.back_up().await;

    let restored = Broker::start_with(PROGRAM, Setup::on(&to).with_amqp()).await;
    let mut client = Connection::open(&restored).await;
    deleted(&mut client, "own").await;
    client.rejected(typed_exchange("x", "direct")).await.assert_channel(406, "");
    client.call(durable("orders:new", &[])).await;
    client.publish_with(route("x", "a.1"), properties.clone(), "later").await;
    for expected in [("held", true), ("ready", false), ("later", false)] {
        let message = client.get("orders:new").await;
        assert_eq!((message.text(), message.redelivered), expected);
        assert_eq!((&*message.exchange, &message.properties), ("x", &properties));
    }
}

#[tokio::test]
async fn declaring_a_topic_as_an_exchange_keeps_it_connected() {
    let (broker, mut client) = start().await;
    broker.run("topic create orders").await.ok();
    client.call(durable("shipping", &[])).await;
    client.call(binding("shipping", "orders", "eu.*")).await;

    client.call(typed_exchange("orders", "topic")).await;
    client
        .rejected(typed_exchange("orders", "fanout"))
        .await
        .assert_channel(406, "a Logmill topic");
    let delete = exchange::Delete { exchange: "orders".into(), ..Default::default() };
    client.rejected(delete).await.assert_channel(406, "logmill topic delete");
    client.rejected(durable("orders", &[])).await.assert_channel(406, "has bindings");
    let token = broker.with_token("old", "--grant deploy:topic:exchange..*").await;
    let mut old = Login::from_connector(&token, "old").connect().await.unwrap();
    old.rejected(typed_exchange("orders", "topic")).await.assert_channel(406, "has no right");
    client.publish("orders", "eu.de", "published").await;
    assert_eq!(client.get("shipping").await.text(), "published");
    assert_eq!(read_all(&broker.client().await, "orders").await.len(), 1);

    client.call(durable("work", &[("x-dead-letter-exchange", string("orders"))])).await;
    client.call(binding("work", "amq.topic", "#")).await;
    client.publish("amq.topic", "eu.fr", "rejected").await;
    let delivery_tag = client.get("work").await.tag;
    client.send(basic::Reject { delivery_tag, requeue: false });
    assert_eq!(client.get("shipping").await.text(), "rejected");
}

#[tokio::test]
async fn a_queue_does_not_take_over_a_topic_that_was_declared_as_an_exchange() {
    let (broker, mut client) = start().await;
    broker.run("topic create events").await.ok();
    client.call(typed_exchange("events", "topic")).await;
    client.rejected(durable("events", &[])).await.assert_channel(406, "was declared");
    client.call(durable("q", &[])).await;
    client.call(binding("q", "events", "#")).await;
}

#[tokio::test]
async fn messages_for_different_addresses_and_partitions_keep_their_order_in_a_queue() {
    let (broker, mut client) = start().await;
    broker.run("topic create orders --partitions 4").await.ok();
    client.call(durable("q", &[])).await;
    for (exchange, key) in [("orders", "#"), ("amq.fanout", ""), ("amq.direct", "k")] {
        client.call(binding("q", exchange, key)).await;
    }
    let names = [("", "q"), ("", "orders")].repeat(2);
    let exchanges = [("amq.fanout", ""), ("", "q"), ("amq.direct", "k")].repeat(2);
    let keys = ["a", "b", "c", "d", "e", "f", ""].map(|key| ("orders", key)).repeat(2);
    let mut sent = Vec::new();
    for addresses in [names, exchanges, keys] {
        // The client sends them in one write, so that the broker batches them.
        for (exchange, key) in addresses {
            let body = sent.len().to_string();
            client.writer.publish(
                client.channel,
                route(exchange, key),
                persistent(),
                body.as_bytes(),
            );
            sent.push(body);
        }
        while client.next::<basic::Ack>().await.unwrap().delivery_tag < sent.len() as u64 {}
        assert_eq!(broker.values("q").await, sent);
    }
}

#[tokio::test]
async fn a_topic_remains_an_alternate_and_dead_letter_exchange_when_it_gets_a_queue() {
    let (broker, mut client) = start().await;
    broker.run("topic create rest --partitions 1").await.ok();
    let arguments = table(&[("alternate-exchange", string("rest"))]);
    client.call(exchange::Declare { arguments, ..typed_exchange("x", "direct") }).await;
    let arguments =
        [("x-dead-letter-exchange", string("rest")), ("x-message-ttl", AMQPValue::LongInt(1))];
    client.call(durable("q", &arguments)).await;
    broker.run("queue create rest --on rest").await.ok();
    // A token without a right on the topic cannot divert its messages.
    let tenant = broker.with_token("tenant", "--allow admin --topic exchange..*").await;
    let denied = tenant.run("topic create exchange..rest").await;
    assert!(denied.stderr.contains("now acts as this exchange"), "{denied}");
    let mut tenant = Login::from_connector(&tenant, "tenant").connect().await.unwrap();
    assert_eq!(tenant.try_call(typed_exchange("rest", "fanout")).await.unwrap_err().code, 403);
    tenant.open_channel().await.unwrap();
    let arguments = table(&[("alternate-exchange", string("other"))]);
    let declare = exchange::Declare { arguments, ..typed_exchange("rest", "fanout") };
    tenant.try_call(declare).await.unwrap_err().assert_channel(403, "now acts as this exchange");
    client.publish("x", "k", "unroutable").await;
    client.publish("", "q", "expired").await;
    until("both arrive", async || (broker.values("rest").await.len() == 2).then_some(())).await;
}

#[tokio::test]
async fn router_outputs_and_copies_keep_the_order_of_their_messages_in_a_queue() {
    let (broker, mut client) = start().await;
    broker.run("topic create orders --partitions 4").await.ok();
    broker.run("topic create via --route-only").await.ok();
    for queue in ["q", "next"] {
        client.call(durable(queue, &[])).await;
    }
    for (on, to) in [("orders", "q"), ("via", "q"), ("q", "next")] {
        broker.run(&format!("binding create {on}-{to} --on {on} --out {to}")).await.ok();
    }
    let component = guest("simulated-router").await;
    for (name, to) in [("a", "q"), ("b", "q"), ("c", "via")] {
        let flags = format!("--on orders --out {to} --config tag={name}");
        broker.deploy(name, World::Router, &component, &flags).await;
    }
    let mut expected = Vec::new();
    // The client sends them in one write, so that the broker batches them.
    for key in ["a", "b", "c", "d", "e", "f"] {
        client.writer.publish(client.channel, route("orders", key), persistent(), key.as_bytes());
        expected.extend(["", "c:", "a:", "b:"].map(|tag| format!("{tag}{key}")));
    }
    while client.next::<basic::Ack>().await.unwrap().delivery_tag < 6 {}
    for queue in ["q", "next"] {
        assert_eq!(broker.values(queue).await, expected, "{queue}");
    }
}

/// A routing key for one of a topic's partitions.
fn key_of_partition(partition: u32, partitions: u32) -> String {
    let mut keys = (0..64).map(|number| format!("k.{number}"));
    keys.find(|key| partition_of_key(key.as_bytes(), partitions) == partition).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_keep_their_order_through_the_partitions_of_other_shards() {
    let cluster = Cluster::with_amqp(PROGRAM, ObjectStore::directory(), 0).await;
    let cluster = Box::pin(cluster.add_spreading(2, 2)).await;
    let broker = &cluster.brokers[&cluster.owner().await];
    let [even, odd] = [0, 1].map(|partition| key_of_partition(partition, 2));
    for (topic, flags) in
        [("spread", "--partitions 2"), ("remote", "--partitions 2 --shard-offset 1 --no-spread")]
    {
        let queue = format!("{topic}-q");
        let mut client = Connection::open(broker).await;
        client.call(durable(&queue, &[])).await;
        client.call(durable("other", &[])).await;
        broker.run(&format!("topic create {topic} {flags}")).await.ok();
        let flags = format!("--on {topic} --out {queue} --pattern k.* --unrouted refuse");
        broker.run(&format!("binding create {topic}-b {flags}")).await.ok();
        // Each round is a commit for shard 1, one for both partitions, and one that is rejected and bisected.
        let commits: [&[&str]; 3] =
            [&[&odd], &[&odd, &even, &odd], &[&odd, "rejected", &even, &odd]];
        let mut expected = Vec::new();
        let mut tag = 0_u64;
        for keys in commits.repeat(3) {
            for &key in keys {
                tag += 1;
                let body = tag.to_string();
                let channel = client.channel;
                client.writer.publish(channel, route(topic, key), persistent(), body.as_bytes());
                expected.extend((key != "rejected").then_some(body));
            }
            // A message for another address ends the commit.
            client.writer.publish(client.channel, route("", "other"), persistent(), b"");
            tag += 1;
        }
        while client.next::<basic::Ack>().await.unwrap().delivery_tag < tag {}
        ready(&mut client, &queue, u32::try_from(expected.len()).unwrap()).await;
        assert_eq!(client.drain(&queue).await, expected, "{topic}");
    }
    Box::pin(check_alternates_in_another_shard(broker)).await;
    Box::pin(check_alternate_of_a_project(broker)).await;
    Box::pin(check_predeclared_exchanges_of_modules(broker)).await;
    Box::pin(check_auto_delete_of_a_remote_output(broker)).await;
}

/// A project creates a topic that a client has already named as an alternate exchange.
async fn check_alternate_of_a_project(broker: &Broker) {
    let mut client = Connection::open(broker).await;

    let arguments = table(&[("alternate-exchange", string("late"))]);
    client.call(exchange::Declare { arguments, ..typed_exchange("to-late", "direct") }).await;
    let project = tempfile::tempdir().unwrap();
    let text = "project = 'p'
        topic = [{ name = 'early' }]
        binding = [{ name = 'both', on = ['early', 'late'], out = ['rest'] }]";
    std::fs::write(project.path().join("logmill.toml"), text).unwrap();
    broker.logmill(&["apply", project.path().to_str().unwrap()]).await.ok();
    client.publish("to-late", "k", "unroutable").await;
    assert_eq!(broker.values("rest").await, ["unroutable"]);
}

/// Only a deploy that succeeds creates their topics, also for a module of shard 1.
async fn check_predeclared_exchanges_of_modules(broker: &Broker) {
    let module = guest("scripted").await;
    let flags = "--on jobs --from latest --out exchange..amq.topic --out exchange..missing";
    let deployed = broker.try_deploy("rejected", World::Consumer, &module, flags).await;
    deployed.rejected(1, "exchange..missing does not exist");
    assert!(!broker.has_topic("exchange..amq.topic").await);
    let flags = "--on jobs --from latest --out exchange..amq.direct";
    broker.deploy("far", World::Consumer, &module, flags).await;
    // A replay of the first version needs its output.
    broker.deploy("far", World::Consumer, &module, "--on jobs --out other-output").await;
    assert!(broker.has_topic("exchange..amq.direct").await);
}

/// The exchange is deleted although shard 1 writes to it.
async fn check_auto_delete_of_a_remote_output(broker: &Broker) {
    let mut client = Connection::open(broker).await;
    client.call(exchange::Declare { auto_delete: true, ..typed_exchange("brief", "fanout") }).await;
    client.call(durable("bound", &[])).await;
    client.call(binding("bound", "brief", "")).await;
    broker.run("binding create into --on remote --out exchange..brief").await.ok();
    broker.run("produce remote chained --key k.1").await.ok();
    ready(&mut client, "bound", 1).await;
    client.call(queue::Delete { queue: "bound".into(), ..Default::default() }).await;
    assert!(!broker.has_topic("exchange..brief").await);
}

/// As on a standalone broker, a topic becomes the alternate exchange if it is created later, or has a queue.
async fn check_alternates_in_another_shard(broker: &Broker) {
    let source = |alternate: &str| exchange::Declare {
        arguments: table(&[("alternate-exchange", string(alternate))]),
        ..typed_exchange(&format!("to-{alternate}"), "direct")
    };
    let mut client = Connection::open(broker).await;
    client.call(source("later")).await;
    broker.run("topic create later --shard-offset 1").await.ok();
    client.publish("to-later", "k", "first").await;
    client.call(source("later")).await;
    client.publish("to-later", "k", "second").await;
    until("the messages have arrived", async || {
        (broker.values("later").await == ["first", "second"]).then_some(())
    })
    .await;

    broker.run("topic create jobs --shard-offset 1").await.ok();
    broker.run("queue create jobs --on jobs").await.ok();
    client.call(source("jobs")).await;
    client.publish("to-jobs", "k", "third").await;
    until("the message has arrived", async || {
        (broker.values("jobs").await == ["third"]).then_some(())
    })
    .await;

    broker.run("topic create nowhere --shard-offset 1 --route-only").await.ok();
    client.call(source("nowhere")).await;
    let mandatory = basic::Publish { mandatory: true, ..route("to-nowhere", "k") };
    client.publish_with(mandatory, persistent(), "returned").await;
    assert_eq!(client.received().len(), 1);

    // Clients could not reach an exchange in shard 1.
    let tenant = broker.with_token("tenant", "--allow admin --topic exchange..*").await;
    tenant
        .run("topic create exchange..any --shard-offset 1")
        .await
        .rejected(1, "has no shard offset");
    broker.run("topic create exchange..any --route-only --partitions 2").await.ok();
    let described = broker.admin().await.topic("exchange..any".parse().unwrap()).await.unwrap();
    assert!(described.shards.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_for_a_full_partition_of_another_shard_gets_a_nack() {
    let cluster = Cluster::with_amqp(PROGRAM, ObjectStore::directory(), 0).await;
    let cluster = Box::pin(cluster.add_spreading(2, 2)).await;
    let broker = &cluster.brokers[&cluster.owner().await];
    // Both are in shard 1.
    let [full, free] = [1, 3].map(|partition| key_of_partition(partition, 4));
    broker.run("topic create t --partitions 4 --retention-bytes 64KiB --on-full reject").await.ok();
    let mut client = Connection::open(broker).await;
    client.call(durable("other", &[])).await;
    // Six pipelined commits, of which two fill the partition. A message for another address ends each.
    let body = vec![b'x'; 40_000];
    for _ in 0..6 {
        client.writer.publish(client.channel, route("t", &full), persistent(), &body);
        client.writer.publish(client.channel, route("", "other"), persistent(), b"");
    }
    for tag in [5, 7, 9, 11] {
        assert_eq!(client.next::<basic::Nack>().await.unwrap().delivery_tag, tag);
    }
    while client.next::<basic::Ack>().await.unwrap().delivery_tag < 12 {}
    assert!(!client.try_publish(route("t", &full), persistent(), b"").await.unwrap());
    client.publish("t", &free, "the other partition has room").await;
    broker.run("topic alter t --retention-bytes 1GiB --yes").await.ok();
    client.publish("t", &full, "there is room again").await;
    let described = broker.admin().await.topic("t".parse().unwrap()).await.unwrap();
    assert_eq!(described.records(), 4);
}

#[tokio::test]
async fn a_dead_letter_exchange_is_looked_up_when_a_message_fails() {
    /// Rejects a message, and expects it in a new queue that is bound to the exchange.
    async fn assert_routed(client: &mut Connection, body: &str) {
        client.call(durable("parking", &[])).await;
        client.call(binding("parking", "failed", "#")).await;
        client.publish("", "work", body).await;
        let delivery_tag = client.get("work").await.tag;
        client.send(basic::Reject { delivery_tag, requeue: false });
        assert_eq!(client.drain("parking").await, [body]);
        client.call(queue::Delete { queue: "parking".into(), ..Default::default() }).await;
    }
    let (broker, mut client) = start().await;
    let work = durable("work", &[("x-dead-letter-exchange", string("failed"))]);
    client.call(queue::Declare { exclusive: true, ..work }).await;
    broker.run("topic create failed").await.ok();
    assert_routed(&mut client, "a later topic").await;

    broker.run("topic delete failed --yes").await.ok();
    client.call(typed_exchange("failed", "topic")).await;
    assert_routed(&mut client, "an exchange after a topic").await;
    broker.run("topic create failed").await.ok();
    assert_routed(&mut client, "the declared one of both").await;

    client.call(exchange::Delete { exchange: "failed".into(), ..Default::default() }).await;
    assert_routed(&mut client, "a topic after an exchange").await;
    assert_eq!(read_all(&broker.client().await, "failed").await.len(), 1);
}

#[tokio::test]
async fn a_redeclaration_is_compared_with_the_effective_settings() {
    let (broker, mut client) = start().await;
    client.call(typed_exchange("y", "topic")).await;
    let number = AMQPValue::LongInt;
    let changes = [
        ("x-message-ttl", number(1000), number(5000), "--ttl 5s"),
        ("x-delivery-limit", number(1), number(6), "--max-attempts 7"),
        ("x-expires", number(3_600_000), number(7_200_000), "--expires 2h"),
        ("x-max-priority", number(5), number(9), "--max-priority 9"),
        ("x-max-length", number(5), number(9), "--max-length 9"),
        ("x-overflow", string("drop-head"), string("reject-publish"), "--overflow reject-publish"),
        ("x-dead-letter-exchange", string("x"), string("y"), "--route-to exchange..y"),
    ];
    for (name, before, after, flags) in changes {
        let declare = |value: &AMQPValue| durable(name, &[(name, value.clone())]);
        client.call(declare(&before)).await;
        broker.run(&format!("queue create {name} {flags} --yes")).await.ok();
        client.call(declare(&after)).await;
        client.rejected(declare(&before)).await.assert_channel(406, name);
    }
}

#[tokio::test]
async fn sqs_attributes_keep_the_arguments_of_a_queue() {
    let (broker, mut client) = start().await;
    let arguments =
        [("x-message-ttl", AMQPValue::LongInt(60_000)), ("x-dead-letter-exchange", string("x"))];
    client.call(durable("routed", &arguments)).await;
    client.call(durable("plain", &[])).await;
    broker.run("topic create dropping").await.ok();
    broker.run("queue create dropping --on dropping --on-failure drop").await.ok();
    client.call(durable("failed", &[])).await;
    let set = async |queue: &str, attributes: Value| {
        let body = json!({"QueueUrl": queue, "Attributes": attributes});
        sqs(&broker, "SetQueueAttributes", &body).await.status
    };
    assert_eq!(set("routed", json!({"VisibilityTimeout": "5"})).await, 200);
    client.call(durable("routed", &arguments)).await;

    let target = "arn:aws:sqs:us-east-1:000000000000:failed";
    let policy = json!({"deadLetterTargetArn": target, "maxReceiveCount": 1}).to_string();
    for queue in ["routed", "plain"] {
        assert_eq!(set(queue, json!({"RedrivePolicy": policy})).await, 400);
        assert_eq!(set(queue, json!({"RedrivePolicy": ""})).await, 200);
    }
    client.call(durable("routed", &arguments)).await;
    client.call(durable("plain", &[])).await;
    assert_eq!(set("dropping", json!({"RedrivePolicy": policy})).await, 200);
    enqueue(&mut client, "dropping", &["m"]).await;
    let delivery_tag = client.get("dropping").await.tag;
    client.send(basic::Reject { delivery_tag, requeue: false });
    assert_eq!(client.get("failed").await.text(), "m");
}

#[tokio::test]
async fn binding_again_restores_an_edited_condition() {
    let (broker, mut client) = start().await;
    client.call(typed_exchange("x", "topic")).await;
    client.call(durable("q", &[])).await;
    client.call(binding("q", "x", "order.*")).await;
    let admin = broker.admin().await;
    let all = admin.deployments().await.unwrap();
    let name = all.into_iter().find(|found| found.world == World::Binding).unwrap().name;
    let paid = RecordConditions { pattern: Some("order.paid".to_owned()), ..Default::default() };
    let mut edit = DeployRequest::binding(name, paid, DeploymentPatch::default());
    edit.mode = logmill_wire::Mode::Force;
    admin.deploy(edit).await.unwrap();

    let token = broker.with_token("worker", "--allow consume").await;
    let mut worker = Login::from_connector(&token, "worker").connect().await.unwrap();
    worker.rejected(binding("q", "x", "order.*")).await.assert_channel(403, "cannot be restored");
    client.call(binding("q", "x", "order.*")).await;
    worker.call(binding("q", "x", "order.*")).await;
    client.publish("x", "order.new", "m").await;
    assert_eq!(client.drain("q").await, ["m"]);
}

#[tokio::test]
async fn the_audit_log_names_a_removed_binding() {
    let (broker, mut client) = start().await;
    client.call(durable("q", &[])).await;
    client.call(binding("q", "amq.fanout", "")).await;
    let queue = "q".into();
    let exchange = "amq.fanout".into();
    client.call(queue::Unbind { queue, exchange, ..Default::default() }).await;
    let entries: Vec<Value> = broker.run("audit -o json").await.ok().json();
    let entry = entries.iter().find(|entry| entry["operation"] == "binding.remove").unwrap();
    assert!(entry["resource"].as_str().unwrap().starts_with("binding "), "{entry}");
}

#[tokio::test]
async fn an_exchange_keeps_its_name_when_a_topic_gets_it_too() {
    let (broker, mut client) = start().await;
    client.call(typed_exchange("orders", "fanout")).await;
    client.call(durable("q", &[])).await;
    client.call(binding("q", "orders", "")).await;
    broker.run("topic create orders").await.ok();
    broker.run("produce orders native").await.ok();

    client.call(typed_exchange("orders", "fanout")).await;
    client.publish("orders", "", "m").await;
    assert_eq!(client.get("q").await.text(), "m");
    client.call(exchange::Delete { exchange: "orders".into(), ..Default::default() }).await;
    assert_eq!(read_all(&broker.client().await, "orders").await.len(), 1);
}

#[tokio::test]
async fn an_export_reproduces_what_clients_have_declared() {
    async fn declare(client: &mut Connection) {
        client.call(typed_exchange("x", "topic")).await;
        client.call(durable("orders:new", &[("x-dead-letter-exchange", string("x"))])).await;
        client.call(binding("orders:new", "x", "a.*")).await;
        client
            .call(exchange::Declare { auto_delete: true, ..typed_exchange("brief", "topic") })
            .await;
        client.call(binding("orders:new", "brief", "#")).await;
        // Like Celery, with a name that precedes that of its exchange in the file.
        client.call(durable("celery", &[("x-dead-letter-exchange", string(""))])).await;
        let arguments = table(&[("alternate-exchange", string("x"))]);
        client.call(exchange::Declare { arguments, ..typed_exchange("celery", "direct") }).await;
    }
    let (broker, mut client) = start().await;
    declare(&mut client).await;
    let dir = DataDir::new();
    let path = dir.path().to_str().unwrap();
    let exported = broker.logmill(&["export", "--dir", path]).await.ok();
    assert!(exported.stderr.contains("not exported: exclusive and auto-delete"), "{exported}");
    let text = std::fs::read_to_string(dir.path().join("logmill.toml")).unwrap();
    assert!(
        !text.contains("brief") && !text.contains("labels") && text.contains("type = \"direct\""),
        "{text}"
    );
    let plan = broker.logmill(&["plan", path]).await.ok();
    assert!(plan.stdout.contains("No changes"), "{plan}");

    let (fresh, mut client) = start().await;
    fresh.logmill(&["apply", path]).await.ok();
    client.publish("celery", "a.1", "m").await;
    assert_eq!(client.get("orders:new").await.text(), "m");
    declare(&mut client).await;
}

#[tokio::test]
async fn an_export_keeps_an_alternate_whose_exchange_it_omits() {
    let spare =
        |auto_delete| exchange::Declare { auto_delete, ..typed_exchange("spare", "fanout") };
    let (broker, mut client) = start().await;
    let arguments = table(&[("alternate-exchange", string("spare"))]);
    client.call(exchange::Declare { arguments, ..typed_exchange("x", "direct") }).await;
    let dirs = [DataDir::new(), DataDir::new()];
    let [omitted, declared] = dirs.each_ref().map(|dir| dir.path().to_str().unwrap());
    for (path, auto_delete) in [(omitted, true), (declared, false)] {
        client.call(spare(auto_delete)).await;
        broker.logmill(&["export", "--dir", path]).await.ok();
        client.call(exchange::Delete { exchange: "spare".into(), ..Default::default() }).await;
    }

    let (fresh, mut client) = start().await;
    fresh.logmill(&["apply", omitted]).await.ok();
    fresh.logmill(&["apply", declared]).await.ok();
    fresh.logmill(&["apply", omitted, "--prune", "--yes"]).await.ok();
    client.call(spare(true)).await;
    client.call(durable("rest", &[])).await;
    client.call(binding("rest", "spare", "")).await;
    client.publish("x", "unbound", "m").await;
    assert_eq!(client.get("rest").await.text(), "m");
    let plan = fresh.logmill(&["plan", omitted]).await.ok();
    assert!(plan.stdout.contains("No changes"), "{plan}");
}

#[tokio::test]
async fn commands_explain_a_routed_failure() {
    let (broker, mut client) = start().await;
    let to_parking =
        [("x-dead-letter-exchange", string("")), ("x-dead-letter-routing-key", string("parking"))];
    client.call(durable("parking", &[])).await;
    client.call(durable("work", &to_parking)).await;
    client.call(binding("work", "amq.topic", "#")).await;
    client.publish("amq.topic", "k", "m").await;
    let delivery_tag = client.get("work").await.tag;
    client.send(basic::Reject { delivery_tag, requeue: false });
    client.close().await;

    for (command, expected) in [
        ("consume parking", "dlq-deaths=rejected in work"),
        ("consume parking", r#"amqp-properties={"delivery_mode":2}"#),
        ("trace parking 0 0", "rejected in work"),
        ("dlq ls", "none, failed records are routed to parking"),
        ("status", "(routes failures)"),
        ("status", "exchange..amq.topic → work"),
    ] {
        let output = broker.run(command).await.ok();
        assert!(output.stdout.contains(expected), "{output}");
    }
    broker.run("dlq show work").await.rejected(1, "its failed records are routed to parking");
    broker.run("dlq redrive parking").await.rejected(1, "its failed records are dropped");
}

#[tokio::test]
async fn a_message_for_a_deleted_subscriber_queue_is_returned() {
    let (broker, mut client) = start().await;
    client.call(durable("q", &[])).await;
    subscribe(&broker).await;
    for is_native in [false, true] {
        client.call(binding("q", "amq.direct", "q")).await;
        enqueue(&mut client, "q", &["deleted"]).await;
        if is_native {
            broker.run("queue delete q --yes").await.ok();
        } else {
            client.call(queue::Delete { queue: "q".into(), ..Default::default() }).await;
        }
        assert!(broker.has_topic("q").await, "the subscription keeps it");
        for exchange in ["", "amq.direct"] {
            let mandatory = basic::Publish { mandatory: true, ..route(exchange, "q") };
            client.publish_with(mandatory, persistent(), "returned").await;
            assert_eq!(client.received().len(), 1, "{exchange:?}");
        }
        assert_eq!(client.call(durable("q", &[])).await.message_count, 0);
    }
}

#[tokio::test]
async fn a_declared_queue_that_an_operator_deletes_leaves_nothing_for_the_next() {
    let (broker, mut client) = start().await;
    for name in ["alone", "shared"] {
        client.call(durable(name, &[])).await;
        if name == "shared" {
            broker.run("queue create other --on shared").await.ok();
        }
        enqueue(&mut client, name, &["deleted"]).await;
        broker.run(&format!("queue delete {name} --yes")).await.ok();
        assert_eq!(broker.has_topic(name).await, name == "shared");
        let mandatory = basic::Publish { mandatory: true, ..route("", name) };
        client.publish_with(mandatory, persistent(), "returned").await;
        assert_eq!(client.received().len(), 1, "{name}");
        assert_eq!(client.call(durable(name, &[])).await.message_count, 0, "{name}");
    }
}

/// Subscribes the queue `q` to a new SNS topic.
pub(super) async fn subscribe(broker: &Broker) {
    let address = broker.connection().http.clone().unwrap();
    let bearer = format!("Bearer {}", broker.token());
    let headers = [("authorization", bearer.as_str())];
    let subscription = [
        ("TopicArn", "arn:aws:sns:us-east-1:000000000000:orders"),
        ("Protocol", "sqs"),
        ("Endpoint", "arn:aws:sqs:us-east-1:000000000000:q"),
    ];
    for body in [form("CreateTopic", &[("Name", "orders")]), form("Subscribe", &subscription)] {
        let response = http_at(&address, "POST /sns", &headers, body.as_bytes()).await;
        assert_eq!(response.status, 200, "{}", response.body);
    }
}

#[tokio::test]
async fn a_message_for_a_missing_subscriber_queue_is_returned() {
    let (broker, mut client) = start().await;
    subscribe(&broker).await;
    let mandatory = || basic::Publish { mandatory: true, ..route("", "q") };
    client.publish_with(mandatory(), persistent(), "returned").await;
    assert_eq!(client.received().len(), 1);

    client.call(durable("q", &[])).await;
    client.publish_with(mandatory(), persistent(), "delivered").await;
    assert!(client.received().is_empty());
    assert_eq!(client.get("q").await.text(), "delivered");
}
