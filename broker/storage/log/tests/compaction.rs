//! Whatever happens to the broker, compaction retains the last value of each key at its offset,
//! records without a key, and tombstones for as long as they are needed.

use std::sync::Arc;

use logmill_log::faulty::FaultyStorage;
use logmill_log::storage::Storage;
use logmill_log::{CompactionTimes, ExpectedState, Log as _, Settings, Throttle, accept_losses};
use logmill_model::{
    AbortedRange, Csn, Offset, PartitionId, ProducerStamp, Record, TopicId, TransactionIndex,
    TransactionRole,
};
use proptest::prelude::*;

use crate::cleaning::{Broker, History, bytes_on, files_in, noise, partition, record, settings};

const HOUR: u64 = 3_600_000;

fn compacted(partitions: &[u32]) -> History {
    let mut history = History::default();
    history.compacted.extend(partitions.iter().map(|index| partition(*index)));
    history
}

fn opened(storage: &FaultyStorage) -> Broker {
    Broker::open(storage, settings(), compacted(&[0])).unwrap()
}

/// As for deleted queues and closed windows, whose keys are not written again.
#[test]
fn a_record_that_outlives_the_scan_that_found_it_superseded_is_removed_later() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    let set = |broker: &mut Broker, key: &str, bytes: usize| {
        let value = noise(broker.end(partition(0)).0, bytes);
        broker.append(&[(partition(0), vec![record(Some(key), Some(&value))])]).unwrap();
    };
    // The first values take less than half of each file, so no file is rewritten for them.
    for bytes in [400, 1] {
        for n in 0..100 {
            set(&mut broker, &format!("old-{n}"), bytes);
            broker.append_value(partition(1), 1000).unwrap();
        }
    }
    (0..30).for_each(|_| broker.append_value(partition(1), 1000).unwrap());
    broker.clean().unwrap();
    assert_eq!(broker.count(partition(0)), 200);
    broker.trim_all(partition(1));
    broker.clean().unwrap();

    (0..300).for_each(|n| set(&mut broker, &format!("new-{}", n % 2), 400));
    broker.clean().unwrap();
    broker.check().unwrap();
    assert_eq!(broker.found(partition(0)).range(..Offset(100)).count(), 0);
}

/// Replays need the past state of a module.
#[test]
fn values_of_module_state_stay_until_they_are_old() {
    let storage = FaultyStorage::new();
    let state = PartitionId::new(TopicId::STATE, 3);
    let mut history = History::default();
    history.now = 10 * HOUR;
    history.compacted.insert(state);
    let mut broker = Broker::open(&storage, settings(), history).unwrap();
    let set = |broker: &mut Broker, times: u64| {
        for n in 0..times {
            let value = noise(n, 300);
            broker.append(&[(state, vec![record(Some("k"), Some(&value))])]).unwrap();
        }
    };
    set(&mut broker, 300);
    broker.clean().unwrap();
    assert_eq!(broker.count(state), 300, "all of them are new");
    broker.history.state_since = broker.history.now;
    broker.history.now += HOUR;
    set(&mut broker, 300);
    broker.clean().unwrap();
    broker.check().unwrap();
    assert!((300..400).contains(&broker.count(state)), "{}", broker.count(state));

    let before = broker.count(state);
    broker
        .history
        .state_since_of
        .insert(state, logmill_model::Timestamp(broker.history.state_since));
    broker.history.state_since = broker.history.now;
    broker.history.now += HOUR;
    set(&mut broker, 300);
    broker.clean().unwrap();
    assert!(broker.count(state) >= 600, "the partition has a longer history; it had {before}");
}

/// Sets each of `keys` keys `times` times.
fn overwrite(broker: &mut Broker, keys: usize, times: usize) {
    for n in 0..keys * times {
        let key = format!("key {}", n % keys);
        let value = noise(n as u64, 300);
        broker.append(&[(partition(0), vec![record(Some(&key), Some(&value))])]).unwrap();
    }
}

fn reopened(storage: &FaultyStorage, broker: Broker) -> Broker {
    let history = broker.stop();
    storage.restart();
    Broker::open(storage, settings(), history).unwrap()
}

