//! Produces a hundred orders and waits until all are durable.
//!
//! ```text
//! $ cargo run -p logmill-example-clients --bin example-produce -- orders
//! 100 orders are durable in orders; the last one is at partition 0, offset 99
//! ```
//!
//! Sending is pipelined: `send` returns when the record is in a batch, and its handle resolves when
//! the batch is durable. An error says whether anything was stored, and whether a retry may help.
#![expect(clippy::print_stdout, reason = "an example prints what it did")]

use anyhow::Context;
use logmill_client::{Client, ConnectOptions, Header, Record, TopicName};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let topic = std::env::args().nth(1).context("no topic; use example-produce TOPIC")?;
    let topic: TopicName = topic.parse()?;
    let client = Client::connect(ConnectOptions::discover(None)?).await?;
    let producer = client.producer(topic.clone()).await?;

    let mut deliveries = Vec::new();
    for number in 0..100 {
        let order = Record {
            // Orders of one customer stay in order, since they have the same key.
            key: Some(format!("customer-{}", number % 7).into()),
            value: Some(format!(r#"{{"order":{number},"amount":{}}}"#, number * 3).into()),
            headers: vec![Header::new("content-type", "application/json")],
            ..Record::default()
        };
        deliveries.push(producer.send(order).await?);
    }
    let mut last = None;
    for delivery in deliveries {
        last = Some(delivery.wait().await?);
    }

    let last = last.context("a hundred were sent")?;
    let partition = last.partition;
    let offset = last.offset;
    println!(
        "100 orders are durable in {topic}; the last one is at partition {partition}, offset {offset}"
    );
    client.close().await;
    Ok(())
}
