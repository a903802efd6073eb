//! Exchanges, bindings, confirms and returns.

use logmill_tests::Connector;
use logmill_tests::amqp::{
    AMQPValue, Connection, Login, OPERATOR, basic, binding, channel, connection, consumer, durable,
    exchange, passive, persistent, queue, route, string, table, typed_exchange,
};

use super::start;

/// Declares a queue and binds it with each key.
async fn bound(client: &mut Connection, queue: &str, exchange: &str, keys: &[&str]) {
    client.call(durable(queue, &[])).await;
    for key in keys {
        client.call(binding(queue, exchange, key)).await;
    }
}

/// Publishes a message with each key, which is also its body.
async fn publish_keys(client: &mut Connection, exchange: &str, keys: &[&str]) {
    for key in keys {
        client.publish(exchange, key, key).await;
    }
}

#[tokio::test]
async fn exchanges_route_by_key() {
    let (_broker, mut client) = start().await;
    let keys = ["a", "a.b", "a.b.c", "a.*", "b", ""];

    client.call(typed_exchange("direct", "direct")).await;
    bound(&mut client, "exact", "direct", &["a.b", "a.b", ""]).await;
    bound(&mut client, "literal", "direct", &["a.*", "#"]).await;
    publish_keys(&mut client, "direct", &keys).await;
    assert_eq!(client.drain("exact").await, ["a.b", ""]);
    assert_eq!(client.drain("literal").await, ["a.*"]);

    client.call(typed_exchange("topic", "topic")).await;
    let cases: [(&str, &[&str], &[&str]); 4] = [
        ("one-word", &["a.*"], &["a.b", "a.*"]),
        ("any-words", &["a.#"], &["a", "a.b", "a.b.c", "a.*"]),
        ("everything", &["#"], &keys),
        ("overlapping", &["*.b", "a.b", "#.b"], &["a.b", "b"]),
    ];
    for (queue, patterns, _) in cases {
        bound(&mut client, queue, "topic", patterns).await;
    }
    publish_keys(&mut client, "topic", &keys).await;
    for (queue, _, expected) in cases {
        assert_eq!(client.drain(queue).await, expected, "{queue}");
    }

    // Celery gives an exchange and a queue the same name.
    client.call(typed_exchange("fanout", "fanout")).await;
    bound(&mut client, "fanout", "fanout", &["ignored", "also ignored"]).await;
    bound(&mut client, "w@host:é", "fanout", &[""]).await;
    publish_keys(&mut client, "fanout", &keys).await;
    for queue in ["fanout", "w@host:é"] {
        assert_eq!(client.drain(queue).await, keys, "{queue}");
        client.publish("", queue, "default").await;
        let message = client.try_get(queue, true).await.unwrap().unwrap();
        assert_eq!((&*message.exchange, &*message.routing_key), ("", queue));
    }

    for name in ["amq.direct", "amq.topic", "amq.fanout", "amq.headers", "amq.match"] {
        bound(&mut client, "predeclared", name, &["k"]).await;
        client.publish(name, "k", "m").await;
        let message = client.try_get("predeclared", true).await.unwrap().expect(name);
        assert_eq!((&*message.exchange, &*message.routing_key), (name, "k"));
    }

    let unbind = queue::Unbind {
        queue: "exact".into(),
        exchange: "direct".into(),
        routing_key: "a.b".into(),
        arguments: table(&[]),
    };
    client.call(unbind.clone()).await;
    client.call(unbind).await;
    publish_keys(&mut client, "direct", &keys).await;
    assert_eq!(client.drain("exact").await, [""]);

    // The bindings are deleted with their queue, and with their exchange.
    client.call(queue::Delete { queue: "exact".into(), ..Default::default() }).await;
    client.call(durable("exact", &[])).await;
    publish_keys(&mut client, "direct", &keys).await;
    assert!(client.drain("exact").await.is_empty());
    client.call(exchange::Delete { exchange: "topic".into(), ..Default::default() }).await;
    client.call(typed_exchange("topic", "topic")).await;
    publish_keys(&mut client, "topic", &keys).await;
    assert!(client.drain("everything").await.is_empty());
}

