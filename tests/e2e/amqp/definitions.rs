//! The conversion of RabbitMQ's definitions to a project file.

use logmill_tests::DataDir;
use logmill_tests::amqp::{AMQPValue, binding, durable, passive, queue, string, typed_exchange};
use serde_json::json;

use super::start;
use crate::PROGRAM;

#[tokio::test]
async fn converted_definitions_route_messages_and_accept_the_declarations_of_their_clients() {
    let exchange = |name: &str, kind: &str| json!({"name": name, "vhost": "/", "type": kind, "durable": true, "arguments": {}});
    let queue = |name: &str, arguments| json!({"name": name, "vhost": "/", "type": "classic", "durable": true, "arguments": arguments});
    let bound = |source: &str, queue: &str, key: &str| {
        json!({"source": source, "vhost": "/", "destination": queue, "destination_type": "queue",
            "routing_key": key, "arguments": {}})
    };
    let definitions = json!({
        "rabbit_version": "3.10.8",
        "users": [{"name": "guest", "password_hash": "secret"}],
        "parameters": [],
        "policies": [
            {"name": "rest", "pattern": ".*", "definition": {"max-length": 7, "ha-mode": "all"}},
            {"name": "short", "pattern": "^last", "apply-to": "queues", "priority": 1,
                "definition": {"max-length": 1, "dead-letter-exchange": "amq.fanout"}},
        ],
        "exchanges": [exchange("shop", "topic"), exchange("later", "x-delayed-message")],
        "queues": [
            queue("orders:new", json!({"x-max-priority": 9, "x-max-length": 7, "x-team": "a"})),
            queue("last", json!({})),
            queue("replaced", json!({})),
            queue("log", json!({"x-queue-type": "stream"})),
        ],
        "bindings": [
            bound("shop", "orders:new", "order.*"),
            bound("shop", "last", "#"),
            bound("amq.fanout", "replaced", ""),
            bound("shop", "log", "#"),
        ],
    });
    let dir = DataDir::new();
    let file = dir.path().join("definitions.json");
    std::fs::write(&file, definitions.to_string()).unwrap();
    let [path, file] = [dir.path(), &file].map(|path| path.to_str().unwrap());
    let converted = PROGRAM.run(&["export", "--rabbitmq", file, "--dir", path]).await.ok();
    let omitted = ["users (1)", "ha-mode", "exchange 'later'", "queue 'log'", "'shop' to 'log'"];
    assert!(omitted.iter().all(|what| converted.stderr.contains(what)), "{converted}");
    assert_eq!(converted.stderr.lines().count(), omitted.len(), "{converted}");

    let (broker, mut client) = start().await;
    broker.logmill(&["apply", path]).await.ok();
    client.publish("shop", "order.1", "a").await;
    client.publish("shop", "refund.1", "b").await;
    assert_eq!(client.get("replaced").await.text(), "a");
    assert_eq!(client.drain("last").await, ["b"]);
    assert_eq!(client.call(passive("orders:new")).await.message_count, 1);

    let number = AMQPValue::LongInt;
    let arguments =
        [("x-max-priority", number(9)), ("x-max-length", number(7)), ("x-team", string("a"))];
    client.call(durable("orders:new", &arguments)).await;
    client.call(durable("last", &[])).await;
    client.call(typed_exchange("shop", "topic")).await;
    client.call(binding("orders:new", "shop", "order.*")).await;
    let plan = broker.logmill(&["plan", path]).await.ok();
    assert!(plan.stdout.contains("No changes"), "{plan}");
    let (queue, exchange, routing_key) = ("orders:new".into(), "shop".into(), "order.*".into());
    client.call(queue::Unbind { queue, exchange, routing_key, ..Default::default() }).await;
    client.publish("shop", "order.2", "c").await;
    assert_eq!(client.drain("orders:new").await, ["a"]);

    std::fs::write(file, "{}").unwrap();
    PROGRAM.run(&["export", "--rabbitmq", file]).await.rejected(1, "export_definitions");
}
