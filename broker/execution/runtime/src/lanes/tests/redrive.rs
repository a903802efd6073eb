//! Redriven dead letters are handled in order, once, as the original records.

use logmill_model::limits::HOPS_MAX;
use logmill_model::{Header, Timestamp};
use logmill_state::clock::Clock;
use logmill_state::database::CatalogChange;
use logmill_state::delivery::{RedriveCandidate, RedriveOutcome};
use logmill_state::internal::RecordPosition;
use logmill_state::seed::key_hash;
use logmill_state::testing::MockClock;
use logmill_wire::DeadLetterStatus;

use super::streams::{prepare_inputs, stream_lane};
use super::*;
use crate::StateError;
use crate::lanes::redrive::redrive;

const KEYS: u64 = 4;
const INPUTS: u64 = 80;

impl Bench {
    fn ordered(mut self, order: Order) -> Self {
        self.order = order;
        self
    }

    /// Appends more records, with few keys.
    async fn add_keyed(&self, records: u64) {
        let end = self.db.log.end_offset(SOURCE).0;
        let inputs: Vec<_> = (end..end + records).map(input).collect();
        for chunk in inputs.chunks(7) {
            self.append(SOURCE, chunk).await;
        }
    }

    /// All dead letters, in the order of their records.
    fn dead_letters(&self) -> Vec<RedriveCandidate> {
        let mut dead_letters: Vec<RedriveCandidate> =
            self.read(DEAD).iter().zip(0..).map(candidate).collect();
        dead_letters.sort_by_key(|letter| (letter.source, letter.position.offset));
        dead_letters
    }

    fn open_dead_letters(&self) -> Vec<RedriveCandidate> {
        let statuses = self.db.views.dead_letters();
        let is_open =
            |letter: &RedriveCandidate| statuses.status(letter.position) == DeadLetterStatus::Open;
        self.dead_letters().into_iter().filter(is_open).collect()
    }

    /// Redrives dead letters while no lane runs.
    async fn redrive(&self, candidates: &[RedriveCandidate]) -> Result<Vec<RedriveOutcome>, Error> {
        let cursor = self.db.views.cursor(LANE).unwrap();
        let mut delivery = Delivery::load(self.policy(), &cursor, Timestamp(u64::MAX));
        redrive(&self.db, LANE, &mut delivery, candidates).await
    }

    /// Redrives dead letters of the running lane.
    async fn send_redrive(
        &self,
        candidates: &[RedriveCandidate],
    ) -> Result<Vec<RedriveOutcome>, Error> {
        let (redrive, reply) = Redrive::new(candidates.to_vec());
        let redrives = self.redrives.lock().clone().unwrap();
        redrives.send(redrive).await.unwrap();
        reply.await.unwrap()
    }

    /// Runs a lane until all records before `until` have an outcome, or the journal has failed.
    async fn drain(&self, module: &Arc<Scripted>, until: u64) {
        let is_done = |cursor: LaneCursor| {
            cursor.parked_records.is_empty() && cursor.record.next >= Offset(until)
        };
        self.run_lane_until(self.lane(module), is_done).await;
    }

    fn counts(&self) -> Counts {
        self.db.views.cursor(LANE).unwrap().record.counts
    }
}

fn input(offset: u64) -> Record {
    Record {
        key: Some(format!("key {}", offset % KEYS).into()),
        value: Some(offset.to_string().into()),
        headers: vec![Header::new("own", offset.to_string())],
        create_ts: Timestamp(1000 + offset),
    }
}

fn candidate((dead_letter, at): (&Record, u64)) -> RedriveCandidate {
    let source = DeadLetter::from_record(dead_letter).unwrap().source.offset;
    let position = RecordPosition { partition: DEAD, offset: Offset(at) };
    RedriveCandidate {
        source,
        position,
        since: Some(Timestamp::ZERO),
        is_edited: false,
        changed_calls: None,
        may_repeat_calls: false,
        key: key_hash(dead_letter.key.as_deref(), source),
    }
}

