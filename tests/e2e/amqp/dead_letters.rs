//! TTLs, dead-letter exchanges and `x-death`.

use logmill_tests::amqp::{
    AMQPValue, Connection, Message, basic, binding, consumer, durable, persistent, route, string,
    table, typed_exchange,
};

use super::{enqueue, ready, start};

/// The entries of `x-death`, as `QUEUE REASON COUNT EXCHANGE/KEY`.
pub(super) fn deaths(message: &Message) -> Vec<String> {
    let entries = message.header("x-death").expect("x-death").as_array().unwrap();
    let summarize = |entry: &AMQPValue| {
        let entry = entry.as_field_table().unwrap().inner();
        let text = |value: &AMQPValue| value.as_long_string().unwrap().to_string();
        let [queue, reason, exchange] =
            ["queue", "reason", "exchange"].map(|name| text(&entry[name]));
        let key = text(&entry["routing-keys"].as_array().unwrap().as_slice()[0]);
        let count = entry["count"].as_long_long_int().unwrap();
        assert!(matches!(entry["time"], AMQPValue::Timestamp(_)), "{entry:?}");
        format!("{queue} {reason} {count} {exchange}/{key}")
    };
    entries.as_slice().iter().map(summarize).collect()
}

fn reject(client: &mut Connection, message: &Message) {
    client.send(basic::Reject { delivery_tag: message.tag, requeue: false });
}

#[tokio::test]
async fn a_queue_with_a_ttl_and_no_consumer_delays_retries() {
    let (_broker, mut client) = start().await;
    let to = |queue: &str| {
        vec![("x-dead-letter-exchange", string("")), ("x-dead-letter-routing-key", string(queue))]
    };
    client.call(durable("work", &to("wait"))).await;
    let ttl = vec![("x-message-ttl", AMQPValue::LongInt(20))];
    client.call(durable("wait", &[to("work"), ttl].concat())).await;
    client.call(binding("work", "amq.direct", "job")).await;
    client.call(consumer("work")).await;
    let properties = persistent().with_headers(table(&[("own", AMQPValue::LongInt(1))]));
    client.publish_with(route("amq.direct", "job"), properties, "m").await;
    let mut message = client.message().await;
    assert_eq!(message.header("x-death"), None);
    // More rounds than a record may otherwise make hops.
    for count in 1..=20 {
        reject(&mut client, &message);
        message = client.message().await;
        let expected = [
            format!("wait expired {count} /wait"),
            format!("work rejected {count} amq.direct/job"),
        ];
        assert_eq!(deaths(&message), expected);
    }
    assert_eq!((&*message.exchange, &*message.routing_key), ("", "work"));
    assert_eq!((message.text(), message.redelivered), ("m", false));
    for (name, expected) in [
        ("own", AMQPValue::LongInt(1)),
        ("x-first-death-queue", string("work")),
        ("x-first-death-reason", string("rejected")),
        ("x-first-death-exchange", string("amq.direct")),
    ] {
        assert_eq!(message.header(name), Some(&expected), "{name}");
    }
}

#[tokio::test]
async fn dead_letters_are_routed_by_their_exchange_or_dropped_without_one() {
    let (_broker, mut client) = start().await;
    let dlx = || ("x-dead-letter-exchange", string("dlx"));
    // The exchange need not exist yet.
    client.call(durable("q", &[dlx()])).await;
    client.call(typed_exchange("dlx", "direct")).await;
    client.call(durable("dead", &[])).await;
    for key in ["q", "limited"] {
        client.call(binding("dead", "dlx", key)).await;
    }

    let expiring = || persistent().with_expiration("1".into());
    client.publish_with(route("", "q"), expiring(), "expires").await;
    let message = client.get("dead").await;
    assert_eq!(deaths(&message), ["q expired 1 /q"]);
    assert_eq!((&*message.exchange, &*message.routing_key), ("dlx", "q"));
    assert_eq!(message.properties.expiration(), &None);
    client.ack(&message);

    enqueue(&mut client, "q", &["a", "b", "c"]).await;
    client.get("q").await;
    // After a get from another queue, the next messages belong to another session.
    assert!(client.drain("dead").await.is_empty());
    client.get("q").await;
    let delivery_tag = client.get("q").await.tag;
    client.send(basic::Nack { delivery_tag, multiple: true, requeue: false });
    for body in ["a", "b", "c"] {
        let message = client.get("dead").await;
        assert_eq!(message.text(), body);
        assert_eq!(deaths(&message), ["q rejected 1 /q"]);
        client.ack(&message);
    }

    let quorum = ("x-queue-type", string("quorum"));
    let limit = ("x-delivery-limit", AMQPValue::LongInt(2));
    client.call(durable("limited", &[dlx(), quorum, limit])).await;
    enqueue(&mut client, "limited", &["poison"]).await;
    // The limit counts redeliveries.
    for _ in 0..3 {
        let delivery_tag = client.get("limited").await.tag;
        client.send(basic::Reject { delivery_tag, requeue: true });
    }
    let message = client.get("dead").await;
    assert_eq!(deaths(&message), ["limited delivery_limit 1 /limited"]);

    // This queue has no dead-letter exchange.
    reject(&mut client, &message);
    client.publish_with(route("", "dead"), expiring(), "expires").await;
    ready(&mut client, "dead", 0).await;
    client.replace_channel().await;
    for queue in ["q", "limited", "dead"] {
        assert!(client.drain(queue).await.is_empty(), "{queue}");
    }
}

