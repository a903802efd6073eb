//! Several regions of a log are corrupt at once, even whole files: everything else is served, and no
//! offset is used twice.

use logmill_log::faulty::FaultyStorage;
use logmill_log::{Cost, Error, Log as _};
use logmill_model::Csn;

use crate::harness::rot::{accept, flip, flip_header, proven_end, reports};
use crate::harness::survivors::Survivors;
use crate::harness::{
    Running, Snapshot, entries_of, is_index, is_journal, mix, newest_file, restored, seeds,
    settings, snapshot, without_indexes,
};

const COMMITS: u64 = 30;

fn history(stop: impl FnOnce(&mut Running)) -> Snapshot {
    let storage = FaultyStorage::new();
    let mut running = Running::open(&storage, settings()).unwrap();
    running.run(COMMITS, 1);
    stop(&mut running);
    snapshot(&storage)
}

fn csns(file: &[u8]) -> Vec<Csn> {
    entries_of(file).0.into_iter().map(|(_, csn)| csn).collect()
}

#[test]
fn two_or_three_flipped_bits_lose_only_the_entries_they_hit() {
    for seed in seeds(60) {
        let with_indexes = history(Running::drop_journal);
        let good =
            if seed.is_multiple_of(2) { with_indexes } else { without_indexes(&with_indexes) };
        let journals: Vec<&String> = good.keys().filter(|path| is_journal(path)).collect();
        let mut bad = good.clone();
        let mut hit = Vec::new();
        for n in 0..2 + seed % 2 {
            let path = journals[usize::try_from(mix(seed, n)).unwrap() % journals.len()];
            let span = proven_end(&good, path) - 4096;
            let at = 4096 + usize::try_from(mix(seed, n + 10)).unwrap() % span;
            flip(&mut bad, path, at);
            let entries = entries_of(&good[path]).0;
            hit.push(entries.iter().rfind(|(begin, _)| *begin <= at).unwrap().1);
        }
        let storage = restored(&bad);
        let mut survivors = Survivors::up_to(COMMITS);
        for _ in 0..3 {
            let mut running = Running::open(&storage, settings()).unwrap();
            survivors.check(&running, &hit);
            survivors.append(&mut running, 2);
            survivors.check(&running, &hit);
            running.drop_journal();
            // A power cut loses nothing acknowledged since.
            storage.power_cut(seed);
        }
    }
}

#[test]
fn a_file_without_a_header_is_one_corruption_and_all_others_are_served() {
    let good = history(Running::drop_journal);
    for snapshot in [&good, &without_indexes(&good)] {
        for path in snapshot.keys().filter(|path| is_journal(path)) {
            let mut bad = snapshot.clone();
            flip_header(&mut bad, path);
            let hit = csns(&snapshot[path]);
            let storage = restored(&bad);
            let mut survivors = Survivors::up_to(COMMITS);
            for _ in 0..2 {
                let mut running = Running::open(&storage, settings()).unwrap();
                let corruption = running.log.corruptions().remove(0);
                assert_eq!((&corruption.path, corruption.position), (path, 0));
                assert!(
                    corruption.may_hide_partitions && hit.contains(&corruption.csns.unwrap().first)
                );
                survivors.check(&running, &hit);
                survivors.append(&mut running, 3);
                running.close().unwrap();
            }
            assert_eq!(storage.contents(path).as_ref(), bad.get(path), "the file is unchanged");
        }
    }
}

#[test]
fn when_no_file_has_a_header_startup_fails_and_changes_nothing() {
    let mut bad = history(Running::drop_journal);
    let paths: Vec<String> = bad.keys().filter(|path| is_journal(path)).cloned().collect();
    paths.iter().for_each(|path| flip_header(&mut bad, path));
    let storage = restored(&bad);
    let error = Running::open(&storage, settings()).err().unwrap();
    assert!(matches!(error, Error::Corrupt { position: 0, .. }), "{error}");
    assert_eq!(snapshot(&storage), bad);
}

#[test]
fn a_truncated_file_loses_only_the_truncated_entries() {
    let good = history(Running::drop_journal);
    let paths: Vec<&String> = good.keys().filter(|path| is_journal(path)).collect();
    for path in &paths[..paths.len() - 1] {
        let (entries, _) = entries_of(&good[*path]);
        let (at, first) = entries[entries.len() / 2];
        let mut bad = good.clone();
        bad.get_mut(*path).unwrap().truncate(at + 10);
        let hit: Vec<Csn> = csns(&good[*path]).into_iter().filter(|csn| *csn >= first).collect();
        let mut running = Running::open(&restored(&bad), settings()).unwrap();
        let mut survivors = Survivors::up_to(COMMITS);
        survivors.check(&running, &hit);
        survivors.append(&mut running, 3);
        survivors.check(&running, &hit);
    }
}