/// Rejects every third record.
fn poisoned(offset: u64, _: u32) -> Result<Verdict, Failure> {
    if offset.is_multiple_of(3) {
        return Ok(Verdict::DeadLetter("bad".into()));
    }
    Ok(Verdict::Done(vec![output(offset, 0)]))
}

fn healthy(offset: u64, _: u32) -> Result<Verdict, Failure> {
    Ok(Verdict::Done(vec![output(offset, 0)]))
}

/// Fails often, with short delays, and succeeds in the end.
fn unsteady(offset: u64, attempt: u32) -> Result<Verdict, Failure> {
    if u64::from(attempt) <= offset % 3 {
        let after_ms = Some((offset * 7 + u64::from(attempt) * 3) % 4);
        return Ok(Verdict::Retry(RetryRequest { after_ms, reason: "not yet".into() }));
    }
    healthy(offset, attempt)
}

/// The inputs of the outputs, in the order of the outputs.
fn outputs(bench: &Bench) -> Vec<u64> {
    let input = |record: Record| {
        let text = String::from_utf8(record.value.unwrap().to_vec()).unwrap();
        text.strip_suffix(".0").unwrap().parse().unwrap()
    };
    bench.read(OUT).into_iter().map(input).collect()
}

fn all_accepted(outcomes: &[RedriveOutcome]) -> bool {
    outcomes.iter().all(|outcome| *outcome == RedriveOutcome::Accepted)
}

#[tokio::test]
async fn redriven_records_come_before_later_ones_of_their_key() {
    for order in [Order::Key, Order::Partition] {
        let storage = MemoryStore::default();
        let bench = Bench::open(&storage).ordered(order);
        bench.prepare(0).await;
        bench.add_keyed(INPUTS).await;
        bench.run(&module(poisoned), INPUTS).await;
        let before = bench.read(OUT).len();
        let dead_letters = bench.dead_letters();
        assert_eq!(dead_letters.len(), 27);
        // Newer records exist already, and have to wait.
        bench.add_keyed(INPUTS).await;
        assert!(all_accepted(&bench.redrive(&dead_letters).await.unwrap()));
        let cursor = bench.db.views.cursor(LANE).unwrap();
        assert_eq!(
            (cursor.low_watermark(), cursor.parked()),
            (Offset(INPUTS), 27),
            "the source is not needed"
        );
        bench.drain(&module(unsteady), 2 * INPUTS).await;
        let after = outputs(&bench).split_off(before);
        let expected: Vec<u64> =
            dead_letters.iter().map(|letter| letter.source.0).chain(INPUTS..2 * INPUTS).collect();
        match order {
            Order::Partition => assert_eq!(after, expected),
            Order::Key => {
                for key in 0..KEYS {
                    let of_key = |offset: &&u64| **offset % KEYS == key;
                    let after: Vec<_> = after.iter().filter(of_key).collect();
                    assert_eq!(after, expected.iter().filter(of_key).collect::<Vec<_>>());
                }
            }
            Order::None => unreachable!("a lane keeps an order"),
        }
        assert_eq!(bench.open_dead_letters(), []);
        bench.close().await;
    }
}

#[tokio::test]
async fn new_records_of_other_keys_continue_during_a_redrive() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).ordered(Order::Key);
    bench.prepare(0).await;
    bench.add_keyed(INPUTS).await;
    bench.run(&module(poisoned), INPUTS).await;
    let before = bench.read(OUT).len();
    // The first new record has a redriven key, and must not hold up the second.
    let other = Record { key: Some("other".into()), ..input(INPUTS + 1) };
    bench.append(SOURCE, &[input(INPUTS), other]).await;
    assert!(all_accepted(&bench.redrive(&bench.dead_letters()).await.unwrap()));
    bench.drain(&module(healthy), INPUTS + 2).await;
    let after = outputs(&bench).split_off(before);
    assert_eq!(after.len(), 27 + 2);
    assert!(after[..2 * RUN_RECORDS].contains(&(INPUTS + 1)), "{after:?}");
}

