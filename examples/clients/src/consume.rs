//! Reads a topic from its first record to its durable end, and prints key and value of each.
//!
//! ```text
//! $ cargo run -p logmill-example-clients --bin example-consume -- orders
//! 0/0 customer-0 {"order":0,"amount":0}
//! 0/1 customer-1 {"order":1,"amount":3}
//! …
//! ```
//!
//! The broker sends only as much as the subscriber has requested, so a slow reader costs it
//! nothing.
#![expect(clippy::print_stdout, reason = "an example prints what it did")]

use anyhow::Context;
use logmill_client::{Client, ConnectOptions, SubscribeOptions};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let topic = std::env::args().nth(1).context("no topic; use example-consume TOPIC")?;
    let client = Client::connect(ConnectOptions::discover(None)?).await?;
    // Without `until_end` it waits for new records.
    let options = SubscribeOptions::new(topic.parse()?).until_end();
    let mut records = client.subscribe(options).await?;

    while let Some(consumed) = records.next().await {
        let consumed = consumed?;
        let text = |bytes: Option<&[u8]>| {
            bytes.map_or_else(|| "-".into(), |bytes| String::from_utf8_lossy(bytes).into_owned())
        };
        let key = &consumed.record.key;
        let value = &consumed.record.value;
        let key = text(key.as_deref());
        let value = text(value.as_deref());
        println!("{}/{} {key} {value}", consumed.partition, consumed.offset);
    }
    client.close().await;
    Ok(())
}
