//! Consumers, prefetch, acks and the content of messages.

use logmill_tests::amqp::{
    AMQPValue, BasicProperties, Connection, DecimalValue, Message, OPERATOR, basic, binding,
    consumer, durable, passive, persistent, queue, route, string, table, typed_exchange,
};

use super::{enqueue, ready, start};

async fn receive(client: &mut Connection, count: usize) -> Vec<Message> {
    let mut messages = Vec::new();
    for _ in 0..count {
        messages.push(client.message().await);
    }
    messages
}

fn summary(message: &Message) -> (&str, u64, bool) {
    (message.text(), message.tag, message.redelivered)
}

#[tokio::test]
async fn prefetch_limits_each_consumer_or_the_whole_channel() {
    let (_broker, mut client) = start().await;
    for (name, global, limit) in [("each", false, 4), ("shared", true, 2)] {
        client.call(durable(name, &[])).await;
        enqueue(&mut client, name, &["m"; 10]).await;
        client.call(basic::Qos { prefetch_count: 2, global }).await;
        client.call(consumer(name)).await;
        client.call(consumer(name)).await;
        let messages = receive(&mut client, limit as usize).await;
        ready(&mut client, name, 10 - limit).await;
        assert_eq!(client.call(passive(name)).await.consumer_count, 2);
        assert!(client.received().is_empty(), "{name}");

        client.ack(&messages[0]);
        assert_eq!(client.message().await.tag, u64::from(limit) + 1);
        ready(&mut client, name, 9 - limit).await;
        assert!(client.received().is_empty(), "{name}");
        client.replace_channel().await;
        ready(&mut client, name, 9).await;
    }

    // Celery raises the limit of a running consumer.
    client.call(basic::Qos { prefetch_count: 1, global: true }).await;
    client.call(consumer("shared")).await;
    client.message().await;
    client.call(basic::Qos { prefetch_count: 3, global: true }).await;
    receive(&mut client, 2).await;
    ready(&mut client, "shared", 6).await;
    assert!(client.received().is_empty());

    // No limit applies without acks.
    client.replace_channel().await;
    client.call(basic::Qos { prefetch_count: 1, global: false }).await;
    client.call(basic::Consume { no_ack: true, ..consumer("each") }).await;
    receive(&mut client, 9).await;
    client.replace_channel().await;
    assert!(client.drain("each").await.is_empty());
}

#[tokio::test]
async fn a_message_returns_until_it_is_acknowledged_or_rejected() {
    let (_broker, mut client) = start().await;
    client.call(durable("q", &[])).await;
    enqueue(&mut client, "q", &["a", "b", "c", "d", "e"]).await;
    let tag = client.call(consumer("q")).await.consumer_tag.to_string();
    let first = receive(&mut client, 5).await;
    assert!(!tag.is_empty() && first.iter().all(|message| message.consumer == tag));
    assert_eq!([summary(&first[0]), summary(&first[4])], [("a", 1, false), ("e", 5, false)]);

    client.send(basic::Ack { delivery_tag: 2, multiple: true });
    client.send(basic::Reject { delivery_tag: 3, requeue: false });
    client.send(basic::Reject { delivery_tag: 4, requeue: true });
    assert_eq!(summary(&client.message().await), ("d", 6, true));
    // More often than the default number of attempts of a native queue.
    for delivery_tag in 6..20 {
        client.send(basic::Nack { delivery_tag, multiple: false, requeue: true });
        assert_eq!(summary(&client.message().await), ("d", delivery_tag + 1, true));
    }
    client.call(basic::Recover { requeue: true }).await;
    let recovered = receive(&mut client, 2).await;
    let mut bodies = [recovered[0].text(), recovered[1].text()];
    bodies.sort_unstable();
    assert_eq!(bodies, ["d", "e"]);
    assert!(recovered.iter().all(|message| message.redelivered));

    // Tag 0 with `multiple` stands for all unacknowledged messages.
    client.send(basic::Nack { delivery_tag: 0, multiple: true, requeue: true });
    assert_eq!(receive(&mut client, 2).await[1].tag, 24);
    client.send(basic::Ack { delivery_tag: 0, multiple: true });
    client.replace_channel().await;
    assert!(client.drain("q").await.is_empty());
}