#[tokio::test]
async fn the_module_sees_the_record_as_it_was_at_its_first_attempt() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).ordered(Order::Key);
    bench.prepare(0).await;
    bench.add_keyed(9).await;
    let first = module(poisoned);
    bench.run(&first, 9).await;
    let outcomes = bench.redrive(&bench.dead_letters()).await.unwrap();
    assert!(all_accepted(&outcomes), "{outcomes:?}");
    let again = module(healthy);
    bench.add_keyed(1).await;
    bench.drain(&again, 10).await;
    let seen = |module: &Scripted| module.seen.lock().clone();
    let is_third = |message: &Message| {
        message.offset.unwrap().0.is_multiple_of(3) && message.offset.unwrap().0 < 9
    };
    let before: Vec<Message> = seen(&first).into_iter().filter(is_third).collect();
    let mut after: Vec<Message> = seen(&again).into_iter().filter(is_third).collect();
    after.sort_by_key(|message| message.offset);
    assert_eq!(after, before, "topic, partition, offset, record, times, attempt");
    assert_eq!(after.len(), 3);
    bench.close().await;
}

#[tokio::test]
async fn a_second_dead_letter_keeps_the_history_of_the_first_and_counts_attempts_from_one() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).ordered(Order::Key);
    bench.prepare(0).await;
    bench.add_keyed(1).await;
    bench.run(&module(|_, _| Ok(Verdict::DeadLetter("bad".into()))), 1).await;
    let first = DeadLetter::from_record(&bench.read(DEAD)[0]).unwrap();
    bench.redrive(&bench.dead_letters()).await.unwrap();
    bench.add_keyed(1).await;
    let module =
        module(|offset, _| if offset == 0 { Err(trap()) } else { Ok(Verdict::Done(vec![])) });
    bench.drain(&module, 2).await;
    let dead_letter = bench.read(DEAD).pop().unwrap();
    let second = DeadLetter::from_record(&dead_letter).unwrap();
    assert_eq!(second.history.len(), 1);
    let died = &second.history[0];
    assert!(died.contains(" trap of scripted v1 at in/0@0 after 3"), "{died}");
    assert_eq!(DeadLetter { history: Vec::new(), ..second }, first);
    assert_eq!(DeadLetter::original(&dead_letter), input(0));
    let attempts =
        module.seen.lock().iter().filter(|message| message.offset == Some(Offset(0))).count();
    assert_eq!(attempts, MAX_ATTEMPTS as usize);
    assert_eq!(bench.open_dead_letters().len(), 1, "the new one");
    bench.close().await;
}

#[tokio::test]
async fn a_dead_letter_is_rejected_while_its_record_is_to_be_handled() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).ordered(Order::Key);
    bench.prepare(0).await;
    bench.add_keyed(4).await;
    bench.run(&module(poisoned), 4).await;
    let dead_letters = bench.dead_letters();
    assert!(all_accepted(&bench.redrive(&dead_letters[..1]).await.unwrap()));
    let again = RedriveCandidate { position: dead_letters[1].position, ..dead_letters[0] };
    let ahead = RedriveCandidate { source: Offset(4), ..dead_letters[1] };
    let outcomes = bench.redrive(&[dead_letters[0], again, ahead]).await.unwrap();
    assert_eq!(
        outcomes,
        [
            RedriveOutcome::NotOpen,
            RedriveOutcome::Busy("its record is already pending in its lane"),
            RedriveOutcome::Busy("its lane has not reached its record yet"),
        ]
    );
    bench.close().await;
}

