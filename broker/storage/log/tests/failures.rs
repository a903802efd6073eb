//! A sync or a write fails: the journal stops, reports it once, and acknowledges nothing more.

use std::sync::Arc;

use logmill_log::faulty::FaultyStorage;
use logmill_log::storage::{DiskStorage, SyncSite};
use logmill_log::{Error, JournalStore, Settings};
use parking_lot::Mutex;

use crate::harness::reference::check_panic_of_writer;
use crate::harness::{Running, mix, settings};

type Reported = Arc<Mutex<Vec<Error>>>;

fn settings_with(reported: &Reported) -> Settings {
    let reported = Arc::clone(reported);
    Settings { on_fatal: Arc::new(move |error| reported.lock().push(error.clone())), ..settings() }
}

#[test]
fn after_a_failed_sync_nothing_is_acknowledged_and_nothing_visible_is_lost() {
    for nth in 1.. {
        let storage = FaultyStorage::new();
        let reported = Reported::default();
        let mut running = Running::open(&storage, settings_with(&reported)).unwrap();
        storage.fail_sync(nth);
        let acked = running.run(60, 1 + nth % 4);
        let seen = running.seen();
        if acked.len() == 60 {
            break;
        }
        let syncs = storage.syncs();
        assert!(running.run(5, 5).is_empty(), "nothing after a failure is acknowledged");
        assert!(running.close().is_err());
        assert_eq!(storage.syncs(), syncs, "a failed sync is never tried again");
        let reported = reported.lock();
        assert_eq!(reported.len(), 1, "the failure is reported once");
        assert!(matches!(reported[0], Error::Sync { .. }), "{}", reported[0]);

        // The page cache has everything and marks it clean, but it never reached the disk.
        storage.restart();
        let mut again = Running::open(&storage, settings()).unwrap();
        again.check_against(&acked, &seen).unwrap();
        let last = again.recovered.last_csn;
        again.drop_journal();
        storage.power_cut(mix(1, nth));
        let third = Running::open(&storage, settings()).unwrap();
        assert!(third.recovered.last_csn >= last, "sync {nth}: visible entries were lost");
        third.check().unwrap();
    }
}

#[test]
fn a_panic_of_the_writer_is_fatal() {
    check_panic_of_writer(&JournalStore::new(Arc::new(FaultyStorage::new()), settings()));
}

#[test]
fn a_failed_sync_reports_its_site_and_path() {
    let storage = FaultyStorage::new();
    let reported = Reported::default();
    let mut running = Running::open(&storage, settings_with(&reported)).unwrap();
    storage.fail_sync(1);
    assert!(running.run(1, 1).is_empty());
    let Error::Sync { site, path, .. } = running.close().unwrap_err() else { panic!() };
    assert_eq!(site, SyncSite::GROUP);
    assert!(path.starts_with("journal/"));
}

#[test]
fn a_disk_full_at_startup_is_reported_and_loses_nothing() {
    let storage = FaultyStorage::new();
    let mut running = Running::open(&storage, settings()).unwrap();
    let acked = running.run(20, 3);
    running.drop_journal();
    storage.set_capacity(Some(1));
    let Err(error) = Running::open(&storage, settings()) else { panic!("there was room") };
    assert!(error.is_disk_full(), "{error}");
    storage.set_capacity(None);
    let again = Running::open(&storage, settings()).unwrap();
    again.check_against(&acked, &running.seen()).unwrap();
}

#[test]
fn a_removed_directory_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let storage = Arc::new(DiskStorage::open(directory.path()).unwrap());
    std::fs::remove_dir_all(directory.path()).unwrap();
    let Err(error) = Running::open_on(storage, settings()) else { panic!("it was opened") };
    assert!(error.to_string().contains(&*directory.path().to_string_lossy()), "{error}");
}
