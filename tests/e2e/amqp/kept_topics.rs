//! What remains when a topic outlives its queue, and the topics of exchanges that other protocols name.

use logmill_client::TopicDescription;
use logmill_tests::amqp::{
    Connection, basic, binding, durable, exchange, persistent, queue, route, typed_exchange,
};
use logmill_tests::{Broker, sqs};
use logmill_wire::ops;
use serde_json::{Value, json};

use super::interop::subscribe;
use super::{enqueue, start};

async fn call_sqs(broker: &Broker, operation: &str, body: Value) -> Value {
    sqs(broker, operation, &body).await.json::<Value>(200).remove(0)
}

async fn delete(broker: &Broker, client: &mut Connection, name: &str, through: &str) {
    match through {
        "amqp" => {
            client.call(queue::Delete { queue: name.into(), ..Default::default() }).await;
        }
        "sqs" => {
            call_sqs(broker, "DeleteQueue", json!({"QueueUrl": name})).await;
        }
        _ => {
            broker.run(&format!("queue delete {name} --yes")).await.ok();
        }
    }
}

async fn is_routed(client: &mut Connection, exchange: &str, key: &str) -> bool {
    let mandatory = basic::Publish { mandatory: true, ..route(exchange, key) };
    client.publish_with(mandatory, persistent(), "probe").await;
    client.received().is_empty()
}

async fn describe(broker: &Broker, topic: &str) -> TopicDescription {
    let describe = ops::TopicDescribe { topic: topic.parse().unwrap() };
    broker.admin().await.call(describe).await.unwrap()
}

#[tokio::test]
async fn a_client_deletes_the_messages_of_a_native_queue_but_not_its_records() {
    let (broker, mut client) = start().await;
    for name in ["amqp", "sqs"] {
        broker.run(&format!("queue create {name} --on {name}")).await.ok();
        enqueue(&mut client, name, &["old"]).await;
        let policy = describe(&broker, name).await.policy;
        delete(&broker, &mut client, name, name).await;
        call_sqs(&broker, "CreateQueue", json!({"QueueName": name})).await;
        enqueue(&mut client, name, &["new"]).await;
        assert_eq!(client.drain(name).await, ["new"]);
        delete(&broker, &mut client, name, name).await;
        assert_eq!(client.call(durable(name, &[])).await.message_count, 0);
        assert_eq!(broker.values(name).await, ["old", "new"]);
        assert_eq!(describe(&broker, name).await.policy, policy, "the topic is the operator's");
    }
}

#[tokio::test]
async fn a_kept_topic_loses_only_the_bindings_that_clients_made_to_the_deleted_queue() {
    let (broker, mut client) = start().await;
    client.call(typed_exchange("x", "direct")).await;
    for through in ["amqp", "sqs", "cli"] {
        for is_declared in [true, false] {
            let name = format!("{through}-{is_declared}");
            let other = format!("other-{name}");
            if is_declared {
                client.call(durable(&name, &[])).await;
            } else {
                call_sqs(&broker, "CreateQueue", json!({"QueueName": name})).await;
            }
            broker.run(&format!("queue create {other} --on {name}")).await.ok();
            broker
                .run(&format!("binding create tap-{name} --on in-{name} --out {name}"))
                .await
                .ok();
            client.call(binding(&name, "x", &name)).await;
            client.call(binding(&other, "x", &other)).await;
            delete(&broker, &mut client, &name, through).await;

            assert!(!is_routed(&mut client, "x", &name).await, "{name}");
            assert!(is_routed(&mut client, "x", &other).await, "{name}");
            broker.run(&format!("produce in-{name} tapped")).await.ok();
            assert_eq!(client.drain(&other).await, ["probe", "tapped"], "{name}");
        }
    }
}

#[tokio::test]
async fn a_binding_to_a_missing_queue_can_be_removed() {
    let (broker, mut client) = start().await;
    broker.run("topic create q").await.ok();
    // This has the name of the binding to a queue `q`.
    let (destination, source) = ("q".into(), "amq.fanout".into());
    client.call(exchange::Bind { destination, source, ..Default::default() }).await;
    assert!(is_routed(&mut client, "amq.fanout", "").await);
    let (queue, exchange) = ("q".into(), "amq.fanout".into());
    client.call(queue::Unbind { queue, exchange, ..Default::default() }).await;
    assert!(!is_routed(&mut client, "amq.fanout", "").await);
}

