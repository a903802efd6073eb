//! Noisy neighbors cannot starve other clients.
//!
//! A suite of its own, because an attack takes all cores from the brokers of other tests.
#![expect(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

use std::time::{Duration, Instant};

use logmill_tests::kafka::{Connection, record};
use logmill_tests::{
    Abuse, Attack, Broker, Connector, Neighbor, Program, Protocol, Setup, amqp, get, pubsub, redis,
    sqs,
};
use serde_json::json;
use tokio::runtime::Builder;
use tokio::sync::Mutex;

const PROGRAM: Program = Program::new(env!("CARGO_BIN_EXE_logmill-test-broker"));

/// Timeout for each operation of a well-behaved client.
const TIMEOUT: Duration = Duration::from_secs(5);

async fn promptly<T>(operation: &str, future: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(TIMEOUT, future).await;
    done.unwrap_or_else(|_| panic!("{operation} took more than {TIMEOUT:?}"))
}

/// Minimum duration of an attack.
const ATTACK_TIME: Duration = Duration::from_secs(3);

/// The broker's memory limit with default settings (`broker/internals/memory.md`), in bytes.
const MEMORY_MAX: u64 = 900 << 20;

/// Held during an attack. A broker shares the cores fairly among its own clients, but cannot
/// protect them from an attack on another test's broker.
static ATTACKING: Mutex<()> = Mutex::const_new(());

/// Exercises every protocol during the attacks.
async fn assert_served_during(attacks: &[Attack], memory_max: u64) {
    let _exclusive = ATTACKING.lock().await;
    let broker =
        Broker::start_with(PROGRAM, Setup::default().with_amqp().with_pubsub_and_redis()).await;
    let mut neighbor = Neighbor::new(&broker).await;
    broker.run("queue create side --on side").await.ok();
    broker.run("queue create amqp --on amqp").await.ok();
    let client = pubsub::Client::open(&broker).await;
    client.create_topic("side").await;
    client.subscribe("side", "side", Default::default()).await;
    for attack in attacks {
        attack.prepare(&broker).await;
    }
    // On the test's own thread, the well-behaved client would wait for the attackers, whatever the
    // broker does.
    let attackers = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut attacking = Vec::new();
    for &attack in attacks {
        let target = Connector::clone(&broker);
        attacking.push(attackers.spawn(async move { attack.start(&target).await }).await.unwrap());
    }
    let started = Instant::now();
    while started.elapsed() < ATTACK_TIME {
        promptly("ten records through a module", neighbor.work(10, Duration::ZERO)).await;
        let client = promptly("a connection", broker.client()).await;
        let name = || "honest".parse().unwrap();
        promptly("a pause", client.admin().pause(name())).await.unwrap();
        promptly("a resume", client.admin().resume(name())).await.unwrap();
        let mut kafka =
            promptly("a Kafka connection", Connection::authenticated(&broker, "")).await;
        assert_eq!(promptly("a Kafka produce", kafka.produce("side", &record("v", &[]))).await, 0);
        assert!(!promptly("a Kafka fetch", kafka.fetch("side")).await.is_empty());
        let receive = json!({"QueueUrl": "side"});
        assert_eq!(
            promptly("an SQS receive", sqs(&broker, "ReceiveMessage", &receive)).await.status,
            200
        );
        let mut amqp =
            promptly("an AMQP connection", Box::pin(amqp::Connection::open(&broker))).await;
        promptly("an AMQP publish", Box::pin(amqp.publish("", "amqp", "v"))).await;
        assert_eq!(promptly("an AMQP get", Box::pin(amqp.drain("amqp"))).await, ["v"]);
        Box::pin(use_pubsub_and_redis(&broker)).await;
        assert_eq!(promptly("a health check", get(&broker, "/healthz")).await.0, 200);
        assert_eq!(promptly("metrics", get(&broker, "/metrics")).await.0, 200);
    }
    let peak = broker.peak_memory();
    attackers.shutdown_background();
    assert!(peak < memory_max, "{attacks:?}: {} MB", peak / 1_000_000);
}

async fn use_pubsub_and_redis(broker: &Connector) {
    let client = promptly("a Pub/Sub connection", pubsub::Client::open(broker)).await;
    let messages = vec![pubsub::message("v", &[])];
    promptly("a Pub/Sub publish", client.publish("side", messages)).await.unwrap();
    promptly("a Pub/Sub pull", client.pull("side", 1)).await;
    let mut redis = promptly("a Redis connection", redis::Connection::open(broker)).await;
    let commands = ["XADD stream * f v", "XREVRANGE stream + - COUNT 1"];
    let replies = promptly("a Redis write and read", redis.pipeline(&commands)).await;
    assert_eq!(replies[1][0][0], replies[0]);
}

#[tokio::test]
async fn all_attacks_together_do_not_block_others() {
    assert_served_during(&Attack::ALL, MEMORY_MAX).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_unfinished_batches_do_not_block_others() {
    assert_served_during(&[Attack::Unfinished(1)], MEMORY_MAX).await;
    assert_served_during(&[Attack::Unfinished(1_900_000)], MEMORY_MAX).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_clients_without_a_hello_do_not_block_others() {
    assert_served_during(&[Attack::NoHello], MEMORY_MAX).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_looping_modules_do_not_block_others() {
    assert_served_during(&[Attack::Loops], MEMORY_MAX).await;
    assert_served_during(&[Attack::EndlessInits], MEMORY_MAX).await;
    assert_served_during(&[Attack::EndlessRouter, Attack::EndlessFilter], MEMORY_MAX).await;
}

#[tokio::test]
async fn requests_are_canceled_when_their_clients_disconnect() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 1).await;
    Attack::EndlessRouter.prepare(&broker).await;
    drop(Attack::EndlessRouter.start(&broker).await);
    promptly("a routed record", broker.produce("routed", &["k done"])).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_large_requests_do_not_block_others() {
    assert_served_during(&[Attack::Traces], MEMORY_MAX).await;
    assert_served_during(&[Attack::UnreadResponses], MEMORY_MAX / 3).await;
    assert_served_during(&[Attack::UnreadSubscriptions], MEMORY_MAX / 2).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_slow_and_idle_clients_do_not_block_others() {
    assert_served_during(&[Attack::SlowUploads], MEMORY_MAX).await;
    assert_served_during(&[Attack::IdleHttp], MEMORY_MAX).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_hostile_tcp_clients_do_not_block_others() {
    use Protocol::{Amqp, Http, Kafka, PubSub, Redis, Sns, Sqs};
    for protocol in [Kafka, Http, Sqs, Sns, Amqp, PubSub, Redis] {
        assert_served_during(&Abuse::ALL.map(|abuse| Attack::Tcp(protocol, abuse)), MEMORY_MAX)
            .await;
    }
}
