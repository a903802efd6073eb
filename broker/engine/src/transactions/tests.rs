//! Tests the limits and errors of transactions.

use logmill_log::MemoryStore;
use logmill_model::{ProducerStamp, Record, TopicPolicy};
use logmill_wire::Fault;

use super::*;
use crate::{Engine, Options, Produce};

/// Produces one record in the transaction of a new producer, and aborts it.
async fn produce_and_abort(engine: &Engine, id: &str, topic: &TopicName) -> Result<(), Error> {
    let id: TransactionalId = id.parse().unwrap();
    let transactions = engine.transactions();
    let producer = transactions.register(&id, 60_000, None).await?;
    let partitions = [TopicPartition { topic: topic.clone(), partition: 0 }];
    transactions.add_partitions(&id, producer, &partitions).await?;
    let batch = RecordBatch::from_records(&[Record::default()]).unwrap();
    let stamp = ProducerStamp { id: producer.id, epoch: producer.epoch, first_sequence: 0 };
    let produce =
        Produce { producer: Some(stamp), transaction: Some(id.clone()), ..Produce::new(0, batch) };
    engine.topics().produce_all(topic, vec![produce]).await?.await?;
    transactions.end(&id, producer, TransactionResult::Abort).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_at_its_limit_of_aborted_ranges_is_reported_and_does_not_block_others() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new(Arc::new(MemoryStore::default()), dir.path().to_owned());
    let engine = Engine::open(options).await.unwrap();
    let full: TopicName = "full".parse().unwrap();
    let other: TopicName = "other".parse().unwrap();
    for topic in [&full, &other] {
        engine.topics().create(topic, 1, TopicPolicy::default()).await.unwrap();
    }
    for (id, is_reported) in [("a", false), ("b", true), ("c", true), ("d", true)] {
        Box::pin(produce_and_abort(&engine, id, &full)).await.unwrap();
        let problems = engine.status().await.problems();
        let has_problem = problems.iter().any(|problem| problem.text.starts_with("topic full has"));
        assert_eq!(has_problem, is_reported, "{id}: {problems:?}");
    }
    let rejected = Box::pin(produce_and_abort(&engine, "e", &full)).await.unwrap_err();
    assert_eq!(Fault::from(rejected).code, ErrorCode::QuotaExceeded);
    Box::pin(produce_and_abort(&engine, "f", &other)).await.unwrap();
    engine.shutdown().await.unwrap();
}

#[test]
fn only_the_permanent_errors_of_a_participant_keep_their_code() {
    for (code, expected) in [
        (ErrorCode::TransactionState, ErrorCode::TransactionState),
        (ErrorCode::Corrupt, ErrorCode::Corrupt),
        (ErrorCode::UnknownTopic, ErrorCode::Unavailable),
        (ErrorCode::ShuttingDown, ErrorCode::Unavailable),
    ] {
        let error = Error::ShardUnavailable { shard: ShardId(1), code, cause: String::new() };
        let fault = Fault::from(classify_shard_error(error));
        assert_eq!((fault.code, fault.retryable), (expected, expected == ErrorCode::Unavailable));
    }
}
