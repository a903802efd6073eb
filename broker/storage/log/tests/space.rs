//! The disk fills up: the level reports it before anything is lost, nothing fails, and writes
//! resume automatically.

use std::sync::Arc;

use logmill_log::faulty::FaultyStorage;
use logmill_log::{Durability, Error, Log as _, NewEntry, Settings};
use logmill_model::{Csn, DiskLevel, Offset, Timestamp};
use parking_lot::Mutex;

use DiskLevel::{Critical, Full, Normal};

use crate::harness;
use crate::harness::{Running, batch, entries_of, mix, partition, settings, stored, wait_until};

/// The levels and failures that the journal has reported.
#[derive(Default)]
struct Reported {
    levels: Mutex<Vec<DiskLevel>>,
    fatal: Mutex<Vec<Error>>,
}

/// Opens a log, and records what it reports.
fn open(storage: &FaultyStorage, reported: &Arc<Reported>) -> Running {
    let space = Arc::clone(reported);
    let fatal = Arc::clone(reported);
    let settings = Settings {
        on_fatal: Arc::new(move |error| fatal.fatal.lock().push(error.clone())),
        ..settings()
    };
    let running = Running::open(storage, settings).unwrap();
    let note = move |level| space.levels.lock().push(level);
    running.journal.as_ref().unwrap().watch_disk_level(Box::new(note));
    running
}

fn level(running: &Running) -> DiskLevel {
    running.journal.as_ref().unwrap().disk_level()
}

fn last(running: &Running) -> Csn {
    Csn(running.next.0 - 1)
}

/// Fills a disk of this size until a commit waits for space. Returns the acknowledged commits; the
/// next one waits.
fn fill(storage: &FaultyStorage, running: &mut Running, capacity: u64) -> Vec<Csn> {
    storage.set_capacity(Some(capacity));
    let mut acked = Vec::new();
    while level(running) != Critical {
        acked.extend(running.run(1, 1));
    }
    // A batch larger than the remaining space.
    let end = running.ends.entry(partition(0)).or_default();
    let stored = stored(partition(0), *end, running.next, batch(&[vec![7; 200_000]]));
    let entry = NewEntry {
        csn: running.next,
        time: Timestamp(1000 + running.next.0),
        appends: vec![stored],
    };
    running.append_entry(entry);
    acked
}

const CAPACITY: u64 = 150_000;

#[test]
fn disk_levels_rise_one_by_one_and_recover_automatically() {
    let storage = FaultyStorage::new();
    let reported = Arc::<Reported>::default();
    let mut running = open(&storage, &reported);
    let acked = fill(&storage, &mut running, CAPACITY);
    assert!(!acked.is_empty());
    assert_eq!(*reported.levels.lock(), [Normal, Full, Critical]);

    storage.set_capacity(None);
    assert_eq!(running.next_outcome(), (last(&running), Durability::Durable));
    wait_until(|| level(&running) == Normal);
    let levels = reported.levels.lock().clone();
    assert!(levels.starts_with(&[Normal, Full, Critical]) && levels.ends_with(&[Full, Normal]));
    assert_eq!(running.run(50, 5).len(), 50);
    running.close().unwrap();
    assert!(reported.fatal.lock().is_empty());
}

#[test]
fn each_level_leaves_a_file_for_permitted_commits() {
    let storage = FaultyStorage::new();
    let reported = Arc::<Reported>::default();
    let mut running = open(&storage, &reported);
    storage.set_capacity(Some(CAPACITY));
    while level(&running) == Normal {
        running.run(1, 1);
        wait_until(|| files_ahead(&storage) == 2 || level(&running) != Normal);
    }
    let before = running.log.stats().bytes;
    while level(&running) == Full {
        running.run(1, 1);
    }
    let cursors = running.log.stats().bytes - before;
    assert!(cursors > 8 * 1024, "{cursors} bytes for cursors and housekeeping");
    assert!(storage.contents(&newest(&storage)).unwrap().len() >= 16 * 1024);
    let left = CAPACITY - storage.paths().iter().map(|path| bytes(&storage, path)).sum::<u64>();
    assert!(left >= settings().reserve_bytes, "{left} bytes for the cleaner");
}

fn files_ahead(storage: &FaultyStorage) -> usize {
    storage.paths().iter().filter(|path| path.contains("ahead-")).count()
}

fn bytes(storage: &FaultyStorage, path: &str) -> u64 {
    storage.contents(path).unwrap().len() as u64
}

fn newest(storage: &FaultyStorage) -> String {
    harness::newest_file(&harness::snapshot(storage))
}

#[test]
fn a_journal_closed_on_a_full_disk_reports_unknown_and_is_sealed() {
    let storage = FaultyStorage::new();
    let reported = Arc::<Reported>::default();
    let mut running = open(&storage, &reported);
    let acked = fill(&storage, &mut running, CAPACITY);
    let waits = last(&running);
    // It would fit, but the commit before it doesn't.
    running.append();
    running.close().unwrap();
    assert_eq!(running.next_outcome(), (waits, Durability::Unknown));
    assert_eq!(running.next_outcome(), (waits.next(), Durability::Unknown));
    assert!(reported.fatal.lock().is_empty());

    let again = Running::open(&storage, settings()).unwrap();
    assert!(!again.recovered.unclean);
    assert_eq!(Some(&again.recovered.last_csn), acked.last());
    again.check().unwrap();
}