#[tokio::test]
async fn a_queue_is_created_again_after_another_reader_kept_its_topic() {
    let (broker, mut client) = start().await;
    for (name, has_group, through_sqs) in
        [("a", true, false), ("b", false, false), ("c", true, true), ("d", false, true)]
    {
        client.call(durable(name, &[])).await;
        client.call(binding(name, "amq.direct", name)).await;
        enqueue(&mut client, name, &["read", "unread"]).await;
        if has_group {
            broker.run(&format!("consume {name} --group g{name} --max 1")).await.ok();
        } else {
            broker.run(&format!("queue create other-{name} --on {name}")).await.ok();
        }
        delete(&broker, &mut client, name, "amqp").await;
        if !has_group {
            delete(&broker, &mut client, &format!("other-{name}"), "cli").await;
        }
        assert!(broker.has_topic(name).await);
        assert!(!is_routed(&mut client, "amq.direct", name).await, "{name}");
        if through_sqs {
            call_sqs(&broker, "CreateQueue", json!({"QueueName": name})).await;
        } else {
            client.call(durable(name, &[])).await;
        }
        enqueue(&mut client, name, &["new"]).await;
        assert_eq!(client.drain(name).await, ["new"], "{name}");
    }
}

#[tokio::test]
async fn a_queue_gives_its_retention_to_the_topic_that_it_adopts() {
    let (broker, mut client) = start().await;
    subscribe(&broker).await;
    let retention = async || {
        let policy = describe(&broker, "q").await.policy;
        (policy.retention_time_ms, policy.remove_processed)
    };
    for _ in 0..2 {
        client.call(durable("q", &[])).await;
        assert_eq!(retention().await, (None, true));
        delete(&broker, &mut client, "q", "amqp").await;
        let create = json!({"QueueName": "q", "Attributes": {"MessageRetentionPeriod": "60"}});
        call_sqs(&broker, "CreateQueue", create).await;
        assert_eq!(retention().await, (Some(60_000), false));
        delete(&broker, &mut client, "q", "sqs").await;
    }
}

#[tokio::test]
async fn a_queue_does_not_take_over_a_topic_that_something_reads() {
    let (broker, mut client) = start().await;
    subscribe(&broker).await;
    let create = json!({"QueueName": "q", "Attributes": {"MessageRetentionPeriod": "600"}});
    call_sqs(&broker, "CreateQueue", create).await;
    broker.run("queue create audit --on q").await.ok();
    let policy = describe(&broker, "q").await.policy;
    delete(&broker, &mut client, "q", "amqp").await;
    client.call(durable("q", &[])).await;
    assert_eq!(describe(&broker, "q").await.policy, policy);
    delete(&broker, &mut client, "q", "amqp").await;
    call_sqs(&broker, "CreateQueue", json!({"QueueName": "q"})).await;
    assert_eq!(describe(&broker, "q").await.policy, policy);
}

#[tokio::test]
async fn a_queue_keeps_the_retention_that_an_operator_gave_to_the_topic_of_a_client() {
    for setting in ["--retention-time 90d", "--retention-bytes 1GiB"] {
        let (broker, mut client) = start().await;
        subscribe(&broker).await;
        call_sqs(&broker, "CreateQueue", json!({"QueueName": "q"})).await;
        broker.run(&format!("topic alter q {setting} --yes")).await.ok();
        let policy = describe(&broker, "q").await.policy;
        enqueue(&mut client, "q", &["kept"]).await;
        delete(&broker, &mut client, "q", "sqs").await;
        client.call(durable("q", &[])).await;
        assert_eq!(describe(&broker, "q").await.policy, policy);
        delete(&broker, &mut client, "q", "amqp").await;
        call_sqs(&broker, "CreateQueue", json!({"QueueName": "q"})).await;
        assert_eq!(describe(&broker, "q").await.policy, policy);
        assert_eq!(broker.values("q").await, ["kept"]);
    }
}

