//! A purge removes the bytes of deleted data from all files, however little space that frees.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use logmill_log::faulty::FaultyStorage;
use logmill_log::{Error, Log, Purge, PurgeScope, Settings};
use logmill_model::{Offset, PartitionId, Record, TopicId};

use crate::cleaning::{Broker, History, files_in, mix, noise, partition, record, settings};
use crate::harness::erased::{ERASED_KEY, everything, secret, secrets_in};

const HOUR_MS: u64 = 3_600_000;
/// The partition of a topic that [`planted`] deletes.
const DELETED: PartitionId = PartitionId::new(TopicId(40), 0);
/// The names of the secrets that [`planted`] stores, and that a purge must remove.
const SECRETS: [&str; 7] =
    ["erased", "deleted", "trimmed", "cut", "superseded", "tombstoned", "newest"];

fn live() -> PartitionId {
    partition(0)
}

fn trimmed() -> PartitionId {
    partition(1)
}

fn compacted() -> PartitionId {
    partition(2)
}

fn open(storage: &FaultyStorage, settings: Settings) -> Broker {
    let mut history = History::default();
    history.compacted.insert(compacted());
    Broker::open(storage, settings, history).unwrap()
}

fn with_secret(key: &str, name: &str) -> Record {
    record(Some(key), Some(&secret(name)))
}

/// Appends about one journal file of records that stay.
fn fill(broker: &mut Broker) {
    for _ in 0..14 {
        broker.append_value(live(), 1000).unwrap();
    }
}

/// Opens a log in which each of the [`SECRETS`] is a tiny part of its file.
fn planted(storage: &FaultyStorage) -> Broker {
    let mut broker = open(storage, settings());
    let kept = || record(Some("kept"), Some(b"kept"));
    let commits = [
        (live(), vec![kept(), with_secret(ERASED_KEY, "erased"), kept()]),
        (DELETED, vec![with_secret("key", "deleted")]),
        (trimmed(), vec![with_secret("key", "trimmed")]),
        (trimmed(), vec![with_secret("key", "cut"), kept()]),
        (compacted(), vec![with_secret("a", "superseded"), with_secret("b", "tombstoned")]),
        (compacted(), vec![record(Some("a"), Some(b"new")), record(Some("b"), None)]),
        (live(), vec![with_secret(ERASED_KEY, "newest")]),
    ];
    for commit in commits {
        fill(&mut broker);
        broker.append(&[commit]).unwrap();
    }

    broker.trim(trimmed(), Offset(2));
    broker.delete(DELETED);
    broker.history.now += 2 * HOUR_MS;
    broker
}

fn remaining(storage: &FaultyStorage) -> Vec<&'static str> {
    secrets_in(&Vec::from_iter(contents(storage).into_values()), &SECRETS)
}

fn contents(storage: &FaultyStorage) -> BTreeMap<String, Vec<u8>> {
    let with_content = |path: String| Some((path.clone(), storage.contents(&path)?));
    storage.paths().into_iter().filter_map(with_content).collect()
}