#[tokio::test]
async fn unacknowledged_messages_return_to_the_front_when_their_channel_closes() {
    let (broker, mut client) = start().await;
    client.call(durable("q", &[])).await;
    enqueue(&mut client, "q", &["a", "b", "c", "d"]).await;
    client.call(basic::Qos { prefetch_count: 3, global: false }).await;
    let consumer_tag = client.call(consumer("q")).await.consumer_tag;
    let held = receive(&mut client, 3).await;
    // The messages of a canceled consumer stay with its channel.
    client.call(basic::Cancel { consumer_tag, nowait: false }).await;
    client.ack(&held[1]);
    ready(&mut client, "q", 1).await;
    client.replace_channel().await;

    let mut other = Connection::open(&broker).await;
    for expected in [("a", 1, true), ("c", 2, true), ("d", 3, false)] {
        assert_eq!(summary(&other.get("q").await), expected);
    }
    assert!(client.drain("q").await.is_empty());
    drop(other);
    assert_eq!(summary(&client.get("q").await), ("a", 1, true));

    // A purge leaves delivered messages alone.
    ready(&mut client, "q", 2).await;
    let purged = client.call(queue::Purge { queue: "q".into(), nowait: false }).await;
    assert_eq!(purged.message_count, 2);
    client.replace_channel().await;
    assert_eq!(client.drain("q").await, ["a"]);
}

#[tokio::test]
async fn a_delivery_that_exceeds_its_consumer_timeout_closes_the_channel() {
    let (_broker, mut client) = start().await;
    let timeout = |ms: i32| [("x-consumer-timeout", AMQPValue::LongInt(ms))];
    client.call(durable("q", &timeout(1000))).await;
    enqueue(&mut client, "q", &["m"]).await;
    client.call(consumer("q")).await;
    assert_eq!(summary(&client.message().await), ("m", 1, false));
    client.closed().await.assert_channel(406, "1000 ms");

    assert_eq!(summary(&client.get("q").await), ("m", 1, true));
    client.closed().await.assert_channel(406, "1000 ms");

    client.call(basic::Consume { arguments: table(&timeout(1001)), ..consumer("q") }).await;
    assert_eq!(summary(&client.message().await), ("m", 1, true));
    client.closed().await.assert_channel(406, "1001 ms");
    assert_eq!(client.drain("q").await, ["m"]);
}

#[tokio::test]
async fn properties_headers_and_bodies_arrive_unchanged() {
    let (_broker, mut client) = start().await;
    client.call(durable("q", &[])).await;
    let headers = table(&[
        ("text", string("é")),
        ("empty", string("")),
        ("binary", AMQPValue::LongString(vec![0_u8, 255].into())),
        ("bytes", AMQPValue::ByteArray(vec![0_u8, 255].into())),
        ("boolean", AMQPValue::Boolean(false)),
        ("i8", AMQPValue::ShortShortInt(-1)),
        ("i16", AMQPValue::ShortInt(-1)),
        ("i32", AMQPValue::LongInt(-1)),
        ("i64", AMQPValue::LongLongInt(i64::MIN)),
        ("f32", AMQPValue::Float(0.1)),
        ("f64", AMQPValue::Double(0.1)),
        ("decimal", AMQPValue::DecimalValue(DecimalValue { scale: 2, value: 314 })),
        ("time", AMQPValue::Timestamp(1)),
        ("null", AMQPValue::Void),
        ("array", AMQPValue::FieldArray(vec![AMQPValue::Void, string("a")].into())),
        ("table", table(&[("inner", table(&[]).into())]).into()),
    ]);
    let all = persistent()
        .with_content_type("application/json".into())
        .with_content_encoding("utf-8".into())
        .with_headers(headers)
        .with_priority(0)
        .with_correlation_id("correlation".into())
        .with_reply_to("replies".into())
        .with_expiration("3600000".into())
        .with_message_id("id".into())
        .with_timestamp(1_700_000_000)
        .with_type("type".into())
        .with_user_id(OPERATOR.into())
        .with_app_id("app".into())
        .with_cluster_id("cluster".into());
    // As control headers, these would expire, delay, deduplicate or reject the record.
    let lookalikes = persistent().with_headers(table(&[
        ("ttl", string("0")),
        ("deliver-at", string("noon")),
        ("dlq-reason", string("forged")),
        ("idempotency-key", string("same")),
        ("logmill-data:ttl", string("1")),
        ("sqs-message-id", string("forged")),
        ("amqp-exchange", string("forged")),
        ("amqp-properties", string("forged")),
    ]));
    let several_frames: Vec<u8> = (0..=u8::MAX).cycle().take(1_000_000).collect();
    for (properties, body) in [
        (all, &b"\0\xff"[..]),
        (BasicProperties::default(), &[][..]),
        (BasicProperties::default().with_headers(table(&[])), &several_frames[..]),
        (lookalikes.clone(), &b"first"[..]),
        (lookalikes, &b"second"[..]),
    ] {
        assert!(client.try_publish(route("", "q"), properties.clone(), body).await.unwrap());
        let message = client.get("q").await;
        assert_eq!((&*message.exchange, &message.properties), ("", &properties));
        assert!(message.body == body, "{} of {} bytes", message.body.len(), body.len());
        client.ack(&message);
    }
}

