//! Flips bits on disk, and checks what is reported.

use std::sync::Arc;

use logmill_log::faulty::FaultyStorage;
use logmill_log::storage::Storage;
use logmill_log::{Corruption, Cost, ExpectedState, FileReport, Finding, accept_losses, verify};

use super::{Snapshot, entries_of, newest_file};

pub(crate) fn flip(snapshot: &mut Snapshot, path: &str, at: usize) {
    snapshot.get_mut(path).unwrap()[at] ^= 1 << (at % 8);
}

pub(crate) fn flip_header(snapshot: &mut Snapshot, path: &str) {
    flip(snapshot, path, 20);
    flip(snapshot, path, 2048 + 20);
}

/// Where the proven bytes of a file end.
pub(crate) fn proven_end(snapshot: &Snapshot, path: &str) -> usize {
    let (entries, end) = entries_of(&snapshot[path]);
    if path == newest_file(snapshot) { entries.last().unwrap().0 } else { end }
}

pub(crate) fn reports(storage: &FaultyStorage) -> Vec<FileReport> {
    reports_knowing(storage, &ExpectedState::default())
}

pub(crate) fn reports_knowing(storage: &FaultyStorage, known: &ExpectedState) -> Vec<FileReport> {
    let storage: Arc<dyn Storage> = Arc::new(storage.clone());
    let mut reports = Vec::new();
    let findings = verify(&storage, known, &mut |report| reports.push(report)).unwrap();
    let reported = reports.iter().flat_map(|report| &report.findings);
    let counts = |finding: &&Finding| !matches!(finding.cost, Cost::Accepted | Cost::Torn);
    assert_eq!(findings, reported.filter(counts).count() as u64);
    reports
}

pub(crate) fn accept(storage: &FaultyStorage) -> Vec<Corruption> {
    accept_knowing(storage, &ExpectedState::default())
}

pub(crate) fn accept_knowing(storage: &FaultyStorage, known: &ExpectedState) -> Vec<Corruption> {
    let storage: Arc<dyn Storage> = Arc::new(storage.clone());
    accept_losses(&storage, known).unwrap()
}