/// An incomplete copy of a directory: the index proves how long the last file was.
#[test]
fn a_last_file_shorter_than_its_index_says_has_lost_the_rest() {
    let good = history(|running| running.close().unwrap());
    let path = newest_file(&good);
    let (entries, _) = entries_of(&good[&path]);
    let (at, first) = entries[1];
    for cut in [at, at + 10, at + 200] {
        let mut bad = good.clone();
        bad.get_mut(&path).unwrap().truncate(cut);
        assert!(reports(&restored(&bad)).iter().any(|report| !report.findings.is_empty()), "{cut}");
        let hit: Vec<Csn> = csns(&good[&path]).into_iter().filter(|csn| *csn >= first).collect();
        let mut running = Running::open(&restored(&bad), settings()).unwrap();
        assert!(running.recovered.unclean);
        let corruption = running.log.corruptions().remove(0);
        assert_eq!((&corruption.path, corruption.position), (&path, at as u64));
        let mut survivors = Survivors::up_to(COMMITS);
        survivors.check(&running, &hit);
        survivors.append(&mut running, 3);
        survivors.check(&running, &hit);
    }
    // All commits exist: a missing seal alone is no loss.
    let mut bad = good;
    let seal = entries.last().unwrap().0;
    bad.get_mut(&path).unwrap().truncate(seal);
    let running = Running::open(&restored(&bad), settings()).unwrap();
    assert_eq!(running.log.corruptions(), []);
    running.check().unwrap();
}

/// The broker shut down cleanly, so its last file does not imply a newer one.
#[test]
fn the_index_of_a_missing_last_file_reports_it_and_its_loss_can_be_accepted() {
    let storage = restored(&history(|running| running.close().unwrap()));
    let mut running = Running::open(&storage, settings()).unwrap();
    let begin = running.next;
    let mut survivors = Survivors::up_to(COMMITS);
    survivors.append(&mut running, 3);
    running.close().unwrap();
    let mut bad = snapshot(&storage);
    let path = newest_file(&bad);
    let hit = csns(&bad.remove(&path).unwrap());
    let storage = restored(&bad);
    let error = Running::open(&storage, settings()).err().unwrap();
    assert!(
        matches!(error, Error::Missing { first, place: "after", .. } if first == begin),
        "{error}"
    );
    assert_eq!(snapshot(&storage), bad, "nothing is changed");
    let findings: Vec<_> =
        reports(&storage).into_iter().flat_map(|report| report.findings).collect();
    assert!(findings.iter().any(|finding| finding.cost == Cost::Loss), "{findings:?}");

    accept(&storage);
    let mut running = Running::open(&storage, settings()).unwrap();
    assert!(running.next > *hit.last().unwrap(), "no number is used again");
    survivors.append(&mut running, 3);
}

#[test]
fn a_missing_journal_is_reported_if_other_files_exist() {
    let mut bad = history(|running| running.close().unwrap());
    bad.retain(|path, _| !is_journal(path));
    let storage = restored(&bad);
    let error = Running::open(&storage, settings()).err().unwrap();
    assert!(matches!(error, Error::JournalMissing { .. }), "{error}");
    assert_eq!(snapshot(&storage), bad, "nothing is changed");
    let findings: Vec<_> =
        reports(&storage).into_iter().flat_map(|report| report.findings).collect();
    assert_eq!(findings.iter().map(|finding| finding.cost).collect::<Vec<_>>(), [Cost::Rejected]);
}

#[test]
fn the_content_of_a_file_without_a_header_is_kept() {
    let mut files = history(|running| running.close().unwrap());
    let path = "journal/00000000000000000900-00000000000000000007.journal";
    files.insert(path.to_owned(), b"unrelated content".to_vec());
    let storage = restored(&files);
    let findings: Vec<_> =
        reports(&storage).into_iter().flat_map(|report| report.findings).collect();
    let reported: Vec<_> =
        findings.iter().map(|finding| (finding.path.as_str(), finding.cost)).collect();
    assert_eq!(reported, [(path, Cost::Nothing)]);
    let running = Running::open(&storage, settings()).unwrap();
    assert_eq!(running.log.corruptions(), []);
    running.check().unwrap();
    let after = snapshot(&storage);
    assert!(!after.contains_key(path));
    assert_eq!(after[&format!("{path}.torn")], b"unrelated content");
}

#[test]
fn verify_finds_nothing_in_an_intact_directory() {
    for stop in [Running::drop_journal as fn(&mut Running), |running| running.close().unwrap()] {
        let good = history(stop);
        let reports = reports(&restored(&good));
        assert_eq!(reports.iter().flat_map(|report| &report.findings).next(), None);
        let preallocated = good.keys().filter(|path| path.contains("ahead-")).count();
        assert_eq!(reports.len(), good.len() - preallocated);
    }
}

/// In a closed directory, every bit is verified except those of the last seal.
#[test]
fn verify_reports_the_position_of_every_flipped_bit() {
    let good = history(|running| running.close().unwrap());
    let mut flips = 0;
    for (path, bytes) in &good {
        let end = if is_index(path) { bytes.len() } else { proven_end(&good, path) };
        for at in (0..end).step_by(61) {
            let mut bad = good.clone();
            flip(&mut bad, path, at);
            let reports = reports(&restored(&bad));
            let mut findings = reports.iter().flat_map(|report| &report.findings);
            let found = findings.find(|finding| finding.path == *path);
            let found = found.unwrap_or_else(|| panic!("bit at {at} of {path} is not found"));
            assert!(found.position <= at as u64, "{} is reported for {at}", found.position);
            flips += 1;
        }
    }
    assert!(flips > 1000, "{flips} flips");
}