#[test]
fn the_last_value_of_each_key_is_kept_at_its_offset() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    overwrite(&mut broker, 10, 60);
    let bytes = bytes_on(&storage);
    let before = broker.found(partition(0));
    broker.clean().unwrap();
    broker.check().unwrap();
    let after = broker.found(partition(0));
    assert!(bytes_on(&storage) < bytes / 4, "{} of {bytes}", bytes_on(&storage));
    assert!(after.len() < 120 && after.iter().all(|(offset, record)| before[offset] == *record));
    let again = reopened(&storage, broker);
    again.check().unwrap();
    assert_eq!(again.found(partition(0)), after);
}

#[test]
fn records_without_a_key_are_kept() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    for n in 0..400_u64 {
        let key = (n % 10 != 0).then_some("key");
        let records = vec![record(key, Some(&noise(n, 300)))];
        broker.append(&[(partition(0), records)]).unwrap();
    }
    broker.clean().unwrap();
    broker.check().unwrap();
    let found = broker.found(partition(0));
    assert_eq!(found.values().filter(|(key, _)| key.is_none()).count(), 40);
    assert!(found.len() < 150, "{}", found.len());
}

#[test]
fn a_compacted_batch_keeps_its_envelope_and_is_marked_rewritten() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    let producer = Some(ProducerStamp { id: 5, epoch: 6, first_sequence: 7 });
    let kept = record(Some("kept"), Some(b"1"));
    let gone = record(Some("gone"), Some(b"2"));
    let whole = record(Some("whole"), Some(b"3"));
    broker.append_as(producer, &[(partition(0), vec![kept, gone.clone()])]).unwrap();
    broker.append_as(producer, &[(partition(0), vec![whole])]).unwrap();
    broker.append_as(producer, &[(partition(0), vec![gone])]).unwrap();
    let read = |broker: &Broker| broker.log.read(partition(0), Offset(0), 300).unwrap();
    let before = read(&broker);
    overwrite(&mut broker, 1, 300);
    broker.history.now += 1;
    broker.clean().unwrap();
    broker.check().unwrap();
    let after = read(&broker);
    assert_eq!(after[1], before[1], "it lost nothing");
    let old = before[0].envelope;
    let new = after[0].envelope;
    assert!(new.rewritten && new.records == 1 && !old.rewritten);
    assert_eq!(
        (new.base_offset, new.last_delta, new.append_ts, new.csn, new.producer),
        (old.base_offset, old.last_delta, old.append_ts, old.csn, old.producer)
    );
}

/// An empty batch still proves the sequence of its producer, for a week.
#[test]
fn an_emptied_batch_stays_while_its_producer_is_known() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    let producer = Some(ProducerStamp { id: 5, epoch: 6, first_sequence: 7 });
    let records = vec![record(Some("key 0"), Some(b"1"))];
    broker.append_as(producer, &[(partition(0), records)]).unwrap();
    overwrite(&mut broker, 60, 10);
    broker.clean().unwrap();
    let first = broker.log.read(partition(0), Offset(0), 1).unwrap().remove(0);
    assert_eq!((first.envelope.records, first.envelope.producer), (0, producer));
    broker.history.now += 8 * 24 * HOUR;
    overwrite(&mut broker, 60, 10);
    broker.clean().unwrap();
    broker.check().unwrap();
    let first = broker.log.read(partition(0), Offset(0), 1).unwrap().remove(0);
    assert_eq!(first.envelope.producer, None);
}

fn tombstones(broker: &Broker) -> usize {
    broker.found(partition(0)).values().filter(|(_, value)| value.is_none()).count()
}

/// A broker with a value and a tombstone for some keys, followed by enough other records.
fn with_tombstones(storage: &FaultyStorage) -> Broker {
    let mut broker = opened(storage);
    for n in 0..40 {
        let key = format!("deleted {n}");
        broker.append(&[(partition(0), vec![record(Some(&key), Some(&noise(n, 300)))])]).unwrap();
    }
    for n in 0..40 {
        let key = format!("deleted {n}");
        broker.append(&[(partition(0), vec![record(Some(&key), None)])]).unwrap();
    }
    overwrite(&mut broker, 3, 200);
    broker
}

