//! Queues, subscriptions and traces on a partition with transactions.

use std::time::Duration;

use logmill_engine::{
    CatalogError, CommittedOffset, Committer, Error, HistoryError, Principal, Produce,
    ProduceRequest, ScanQuota, StateError, Subscribe, TransactionError, TransactionResult,
    TransactionState, WaitReason,
};
use logmill_log::storage::Storage as _;
use logmill_model::{
    DeploymentName, DeploymentPatch, GroupName, Offset, ProducerIdentity, ProducerStamp, Record,
    RecordBatch, Right, StartPosition, TopicName, TopicPolicy, TransactionalId,
};
use logmill_wire::{
    DeployRequest, Disposition, GroupReset, Mode, SettleOutcome, TopicPartition, ops,
};
use tokio::time::timeout;

use super::sweep::described;
use super::{Bench, LEASE_MS, open, queue, settings};
use crate::harness::changes::Changes;
use crate::harness::topic;

/// Opens a transaction with two records.
async fn begin(bench: &Bench, id: &str) -> (TransactionalId, ProducerIdentity) {
    let id: TransactionalId = id.parse().unwrap();
    let transactions = bench.engine.transactions();
    let producer = transactions.register(&Principal::Operator, &id, 60_000, None).await.unwrap();
    let partitions = [TopicPartition { topic: topic(), partition: 0 }];
    transactions.add_partitions(&id, producer, &partitions).await.unwrap();
    let batch = RecordBatch::from_records(&[Record::default(), Record::default()]).unwrap();
    let stamp = ProducerStamp { id: producer.id, epoch: producer.epoch, first_sequence: 0 };
    let produce = Produce { producer: Some(stamp), ..Produce::new(0, batch) };
    let request = ProduceRequest { transaction: Some(id.clone()), ..vec![produce].into() };
    bench.engine.topics().produce_all(&topic(), request).await.unwrap().await.unwrap();
    (id, producer)
}

