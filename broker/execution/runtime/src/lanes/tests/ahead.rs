//! Tests pipelining: runs proceed while earlier commits are in flight.

use std::pin::pin;
use std::sync::mpsc::sync_channel;
use std::task::Poll;

use logmill_state::Outcome;
use logmill_state::commit::CommitHandle;
use logmill_wire::Decision;

use super::super::breaker::Circumstances;
use super::claims::claiming;
use logmill_state::internal::RecordPosition;

use super::*;
use crate::lanes::claims::{ClaimLookup, HeldKeys};
use crate::limits::{BROKEN_RECORDS_MAX, COMMITS_AHEAD_MAX};

const INPUTS: u64 = 40;

fn one_output(offset: u64, _: u32) -> Result<Verdict, Failure> {
    Ok(Verdict::Done(vec![output(offset, 0)]))
}

/// Waits until the module was called for records of a second run.
async fn handled_ahead(module: &Arc<Scripted>) {
    until(|| module.seen.lock().len() > RUN_RECORDS).await;
}

fn values(bench: &Bench) -> Vec<String> {
    let value =
        |record: &Record| String::from_utf8(record.value.clone().unwrap().to_vec()).unwrap();
    bench.read(OUT).iter().map(value).collect()
}

fn expected(from: u64) -> Vec<String> {
    (from..INPUTS).map(|offset| format!("{offset}.0")).collect()
}

/// A bench with inputs, where no commit is durable until the log releases it.
async fn held() -> (MemoryStore, Bench, Arc<Scripted>) {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(usize::try_from(INPUTS).unwrap()).await;
    storage.log.hold();
    (storage, bench, module(one_output))
}

/// Waits for this many outputs, and stops the lane.
async fn finish(bench: &Bench, lane: tokio::task::JoinHandle<()>, outputs: u64) {
    let mut ends = bench.db.views.watch(OUT);
    soon(ends.wait_for(|end| *end == Offset(outputs))).await.unwrap();
    bench.stop_lanes();
    soon(lane).await.unwrap();
}

/// Moves the cursor as an operator does: later commits of a running lane are rejected.
async fn move_cursor(bench: &Bench, to: u64) -> CommitHandle {
    let cursor = bench.db.views.cursor(LANE).unwrap();
    let moved = Delivery::move_cursor(&cursor, |delivery| delivery.reset_to(Offset(to)));
    let moved: Vec<Record> = moved.records(LANE).map(|record| record.encode()).collect();
    let append = Append::new(PartitionId::CURSORS, RecordBatch::from_records(&moved).unwrap());
    let commit = Commit { appends: vec![append], ..Commit::default() };
    bench.db.sequencer.propose(commit).await.unwrap()
}

/// Gives other tasks a chance to misbehave.
async fn yield_often() {
    for _ in 0..1000 {
        tokio::task::yield_now().await;
    }
}