#[test]
fn a_tombstone_is_removed_after_its_retention() {
    let storage = FaultyStorage::new();
    let mut broker = with_tombstones(&storage);
    broker.clean().unwrap();
    broker.check().unwrap();
    assert_eq!(tombstones(&broker), 40);
    broker.history.now += HOUR + 10;
    overwrite(&mut broker, 3, 200);
    broker.clean().unwrap();
    broker.check().unwrap();
    assert_eq!(tombstones(&broker), 0);
    let again = reopened(&storage, broker);
    again.check().unwrap();
}

#[test]
fn a_tombstone_stays_until_every_view_includes_it() {
    let storage = FaultyStorage::new();
    let mut broker = with_tombstones(&storage);
    broker.history.now += HOUR + 10;
    broker.history.views_csn = Some(Csn(40));
    overwrite(&mut broker, 3, 200);
    broker.clean().unwrap();
    broker.check().unwrap();
    assert_eq!(tombstones(&broker), 40);
    broker.history.views_csn = None;
    overwrite(&mut broker, 3, 200);
    broker.clean().unwrap();
    broker.check().unwrap();
    assert_eq!(tombstones(&broker), 0);
}

/// As for closed windows, next to a key that is written once and stays.
#[test]
fn a_tombstone_is_removed_although_the_first_file_is_never_rewritten() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    let write = |broker: &mut Broker, key: &str, value: Option<&[u8]>| {
        broker.append(&[(partition(0), vec![record(Some(key), value)])]).unwrap();
    };
    write(&mut broker, "pinned", Some(b"1"));
    (0..100).for_each(|n| write(&mut broker, &format!("kept {n}"), Some(&noise(n, 300))));
    write(&mut broker, "pinned", None);
    for hour in 0..20 {
        for n in 0..100 {
            write(&mut broker, &format!("{hour} {n}"), Some(&noise(n, 300)));
            write(&mut broker, &format!("{hour} {n}"), None);
        }
        broker.history.now += HOUR;
        broker.clean().unwrap();
    }
    broker.check().unwrap();
    assert!(tombstones(&broker) < 600, "{} of 2000", tombstones(&broker));
    let found = broker.found(partition(0));
    assert!(found.contains_key(&Offset(0)) && found.contains_key(&Offset(101)), "both or neither");
}

/// Each partition has a small part of each file, and is due for a scan at another time.
#[test]
fn partitions_that_share_their_files_stay_compact() {
    const PARTITIONS: u32 = 24;
    const KEYS: u64 = 30;
    let storage = FaultyStorage::new();
    let indexes = Vec::from_iter(0..PARTITIONS);
    let mut broker = Broker::open(&storage, settings(), compacted(&indexes)).unwrap();
    let live: u64 = (0..PARTITIONS).map(|index| KEYS + u64::from(index)).sum();
    for n in 0..50 * KEYS {
        let update = |index: u32| {
            let key = (n % (KEYS + u64::from(index))).to_string();
            (partition(index), vec![record(Some(&key), Some(&noise(n, 300)))])
        };
        broker.append(&Vec::from_iter((0..PARTITIONS).map(update))).unwrap();
        broker.clean().unwrap();
        if n % KEYS == 0 {
            let kept: usize = (0..PARTITIONS).map(|index| broker.count(partition(index))).sum();
            assert!(kept as u64 <= 4 * live, "{kept} records for {live} keys after {n} rounds");
        }
    }
    broker.check().unwrap();
}

/// The file with the older values can't be cleaned: without tombstones they would reappear.
#[test]
fn a_tombstone_stays_while_older_values_do() {
    let storage = FaultyStorage::new();
    let mut broker = with_tombstones(&storage);
    broker.history.now += HOUR + 10;
    overwrite(&mut broker, 3, 200);
    let first = files_in(&storage, "journal/", ".journal")[0].clone();
    let whole = storage.contents(&first).unwrap();
    let mut bad = whole.clone();
    bad[5000..5100].fill(0x55);
    storage.set_contents(&first, &bad);
    let error = loop {
        match broker.plan().unwrap().run(&Throttle::new(u64::MAX)) {
            Err(error) => break error,
            Ok(cleaned) => broker.cleaner.install(cleaned),
        }
    };
    broker.cleaner.failed(&error);
    broker.clean().unwrap();
    storage.set_contents(&first, &whole);
    broker.check().unwrap();
    assert!(tombstones(&broker) > 0);
}

