//! Exclusive, auto-delete and expiring queues.

use logmill_tests::amqp::{
    AMQPValue, Connection, Login, OPERATOR, basic, binding, consumer, durable, exchange, passive,
    persistent, queue, route, typed_exchange,
};
use logmill_tests::{Broker, Cluster, ObjectStore, Setup, until};

use super::{deleted, enqueue, ready, start};
use crate::PROGRAM;

#[tokio::test]
async fn an_exclusive_queue_belongs_to_its_connection() {
    let (broker, mut other) = start().await;
    let exclusive = |name: &str| queue::Declare { exclusive: true, ..durable(name, &[]) };
    let mut owner = Connection::open(&broker).await;
    let name = owner.call(exclusive("")).await.queue.to_string();
    assert!(name.starts_with("amq.gen-"), "{name}");
    assert_ne!(owner.call(exclusive("")).await.queue.as_str(), name);
    owner.call(exclusive("own")).await;
    owner.replace_channel().await;
    owner.call(exclusive("own")).await;
    owner.call(binding("own", "amq.fanout", "")).await;

    other.rejected(exclusive("own")).await.assert_channel(405, "own");
    other.rejected(passive("own")).await.assert_channel(405, "own");
    other.rejected(consumer("own")).await.assert_channel(405, "own");
    other.rejected(binding("own", "amq.direct", "")).await.assert_channel(405, "own");
    other.rejected(basic::Get { queue: "own".into(), no_ack: true }).await.assert_channel(405, "");
    other
        .rejected(queue::Purge { queue: "own".into(), nowait: false })
        .await
        .assert_channel(405, "");
    let delete = queue::Delete { queue: "own".into(), ..Default::default() };
    other.rejected(delete).await.assert_channel(405, "own");
    other.publish("", &name, "reply").await;
    assert_eq!(owner.drain(&name).await, ["reply"]);

    owner.close().await;
    deleted(&mut other, &name).await;
    deleted(&mut other, "own").await;
    // The queue counts as missing a moment before its deletion is committed.
    until("its topic is deleted", async || (!broker.has_topic("own").await).then_some(())).await;
    let mandatory = basic::Publish { mandatory: true, ..route("amq.fanout", "") };
    other.publish_with(mandatory, persistent(), "unbound").await;
    assert_eq!(other.received().len(), 1);

    let mut lost = Connection::open(&broker).await;
    lost.call(exclusive("own")).await;
    drop(lost);
    deleted(&mut other, "own").await;
}

#[tokio::test]
async fn unused_queues_and_exchanges_are_deleted_if_declared_so() {
    let (broker, mut client) = start().await;
    client.call(queue::Declare { auto_delete: true, ..durable("auto", &[]) }).await;
    // Only a consumer counts.
    enqueue(&mut client, "auto", &["m"]).await;
    assert_eq!(client.drain("auto").await, ["m"]);
    let consumer_tag = client.call(consumer("auto")).await.consumer_tag;
    let mut last = Connection::open(&broker).await;
    last.call(consumer("auto")).await;
    client.call(basic::Cancel { consumer_tag, nowait: false }).await;
    enqueue(&mut client, "auto", &["still there"]).await;
    assert_eq!(last.message().await.text(), "still there");
    last.replace_channel().await;
    deleted(&mut client, "auto").await;

    client.call(exchange::Declare { auto_delete: true, ..typed_exchange("x", "fanout") }).await;
    client.call(durable("bound", &[])).await;
    client.call(binding("bound", "x", "")).await;
    let deployments = broker.admin().await.deployments().await.unwrap();
    let bound = deployments.iter().find(|found| found.name.as_str().starts_with("binding.."));
    let delete = format!("binding delete {}", bound.unwrap().name);
    let unbound =
        "from exchange..x to bound, and delete topic exchange..x and its 0 records; add --yes";
    broker.run(&delete).await.rejected(2, unbound);
    client.call(exchange::Declare { auto_delete: true, ..typed_exchange("up", "fanout") }).await;
    let (source, destination) = ("up".into(), "x".into());
    client.call(exchange::Bind { source, destination, ..Default::default() }).await;
    enqueue(&mut client, "bound", &["a", "b"]).await;
    ready(&mut client, "bound", 2).await;
    let cascade = "delete queue bound with 2 bindings, and delete topic bound and its 2 records, \
                   and delete topic exchange..up and its 0 records, \
                   and delete topic exchange..x and its 0 records; add --yes";
    broker.run("queue delete bound").await.rejected(2, cascade);
    let owner = broker.with_token("owner", "--allow admin --topic bound").await;
    let redacted = owner.run("queue delete bound").await;
    assert_eq!(redacted.stderr.matches("this token cannot access").count(), 2, "{redacted}");
    assert!(!redacted.stderr.contains("exchange.."), "{redacted}");
    client.call(queue::Delete { queue: "bound".into(), ..Default::default() }).await;
    let exists = || exchange::Declare { passive: true, ..typed_exchange("x", "fanout") };
    let closed = until("x is deleted", async || client.try_call(exists()).await.err()).await;
    closed.assert_channel(404, "x");
    assert!(!broker.has_topic("exchange..up").await);
    client.open_channel().await.unwrap();

    let expires = [("x-expires", AMQPValue::LongInt(2000))];
    client.send(durable("consumed", &expires));
    client.call(consumer("consumed")).await;
    client.send(durable("idle", &expires));
    client.publish("", "idle", "does not count as a use").await;
    until("idle has expired", async || (!broker.has_topic("idle").await).then_some(())).await;
    client.publish("", "consumed", "m").await;
    assert_eq!(client.message().await.text(), "m");
}