/// Runs the cleaner until it has nothing to do. Returns the result of the purge, or `None` if that
/// is not complete or the storage has stopped.
fn run(broker: &mut Broker, purge: Arc<Purge>) -> Option<Result<(), Error>> {
    let log = broker.log.clone();
    let mut purging = Log::purge(&log, purge);
    broker.clean().ok()?;
    match purging.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// Completes a purge of everything, and checks that all other records are still there.
fn purge_everything(broker: &mut Broker) {
    run(broker, Purge::new(everything())).expect("the purge completes").unwrap();
    broker.history.erase(ERASED_KEY);
    broker.check().unwrap();
}

#[test]
fn a_purge_removes_all_that_routine_cleaning_leaves() {
    let storage = FaultyStorage::new();
    let mut broker = planted(&storage);
    broker.clean().unwrap();
    assert_eq!(remaining(&storage), SECRETS);

    purge_everything(&mut broker);
    assert_eq!(remaining(&storage), [""; 0]);
    assert_eq!(broker.count(compacted()), 1, "the tombstone has expired");

    let history = broker.stop();
    storage.power_cut(1);
    assert_eq!(remaining(&storage), [""; 0], "the removals are durable");
    Broker::open(&storage, settings(), history).unwrap().check().unwrap();
}

#[test]
fn erased_records_are_not_served_from_the_cache_afterward() {
    let storage = FaultyStorage::new();
    let mut broker = open(&storage, Settings { tail_bytes: 1 << 20, ..settings() });
    broker.append(&[(live(), vec![with_secret(ERASED_KEY, "erased")])]).unwrap();

    purge_everything(&mut broker);
    let cached = broker.log.read_tail(live(), Offset::ZERO, 1 << 20).unwrap_or_default();
    assert!(cached.iter().all(|stored| stored.envelope.records == 0), "{cached:?}");
}

#[test]
fn files_without_deleted_data_are_not_rewritten() {
    let storage = FaultyStorage::new();
    let mut broker = open(&storage, settings());
    (0..6).for_each(|_| fill(&mut broker));
    let mut sealed = files_in(&storage, "journal", ".journal");
    // The last ones are the active file, and the one that is prepared to follow it.
    sealed.truncate(sealed.len() - 2);
    assert!(sealed.len() >= 4, "{sealed:?}");
    let before = contents(&storage);

    purge_everything(&mut broker);
    for path in sealed {
        assert!(storage.contents(&path).as_ref() == before.get(&path), "{path} has changed");
    }
}

#[test]
fn all_keys_are_compacted_although_few_fit_in_memory() {
    const KEYS: u64 = 300;
    let storage = FaultyStorage::new();
    let mut broker = open(&storage, Settings { compaction_bytes: 2000, ..settings() });
    let names = Vec::from_iter((0..KEYS).map(|key| format!("old {key}")));
    for (key, name) in (0..).zip(&names) {
        let kept = record(None, Some(&noise(key, 300)));
        broker
            .append(&[(live(), vec![kept]), (compacted(), vec![with_secret(name, name)])])
            .unwrap();
    }
    for (key, name) in (0_u64..).zip(&names) {
        let value = key.is_multiple_of(2).then_some(&b"new"[..]);
        broker.append(&[(compacted(), vec![record(Some(name), value)])]).unwrap();
    }
    broker.history.now += 2 * HOUR_MS;

    purge_everything(&mut broker);
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let files = Vec::from_iter(contents(&storage).into_values());
    assert_eq!(secrets_in(&files, &names), [""; 0]);
    assert_eq!(broker.count(compacted()) as u64, KEYS / 2);
}

#[test]
fn a_purge_covers_a_topic_whose_settings_change_meanwhile() {
    // The first steps seal the journal and scan the keys.
    for steps_before in 1..=4 {
        let storage = FaultyStorage::new();
        let mut broker = planted(&storage);
        broker.history.times.min_lag_ms = 100 * HOUR_MS;
        let log = broker.log.clone();
        let _purging = Log::purge(&log, Purge::new(everything()));
        for _ in 0..steps_before {
            assert!(broker.clean_once().unwrap());
        }

        broker.history.times.min_lag_ms = 1;
        broker.clean().unwrap();
        assert_eq!(remaining(&storage), [""; 0], "after {steps_before} steps");
    }
}

#[test]
fn a_purge_of_deleted_partitions_leaves_all_other_data() {
    let storage = FaultyStorage::new();
    let mut broker = open(&storage, settings());
    fill(&mut broker);
    broker.append(&[(live(), vec![with_secret(ERASED_KEY, "erased")])]).unwrap();
    // One batch is in a sealed file, and the other in the active one.
    broker.append(&[(DELETED, vec![with_secret("key", "deleted")])]).unwrap();
    (0..3).for_each(|_| fill(&mut broker));
    broker.append(&[(DELETED, vec![with_secret("key", "newest")])]).unwrap();
    broker.delete(DELETED);

    run(&mut broker, Purge::new(PurgeScope::DeletedPartitions)).unwrap().unwrap();
    assert_eq!(remaining(&storage), ["erased"]);
    broker.check().unwrap();
}

#[test]
fn a_purge_that_skips_a_corrupt_file_fails() {
    let storage = FaultyStorage::new();
    let mut broker = planted(&storage);
    let has_secret =
        |file: &Vec<u8>| !secrets_in(std::slice::from_ref(file), &["erased"]).is_empty();
    let (path, mut file) =
        contents(&storage).into_iter().find(|(_, file)| has_secret(file)).unwrap();
    let at = memchr::memmem::find(&file, &secret("erased")[24..40]).unwrap();
    file[at - 4] ^= 1;
    storage.set_contents(&path, &file);

    // The first attempt finds the corruption. The second cleans all other files.
    let log = broker.log.clone();
    let first = Log::purge(&log, Purge::new(everything()));
    let error = loop {
        let job = broker.plan().expect("a job reads the corrupt file");
        match job.run(&logmill_log::Throttle::new(u64::MAX)) {
            Ok(cleaned) => {
                broker.commit(&cleaned).unwrap();
                broker.cleaner.install(cleaned);
            }
            Err(error) => break error,
        }
    };
    broker.cleaner.failed(&error);
    drop(first);

    let error = run(&mut broker, Purge::new(everything())).unwrap().unwrap_err();
    assert!(error.to_string().contains(&format!("{path} has corruption")), "{error}");
    assert_eq!(remaining(&storage), ["erased"]);
}

#[test]
fn a_purge_that_is_interrupted_at_any_step_can_be_resumed() {
    let mut interruptions = 0;
    for nth in 1..2000 {
        let storage = FaultyStorage::new();
        let mut broker = planted(&storage);
        storage.stop_at_operation(nth, mix(7, nth));
        let purge = Purge::new(everything());
        drop(run(&mut broker, Arc::clone(&purge)));
        if !storage.has_stopped() {
            break;
        }
        interruptions += 1;

        let history = broker.stop();
        if nth.is_multiple_of(2) {
            storage.restart()
        } else {
            storage.power_cut(mix(8, nth))
        }
        let mut broker = Broker::open(&storage, settings(), history).unwrap();
        broker.delete(DELETED);
        let resumed = Purge::resume(everything(), purge.progress().position);
        run(&mut broker, resumed).expect("the purge completes").unwrap();

        assert_eq!(remaining(&storage), [""; 0], "step {nth}");
        broker.history.erase(ERASED_KEY);
        broker.check().unwrap_or_else(|what| panic!("step {nth}: {what}"));
    }
    assert!((30..1999).contains(&interruptions), "{interruptions} interruptions");
}
