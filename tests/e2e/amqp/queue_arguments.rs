//! Priorities, length limits and the single active consumer.

use logmill_tests::amqp::{
    AMQPValue, Connection, basic, binding, consumer, durable, passive, persistent, route, string,
    table,
};

use super::dead_letters::deaths;
use super::{enqueue, ready, start};

/// Declares the queue `q` with a maximum length of 2, and the queue `dead` for its dead letters.
async fn declare_limited(client: &mut Connection, overflow: &str) {
    let arguments = [
        ("x-max-length", AMQPValue::LongInt(2)),
        ("x-overflow", string(overflow)),
        ("x-dead-letter-exchange", string("")),
        ("x-dead-letter-routing-key", string("dead")),
    ];
    client.call(durable("q", &arguments)).await;
    client.call(durable("dead", &[])).await;
}

#[tokio::test]
async fn only_the_property_gives_a_message_its_priority() {
    let (_broker, mut client) = start().await;
    client.call(durable("q", &[("x-max-priority", AMQPValue::LongInt(5))])).await;
    let header = persistent().with_headers(table(&[("priority", AMQPValue::LongInt(5))]));
    client.publish_with(route("", "q"), header, "a").await;
    for (body, priority) in [("b", 3), ("c", 5), ("d", 9), ("e", 0), ("f", 3)] {
        client.publish_with(route("", "q"), persistent().with_priority(priority), body).await;
    }
    let first = client.get("q").await;
    assert_eq!(first.properties, persistent().with_priority(5));
    client.send(basic::Reject { delivery_tag: first.tag, requeue: true });
    client.call(consumer("q")).await;
    for body in ["c", "d", "b", "f", "a", "e"] {
        assert_eq!(client.message().await.text(), body);
    }
}

#[tokio::test]
async fn a_queue_that_is_too_long_dead_letters_its_head() {
    let (_broker, mut client) = start().await;
    declare_limited(&mut client, "drop-head").await;
    enqueue(&mut client, "q", &["a", "b", "c", "d"]).await;
    assert_eq!(client.call(passive("q")).await.message_count, 2);
    assert_eq!(client.drain("q").await, ["c", "d"]);
    for body in ["a", "b"] {
        let dead = client.get("dead").await;
        assert_eq!((dead.text(), deaths(&dead)), (body, vec!["q maxlen 1 /q".to_owned()]));
    }
}

#[tokio::test]
async fn a_burst_for_a_consumer_with_room_does_not_overflow() {
    let (_broker, mut client) = start().await;
    declare_limited(&mut client, "drop-head").await;
    client.call(consumer("q")).await;
    client.publish("", "q", "first").await;
    client.message().await;
    for number in 0..500 {
        let body = number.to_string();
        client.writer.publish(client.channel, route("", "q"), persistent(), body.as_bytes());
    }
    for number in 0..500 {
        assert_eq!(client.message().await.text(), number.to_string());
    }
}

#[tokio::test]
async fn a_full_queue_rejects_exactly_its_excess_and_other_queues_get_it() {
    for (overflow, dead) in [("reject-publish", &[][..]), ("reject-publish-dlx", &["c", "d", "e"])]
    {
        let (_broker, mut client) = start().await;
        declare_limited(&mut client, overflow).await;
        client.call(durable("other", &[])).await;
        for queue in ["q", "other"] {
            client.call(binding(queue, "amq.fanout", "")).await;
        }
        for body in ["a", "b", "c"] {
            let to_both = route("amq.fanout", "");
            client.writer.publish(client.channel, to_both, persistent(), body.as_bytes());
        }
        // One confirm may cover both messages.
        if client.next::<basic::Ack>().await.unwrap().delivery_tag == 1 {
            client.next::<basic::Ack>().await.unwrap();
        }
        assert_eq!(client.next::<basic::Nack>().await.unwrap().delivery_tag, 3);
        for (method, body) in [(route("amq.fanout", ""), b"d"), (route("", "q"), b"e")] {
            assert!(!client.try_publish(method, persistent(), body).await.unwrap());
        }
        assert_eq!(client.get("q").await.text(), "a");
        client.publish("", "q", "f").await;
        assert_eq!(client.drain("q").await, ["b", "f"]);
        assert_eq!(client.drain("other").await, ["a", "b", "c", "d"]);
        ready(&mut client, "dead", dead.len() as u32).await;
        assert_eq!(client.drain("dead").await, dead);
    }
}

#[tokio::test]
async fn only_the_oldest_consumer_of_a_single_active_queue_gets_messages() {
    let (broker, mut first) = start().await;
    let single = [("x-single-active-consumer", AMQPValue::Boolean(true))];
    first.call(durable("q", &single)).await;
    let mut second = Connection::open(&broker).await;
    let mut third = Connection::open(&broker).await;
    let consumer_tag = first.call(consumer("q")).await.consumer_tag;
    second.call(consumer("q")).await;
    third.call(consumer("q")).await;
    enqueue(&mut first, "q", &["a", "b"]).await;
    for body in ["a", "b"] {
        assert_eq!(first.message().await.text(), body);
    }
    first.call(basic::Cancel { consumer_tag, nowait: false }).await;
    enqueue(&mut first, "q", &["c"]).await;
    assert_eq!(second.message().await.text(), "c");
    second.close().await;
    assert_eq!(third.message().await.text(), "c");
}
