//! Recovery reads pages instead of sources, and sources instead of lost pages.

use std::time::Duration;

use itertools::Itertools as _;
use logmill_log::faulty::FaultyStorage;
use logmill_model::{Offset, RecordBatch, World};

use super::*;
use crate::clock::Clock;
use crate::database::Database;
use crate::internal::{CatalogRecord, DeploymentRecord, RecordPosition};
use crate::testing::{Disk as _, MockClock};
use crate::{Append, Commit};

const DEPLOYMENT: DeploymentId = DeploymentId(3);
/// Enough for two pages, which are saved together, and an unsaved rest.
const KEYS: u64 = 20_000;

fn open(storage: &FaultyStorage) -> Arc<Database> {
    let (log, state) = storage.open_log().unwrap();
    Database::start(log, state, Clock::new(Box::new(MockClock::new())), Duration::MAX, None).db
}

fn key(number: u64) -> StoredKey {
    let record =
        RecordPosition { partition: PartitionId::new(TopicId(32), 0), offset: Offset(number) };
    let fingerprint = u128::from(crate::seed::mix(1, number, 1)).into();
    StoredKey { fingerprint, record, time: MockClock::BEGIN }
}

async fn append(db: &Database, partition: PartitionId, records: &[Record]) {
    let appends = vec![Append::new(partition, RecordBatch::from_records(records).unwrap())];
    db.committer.commit(Commit { appends, ..Commit::default() }).await.unwrap();
}

/// Claims [`KEYS`] keys, a millisecond apart per commit.
async fn filled() -> FaultyStorage {
    let storage = FaultyStorage::new();
    let (log, state) = storage.open_log().unwrap();
    let clock = MockClock::new();
    let db =
        Database::start(log, state, Clock::new(Box::new(clock.clone())), Duration::MAX, None).db;
    let record = DeploymentRecord::new(DEPLOYMENT, World::Consumer);
    let record = CatalogRecord::Deployment("d".parse().unwrap(), Some(record));
    append(&db, PartitionId::CATALOG, &[record.encode()]).await;
    for first in (0..KEYS).step_by(1000) {
        let page = KeyPage::encode((first..first + 1000).map(key));
        append(&db, PartitionId::claims_of(DEPLOYMENT).unwrap(), &page).await;
        clock.advance(1);
    }
    assert_eq!(db.log.end_offset(PartitionId::keys_of(DEPLOYMENT).unwrap()), Offset(2));
    db.sequencer.close().await.unwrap();
    storage
}

/// Flips a bit in one of the places where the first key is stored: 0 for its source, 1 for its page.
fn damage(storage: &FaultyStorage, place: usize) {
    let mut paths = storage.paths();
    paths.sort();
    let places = paths.iter().flat_map(|path| {
        let contents = storage.contents(path).unwrap();
        let found = contents.windows(12).positions(|bytes| bytes == key(0).fingerprint.0);
        Vec::from_iter(found.map(|at| (path, at)))
    });
    let (path, at) = places.collect_vec()[place];
    let mut contents = storage.contents(path).unwrap();
    contents[at] ^= 1;
    storage.set_contents(path, &contents);
}

#[tokio::test]
async fn each_key_is_recovered_once_although_its_source_or_its_page_is_lost() {
    for place in [None, Some(0), Some(1)] {
        let storage = filled().await;
        place.inspect(|place| damage(&storage, *place));
        let db = open(&storage);
        let window = db.keys.claims(DEPLOYMENT).unwrap();
        assert_eq!(window.loss(), None);
        assert_eq!(window.state.lock().table.list.len(), KEYS as usize);
        assert!(
            (0..KEYS).map(key).all(|key| window.get(key.fingerprint, db.clock.now()) == Some(key))
        );
        db.sequencer.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_released_key_is_free_until_it_is_claimed_again_and_recovery_keeps_that_order() {
    let storage = filled().await;
    let claims = PartitionId::claims_of(DEPLOYMENT).unwrap();
    let [freed, reclaimed] = [0, 1].map(key);
    // A repair claims a key as of the time of its record, which precedes the release.
    let new_claim = StoredKey { record: key(7).record, ..reclaimed };
    let mut db = open(&storage);
    let entries = [
        StoredKey::release(freed.fingerprint),
        StoredKey::release(reclaimed.fingerprint),
        new_claim,
    ];
    append(&db, claims, &KeyPage::encode(entries.into_iter())).await;

    for _ in 0..2 {
        let window = db.keys.claims(DEPLOYMENT).unwrap();
        assert_eq!(window.get(freed.fingerprint, db.clock.now()), None);
        assert_eq!(window.get(reclaimed.fingerprint, db.clock.now()), Some(new_claim));
        assert_eq!(window.scan().count(), KEYS as usize + entries.len());
        db.sequencer.close().await.unwrap();
        db = open(&storage);
    }
}

#[tokio::test]
async fn a_clock_that_was_ahead_frees_no_later_claim_before_its_duplicates_are_processed() {
    let db = open(&filled().await);
    let window = db.keys.claims(DEPLOYMENT).unwrap();
    window.set_window(10_000);
    let now = db.entry_time();
    window.note_processed(now.plus_ms(3_600_000));
    db.keys.correct_time(now);

    let claim = StoredKey { time: now, ..key(KEYS) };
    append(&db, PartitionId::claims_of(DEPLOYMENT).unwrap(), &KeyPage::encode([claim].into_iter()))
        .await;
    db.keys.expire(now.plus_ms(60_000));
    assert_eq!(window.get(claim.fingerprint, now), Some(claim));
    db.sequencer.close().await.unwrap();
}
