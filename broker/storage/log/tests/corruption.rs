//! Changed bytes that were proven durable are corrupt: they are reported with file and position,
//! never truncated, and never served. Everything else is served.

use std::time::Duration;

use logmill_log::faulty::FaultyStorage;
use logmill_log::storage::SyncSite;
use logmill_log::{Corruption, Error, Log as _, Settings};
use logmill_model::Csn;

use crate::harness;
use crate::harness::survivors::Survivors;
use crate::harness::{
    Running, Snapshot, entries_of, is_journal, newest_file, restored, settings, snapshot,
    without_indexes,
};

const COMMITS: u64 = 30;

fn history(stop: impl FnOnce(&mut Running)) -> Snapshot {
    let storage = FaultyStorage::new();
    let mut running = Running::open(&storage, settings()).unwrap();
    running.run(COMMITS, 1);
    stop(&mut running);
    snapshot(&storage)
}

/// Opens a directory in which one bit of a file is flipped.
fn open_flipped(snapshot: &Snapshot, path: &str, at: usize) -> Running {
    let mut bad = snapshot.clone();
    bad.get_mut(path).unwrap()[at] ^= 1 << (at % 8);
    Running::open(&restored(&bad), settings()).unwrap()
}

fn open_error(snapshot: &Snapshot) -> Error {
    let storage = restored(snapshot);
    let error = Running::open(&storage, settings()).err().expect("it was opened");
    assert_eq!(&harness::snapshot(&storage), snapshot, "a failed open changes nothing");
    error
}

/// A flipped bit is found by recovery and reported with its position.
#[test]
#[ignore = "long"]
fn long_running_a_flipped_durable_bit_in_a_scanned_file_is_reported_with_its_position() {
    let clean = history(|running| running.close().unwrap());
    let unclean = history(Running::drop_journal);
    // The newest file ends with a seal after a clean stop, and with an unproven commit after an
    // unclean one. Nothing proves the last entry itself.
    for snapshot in [clean, unclean].map(|snapshot| without_indexes(&snapshot)) {
        for (path, bytes) in &snapshot {
            let (entries, end) = entries_of(bytes);
            let is_newest = *path == newest_file(&snapshot);
            let proven_end = if is_newest { entries.last().unwrap().0 } else { end };
            for at in (4096..proven_end).step_by(37) {
                let entry = entries.iter().rfind(|(begin, _)| *begin <= at).unwrap().0;
                let running = open_flipped(&snapshot, path, at);
                let corruptions = running.log.corruptions();
                assert_eq!(corruptions.len(), 1, "bit at {at}: {corruptions:?}");
                assert_eq!(
                    (&corruptions[0].path, corruptions[0].position),
                    (path, entry as u64),
                    "bit at {at}"
                );
                Survivors::up_to(COMMITS)
                    .check(&running, &[entries.iter().rfind(|(begin, _)| *begin <= at).unwrap().1]);
            }
        }
    }
}

/// Recovery does not scan a file with an index: readers find its corruption.
#[test]
#[ignore = "long"]
fn long_running_a_flipped_bit_anywhere_loses_only_the_entry_it_hits() {
    let mut found = 0;
    for snapshot in [history(Running::drop_journal), history(|running| running.close().unwrap())] {
        for (path, bytes) in snapshot.iter().filter(|(path, _)| is_journal(path)) {
            let (entries, end) = entries_of(bytes);
            for at in (0..end.min(bytes.len())).step_by(29) {
                let mut running = open_flipped(&snapshot, path, at);
                let last = running.recovered.last_csn;
                assert!(last >= Csn(COMMITS - 1), "bit at {at} of {path}");
                let hit = entries.iter().rfind(|(begin, _)| *begin <= at).map(|(_, csn)| *csn);
                let mut survivors = Survivors::up_to(last.0);
                let lost = survivors.check(&running, &hit.into_iter().collect::<Vec<_>>());
                found += lost.len();
                survivors.append(&mut running, 3);
                survivors.check(&running, &hit.into_iter().collect::<Vec<_>>());
            }
        }
    }
    assert!(found > 100, "{found} ranges were lost");
}