#[test]
fn more_keys_than_fit_in_memory_are_compacted_in_more_passes() {
    let storage = FaultyStorage::new();
    let small = Settings { compaction_bytes: 16 * 1024, ..settings() };
    let mut broker = Broker::open(&storage, small, compacted(&[0])).unwrap();
    overwrite(&mut broker, 500, 6);
    let count = broker.count(partition(0));
    broker.clean().unwrap();
    broker.check().unwrap();
    for _ in 0..4 {
        overwrite(&mut broker, 500, 6);
        broker.clean().unwrap();
        broker.check().unwrap();
    }
    let left = broker.count(partition(0));
    assert!(left < count * 2, "{left} of {}", 5 * count);
}

#[test]
fn an_uncompacted_partition_keeps_everything_next_to_a_compacted_one() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    for n in 0..600 {
        broker.append(&[(partition(0), vec![record(Some("key"), Some(&noise(n, 300)))])]).unwrap();
        if n % 5 == 0 {
            broker
                .append(&[(partition(1), vec![record(Some("key"), Some(&noise(n, 300)))])])
                .unwrap();
        }
    }
    broker.clean().unwrap();
    broker.check().unwrap();
    assert_eq!(broker.count(partition(1)), 120);
    assert!(broker.count(partition(0)) < 200);
}

#[test]
fn a_restart_costs_one_more_scan_and_no_more_rewrites() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    overwrite(&mut broker, 10, 60);
    broker.clean().unwrap();
    let segments = files_in(&storage, "segments/", ".segment");
    let mut again = reopened(&storage, broker);
    assert!(again.clean().unwrap() <= 2);
    again.check().unwrap();
    assert_eq!(files_in(&storage, "segments/", ".segment")[0], segments[0]);
}

/// Its loss was accepted, and the file is left unchanged: recovery does not scan it again.
#[test]
fn the_cleaner_skips_a_file_with_accepted_corruption() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    overwrite(&mut broker, 10, 60);
    let history = broker.close();
    let bad = files_in(&storage, "journal/", ".journal")[1].clone();
    let mut bytes = storage.contents(&bad).unwrap();
    let at = bytes.len() / 2;
    bytes[at..at + 2000].fill(0x55);
    storage.set_contents(&bad, &bytes);
    let shared: Arc<dyn Storage> = Arc::new(storage.clone());
    assert!(!accept_losses(&shared, &ExpectedState::default()).unwrap().is_empty());
    let mut broker = Broker::open(&storage, settings(), history).unwrap();
    assert!(broker.clean().unwrap() > 0, "the others are cleaned");
    assert_eq!(storage.contents(&bad).unwrap(), bytes);
}

#[test]
fn records_stay_for_the_minimum_lag_and_are_compacted_afterward() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    broker.history.times.min_lag_ms = HOUR;
    overwrite(&mut broker, 10, 60);
    broker.clean().unwrap();
    assert_eq!(broker.count(partition(0)), 600);
    broker.history.now += HOUR;
    broker.clean().unwrap();
    broker.check().unwrap();
    assert!(broker.count(partition(0)) < 120, "{}", broker.count(partition(0)));
}

#[test]
fn a_topic_can_keep_tombstones_for_a_shorter_or_a_longer_time() {
    for (kept_ms, elapsed_ms, expected) in [(1000, 2000, 0), (3 * HOUR, 2 * HOUR, 40)] {
        let storage = FaultyStorage::new();
        let mut broker = with_tombstones(&storage);
        broker.history.times.tombstones_kept_ms = Some(kept_ms);
        broker.clean().unwrap();
        broker.history.now += elapsed_ms;
        overwrite(&mut broker, 3, 200);
        broker.clean().unwrap();
        broker.check().unwrap();
        assert_eq!(tombstones(&broker), expected, "kept for {kept_ms} ms");
    }
}

fn set(broker: &mut Broker, value: Option<&[u8]>) {
    broker.append(&[(partition(0), vec![record(Some("key"), value)])]).unwrap();
}

fn offsets(broker: &Broker) -> Vec<u64> {
    broker.found(partition(0)).keys().map(|offset| offset.0).collect()
}

