//! The AMQP listener. Except for Logmill's own features and limits, it must behave like RabbitMQ 3.10.

mod connections;
mod dead_letters;
mod definitions;
mod delivery;
mod errors;
mod hostile;
mod interop;
mod kept_topics;
mod lifetimes;
mod queue_arguments;
mod rights;
mod routing;

use logmill_tests::amqp::{Connection, passive};
use logmill_tests::{Broker, Setup, until};

use crate::PROGRAM;

/// A new broker, and a connection to it.
async fn start() -> (Broker, Connection) {
    let broker = Broker::start_with(PROGRAM, Setup::default().with_amqp()).await;
    let client = Connection::open(&broker).await;
    (broker, client)
}

/// Publishes to a queue through the default exchange.
async fn enqueue(client: &mut Connection, queue: &str, bodies: &[&str]) {
    for body in bodies {
        client.publish("", queue, body).await;
    }
}

/// Waits until a queue has this many messages that are not delivered.
async fn ready(client: &mut Connection, queue: &str, count: u32) {
    until(&format!("{queue} has {count} ready messages"), async || {
        (client.call(passive(queue)).await.message_count == count).then_some(())
    })
    .await;
}

/// Waits until a queue does not exist. Each check counts as a use of the queue.
async fn deleted(client: &mut Connection, queue: &str) {
    until(&format!("{queue} is deleted"), async || {
        let closed = client.try_call(passive(queue)).await.err()?;
        client.open_channel().await.unwrap();
        (closed.code == 404).then_some(())
    })
    .await;
}