#[tokio::test]
async fn a_direct_reply_reaches_the_requesting_channel() {
    const REPLY_TO: &str = "amq.rabbitmq.reply-to";
    let (broker, mut server) = start().await;
    server.call(durable("rpc", &[])).await;
    let request = || persistent().with_reply_to(REPLY_TO.into());
    let mut clients = Vec::new();
    for body in ["one", "two"] {
        let mut client = Connection::open(&broker).await;
        client.call(passive(REPLY_TO)).await;
        client.call(basic::Consume { no_ack: true, ..consumer(REPLY_TO) }).await;
        client.publish_with(route("", "rpc"), request(), body).await;
        clients.push((client, body));
    }
    let mut address = String::new();
    for _ in &clients {
        let message = server.get("rpc").await;
        address = message.properties.reply_to().as_ref().unwrap().to_string();
        assert!(address.starts_with("amq.rabbitmq.reply-to."), "{address}");
        server.publish("", &address, message.text()).await;
        server.ack(&message);
    }
    for (mut client, body) in clients {
        assert_eq!(client.message().await.text(), body);
        client.close().await;
    }
    server.publish("", &address, "too late").await;

    server.rejected(consumer(REPLY_TO)).await.assert_channel(406, "");
    server.writer.publish(server.channel, route("", "rpc"), request(), b"no consumer");
    server.closed().await.assert_channel(406, "");
}

#[tokio::test]
async fn a_requeued_message_returns_to_its_position() {
    let (_broker, mut client) = start().await;
    client.call(durable("q", &[])).await;
    enqueue(&mut client, "q", &["a", "b", "c"]).await;
    client.get("q").await;
    let second = client.get("q").await;
    client.send(basic::Reject { delivery_tag: second.tag, requeue: true });
    client.replace_channel().await;
    assert_eq!(client.drain("q").await, ["a", "b", "c"]);
}

#[tokio::test]
async fn poison_messages_do_not_block_a_quorum_queue_without_a_delivery_limit() {
    let (_broker, mut client) = start().await;
    let quorum = || ("x-queue-type", string("quorum"));
    for (name, arguments, expected) in [
        ("quorum", vec![quorum()], "XaYbcXYXY"),
        ("limited", vec![quorum(), ("x-delivery-limit", AMQPValue::LongInt(2))], "XXXaYYYbc"),
        ("classic", vec![], "XXXX"),
    ] {
        client.call(durable(name, &arguments)).await;
        enqueue(&mut client, name, &["X", "a", "Y", "b", "c"]).await;
        client.call(basic::Qos { prefetch_count: 1, global: false }).await;
        let consumer_tag = client.call(consumer(name)).await.consumer_tag;
        let mut message = client.message().await;
        let mut received = message.text().to_owned();
        for _ in 1..expected.len() {
            match message.text() {
                "X" | "Y" => {
                    client.send(basic::Reject { delivery_tag: message.tag, requeue: true })
                }
                _ => client.ack(&message),
            }
            message = client.message().await;
            received += message.text();
        }
        assert_eq!(received, expected, "{name}");
        client.call(basic::Cancel { consumer_tag, nowait: false }).await;
    }
}

