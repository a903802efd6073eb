//! Files are missing or truncated: every acknowledged entry in a closed directory exists or is
//! reported as lost.

use std::sync::Arc;

use logmill_log::faulty::FaultyStorage;
use logmill_log::{Cost, Error, ExpectedEntry, ExpectedState, Log as _};
use logmill_model::Csn;

use crate::harness::backups::back_up;
use crate::harness::rot::{accept_knowing, reports_knowing};
use crate::harness::survivors::Survivors;
use crate::harness::{
    Running, Snapshot, entries_of, is_index, is_journal, newest_file, restored, settings, snapshot,
};

const COMMITS: u64 = 30;

/// A closed directory of several files and two runs, with all its commits; and the same after a
/// kill.
fn histories() -> [(Snapshot, Survivors); 2] {
    [true, false].map(|is_clean| {
        let storage = FaultyStorage::new();
        let mut running = Running::open(&storage, settings()).unwrap();
        running.run(COMMITS, 1);
        running.close().unwrap();
        let mut survivors = Survivors::up_to(COMMITS);
        let mut running = Running::open(&storage, settings()).unwrap();
        survivors.append(&mut running, COMMITS);
        match is_clean {
            true => running.close().unwrap(),
            false => running.drop_journal(),
        }
        (snapshot(&storage), survivors)
    })
}

/// The last entry of an intact directory.
fn known(good: &Snapshot) -> ExpectedState {
    let running = Running::open(&restored(good), settings()).unwrap();
    let cluster = running.recovered.cluster;
    let csn = running.recovered.last_csn;
    let evidence = "a snapshot records it".to_owned();
    ExpectedState {
        entry: Some(ExpectedEntry { cluster, csn, evidence }),
        ..ExpectedState::default()
    }
}

/// Each way in which a file can be too short for its last commit.
fn cuts(file: &[u8]) -> Vec<usize> {
    let (mut entries, mut end) = entries_of(file);
    // A mark has the number of the previous commit.
    while let [.., (_, commit), (at, mark)] = entries.as_slice()
        && commit == mark
    {
        end = *at;
        entries.pop();
    }
    let positions = [0, 1, 100, 1568, 2048, 4095, 4096, 4100];
    let within = entries.iter().flat_map(|(at, _)| [*at, at + 20]);
    positions.into_iter().chain(within).filter(|at| *at < end).collect()
}

fn csns_after(file: &[u8], at: usize) -> Vec<Csn> {
    let (entries, end) = entries_of(file);
    let ends = entries.iter().skip(1).map(|(begin, _)| *begin).chain([end]);
    let cut = entries.iter().zip(ends).filter(|(_, end)| *end > at);
    cut.map(|((_, csn), _)| *csn).collect()
}

/// Startup either fails without changes or reports the loss, and so does verification. After the
/// loss is accepted, the log continues without reusing an offset.
fn is_reported(
    case: &str,
    bad: &Snapshot,
    known: &ExpectedState,
    lost: &[Csn],
    survivors: Survivors,
) {
    // The loss may be accepted before any restart.
    let storage = restored(bad);
    accept_knowing(&storage, known);
    check_continues(&storage, known, lost, survivors.clone());
    let storage = restored(bad);
    let findings = reports_knowing(&storage, known).into_iter().flat_map(|report| report.findings);
    assert!(
        findings.into_iter().any(|finding| matches!(finding.cost, Cost::Loss | Cost::Rejected)),
        "{case}: verify"
    );
    match Running::open_expecting(Arc::new(storage.clone()), settings(), known) {
        Err(error) => {
            assert!(
                matches!(error, Error::Missing { .. } | Error::SegmentMissing { .. }),
                "{case}: {error}"
            );
            assert_eq!(&snapshot(&storage), bad, "{case}: nothing is changed");
        }
        Ok(mut running) => {
            assert_ne!(running.log.corruptions(), [], "{case}: start");
            running.close().unwrap();
        }
    }
    accept_knowing(&storage, known);
    check_continues(&storage, known, lost, survivors);
}

fn check_continues(
    storage: &FaultyStorage,
    known: &ExpectedState,
    lost: &[Csn],
    mut survivors: Survivors,
) {
    let start = || Running::open_expecting(Arc::new(storage.clone()), settings(), known);
    let mut running = start().unwrap();
    survivors.check(&running, lost);
    survivors.append(&mut running, 3);
    survivors.check(&running, lost);
    running.close().unwrap();
    start().unwrap();
}