#[test]
fn a_broker_killed_on_a_full_disk_restarts_there_without_loss() {
    for seed in harness::seeds(8) {
        let storage = FaultyStorage::new();
        let mut running = Running::open(&storage, settings()).unwrap();
        let acked = fill(&storage, &mut running, CAPACITY);
        let seen = running.seen();
        running.drop_journal();
        assert_eq!(running.next_outcome().1, Durability::Unknown);
        if seed % 2 == 0 {
            storage.restart();
        } else {
            storage.power_cut(mix(seed, 1));
        }
        let mut again = Running::open(&storage, settings()).unwrap();
        again.check_against(&acked, &seen).unwrap();
        wait_until(|| level(&again) != Normal);
        // Commits that free space are still written.
        assert_eq!(again.run(2, 1).len(), 2);
        storage.set_capacity(None);
        wait_until(|| level(&again) == Normal);
        assert_eq!(again.run(50, 5).len(), 50);
    }
}

/// Other processes have filled the disk completely: there is no reserve.
#[test]
fn a_broker_killed_on_a_disk_without_a_free_byte_restarts_in_its_own_space() {
    let storage = FaultyStorage::new();
    let mut running = Running::open(&storage, settings()).unwrap();
    let mut acked = running.run(20, 4);
    wait_until(|| files_ahead(&storage) == 2);
    let used = storage.paths().iter().map(|path| bytes(&storage, path)).sum();
    acked.extend(fill(&storage, &mut running, used));
    let seen = running.seen();
    running.drop_journal();
    storage.restart();
    assert_eq!(files_ahead(&storage), 0);
    let again = Running::open(&storage, settings()).unwrap();
    again.check_against(&acked, &seen).unwrap();
}

/// Other processes take every byte that becomes free, even between a crash and the restart.
#[test]
fn startup_on_a_disk_without_a_free_byte_takes_a_spare_file_and_leaves_one_for_the_next() {
    let settings = || Settings { journal_file_bytes: 1 << 20, ..settings() };
    for seed in harness::seeds(20) {
        let storage = FaultyStorage::new();
        let mut running = Running::open(&storage, settings()).unwrap();
        let mut acked = running.run(20, 4);
        running.drop_journal();
        storage.restart();
        for start in 0..12 {
            let stays = |path: &&String| !path.contains("ahead-") || path.contains("spare");
            let paths = storage.paths();
            let used = paths.iter().filter(stays).map(|path| bytes(&storage, path)).sum();
            storage.set_capacity(Some(used));
            let mut again = Running::open(&storage, settings()).unwrap();
            again.check_against(&acked, &running.seen()).unwrap();
            if start == 11 {
                acked.extend(again.run(5, 1));
            }
            again.drop_journal();
            storage.restart();
        }
        assert_eq!(acked.len(), 25, "there is room to free space");
        storage.power_cut(seed);
        storage.set_capacity(None);
        Running::open(&storage, settings())
            .unwrap()
            .check_against(&acked, &running.seen())
            .unwrap();
    }
}

#[test]
fn startup_succeeds_on_a_disk_without_space_for_a_whole_file() {
    let storage = FaultyStorage::new();
    storage.set_capacity(Some(10_000));
    let mut running = Running::open(&storage, settings()).unwrap();
    wait_until(|| level(&running) == Critical);
    storage.set_capacity(None);
    assert_eq!(running.run(100, 3).len(), 100);
    running.close().unwrap();
    let again = Running::open(&storage, settings()).unwrap();
    again.check().unwrap();
}

#[test]
fn the_journal_waits_for_a_directory_without_space_for_a_name() {
    let storage = FaultyStorage::new();
    let reported = Arc::<Reported>::default();
    let mut running = open(&storage, &reported);
    storage.reject_renames(true);
    while level(&running) == Normal {
        running.run(1, 1);
    }
    storage.reject_renames(false);
    assert_eq!(running.run(100, 3).len(), 100);
    wait_until(|| level(&running) == Normal);
    assert!(reported.fatal.lock().is_empty());
    running.check_reads(last(&running)).unwrap();
}

#[test]
fn preallocated_files_left_by_a_crash_are_removed_and_never_read() {
    let storage = FaultyStorage::new();
    let mut running = Running::open(&storage, settings()).unwrap();
    let acked = running.run(40, 4);
    running.drop_journal();
    storage.restart();
    // The active file, as if a crash came before it was renamed, with more than was durable.
    let left_over = storage.contents(&newest(&storage)).unwrap();
    for number in [0, 1, 7] {
        storage.set_contents(&format!("journal/ahead-{number}"), &left_over);
    }
    let mut again = Running::open(&storage, settings()).unwrap();
    again.check_against(&acked, &running.seen()).unwrap();
    assert_eq!(again.run(40, 4).len(), 40);
    again.close().unwrap();
    assert_eq!(files_ahead(&storage), 0);
    Running::open(&storage, settings()).unwrap().check().unwrap();
}

#[test]
fn the_active_file_has_its_space_and_releases_it_when_sealed() {
    let storage = FaultyStorage::new();
    let mut running = Running::open(&storage, settings()).unwrap();
    running.run(100, 3);
    let newest = newest(&storage);
    for (path, contents) in harness::snapshot(&storage) {
        if path == newest {
            assert_eq!(contents.len(), 16 * 1024);
        } else if path.ends_with(".journal") {
            assert_eq!(contents.len(), entries_of(&contents).1, "{path}");
        }
    }
    wait_until(|| files_ahead(&storage) == 2);
    assert_eq!(running.log.start_offset(partition(0)), Offset(0));
}
