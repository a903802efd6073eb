//! Tests a call's view of the state, and which of its changes are kept.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{Clocks, Due, TimeDomain, Timestamp};
use logmill_state::internal::StoredEntry;
use logmill_state::store::cost;
use proptest::prelude::*;

use super::*;
use crate::lanes::store::DueEntry;
use crate::limits::STATE_TABLE_BYTES;

fn lane(keys: &[(&str, &str)]) -> Arc<LaneState> {
    let lane = LaneState::in_memory();
    lane.restore(keys.iter().map(|(key, value)| (text(key), Some(text(value))))).unwrap();
    lane
}

fn run_of(lane: &Arc<LaneState>) -> StateBuffer {
    StateBuffer::new(Arc::clone(lane))
}

fn text(value: &str) -> Bytes {
    Bytes::copy_from_slice(value.as_bytes())
}

fn change(buffer: &mut StateBuffer, key: Bytes, value: Option<Bytes>) {
    buffer.change(&key, value.as_deref()).unwrap();
}

/// The run after this one.
fn next_run(buffer: StateBuffer, ahead: &StateAhead) -> StateBuffer {
    StateBuffer::resume(buffer.lane, ahead.clone(), buffer.table, buffer.due)
}

fn durable_value(lane: &LaneState, key: &str) -> Option<Bytes> {
    lane.get(key.as_bytes(), &mut DiskReads::default()).unwrap()
}

fn kept(buffer: &mut StateBuffer) -> Vec<(Bytes, Option<Bytes>)> {
    buffer.take().0.iter().map(StateChange::to_pair).collect()
}

#[test]
fn later_records_see_the_changes_that_were_kept_and_no_others() {
    let lane = lane(&[("a", "1"), ("b", "1")]);
    let mut buffer = run_of(&lane);
    buffer.begin();
    change(&mut buffer, text("a"), Some(text("x")));
    change(&mut buffer, text("b"), None);
    assert_eq!((buffer.get(b"a").unwrap(), buffer.get(b"b").unwrap()), (Some(text("x")), None));
    buffer.begin();
    assert!(!buffer.is_changed());
    assert_eq!(
        (buffer.get(b"a").unwrap(), buffer.get(b"b").unwrap()),
        (Some(text("1")), Some(text("1")))
    );
    change(&mut buffer, text("a"), Some(text("2")));
    assert!(buffer.is_changed());
    assert!(buffer.keep() > 0);
    buffer.begin();
    assert_eq!(buffer.get(b"a").unwrap(), Some(text("2")), "a later record of the run sees it");
    assert_eq!(durable_value(&lane, "a"), Some(text("1")), "it is not durable yet");
    assert_eq!(kept(&mut buffer), [(text("a"), Some(text("2")))]);
}

#[test]
fn a_run_commits_the_last_value_of_each_key_and_none_that_it_set_and_deleted() {
    let mut buffer = run_of(&lane(&[("there", "1")]));
    for (key, value) in [
        ("new", Some("1")),
        ("there", None),
        ("gone", Some("1")),
        ("new", Some("2")),
        ("gone", None),
        ("never", None),
    ] {
        buffer.begin();
        change(&mut buffer, text(key), value.map(text));
        buffer.keep();
    }
    buffer.begin();
    change(&mut buffer, text("within"), Some(text("1")));
    change(&mut buffer, text("within"), None);
    buffer.keep();
    assert_eq!(kept(&mut buffer), [(text("new"), Some(text("2"))), (text("there"), None)]);
}

#[test]
fn the_state_of_a_lane_is_limited_and_can_always_shrink() {
    const STATE_BYTES_MAX: usize = 16 << 20;
    let is_full = |buffer: &StateBuffer| buffer.exceeds(STATE_BYTES_MAX as u64);
    let large = Bytes::from(vec![0; 1 << 20]);
    let lane = lane(&[]);
    let most = STATE_BYTES_MAX as u64 / cost(b"00", &large);
    for key in 0..most {
        lane.restore([(format!("{key:02}").into(), Some(large.clone()))]).unwrap();
    }
    let mut buffer = run_of(&lane);
    buffer.begin();
    change(&mut buffer, text("more"), Some(large.clone()));
    assert!(is_full(&buffer));
    buffer.begin();
    change(&mut buffer, text("00"), Some(large.clone()));
    change(&mut buffer, text("00"), Some(Bytes::new()));
    change(&mut buffer, text("more"), Some(large.slice(1 << 10..)));
    assert!(!is_full(&buffer));
    buffer.keep();
    buffer.begin();
    change(&mut buffer, text("01"), Some([&large[..], &large[256..]].concat().into()));
    assert!(is_full(&buffer));
    // As written by a broker with a higher limit.
    lane.restore([(text("over"), Some(vec![0; STATE_BYTES_MAX].into()))]).unwrap();
    let mut buffer = run_of(&lane);
    buffer.begin();
    change(&mut buffer, text("00"), None);
    change(&mut buffer, text("01"), Some(text("small")));
    assert!(!is_full(&buffer));
    buffer.keep();
    buffer.begin();
    change(&mut buffer, text("new"), Some(text("")));
    assert!(is_full(&buffer));
}

