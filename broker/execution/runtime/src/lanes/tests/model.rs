//! Lanes compared with a model: random scripts of verdicts, in both orders, on a disk whose power is cut at
//! random syncs.
//!
//! The model knows no runs, parked records, commits or crashes. It finds the outcome of a record by counting
//! its attempts. The test compares only what is visible from outside: outputs, dead letters, decisions, counts,
//! and the order of the calls.

use std::collections::{BTreeMap, BTreeSet};

use logmill_state::internal::DecisionsRecord;
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::Decision;
use proptest::prelude::*;

use super::*;

/// A module's scripted response to one attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Response {
    Done(u64),
    Drop,
    Reject,
    Retry(u64),
    Err,
    Trap,
}

/// A record and the responses to its attempts. The last one repeats.
#[derive(Debug, Clone)]
struct Input {
    key: Option<u8>,
    responses: Vec<Response>,
}

/// The outcome of an input.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Outcome {
    /// The decision of each attempt, in order.
    attempts: Vec<Decision>,
    outputs: u64,
}

impl Input {
    fn response(&self, attempt: u32) -> Response {
        let at = (attempt as usize - 1).min(self.responses.len() - 1);
        self.responses[at]
    }

    fn outcome(&self) -> Outcome {
        let mut attempts = Vec::new();
        let mut outputs = 0;
        for attempt in 1..=MAX_ATTEMPTS {
            let failed = |reason| {
                if attempt == MAX_ATTEMPTS {
                    Decision::DeadLettered(reason)
                } else {
                    Decision::Retried(reason)
                }
            };
            let decided = match self.response(attempt) {
                Response::Done(count) => {
                    outputs = count;
                    Decision::Done
                }
                Response::Drop => Decision::Dropped,
                Response::Reject => Decision::DeadLettered(FailureReason::Rejected),
                Response::Retry(_) => failed(FailureReason::Retry),
                Response::Err => failed(FailureReason::Error),
                Response::Trap => failed(FailureReason::Trap),
            };
            attempts.push(decided);
            if !matches!(decided, Decision::Retried(_)) {
                break;
            }
        }
        Outcome { attempts, outputs }
    }
}

/// The counts of a lane that has handled all inputs.
fn counts(inputs: &[Input]) -> Counts {
    let mut counts = Counts::default();
    for Outcome { attempts, outputs } in inputs.iter().map(Input::outcome) {
        counts.outputs += outputs;
        for decided in attempts {
            match decided {
                Decision::Done => counts.done += 1,
                Decision::Dropped => counts.dropped += 1,
                Decision::Retried(_) => counts.retried += 1,
                Decision::DeadLettered(_) => counts.dead_lettered += 1,
                Decision::Duplicate
                | Decision::TooManyHops
                | Decision::Expired
                | Decision::Waiting => {}
            }
            match decided.reason() {
                Some(FailureReason::Error) => counts.errors += 1,
                Some(FailureReason::Trap) => counts.trapped += 1,
                _ => {}
            }
        }
    }
    counts
}

/// Follows the script, and records each call.
#[derive(Clone)]
struct Model {
    inputs: Arc<Vec<Input>>,
    order: Order,
    calls: Arc<Mutex<Vec<(usize, u32)>>>,
}

impl HandlerFactory for Model {
    fn instantiate(&self, _: CallContext<'_>) -> Result<Box<dyn Handler>, Failure> {
        Ok(Box::new(self.clone()))
    }
}

impl Fake for Model {
    fn handle(&mut self, message: &Message, _: &mut dyn StateBackend) -> Result<Called, Failure> {
        let at = message.offset.expect("a consumer sees offsets").0;
        self.calls.lock().push((at as usize, message.attempt));
        let failed = |reason, instance_lost| {
            Err(Failure { reason, detail: "on purpose".into(), instance_lost })
        };
        let verdict = match self.inputs[at as usize].response(message.attempt) {
            Response::Done(count) => {
                Verdict::Done((0..count).map(|index| output(at, index)).collect())
            }
            Response::Drop => Verdict::Drop("dull".into()),
            Response::Reject => Verdict::DeadLetter("bad".into()),
            Response::Retry(ms) => {
                let after_ms = Some(ms);
                let reason = "later".into();
                Verdict::Retry(RetryRequest { after_ms, reason })
            }
            Response::Err => return failed(FailureReason::Error, false),
            Response::Trap => return failed(FailureReason::Trap, true),
        };
        Ok(Called::Verdict(verdict))
    }
}

impl Model {
    /// Whether a later record has to wait for an earlier one.
    fn waits(&self, later: usize, earlier: usize) -> bool {
        let later = self.inputs[later].key;
        let earlier = self.inputs[earlier].key;
        self.order == Order::Partition || (later.is_some() && later == earlier)
    }

    /// Each attempt comes after the one before it, and after the last attempt at every record that it waits for.
    /// Calls undone by a crash are repeated, so only the first of each counts.
    fn check_calls(&self) {
        let calls = self.calls.lock();
        let mut called = BTreeSet::new();
        for &(at, attempt) in calls.iter() {
            assert!(attempt == 1 || called.contains(&(at, attempt - 1)), "{at} attempt {attempt}");
            for earlier in (0..at).filter(|earlier| self.waits(at, *earlier)) {
                let last = self.inputs[earlier].outcome().attempts.len() as u32;
                assert!(
                    called.contains(&(earlier, last)),
                    "{at} was called before {earlier} was settled"
                );
            }
            called.insert((at, attempt));
        }
    }