async fn rejected_trace(bench: &Bench, offset: u64) -> String {
    let (topic, quota) = (topic(), ScanQuota::unlimited());
    let traced = bench.engine.traces().trace(&topic, 0, Offset(offset), |_| true, &quota).await;
    let Err(HistoryError::InvalidParameter(why)) = traced else { unreachable!() };
    why
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_passes_markers_and_aborted_records_without_a_worker() {
    let bench = Bench::new(settings()).await;
    let transactions = bench.engine.transactions();
    let (id, producer) = begin(&bench, "a").await;
    assert_eq!(bench.receive(10).await, []);
    transactions.end(&id, producer, TransactionResult::Commit).await.unwrap();
    let leased = bench.receive(2).await;
    assert_eq!(leased.iter().map(|leased| leased.1).collect::<Vec<_>>(), [0, 1]);
    for (lease, ..) in leased {
        assert_eq!(bench.answer(lease, Disposition::Ack).await, SettleOutcome::Done);
    }
    let (id, producer) = begin(&bench, "b").await;
    transactions.end(&id, producer, TransactionResult::Abort).await.unwrap();
    let counts = described(&bench, |queue| queue.lanes[0].lag == 0).await.counts;
    assert_eq!((counts.done, counts.lost, counts.expired), (2, 0, 0));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_has_no_lag_if_only_markers_and_aborted_records_remain() {
    let bench = Bench::new(settings()).await;
    let (groups, transactions) = (bench.engine.groups(), bench.engine.transactions());
    let (id, producer) = begin(&bench, "a").await;
    transactions.end(&id, producer, TransactionResult::Commit).await.unwrap();
    let group: GroupName = "g".parse().unwrap();
    let offset = CommittedOffset {
        partition: TopicPartition { topic: topic(), partition: 0 },
        offset: Some(Offset(2)),
        metadata: String::new(),
        leader_epoch: None,
    };
    groups
        .commit_offsets(&Principal::Operator, &group, Committer::Classic("", -1), vec![offset])
        .await
        .unwrap();
    let lag = async || {
        let partition = groups.describe(&group).await.unwrap().partitions.remove(0);
        (partition.lag, partition.lag_ms.is_some())
    };
    assert_eq!(lag().await, (0, false));
    let (id, producer) = begin(&bench, "b").await;
    assert_eq!(lag().await, (3, true), "an open transaction may still commit");
    transactions.end(&id, producer, TransactionResult::Abort).await.unwrap();
    assert_eq!(lag().await, (0, false));
    bench.produce(&["next"]).await;
    assert_eq!(lag().await, (5, true));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_queue_has_no_lag_if_only_aborted_records_remain() {
    let bench = Bench::new(settings()).await;
    bench.engine.pause(&queue()).await.unwrap();
    let (id, producer) = begin(&bench, "a").await;
    bench.engine.transactions().end(&id, producer, TransactionResult::Abort).await.unwrap();
    assert_eq!(
        bench.engine.reports().report(&queue(), &WaitReason::to_string).await.unwrap().lag(),
        0
    );
    let lag = bench.engine.reports().lags(logmill_engine::Lookup::Storage).await.remove(0);
    assert_eq!((lag.records, lag.age_ms), (0, Some(0)));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_and_traces_have_no_uncommitted_records() {
    let bench = Bench::new(settings()).await;
    let (id, producer) = begin(&bench, "a").await;
    bench.produce(&["behind"]).await;
    let subscribe = |offset| {
        let from = StartPosition::Offset(Offset(offset));
        bench.engine.topics().subscribe(Subscribe {
            topic: topic(),
            partition: 0,
            from,
            filter: None,
            corrected: None,
        })
    };
    let mut subscription = subscribe(0).await.unwrap();
    assert_eq!(subscription.end(), Offset(0));
    assert_eq!(subscribe(2).await.unwrap().end(), Offset(2), "never before the position");
    assert!(rejected_trace(&bench, 2).await.contains("open transaction"));
    bench.engine.transactions().end(&id, producer, TransactionResult::Abort).await.unwrap();
    let mut records = Vec::new();
    for _ in 0..3 {
        let chunk = timeout(Duration::from_secs(60), subscription.next(1)).await.unwrap().unwrap();
        records.extend(chunk.batches.iter().map(|stored| stored.envelope.records));
        if chunk.next == Offset(4) {
            break;
        }
    }
    assert_eq!(records, [0, 1, 0]);
    assert!(rejected_trace(&bench, 1).await.contains("aborted"));
    assert!(rejected_trace(&bench, 3).await.contains("marks the end"));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dedupe_window_needs_confirmation_once_a_transaction_has_written_to_the_topic() {
    let bench = Bench::new(settings()).await;
    let policy = TopicPolicy { dedupe_window_ms: Some(60_000), ..TopicPolicy::default() };
    let request = ops::TopicAlter { change: policy.as_change(), ..ops::TopicAlter::new(topic()) };
    assert_eq!(bench.engine.dry_run(request.clone()).await.unwrap().impacts, []);
    let (id, producer) = begin(&bench, "a").await;
    bench.engine.transactions().end(&id, producer, TransactionResult::Commit).await.unwrap();
    let checked = bench.engine.change(request.clone()).await;
    assert!(
        matches!(checked, Err(Error::Catalog(CatalogError::ConfirmationRequired(_)))),
        "{checked:?}"
    );
    bench.engine.change(ops::TopicAlter { mode: Mode::Force, ..request }).await.unwrap();
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_topic_rejects_transactions_and_reports_an_earlier_one() {
    let bench = Bench::new(settings()).await;
    let engine = &bench.engine;
    let (id, producer) = begin(&bench, "a").await;
    let source: TopicName = "source".parse().unwrap();
    engine.topics().create(&source, 1, TopicPolicy::default()).await.unwrap();
    let names: [DeploymentName; 2] = ["first", "second"].map(|name| name.parse().unwrap());
    for name in &names {
        let on = Some(vec![source.clone()]);
        let patch = DeploymentPatch { on, dlq: Some(topic()), ..settings().patch };
        let request = DeployRequest::queue(name.clone(), Some(LEASE_MS), patch);
        engine.deploy(request).await.unwrap();
    }
    let dead_letters = engine.dead_letters();
    let listed = dead_letters.list(&names[0], 0, Offset(0)..Offset(2), 10).await.unwrap_err();
    let purged = dead_letters.purge(&names[0], 0, &[Offset(1)]).await.unwrap_err();
    for error in [listed, purged] {
        assert!(error.to_string().contains("an open transaction blocks"), "{error}");
    }
    let produce = async || {
        let batch = RecordBatch::from_records([&Record::default()]).unwrap();
        let stamp = ProducerStamp { id: producer.id, epoch: producer.epoch, first_sequence: 2 };
        let transaction = Some(id.clone());
        let produce = Produce { producer: Some(stamp), ..Produce::new(0, batch) };
        let request = ProduceRequest { transaction, ..vec![produce].into() };
        engine.topics().produce_all(&topic(), request).await.unwrap().await.map(drop)
    };
    for name in &names {
        let error = produce().await.unwrap_err();
        let expected = TransactionError::Unsupported("reach a dead-letter topic");
        assert_eq!(error.transaction_error(), Some(&expected));
        engine.delete(name).await.unwrap();
    }
    produce().await.unwrap();
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_transaction_can_use_the_id_of_its_producer() {
    let bench = Bench::new(settings()).await;
    let (_, ProducerIdentity { id, epoch }) = begin(&bench, "a").await;
    let batch = RecordBatch::from_records([&Record::default()]).unwrap();
    let producer = Some(ProducerStamp { id, epoch: epoch + 1, first_sequence: 0 });
    let forged = vec![Produce { producer, ..Produce::new(0, batch) }];
    assert!(bench.engine.topics().produce_all(&topic(), forged).await.is_err());
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pending_offset_is_not_committed_for_a_later_topic_of_the_same_name() {
    let bench = Bench::new(settings()).await;
    let (topics, transactions) = (bench.engine.topics(), bench.engine.transactions());
    let (source, group) = ("source".parse().unwrap(), "g".parse().unwrap());
    topics.create(&source, 1, TopicPolicy::default()).await.unwrap();
    let (id, producer) = begin(&bench, "a").await;
    let partition = TopicPartition { topic: source.clone(), partition: 0 };
    let offset = CommittedOffset {
        partition,
        offset: Some(Offset(5)),
        metadata: String::new(),
        leader_epoch: None,
    };
    transactions.add_group(&id, producer, &group).await.unwrap();
    transactions
        .add_offsets(&Principal::Operator, &id, producer, (&group, "", -1), vec![offset])
        .await
        .unwrap();
    let missing = transactions.missing_right(&id, |right, _| right == Right::Produce);
    assert_eq!(missing, Some(Right::Consume));
    let missing =
        transactions.missing_right(&id, |right, name| right == Right::Produce || *name == source);
    assert_eq!(missing, None);
    bench.engine.delete_topic(&source).await.unwrap();
    topics.create(&source, 1, TopicPolicy::default()).await.unwrap();
    assert_eq!(transactions.pending_offsets(&group).await.unwrap(), []);
    transactions.end(&id, producer, TransactionResult::Commit).await.unwrap();
    assert_eq!(bench.engine.groups().committed_offsets(&group, None).await.unwrap(), []);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_commit_or_deletion_supersedes_a_pending_offset() {
    let bench = Bench::new(settings()).await;
    let (groups, transactions) = (bench.engine.groups(), bench.engine.transactions());
    let source: TopicName = "source".parse().unwrap();
    bench.engine.topics().create(&source, 2, TopicPolicy::default()).await.unwrap();
    let at = |partition: u32, offset: u64| CommittedOffset {
        partition: TopicPartition { topic: source.clone(), partition },
        offset: Some(Offset(offset)),
        metadata: String::new(),
        leader_epoch: None,
    };
    let names = ["earlier", "later", "reset", "trimmed", "deleted"];
    let names: [GroupName; 5] = names.map(|name| name.parse().unwrap());
    let [earlier, later, reset, trimmed, deleted] = &names;
    let by = Committer::Classic("", -1);
    groups.commit_offsets(&Principal::Operator, earlier, by, vec![at(0, 9)]).await.unwrap();
    let (id, producer) = begin(&bench, "a").await;
    for group in &names {
        transactions.add_group(&id, producer, group).await.unwrap();
        let offsets = vec![at(0, 5), at(1, 5)];
        transactions
            .add_offsets(&Principal::Operator, &id, producer, (group, "", -1), offsets)
            .await
            .unwrap();
    }
    let request = GroupReset {
        group: reset.clone(),
        topic: source.clone(),
        partition: Some(0),
        to: StartPosition::Earliest,
        mode: Mode::Force,
    };
    // Both change the record of the transaction, so one has to plan again.
    let commit = groups.commit_offsets(&Principal::Operator, later, by, vec![at(0, 3)]);
    tokio::try_join!(commit, groups.reset(&request)).unwrap();
    groups.delete_offsets(trimmed, vec![at(0, 0).partition]).await.unwrap();
    groups.delete(deleted, &Mode::Force).await.unwrap();
    transactions.end(&id, producer, TransactionResult::Commit).await.unwrap();
    for (group, expected) in [
        (earlier, vec![at(0, 5), at(1, 5)]),
        (later, vec![at(0, 3), at(1, 5)]),
        (reset, vec![at(0, 0), at(1, 5)]),
        (trimmed, vec![at(1, 5)]),
        (deleted, vec![]),
    ] {
        assert_eq!(groups.committed_offsets(group, None).await.unwrap(), expected, "{group}");
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_are_not_described_after_a_loss_of_their_state() {
    let mut bench = Bench::new(settings()).await;
    begin(&bench, "lost").await;
    let (id, _) = begin(&bench, "kept").await;
    bench.engine.shutdown().await.unwrap();
    for path in bench.storage.paths() {
        if path.starts_with("views/") {
            bench.storage.remove(&path).unwrap();
        } else if path.ends_with(".journal") {
            let mut bytes = bench.storage.contents(&path).unwrap();
            if let Some(at) = bytes.windows(16).position(|window| window == b"transaction/lost") {
                bytes[at] ^= 1;
                bench.storage.set_contents(&path, &bytes);
            }
        }
    }
    bench.engine = open(&bench.storage, &bench.modules, &bench.mock_clock).await;
    let transactions = bench.engine.transactions();
    assert!(matches!(transactions.describe(&id), Err(Error::State(StateError::Quarantined(_)))));
    assert!(matches!(transactions.ids(), Err(Error::State(StateError::Quarantined(_)))));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_add_their_offsets_to_a_transaction() {
    let bench = Bench::new(settings()).await;
    let transactions = bench.engine.transactions();
    let (id, producer) = begin(&bench, "a").await;
    let groups: [GroupName; 2] = ["g".parse().unwrap(), "h".parse().unwrap()];
    for group in &groups {
        transactions.add_group(&id, producer, group).await.unwrap();
    }
    let partition = TopicPartition { topic: topic(), partition: 0 };
    let offset = CommittedOffset {
        partition: partition.clone(),
        offset: Some(Offset(1)),
        metadata: String::new(),
        leader_epoch: None,
    };
    let first = transactions.add_offsets(
        &Principal::Operator,
        &id,
        producer,
        (&groups[0], "", -1),
        vec![offset.clone()],
    );
    let second = transactions.add_offsets(
        &Principal::Operator,
        &id,
        producer,
        (&groups[1], "", -1),
        vec![offset],
    );
    tokio::try_join!(first, second).unwrap();
    for group in &groups {
        let pending = transactions.pending_offsets(group).await.unwrap();
        assert_eq!(pending, std::slice::from_ref(&partition));
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_concurrent_commit_and_abort_have_one_outcome() {
    use TransactionResult::{Abort, Commit};
    for (first, second) in [(Commit, Abort), (Abort, Commit)] {
        let bench = Bench::new(settings()).await;
        let transactions = bench.engine.transactions();
        let (id, producer) = begin(&bench, "a").await;
        let group: GroupName = "g".parse().unwrap();
        let offset = CommittedOffset {
            partition: TopicPartition { topic: topic(), partition: 0 },
            offset: Some(Offset(1)),
            metadata: String::new(),
            leader_epoch: None,
        };
        transactions.add_group(&id, producer, &group).await.unwrap();
        transactions
            .add_offsets(&Principal::Operator, &id, producer, (&group, "", -1), vec![offset])
            .await
            .unwrap();

        // Both requests see an open transaction.
        bench.storage.hold_syncs();
        let end = |result| Box::pin(transactions.end(&id, producer, result));
        let ended = tokio::join!(end(first), end(second), async {
            bench.storage.wait_for_held_sync();
            bench.storage.release_syncs();
        });
        let (winner, error) = match ended {
            (Ok(()), Err(error), ()) => (first, error),
            (Err(error), Ok(()), ()) => (second, error),
            other => panic!("{other:?}"),
        };
        let cause = error.transaction_error();
        assert!(
            matches!(cause, Some(TransactionError::Concurrent | TransactionError::NotOpen)),
            "{error}"
        );

        assert_eq!(transactions.get(&id).unwrap().state, TransactionState::Complete(winner));
        assert_eq!(transactions.aborted_ranges(), usize::from(winner == Abort));
        let offsets = bench.engine.groups().committed_offsets(&group, None).await.unwrap();
        assert_eq!(offsets.len(), usize::from(winner == Commit));
        let topics = bench.engine.topics().list();
        let written = topics.iter().find(|listed| listed.name == topic()).unwrap();
        assert_eq!(written.partitions[0].end, Offset(3), "two records and one marker");
        bench.engine.shutdown().await.unwrap();
    }
}
