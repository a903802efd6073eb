//! Errors close only their channel, and name their cause.

use logmill_tests::amqp::{
    AMQPValue, Closed, Scope, basic, binding, channel, consumer, durable, exchange, passive,
    persistent, queue, route, string, table, tx, typed_exchange,
};

use super::{enqueue, start};

#[tokio::test]
async fn errors_have_the_codes_of_rabbitmq() {
    let (_broker, mut client) = start().await;
    client.call(durable("q", &[])).await;
    client.call(typed_exchange("x", "direct")).await;
    client.call(exchange::Declare { internal: true, ..typed_exchange("inner", "fanout") }).await;
    client.call(binding("q", "x", "k")).await;
    client.call(durable("busy", &[])).await;
    client.call(basic::Consume { exclusive: true, ..consumer("busy") }).await;
    client.open_channel().await.unwrap();
    let delete = |name: &str| queue::Delete { queue: name.into(), ..Default::default() };
    let remove = |name: &str| exchange::Delete { exchange: name.into(), ..Default::default() };

    client.rejected(passive("missing")).await.assert_channel(404, "missing");
    client.rejected(consumer("missing")).await.assert_channel(404, "missing");
    client.rejected(binding("missing", "x", "")).await.assert_channel(404, "missing");
    client.rejected(binding("q", "missing", "")).await.assert_channel(404, "missing");
    let get = basic::Get { queue: "missing".into(), no_ack: true };
    client.rejected(get).await.assert_channel(404, "missing");
    let exists = exchange::Declare { passive: true, ..typed_exchange("missing", "direct") };
    client.rejected(exists).await.assert_channel(404, "missing");
    client.call(delete("missing")).await;
    client.call(remove("missing")).await;

    client.rejected(durable("amq.own", &[])).await.assert_channel(403, "amq.");
    client.rejected(typed_exchange("amq.own", "direct")).await.assert_channel(403, "amq.");
    client.rejected(remove("amq.direct")).await.assert_channel(403, "amq.");
    client.rejected(binding("q", "", "k")).await.assert_channel(403, "default exchange");
    client.rejected(consumer("busy")).await.assert_channel(403, "exclusive");

    client.call(durable("q", &[])).await;
    client.call(typed_exchange("x", "direct")).await;
    client.rejected(typed_exchange("x", "topic")).await.assert_channel(406, "");
    let ttl = |value| [("x-message-ttl", value)];
    for different in [
        queue::Declare { durable: false, ..durable("q", &[]) },
        queue::Declare { auto_delete: true, ..durable("q", &[]) },
        durable("q", &ttl(AMQPValue::LongInt(1000))),
        durable("new", &ttl(AMQPValue::LongInt(-1))),
        durable("new", &ttl(string("soon"))),
    ] {
        client.rejected(different).await.assert_channel(406, "");
    }
    enqueue(&mut client, "q", &["m"]).await;
    client.rejected(queue::Delete { if_empty: true, ..delete("q") }).await.assert_channel(406, "");
    let unused = queue::Delete { if_unused: true, ..delete("busy") };
    client.rejected(unused).await.assert_channel(406, "");
    let unused = exchange::Delete { if_unused: true, ..remove("x") };
    client.rejected(unused).await.assert_channel(406, "");
    let message = client.get("q").await;
    client.ack(&message);
    client.ack(&message);
    client.closed().await.assert_channel(406, "unknown delivery tag");

    for (exchange, properties, code, cause) in [
        ("missing", persistent(), 404, "missing"),
        ("inner", persistent(), 403, "internal"),
        ("x", persistent().with_expiration("soon".into()), 406, "expiration"),
        ("x", persistent().with_expiration("315360000001".into()), 406, "expiration"),
        ("x", persistent().with_user_id("other".into()), 406, "user_id"),
    ] {
        client.writer.publish(client.channel, route(exchange, "k"), properties, b"rejected");
        // The broker discards what follows on a closed channel.
        client.writer.publish(client.channel, route("x", "k"), persistent(), b"discarded");
        client.closed().await.assert_channel(code, cause);
    }
    assert!(client.drain("q").await.is_empty());
    enqueue(&mut client, "busy", &["the first channel still works"]).await;
    assert_eq!(client.message().await.channel, 1);
}

#[tokio::test]
async fn an_invalid_exchange_type_closes_the_connection() {
    let (_broker, mut client) = start().await;
    let closed = client.rejected(typed_exchange("x", "nope")).await;
    assert_eq!((closed.scope, closed.code), (Scope::Connection, 503));
    assert_eq!(closed.text, "COMMAND_INVALID - unknown exchange type 'nope'");
}

#[tokio::test]
async fn any_channel_number_is_valid_and_immediate_is_rejected_as_by_rabbitmq() {
    let (_broker, mut client) = start().await;
    let immediate = basic::Publish { immediate: true, ..route("", "q") };
    client.writer.publish(client.channel, immediate, persistent(), b"m");
    assert_eq!(client.closed().await.text, "NOT_IMPLEMENTED - immediate=true");
    client.channel = u16::MAX;
    client.send(channel::Open {});
    client.next::<channel::OpenOk>().await.unwrap();
    client.call(durable("q", &[])).await;
}

#[track_caller]
fn assert_names(closed: &Closed, feature: &str) {
    let is_rejection = matches!((closed.scope, closed.code), (Scope::Channel(_), 406 | 540));
    assert!(is_rejection && closed.text.contains(feature), "{feature}: {closed:?}");
}

#[tokio::test]
async fn an_unsupported_feature_is_named() {
    let (_broker, mut client) = start().await;
    assert_names(&client.rejected(tx::Select {}).await, "transaction");
    for (name, value, feature) in [
        ("x-max-length-bytes", AMQPValue::LongInt(10), "x-max-length-bytes"),
        ("x-max-age", string("7D"), "x-max-age"),
        ("x-queue-type", string("stream"), "stream"),
    ] {
        assert_names(&client.rejected(durable("q", &[(name, value)])).await, feature);
    }
    client.rejected(passive("q")).await.assert_channel(404, "q");
    for kind in ["x-delayed-message", "x-consistent-hash"] {
        assert_names(&client.rejected(typed_exchange("x", kind)).await, kind);
    }

    // Celery's delay queues have these.
    let accepted = [
        ("x-queue-type", string("quorum")),
        ("x-overflow", string("reject-publish")),
        ("x-dead-letter-strategy", string("at-least-once")),
        ("x-dead-letter-exchange", string("amq.topic")),
        ("x-message-ttl", AMQPValue::LongLongInt(1000 << 27)),
    ];
    client.call(durable("q", &accepted)).await;
    let cc = |value| persistent().with_headers(table(&[("CC", value)]));
    for (method, properties, bytes, feature) in [
        (basic::Publish { immediate: true, ..route("", "q") }, persistent(), 1, "immediate"),
        (route("", "q"), cc(string("other")), 1, "CC"),
        (route("", "q"), cc(AMQPValue::FieldArray(vec![string("r")].into())), 9 << 20, "CC"),
        (route("", "q"), persistent(), (16 << 20) + 1, "size"),
    ] {
        client.writer.publish(client.channel, method, properties, &vec![0; bytes]);
        assert_names(&client.closed().await, feature);
    }
    assert!(client.drain("q").await.is_empty());
}
