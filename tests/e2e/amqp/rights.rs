//! The rights that AMQP applications need. `access/amqp.rs` checks each method against a foreign token.

use logmill_tests::Connector;
use logmill_tests::amqp::{
    Connection, Login, basic, binding, consumer, durable, exchange_of, persistent, queue, route,
    string,
};

use super::start;

async fn connect(broker: &Connector, name: &str, flags: &str, virtual_host: &str) -> Connection {
    let token = broker.with_token(name, flags).await;
    let login = Login { virtual_host: virtual_host.to_owned(), ..Login::of(&token, name) };
    login.connect().await.unwrap()
}

async fn declare(client: &mut Connection) {
    client.call(exchange_of("x", "direct")).await;
    client.call(durable("q", &[])).await;
    client.call(binding("q", "x", "k")).await;
}

async fn assert_cannot_publish(client: &mut Connection, exchange: &str, key: &str) {
    client.writer.publish(client.channel, route(exchange, key), persistent(), b"denied");
    client.closed().await.assert_channel(403, "");
}

#[tokio::test]
async fn any_right_repeats_a_declaration_and_only_deploy_changes_one() {
    let (broker, mut operator) = start().await;
    declare(&mut operator).await;
    let mut producer = connect(&broker, "producer", "--allow produce", "/").await;
    let mut worker = connect(&broker, "worker", "--allow consume", "/").await;
    for client in [&mut producer, &mut worker] {
        declare(client).await;
        client.refused(durable("new", &[])).await.assert_channel(403, "");
        client.refused(exchange_of("new", "direct")).await.assert_channel(403, "");
        client.refused(binding("q", "x", "new")).await.assert_channel(403, "");
        let delete = queue::Delete { queue: "q".into(), ..Default::default() };
        client.refused(delete).await.assert_channel(403, "");
    }
    producer.publish("x", "k", "allowed").await;
    producer.refused(consumer("q")).await.assert_channel(403, "");
    producer.refused(basic::Get { queue: "q".into(), no_ack: true }).await.assert_channel(403, "");
    let purge = queue::Purge { queue: "q".into(), nowait: false };
    producer.refused(purge).await.assert_channel(403, "");
    assert_cannot_publish(&mut worker, "x", "k").await;
    assert_cannot_publish(&mut worker, "", "q").await;
    assert_eq!(worker.drain("q").await, ["allowed"]);
}

#[tokio::test]
async fn a_restricted_token_reaches_no_foreign_queue() {
    let (broker, mut operator) = start().await;
    declare(&mut operator).await;
    let flags = "--allow admin --topic own* --topic exchange..own*";
    let mut tenant = connect(&broker, "tenant", flags, "/").await;
    tenant.call(durable("own", &[])).await;
    tenant.call(exchange_of("own", "fanout")).await;
    tenant.refused(binding("own", "x", "k")).await.assert_channel(403, "");
    tenant.refused(binding("q", "own", "")).await.assert_channel(403, "");
    assert_cannot_publish(&mut tenant, "", "q").await;
    let exchange = |name: &str| ("x-dead-letter-exchange", string(name));
    for arguments in [
        vec![exchange("x")],
        vec![exchange("")],
        vec![exchange(""), ("x-dead-letter-routing-key", string("q"))],
    ] {
        tenant.refused(durable("own-leak", &arguments)).await.assert_channel(403, "");
    }

    // One pattern covers a virtual host.
    let flags = "--allow admin --topic *..eu..*";
    let mut inside = connect(&broker, "inside", flags, "eu").await;
    declare(&mut inside).await;
    inside.call(binding("q", "amq.direct", "k")).await;
    for exchange in ["x", "amq.direct"] {
        inside.publish(exchange, "k", exchange).await;
    }
    assert_eq!(inside.drain("q").await, ["x", "amq.direct"]);
    let mut outside = connect(&broker, "outside", flags, "/").await;
    outside.refused(consumer("q")).await.assert_channel(403, "");
    assert_cannot_publish(&mut outside, "x", "k").await;
    assert!(operator.drain("q").await.is_empty());
}