#[tokio::test]
async fn a_short_ttl_expires_only_the_messages_that_exceed_the_credit_of_a_consumer() {
    let (_broker, mut client) = start().await;
    for (name, ttl, expiration, global) in
        [("a", 0, "9", false), ("b", 1, "9", true), ("c", 9, "1", false)]
    {
        client.call(durable(name, &[("x-message-ttl", AMQPValue::LongInt(ttl))])).await;
        client.call(basic::Qos { prefetch_count: 300, global }).await;
        client.call(consumer(name)).await;
        let properties = || persistent().with_expiration(expiration.into());
        for number in 0..310 {
            let body = number.to_string();
            client.writer.publish(client.channel, route("", name), properties(), body.as_bytes());
        }
        for number in 0..300 {
            assert_eq!(client.message().await.text(), number.to_string(), "{name}");
        }
        ready(&mut client, name, 0).await;
        client.replace_channel().await;
        assert!(client.drain(name).await.is_empty(), "{name}");
    }
}

#[tokio::test]
async fn an_ack_frees_credit_for_the_message_that_is_published_next() {
    let (_broker, mut client) = start().await;
    for (name, global) in [("a", false), ("b", true)] {
        client.call(durable(name, &[("x-message-ttl", AMQPValue::LongInt(0))])).await;
        client.call(basic::Qos { prefetch_count: 1, global }).await;
        client.call(consumer(name)).await;
        for _ in 0..100 {
            client.writer.publish(client.channel, route("", name), persistent(), b"x");
            let message = client.message().await;
            client.ack(&message);
        }
        client.replace_channel().await;
    }
}

#[tokio::test]
async fn cc_and_bcc_route_a_message_once_to_each_queue_and_also_its_dead_letter() {
    let (_broker, mut client) = start().await;
    let keys = |keys: &[&str]| {
        AMQPValue::FieldArray(Vec::from_iter(keys.iter().map(|key| string(key))).into())
    };
    let dlx = || ("x-dead-letter-exchange", string("amq.direct"));
    client.call(durable("a", &[])).await;
    client.call(durable("b", &[dlx()])).await;
    client.call(durable("c", &[dlx(), ("x-dead-letter-routing-key", string("other"))])).await;
    for (queue, key) in [("a", "a"), ("a", "b"), ("b", "b"), ("c", "c")] {
        client.call(binding(queue, "amq.topic", &format!("#.{key}"))).await;
    }
    for (queue, key) in [("dead", "c"), ("rekeyed", "other")] {
        client.call(durable(queue, &[])).await;
        client.call(binding(queue, "amq.direct", key)).await;
    }
    let cc = || ("CC", keys(&["b", "a", "missing"]));
    for exchange in ["amq.topic", ""] {
        let properties = persistent().with_headers(table(&[cc(), ("BCC", keys(&["c"]))]));
        client.publish_with(route(exchange, "a"), properties, "m").await;
        assert_eq!(client.drain("a").await, ["m"]);
        for (queue, dead, has_cc) in [("b", "dead", true), ("c", "rekeyed", false)] {
            let message = client.get(queue).await;
            assert_eq!(message.routing_key, "a");
            assert_eq!(message.properties, persistent().with_headers(table(&[cc()])));
            reject(&mut client, &message);
            let letter = client.get(dead).await;
            assert_eq!(letter.header("CC").is_some(), has_cc);
            assert!(client.drain("dead").await.is_empty());
        }
    }
}
