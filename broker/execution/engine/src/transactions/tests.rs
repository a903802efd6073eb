//! Tests the limits and errors of transactions.

use logmill_log::MemoryStore;
use logmill_model::{BudgetKind, ProducerStamp, Record, Rights, Timestamp, TopicPolicy};
use logmill_wire::Fault;

use super::*;
use crate::limits::IDLE_PARTICIPANTS_MAX;
use crate::{Budgets, CatalogError, Engine, Options, Produce, ProduceRequest, StateError, Token};

/// Produces one record in the transaction of a new producer, and aborts it.
async fn produce_and_abort(engine: &Engine, id: &str, topic: &TopicName) -> Result<(), Error> {
    let id: TransactionalId = id.parse().unwrap();
    let transactions = engine.transactions();
    let producer = transactions.register(&Principal::Operator, &id, 60_000, None).await?;
    let partitions = [TopicPartition { topic: topic.clone(), partition: 0 }];
    transactions.add_partitions(&id, producer, &partitions).await?;
    let batch = RecordBatch::from_records(&[Record::default()]).unwrap();
    let stamp = ProducerStamp { id: producer.id, epoch: producer.epoch, first_sequence: 0 };
    let produce = Produce { producer: Some(stamp), ..Produce::new(0, batch) };
    let request = ProduceRequest { transaction: Some(id.clone()), ..vec![produce].into() };
    engine.topics().produce_all(topic, request).await?.await?;
    transactions.end(&id, producer, TransactionResult::Abort).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_at_its_limit_of_aborted_ranges_is_reported_and_does_not_block_others() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new(Arc::new(MemoryStore::default()), dir.path().to_owned());
    // One topic has room for four ranges.
    let budgets = Budgets::new(|kind| if kind == BudgetKind::Delivery { 5 * 64 } else { 1 << 30 });
    let engine = Engine::open(Options { budgets, ..options }).await.unwrap();
    let full: TopicName = "full".parse().unwrap();
    let other: TopicName = "other".parse().unwrap();
    for topic in [&full, &other] {
        engine.topics().create(topic, 1, TopicPolicy::default()).await.unwrap();
    }
    for (id, is_reported) in [("a", false), ("b", false), ("c", true), ("d", true)] {
        Box::pin(produce_and_abort(&engine, id, &full)).await.unwrap();
        engine.topics().db.delivery_meter.update_accounts();
        let problems = engine.status().await.problems();
        let has_problem =
            problems.iter().any(|problem| problem.text.starts_with("topic full uses"));
        assert_eq!(has_problem, is_reported, "{id}: {problems:?}");
    }
    let rejected = Box::pin(produce_and_abort(&engine, "e", &full)).await.unwrap_err();
    assert_eq!(Fault::from(rejected).code, ErrorCode::Overloaded);
    Box::pin(produce_and_abort(&engine, "f", &other)).await.unwrap();
    engine.shutdown().await.unwrap();
}

