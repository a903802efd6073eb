//! Lanes read only committed records, and an open transaction holds the watermark.

use std::collections::BTreeSet;

use logmill_model::{ProducerIdentity, StreamSpec, TransactionRole};
use logmill_state::clock::Clock;
use logmill_state::database::backlog::{Backlog, Lookup};
use logmill_state::internal::{ParticipantRecord, TransactionResult, TransactionsRecord};
use logmill_state::testing::MockClock;

use super::streams::{prepare_inputs, stream_lane};
use super::*;

/// Joins the transaction of a producer, or ends it with a result.
async fn store(bench: &Bench, producer: u64, result: Option<TransactionResult>) {
    let participant = ParticipantRecord {
        revision: 1 + u64::from(result.is_some()),
        id: format!("t{producer}").parse().unwrap(),
        epoch: 0,
        number: 1,
        result,
        started_ts: Timestamp::ZERO,
        partitions: BTreeSet::new(),
    };
    let record = TransactionsRecord::Participant(producer, Some(participant));
    bench.append(PartitionId::TRANSACTIONS, &[record.encode()]).await;
}

/// Opens a transaction with one record in the source.
async fn begin(bench: &Bench, producer: u64) {
    store(bench, producer, None).await;
    let batch = RecordBatch::from_records(&[Record::default()]).unwrap();
    let transaction = Some((ProducerIdentity { id: producer, epoch: 0 }, TransactionRole::Copies));
    let appends = vec![Append { transaction, ..Append::new(SOURCE, batch) }];
    bench.db.committer.commit(Commit { appends, ..Commit::default() }).await.unwrap();
}

#[tokio::test]
async fn a_lane_passes_markers_and_aborted_records_without_counting_them() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(1).await;
    let module = module(|_, _| Ok(Verdict::Done(Vec::new())));
    begin(&bench, 1).await;
    bench.run(&module, 1).await;
    assert!(!bench.lane(&module).has_available());
    let backlog = Backlog::find(&bench.db.reader, Lookup::Storage, SOURCE, Offset(1)).await;
    assert!(backlog.age_ms(bench.db.clock.now()).is_some(), "its lag has an age");
    store(&bench, 1, Some(TransactionResult::Abort)).await;
    // This run has only empty batches.
    bench.run(&module, 3).await;
    begin(&bench, 2).await;
    store(&bench, 2, Some(TransactionResult::Commit)).await;
    bench.run(&module, 5).await;
    let seen: Vec<_> = module.seen.lock().iter().map(|message| message.offset).collect();
    assert_eq!(seen, [Some(Offset(0)), Some(Offset(3))]);
    let cursor = bench.db.views.cursor(LANE).unwrap();
    assert_eq!(bench.db.lanes.lag(LANE, &cursor), 0);
    assert_eq!(cursor.record.counts, Counts { done: 2, ..Counts::default() });
    bench.close().await;
}

#[tokio::test]
async fn a_partition_with_an_open_transaction_is_not_idle() {
    let clock = MockClock::new();
    let bench = Bench::open_at(&MemoryStore::default(), Clock::new(Box::new(clock.clone())));
    prepare_inputs(&bench).await;
    begin(&bench, 1).await;
    let mut lane = stream_lane(&bench, Scripts(module(every_outcome)));
    let spec = StreamSpec { idle_ms: 10, ..lane.context.stream.as_ref().unwrap().spec.clone() };
    lane.watermarks = Some(Watermarks::new(&spec, lane.drivers.len(), bench.db.clock.now()));
    lane.observe();
    clock.advance(1000);
    lane.observe();
    let straggler = lane.watermarks.as_ref().unwrap().lowest(&lane.drivers);
    assert_eq!(straggler, Some((Timestamp::ZERO, 1)));
    drop(lane);
    bench.close().await;
}