#[tokio::test]
async fn a_headers_exchange_compares_values_with_their_types() {
    let (_broker, mut client) = start().await;
    client.call(typed_exchange("x", "headers")).await;
    let number = || ("n", AMQPValue::LongInt(1));
    let color = || ("color", string("red"));
    let cases = [
        ("all", vec![number(), color()], vec!["both"]),
        (
            "any",
            vec![("x-match", string("any")), number(), color()],
            vec!["number", "color", "both"],
        ),
        ("text", vec![("x-match", string("all")), ("n", string("1"))], vec!["text"]),
    ];
    for (name, arguments, _) in &cases {
        client.call(durable(name, &[])).await;
        client.call(queue::Bind { arguments: table(arguments), ..binding(name, "x", "") }).await;
    }
    for (body, headers) in [
        ("number", vec![number()]),
        ("text", vec![("n", string("1"))]),
        ("color", vec![color()]),
        // The width of an integer does not matter.
        ("both", vec![("n", AMQPValue::LongLongInt(1)), color(), ("more", true.into())]),
        ("none", vec![]),
    ] {
        let properties = persistent().with_headers(table(&headers));
        client.publish_with(route("x", "ignored"), properties, body).await;
    }
    for (name, _, expected) in cases {
        assert_eq!(client.drain(name).await, expected, "{name}");
    }
}

#[tokio::test]
async fn a_headers_exchange_sees_the_headers_that_a_consumer_would() {
    let (_broker, mut client) = start().await;
    client.call(typed_exchange("x", "headers")).await;
    let death =
        vec![("x-match", string("all-with-x")), ("x-first-death-reason", string("rejected"))];
    let cases = [
        ("present", vec![("a", AMQPValue::Void)], vec!["table", "void", "empty"]),
        ("empty", vec![("a", string(""))], vec!["empty"]),
        ("internal", vec![("amqp-exchange", string("x"))], vec![]),
        ("dead", death, vec!["rejected"]),
    ];
    for (name, arguments, _) in &cases {
        client.call(durable(name, &[])).await;
        client.call(queue::Bind { arguments: table(arguments), ..binding(name, "x", "") }).await;
    }
    for (body, value) in [
        ("table", AMQPValue::FieldTable(table(&[]))),
        ("void", AMQPValue::Void),
        ("empty", string("")),
    ] {
        let properties = persistent().with_headers(table(&[("a", value)]));
        client.publish_with(route("x", ""), properties, body).await;
    }
    client.call(durable("q", &[("x-dead-letter-exchange", string("x"))])).await;
    client.publish("", "q", "rejected").await;
    let message = client.try_get("q", false).await.unwrap().unwrap();
    client.send(basic::Reject { delivery_tag: message.tag, requeue: false });
    for (name, _, expected) in cases {
        assert_eq!(client.drain(name).await, expected, "{name}");
    }
}

#[tokio::test]
async fn exchanges_route_to_exchanges_and_a_queue_gets_one_copy() {
    let (_broker, mut client) = start().await;
    client.call(typed_exchange("outer", "topic")).await;
    client.call(exchange::Declare { internal: true, ..typed_exchange("inner", "fanout") }).await;
    let link = exchange::Bind {
        destination: "inner".into(),
        source: "outer".into(),
        routing_key: "a.*".into(),
        ..Default::default()
    };
    client.call(link).await;
    bound(&mut client, "behind", "inner", &[""]).await;
    bound(&mut client, "both", "inner", &[""]).await;
    bound(&mut client, "both", "outer", &["#"]).await;
    publish_keys(&mut client, "outer", &["a.1", "b.1"]).await;
    let message = client.try_get("behind", true).await.unwrap().unwrap();
    assert_eq!((&*message.exchange, &*message.routing_key), ("outer", "a.1"));
    assert_eq!(client.drain("both").await, ["a.1", "b.1"]);

    let unlink = exchange::Unbind {
        destination: "inner".into(),
        source: "outer".into(),
        routing_key: "a.*".into(),
        ..Default::default()
    };
    client.call(unlink).await;
    publish_keys(&mut client, "outer", &["a.2"]).await;
    assert!(client.drain("behind").await.is_empty());
}