fn tenant(name: &str) -> Principal {
    let rights = Rights::new([Right::Produce], "t".parse().unwrap());
    Principal::Token(Token::transient(name.parse().unwrap(), rights))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restricted_token_cannot_fill_the_memory_for_transactional_ids() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new(Arc::new(MemoryStore::default()), dir.path().to_owned());
    let budgets = Budgets::new(|_| 256 << 20);
    let engine = Engine::open(Options { budgets, ..options }).await.unwrap();
    let topic: TopicName = "t".parse().unwrap();
    engine.topics().create(&topic, 1, TopicPolicy::default()).await.unwrap();
    let transactions = engine.transactions();
    let register = async |principal: &Principal, id: &str| {
        let id: TransactionalId = id.parse().unwrap();
        let registered = Box::pin(transactions.register(principal, &id, 600_000, None)).await;
        registered.map(|producer| (id, producer))
    };
    let is_full =
        |error: Error| matches!(error.transaction_error(), Some(TransactionError::Full(_)));
    let greedy = tenant("greedy");
    let mut producers = Vec::new();
    for number in 0..17 {
        producers.push(register(&greedy, &format!("greedy-{number}")).await.unwrap());
    }

    // The quota has room for 16 of these.
    let offset = CommittedOffset {
        partition: TopicPartition { topic, partition: 0 },
        offset: Some(Offset(0)),
        metadata: "m".repeat(500_000),
        leader_epoch: None,
    };
    let group: GroupName = "g".parse().unwrap();
    for (number, (id, producer)) in producers.iter().enumerate() {
        transactions.add_group(id, *producer, &group).await.unwrap();
        let offsets = vec![offset.clone()];
        let added = transactions
            .add_offsets(&Principal::Operator, id, *producer, (&group, "", -1), offsets)
            .await;
        assert_eq!(added.err().map(is_full), (number == 16).then_some(true), "{id}");
    }
    register(&tenant("other"), "other").await.unwrap();
    register(&Principal::Operator, "operator").await.unwrap();
    for id in ["new", "other"] {
        assert!(is_full(register(&greedy, id).await.unwrap_err()), "{id}");
    }
    register(&greedy, "greedy-16").await.unwrap();

    for (id, producer) in &producers[..16] {
        transactions.end(id, *producer, TransactionResult::Abort).await.unwrap();
    }
    for id in ["new", "other"] {
        register(&greedy, id).await.unwrap();
    }
    assert_eq!(
        transactions.db.views.transactions().owned_bytes(Some(&"other".parse().unwrap())),
        0
    );
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_protect_an_id_until_a_later_transaction_adds_a_partition() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new(Arc::new(MemoryStore::default()), dir.path().to_owned());
    let engine = Engine::open(options).await.unwrap();
    let [source, old, new] =
        ["source", "old", "new"].map(|name| name.parse::<TopicName>().unwrap());
    for topic in [&source, &old, &new] {
        engine.topics().create(topic, 1, TopicPolicy::default()).await.unwrap();
    }
    let transactions = engine.transactions();
    let id: TransactionalId = "a".parse().unwrap();
    let group: GroupName = "g".parse().unwrap();
    let required = || {
        [&source, &old, &new]
            .map(|denied| transactions.missing_right(&id, |_, topic| topic != denied))
    };
    Box::pin(produce_and_abort(&engine, "a", &old)).await.unwrap();
    let producer = transactions.get(&id).unwrap().producer;
    transactions.add_group(&id, producer, &group).await.unwrap();
    assert_eq!(required(), [None, Some(Right::Produce), None]);

    let offset = CommittedOffset {
        partition: TopicPartition { topic: source.clone(), partition: 0 },
        offset: Some(Offset(0)),
        metadata: String::new(),
        leader_epoch: None,
    };
    transactions
        .add_offsets(&Principal::Operator, &id, producer, (&group, "", -1), vec![offset])
        .await
        .unwrap();
    transactions.end(&id, producer, TransactionResult::Commit).await.unwrap();
    let both = [Some(Right::Consume), Some(Right::Produce), None];
    assert_eq!(required(), both);

    transactions.add_group(&id, producer, &group).await.unwrap();
    transactions.end(&id, producer, TransactionResult::Abort).await.unwrap();
    assert_eq!(required(), both, "after a transaction without topics");

    let before = transactions.get(&id).unwrap();
    let mut exhausted = before.clone();
    exhausted.producer.epoch = transitions::EPOCH_MAX;
    let commit = transactions.change(&id, Some(&before), exhausted).unwrap();
    transactions.db.committer.commit(commit).await.unwrap();
    let next = transactions.register(&Principal::Operator, &id, 60_000, None).await.unwrap();
    assert_ne!(next.id, producer.id);
    assert_eq!(required(), both, "with a new producer ID");

    Box::pin(produce_and_abort(&engine, "a", &new)).await.unwrap();
    assert_eq!(required(), [None, None, Some(Right::Produce)]);
    engine.shutdown().await.unwrap();
}

