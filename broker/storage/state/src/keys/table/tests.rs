//! Compares the table with a model that keeps everything.

use logmill_model::{Offset, PartitionId, TopicId};
use proptest::prelude::*;

use super::*;
use crate::internal::RecordPosition;
use crate::seed::mix;

fn key(number: u64, time: u64) -> StoredKey {
    let partition = PartitionId::new(TopicId(32 + number % 2), (number % 5) as u32);
    StoredKey {
        fingerprint: u128::from(mix(1, number, 2)).into(),
        record: RecordPosition { partition, offset: Offset(number << (number % 40)) },
        time: Timestamp(time),
    }
}

fn table(window_ms: u64) -> KeyTable {
    KeyTable::new(KeyList::new(window_ms))
}

#[test]
fn a_key_is_taken_until_the_last_millisecond_of_its_window() {
    let mut table = table(100);
    let key = key(7, 1000);
    table.insert([key].into_iter());
    for (now, expected) in [(1099, Some(key)), (1100, None)] {
        assert_eq!(table.get(key.fingerprint, Timestamp(now)), expected);
        table.expire(Timestamp(now));
        assert_eq!(table.bytes() > 0, expected.is_some());
    }
}

#[test]
fn a_window_in_its_steady_state_takes_at_most_30_bytes_per_key() {
    const WINDOW_KEYS: u64 = 150_000;
    let mut table = table(WINDOW_KEYS);
    let sequential = |number| {
        let partition = PartitionId::new(TopicId(32), (number % 64) as u32);
        let record = RecordPosition { partition, offset: Offset(number / 64) };
        StoredKey { record, ..key(number, number) }
    };
    for first in (0..2 * WINDOW_KEYS).step_by(1000) {
        table.expire(Timestamp(first));
        table.insert((0..1000_u32).map(|index| sequential(first + u64::from(index))));
        assert!(table.bytes() <= 30 * WINDOW_KEYS, "{}", table.bytes());
    }
    let now = Timestamp(2 * WINDOW_KEYS - 1);
    for key in (0..2 * WINDOW_KEYS).step_by(7).map(sequential) {
        assert_eq!(table.get(key.fingerprint, now), (key.time.0 >= WINDOW_KEYS).then_some(key));
    }
}

#[test]
fn keys_are_found_across_full_chunks_and_full_tables_of_sources() {
    let mut table = table(u64::MAX);
    let in_partition = |number: u32| {
        let index = if number < 70_000 { 0 } else { number };
        let partition = PartitionId::new(TopicId(32), index);
        let record = RecordPosition { partition, offset: Offset(number.into()) };
        StoredKey { record, ..key(number.into(), 5) }
    };
    table.insert((0..80_000).map(in_partition));
    assert!(table.list.newest(20_000).eq((60_000..80_000).map(in_partition)));
    let table = KeyTable::new(table.list);
    for key in (0..80_000).map(in_partition) {
        assert_eq!(table.get(key.fingerprint, Timestamp(5)), Some(key));
    }
}

#[test]
fn keys_that_are_kept_long_beyond_their_window_do_not_use_up_the_chunks() {
    let mut table = table(1);
    table.insert((0..70_000_u32).map(|time| key(time.into(), time.into())));
    assert!(!table.list.is_full());
}

/// Each key has a chunk of its own.
#[test]
fn reused_addresses_do_not_confuse_the_chains() {
    let mut table = table(3);
    for now in 0..140_000 {
        table.expire(Timestamp(now));
        table.insert([key(now, now)].into_iter());
        for number in now.saturating_sub(3)..=now {
            let key = key(number, number);
            assert_eq!(
                table.get(key.fingerprint, Timestamp(now)),
                (number + 3 > now).then_some(key)
            );
        }
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// Keys, and how long ago their window began.
    Insert(Vec<u64>, u64),
    Wait(u64),
    SetBack(u64),
    Reindex,
}

fn step() -> impl Strategy<Value = Step> {
    let age = prop_oneof![9 => Just(0_u64), 1 => 0..100_u64];
    prop_oneof![
        8 => (prop::collection::vec(0..200_u64, 0..40), age).prop_map(|(keys, age)| Step::Insert(keys, age)),
        8 => (0..60_u64).prop_map(Step::Wait),
        1 => (0..50_u64).prop_map(Step::SetBack),
        1 => Just(Step::Reindex),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_key_is_found_exactly_within_its_window(steps in prop::collection::vec(step(), 1..40)) {
        const WINDOW_MS: u64 = 100;
        let mut table = table(WINDOW_MS);
        let mut model = Vec::<StoredKey>::new();
        let mut now = 10_000;
        for step in steps {
            match step {
                Step::Insert(numbers, age) => {
                    let keys = numbers.iter().map(|number| key(*number, now - age));
                    table.insert(keys.clone());
                    model.extend(keys);
                }
                Step::Wait(ms) => now += ms,
                Step::SetBack(ms) => {
                    // Whether an expired key returns is unspecified.
                    if model.iter().all(|key| key.time.0 + WINDOW_MS > now) {
                        now -= ms;
                        table.list.correct_time(Timestamp(now));
                        model.iter_mut().for_each(|key| key.time.0 = key.time.0.min(now));
                    }
                }
                Step::Reindex => table = KeyTable::new(table.list),
            }
            table.expire(Timestamp(now));
            let within = model.iter().filter(|key| key.time.0 + WINDOW_MS > now);
            let newest = std::collections::HashMap::<_, _>::from_iter(within.map(|key| (key.fingerprint, *key)));
            for fingerprint in (0..200).map(|number| key(number, 0).fingerprint) {
                prop_assert_eq!(table.get(fingerprint, Timestamp(now)), newest.get(&fingerprint).copied());
            }
        }
    }
}