#[tokio::test]
async fn every_message_is_confirmed_and_an_unroutable_mandatory_one_is_returned_first() {
    const COUNT: u64 = 300;
    let (_broker, mut client) = start().await;
    bound(&mut client, "q", "amq.direct", &["known"]).await;
    for (exchange, key, is_routed) in
        [("amq.direct", "known", true), ("amq.direct", "other", false), ("", "missing", false)]
    {
        client.publish(exchange, key, "optional").await;
        assert!(client.received().is_empty());
        let mandatory = basic::Publish { mandatory: true, ..route(exchange, key) };
        let properties = persistent().with_message_id("id".into());
        client.publish_with(mandatory, properties.clone(), "mandatory").await;
        let returned = client.received();
        assert_eq!(returned.len(), usize::from(!is_routed), "{key}");
        for message in returned {
            assert_eq!((message.returned, message.text()), (Some(312), "mandatory"));
            assert_eq!((&*message.exchange, &*message.routing_key), (exchange, key));
            assert_eq!(message.properties, properties);
        }
    }
    assert_eq!(client.drain("q").await, ["optional", "mandatory"]);

    // Each channel numbers its own messages.
    client.replace_channel().await;
    let routes = [("amq.direct", "known"), ("", "q"), ("amq.direct", "other")];
    let mut routed = Vec::new();
    for (number, (exchange, key)) in (1..=COUNT).zip(routes.into_iter().cycle()) {
        let body = number.to_string();
        client.writer.publish(client.channel, route(exchange, key), persistent(), body.as_bytes());
        routed.extend((key != "other").then_some(body));
    }
    let mut unconfirmed: Vec<_> = (1..=COUNT).collect();
    while !unconfirmed.is_empty() {
        let ack = client.next::<basic::Ack>().await.unwrap();
        assert!(unconfirmed.contains(&ack.delivery_tag), "{ack:?}");
        let last = ack.delivery_tag;
        unconfirmed.retain(|&tag| if ack.multiple { tag > last } else { tag != last });
    }
    assert_eq!(client.drain("q").await, routed);

    // A close waits for earlier messages.
    client.writer.publish(client.channel, route("", "q"), persistent(), b"last");
    client.replace_channel().await;
    assert_eq!(client.drain("q").await, ["last"]);
}

#[tokio::test]
async fn concurrent_queue_deletions_neither_reject_nor_reorder_messages() {
    let (broker, mut client) = start().await;
    bound(&mut client, "stable", "amq.fanout", &[""]).await;
    let mut other = Connection::open(&broker).await;
    let is_done = std::cell::Cell::new(false);
    let churn = Box::pin(async {
        for _ in 0..20 {
            bound(&mut other, "brief", "amq.fanout", &[""]).await;
            other.call(queue::Delete { queue: "brief".into(), ..Default::default() }).await;
        }
        is_done.set(true);
    });
    let mut sent = Vec::new();
    let publish = Box::pin(async {
        let mut tag = 0_u64;
        while !is_done.get() {
            for (exchange, key) in [("amq.fanout", ""), ("", "brief")].repeat(4) {
                tag += 1;
                let method = route(exchange, key);
                let body = tag.to_string();
                client.writer.publish(client.channel, method, persistent(), body.as_bytes());
                client.writer.flush().await.unwrap();
                sent.extend(key.is_empty().then_some(body));
            }
            while client.next::<basic::Ack>().await.unwrap().delivery_tag < tag {}
        }
    });
    tokio::join!(churn, publish);
    // This would find any earlier nack.
    client.publish("", "brief", "unroutable").await;
    assert_eq!(broker.values("stable").await, sent);
}

#[tokio::test]
async fn virtual_hosts_share_nothing() {
    let (broker, mut root) = start().await;
    let login =
        Login { virtual_host: "/eu".to_owned(), ..Login::from_connector(&broker, OPERATOR) };
    let mut other = login.connect().await.unwrap();
    bound(&mut root, "q", "amq.fanout", &[""]).await;
    root.call(typed_exchange("x", "direct")).await;
    other.rejected(passive("q")).await.assert_channel(404, "q");
    other.call(typed_exchange("x", "topic")).await;
    bound(&mut other, "q", "amq.fanout", &[""]).await;
    for (client, body) in [(&mut root, "root"), (&mut other, "other")] {
        client.publish("amq.fanout", "", body).await;
        client.publish("", "q", body).await;
    }
    assert_eq!(broker.values("q").await, ["root", "root"]);
    assert_eq!(root.drain("q").await, ["root", "root"]);
    assert_eq!(other.drain("q").await, ["other", "other"]);
}

