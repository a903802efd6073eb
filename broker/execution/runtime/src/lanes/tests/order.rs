//! `order = key`: a failing record blocks its key and nothing else.

use logmill_state::database::CatalogChange;

use super::*;
use crate::limits::DUE_BATCHES_MAX;

const KEYS: u64 = 5;
const INPUTS: u64 = 120;

impl Bench {
    fn by_key(mut self) -> Self {
        self.order = Order::Key;
        self
    }

    /// Appends records with few keys. Every seventh has none.
    async fn prepare_keys(&self, records: u64) {
        self.prepare(0).await;
        let record = |at: u64| Record {
            key: (!at.is_multiple_of(7)).then(|| key_of(at).into()),
            value: Some(at.to_string().into()),
            ..Record::default()
        };
        let inputs: Vec<_> = (0..records).map(record).collect();
        for chunk in inputs.chunks(11) {
            self.append(SOURCE, chunk).await;
        }
    }
}

fn key_of(offset: u64) -> String {
    format!("key {}", offset % KEYS)
}

/// Fails often, with different delays. Some records never succeed.
fn unsteady(offset: u64, attempt: u32) -> Result<Verdict, Failure> {
    let fails = if offset.is_multiple_of(13) { MAX_ATTEMPTS } else { (offset % 3) as u32 };
    if attempt <= fails {
        let after_ms = Some((offset * 7 + u64::from(attempt) * 3) % 4);
        return Ok(Verdict::Retry(RetryRequest { after_ms, reason: "not yet".into() }));
    }
    Ok(Verdict::Done(vec![output(offset, 0)]))
}

/// Each input has one outcome, and the records of each key were handled in order.
fn check(bench: &Bench, inputs: u64) {
    let outputs = bench.read(OUT).into_iter().map(|record| {
        let text = String::from_utf8(record.value.unwrap().to_vec()).unwrap();
        text.strip_suffix(".0").unwrap().parse::<u64>().unwrap()
    });
    let outputs: Vec<u64> = outputs.collect();
    let dead = bench
        .read(DEAD)
        .into_iter()
        .map(|record| DeadLetter::from_record(&record).unwrap().source.offset.0);
    let mut all: Vec<u64> = outputs.iter().copied().chain(dead).collect();
    all.sort_unstable();
    assert_eq!(all, (0..inputs).collect::<Vec<_>>(), "each has one outcome");
    for key in 0..KEYS {
        let of_key = outputs.iter().filter(|at| *at % KEYS == key && !at.is_multiple_of(7));
        assert!(of_key.is_sorted(), "records of key {key} are out of order");
    }
    let cursor = bench.db.views.cursor(LANE).unwrap();
    assert_eq!((cursor.parked_records.len(), cursor.low_watermark()), (0, Offset(inputs)));
}

#[tokio::test]
async fn each_input_has_one_outcome_and_each_key_keeps_its_order_across_power_cuts() {
    for seed in 0..6 {
        let storage = FaultyStorage::new();
        let bench = Bench::open(&storage).by_key();
        bench.prepare_keys(INPUTS).await;
        bench.close().await;
        let module = module(unsteady);
        for round in 0..25 {
            let bench = Bench::open(&storage).by_key();
            storage.stop_at_sync(1 + (seed + round) % 9);
            bench.run(&module, INPUTS).await;
            bench.close().await;
            storage.power_cut(seed * 1000 + round);
        }
        let bench = Bench::open(&storage).by_key();
        bench.run(&module, INPUTS).await;
        check(&bench, INPUTS);
        bench.close().await;
    }
}

#[tokio::test]
async fn a_key_that_keeps_failing_blocks_no_other() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).by_key();
    bench.prepare_keys(INPUTS).await;
    let poisoned = |offset: u64, _| {
        if offset % KEYS == 1 && !offset.is_multiple_of(7) {
            let after_ms = Some(1_000_000);
            return Ok(Verdict::Retry(RetryRequest { after_ms, reason: "broken".into() }));
        }
        Ok(Verdict::Done(vec![output(offset, 0)]))
    };
    let healthy = (0..INPUTS).filter(|at: &u64| at % KEYS != 1 || at.is_multiple_of(7)).count();
    let lane = tokio::spawn(bench.lane(&module(poisoned)).run());
    let mut ends = bench.db.views.watch(OUT);
    soon(ends.wait_for(|end| *end == Offset(healthy as u64))).await.unwrap();
    bench.stop_lanes();
    soon(lane).await.unwrap();
    let cursor = bench.db.views.cursor(LANE).unwrap();
    assert_eq!(cursor.parked_records.len() + healthy, INPUTS as usize);
    assert_eq!((cursor.low_watermark(), cursor.record.next), (Offset(1), Offset(INPUTS)));
    let tried: Vec<_> = cursor
        .parked_records
        .range(..)
        .filter(|(_, parked_record)| parked_record.failed.is_some())
        .collect();
    assert_eq!(tried.len(), 1, "the records after it were not tried");
    bench.close().await;
}