/// Declares the durable auto-delete queue `auto`, and consumes its only message without acknowledging it.
async fn hold_message(client: &mut Connection) {
    client.call(queue::Declare { auto_delete: true, ..durable("auto", &[]) }).await;
    enqueue(client, "auto", &["kept"]).await;
    client.call(consumer("auto")).await;
    assert_eq!(client.message().await.text(), "kept");
}

/// Asserts that the queue of [`hold_message`] still has its message, and ends with its next consumer.
async fn assert_survived(broker: &Broker) {
    let login = Login::from_connector(broker, OPERATOR);
    let mut client = until("the broker serves AMQP", async || login.connect().await.ok()).await;
    client.call(consumer("auto")).await;
    assert_eq!(client.message().await.text(), "kept");
    client.replace_channel().await;
    deleted(&mut client, "auto").await;
}

#[tokio::test]
async fn a_durable_auto_delete_queue_survives_a_graceful_shutdown() {
    let (broker, mut client) = start().await;
    hold_message(&mut client).await;
    let (status, _, data) = broker.terminate().await;
    assert!(status.success(), "{status}");

    let broker = Broker::start_with(PROGRAM, Setup::on(&data).with_amqp()).await;
    assert_survived(&broker).await;
}

#[tokio::test]
async fn a_durable_auto_delete_queue_survives_a_handoff() {
    let mut cluster = Cluster::with_amqp(PROGRAM, ObjectStore::directory(), 2).await;
    let owner = cluster.owner().await;
    let leaving = cluster.brokers.remove(&owner).unwrap();
    let mut client = Connection::open(&leaving).await;
    hold_message(&mut client).await;
    let (status, ..) = leaving.terminate().await;
    assert!(status.success(), "{status}");

    let successor = cluster.owner().await;
    assert_survived(&cluster.brokers[&successor]).await;
}

#[tokio::test]
async fn consumers_are_canceled_when_their_queue_is_deleted() {
    let (broker, mut client) = start().await;
    let mut other = Connection::open(&broker).await;
    client.call(durable("q", &[])).await;
    enqueue(&mut client, "q", &["held", "ready"]).await;
    client.call(basic::Qos { prefetch_count: 1, global: false }).await;
    client.call(basic::Consume { consumer_tag: "mine".into(), ..consumer("q") }).await;
    let held = client.message().await;
    let deletion = other.call(queue::Delete { queue: "q".into(), ..Default::default() }).await;
    assert_eq!(deletion.message_count, 1);
    assert_eq!(client.next::<basic::Cancel>().await.unwrap().consumer_tag.as_str(), "mine");

    // The channel stays open, and the new queue inherits nothing.
    client.ack(&held);
    assert_eq!(client.call(durable("q", &[])).await.message_count, 0);
    client.call(basic::Consume { consumer_tag: "again".into(), ..consumer("q") }).await;
    broker.run("queue delete q --yes").await.ok();
    assert_eq!(client.next::<basic::Cancel>().await.unwrap().consumer_tag.as_str(), "again");
}