#[tokio::test]
async fn an_alternate_exchange_gets_what_no_binding_matches() {
    async fn is_returned(client: &mut Connection, key: &str) -> bool {
        let mandatory = basic::Publish { mandatory: true, ..route("main", key) };
        client.publish_with(mandatory, persistent(), key).await;
        !client.received().is_empty()
    }
    let (broker, mut client) = start().await;
    let main = || exchange::Declare {
        arguments: table(&[("alternate-exchange", string("other"))]),
        ..typed_exchange("main", "direct")
    };
    let remove = |name: &str| exchange::Delete { exchange: name.into(), ..Default::default() };
    client.call(main()).await;
    client
        .rejected(typed_exchange("main", "direct"))
        .await
        .assert_channel(406, "alternate-exchange");
    bound(&mut client, "known", "main", &["k"]).await;
    // The alternate does not exist yet, and then no longer.
    for _ in 0..2 {
        assert!(is_returned(&mut client, "lost").await);
        client.call(typed_exchange("other", "fanout")).await;
        assert!(is_returned(&mut client, "unbound").await);
        bound(&mut client, "rest", "other", &[""]).await;
        assert!(!is_returned(&mut client, "k").await);
        assert!(!is_returned(&mut client, "stray").await);
        assert_eq!(client.drain("known").await, ["k"]);
        assert_eq!(client.drain("rest").await, ["stray"]);
        client.call(remove("other")).await;
    }

    // Any connection may create it.
    let mut stranger = Connection::open(&broker).await;
    stranger.call(typed_exchange("other", "fanout")).await;
    bound(&mut client, "rest", "other", &[""]).await;
    assert!(!is_returned(&mut client, "linked").await);
    client.call(main()).await;
    assert!(!is_returned(&mut client, "redeclared").await);
    assert_eq!(client.drain("rest").await, ["linked", "redeclared"]);
    client.call(remove("other")).await;

    // An exchange without bindings uses its alternate, and counts as unused.
    client.call(remove("main")).await;
    client.call(typed_exchange("other", "fanout")).await;
    bound(&mut client, "rest", "other", &[""]).await;
    client.call(main()).await;
    assert!(!is_returned(&mut client, "k").await);
    client.call(exchange::Delete { if_unused: true, ..remove("main") }).await;
}

#[tokio::test]
async fn methods_and_a_close_wait_for_earlier_publishes_and_rejects() {
    let (broker, mut client) = start().await;
    client.call(durable("q", &[("x-dead-letter-exchange", string("amq.fanout"))])).await;
    bound(&mut client, "dead", "amq.fanout", &[""]).await;
    for count in 1..=5 {
        // The client sends each pair of requests in one write.
        client.writer.publish(client.channel, route("", "q"), persistent(), b"m");
        assert_eq!(client.call(passive("q")).await.message_count, 1);
        let delivery_tag = client.get("q").await.tag;
        client.send(basic::Reject { delivery_tag, requeue: false });
        assert_eq!(client.call(passive("dead")).await.message_count, count);
    }

    client.writer.publish(client.channel, route("", "q"), persistent(), b"last");
    client.close().await;
    assert_eq!(Connection::open(&broker).await.drain("q").await, ["last"]);
}

#[tokio::test]
async fn later_messages_do_not_overtake_one_that_is_retried() {
    let (broker, mut client) = start().await;
    client.call(durable("q", &[])).await;
    broker.run("topic create orders").await.ok();
    broker.run("binding create b --on orders --out q --pattern #").await.ok();
    // Writes to `orders` now fail with a transient error, while direct writes to `q` would succeed.
    broker.run("module pause b").await.ok();
    let sent = ["1", "2", "3", "4"];
    for (exchange, body) in ["orders", "", "orders", ""].into_iter().zip(sent) {
        client.writer.publish(client.channel, route(exchange, "q"), persistent(), body.as_bytes());
    }
    client.writer.flush().await.unwrap();
    let mut reader = Connection::open(&broker).await;
    assert_eq!(reader.call(passive("q")).await.message_count, 0);

    broker.run("module resume b").await.ok();
    while client.next::<basic::Ack>().await.unwrap().delivery_tag < 4 {}
    assert_eq!(reader.drain("q").await, sent);
}

/// Fills a new queue `q` until a message gets a nack. Returns the number of messages that got an ack.
async fn fill_queue(broker: &Connector, client: &mut Connection) -> u32 {
    client.call(durable("q", &[])).await;
    broker.run("topic alter q --retention-bytes 64KiB --on-full reject --yes").await.ok();
    let body = vec![b'x'; 40_000];
    let mut confirmed = 0;
    while client.try_publish(route("", "q"), persistent(), &body).await.unwrap() {
        confirmed += 1;
        assert!(confirmed < 10, "the queue accepts messages beyond its limit");
    }
    confirmed
}

