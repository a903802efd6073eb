//! Nobody can block the rest, whatever they take.

use std::time::{Duration, Instant};

use logmill_tests::kafka::{Connection, record};
use logmill_tests::{Abuse, Attack, Broker, Neighbor, Protocol, get, sqs};
use serde_json::json;

use crate::PROGRAM;

/// How long a client waits for anything at most.
const PATIENCE: Duration = Duration::from_secs(5);

async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(PATIENCE, future).await;
    done.unwrap_or_else(|_| panic!("{what} took more than {PATIENCE:?}"))
}

/// How long an attack lasts at least.
const LASTS: Duration = Duration::from_secs(3);

/// What the broker may use of memory with its default settings (`broker/docs/memory.md`), in bytes.
const MEMORY: u64 = 900 << 20;

/// Uses the broker in every way while it is attacked.
async fn is_served_during(attacks: &[Attack], memory_max: u64) {
    let broker = Broker::start(PROGRAM).await;
    let mut neighbor = Neighbor::new(&broker).await;
    broker.run("queue create side --on side").await.ok();
    for attack in attacks {
        attack.prepare(&broker).await;
    }
    let mut attacking = Vec::new();
    for attack in attacks {
        attacking.push(attack.start(&broker).await);
    }
    let started = Instant::now();
    while started.elapsed() < LASTS {
        soon("ten records through a module", neighbor.work(10, Duration::ZERO)).await;
        let client = soon("a connection", broker.client()).await;
        let name = || "honest".parse().unwrap();
        soon("a pause", client.admin().pause(name())).await.unwrap();
        soon("going on", client.admin().resume(name())).await.unwrap();
        let mut kafka = soon("a Kafka connection", Connection::authenticated(&broker, "")).await;
        assert_eq!(soon("a Kafka produce", kafka.produce("side", &record("v", &[]))).await, 0);
        assert!(!soon("a Kafka fetch", kafka.fetch("side")).await.is_empty());
        let receive = json!({"QueueUrl": "side"});
        assert_eq!(
            soon("an SQS receive", sqs(&broker, "ReceiveMessage", &receive)).await.status,
            200
        );
        assert_eq!(soon("a health check", get(&broker, "/healthz")).await.0, 200);
        assert_eq!(soon("metrics", get(&broker, "/metrics")).await.0, 200);
    }
    let peak = broker.peak_memory();
    assert!(peak < memory_max, "{attacks:?}: {} MB", peak / 1_000_000);
}

#[tokio::test]
async fn all_together_block_nobody() {
    is_served_during(&Attack::ALL, MEMORY).await;
}

#[tokio::test]
async fn unfinished_batches_block_nobody() {
    is_served_during(&[Attack::Unfinished(1)], MEMORY).await;
    is_served_during(&[Attack::Unfinished(1_900_000)], MEMORY).await;
}

#[tokio::test]
async fn clients_without_a_hello_block_nobody() {
    is_served_during(&[Attack::NoHello], MEMORY).await;
}

#[tokio::test]
async fn endless_modules_block_nobody() {
    is_served_during(&[Attack::Loops], MEMORY).await;
    is_served_during(&[Attack::EndlessInits], MEMORY).await;
    is_served_during(&[Attack::EndlessRouter, Attack::EndlessFilter], MEMORY).await;
}

#[tokio::test]
async fn what_clients_have_asked_for_ends_when_they_are_gone() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 1).await;
    Attack::EndlessRouter.prepare(&broker).await;
    drop(Attack::EndlessRouter.start(&broker).await);
    soon("a routed record", broker.produce("routed", &["k done"])).await;
}

#[tokio::test]
async fn large_requests_block_nobody() {
    is_served_during(&[Attack::Traces], MEMORY).await;
    is_served_during(&[Attack::UnreadResponses], MEMORY / 3).await;
    is_served_during(&[Attack::UnreadSubscriptions], MEMORY / 2).await;
}

#[tokio::test]
async fn slow_and_idle_clients_block_nobody() {
    is_served_during(&[Attack::SlowUploads], MEMORY).await;
    is_served_during(&[Attack::IdleHttp], MEMORY).await;
}

#[tokio::test]
async fn hostile_tcp_clients_block_nobody() {
    for protocol in [Protocol::Kafka, Protocol::Http, Protocol::Sqs] {
        is_served_during(&Abuse::ALL.map(|abuse| Attack::Tcp(protocol, abuse)), MEMORY).await;
    }
}
