//! A queue on the topic of a deleted SQS queue.

use logmill_engine::{QueueDeclaration, RemoveIf};
use logmill_model::{DeploymentName, Header, Record, RecordBatch, Timestamp};
use logmill_wire::{DeployRequest, QueuePoll};

use super::{Bench, settings};
use crate::harness::changes::Changes;
use crate::harness::topic;

/// Appends a record like a delayed message that was sent to `target` at `create_ts`.
async fn append(bench: &Bench, target: Option<&str>, create_ts: Timestamp) {
    let header = target.map(|name| Header::new(Header::DELAYED_FOR, name.to_owned()));
    let headers = header.into_iter().collect();
    let record = Record { key: None, value: Some("job".into()), headers, create_ts };
    let batch = RecordBatch::from_records([&record]).unwrap();
    bench.engine.topics().produce(&topic(), 0, batch).await.unwrap().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_drops_only_the_messages_that_were_delayed_when_its_predecessor_was_deleted() {
    let mut bench = Bench::new(settings()).await;
    let own = topic().to_string();
    let name: DeploymentName = own.parse().unwrap();
    let declare =
        || Box::pin(bench.engine.declare_queue(QueueDeclaration::new(name.clone()), None));
    declare().await.unwrap();
    append(&bench, None, bench.engine.now()).await;
    bench.engine.remove_queue(name.clone(), RemoveIf::default()).await.unwrap();
    let deleted_ts = bench.engine.topics().record(&topic()).unwrap().queue_deleted_ts.unwrap();
    bench.mock_clock.advance(1000);
    append(&bench, Some(&own), deleted_ts).await;
    append(&bench, Some(&own), deleted_ts.plus_ms(1)).await;
    append(&bench, Some("another-topic"), deleted_ts).await;
    append(&bench, None, deleted_ts).await;
    declare().await.unwrap();
    // A whole specification does not replace the queue's history.
    let request = DeployRequest { name: name.clone(), complete: true, ..settings() };
    bench.engine.deploy(request).await.unwrap();
    bench.restart().await;
    let poll = QueuePoll { max: 10, wait_ms: 5000, ..QueuePoll::new(name) };
    let records = bench.send(poll).await.unwrap().records;
    assert_eq!(Vec::from_iter(records.iter().map(|(_, leased)| leased.offset.0)), [2, 3, 4]);
    bench.engine.shutdown().await.unwrap();
}
