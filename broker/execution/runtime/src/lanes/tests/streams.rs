//! Retries, restarts and a full table of parked records change nothing that a key of a stream module sees.

use logmill_model::{Due, EventTime, MisplacedKeys, StreamSpec, TimeDomain, Timer};
use logmill_state::seed::mix;

use super::*;

const MORE: PartitionId = PartitionId::new(TopicId(35), 0);
const HOME: PartitionId = PartitionId::new(TopicId(36), 0);
const RECORDS: u64 = 120;
/// Closes all windows.
const END_MS: u64 = 1_000_000;

/// Sets, replaces and cancels timers and entries that expire, and reports all that it sees.
#[derive(Clone, Copy)]
struct Windows {
    /// Chooses the attempts that fail; `None` if none does.
    failures: Option<u64>,
}

impl Windows {
    fn verdict(self, state: &mut dyn StateBackend, key: &[u8], what: &str, attempt: u32) -> Called {
        let entries = state.scan_entries("", None, 1000).unwrap();
        let names: Vec<_> = entries.iter().map(|entry| entry.name.as_str()).collect();
        let id = logmill_state::seed::key_hash(Some(what.as_bytes()), Offset::ZERO);
        let fails = self.failures.is_some_and(|seed| mix(seed, id, attempt).is_multiple_of(3));
        if fails && attempt < MAX_ATTEMPTS {
            return Called::Verdict(retry());
        }
        let key = Some(key.to_vec().into());
        let value = Some(format!("{what} {names:?}").into());
        Called::Verdict(Verdict::Done(vec![Output { key, value, ..Output::default() }]))
    }
}

fn due(at: u64, is_timer: bool) -> Option<Due> {
    Some(Due { domain: TimeDomain::Event, at: Timestamp(at), is_timer })
}

impl Fake for Windows {
    fn handle(
        &mut self,
        message: &Message,
        state: &mut dyn StateBackend,
    ) -> Result<Called, Failure> {
        let time = state.event_time().0;
        let id = format!("{}@{}", message.topic, message.offset.unwrap());
        match time % 5 {
            _ if time == END_MS => {}
            0 => state.delete_entry("session").unwrap(),
            1 => state.set_entry(&id, b"", due(time + 25, false)).unwrap(),
            2 => state.set_entry(&id, b"again", due(time + 7, true)).unwrap(),
            _ => state.set_entry("session", id.as_bytes(), due(time + 15, true)).unwrap(),
        }
        let what = format!("{id} at {time} under {}", state.clocks().watermark.0);
        Ok(self.verdict(state, message.record.key.as_ref().unwrap(), &what, message.attempt))
    }

    fn on_timer(
        &mut self,
        timer: &Timer,
        attempt: u32,
        state: &mut dyn StateBackend,
    ) -> Result<Called, Failure> {
        assert!(state.clocks().watermark > timer.at, "no timer is early");
        if timer.entry.value == "again" {
            state.set_entry(&timer.entry.name, b"", due(timer.at.0 + 9, true)).unwrap();
        }
        let what = format!("timer {:?} at {}", timer.entry, timer.at.0);
        Ok(self.verdict(state, &timer.key, &what, attempt))
    }
}

impl HandlerFactory for Windows {
    fn instantiate(&self, _: CallContext<'_>) -> Result<Box<dyn Handler>, Failure> {
        Ok(Box::new(*self))
    }
}

fn input(source: PartitionId) -> LaneId {
    LaneId { source, ..LANE }
}

/// Creates the topics and cursors of a [`stream_lane`].
pub(super) async fn prepare_inputs(bench: &Bench) {
    bench.prepare(0).await;
    for (name, source) in [("more", MORE), ("timers", HOME)] {
        bench.create(name, source.topic).await;
        let cursor =
            CursorsRecord::Cursor(input(source), Some(LaneCursor::new(1, Offset(0)).record));
        bench.append(PartitionId::CURSORS, &[cursor.encode()]).await;
    }
}

