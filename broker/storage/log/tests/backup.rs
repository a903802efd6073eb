//! A backup is a point-in-time copy of the log, or is marked as incomplete.

use std::sync::Arc;

use logmill_log::backup::{BackupSink as _, INCOMPLETE, MANIFEST, Target};
use logmill_log::faulty::FaultyStorage;
use logmill_log::storage::SyncSite;
use logmill_log::{Cost, Error, Log as _, StoredBatch};
use logmill_model::{Csn, Offset};

use crate::harness;
use crate::harness::backups::{back_up, check_backup, copy_pinned, cut_a_backup};
use crate::harness::rot::{accept, flip, flip_header, reports};
use crate::harness::{
    Running, entries_of, is_journal, newest_file, restored, settings, snapshot, without_indexes,
};

fn running(commits: u64) -> (FaultyStorage, Running) {
    let storage = FaultyStorage::new();
    let mut running = Running::open(&storage, settings()).unwrap();
    running.run(commits, 3);
    (storage, running)
}

fn all(_: u64) -> bool {
    true
}

#[test]
fn a_backup_holds_the_pinned_log_without_later_entries() {
    for commits in [0, 1, 60, 200] {
        let (_storage, mut running) = running(commits);
        let cut = running.log.pin().unwrap();
        assert_eq!(cut.csn(), Csn(commits));
        running.run(50, 5);
        let backup = FaultyStorage::new();
        copy_pinned(&cut, &backup, &mut all).unwrap();
        check_backup(&backup, commits).unwrap();
    }
}

#[test]
fn a_backup_during_a_rollover_holds_the_file_that_is_being_sealed() {
    let (storage, mut running) = running(60);
    let log = running.log.clone();
    let backup = FaultyStorage::new();
    storage.hold_syncs_at(SyncSite::SEAL);
    let (durable, copied) = std::thread::scope(|scope| {
        scope.spawn(|| running.run(60, 1));
        storage.wait_for_held_sync();
        let result = (log.pin().map(|pinned| pinned.csn()), back_up(&log, &backup, &mut all));
        storage.release_syncs();
        result
    });
    copied.unwrap();
    check_backup(&backup, durable.unwrap().0).unwrap();
}

#[test]
fn a_backup_after_restarts_can_be_opened() {
    let (storage, mut first) = running(70);
    first.close().unwrap();
    let mut second = Running::open(&storage, settings()).unwrap();
    second.run(30, 4);
    second.drop_journal();
    storage.restart();
    let third = Running::open(&storage, settings()).unwrap();
    assert!(third.recovered.unclean);
    let backup = FaultyStorage::new();
    back_up(&third.log, &backup, &mut all).unwrap();
    check_backup(&backup, 100).unwrap();
}

#[test]
fn an_interrupted_restore_is_rejected_and_can_be_repeated() {
    let (_storage, running) = running(200);
    let backup = FaultyStorage::new();
    let mut files = 0;
    let interrupted = back_up(&running.log, &backup, &mut |_| {
        files += 1;
        files < 5
    });
    assert_eq!(interrupted.map_err(|error| error.to_string()), Err(Error::Interrupted.to_string()));
    match Running::open(&backup, settings()) {
        Err(Error::IncompleteBackup { .. }) => {}
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("a part of a log was opened"),
    }
    assert_eq!(reports(&backup).last().unwrap().findings[0].cost, Cost::Rejected);
    back_up(&running.log, &backup, &mut all).unwrap();
    assert!(!backup.paths().contains(&INCOMPLETE.to_owned()));
    check_backup(&backup, 200).unwrap();
}

#[test]
fn a_restore_interrupted_at_any_step_is_marked_incomplete_and_can_be_repeated() {
    let (_storage, running) = running(60);
    let operations = {
        let backup = FaultyStorage::new();
        back_up(&running.log, &backup, &mut all).unwrap();
        backup.operations()
    };
    for nth in 1..=operations {
        let backup = FaultyStorage::new();
        backup.stop_at_operation(nth, nth);
        let stopped = back_up(&running.log, &backup, &mut all);
        backup.power_cut(nth);
        if stopped.is_err()
            && let Ok(opened) = Running::open(&backup, settings())
        {
            // Nothing was copied, or everything.
            let last = opened.recovered.last_csn.0;
            assert!(last == 0 || last == 60, "step {nth}: {last}");
            opened.check().unwrap();
            continue;
        }
        back_up(&running.log, &backup, &mut all)
            .unwrap_or_else(|error| panic!("step {nth}: {error}"));
        check_backup(&backup, 60).unwrap_or_else(|what| panic!("step {nth}: {what}"));
    }
}

