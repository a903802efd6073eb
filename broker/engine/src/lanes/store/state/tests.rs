//! Tests a call's view of the state, and which of its changes are kept.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

fn lane(keys: &[(&str, &str)]) -> Arc<SharedKeyedState> {
    let lane = Arc::new(SharedKeyedState::default());
    let changes = keys.iter().map(|(key, value)| ((*key).to_owned(), Some(text(value))));
    lane.apply(changes.collect(), 1);
    lane
}

fn run_of(lane: &Arc<SharedKeyedState>) -> StateBuffer {
    StateBuffer::new(Arc::clone(lane), StateAhead::default())
}

fn text(value: &str) -> Bytes {
    Bytes::copy_from_slice(value.as_bytes())
}

fn kept(buffer: &mut StateBuffer) -> Vec<(String, Option<Bytes>)> {
    buffer.take().0.into_iter().collect()
}

#[test]
fn later_records_see_the_changes_that_were_kept_and_no_others() {
    let lane = lane(&[("a", "1"), ("b", "1")]);
    let mut buffer = run_of(&lane);
    buffer.begin();
    buffer.change("a", Some(text("x"))).unwrap();
    buffer.change("b", None).unwrap();
    assert_eq!((buffer.get("a"), buffer.get("b")), (Some(text("x")), None));
    buffer.begin();
    assert!(!buffer.is_changed());
    assert_eq!((buffer.get("a"), buffer.get("b")), (Some(text("1")), Some(text("1"))));
    buffer.change("a", Some(text("2"))).unwrap();
    assert!(buffer.is_changed());
    assert!(buffer.keep() > 0);
    buffer.begin();
    assert_eq!(buffer.get("a"), Some(text("2")), "a later record of the run sees it");
    assert_eq!(lane.read().get("a"), Some(&text("1")), "it is not durable yet");
    assert_eq!(kept(&mut buffer), [("a".to_owned(), Some(text("2")))]);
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
        buffer.change(key, value.map(text)).unwrap();
        buffer.keep();
    }
    buffer.begin();
    buffer.change("within", Some(text("1"))).unwrap();
    buffer.change("within", None).unwrap();
    buffer.keep();
    assert_eq!(
        kept(&mut buffer),
        [("new".to_owned(), Some(text("2"))), ("there".to_owned(), None)]
    );
}

#[test]
fn the_state_of_a_lane_is_limited_and_can_always_shrink() {
    const STATE_BYTES_MAX: usize = 16 << 20;
    let is_full = |buffer: &StateBuffer| buffer.exceeds(STATE_BYTES_MAX as u64);
    let large = Bytes::from(vec![0; 1 << 20]);
    let lane = lane(&[]);
    let most = STATE_BYTES_MAX / cost("00", &large);
    for key in 0..most {
        lane.apply([(format!("{key:02}"), Some(large.clone()))].into(), 1);
    }
    let mut buffer = run_of(&lane);
    buffer.begin();
    buffer.change("more", Some(large.clone())).unwrap();
    assert!(is_full(&buffer));
    buffer.begin();
    buffer.change("00", Some(large.clone())).unwrap();
    buffer.change("00", Some(Bytes::new())).unwrap();
    buffer.change("more", Some(large.slice(1 << 10..))).unwrap();
    assert!(!is_full(&buffer));
    buffer.keep();
    buffer.begin();
    buffer.change("01", Some([&large[..], &large[256..]].concat().into())).unwrap();
    assert!(is_full(&buffer));
    // As written by a broker with a higher limit.
    lane.apply([("over".to_owned(), Some(vec![0; STATE_BYTES_MAX].into()))].into(), 2);
    let mut buffer = run_of(&lane);
    buffer.begin();
    buffer.change("00", None).unwrap();
    buffer.change("01", Some(text("small"))).unwrap();
    assert!(!is_full(&buffer));
    buffer.keep();
    buffer.begin();
    buffer.change("new", Some(text(""))).unwrap();
    assert!(is_full(&buffer));
}

#[test]
fn a_call_changes_no_more_than_its_limit() {
    let mut buffer = run_of(&lane(&[]));
    buffer.begin();
    let half = Bytes::from(vec![0; STATE_CALL_BYTES_MAX / 2]);
    buffer.change("a", Some(half.clone())).unwrap();
    // Setting it again adds nothing.
    buffer.change("a", Some(half.clone())).unwrap();
    assert_eq!(buffer.change("b", Some(half)), Err(CALL_FULL));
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
        let next_run = |ahead: &StateAhead| StateBuffer::new(Arc::clone(&lane), ahead.clone());
        let mut buffer = next_run(&ahead);
        let (mut durable, mut run, mut call) = <[BTreeMap<String, Bytes>; 3]>::default().into();
        let mut revision = 0;
        buffer.begin();
        for step in steps {
            match step {
                Step::Change(key, value) => {
                    let key = key.to_string();
                    let value = value.map(|len| Bytes::from(vec![0; len]));
                    buffer.change(&key, value.clone()).unwrap();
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
                    in_flight.push_back((changes, run.clone()));
                    call = run.clone();
                    buffer = next_run(&ahead);
                    buffer.begin();
                }
                Step::Complete => {
                    if let Some((changes, state)) = in_flight.pop_front() {
                        revision += 1;
                        ahead.pop(&changes);
                        lane.apply(Arc::unwrap_or_clone(changes), revision);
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
                prop_assert_eq!(buffer.get(&key), call.get(&key).cloned());
                prop_assert_eq!(lane.read().get(&key).cloned(), durable.get(&key).cloned());
            }
            let bytes = |state: &BTreeMap<String, Bytes>| state.iter().map(|(key, value)| cost(key, value)).sum::<usize>();
            let counted = &buffer;
            prop_assert_eq!(lane.read().bytes(), bytes(&durable));
            prop_assert_eq!((counted.run.state_bytes, counted.call.state_bytes), (bytes(&run), bytes(&call)));
            let changed = |layer: &Layer| layer.changes.iter().map(|(key, value)| change_bytes(key, value.as_ref())).sum::<usize>();
            prop_assert_eq!((counted.run.bytes, counted.call.bytes), (changed(&counted.run), changed(&counted.call)));
        }
    }
}