/// Writes records that are slightly out of order to two sources, each in a batch of its own.
async fn prepare(bench: &Bench, seed: u64) {
    prepare_inputs(bench).await;
    let record = |key: String, time| Record {
        key: Some(key.into()),
        create_ts: Timestamp(time),
        ..Record::default()
    };
    for index in 0..RECORDS {
        let [source, key, delay] = [1, 2, 3].map(|part| mix(seed, index, part));
        let source = if source.is_multiple_of(2) { SOURCE } else { MORE };
        bench.append(source, &[record(format!("k{}", key % 5), 3 * index + delay % 12)]).await;
    }
    for source in [SOURCE, MORE] {
        bench.append(source, &[record("end".to_owned(), END_MS)]).await;
    }
}

pub(super) fn stream_lane(bench: &Bench, module: impl HandlerFactory + 'static) -> Lane {
    let spec = StreamSpec {
        lanes: 1,
        timers: "timers".parse().unwrap(),
        event_time: EventTime::CreateTime,
        grace_ms: 5,
        idle_ms: 0,
        tables: Vec::new(),
        misplaced_keys: MisplacedKeys::Halt,
    };
    let context = StreamContext::new(&spec, &bench.db.views.catalog());
    let inputs = [(input(HOME), "timers"), (LANE, "in"), (input(MORE), "more")];
    bench.lane_over(&inputs, Some(context), Arc::new(module))
}

fn output_watermark(bench: &Bench) -> u64 {
    let progress = bench.db.views.cursor(input(HOME)).unwrap().record.stream;
    progress.map_or(0, |progress| progress.output_watermark.0)
}

/// Runs a lane to its end, with a restart at each of these output watermarks. Returns the outputs by key.
async fn outputs(
    bench: Bench,
    seed: u64,
    module: Windows,
    restarts: &[u64],
) -> BTreeMap<bytes::Bytes, Vec<Record>> {
    prepare(&bench, seed).await;
    let is_settled = |source| {
        bench.db.lanes.lag(input(source), &bench.db.views.cursor(input(source)).unwrap()) == 0
    };
    for stop_at in restarts {
        bench
            .run_lane_until(stream_lane(&bench, module), |_| output_watermark(&bench) >= *stop_at)
            .await;
    }
    let is_done = |_| {
        output_watermark(&bench) == END_MS - 5 && [SOURCE, MORE, HOME].into_iter().all(is_settled)
    };
    bench.run_lane_until(stream_lane(&bench, module), is_done).await;
    assert_eq!(state_of(&bench.deployment_store, HOME), [], "every entry and its index is gone");
    assert_eq!(bench.read(DEAD), []);
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for record in bench.read(OUT) {
        by_key.entry(record.key.clone().unwrap()).or_default().push(record);
    }
    bench.close().await;
    by_key
}

#[tokio::test]
async fn each_key_has_the_same_results_with_and_without_failures() {
    for seed in 0..12 {
        let open =
            |order, max_parked| Bench { order, max_parked, ..Bench::open(&MemoryStore::default()) };
        let expected = outputs(open(Order::Key, 100), seed, Windows { failures: None }, &[]).await;
        let timers = expected
            .values()
            .flatten()
            .filter(|record| record.value.as_ref().unwrap().starts_with(b"timer"));
        assert!(timers.count() > 20);
        let (order, records) =
            [(Order::Key, 100), (Order::Key, 3), (Order::Partition, 1)][seed as usize % 3];
        let mut bench = open(order, records);
        // Long runs park many records of a key, and hold its entries behind them.
        bench.run_records = [RUN_RECORDS, 64][seed as usize % 2];
        let found = outputs(bench, seed, Windows { failures: Some(seed) }, &[40, 150, 300]).await;
        assert_eq!(found, expected, "seed {seed}");
    }
}

