//! Tests startup from a snapshot, including one that does not belong to the log.

use logmill_log::ObjectFiles;
use logmill_log::storage::Storage as _;
use logmill_model::ClusterId;

use super::*;
use crate::views::Views;
use crate::views::snapshot::{capture, write};

const LANES: u64 = 50;

fn lane(n: u64) -> LaneId {
    LaneId { deployment: DeploymentId(n), source: PartitionId::new(TopicId(32), 0) }
}

fn cursors(revision: u64) -> Commit {
    let records: Vec<Record> = (0..LANES).map(|n| cursor(lane(n), revision)).collect();
    to(PartitionId::CURSORS, &records)
}

pub(super) fn append(storage: &FaultyStorage, commits: impl IntoIterator<Item = Commit>) {
    let (opened, recovered_state) = storage.open_log().unwrap();
    let mut validator = recovered_state.validator;
    let mut journal = opened.writer;
    for commit in commits {
        let sequenced = validator.propose(commit, Timestamp(2_000)).unwrap();
        journal.append(sequenced.entry, Box::new(|_| {})).unwrap();
    }
    journal.close().unwrap();
}

fn objects(storage: &FaultyStorage) -> ObjectFiles {
    ObjectFiles::new(Arc::new(storage.clone()))
}

/// A copy of the disk.
fn copy_of(storage: &FaultyStorage) -> FaultyStorage {
    let copy = FaultyStorage::new();
    for path in storage.paths() {
        copy.set_contents(&path, &storage.contents(&path).unwrap());
    }
    copy
}

/// Writes a snapshot of the whole log.
pub(super) fn save_snapshot(storage: &FaultyStorage) {
    let (opened, state) = storage.open_log().unwrap();
    let views = Views::new(Arc::clone(&opened.log), state.views, Timestamp(0));
    save_views(storage, &views, opened.recovered.cluster);
}

pub(super) fn save_views(storage: &FaultyStorage, views: &Views, cluster: ClusterId) {
    let snapshot = wait(capture(views, &**views.log(), cluster)).unwrap().unwrap();
    wait(write(&objects(storage), &snapshot)).unwrap();
}

/// The recovered state as text, and how many bytes the start read.
fn state(storage: &FaultyStorage) -> (String, u64) {
    let (_opened, RecoveredState { views, read_bytes, .. }) = storage.open_log().unwrap();
    let catalog = views.catalog.snapshot();
    let cursors = views.cursors.snapshot();
    let catalog: Vec<_> = catalog.records().collect();
    (format!("{catalog:?} {cursors:?}"), read_bytes)
}

fn without_snapshot(storage: &FaultyStorage) -> String {
    let bytes = storage.contents("views/state").unwrap();
    storage.remove("views/state").unwrap();
    let state = state(storage).0;
    storage.set_contents("views/state", &bytes);
    state
}

#[test]
fn a_start_from_a_snapshot_reads_only_later_entries_and_recovers_the_same_state() {
    let storage = log_of([topic(32, true)].into_iter().chain((1..40).map(cursors)));
    save_snapshot(&storage);
    assert_eq!(state(&storage), (without_snapshot(&storage), 0));

    let later = [topic(35, true), cursors(40), topic(32, false)];
    let bytes: u64 = later.iter().map(|commit| commit.batch_bytes() as u64 + 64).sum();
    append(&storage, later);
    let (with, read_bytes) = state(&storage);
    assert_eq!((&with, read_bytes), (&without_snapshot(&storage), bytes));
    assert!(with.contains("revision: 40") && !with.contains("t32"), "{with}");
}

#[test]
fn a_log_that_ends_before_its_snapshot_is_rejected_and_starts_without_the_snapshot() {
    let storage = log_of([topic(32, true), cursors(1)]);
    let shorter = copy_of(&storage);
    append(&storage, [cursors(2)]);
    save_snapshot(&storage);
    shorter.set_contents("views/state", &storage.contents("views/state").unwrap());
    let rejected = shorter.open_log().err().unwrap();
    assert!(
        rejected.to_string().contains("though views/state was written after entry 3"),
        "{rejected}"
    );
    shorter.remove("views/state").unwrap();
    let (state, read_bytes) = state(&shorter);
    assert!(state.contains("revision: 1,") && !state.contains("revision: 2,"), "{state}");
    assert!(read_bytes > 0);
}

#[test]
fn a_snapshot_of_a_different_log_of_the_same_length_is_ignored() {
    let storage = log_of([topic(32, true), cursors(1)]);
    let other = copy_of(&storage);
    append(&storage, [cursors(2)]);
    append(&other, [cursors(3)]);
    save_snapshot(&storage);
    other.set_contents("views/state", &storage.contents("views/state").unwrap());
    let (state, _) = state(&other);
    assert!(state.contains("revision: 3,") && !state.contains("revision: 2,"), "{state}");
}

/// Flips each bit of the snapshot's beginning and some of the others, and adds a snapshot that was cut off
/// when the broker was killed.
#[test]
#[ignore = "long"]
fn long_running_a_flipped_bit_in_a_snapshot_only_slows_down_startup() {
    let storage = log_of([topic(32, true)].into_iter().chain((1..4).map(cursors)));
    save_snapshot(&storage);
    let expected = without_snapshot(&storage);
    let good = storage.contents("views/state").unwrap();
    let bits = good.len() * 8;
    for bit in (0..80 * 8).chain((80 * 8..bits).step_by(bits / 300)) {
        let copy = copy_of(&storage);
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        copy.set_contents("views/state", &bad);
        copy.set_contents("views/state.partial", &bad[..bit / 8]);
        let (state, read_bytes) = state(&copy);
        assert_eq!(state, expected, "bit {bit}");
        assert!(read_bytes > 0, "bit {bit}: the damaged snapshot was used");
        save_snapshot(&copy);
        assert_eq!(self::state(&copy), (state, 0), "bit {bit}: the new snapshot was not used");
    }
}

#[test]
fn a_torn_snapshot_or_a_full_disk_only_slows_down_startup() {
    let storage = log_of([topic(32, true), cursors(1)]);
    let state_before = state(&storage).0;
    save_snapshot(&storage);
    let bytes = storage.contents("views/state").unwrap();
    storage.set_contents("views/state", &bytes[..bytes.len() / 2]);
    assert_eq!(state(&storage).0, state_before);

    storage.set_contents("views/state", &bytes);
    let (opened, recovered) = storage.open_log().unwrap();
    let views = Views::new(Arc::clone(&opened.log), recovered.views, Timestamp(0));
    let captured = capture(&views, &*opened.log, opened.recovered.cluster);
    let snapshot = wait(captured).unwrap().unwrap();
    storage.set_capacity(Some(1));
    assert!(wait(write(&objects(&storage), &snapshot)).is_err());
    storage.set_capacity(None);
    assert_eq!(storage.contents("views/state").unwrap(), bytes);
    drop(opened);
    assert_eq!(state(&storage).0, state_before);
}