#[tokio::test]
async fn a_client_neither_takes_over_nor_deletes_the_topic_of_an_operator() {
    let (broker, mut client) = start().await;
    for name in ["q", "native", "declared"] {
        let create = format!(
            "topic create {name} --remove-processed --retention-time 30d --on-unprocessed drop"
        );
        broker.run(&create).await.ok();
    }
    let policy = describe(&broker, "q").await.policy;
    broker.run("queue create q --on q").await.ok();
    broker.run("queue create audit --on q").await.ok();
    subscribe(&broker).await;
    broker.run("queue create native --on native").await.ok();
    client.call(durable("declared", &[])).await;
    for (name, through) in [("q", "sqs"), ("native", "amqp"), ("declared", "amqp")] {
        delete(&broker, &mut client, name, through).await;
        let create = json!({"QueueName": name, "Attributes": {"MessageRetentionPeriod": "60"}});
        sqs(&broker, "CreateQueue", &create).await.rejected(400, "does not apply");
        call_sqs(&broker, "CreateQueue", json!({"QueueName": name})).await;
        delete(&broker, &mut client, name, "sqs").await;
        client.call(durable(name, &[])).await;
        delete(&broker, &mut client, name, "amqp").await;
        assert_eq!(describe(&broker, name).await.policy, policy, "{name}");
    }
}

#[tokio::test]
async fn a_native_binding_does_not_change_a_predeclared_exchange() {
    let (broker, mut client) = start().await;
    broker.run("binding create tap --on exchange..amq.fanout --out tap").await.ok();
    assert!(describe(&broker, "exchange..amq.fanout").await.policy.route_only);
    client.call(durable("q", &[])).await;
    client.call(binding("q", "amq.fanout", "")).await;
    client.publish("amq.fanout", "some.key", "m").await;
    assert_eq!(client.drain("q").await, ["m"]);
    assert_eq!(broker.values("tap").await, ["m"]);
    delete(&broker, &mut client, "q", "amqp").await;
    broker.run("binding delete tap --yes").await.ok();
    assert!(!broker.has_topic("exchange..amq.fanout").await);
}

#[tokio::test]
async fn the_topic_of_an_exchange_or_sns_topic_is_not_created_on_first_use() {
    let (broker, _client) = start().await;
    for (command, topic) in [
        ("binding create tap --on exchange..x --out tap", "exchange..x"),
        ("binding create tap --on in --out topic..x", "topic..x"),
        ("queue create q --on exchange..amq.fanout", "exchange..amq.fanout"),
        ("produce exchange..amq.fanout m", "exchange..amq.fanout"),
    ] {
        assert_ne!(broker.run(command).await.code, Some(0), "{command}");
        assert!(!broker.has_topic(topic).await, "{command}");
    }
}

#[tokio::test]
async fn the_audit_entry_of_a_removal_names_the_deleted_bindings_and_topics() {
    let (broker, mut client) = start().await;
    client.call(typed_exchange("x", "fanout")).await;
    client.call(durable("q", &[])).await;
    client.call(binding("q", "x", "")).await;
    broker.run("binding create archive --on exchange..x --out log").await.ok();
    client.call(durable("other", &[])).await;
    broker.run("binding create feed --on exchange..x --out other").await.ok();
    delete(&broker, &mut client, "other", "command").await;
    client.call(binding("q", "amq.fanout", "")).await;
    delete(&broker, &mut client, "q", "amqp").await;
    client.call(exchange::Delete { exchange: "x".into(), ..Default::default() }).await;
    let entries: Vec<Value> = broker.run("audit -o json").await.ok().json();
    for (operation, expected) in [
        ("module.delete", r#"topics=["other"] deployments=["feed"]"#),
        ("queue.remove", r#"topics=["exchange..amq.fanout","q"] deployments=["binding.."#),
        ("topic.remove", r#"deployments=["archive"]"#),
    ] {
        let entry = entries.iter().find(|entry| entry["operation"] == operation).unwrap();
        assert!(entry["detail"].as_str().unwrap().contains(expected), "{entry}");
    }
}