#[tokio::test]
async fn redriven_records_count_toward_the_limit_of_parked_ones() {
    let storage = MemoryStore::default();
    let mut bench = Bench::open(&storage).ordered(Order::Key);
    bench.prepare(0).await;
    bench.add_keyed(30).await;
    bench.run(&module(poisoned), 30).await;
    let dead_letters = bench.dead_letters();
    for (records, taken) in [(4, 4), (7, 3)] {
        bench.max_parked = records;
        let outcomes = bench.redrive(&dead_letters).await.unwrap();
        let count = outcomes.iter().filter(|outcome| **outcome == RedriveOutcome::Accepted).count();
        assert_eq!(count, taken, "{records} records");
        assert!(
            matches!(outcomes.last(), Some(RedriveOutcome::NoRoom(why)) if why.contains("at their limit"))
        );
    }
    let parked_records: Vec<u64> = bench
        .db
        .views
        .cursor(LANE)
        .unwrap()
        .parked_records
        .range(..)
        .map(|(offset, _)| offset.0)
        .collect();
    assert_eq!(parked_records, [0, 3, 6, 9, 12, 15, 18], "the first ones are first");
    bench.close().await;
}

#[tokio::test]
async fn a_dead_letter_that_is_removed_before_it_is_handled_is_reported_as_lost() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).ordered(Order::Key);
    bench.prepare(0).await;
    bench.add_keyed(30).await;
    bench.run(&module(poisoned), 30).await;
    bench.redrive(&bench.dead_letters()).await.unwrap();
    let start = SegmentsRecord::Start(DEAD, Some(StartRecord::at(Offset(4))));
    bench.append(PartitionId::SEGMENTS, &[start.encode()]).await;
    bench.add_keyed(1).await;
    let module = module(healthy);
    bench.drain(&module, 31).await;
    let counts = bench.counts();
    assert_eq!((counts.lost, counts.done, counts.dead_lettered), (4, 20 + 6 + 1, 10));
    let lines = bench.log.read(None, 100);
    let lines = lines.iter().filter(|line| line.text.contains("was redriven and is lost")).count();
    assert_eq!(lines, 4);
    bench.close().await;
}

#[tokio::test]
async fn a_dead_letter_whose_topic_is_deleted_is_lost() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).ordered(Order::Key);
    bench.prepare(0).await;
    bench.add_keyed(1).await;
    bench.run(&module(poisoned), 1).await;
    bench.redrive(&bench.dead_letters()).await.unwrap();
    let gone = CatalogRecord::Topic("dead".parse().unwrap(), None);
    bench.append(PartitionId::CATALOG, &[gone.encode()]).await;
    bench.drain(&module(healthy), 1).await;
    assert_eq!(bench.counts().lost, 1);
    bench.close().await;
}

#[tokio::test]
async fn redriven_dead_letters_are_open_again_when_their_lane_ends() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).ordered(Order::Key);
    bench.prepare(0).await;
    bench.add_keyed(30).await;
    bench.run(&module(poisoned), 30).await;
    bench.redrive(&bench.dead_letters()[..4]).await.unwrap();
    assert_eq!(bench.open_dead_letters().len(), 6);
    bench.append(PartitionId::CURSORS, &[CursorsRecord::Cursor(LANE, None).encode()]).await;
    bench
        .db
        .catalog_writer
        .change(|_| Ok::<_, Error>((CatalogChange::default(), ())))
        .await
        .unwrap();
    assert_eq!(bench.open_dead_letters().len(), 10);
    bench.close().await;
}

#[tokio::test]
async fn an_idle_lane_wakes_up_for_a_redrive() {
    for order in [Order::Key, Order::Partition] {
        let storage = MemoryStore::default();
        let bench = Bench::open(&storage).ordered(order);
        bench.prepare(0).await;
        bench.add_keyed(30).await;
        bench.run(&module(poisoned), 30).await;
        let dead_letters = bench.dead_letters();
        let module = module(healthy);
        let mut ends = bench.db.views.watch(OUT);
        let lane = tokio::spawn(bench.lane(&module).run());
        assert!(all_accepted(&soon(bench.send_redrive(&dead_letters)).await.unwrap()));
        soon(ends.wait_for(|end| *end == Offset(30))).await.unwrap();
        let again = soon(bench.send_redrive(&dead_letters)).await.unwrap();
        assert!(again.iter().all(|outcome| *outcome == RedriveOutcome::NotOpen), "{again:?}");
        bench.stop_lanes();
        soon(lane).await.unwrap();
        assert_eq!(outputs(&bench).split_off(20), (0..10).map(|i| i * 3).collect::<Vec<_>>());
        bench.close().await;
    }
}