#[test]
fn a_checkpoint_closes_the_window_of_the_last_group() {
    let storage = FaultyStorage::new();
    let idle = Settings { checkpoint_after: Duration::from_millis(1), ..settings() };
    let mut running = Running::open(&storage, idle).unwrap();
    // A single commit, since a checkpoint may follow each.
    running.run(1, 1);
    harness::wait_until(|| storage.syncs_by_site().contains_key(&SyncSite::CHECKPOINT));
    running.drop_journal();
    let snapshot = snapshot(&storage);
    let path = newest_file(&snapshot);
    let (entries, _) = entries_of(&snapshot[&path]);
    let last = entries.iter().find(|(_, csn)| *csn == Csn(1)).unwrap().0;
    let mut running = open_flipped(&snapshot, &path, last + 100);
    assert_eq!(running.log.corruptions()[0].position, last as u64);
    let mut survivors = Survivors::up_to(1);
    survivors.check(&running, &[Csn(1)]);
    survivors.append(&mut running, 3);
}

/// Without the checkpoint, a flipped bit in the very last group looks like a torn write: the group
/// is truncated and kept.
#[test]
fn a_flipped_bit_in_the_last_group_before_its_checkpoint_looks_torn() {
    let snapshot = history(Running::drop_journal);
    let path = newest_file(&snapshot);
    let (entries, _) = entries_of(&snapshot[&path]);
    let running = open_flipped(&snapshot, &path, entries.last().unwrap().0 + 100);
    assert_eq!(running.recovered.last_csn, Csn(COMMITS - 1));
    assert!(running.repairs.torn_bytes > 0);
    assert_eq!(running.log.corruptions(), []);
}

#[test]
fn a_read_from_disk_verifies_what_it_returns() {
    let storage = FaultyStorage::new();
    let small_tail = Settings { tail_bytes: 0, ..settings() };
    let mut running = Running::open(&storage, small_tail).unwrap();
    running.run(COMMITS, 1);
    let snapshot = snapshot(&storage);
    for (path, bytes) in snapshot.iter().filter(|(path, _)| is_journal(path)) {
        let (entries, end) = entries_of(bytes);
        for at in (4096..end).step_by(11) {
            let mut bad = bytes.clone();
            bad[at] ^= 1 << (at % 8);
            storage.set_contents(path, &bad);
            let hit = entries.iter().rfind(|(begin, _)| *begin <= at).unwrap();
            for lost in Survivors::up_to(COMMITS).check(&running, &[hit.1]) {
                let Error::CorruptRange { path: reported, position, .. } = &lost else { panic!() };
                assert_eq!((reported, *position), (path, hit.0 as u64), "bit at {at}");
                let corruptions = running.log.corruptions();
                let is_match =
                    |known: &&Corruption| known.path == *path && known.position == hit.0 as u64;
                let corruption = corruptions.iter().find(is_match).unwrap();
                assert!(corruption.bytes > 0 && !corruption.what.is_empty(), "{corruption:?}");
            }
        }
        storage.set_contents(path, bytes);
    }
}

#[test]
fn a_missing_file_is_rejected_with_its_entries() {
    let all = history(Running::drop_journal);
    for snapshot in [&all, &without_indexes(&all)] {
        let paths: Vec<&String> = snapshot.keys().filter(|path| is_journal(path)).collect();
        assert!(paths.len() > 3);
        let first = |path: &str| path["journal/".len()..][..20].parse().map(Csn).unwrap();
        for (at, missing) in paths.iter().enumerate() {
            let mut without = snapshot.clone();
            without.remove(*missing);
            let error = open_error(&without);
            assert!(
                error.to_string().contains("restore the data directory from a backup"),
                "{error}"
            );
            let Error::Missing { first: reported, last, path, .. } = error else {
                panic!("{error}")
            };
            assert_eq!(reported, first(missing), "without {missing}");
            match paths.get(at + 1) {
                Some(next) => assert_eq!((last, &path), (Some(Csn(first(next).0 - 1)), *next)),
                None => assert_eq!((last, &path), (None, paths[at - 1])),
            }
        }
    }
}