#[test]
fn more_timers_than_a_window_holds_are_found_in_order() {
    let mut buffer = run_of(&lane(&[]));
    let clocks = Clocks::new(Timestamp(u64::MAX), Timestamp::ZERO);
    assert_eq!(buffer.next_due(clocks, |_| None).unwrap(), None);
    let name = "n".repeat(1000);
    let key = |time: u64| Bytes::from(StateKey::entry(&time.to_le_bytes(), &name));
    // In an order that fills the window, and then inserts both before and after its end.
    for time in (0..3000).map(|index| index * 7 % 3000) {
        let due =
            Some(Due { domain: TimeDomain::Processing, at: Timestamp(time), is_timer: false });
        let entry = StoredEntry { value: Bytes::new(), due, hops: 0, depth: 0, lineage: None };
        buffer.change_now(&key(time), Some(&entry.encode())).unwrap();
        if time % 500 == 0 {
            let (changes, state_bytes) = buffer.take();
            buffer.lane.apply(&changes, state_bytes, Default::default());
        }
    }
    for time in 0..3000 {
        assert_eq!(buffer.next_due(clocks, |_| None).unwrap(), Some(DueEntry::Expired(key(time))));
        buffer.change_now(&key(time), None).unwrap();
    }
    assert_eq!(buffer.next_due(clocks, |_| None).unwrap(), None);
    let (changes, state_bytes) = buffer.take();
    buffer.lane.apply(&changes, state_bytes, Default::default());
    assert_eq!(buffer.scan(&[], None, 10, usize::MAX).unwrap(), []);
}

#[test]
fn a_call_that_reads_or_deletes_more_than_the_table_holds_is_bounded_and_can_be_undone() {
    let (lane, large) = (lane(&[]), Some(Bytes::from(vec![7; 1 << 20])));
    lane.restore((0..30).map(|key| (vec![key].into(), large.clone()))).unwrap();
    let mut buffer = run_of(&lane);
    buffer.change_now(b"kept", Some(b"1")).unwrap();
    for key in 0..30 {
        buffer.change(&[key], None).unwrap();
    }
    buffer.change(b"kept", None).unwrap();
    buffer.begin();
    for key in 0..30 {
        assert!(buffer.get(&[key]).unwrap() == large);
        assert!(buffer.table.memory() < STATE_TABLE_BYTES + (6 << 20));
    }
    assert_eq!(kept(&mut buffer), [(text("kept"), Some(text("1")))]);
}

#[derive(Debug, Clone)]
enum Step {
    Change(usize, Option<usize>),
    /// The record is settled; whether it is done.
    Settle(bool),
    /// The run ends, and the next one starts before its commit is durable.
    End,
    /// The oldest commit in flight is durable.
    Complete,
    /// The table is full.
    Evict,
    /// All commits in flight are rejected, and the run with them.
    Reject,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (0..5_usize, prop::option::of(0..9_usize)).prop_map(|(key, value)| Step::Change(key, value)),
        3 => any::<bool>().prop_map(Step::Settle),
        1 => Just(Step::End),
        1 => Just(Step::Complete),
        1 => Just(Step::Reject),
        2 => Just(Step::Evict),
    ];
    prop::collection::vec(step, 1..80)
}