#[tokio::test]
async fn a_quorum_queue_appends_rejected_messages_but_not_those_of_a_closed_channel() {
    let (_broker, mut client) = start().await;
    client.call(durable("q", &[("x-queue-type", string("quorum"))])).await;
    enqueue(&mut client, "q", &["a", "b", "c", "d"]).await;
    for _ in 0..3 {
        client.get("q").await;
    }
    for delivery_tag in [2, 1] {
        client.send(basic::Nack { delivery_tag, multiple: false, requeue: true });
    }
    client.replace_channel().await;
    enqueue(&mut client, "q", &["e"]).await;
    assert_eq!(client.drain("q").await, ["c", "d", "b", "a", "e"]);
}

#[tokio::test]
async fn only_a_quorum_queue_counts_deliveries() {
    const COUNT: &str = "x-delivery-count";
    let (_broker, mut client) = start().await;
    for (kind, counts) in [("classic", [None; 3]), ("quorum", [None, Some(1), Some(2)])] {
        client.call(durable(kind, &[("x-queue-type", string(kind))])).await;
        enqueue(&mut client, kind, &["m"]).await;
        client.call(consumer(kind)).await;
        for count in counts {
            let message = client.message().await;
            assert_eq!(message.header(COUNT), count.map(AMQPValue::LongLongInt).as_ref(), "{kind}");
            client.send(basic::Reject { delivery_tag: message.tag, requeue: true });
        }
        client.replace_channel().await;
    }

    // The count replaces that of a message which was published again.
    client.drain("quorum").await;
    let properties = persistent().with_headers(table(&[(COUNT, AMQPValue::LongInt(7))]));
    client.publish_with(route("", "quorum"), properties, "m").await;
    assert_eq!(client.get("quorum").await.header(COUNT), Some(&AMQPValue::LongLongInt(0)));
}

/// The methods of Spring AMQP's `DirectReplyToMessageListenerContainer`, with the flags of Java's client.
#[tokio::test]
async fn a_passive_declare_ignores_its_flags() {
    const REPLY_TO: &str = "amq.rabbitmq.reply-to";
    let probe = |name: &str| queue::Declare { exclusive: true, auto_delete: true, ..passive(name) };
    let (broker, mut server) = start().await;
    server.call(durable("rpc", &[])).await;
    let mut client = Connection::open(&broker).await;
    client.call(probe("rpc")).await;
    client.call(basic::Qos { prefetch_count: 250, global: false }).await;
    let found = client.call(probe(REPLY_TO)).await;
    assert_eq!((found.message_count, found.consumer_count), (0, 1));
    client.call(basic::Consume { no_ack: true, ..consumer(REPLY_TO) }).await;
    client.publish_with(route("", "rpc"), persistent().with_reply_to(REPLY_TO.into()), "").await;

    let request = server.get("rpc").await;
    let address = request.properties.reply_to().as_ref().unwrap().to_string();
    assert_eq!(server.call(probe(&address)).await.consumer_count, 1);
    server.publish("", &address, "reply").await;
    assert_eq!(client.message().await.text(), "reply");
    server.rejected(probe("amq.rabbitmq.reply-to.unknown")).await.assert_channel(404, "");
}

#[tokio::test]
async fn line_breaks_are_removed_from_declared_names() {
    let (_broker, mut client) = start().await;
    assert_eq!(client.call(durable("a\nb\r", &[])).await.queue.as_str(), "ab");
    client.call(typed_exchange("x\r\n", "direct")).await;
    client.call(binding("ab\n", "\nx", "k\n")).await;
    client.publish("x", "k", "the key is kept").await;
    client.publish("x", "k\n", "routed").await;
    assert_eq!(client.drain("ab").await, ["routed"]);
    client.rejected(consumer("ab\n")).await.assert_channel(404, "");
    client.call(queue::Delete { queue: "ab\n".into(), ..Default::default() }).await;
    client.rejected(passive("ab")).await.assert_channel(404, "");
}