#[test]
fn corruption_is_reported_and_not_copied() {
    let (storage, running) = running(200);
    let path = snapshot(&storage).into_keys().find(|path| path.ends_with(".journal")).unwrap();
    assert_ne!(path, newest_file(&snapshot(&storage)));
    let mut bytes = storage.contents(&path).unwrap();
    let at = bytes.len() / 2;
    bytes[at] ^= 8;
    storage.set_contents(&path, &bytes);
    let backup = FaultyStorage::new();
    match back_up(&running.log, &backup, &mut all) {
        Err(Error::NotAccepted { path: named, .. }) => assert_eq!(named, path),
        other => panic!("{other:?}"),
    }
    assert!(matches!(Running::open(&backup, settings()), Err(Error::IncompleteBackup { .. })));
}

/// All batches of all partitions, and the losses reported on the way.
fn read_all(running: &Running) -> (Vec<StoredBatch>, Vec<Error>) {
    let mut batches = Vec::new();
    let mut losses = Vec::new();
    for partition in harness::partitions() {
        let mut next = Offset(0);
        loop {
            let read = running.log.read(partition, next, 1 << 20);
            let read = read.unwrap_or_else(|error| {
                losses.push(error);
                Vec::new()
            });
            let end = read.last().map(|last| last.envelope.end_offset());
            batches.extend(read);
            match end.unwrap_or_else(|| running.log.after_accepted(partition, next)) {
                after if after > next => next = after,
                _ => break,
            }
        }
        assert_eq!(next, running.log.end_offset(partition));
    }
    (batches, losses)
}

#[test]
fn accepted_corruption_is_copied_unchanged_and_everything_else_is_verified() {
    let (storage, mut running) = running(200);
    running.drop_journal();
    storage.restart();
    let good = without_indexes(&snapshot(&storage));
    let mut files = good.clone();
    let paths: Vec<String> = files.keys().filter(|path| is_journal(path)).cloned().collect();
    let entry = |nth: usize, entry: usize| entries_of(&good[&paths[nth]]).0[entry].0;
    // A batch, an entry, the end of a file, and a whole file.
    let batch = entry(0, 1) + 200;
    let head = entry(1, 1) + 10;
    let end = entries_of(&good[&paths[2]]).1;
    flip(&mut files, &paths[0], batch);
    flip(&mut files, &paths[1], head);
    flip(&mut files, &paths[2], end - 64);
    flip_header(&mut files, &paths[3]);
    let bad = restored(&files);
    let running = Running::open(&bad, settings()).unwrap();
    let backup = FaultyStorage::new();
    let rejected = back_up(&running.log, &backup, &mut all);
    assert!(matches!(rejected, Err(Error::NotAccepted { .. })), "{rejected:?}");
    drop(running);
    assert_eq!(accept(&bad).len(), 4);

    let running = Running::open(&bad, settings()).unwrap();
    let backup = FaultyStorage::new();
    back_up(&running.log, &backup, &mut all).unwrap();
    for path in &paths[..4] {
        assert!(backup.contents(path) == bad.contents(path), "{path} is unchanged");
    }
    let findings: Vec<_> =
        reports(&backup).into_iter().flat_map(|report| report.findings).collect();
    assert_eq!(findings.len(), 4, "{findings:#?}");
    assert!(findings.iter().all(|finding| finding.cost == Cost::Accepted), "{findings:?}");
    let served = Running::open(&backup, settings()).unwrap();
    let original = read_all(&running);
    assert!(!original.0.is_empty() && original.1.is_empty(), "{:?}", original.1);
    assert_eq!(read_all(&served).0, original.0);
    assert_eq!((read_all(&served).1.len(), served.log.corruptions()), (0, Vec::new()));
    drop(served);

    // Corruption next to or after an accepted one is not accepted.
    for (path, at, reported_at) in
        [(&paths[0], entry(0, 2) + 100, entry(0, 2)), (&paths[1], entry(1, 2) + 10, entry(1, 1))]
    {
        let mut worse = snapshot(&bad);
        worse.get_mut(path).unwrap()[at] ^= 1;
        let running = Running::open(&restored(&worse), settings()).unwrap();
        match back_up(&running.log, &FaultyStorage::new(), &mut all) {
            Err(Error::NotAccepted { path: named, position, .. }) => {
                assert_eq!((&named, position), (path, reported_at as u64));
            }
            other => panic!("{other:?}"),
        }
    }
    let mut bytes = bad.contents(&paths[1]).unwrap();
    bytes[entry(1, 2) + 10] ^= 1;
    bad.set_contents(&paths[1], &bytes);
    let rejected = back_up(&running.log, &FaultyStorage::new(), &mut all);
    assert!(matches!(rejected, Err(Error::NotAccepted { .. })), "{rejected:?}");
}