#[test]
fn an_expired_tombstone_stays_until_the_readers_have_processed_it() {
    let storage = FaultyStorage::new();
    let mut broker = Broker::open(&storage, settings(), compacted(&[0])).unwrap();
    broker.history.times =
        CompactionTimes { max_lag_ms: Some(HOUR / 4), ..CompactionTimes::default() };
    set(&mut broker, Some(b"1"));
    set(&mut broker, None);

    broker.history.first_unprocessed.insert(partition(0), Offset(1));
    broker.history.now += 2 * HOUR;
    broker.clean().unwrap();
    assert_eq!(offsets(&broker), [1], "only the superseded value is gone");
    broker.history.now += HOUR;
    assert_eq!(broker.clean().unwrap(), 0, "the tombstone causes no further work");

    broker.history.first_unprocessed.insert(partition(0), Offset(2));
    broker.clean().unwrap();
    broker.check().unwrap();
    assert_eq!(broker.count(partition(0)), 0);
}

/// The records are a tiny part of their files, and still in memory. The last are in the active file.
#[test]
fn the_maximum_lag_removes_values_and_tombstones_from_an_idle_log() {
    let storage = FaultyStorage::new();
    let cached = Settings { tail_bytes: 1 << 20, ..settings() };
    let mut broker = Broker::open(&storage, cached, compacted(&[0])).unwrap();
    broker.history.times =
        CompactionTimes { max_lag_ms: Some(HOUR / 4), ..CompactionTimes::default() };
    for value in [Some(&b"1"[..]), Some(&b"2"[..]), None] {
        for _ in 0..40 {
            broker.append_value(partition(1), 1000).unwrap();
        }
        set(&mut broker, value);
    }
    broker.clean().unwrap();
    assert_eq!(offsets(&broker), [2]);
    broker.history.now += HOUR / 2;
    assert_eq!(broker.clean().unwrap(), 0, "nothing is new, and nothing has expired");
    broker.history.now += HOUR;
    broker.clean().unwrap();
    broker.check().unwrap();
    assert_eq!(broker.count(partition(0)), 0);

    let again = reopened(&storage, broker);
    again.check().unwrap();
    let last = again.log.read(partition(0), Offset(0), 1 << 20).unwrap().pop().unwrap();
    assert_eq!(last.envelope.end_offset(), Offset(3), "a consumer still reaches the end");
}

#[test]
fn removed_records_are_not_read_from_an_invalidated_cache() {
    let storage = FaultyStorage::new();
    let cached = Settings { tail_bytes: 1 << 20, ..settings() };
    let mut broker = Broker::open(&storage, cached, compacted(&[0])).unwrap();
    overwrite(&mut broker, 10, 60);
    broker.clean().unwrap();
    broker.log.invalidate_cached(partition(0), Offset(600));
    let found = offsets(&broker);
    assert!(found.len() < 120 && found.last() == Some(&599), "{found:?}");
}

#[test]
fn batches_wait_until_the_transaction_index_includes_them() {
    let storage = FaultyStorage::new();
    let mut broker = opened(&storage);
    broker.history.times.max_lag_ms = Some(1);
    for _ in 0..4 {
        set(&mut broker, Some(b"1"));
    }
    broker.history.transactions = Some((Csn(2), TransactionIndex::default()));
    broker.clean().unwrap();
    assert_eq!(offsets(&broker), [1, 2, 3]);
    broker.history.transactions = None;
    broker.history.now += HOUR;
    broker.clean().unwrap();
    assert_eq!(offsets(&broker), [3]);
}

#[test]
fn a_transaction_supersedes_records_only_once_it_is_committed() {
    for (is_aborted, expected) in [(false, &[3, 5][..]), (true, &[1, 5])] {
        let storage = FaultyStorage::new();
        let mut broker = opened(&storage);
        broker.history.times.max_lag_ms = Some(1);
        broker.role = Some(TransactionRole::Records);
        let producer = Some(ProducerStamp { id: 5, epoch: 0, first_sequence: 0 });
        for (producer, key) in [(None, "key"), (producer, "key"), (None, "other")] {
            for _ in 0..2 {
                let records = vec![record(Some(key), Some(b"1"))];
                broker.append_as(producer, &[(partition(0), records)]).unwrap();
            }
        }
        let mut index = TransactionIndex::default();
        index.set_open(partition(0), 5, Some(Offset(2)));
        broker.history.transactions = Some((Csn(u64::MAX), index.clone()));
        broker.clean().unwrap();
        assert_eq!(offsets(&broker), [1, 2, 3, 4, 5]);

        index.set_open(partition(0), 5, None);
        let range = AbortedRange { partition: partition(0), producer: 5, first: Offset(2) };
        index.set_aborted(range, is_aborted.then_some(Offset(6)));
        broker.history.transactions = Some((Csn(u64::MAX), index));
        broker.history.now += HOUR;
        broker.clean().unwrap();
        assert_eq!(offsets(&broker), expected);
    }
}

