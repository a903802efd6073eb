//! The cost and the limits of large collecting windows on a broker.

use logmill_client::{Producer, Record, Timestamp};
use logmill_tests::{Broker, Setup, files, soaks, until, within};
use serde_json::{Value, json};

use super::component::Component;
use crate::PROGRAM;

#[tokio::test]
#[ignore = "long"]
async fn long_running_large_windows_are_cheap_complete_and_deleted() {
    let config = Some("journal_file_bytes = \"1MiB\"\n".to_owned());
    let broker = Broker::start_with(PROGRAM, Setup { config, ..Setup::default() }).await;
    let settings =
        json!({"on": ["in"], "out": ["out"], "event_time": "create-time", "grace": "0s"});
    let project = Component::build("rust").await.project(&settings);
    broker.logmill(&["module", "deploy", project.path().to_str().unwrap()]).await.ok();
    broker.run("module limits conformance --deadline 20s").await.ok();
    let client = broker.client().await;
    let producer = client.producer("in".parse().unwrap()).await.unwrap();

    // A list in one entry would be written again in each commit, so there must be many.
    let before = written_bytes(&broker);
    for first in (1..=1500).step_by(10) {
        send(&producer, (first..first + 10).map(|time_ms| (time_ms, reading(100)))).await;
    }
    close(&broker, &producer, 10_000, 1500).await;
    let written = written_bytes(&broker) - before;
    assert!(written <= 20 * 1500 * 100, "{written} bytes");

    send(&producer, (0..120).map(|_| (10_000, reading(10_000)))).await;
    close(&broker, &producer, 20_000, 120).await;

    // One call cannot delete this many, and the first attempt to close them fails.
    let count = if soaks() { 100_000 } else { 12_000 };
    send(&producer, (0..count).map(|index| (20_000 + index % 10_000, reading(1)))).await;
    send(
        &producer,
        [(30_000, json!([["set", "broken", ""]])), (30_000, json!([["delete", "broken"]]))],
    )
    .await;
    assert_eq!(broker.settled("conformance").await.counts.dead_lettered, 1);
    broker.run("dlq redrive conformance").await.ok();
    close(&broker, &producer, 30_000, count).await;
}

fn reading(bytes: usize) -> Value {
    json!([["collect", "all-tumbling", "v".repeat(bytes)]])
}

async fn send(producer: &Producer, records: impl IntoIterator<Item = (u64, Value)>) {
    let mut deliveries = Vec::new();
    for (time_ms, commands) in records {
        let value = Some(commands.to_string().into());
        let create_ts = Timestamp(time_ms);
        let record = Record { key: Some("k".into()), value, create_ts, ..Record::default() };
        deliveries.push(producer.send(record).await.unwrap());
    }
    for delivery in deliveries {
        within("an ack", delivery.wait()).await.unwrap();
    }
}

/// Closes a window, checks its result, and waits until its entries are deleted.
async fn close(broker: &Broker, producer: &Producer, end_ms: u64, count: u64) {
    send(producer, [(end_ms, json!([]))]).await;
    broker.settled("conformance").await;
    let admin = broker.admin().await;
    until("the entries are deleted", async || {
        let entries = admin.state("conformance".parse().unwrap(), "k").await.unwrap();
        entries.is_empty().then_some(())
    })
    .await;
    let expected = format!("{}..{end_ms} {count}", end_ms - 10_000);
    assert_eq!(broker.values("out").await.last(), Some(&expected));
}

/// The size of the data directory, without preallocated space.
fn written_bytes(broker: &Broker) -> usize {
    let contents = files(broker.data().path()).into_iter().flat_map(std::fs::read);
    contents.filter_map(|bytes| bytes.iter().rposition(|byte| *byte != 0)).sum()
}
