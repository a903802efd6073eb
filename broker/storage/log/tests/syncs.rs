//! Disables each sync site in turn, and expects a run with power cuts to lose data. A new site that
//! is not covered by a scenario, or is unnecessary, fails this test.

use std::time::Duration;

use logmill_log::faulty::FaultyStorage;
use logmill_log::storage::SyncSite;
use logmill_log::{Log as _, Settings};

use crate::cleaning::cuts::cut_all_cleanings;
use crate::harness;
use crate::harness::backups::cut_a_backup;
use crate::harness::power_cuts::cut_everywhere;
use crate::harness::recovery_cuts::cut_all_recoveries;
use crate::harness::{Running, entries_of, is_journal, newest_file, restored, settings, snapshot};

/// Runs on storage prepared by the given function, and reports any loss.
type Scenario = fn(&dyn Fn(&FaultyStorage)) -> Result<(), String>;

/// The quick ones first.
const SCENARIOS: [(&str, Scenario); 6] = [
    ("a flipped bit in the last group", flip_the_last_group),
    ("bytes truncated by recovery", lose_the_torn_bytes),
    ("a backup", cut_a_backup),
    ("cuts of cleanings", |prepare| cut_all_cleanings(prepare).map(drop)),
    ("cuts of recoveries", |prepare| cut_all_recoveries(prepare).map(drop)),
    ("cuts at every sync", |prepare| cut_everywhere(prepare).map(drop)),
];

#[test]
fn with_all_syncs_nothing_is_lost() {
    // The last three have their own tests.
    for (name, scenario) in &SCENARIOS[..2] {
        scenario(&|_| {}).unwrap_or_else(|what| panic!("{name}: {what}"));
    }
}

/// Not files of the log: `broker/storage/log/src/objects/tests.rs` disables them.
const NOT_OF_THE_LOG: [SyncSite; 2] = [SyncSite::OBJECT, SyncSite::OBJECTS_FOLDER];

#[test]
fn each_disabled_sync_causes_a_loss() {
    for site in SyncSite::ALL.iter().filter(|site| !NOT_OF_THE_LOG.contains(site)) {
        let missed = |(name, scenario): &(&str, Scenario)| {
            let lost = scenario(&|storage| storage.switch_off(*site)).err()?;
            Some(format!("{site}: missed by {name}: {lost}"))
        };
        // A scenario that loses nothing runs to its end, so try the likely one first.
        let likely = match *site {
            SyncSite::SEGMENT | SyncSite::SEGMENT_FOLDER => "cuts of cleanings",
            SyncSite::COPIES | SyncSite::COMPLETION => "cuts of recoveries",
            _ => "cuts at every sync",
        };
        let mut scenarios = SCENARIOS;
        scenarios[3..].sort_by_key(|(name, _)| *name != likely);
        match scenarios.iter().find_map(missed) {
            Some(missed) => eprintln!("{missed}"),
            None => panic!("no scenario needs the sync of the {site}"),
        }
    }
}

/// A checkpoint proves the last group, so that a flipped bit in it can't look like a torn write and
/// be truncated.
fn flip_the_last_group(prepare: &dyn Fn(&FaultyStorage)) -> Result<(), String> {
    let idle = Settings { checkpoint_after: Duration::from_millis(1), ..settings() };
    for seed in 0..20 {
        let storage = FaultyStorage::new();
        prepare(&storage);
        let mut running = Running::open(&storage, idle.clone()).unwrap();
        // A single commit, since a checkpoint may follow each.
        running.run(1, 1);
        harness::wait_until(|| running.log.stats().checkpoints > 0);
        running.drop_journal();
        storage.power_cut(seed);
        let mut snapshot = snapshot(&storage);
        if !snapshot.keys().any(|path| is_journal(path)) {
            return Err(format!("seed {seed}: the file is gone"));
        }
        let path = newest_file(&snapshot);
        let entries = entries_of(&snapshot[&path]).0;
        let Some((last, _)) = entries.iter().find(|(_, csn)| csn.0 == 1) else {
            return Err(format!("seed {seed}: the last entry is gone"));
        };
        snapshot.get_mut(&path).unwrap()[last + 100] ^= 4;
        match Running::open(&restored(&snapshot), settings()) {
            Ok(running) if !running.log.corruptions().is_empty() => {}
            Err(other) => return Err(format!("seed {seed}: {other}")),
            Ok(_) => return Err(format!("seed {seed}: an acknowledged entry was truncated")),
        }
    }
    Ok(())
}

/// Recovery keeps the bytes that it truncates.
fn lose_the_torn_bytes(prepare: &dyn Fn(&FaultyStorage)) -> Result<(), String> {
    for seed in 0..20 {
        let storage = FaultyStorage::new();
        let mut running = Running::open(&storage, settings()).unwrap();
        running.run(3, 1);
        running.drop_journal();
        storage.restart();
        let path = newest_file(&snapshot(&storage));
        let bytes = storage.contents(&path).unwrap();
        let (entries, end) = entries_of(&bytes);
        let cut = entries.last().unwrap().0..end - 40;
        storage.set_contents(&path, &bytes[..cut.end]);
        prepare(&storage);
        let mut again = Running::open(&storage, settings()).unwrap();
        again.drop_journal();
        storage.power_cut(seed);
        if storage.contents(&format!("{path}.torn")).unwrap_or_default() != bytes[cut] {
            return Err(format!("seed {seed}: the truncated bytes are lost"));
        }
    }
    Ok(())
}