#[tokio::test]
async fn a_message_that_a_full_queue_rejects_gets_a_nack() {
    let (broker, mut client) = start().await;
    let confirmed = fill_queue(&broker, &mut client).await;
    assert!(confirmed > 0);
    assert_eq!(client.call(passive("q")).await.message_count, confirmed);
}

#[tokio::test]
async fn a_full_queue_blocks_a_publisher_without_confirms() {
    let (broker, mut client) = start().await;
    let confirmed = fill_queue(&broker, &mut client).await;
    client.channel += 1;
    client.call(channel::Open {}).await;
    client.writer.publish(client.channel, route("", "q"), persistent(), b"waits");
    let reason = client.next::<connection::Blocked>().await.unwrap().reason;
    assert!(reason.as_str().contains("topic full"), "{reason}");

    broker.run("topic alter q --retention-bytes 10MiB --yes").await.ok();
    client.next::<connection::Unblocked>().await.unwrap();
    assert_eq!(client.call(passive("q")).await.message_count, confirmed + 1);
}

#[tokio::test]
async fn a_consumer_timeout_is_suspended_while_the_connection_is_blocked() {
    let (broker, mut client) = start().await;
    fill_queue(&broker, &mut client).await;
    for name in ["jobs", "clock"] {
        client.call(durable(name, &[("x-consumer-timeout", AMQPValue::LongInt(1000))])).await;
    }
    client.call(consumer("jobs")).await;
    client.channel += 1;
    client.call(channel::Open {}).await;
    client.writer.publish(client.channel, route("", "q"), persistent(), b"waits");
    client.next::<connection::Blocked>().await.unwrap();

    let mut other = Connection::open(&broker).await;
    other.publish("", "jobs", "acked").await;
    let job = client.message().await;
    client.ack(&job);
    client.writer.flush().await.unwrap();
    // A later delivery with the same timeout expires, so the job's time has passed too.
    other.publish("", "clock", "tick").await;
    other.get("clock").await;
    other.closed().await.assert_channel(406, "1000 ms");

    broker.run("topic alter q --retention-bytes 10MiB --yes").await.ok();
    client.next::<connection::Unblocked>().await.unwrap();
    assert_eq!(client.call(passive("jobs")).await.message_count, 0);

    other.publish("", "jobs", "ignored").await;
    assert_eq!(client.message().await.text(), "ignored");
    let closed = client.try_message().await.map(drop).unwrap_err();
    closed.assert_channel(406, "1000 ms");
}

#[tokio::test]
async fn later_messages_do_not_overtake_one_that_waits_for_a_full_queue() {
    let (broker, mut client) = start().await;
    fill_queue(&broker, &mut client).await;
    client.call(binding("q", "amq.fanout", "")).await;
    bound(&mut client, "free", "amq.fanout", &[""]).await;
    client.channel += 1;
    client.call(channel::Open {}).await;
    // The sequencer rejects only the first message.
    client.writer.publish(client.channel, route("amq.fanout", ""), persistent(), b"first");
    client.writer.publish(client.channel, route("", "free"), persistent(), b"second");
    client.next::<connection::Blocked>().await.unwrap();

    broker.run("topic alter q --retention-bytes 10MiB --yes").await.ok();
    assert_eq!(client.drain("free").await, ["first", "second"]);
}

#[tokio::test]
async fn a_binding_that_is_created_while_messages_wait_does_not_reorder_them() {
    let (broker, mut client) = start().await;
    fill_queue(&broker, &mut client).await;
    for name in ["early", "source", "late"] {
        client.call(durable(name, &[])).await;
    }
    client.channel += 1;
    client.call(channel::Open {}).await;
    // They are one batch. Both messages for `early` are submitted before `q` blocks the others.
    let names = ["early", "q", "source", "late", "early", "source", "late"];
    for (number, name) in names.into_iter().enumerate() {
        let body = number.to_string();
        client.writer.publish(client.channel, route("", name), persistent(), body.as_bytes());
    }
    client.next::<connection::Blocked>().await.unwrap();
    for name in ["early", "late"] {
        broker.run(&format!("binding create to-{name} --on source --out {name}")).await.ok();
    }

    broker.run("topic alter q --retention-bytes 10MiB --yes").await.ok();
    client.next::<connection::Unblocked>().await.unwrap();
    client.writer.publish(client.channel, route("", "source"), persistent(), b"7");
    assert_eq!(client.drain("early").await, ["0", "4", "7"]);
    assert_eq!(client.drain("source").await, ["2", "5", "7"]);
    assert_eq!(client.drain("late").await, ["3", "6", "7"]);
}
