//! A queue on the topic of a deleted SQS queue.

use logmill_engine::Principal;
use logmill_model::{DeploymentSpec, Header, Record, RecordBatch, Timestamp};

use super::{Bench, settings};
use crate::harness::topic;

/// Appends a record like a delayed message that was sent to `target` at `create_ts`.
async fn append(bench: &Bench, target: Option<&str>, create_ts: Timestamp) {
    let header = target.map(|name| Header::new(Header::SQS_DELAYED_FOR, name.to_owned()));
    let headers = header.into_iter().collect();
    let record = Record { key: None, value: Some("job".into()), headers, create_ts };
    let batch = RecordBatch::from_records([&record]).unwrap();
    bench.engine.topics().produce(&topic(), 0, batch).await.unwrap().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_drops_only_the_messages_that_were_delayed_when_its_predecessor_was_deleted() {
    let mut bench = Bench::new(settings()).await;
    let own = topic().to_string();
    let deleted_ts = bench.engine.now();
    append(&bench, Some(&own), deleted_ts).await;
    bench.mock_clock.advance(1000);
    append(&bench, Some(&own), deleted_ts).await;
    append(&bench, Some(&own), deleted_ts.plus_ms(1)).await;
    append(&bench, Some("another-topic"), deleted_ts).await;
    append(&bench, None, deleted_ts).await;
    let mut request = settings();
    let name = DeploymentSpec::QUEUE_PREDECESSOR_DELETED.to_owned();
    request.patch.config = Some(vec![(name, deleted_ts.0.to_string())]);
    bench.engine.deployments().deploy(&Principal::Operator, request).await.unwrap();
    bench.restart().await;
    let offsets: Vec<u64> = bench.receive(10).await.iter().map(|leased| leased.1).collect();
    assert_eq!(offsets, [0, 2, 3, 4]);
    bench.engine.shutdown().await.unwrap();
}
