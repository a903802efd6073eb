//! Each key is claimed once across all lanes, despite crashes.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use logmill_state::budget::Budgets;
use logmill_state::clock::Clock;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::testing::MockClock;
use logmill_wasm::Claim;
use tokio::task::JoinSet;

use super::state::{damage, is_corrupt};
use super::*;

const OTHER: LaneId =
    LaneId { deployment: LANE.deployment, source: PartitionId::new(TopicId(35), 0) };
const INPUTS: u64 = 60;
const WINDOW_MS: u64 = 60_000;

/// A module's behavior for a record.
type Behavior =
    Arc<dyn Fn(&mut dyn StateBackend, &Message) -> Result<Called, Failure> + Send + Sync>;

#[derive(Clone)]
struct Claiming(Behavior);

impl Fake for Claiming {
    fn handle(
        &mut self,
        message: &Message,
        state: &mut dyn StateBackend,
    ) -> Result<Called, Failure> {
        (self.0)(state, message)
    }
}

impl HandlerFactory for Claiming {
    fn instantiate(&self, _: CallContext<'_>) -> Result<Box<dyn Handler>, Failure> {
        Ok(Box::new(self.clone()))
    }
}

pub(super) fn claiming(
    behavior: impl Fn(&mut dyn StateBackend, &Message) -> Result<Called, Failure>
    + Send
    + Sync
    + 'static,
) -> Arc<dyn HandlerFactory> {
    Arc::new(Claiming(Arc::new(behavior)))
}

fn text(message: &Message) -> &str {
    std::str::from_utf8(message.record.value.as_ref().unwrap()).unwrap()
}

fn claim(state: &mut dyn StateBackend, key: &str) -> Claim {
    state.claim(key.as_bytes()).unwrap()
}

fn emit(text: &str) -> Called {
    let output = Output { value: Some(text.to_owned().into()), ..Output::default() };
    Called::Verdict(Verdict::Done(vec![output]))
}

fn dropped(text: &str) -> Called {
    Called::Verdict(Verdict::Drop(text.to_owned()))
}

/// Claims the keys that the record names and outputs them when all are its own.
fn once(state: &mut dyn StateBackend, message: &Message) -> Result<Called, Failure> {
    for key in text(message).split(' ') {
        match claim(state, key) {
            Claim::First => {}
            Claim::Seen(_) => return Ok(dropped("seen")),
            Claim::Busy => return Ok(Called::Busy),
        }
    }
    // Some fail once, others always.
    match message.offset.unwrap().0 % 11 {
        3 if message.attempt == 1 => Err(trap()),
        5 if message.attempt < MAX_ATTEMPTS => Ok(Called::Verdict(retry())),
        _ => Ok(emit(text(message))),
    }
}

impl Bench {
    /// A second lane, and records for both, with keys of their own.
    async fn prepare_both(
        &self,
        one: impl IntoIterator<Item = String>,
        other: impl IntoIterator<Item = String>,
    ) {
        self.prepare(0).await;
        self.create("other", OTHER.source.topic).await;
        let cursor = LaneCursor::new(1, Offset(0)).record;
        let cursor = CursorsRecord::Cursor(OTHER, Some(cursor));
        self.append(PartitionId::CURSORS, &[cursor.encode()]).await;
        self.send(SOURCE, one).await;
        self.send(OTHER.source, other).await;
    }

    async fn send(&self, to: PartitionId, values: impl IntoIterator<Item = String>) {
        let record = |value: String| Record {
            key: Some(value.clone().into()),
            value: Some(value.into()),
            ..Record::default()
        };
        let records: Vec<Record> = values.into_iter().map(record).collect();
        for chunk in records.chunks(7) {
            self.append(to, chunk).await;
        }
    }

    fn both(&self, handlers: &Arc<dyn HandlerFactory>) -> [Lane; 2] {
        [(LANE, "in"), (OTHER, "other")]
            .map(|(id, topic)| self.lane_at(id, topic, Arc::clone(handlers)))
    }

    /// Runs lanes until they have handled all records, or the journal has failed. Returns whether they have.
    async fn run_all(&self, lanes: impl IntoIterator<Item = Lane>) -> bool {
        let mut cursors = self.db.views.watch(PartitionId::CURSORS);
        let mut lanes: JoinSet<()> = lanes.into_iter().map(Lane::run).collect();
        let ends =
            || {
                self.db.views.lanes_of(LANE.deployment).into_iter().all(|(lane, cursor)| {
                    cursor.low_watermark() == self.db.log.end_offset(lane.source)
                })
            };
        let at_end = async {
            while !ends() {
                cursors.changed().await.unwrap();
            }
        };
        soon(async {
            // A lane exits by itself when the journal has failed, unless it is idle.
            tokio::select! {
                result = lanes.join_next() => result.unwrap().unwrap(),
                () = at_end => {}
            }
            self.stop_lanes();
            while let Some(result) = lanes.join_next().await {
                result.unwrap();
            }
        })
        .await;
        self.allow_lanes();
        ends()
    }