fn done(offset: u64) -> Result<Called, Failure> {
    one_output(offset, 1).map(Called::Verdict)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_run_is_handled_while_a_commit_waits_for_the_disk_and_is_invisible() {
    let (storage, bench, module) = held().await;
    let lane = tokio::spawn(bench.lane(&module).run());
    handled_ahead(&module).await;
    assert_eq!(bench.db.views.cursor(LANE).unwrap().low_watermark(), Offset(0));
    assert_eq!(bench.db.log.end_offset(OUT), Offset(0));
    storage.log.release();
    finish(&bench, lane, INPUTS).await;
    assert_eq!(values(&bench), expected(0));
    bench.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commits_of_a_lane_in_flight_are_limited() {
    let (storage, bench, module) = held().await;
    let lane = tokio::spawn(bench.lane(&module).run());
    // One more run is handled than there are commits in flight.
    let most = (COMMITS_AHEAD_MAX + 1) * RUN_RECORDS;
    until(|| module.seen.lock().len() >= most).await;
    yield_often().await;
    assert_eq!(module.seen.lock().len(), most);
    storage.log.release();
    finish(&bench, lane, INPUTS).await;
    assert_eq!(values(&bench), expected(0));
    bench.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_ahead_of_a_rejected_commit_has_no_effect() {
    let (storage, bench, module) = held().await;
    let lane = bench.lane(&module);
    let handle = move_cursor(&bench, 20).await;
    let lane = tokio::spawn(lane.run());
    handled_ahead(&module).await;
    storage.log.release();
    assert!(matches!(soon(handle).await, Outcome::Committed(_)));
    finish(&bench, lane, INPUTS - 20).await;
    assert_eq!(values(&bench), expected(20));
    let counts = bench.db.views.cursor(LANE).unwrap().record.counts;
    assert_eq!((counts.done, counts.outputs), (INPUTS - 20, INPUTS - 20));
    bench.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lane_that_is_stopped_finishes_its_commits_first() {
    let (storage, bench, module) = held().await;
    let lane = tokio::spawn(bench.lane(&module).run());
    handled_ahead(&module).await;
    bench.stop_lanes();
    storage.log.release();
    soon(lane).await.unwrap();
    let seen = module.seen.lock().len() as u64;
    assert_eq!(
        bench.db.views.cursor(LANE).unwrap().low_watermark(),
        Offset(seen),
        "every handled record is committed"
    );
    bench.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_is_rejected_during_the_next_run_undoes_that_run() {
    let (storage, bench, _) = held().await;
    let (entered, mut is_ahead) = mpsc::channel(1);
    let (go, gate) = sync_channel(1);
    let gate = Mutex::new(Some(gate));
    let lane = bench.lane_of(claiming(move |_, message| {
        let offset = message.offset.unwrap().0;
        if offset >= RUN_RECORDS as u64
            && let Some(gate) = gate.lock().take()
        {
            entered.blocking_send(()).unwrap();
            gate.recv().unwrap();
        }
        done(offset)
    }));
    let handle = move_cursor(&bench, 20).await;
    let lane = tokio::spawn(lane.run());
    soon(is_ahead.recv()).await.unwrap();
    storage.log.release();
    assert!(matches!(soon(handle).await, Outcome::Committed(_)));
    // So that the lane handles the rejection during the run.
    yield_often().await;
    go.send(()).unwrap();
    finish(&bench, lane, INPUTS - 20).await;
    assert_eq!(values(&bench), expected(20));
    bench.close().await;
}

/// A record of another lane.
const OTHER: RecordPosition = RecordPosition { partition: DEAD, offset: Offset(0) };

/// Counts its records in the state while nothing is durable. If `is_rejected`, the cursor has moved to 20 before.
async fn count_ahead(is_rejected: bool) -> Vec<String> {
    let (storage, bench, _) = held().await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let lane = bench.lane_of(claiming(move |state, _| {
        let before = state.get("count").unwrap().map_or(0, |value| value[0]);
        state.set("count", &[before + 1]).unwrap();
        counted.fetch_add(1, Ordering::Relaxed);
        Ok(Called::Verdict(Verdict::Done(vec![output((before + 1).into(), 0)])))
    }));
    let moved = if is_rejected { Some(move_cursor(&bench, 20).await) } else { None };
    let lane = tokio::spawn(lane.run());
    until(|| calls.load(Ordering::Relaxed) > RUN_RECORDS).await;
    storage.log.release();
    finish(&bench, lane, if moved.is_some() { INPUTS - 20 } else { INPUTS }).await;
    let values = values(&bench);
    bench.close().await;
    values
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_sees_the_state_of_earlier_ones_before_it_is_durable_unless_they_are_rejected() {
    let counts = |to: u64| (1..=to).map(|count| format!("{count}.0")).collect::<Vec<_>>();
    assert_eq!(count_ahead(false).await, counts(INPUTS));
    assert_eq!(count_ahead(true).await, counts(INPUTS - 20));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lane_that_waits_for_a_worker_holds_no_key_longer_than_its_commit_takes() {
    let (storage, bench, _) = held().await;
    let (entered, mut is_handling) = mpsc::channel(1);
    let (go, gate) = sync_channel(1);
    let gate = Mutex::new(Some(gate));
    let lane = bench.lane_of(claiming(move |state, message| {
        let offset = message.offset.unwrap().0;
        if let Some(gate) = gate.lock().take() {
            state.claim(b"key").unwrap();
            entered.blocking_send(()).unwrap();
            gate.recv().unwrap();
        }
        done(offset)
    }));
    let slots = Arc::clone(&lane.context.slots);
    let lane = tokio::spawn(lane.run());
    soon(is_handling.recv()).await.unwrap();
    // The next to acquire the only worker after this run.
    let mut permit = pin!(Arc::clone(&slots).acquire_owned());
    let is_queued = std::future::poll_fn(|cx| Poll::Ready(permit.as_mut().poll(cx).is_pending()));
    assert!(is_queued.await);
    go.send(()).unwrap();
    let permit = soon(permit).await.unwrap();
    storage.log.release();
    let claims = bench.deployment_store.claims(&bench.db);
    let mut other = HeldKeys::none(claims, DEAD);
    soon(async {
        loop {
            match other.try_claim(b"key", OTHER, bench.db.clock.now().into()).1 {
                ClaimLookup::Held => tokio::task::yield_now().await,
                ClaimLookup::Seen(_) => break,
                lookup => panic!("{lookup:?}"),
            }
        }
    })
    .await;
    drop(permit);
    finish(&bench, lane, INPUTS).await;
    bench.close().await;
}

/// Another lane may open the breaker at any time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lane_finishes_its_commits_before_it_halts_for_the_breaker() {
    let storage = MemoryStore::default();
    let mut bench = Bench::open(&storage);
    bench.order = Order::Key;
    bench.prepare(3 * RUN_RECORDS).await;
    storage.log.hold();
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    // The first run does not end the failure streak.
    let lane = bench.lane_of(claiming(move |state, message| {
        let offset = message.offset.unwrap().0;
        counted.fetch_add(1, Ordering::Relaxed);
        if offset < RUN_RECORDS as u64 {
            let after_ms = Some(1_000_000);
            let reason = "later".into();
            return Ok(Called::Verdict(Verdict::Retry(RetryRequest { after_ms, reason })));
        }
        state.claim(offset.to_string().as_bytes()).unwrap();
        done(offset)
    }));
    let lane = tokio::spawn(lane.run());
    until(|| calls.load(Ordering::Relaxed) >= 3 * RUN_RECORDS).await;
    // So that the lane waits for the first commit, and not within a run.
    yield_often().await;
    for _ in 0..BROKEN_RECORDS_MAX {
        let mut streak = bench.breaker.begin_run();
        streak.count(OTHER, Decision::DeadLettered(FailureReason::Trap), Circumstances::default);
        bench.breaker.add(&streak);
    }
    storage.log.release();
    let mut ends = bench.db.views.watch(OUT);
    soon(ends.wait_for(|end| *end == Offset(2 * RUN_RECORDS as u64))).await.unwrap();
    bench.stop_lanes();
    soon(lane).await.unwrap();
    let claims = bench.deployment_store.claims(&bench.db);
    let mut other = HeldKeys::none(claims, DEAD);
    for key in RUN_RECORDS..3 * RUN_RECORDS {
        let (_, lookup) =
            other.try_claim(key.to_string().as_bytes(), OTHER, bench.db.clock.now().into());
        assert!(matches!(lookup, ClaimLookup::Seen(_)), "{key}: {lookup:?}");
    }
    bench.close().await;
}