#[test]
fn the_partitions_of_an_open_transaction_take_more_memory_than_their_encoding() {
    let (cluster, now) = (ClusterId([1; 16]), Timestamp(1));
    let mut record = transitions::new_id(7, 100, cluster, now);
    transitions::begin(&mut record, cluster, now).unwrap();
    record.partitions.insert("t".parse().unwrap(), (0..4000).collect());
    assert!(record.bytes() < 40_000 && record.memory_bytes() > 1_000_000);
    transitions::decide(&mut record, TransactionResult::Commit).unwrap();
    assert!(record.memory_bytes() < 100_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_offsets_protect_their_group_from_expiry_and_other_tenants() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new(Arc::new(MemoryStore::default()), dir.path().to_owned());
    let engine = Engine::open(options).await.unwrap();
    let (groups, transactions) = (engine.groups(), engine.transactions());
    let topic: TopicName = "t".parse().unwrap();
    let group: GroupName = "g".parse().unwrap();
    let id: TransactionalId = "a".parse().unwrap();
    engine.topics().create(&topic, 1, TopicPolicy::default()).await.unwrap();
    let rights = Rights::new([Right::Consume], "other.*".parse().unwrap());
    let tenant = Principal::Token(Token::transient("other".parse().unwrap(), rights));
    let producer = transactions.register(&Principal::Operator, &id, 60_000, None).await.unwrap();
    transactions.add_group(&id, producer, &group).await.unwrap();
    groups.authorize(&tenant, &group).unwrap();
    let offsets = vec![CommittedOffset {
        partition: TopicPartition { topic, partition: 0 },
        offset: Some(Offset(1)),
        metadata: String::new(),
        leader_epoch: None,
    }];
    transactions
        .add_offsets(&Principal::Operator, &id, producer, (&group, "", -1), offsets.clone())
        .await
        .unwrap();
    assert!(matches!(
        groups.authorize(&tenant, &group),
        Err(Error::Catalog(CatalogError::Forbidden { .. }))
    ));
    let now = || engine.topics().db.clock.now();
    let before_commit = now().minus_ms(1);
    assert!(matches!(groups.delete_idle(&group, now()).await, Err(Error::GroupInUse(_))));
    transactions.end(&id, producer, TransactionResult::Commit).await.unwrap();
    assert_eq!(groups.committed_offsets(&group, None).await.unwrap(), offsets);
    assert!(matches!(groups.delete_idle(&group, before_commit).await, Err(Error::GroupInUse(_))));
    groups.delete_idle(&group, now()).await.unwrap();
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
        let error = StateError::ShardUnavailable { shard: ShardId(1), code, cause: String::new() };
        let fault = Fault::from(classify_shard_error(error));
        assert_eq!((fault.code, fault.retryable), (expected, expected == ErrorCode::Unavailable));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_ids_evict_idle_ones_whose_producers_then_cannot_commit() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new(Arc::new(MemoryStore::default()), dir.path().to_owned());
    let budgets = Budgets::new(|_| 256 << 20);
    let engine = Engine::open(Options { budgets, ..options }).await.unwrap();
    let topic: TopicName = "t".parse().unwrap();
    engine.topics().create(&topic, 1, TopicPolicy::default()).await.unwrap();
    let partitions = [TopicPartition { topic, partition: 0 }];
    let transactions = engine.transactions();
    let register = async |token: &str, id: &str| {
        let id: TransactionalId = id.parse().unwrap();
        let producer = Box::pin(transactions.register(&tenant(token), &id, 600_000, None)).await;
        (id, producer.unwrap())
    };
    let begin = async |(id, producer): &(TransactionalId, ProducerIdentity)| {
        Box::pin(transactions.add_partitions(id, *producer, &partitions)).await
    };
    let commit = async |(id, producer): &(TransactionalId, ProducerIdentity)| {
        Box::pin(transactions.end(id, *producer, TransactionResult::Commit)).await
    };
    let other = register("other", "other").await;
    let open = register("sink", "open").await;
    let slow = register("sink", "slow").await;
    begin(&open).await.unwrap();
    begin(&slow).await.unwrap();
    let old = register("sink", "old").await;
    let (before, begun) = transactions.begin(&old.0, old.1).unwrap();
    let delayed = transactions.change(&old.0, Some(&before), begun).unwrap();

    // The quota has room for 4,096.
    for checkpoint in 0..43 {
        let ids: Vec<_> = (0..100).map(|subtask| format!("{subtask}-{checkpoint}")).collect();
        futures_util::future::join_all(ids.iter().map(|id| register("sink", id))).await;
        if checkpoint == 20 {
            commit(&slow).await.unwrap();
        }
    }
    assert_eq!(transactions.get(&old.0), None);
    begin(&other).await.unwrap();
    commit(&open).await.unwrap();
    // It was idle only since its commit, which a sink repeats after a recovery.
    commit(&slow).await.unwrap();

    let successor = register("sink", "old").await;
    assert!(transactions.db.committer.commit(delayed).await.unwrap_err().is_conflict());
    begin(&successor).await.unwrap();
    for error in [begin(&old).await.unwrap_err(), commit(&old).await.unwrap_err()] {
        assert_eq!(Fault::from(error).code, ErrorCode::UnknownProducer);
    }

    for subtask in 0..IDLE_PARTICIPANTS_MAX {
        let producer = register("sink", &format!("{subtask}-last")).await;
        begin(&producer).await.unwrap();
        commit(&producer).await.unwrap();
    }
    Box::pin(transactions.clean()).await.unwrap();
    let participants = transactions.db.views.transactions().participants.by_producer.len();
    assert_eq!(participants, IDLE_PARTICIPANTS_MAX + 2, "two transactions are open");
    commit(&successor).await.unwrap();
    engine.shutdown().await.unwrap();
}