    fn outputs(&self) -> Vec<String> {
        let text = |record: Record| String::from_utf8(record.value.unwrap().to_vec()).unwrap();
        self.read(OUT).into_iter().map(text).collect()
    }

    fn counts_of(&self, lane: LaneId) -> Counts {
        self.db.views.cursor(lane).unwrap().record.counts
    }

    fn declared(mut self) -> Self {
        (self.idempotency, self.window_ms) = (Idempotency::Key, WINDOW_MS);
        self
    }
}

fn keys(order: impl Fn(u64) -> u64) -> impl Iterator<Item = String> {
    (0..INPUTS).map(move |at| format!("key{}", order(at)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_key_has_its_effect_once_over_two_lanes_and_across_power_cuts() {
    for (seed, is_declared) in [(0, false), (1, false), (2, true), (3, true)] {
        let open = |storage: &FaultyStorage| {
            let bench = Bench::open(storage);
            if is_declared { bench.declared() } else { bench }
        };
        let module = match is_declared {
            true => claiming(|_, message| match message.offset.unwrap().0 % 11 {
                3 if message.attempt == 1 => Err(trap()),
                _ => Ok(emit(text(message))),
            }),
            false => claiming(once),
        };
        let storage = FaultyStorage::new();
        let bench = open(&storage);
        // Close to each other, in different orders.
        bench.prepare_both(keys(|at| at), keys(|at| at ^ 3)).await;
        bench.close().await;
        for round in 0..25 {
            let bench = open(&storage);
            storage.stop_at_sync(1 + (seed + round) % 7);
            bench.run_all(bench.both(&module)).await;
            bench.close().await;
            storage.power_cut(seed * 1000 + round);
        }
        let bench = open(&storage);
        assert!(bench.run_all(bench.both(&module)).await);
        let mut outputs = bench.outputs();
        outputs.sort_unstable();
        let mut expected: Vec<String> = keys(|at| at).collect();
        expected.sort_unstable();
        assert_eq!(outputs, expected, "declared: {is_declared}");
        let [one, other] = [LANE, OTHER].map(|lane| bench.counts_of(lane));
        assert_eq!(one.done + other.done, INPUTS);
        let again = if is_declared {
            one.duplicates + other.duplicates
        } else {
            one.dropped + other.dropped
        };
        assert_eq!(again, INPUTS);
        bench.close().await;
    }
}

/// A module whose first record holds its claim until the test decides how it ends.
fn held() -> (Arc<dyn HandlerFactory>, Receiver<LaneId>, SyncSender<bool>) {
    let (claims, claimed) = sync_channel(16);
    let (go, ends) = sync_channel(1);
    let ends = Mutex::new(ends);
    let handlers = claiming(move |state, message| {
        assert_eq!(message.attempt, 1, "waiting costs no attempt");
        let lane = if message.topic.as_str() == "in" { LANE } else { OTHER };
        let result = claim(state, "k");
        claims.send(lane).unwrap();
        match result {
            Claim::Busy => Ok(Called::Busy),
            Claim::Seen(by) => Ok(emit(&format!("seen {}@{}", by.topic, by.offset))),
            Claim::First if lane == OTHER => Ok(emit("first")),
            Claim::First if ends.lock().recv().unwrap() => Ok(emit("done")),
            Claim::First => Ok(Called::Verdict(Verdict::DeadLetter("told to".to_owned()))),
        }
    });
    (handlers, claimed, go)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_whose_key_is_claimed_in_flight_waits_for_the_outcome() {
    for (is_done, expected) in [(true, vec!["done", "seen in@0"]), (false, vec!["first"])] {
        let storage = MemoryStore::default();
        let bench = Bench::open(&storage);
        bench.prepare_both(["a".to_owned()], ["b".to_owned()]).await;
        let (module, claimed, go) = held();
        let [one, other] = bench.both(&module);
        let one = tokio::spawn(one.run());
        let next = |claimed: Receiver<LaneId>| {
            tokio::task::spawn_blocking(move || (claimed.recv().unwrap(), claimed))
        };
        let (lane, claimed) = soon(next(claimed)).await.unwrap();
        assert_eq!(lane, LANE);
        let other_context = Arc::clone(&other.context);
        let other = tokio::spawn(other.run());
        let (lane, claimed) = soon(next(claimed)).await.unwrap();
        assert_eq!(lane, OTHER, "it has reached the claim");
        // Another start would now wait forever, so the lane must keep its instance after the busy claim.
        let _permit = other_context.instances.try_start().unwrap();
        // It is not called again before the other one is settled.
        for _ in 0..1000 {
            tokio::task::yield_now().await;
        }
        assert!(claimed.try_recv().is_err());
        assert_eq!(bench.counts_of(OTHER), Counts::default());
        go.send(is_done).unwrap();
        let mut cursors = bench.db.views.watch(PartitionId::CURSORS);
        soon(async {
            while bench.db.views.cursor(OTHER).unwrap().low_watermark() < Offset(1) {
                cursors.changed().await.unwrap();
            }
        })
        .await;
        bench.stop_lanes();
        soon(async { (one.await.unwrap(), other.await.unwrap()) }).await;
        assert_eq!(bench.outputs(), expected);
        assert_eq!((bench.counts_of(OTHER).done, bench.counts_of(OTHER).retried), (1, 0));
        bench.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lanes_that_claim_two_keys_in_opposite_orders_do_not_deadlock() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    let pairs = |first: &'static str, second: &'static str| {
        (0..INPUTS).map(move |at| format!("{first}{at} {second}{at}"))
    };
    bench.prepare_both(pairs("x", "y"), pairs("y", "x")).await;
    let module = claiming(|state, message| {
        for key in text(message).split(' ') {
            match claim(state, key) {
                // Let the other lane run.
                Claim::First => std::thread::yield_now(),
                Claim::Seen(_) => return Ok(dropped("seen")),
                Claim::Busy => return Ok(Called::Busy),
            }
        }
        Ok(emit(text(message)))
    });
    assert!(bench.run_all(bench.both(&module)).await);
    assert_eq!(bench.outputs().len() as u64, INPUTS, "one of each pair has both");
    bench.close().await;
}

async fn check_window(is_cut: bool) {
    let storage = FaultyStorage::new();
    let mock_clock = MockClock::new();
    let open = || Bench::open_at(&storage, Clock::new(Box::new(mock_clock.clone()))).declared();
    let module = claiming(|_, message| Ok(emit(text(message))));
    let mut bench = open();
    bench.prepare(0).await;
    for (pass, done, duplicates) in
        [(0, 1, 0), (WINDOW_MS - 1, 1, 1), (1, 2, 1), (WINDOW_MS - 1, 2, 2), (1, 3, 2)]
    {
        mock_clock.advance(pass);
        if is_cut {
            bench.close().await;
            storage.power_cut(pass);
            bench = open();
        }
        bench.send(SOURCE, ["k".to_owned()]).await;
        assert!(bench.run_all([bench.lane_of(Arc::clone(&module))]).await);
        let counts = bench.counts_of(LANE);
        assert_eq!((counts.done, counts.duplicates), (done, duplicates), "cut: {is_cut}");
    }
    bench.close().await;
}

#[tokio::test]
async fn a_window_is_exact_by_the_time_of_journal_entries() {
    check_window(false).await;
}

#[tokio::test]
async fn a_window_is_exact_after_power_cuts() {
    check_window(true).await;
}

#[tokio::test]
async fn a_claim_that_is_ahead_of_the_clock_ends_a_window_after_the_correction() {
    const MONTH_MS: u64 = 30 * 24 * 60 * 60 * 1000;
    let storage = MemoryStore::default();
    let mock_clock = MockClock::new();
    mock_clock.set_ahead(MONTH_MS);
    let clock = Clock::new(Box::new(mock_clock.clone()));
    let bench = Bench::open_at(&storage, clock).declared();
    bench.prepare(0).await;
    let module = claiming(|_, message| Ok(emit(text(message))));
    for (pass, done, duplicates) in [(0, 1, 0), (WINDOW_MS - 1, 1, 1), (1, 2, 1)] {
        mock_clock.advance(pass);
        bench.send(SOURCE, ["k".to_owned()]).await;
        assert!(bench.run_all([bench.lane_of(Arc::clone(&module))]).await);
        let counts = bench.counts_of(LANE);
        assert_eq!((counts.done, counts.duplicates), (done, duplicates));
        if pass == 0 {
            mock_clock.set_ahead(0);
            bench.db.accept_clock().await.unwrap();
        }
    }
    bench.close().await;
}

#[tokio::test]
async fn a_deployment_at_the_limit_of_claims_waits_until_some_expire() {
    let storage = MemoryStore::default();
    let mock_clock = MockClock::new();
    let clock = Clock::new(Box::new(mock_clock.clone()));
    // Four fifths of this hold three keys.
    let bench = Bench::open_with(&storage, clock, Budgets::new(|_| 120)).declared();
    bench.prepare(0).await;
    bench.send(SOURCE, ["a", "b", "a", "c", "c", "d", "a"].map(str::to_owned)).await;
    let module = claiming(|_, message| Ok(emit(text(message))));
    let lane = tokio::spawn(bench.lane_of(module).run());
    soon(async {
        while bench.status.get().waiting.is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let waiting = bench.status.get().waiting.unwrap().to_string();
    assert!(waiting.contains("raise key_memory"), "{waiting}");
    assert_eq!(bench.db.views.cursor(LANE).unwrap().low_watermark(), Offset(5));
    mock_clock.advance(WINDOW_MS);
    let mut ends = bench.db.views.watch(OUT);
    soon(ends.wait_for(|end| *end == Offset(5))).await.unwrap();
    assert_eq!(bench.outputs(), ["a", "b", "c", "d", "a"]);
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.close().await;
}

#[tokio::test]
async fn lanes_that_may_have_lost_a_claim_are_halted_until_the_loss_is_accepted() {
    let storage = FaultyStorage::new();
    let bench = Bench::open(&storage).declared();
    bench.prepare(0).await;
    let module = claiming(|_, message| Ok(emit(text(message))));
    // Each in its own commit.
    for keys in [keys(|at| at).take(10).collect::<Vec<_>>(), keys(|at| at).skip(10).collect()] {
        bench.send(SOURCE, keys).await;
        assert!(bench.run_all([bench.lane_of(Arc::clone(&module))]).await);
    }
    bench.close().await;
    damage(&storage, &Fingerprint::from_key(b"key0").0);
    let bench = Bench::open(&storage).declared();
    bench.send(SOURCE, keys(|at| at)).await;
    let lane = tokio::spawn(bench.lane_of(Arc::clone(&module)).run());
    let why = is_corrupt(&bench).await;
    assert!(why.contains("repair --accept-loss"), "{why}");
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.close().await;
    let storage_of_repair: Arc<dyn logmill_log::storage::Storage> = Arc::new(storage.clone());
    assert_eq!(
        logmill_log::accept_losses(&storage_of_repair, &logmill_log::ExpectedState::default())
            .unwrap()
            .len(),
        1
    );
    let bench = Bench::open(&storage).declared();
    assert!(bench.run_all([bench.lane_of(module)]).await);
    let counts = bench.counts_of(LANE);
    assert!(counts.duplicates > 0 && counts.done > INPUTS, "{counts:?}");
    assert_eq!(counts.duplicates + counts.done, 2 * INPUTS);
    bench.close().await;
}

/// After a restart, the log has nothing in memory.
#[tokio::test]
async fn a_module_sees_the_records_that_claimed_its_keys_before_a_restart() {
    let storage = FaultyStorage::new();
    let bench = Bench::open(&storage);
    bench.prepare(0).await;
    let module = claiming(once);
    // Each claim in its own commit.
    for key in ["a", "b", "c"] {
        bench.send(SOURCE, [key.to_owned()]).await;
        assert!(bench.run_all([bench.lane_of(Arc::clone(&module))]).await);
    }
    bench.close().await;
    storage.restart();
    let bench = Bench::open(&storage);
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let module = claiming(move |state, message| {
        counted.fetch_add(1, Ordering::Relaxed);
        let mut seen = Vec::new();
        for key in text(message).split(' ') {
            match claim(state, key) {
                Claim::First => seen.push("first".to_owned()),
                Claim::Seen(by) => seen.push(format!("{}@{}", by.topic, by.offset)),
                Claim::Busy => return Ok(Called::Busy),
            }
        }
        Ok(emit(&seen.join(" ")))
    });
    bench.send(SOURCE, ["d c a b a c".to_owned()]).await;
    assert!(bench.run_all([bench.lane_of(module)]).await);
    assert_eq!(bench.outputs(), ["a", "b", "c", "first in@2 in@0 in@1 in@0 in@2"]);
    assert_eq!(calls.load(Ordering::Relaxed), 1, "no claim is read from disk");
    bench.close().await;
}