#[test]
fn another_format_is_rejected_by_name_and_left_unchanged() {
    let mut snapshot = history(|running| running.close().unwrap());
    let path = newest_file(&snapshot);
    for format in [logmill_log::FORMAT_MIN - 1, logmill_log::FORMAT_VERSION + 1] {
        let file = snapshot.get_mut(&path).unwrap();
        file[8] = format;
        file[2048 + 8] = format;
        let error = open_error(&snapshot);
        assert!(
            matches!(error, Error::Format { mismatch, .. } if mismatch.found == u32::from(format))
        );
        assert!(error.to_string().contains(&path));
    }
}

#[test]
fn files_of_another_journal_are_rejected_by_name() {
    let snapshot = history(|running| running.close().unwrap());
    let other = history(|running| running.close().unwrap());
    let mut mixed = snapshot.clone();
    let path = newest_file(&other);
    mixed.insert(path.clone(), other[&path].clone());
    let Error::Foreign { path: reported, what } = open_error(&mixed) else { panic!() };
    assert!(what.contains("cluster") && reported.starts_with("journal/"), "{reported}: {what}");

    let mut renamed = snapshot.clone();
    let file = renamed.remove(&newest_file(&snapshot)).unwrap();
    let name = "journal/00000000000000000500-00000000000000000009.journal";
    renamed.insert(name.to_owned(), file);
    assert!(matches!(open_error(&renamed), Error::Foreign { path, .. } if path == name));

    for name in
        ["journal/old.journal", "journal/notes.txt", "segments/1.segment", "segments/core.123"]
    {
        let mut named = snapshot.clone();
        named.insert(name.to_owned(), b"not of a broker".to_vec());
        let Error::Foreign { path, .. } = open_error(&named) else { panic!("{name}") };
        assert_eq!(path, name);
    }
    let mut hidden = snapshot;
    hidden.insert("journal/.nfs0001".to_owned(), b"of the file system".to_vec());
    Running::open(&restored(&hidden), settings()).unwrap().check().unwrap();
}

/// An operator restores a file from before recovery truncated it: the newer file wins.
#[test]
fn an_old_copy_of_a_recovered_file_restores_nothing() {
    let before = history(Running::drop_journal);
    let storage = restored(&before);
    let mut running = Running::open(&storage, settings()).unwrap();
    assert_eq!(running.repairs.superseded_entries, 1);
    running.run(5, 1);
    running.close().unwrap();
    let mut after = snapshot(&storage);
    let path = newest_file(&before);
    after.insert(path.clone(), before[&path].clone());
    let running = Running::open(&restored(&after), settings()).unwrap();
    running.check().unwrap();
    assert_eq!(running.recovered.last_csn, Csn(COMMITS + 5));
}

#[test]
fn the_scrubber_finds_corruption_in_unread_data_and_stops_immediately() {
    let snapshot = history(|running| running.close().unwrap());
    for (path, bytes) in snapshot.iter().filter(|(path, _)| is_journal(path)) {
        let at = entries_of(bytes).0[1].0;
        let running = open_flipped(&snapshot, path, at + 30);
        let scrubber = running.log.scrub(1 << 30).unwrap();
        harness::wait_until(|| !running.log.corruptions().is_empty());
        let corruption = running.log.corruptions().remove(0);
        assert_eq!((&corruption.path, corruption.position), (path, at as u64));
        scrubber.stop();
        // A scrubber with a long wait also stops immediately, and one without a rate does nothing.
        running.log.scrub(1).unwrap().stop();
        running.log.scrub(0).unwrap().stop();
    }
}