#[tokio::test]
async fn no_record_is_parked_behind_a_queue_that_is_ready_to_drain() {
    const PARKED: u64 = 3 * DUE_BATCHES_MAX as u64;
    let storage = MemoryStore::default();
    let mut bench = Bench::open(&storage).by_key();
    bench.max_parked = PARKED as u32;
    bench.run_records = 10_000;
    bench.prepare(0).await;
    for _ in 0..2 * PARKED {
        bench.append(SOURCE, &[Record { key: Some("hot".into()), ..Record::default() }]).await;
    }
    let fails_once = |offset, attempt| match (offset, attempt) {
        (0, 1) => Ok(retry()),
        _ => Ok(Verdict::Done(Vec::new())),
    };
    bench.run(&module(fails_once), 2 * PARKED).await;
    let parked = bench.read(PartitionId::CURSORS).into_iter().filter_map(|record| {
        match CursorsRecord::decode(record.key.as_deref(), record.value.as_deref()).unwrap() {
            CursorsRecord::Parked(_, offset, Some(_)) => Some(offset.0),
            _ => None,
        }
    });
    let last = parked.max().unwrap();
    assert!(last < PARKED, "offset {last} was parked after the only retry had succeeded");
    bench.close().await;
}

#[tokio::test]
async fn a_lane_at_its_limit_of_parked_records_reports_it_and_waits() {
    let storage = MemoryStore::default();
    let mut bench = Bench::open(&storage).by_key();
    bench.max_parked = 4;
    bench.prepare_keys(INPUTS).await;
    let fails = |offset, attempt| match attempt {
        1 if offset < 10 => {
            Ok(Verdict::Retry(RetryRequest { after_ms: Some(300), reason: "later".into() }))
        }
        _ => Ok(Verdict::Done(vec![output(offset, 0)])),
    };
    let module = module(fails);
    let lane = tokio::spawn(bench.lane(&module).run());
    soon(async {
        while bench.status.get().waiting.is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let waiting = bench.status.get().waiting.unwrap().to_string();
    assert!(waiting.contains("4 records") && waiting.contains("parked"), "{waiting}");
    assert_eq!(bench.db.views.cursor(LANE).unwrap().record.next, Offset(4));
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.allow_lanes();
    bench.run(&module, INPUTS).await;
    check(&bench, INPUTS);
    bench.close().await;
}

#[tokio::test]
async fn records_parked_by_key_are_settled_first_after_a_change_to_the_order_of_the_partition() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).by_key();
    bench.prepare_keys(20).await;
    let once = |offset, attempt| match (offset, attempt) {
        (1 | 2, 1) => {
            Ok(Verdict::Retry(RetryRequest { after_ms: Some(50), reason: "later".into() }))
        }
        _ => Ok(Verdict::Done(vec![output(offset, 0)])),
    };
    let mut cursors = bench.db.views.watch(PartitionId::CURSORS);
    let lane = tokio::spawn(bench.lane(&module(once)).run());
    soon(cursors.wait_for(|end| *end > Offset(2))).await.unwrap();
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.allow_lanes();
    assert!(!bench.db.views.cursor(LANE).unwrap().parked_records.is_empty());
    let mut bench = bench;
    bench.order = Order::Partition;
    bench.append(SOURCE, &[Record::default()]).await;
    bench.run(&module(once), 21).await;
    let outputs = bench.read(OUT).len();
    assert_eq!((outputs, bench.read(DEAD).len()), (21, 0));
    bench.close().await;
}

#[tokio::test]
async fn a_new_lane_inherits_no_parked_records_from_one_that_ended() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).by_key();
    bench.prepare_keys(20).await;
    let later = |_, _| {
        Ok(Verdict::Retry(RetryRequest { after_ms: Some(1_000_000), reason: "later".into() }))
    };
    let mut cursors = bench.db.views.watch(PartitionId::CURSORS);
    let lane = tokio::spawn(bench.lane(&module(later)).run());
    let parked = || bench.db.views.cursor(LANE).map_or(0, |cursor| cursor.parked_records.len());
    soon(cursors.wait_for(|_| parked() == 20)).await.unwrap();
    bench.stop_lanes();
    soon(lane).await.unwrap();
    assert_eq!(parked(), 20);
    let append = async |record: CursorsRecord| {
        bench.append(PartitionId::CURSORS, &[record.encode()]).await;
    };
    append(CursorsRecord::Cursor(LANE, None)).await;
    // As a deploy does before it creates a lane.
    bench
        .db
        .catalog_writer
        .change(|_| Ok::<_, Error>((CatalogChange::default(), ())))
        .await
        .unwrap();
    append(CursorsRecord::Cursor(LANE, Some(LaneCursor::new(1, Offset(0)).record))).await;
    assert!(bench.db.views.cursor(LANE).unwrap().parked_records.is_empty());
    bench.close().await;
    let bench = Bench::open(&storage).by_key();
    assert!(bench.db.views.cursor(LANE).unwrap().parked_records.is_empty(), "nor after a restart");
    bench.close().await;
}

#[tokio::test]
async fn maintenance_deletes_the_parked_records_that_an_interrupted_reset_has_left() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(1).await;
    let set = bench.db.views.cursor(LANE).unwrap().record.open_set(LANE);
    let parked = |record| CursorsRecord::Parked(set, Offset(0), record).encode();
    bench.append(PartitionId::CURSORS, &[parked(Some(ParkedRecord::new(1)))]).await;
    let cursor = bench.db.views.cursor(LANE).unwrap();
    let reset = Delivery::move_cursor(&cursor, |delivery| delivery.reset_to(Offset(1)));
    let reset: Vec<Record> = reset.records(LANE).map(|record| record.encode()).collect();
    bench.append(PartitionId::CURSORS, &reset).await;
    logmill_state::maintenance::expired::pass(&bench.db).await.unwrap();
    let last = bench.read(PartitionId::CURSORS).pop().unwrap();
    assert_eq!((last.key, last.value), (parked(None).key, None));
    bench.close().await;
}