proptest! {
    /// Compared with plain maps.
    #[test]
    fn a_lane_keeps_committed_changes(steps in steps()) {
        let lane = lane(&[]);
        let mut ahead = StateAhead::default();
        let mut in_flight = VecDeque::new();
        let mut buffer = run_of(&lane);
        let (mut durable, mut run, mut call) = <[BTreeMap<String, Bytes>; 3]>::default().into();
        buffer.begin();
        let mut touched = BTreeSet::new();
        for step in steps {
            if matches!(step, Step::Settle(_) | Step::End | Step::Reject) {
                touched.clear();
            }
            match step {
                Step::Change(key, value) => {
                    let key = key.to_string();
                    touched.insert(key.clone());
                    let value = value.map(|len| Bytes::from(vec![0; len]));
                    change(&mut buffer, text(&key), value.clone());
                    match value {
                        Some(value) => call.insert(key, value),
                        None => call.remove(&key),
                    };
                }
                Step::Settle(is_done) => {
                    if is_done {
                        buffer.keep();
                    }
                    if is_done { run = call.clone() } else { call = run.clone() }
                    buffer.begin();
                }
                Step::End => {
                    let (changes, state_bytes) = buffer.take();
                    let changes = Arc::new(changes);
                    ahead.push(&changes, state_bytes);
                    in_flight.push_back((changes, state_bytes, run.clone()));
                    call = run.clone();
                    buffer = next_run(buffer, &ahead);
                    buffer.begin();
                }
                Step::Complete => {
                    if let Some((changes, state_bytes, state)) = in_flight.pop_front() {
                        ahead.pop(&changes);
                        lane.apply(&changes, state_bytes, Default::default());
                        durable = state;
                    }
                }
                Step::Evict => buffer.table.evict(),
                Step::Reject => {
                    in_flight.clear();
                    ahead = StateAhead::default();
                    (run, call) = (durable.clone(), durable.clone());
                    buffer = run_of(&lane);
                    buffer.begin();
                }
            }
            for key in (0..5_usize).map(|key| key.to_string()) {
                prop_assert_eq!(buffer.get(key.as_bytes()).unwrap(), call.get(&key).cloned());
                prop_assert_eq!(durable_value(&lane, &key), durable.get(&key).cloned());
            }
            for (after, max) in [(None, 1), (None, 9), (Some("1"), 2)] {
                let later = call.iter().filter(|(key, _)| Some(key.as_str()) > after).take(max);
                let expected: Vec<_> = later.map(|(key, value)| (text(key), value.clone())).collect();
                prop_assert_eq!(buffer.scan(&[], after.map(str::as_bytes), max, usize::MAX).unwrap(), expected);
            }
            let bytes = |state: &BTreeMap<String, Bytes>| state.iter().map(|(key, value)| cost(key.as_bytes(), value)).sum::<u64>();
            prop_assert_eq!(lane.bytes(), bytes(&durable));
            prop_assert_eq!((buffer.state_bytes, buffer.bytes_after_invocation()), (bytes(&run), bytes(&call)));
            let changed = touched.iter().filter(|key| run.contains_key(*key) || call.contains_key(*key));
            let costs = changed.map(|key| cost(key.as_bytes(), call.get(key).map_or(&[], |value| value)));
            prop_assert_eq!(buffer.table.invocation_bytes, costs.sum::<u64>());
        }
    }

    /// Due times move in both directions and between the clocks, while runs end and windows are
    /// lost.
    #[test]
    fn entries_are_due_in_order_however_their_times_have_moved(
        steps in prop::collection::vec((0..10_u8, 0..5_u8, prop::bool::weighted(0.8), 1..12_u64), 1..60),
    ) {
        let mut buffer = run_of(&lane(&[]));
        let (mut ahead, mut model) = (StateAhead::default(), BTreeMap::new());
        for (action, key, is_event, at) in steps {
            let key = Bytes::from(StateKey::entry(&[key], "n"));
            let due = Due { domain: TimeDomain::ALL[usize::from(is_event)], at: Timestamp(at), is_timer: false };
            let entry = StoredEntry { value: Bytes::new(), due: Some(due), hops: 0, depth: 0, lineage: None };
            match action {
                0..5 => {
                    buffer.change_now(&key, Some(&entry.encode())).unwrap();
                    model.insert(key, due);
                }
                // It is not kept.
                5 => change(&mut buffer, key, Some(entry.encode())),
                6..9 => {
                    let clocks = Clocks::new(due.at, due.at);
                    let passed = model.iter().filter(|(_, due)| due.has_passed(clocks));
                    let first = passed.min_by_key(|(_, due)| due.at).map(|(key, _)| key.clone());
                    let found = buffer.next_due(clocks, |_| None).unwrap();
                    prop_assert_eq!(found, first.clone().map(DueEntry::Expired));
                    if let Some(key) = first {
                        buffer.change_now(&key, None).unwrap();
                        model.remove(&key);
                    }
                }
                _ => {
                    let (changes, state_bytes) = buffer.take();
                    ahead.push(&Arc::new(changes), state_bytes);
                    buffer = next_run(buffer, &ahead);
                    buffer.next_due(Clocks::default(), |_| None).unwrap();
                    let first = |domain| model.values().filter(|due| due.domain == domain).map(|due| due.at).min();
                    prop_assert_eq!(buffer.due.next_times(), TimeDomain::ALL.map(first));
                    if at % 2 == 0 {
                        buffer.due = DueEntries::default();
                    }
                }
            }
        }
    }
}