#[tokio::test]
async fn an_idle_lane_has_no_deadline_before_its_timer() {
    let clock = logmill_state::testing::MockClock::new();
    let bench = Bench::open_at(
        &MemoryStore::default(),
        logmill_state::clock::Clock::new(Box::new(clock.clone())),
    );
    prepare_inputs(&bench).await;
    // Sets a timer for 1018.
    let record = Record { key: Some("k".into()), create_ts: Timestamp(1003), ..Record::default() };
    bench.append(SOURCE, &[record]).await;
    let mut lane = stream_lane(&bench, Windows { failures: None });
    let context = Arc::get_mut(&mut lane.context).unwrap();
    context.activities = Some(Arc::new(stream::watermarks::LaneActivities::new(1)));
    let spec = StreamSpec { idle_ms: 60_000, grace_ms: 0, ..context.stream.clone().unwrap().spec };
    lane.watermarks = Some(Watermarks::new(&spec, lane.drivers.len(), clock.now()));
    assert!(lane.recover().await.is_continue());
    for (passed_ms, sleep_ms, outputs) in
        [(0, Some(60_000), 1), (60_000, Some(16), 1), (16, None, 2)]
    {
        clock.advance(passed_ms);
        soon(async {
            while lane.has_next_run() || lane.has_pending_commits() {
                assert!(Box::pin(lane.step()).await.is_continue());
            }
        })
        .await;
        assert_eq!(lane.next_check(), sleep_ms.map(Duration::from_millis));
        assert_eq!(bench.read(OUT).len(), outputs);
    }
    drop(lane);
    bench.close().await;
}

/// A record at time 1 sets a timer with a long name. One at time 2 calls a provider that is down for an hour.
#[derive(Clone, Copy)]
struct Outage;

impl Fake for Outage {
    fn handle(
        &mut self,
        message: &Message,
        state: &mut dyn StateBackend,
    ) -> Result<Called, Failure> {
        Ok(Called::Verdict(match state.event_time().0 {
            1 => {
                state.set_entry(&"t".repeat(1000), b"", due(10, true)).unwrap();
                Verdict::Done(vec![])
            }
            2 if message.attempt == 1 => {
                Verdict::Retry(RetryRequest { after_ms: Some(3_600_000), reason: "down".into() })
            }
            2 => Verdict::Done(vec![]),
            _ => Verdict::Done(vec![Output::default()]),
        }))
    }

    fn on_timer(&mut self, _: &Timer, _: u32, _: &mut dyn StateBackend) -> Result<Called, Failure> {
        Ok(Called::Verdict(Verdict::Done(vec![Output::default()])))
    }
}

impl HandlerFactory for Outage {
    fn instantiate(&self, _: CallContext<'_>) -> Result<Box<dyn Handler>, Failure> {
        Ok(Box::new(*self))
    }
}

#[tokio::test]
async fn timers_behind_parked_records_are_charged_and_do_not_stop_other_keys() {
    const KEYS: usize = 5000;
    let clock = logmill_state::testing::MockClock::new();
    let budgets = logmill_state::budget::Budgets::default();
    let time = logmill_state::clock::Clock::new(Box::new(clock.clone()));
    let bench = Bench::open_with(&MemoryStore::default(), time, budgets.clone());
    let bench = Bench { order: Order::Key, run_records: 1000, ..bench };
    prepare_inputs(&bench).await;
    let record = |key: usize, time| Record {
        key: Some(key.to_string().into()),
        create_ts: Timestamp(time),
        ..Record::default()
    };
    for time in [1, 2] {
        bench.append(SOURCE, &Vec::from_iter((0..KEYS).map(|key| record(key, time)))).await;
    }
    for source in [SOURCE, MORE, SOURCE, MORE] {
        bench.append(source, &[record(KEYS, 100)]).await;
    }
    let mut lane = stream_lane(&bench, Outage);
    assert!(lane.recover().await.is_continue());
    for (outputs, is_charged) in [(4, true), (4 + KEYS, false)] {
        soon(async {
            while lane.has_next_run() || lane.has_pending_commits() {
                assert!(Box::pin(lane.step()).await.is_continue());
            }
        })
        .await;
        assert_eq!(bench.read(OUT).len(), outputs);
        let (used_bytes, _) = budgets.total(logmill_model::BudgetKind::Delivery);
        assert_eq!(used_bytes > 1000 * KEYS as u64, is_charged, "{used_bytes}");
        clock.advance(3_600_000);
    }
    drop(lane);
    bench.close().await;
}