#[test]
fn a_header_corrupted_while_the_log_is_open_is_intact_in_a_backup() {
    let (storage, running) = running(200);
    let mut files = snapshot(&storage);
    let paths: Vec<String> = files.keys().filter(|path| is_journal(path)).cloned().collect();
    flip(&mut files, &paths[0], 20);
    flip_header(&mut files, &paths[1]);
    paths[..2].iter().for_each(|path| storage.set_contents(path, &files[path]));
    let backup = FaultyStorage::new();
    back_up(&running.log, &backup, &mut all).unwrap();
    assert_eq!(reports(&backup).iter().flat_map(|report| &report.findings).next(), None);
    check_backup(&backup, 200).unwrap();
}

#[test]
fn a_restore_overwrites_no_log() {
    let (storage, mut running) = running(60);
    let other = FaultyStorage::new();
    Running::open(&other, settings()).unwrap().close().unwrap();
    let restored = FaultyStorage::new();
    back_up(&running.log, &restored, &mut all).unwrap();
    for used in [other, restored] {
        let before = snapshot(&used);
        assert!(matches!(back_up(&running.log, &used, &mut all), Err(Error::Foreign { .. })));
        assert_eq!(snapshot(&used), before);
    }

    assert!(matches!(Target::begin(Arc::new(storage.clone())), Err(Error::Locked { .. })));
    running.close().unwrap();
    assert!(matches!(Target::begin(Arc::new(storage)), Err(Error::Foreign { .. })));
}

#[test]
fn a_restore_writes_only_where_a_backup_has_files() {
    let mut target = Target::begin(Arc::new(FaultyStorage::new())).unwrap();
    for path in ["server/admin.token", "../outside", "/absolute", "journal/../../outside", "lock"] {
        assert!(matches!(target.add_file(path, b"x"), Err(Error::Foreign { .. })), "{path}");
    }
}

#[test]
fn a_finished_backup_survives_a_power_cut() {
    cut_a_backup(&|_| {}).unwrap();
}

#[test]
fn a_backup_with_a_damaged_manifest_is_reported_and_kept_until_that_is_accepted() {
    let (_storage, running) = running(60);
    let good = FaultyStorage::new();
    back_up(&running.log, &good, &mut all).unwrap();
    for damaged in ["", "x", "{}"] {
        let backup = restored(&snapshot(&good));
        backup.set_contents(MANIFEST, damaged.as_bytes());
        let before = snapshot(&backup);
        let findings = reports(&backup).into_iter().flat_map(|report| report.findings);
        let findings: Vec<_> = findings.map(|finding| (finding.path, finding.cost)).collect();
        assert_eq!(findings, [(MANIFEST.to_owned(), Cost::Loss)]);
        let error = Running::open(&backup, settings()).err().unwrap();
        assert!(matches!(error, Error::DamagedManifest { .. }), "{error}");
        assert!(snapshot(&backup) == before, "the backup was changed");
        assert_eq!(accept(&backup).len(), 1);
        Running::open(&backup, settings()).unwrap().check().unwrap();
    }
}