#[tokio::test]
async fn a_redrive_repeats_no_call_of_a_running_lane() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage).ordered(Order::Key);
    bench.prepare(0).await;
    bench.add_keyed(INPUTS).await;
    bench.run(&module(poisoned), INPUTS).await;
    let dead_letters = bench.dead_letters();
    let module = module(healthy);
    let mut ends = bench.db.views.watch(OUT);
    let lane = tokio::spawn(bench.lane(&module).run());
    for dead_letter in &dead_letters {
        bench.add_keyed(9).await;
        assert!(all_accepted(&soon(bench.send_redrive(&[*dead_letter])).await.unwrap()));
    }
    let live = 9 * dead_letters.len() as u64;
    soon(ends.wait_for(|end| *end == Offset(INPUTS + live))).await.unwrap();
    bench.stop_lanes();
    soon(lane).await.unwrap();
    assert_eq!(module.seen.lock().len() as u64, live + dead_letters.len() as u64);
    bench.close().await;
}

#[tokio::test]
async fn a_lane_that_waits_for_the_disk_rejects_redrives() {
    let storage = FaultyStorage::new();
    let bench = Bench::open(&storage).ordered(Order::Key);
    bench.prepare(0).await;
    bench.add_keyed(30).await;
    bench.run(&module(poisoned), 30).await;
    let dead_letters = bench.dead_letters();
    bench.add_keyed(1).await;
    bench.fill(&storage, CommitClass::Produce).await;
    let lane = tokio::spawn(bench.lane(&module(healthy)).run());
    let rejected = soon(bench.send_redrive(&dead_letters)).await;
    assert!(matches!(rejected, Err(Error::State(StateError::DiskFull))), "{rejected:?}");
    storage.set_capacity(None);
    soon(async {
        while let Err(Error::State(StateError::DiskFull)) = bench.send_redrive(&dead_letters).await
        {
        }
    })
    .await;
    bench.stop_lanes();
    soon(lane).await.unwrap();
    assert_eq!(bench.open_dead_letters(), []);
    bench.close().await;
}

#[tokio::test]
async fn each_redriven_record_has_one_more_outcome_across_power_cuts() {
    for seed in 0..6 {
        let storage = FaultyStorage::new();
        let bench = Bench::open(&storage).ordered(Order::Key);
        bench.prepare(0).await;
        bench.add_keyed(INPUTS).await;
        bench.run(&module(poisoned), INPUTS).await;
        bench.add_keyed(INPUTS).await;
        bench.close().await;
        let module = module(unsteady);
        for round in 0..25 {
            let bench = Bench::open(&storage).ordered(Order::Key);
            storage.stop_at_sync(1 + (seed + round) % 9);
            let open = bench.open_dead_letters();
            let some = &open[..open.len().min(3)];
            // In every other round, the running lane does it.
            if round % 2 == 0 {
                // After a failure of the journal, a lane would retry its reads forever.
                if bench.redrive(some).await.is_ok() {
                    bench.drain(&module, 2 * INPUTS).await;
                }
            } else {
                let lane = tokio::spawn(bench.lane(&module).run());
                let (redrive, reply) = Redrive::new(some.to_vec());
                let redrives = bench.redrives.lock().clone().unwrap();
                let _ = redrives.send(redrive).await;
                let _ = soon(reply).await;
                bench.stop_lanes();
                soon(lane).await.unwrap();
            }
            bench.close().await;
            storage.power_cut(seed * 1000 + round);
        }
        let bench = Bench::open(&storage).ordered(Order::Key);
        bench.redrive(&bench.open_dead_letters()).await.unwrap();
        bench.drain(&module, 2 * INPUTS).await;
        let mut outputs = outputs(&bench);
        outputs.sort_unstable();
        assert_eq!(outputs, (0..2 * INPUTS).collect::<Vec<_>>(), "seed {seed}");
        assert_eq!(
            (bench.read(DEAD).len(), bench.open_dead_letters().len()),
            (27, 0),
            "seed {seed}"
        );
        bench.close().await;
    }
}

