//! Records in flight at a crash are isolated, and the poison record is dead-lettered.

use logmill_state::internal::OpenSet;

use super::*;
use crate::lanes::poison::PoisonCheck;
use crate::modules::in_flight::InFlightRanges;

/// A lane with two records, the first of which has reached the crash limit.
async fn at_the_limit(bench: &Bench, module: &Arc<Scripted>) -> Lane {
    bench.prepare(2).await;
    let parked_record = ParkedRecord { crashes: MAX_ATTEMPTS, ..ParkedRecord::new(1) };
    let parked_record =
        CursorsRecord::Parked(OpenSet { lane: LANE, resets: 0 }, Offset(0), Some(parked_record));
    let mut cursor = bench.db.views.cursor(LANE).unwrap().record;
    cursor.next = Offset(1);
    let cursor = CursorsRecord::Cursor(LANE, Some(cursor));
    bench.append(PartitionId::CURSORS, &[cursor.encode(), parked_record.encode()]).await;
    let mut lane = bench.lane(module);
    let left = Offset(0)..Offset(1);
    let new = Offset(1)..Offset(1);
    lane.poison = PoisonCheck::new([vec![InFlightRanges { parked: left, new }]]);
    lane
}

fn seen(module: &Scripted) -> Vec<Offset> {
    module.seen.lock().iter().map(|message| message.offset.unwrap()).collect()
}

async fn waits_as(bench: &Bench, why: &str) {
    until(|| bench.waits().as_deref() == Some(why)).await;
}

async fn check_dead_letter(bench: &Bench, lane: tokio::task::JoinHandle<()>, module: &Scripted) {
    until(|| bench.db.views.cursor(LANE).unwrap().low_watermark() == Offset(2)).await;
    bench.stop_lanes();
    soon(lane).await.unwrap();
    let dead_letters: Vec<_> =
        bench.read(DEAD).iter().map(|record| DeadLetter::from_record(record).unwrap()).collect();
    let [dead_letter] = dead_letters.as_slice() else { panic!("{dead_letters:?}") };
    assert_eq!((dead_letter.source.offset, dead_letter.reason.as_str()), (Offset(0), "crash"));
    assert_eq!(dead_letter.attempts, MAX_ATTEMPTS + 1);
    assert_eq!(seen(module), [Offset(1)]);
}

fn done(_: u64, _: u32) -> Result<Verdict, Failure> {
    Ok(Verdict::Done(vec![]))
}

#[tokio::test]
async fn a_record_that_has_to_be_dead_lettered_waits_for_a_full_disk_and_commits_nothing_meanwhile()
{
    let storage = FaultyStorage::new();
    let bench = Bench::open(&storage);
    let module = module(done);
    let lane = at_the_limit(&bench, &module).await;
    bench.fill(&storage, CommitClass::Produce).await;
    let cursors = bench.db.log.end_offset(PartitionId::CURSORS);
    let lane = tokio::spawn(lane.run());
    waits_as(&bench, "disk full").await;
    for _ in 0..1000 {
        tokio::task::yield_now().await;
    }
    assert_eq!(bench.db.log.end_offset(PartitionId::CURSORS), cursors);
    storage.set_capacity(None);
    check_dead_letter(&bench, lane, &module).await;
    bench.close().await;
}

#[tokio::test]
async fn a_record_whose_dead_letter_was_rejected_is_still_isolated() {
    let bench = Bench::open(&MemoryStore::default());
    let module = module(done);
    let lane = at_the_limit(&bench, &module).await;
    let gone = CatalogRecord::Topic("dead".parse().unwrap(), None);
    bench.append(PartitionId::CATALOG, &[gone.encode()]).await;
    let lane = tokio::spawn(lane.run());
    waits_as(
        &bench,
        "dlq unavailable: topic dead does not exist; create it, and the lane continues",
    )
    .await;
    bench.create("dead", DEAD.topic).await;
    check_dead_letter(&bench, lane, &module).await;
    bench.close().await;
}

#[tokio::test]
async fn only_records_in_flight_are_isolated() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(20).await;
    let module = module(done);
    let mut lane = bench.lane(&module);
    let new = Offset(9)..Offset(12);
    lane.poison = PoisonCheck::new([vec![InFlightRanges { new, ..InFlightRanges::default() }]]);
    bench.run_lane(lane, 20).await;
    let cursors = bench.read(PartitionId::CURSORS);
    let parked = |record: &Record| match CursorsRecord::decode(
        record.key.as_deref(),
        record.value.as_deref(),
    ) {
        Ok(CursorsRecord::Parked(_, offset, Some(parked))) => Some((offset.0, parked.crashes)),
        _ => None,
    };
    let parked: Vec<_> = cursors.iter().filter_map(parked).collect();
    assert_eq!(parked, [(9, 0), (10, 0), (11, 0), (9, 1), (10, 1), (11, 1)]);
    let mut seen = seen(&module);
    seen.sort_unstable();
    assert_eq!(seen, (0..20).map(Offset).collect::<Vec<_>>());
    bench.close().await;
}
