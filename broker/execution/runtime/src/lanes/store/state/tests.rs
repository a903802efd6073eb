//! Tests a call's view of the state, and which of its changes are kept.

use std::collections::BTreeMap;

use logmill_model::{Clocks, Due, TimeDomain, Timestamp};
use logmill_state::internal::StoredEntry;
use proptest::prelude::*;

use super::*;
use crate::lanes::store::DueEntry;

fn lane(keys: &[(&str, &str)]) -> Arc<LaneState> {
    let lane = LaneState::in_memory();
    lane.restore(keys.iter().map(|(key, value)| (text(key), Some(text(value))))).unwrap();
    lane
}

fn run_of(lane: &Arc<LaneState>) -> StateBuffer {
    StateBuffer::new(Arc::clone(lane), StateAhead::default(), DueEntries::default())
}

fn text(value: &str) -> Bytes {
    Bytes::copy_from_slice(value.as_bytes())
}

fn durable_value(lane: &LaneState, key: &str) -> Option<Bytes> {
    lane.get(key.as_bytes(), &mut DiskReads::default()).unwrap()
}

fn kept(buffer: &mut StateBuffer) -> Vec<(Bytes, Option<Bytes>)> {
    buffer.take().0.into_iter().map(|(key, change)| (key, change.value)).collect()
}

#[test]
fn later_records_see_the_changes_that_were_kept_and_no_others() {
    let lane = lane(&[("a", "1"), ("b", "1")]);
    let mut buffer = run_of(&lane);
    buffer.begin();
    buffer.change(text("a"), Some(text("x"))).unwrap();
    buffer.change(text("b"), None).unwrap();
    assert_eq!((buffer.get(b"a").unwrap(), buffer.get(b"b").unwrap()), (Some(text("x")), None));
    buffer.begin();
    assert!(!buffer.is_changed());
    assert_eq!(
        (buffer.get(b"a").unwrap(), buffer.get(b"b").unwrap()),
        (Some(text("1")), Some(text("1")))
    );
    buffer.change(text("a"), Some(text("2"))).unwrap();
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
        buffer.change(text(key), value.map(text)).unwrap();
        buffer.keep();
    }
    buffer.begin();
    buffer.change(text("within"), Some(text("1"))).unwrap();
    buffer.change(text("within"), None).unwrap();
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
    buffer.change(text("more"), Some(large.clone())).unwrap();
    assert!(is_full(&buffer));
    buffer.begin();
    buffer.change(text("00"), Some(large.clone())).unwrap();
    buffer.change(text("00"), Some(Bytes::new())).unwrap();
    buffer.change(text("more"), Some(large.slice(1 << 10..))).unwrap();
    assert!(!is_full(&buffer));
    buffer.keep();
    buffer.begin();
    buffer.change(text("01"), Some([&large[..], &large[256..]].concat().into())).unwrap();
    assert!(is_full(&buffer));
    // As written by a broker with a higher limit.
    lane.restore([(text("over"), Some(vec![0; STATE_BYTES_MAX].into()))]).unwrap();
    let mut buffer = run_of(&lane);
    buffer.begin();
    buffer.change(text("00"), None).unwrap();
    buffer.change(text("01"), Some(text("small"))).unwrap();
    assert!(!is_full(&buffer));
    buffer.keep();
    buffer.begin();
    buffer.change(text("new"), Some(text(""))).unwrap();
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
        let entry = StoredEntry { value: Bytes::new(), due, hops: 0, depth: 0 };
        buffer.change_now(key(time), Some(entry.encode())).unwrap();
        if time % 500 == 0 {
            let (changes, state_bytes) = buffer.take();
            buffer.lane.apply(&changes, state_bytes, Default::default());
        }
    }
    for time in 0..3000 {
        assert_eq!(buffer.next_due(clocks, |_| None).unwrap(), Some(DueEntry::Expired(key(time))));
        buffer.change_now(key(time), None).unwrap();
    }
    assert_eq!(buffer.next_due(clocks, |_| None).unwrap(), None);
    assert_eq!(buffer.scan(&[], None, 10, usize::MAX).unwrap(), []);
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
        let next_run = |ahead: &StateAhead| StateBuffer::new(Arc::clone(&lane), ahead.clone(), DueEntries::default());
        let mut buffer = next_run(&ahead);
        let (mut durable, mut run, mut call) = <[BTreeMap<String, Bytes>; 3]>::default().into();
        buffer.begin();
        for step in steps {
            match step {
                Step::Change(key, value) => {
                    let key = key.to_string();
                    let value = value.map(|len| Bytes::from(vec![0; len]));
                    buffer.change(text(&key), value.clone()).unwrap();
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
                    buffer = next_run(&ahead);
                    buffer.begin();
                }
                Step::Complete => {
                    if let Some((changes, state_bytes, state)) = in_flight.pop_front() {
                        ahead.pop(&changes);
                        lane.apply(&changes, state_bytes, Default::default());
                        durable = state;
                    }
                }
                Step::Reject => {
                    in_flight.clear();
                    ahead = StateAhead::default();
                    (run, call) = (durable.clone(), durable.clone());
                    buffer = next_run(&ahead);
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
            let counted = &buffer;
            prop_assert_eq!(lane.bytes(), bytes(&durable));
            prop_assert_eq!((counted.run.state_bytes, counted.call.state_bytes), (bytes(&run), bytes(&call)));
            let changed = |layer: &Layer| layer.changes.iter().map(|(key, change)| cost(key, change.value.as_deref().unwrap_or_default())).sum::<u64>();
            prop_assert_eq!((counted.run.bytes, counted.call.bytes), (changed(&counted.run), changed(&counted.call)));
        }
    }
}