#[tokio::test]
async fn a_redrive_adds_no_hop_to_a_record() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(0).await;
    for hops in [HOPS_MAX, HOPS_MAX + 1] {
        let append = Append::new(SOURCE, RecordBatch::from_records([&input(hops.into())]).unwrap());
        let appends = vec![Append { hops, ..append }];
        bench.db.committer.commit(Commit { appends, ..Commit::default() }).await.unwrap();
    }
    let hops = |partition| {
        let read = wait(bench.db.reader.read(partition, Offset(0), 1 << 20)).unwrap();
        read.iter().map(|stored| stored.envelope.hops).collect::<Vec<_>>()
    };
    let reject = module(|_, _| Ok(Verdict::DeadLetter("bad".into())));
    bench.run(&reject, 2).await;
    assert_eq!(reject.seen.lock().len(), 1, "the other record exceeds the hop limit");
    assert_eq!(bench.counts(), Counts { dead_lettered: 2, ..Counts::default() });
    assert_eq!(hops(DEAD), [HOPS_MAX + 1, HOPS_MAX + 2]);
    // Both are rejected, and then done. The count of the record that has exceeded the limit starts over.
    assert!(all_accepted(&bench.redrive(&bench.dead_letters()).await.unwrap()));
    bench.drain(&reject, 2).await;
    assert_eq!(hops(DEAD)[2..], [HOPS_MAX + 1, 1]);
    assert!(all_accepted(&bench.redrive(&bench.open_dead_letters()).await.unwrap()));
    bench.drain(&module(healthy), 2).await;
    assert_eq!((outputs(&bench), hops(OUT)), (vec![0, 1], vec![HOPS_MAX + 1, 1]));
    bench.close().await;
}

/// A stream module that either rejects each record, or outputs the processing time.
#[derive(Clone, Copy)]
struct ReportsTime {
    rejects: bool,
}

impl Fake for ReportsTime {
    fn handle(&mut self, _: &Message, state: &mut dyn StateBackend) -> Result<Called, Failure> {
        let now = state.clocks().processing;
        Ok(Called::Verdict(match self.rejects {
            true => Verdict::DeadLetter("bad".into()),
            false => Verdict::Done(vec![output(now.0, 0)]),
        }))
    }
}

impl HandlerFactory for ReportsTime {
    fn instantiate(&self, _: CallContext<'_>) -> Result<Box<dyn Handler>, Failure> {
        Ok(Box::new(*self))
    }
}

#[tokio::test]
async fn a_run_of_a_single_redriven_record_has_the_current_clocks() {
    let mock_clock = MockClock::new();
    let bench = Bench::open_at(&MemoryStore::default(), Clock::new(Box::new(mock_clock.clone())));
    prepare_inputs(&bench).await;
    bench.add_keyed(1).await;
    let lane = stream_lane(&bench, ReportsTime { rejects: true });
    bench.run_lane(lane, 1).await;

    mock_clock.advance(60_000);
    let redriven_ts = mock_clock.now();
    bench.redrive(&bench.dead_letters()).await.unwrap();
    mock_clock.advance(1_000);
    let mut lane = stream_lane(&bench, ReportsTime { rejects: false });
    lane.records_max = 1;
    bench.run_lane_until(lane, |cursor| cursor.record.counts.done == 1).await;
    let value = bench.read(OUT).pop().unwrap().value.unwrap();
    let (seen, _) = std::str::from_utf8(&value).unwrap().split_once('.').unwrap();
    assert!(Timestamp(seen.parse().unwrap()) >= redriven_ts, "{seen} {redriven_ts:?}");
    bench.close().await;
}
