//! Tests objects on a disk that loses unsynced data.

use std::sync::Arc;

use super::*;
use crate::Error;
use crate::faulty::FaultyStorage;
use crate::storage::{DiskStorage, SyncSite};

const NAME: &str = "modules/a.wasm";

fn wait<T>(future: LogFuture<'_, T>) -> Result<T, Error> {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

fn open(storage: &FaultyStorage) -> ObjectFiles {
    clear(storage);
    ObjectFiles::new(Arc::new(storage.clone()))
}

fn put(objects: &ObjectFiles, bytes: &[u8]) -> Result<(), Error> {
    wait(objects.put(NAME, Bytes::copy_from_slice(bytes)))
}

fn get(storage: &FaultyStorage) -> Option<Bytes> {
    wait(open(storage).get(NAME)).unwrap()
}

/// Whether an object is intact after each of several power cuts.
fn survives(switched_off: Option<SyncSite>) -> bool {
    (0..20).all(|seed| {
        let storage = FaultyStorage::new();
        switched_off.iter().for_each(|site| storage.switch_off(*site));
        let bytes = vec![9; 10_000];
        put(&open(&storage), &bytes).unwrap();
        storage.power_cut(seed);
        get(&storage).is_some_and(|read| read == bytes)
    })
}

#[test]
fn an_object_survives_a_power_cut() {
    assert!(survives(None));
}

#[test]
fn each_sync_of_an_object_is_needed() {
    for site in [SyncSite::OBJECT, SyncSite::OBJECTS_FOLDER, SyncSite::ROOT_FOLDER] {
        assert!(!survives(Some(site)), "the sync of the {site} is not needed");
    }
}

#[test]
fn an_object_put_again_after_a_failed_sync_is_durable() {
    for sync in 1..=2 {
        let storage = FaultyStorage::new();
        let objects = open(&storage);
        storage.fail_sync(sync);
        put(&objects, b"whole").unwrap_err();
        put(&objects, b"whole").unwrap();
        for seed in 0..20 {
            storage.power_cut(seed);
            assert_eq!(get(&storage).unwrap(), "whole");
        }
    }
}

#[test]
fn an_interrupted_put_leaves_the_object_before_it_and_no_other_file() {
    for operation in 1..=4 {
        let storage = FaultyStorage::new();
        let objects = open(&storage);
        put(&objects, b"whole").unwrap();
        storage.stop_at_operation(operation, 1);
        put(&objects, b"whole").unwrap_err();
        storage.restart();
        assert_eq!(get(&storage).unwrap(), "whole");
        assert_eq!(storage.paths(), [NAME]);
    }
}

#[test]
fn objects_are_listed_and_deleted_by_name() {
    let files = open(&FaultyStorage::new());
    for objects in [&files as &dyn Objects, &MemoryObjects::default()] {
        assert_eq!(wait(objects.list("modules")).unwrap(), [""; 0]);
        for name in ["modules/a", "modules/b", "views/c"] {
            wait(objects.put(name, Bytes::from_static(b"1"))).unwrap();
        }
        wait(objects.delete("modules/a")).unwrap();
        wait(objects.delete("modules/a")).unwrap();
        assert_eq!(wait(objects.list("modules")).unwrap(), ["b"]);
        assert_eq!(wait(objects.get("modules/a")).unwrap(), None);
    }
}

#[test]
fn a_deleted_directory_is_created_again() {
    let data = tempfile::tempdir().unwrap();
    let objects = ObjectFiles::new(Arc::new(DiskStorage::create(data.path()).unwrap()));
    put(&objects, b"first").unwrap();
    std::fs::remove_dir_all(data.path().join("modules")).unwrap();
    put(&objects, b"second").unwrap();
    assert_eq!(wait(objects.get(NAME)).unwrap().unwrap(), "second");
}