#[test]
fn a_missing_file_is_reported_by_its_index_or_the_next_file() {
    let [(good, survivors), _] = histories();
    for path in good.keys().filter(|path| is_journal(path)) {
        let mut bad = good.clone();
        let gone = bad.remove(path).unwrap();
        is_reported(
            path,
            &bad,
            &ExpectedState::default(),
            &csns_after(&gone, 0),
            survivors.clone(),
        );
    }
}

#[test]
fn a_truncated_file_is_reported_by_its_index_or_the_next_file() {
    let [(good, survivors), _] = histories();
    for path in good.keys().filter(|path| is_journal(path)) {
        for at in cuts(&good[path]) {
            let mut bad = good.clone();
            bad.get_mut(path).unwrap().truncate(at);
            is_reported(
                &format!("{path} at {at}"),
                &bad,
                &ExpectedState::default(),
                &csns_after(&good[path], at),
                survivors.clone(),
            );
        }
    }
}

/// After a kill, or without the index, nothing in the log proves how much existed.
#[test]
fn missing_last_files_are_reported_by_an_expected_entry() {
    for (good, survivors) in histories() {
        let known = known(&good);
        let path = newest_file(&good);
        for at in cuts(&good[&path]).into_iter().map(Some).chain([None]) {
            let mut bad = good.clone();
            bad.retain(|path, _| !is_index(path));
            match at {
                Some(at) => bad.get_mut(&path).unwrap().truncate(at),
                None => drop(bad.remove(&path)),
            }
            is_reported(
                &format!("{path} at {at:?}"),
                &bad,
                &known,
                &csns_after(&good[&path], at.unwrap_or(0)),
                survivors.clone(),
            );
        }
    }
}

#[test]
fn an_expected_entry_of_another_cluster_is_ignored() {
    let [(good, _), _] = histories();
    let mut running = Running::open(&FaultyStorage::new(), settings()).unwrap();
    running.run(10 * COMMITS, 10);
    let cluster = running.recovered.cluster;
    let csn = Csn(10 * COMMITS);
    let entry = Some(ExpectedEntry { cluster, csn, evidence: String::new() });
    let known = ExpectedState { entry, ..ExpectedState::default() };
    let storage = Arc::new(restored(&good));
    let running = Running::open_expecting(storage, settings(), &known).unwrap();
    assert_eq!(running.log.corruptions(), []);
}

#[test]
fn a_backup_with_a_missing_or_truncated_file_is_rejected_until_that_is_accepted() {
    let mut running = Running::open(&FaultyStorage::new(), settings()).unwrap();
    running.run(COMMITS, 1);
    let backup = FaultyStorage::new();
    let copied = back_up(&running.log, &backup, &mut |_| true).unwrap();
    let good = snapshot(&backup);
    let known = ExpectedState { files: copied.files, ..known(&good) };
    for path in good.keys().filter(|path| is_journal(path)) {
        for keep in [None, Some(0), Some(good[path].len() / 2)] {
            let mut bad = good.clone();
            match keep {
                Some(at) => bad.get_mut(path).unwrap().truncate(at),
                None => drop(bad.remove(path)),
            }
            let storage = restored(&bad);
            let start = || Running::open_expecting(Arc::new(storage.clone()), settings(), &known);
            let error = start().err().unwrap();
            assert!(matches!(error, Error::ChangedBackup { .. }), "{path} to {keep:?}: {error}");
            assert_eq!(snapshot(&storage), bad, "nothing is changed");
            let mut findings =
                reports_knowing(&storage, &known).into_iter().flat_map(|report| report.findings);
            assert!(
                findings
                    .any(|finding| &finding.path == path && finding.what.contains("backup.json"))
            );
            accept_knowing(&storage, &known);
            let known = ExpectedState::default();
            let mut running =
                Running::open_expecting(Arc::new(storage), settings(), &known).unwrap();
            let mut survivors = Survivors::up_to(COMMITS);
            let lost = csns_after(&good[path], keep.unwrap_or(0));
            survivors.check(&running, &lost);
            survivors.append(&mut running, 3);
        }
    }
}