    fn check(&self, bench: &Bench) {
        let cursor = bench.db.views.cursor(LANE).unwrap();
        let end = Offset(self.inputs.len() as u64);
        assert_eq!((cursor.low_watermark(), cursor.parked_records.len()), (end, 0));
        assert_eq!(cursor.record.counts, counts(&self.inputs));
        let outcomes: Vec<Outcome> = self.inputs.iter().map(Input::outcome).collect();
        assert_eq!(
            decisions(bench),
            outcomes.iter().map(|outcome| outcome.attempts.clone()).collect::<Vec<_>>()
        );

        let text =
            |record: &Record| String::from_utf8(record.value.clone().unwrap().to_vec()).unwrap();
        let mut outputs: Vec<String> = bench.read(OUT).iter().map(text).collect();
        let mut expected: Vec<String> = outcomes
            .iter()
            .enumerate()
            .flat_map(|(at, outcome)| {
                (0..outcome.outputs).map(move |index| format!("{at}.{index}"))
            })
            .collect();
        if self.order == Order::Key {
            outputs.sort_unstable();
            expected.sort_unstable();
        }
        assert_eq!(outputs, expected, "each output once");

        let dead: BTreeMap<u64, (String, u32)> = bench
            .read(DEAD)
            .iter()
            .map(|record| DeadLetter::from_record(record).unwrap())
            .map(|letter| (letter.source.offset.0, (letter.reason, letter.attempts)))
            .collect();
        let dead_lettered = |(at, outcome): (usize, &Outcome)| match outcome.attempts.last()? {
            Decision::DeadLettered(reason) => {
                Some((at as u64, (reason.to_string(), outcome.attempts.len() as u32)))
            }
            _ => None,
        };
        assert_eq!(dead, outcomes.iter().enumerate().filter_map(dead_lettered).collect());
        assert_eq!(bench.read(DEAD).len(), dead.len(), "each dead letter once");
        self.check_calls();
    }
}

/// The decisions of each record, attempt by attempt, as read from the log.
fn decisions(bench: &Bench) -> Vec<Vec<Decision>> {
    let partition = PartitionId::decisions_of(LANE.deployment).unwrap();
    let mut decisions = BTreeMap::<u64, Vec<Decision>>::new();
    for record in bench.read(partition) {
        for range in DecisionsRecord::decode(record.value.as_deref()).unwrap().ranges {
            for offset in (range.from.0..).take(range.count as usize) {
                let attempts = decisions.entry(offset).or_default();
                attempts.push(range.decision);
                assert_eq!(attempts.len(), range.attempt as usize, "each attempt of {offset} once");
            }
        }
    }
    decisions.into_values().collect()
}

fn response() -> impl Strategy<Value = Response> {
    prop_oneof![
        4 => (0..3_u64).prop_map(Response::Done),
        1 => Just(Response::Drop),
        1 => Just(Response::Reject),
        2 => (0..3_u64).prop_map(Response::Retry),
        1 => Just(Response::Err),
        1 => Just(Response::Trap),
    ]
}

fn input() -> impl Strategy<Value = Input> {
    let responses = prop::collection::vec(response(), 1..=MAX_ATTEMPTS as usize);
    (prop::option::weighted(0.8, 0..3_u8), responses)
        .prop_map(|(key, responses)| Input { key, responses })
}

fn bench(storage: &FaultyStorage, order: Order, parked_max: u32) -> Bench {
    let mut bench = Bench::open(storage);
    bench.order = order;
    bench.max_parked = parked_max;
    bench
}

/// Runs a lane on these inputs with a power cut at each of these syncs, and then to the end.
async fn run(model: &Model, parked_max: u32, cuts: &[u8]) {
    let storage = FaultyStorage::new();
    let first = bench(&storage, model.order, parked_max);
    first.prepare(0).await;
    for chunk in model.inputs.chunks(7) {
        let record = |input: &Input| Record {
            key: input.key.map(|key| vec![key].into()),
            value: Some("v".into()),
            ..Record::default()
        };
        first.append(SOURCE, &chunk.iter().map(record).collect::<Vec<_>>()).await;
    }
    first.close().await;
    let until = model.inputs.len() as u64;
    for (round, cut) in cuts.iter().enumerate() {
        let bench = bench(&storage, model.order, parked_max);
        storage.stop_at_sync(1 + u64::from(*cut));
        bench.run_lane(bench.lane_of(Arc::new(model.clone())), until).await;
        bench.close().await;
        storage.power_cut(round as u64);
    }
    let last = bench(&storage, model.order, parked_max);
    last.run_lane(last.lane_of(Arc::new(model.clone())), until).await;
    model.check(&last);
    let cursor: LaneCursor = last.db.views.cursor(LANE).unwrap();
    last.close().await;
    // A restart recovers the same cursor.
    let again = bench(&storage, model.order, parked_max);
    assert_eq!(again.db.views.cursor(LANE).unwrap(), cursor);
    again.close().await;
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn a_lane_matches_the_model_in_both_orders_and_across_power_cuts(
        inputs in prop::collection::vec(input(), 1..40),
        by_key in any::<bool>(),
        parked_max in 1..8_u32,
        cuts in prop::collection::vec(0..8_u8, 0..6),
    ) {
        let order = if by_key { Order::Key } else { Order::Partition };
        let model = Model { inputs: Arc::new(inputs), order, calls: Arc::default() };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(run(&model, parked_max, &cuts));
    }
}