#[derive(Debug, Clone)]
enum Step {
    Append(Vec<(u32, Vec<Record>)>, bool),
    Trim(u32, u64),
    Wait(u64),
    Clean,
    CleanOnce,
    Kill,
    Cut(u64),
    CutCleaning(u64, u64),
}

fn any_record() -> impl Strategy<Value = Record> {
    (prop::option::weighted(0.9, 0..12_u8), prop::option::weighted(0.8, 0..900_usize)).prop_map(
        |(key, value)| {
            let key = key.map(|key| format!("key {key}"));
            record(key.as_deref(), value.map(|bytes| noise(bytes as u64, bytes)).as_deref())
        },
    )
}

fn any_step() -> impl Strategy<Value = Step> {
    let append = (0..3_u32, prop::collection::vec(any_record(), 1..5));
    prop_oneof![
        60 => (prop::collection::vec(append, 1..4), any::<bool>())
            .prop_map(|(appends, producer)| Step::Append(appends, producer)),
        2 => (0..3_u32, 0..40_u64).prop_map(|(partition, back)| Step::Trim(partition, back)),
        1 => (0..2 * HOUR).prop_map(Step::Wait),
        2 => Just(Step::Clean),
        3 => Just(Step::CleanOnce),
        1 => Just(Step::Kill),
        1 => any::<u64>().prop_map(Step::Cut),
        1 => (1..60_u64, any::<u64>()).prop_map(|(nth, seed)| Step::CutCleaning(nth, seed)),
    ]
}

fn power_cut(storage: &FaultyStorage, broker: Broker, seed: u64) -> Broker {
    let history = broker.stop();
    storage.power_cut(seed);
    Broker::open(storage, settings(), history).unwrap()
}

fn step(storage: &FaultyStorage, mut broker: Broker, step: Step) -> Broker {
    match step {
        Step::Append(appends, producer) => {
            let producer = producer.then_some(ProducerStamp { id: 1, epoch: 1, first_sequence: 0 });
            let appends: Vec<_> =
                appends.into_iter().map(|(to, records)| (partition(to), records)).collect();
            broker.append_as(producer, &appends).unwrap();
        }
        Step::Trim(index, back) => {
            let end = broker.end(partition(index)).0;
            let start = broker.log.start_offset(partition(index)).0;
            broker.trim(partition(index), Offset(end.saturating_sub(back).max(start)));
        }
        Step::Wait(ms) => broker.history.now += ms,
        Step::Clean => _ = broker.clean().unwrap(),
        Step::CleanOnce => _ = broker.clean_once().unwrap(),
        Step::Kill => return reopened(storage, broker),
        Step::Cut(seed) => return power_cut(storage, broker, seed),
        Step::CutCleaning(nth, seed) => {
            storage.stop_at_operation(nth, seed);
            let _ = broker.clean();
            return power_cut(storage, broker, seed);
        }
    }
    broker
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Partitions 0 and 1 are compacted, 2 is not.
    #[test]
    fn compaction_keeps_its_guarantees(steps in prop::collection::vec(any_step(), 50..300)) {
        let storage = FaultyStorage::new();
        let mut broker = Broker::open(&storage, settings(), compacted(&[0, 1])).unwrap();
        for next in steps {
            let checked = !matches!(next, Step::Append(..) | Step::Wait(_));
            broker = step(&storage, broker, next);
            if checked {
                prop_assert_eq!(broker.check(), Ok(()));
            }
        }
        broker.clean().unwrap();
        prop_assert_eq!(broker.check(), Ok(()));
        prop_assert_eq!(reopened(&storage, broker).check(), Ok(()));
    }
}
