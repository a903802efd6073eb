//! The holders of a key, from its first claim until the claim expires.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use std::time::Duration;

use logmill_log::MemoryStore;
use logmill_model::{DeploymentId, Offset, RecordBatch, TopicId, World};
use logmill_state::budget::Budgets;
use logmill_state::clock::Clock;
use logmill_state::database::Database;
use logmill_state::internal::{CatalogRecord, DeploymentRecord};
use logmill_state::keys::KEY_BYTES;
use logmill_state::testing::{Disk as _, MockClock};
use logmill_state::{Append, Commit};
use tokio::time::timeout;

use super::*;

const DEPLOYMENT: DeploymentId = DeploymentId(3);
const WINDOW_MS: u64 = 100;
const NOW: Timestamp = MockClock::BEGIN;

struct Bench {
    db: Arc<Database>,
    claims: Arc<Claims>,
}

impl Bench {
    /// With a budget in which the deployment has room for this many keys.
    async fn open(room: u64) -> Self {
        let budgets = Budgets::new(|_| room * KEY_BYTES * 5 / 4);
        let (log, state) = MemoryStore::default().open_log_with(budgets).unwrap();
        let clock = Clock::new(Box::new(MockClock::new()));
        let db = Database::start(log, state, clock, Duration::MAX, None).db;
        let record = DeploymentRecord::new(DEPLOYMENT, World::Consumer);
        let record = CatalogRecord::Deployment("d".parse().unwrap(), Some(record));
        append(&db, PartitionId::CATALOG, &[record.encode()]).await;
        let window = db.keys.claims(DEPLOYMENT).unwrap();
        window.set_window(WINDOW_MS);
        Self { db, claims: Arc::new(Claims::new(Some(window))) }
    }

    /// The keys held by the lane on this partition: none yet.
    fn lane(&self, index: u32) -> HeldKeys {
        HeldKeys::none(Arc::clone(&self.claims), at(index, 0).partition)
    }

    async fn commit(&self, keys: HeldKeys) {
        append(&self.db, PartitionId::claims_of(DEPLOYMENT).unwrap(), &keys.records()).await;
    }
}

async fn append(db: &Database, partition: PartitionId, records: &[Record]) {
    let appends = vec![Append::new(partition, RecordBatch::from_records(records).unwrap())];
    db.committer.commit(Commit { appends, ..Commit::default() }).await.unwrap();
}

fn at(index: u32, offset: u64) -> RecordPosition {
    RecordPosition { partition: PartitionId::new(TopicId(33), index), offset: Offset(offset) }
}

fn try_claim(keys: &mut HeldKeys, key: &str, offset: u64, now: Timestamp) -> ClaimLookup {
    keys.try_claim(key.as_bytes(), at(keys.lane.index, offset), now.into()).1
}

#[tokio::test]
async fn a_key_is_held_for_its_record_until_that_is_settled() {
    let bench = Bench::open(100).await;
    let mut a = bench.lane(0);
    let mut b = bench.lane(1);
    assert_eq!(try_claim(&mut a, "k", 7, NOW), ClaimLookup::First);
    assert_eq!(try_claim(&mut a, "k", 7, NOW), ClaimLookup::Own);
    assert_eq!(try_claim(&mut a, "k", 8, NOW), ClaimLookup::Seen(at(0, 7)));
    assert_eq!(try_claim(&mut b, "k", 7, NOW), ClaimLookup::Held);
    assert_eq!(try_claim(&mut b, "other", 7, NOW), ClaimLookup::First);
    drop(a);
    assert_eq!(try_claim(&mut b, "k", 9, NOW), ClaimLookup::First, "a released key is free");
    bench.commit(b).await;
    let mut a = bench.lane(0);
    assert_eq!(try_claim(&mut a, "other", 8, NOW), ClaimLookup::Seen(at(1, 7)));
    assert_eq!(try_claim(&mut a, "k", 8, NOW.plus_ms(WINDOW_MS - 1)), ClaimLookup::Seen(at(1, 9)));
    assert_eq!(try_claim(&mut a, "k", 8, NOW.plus_ms(WINDOW_MS)), ClaimLookup::First);
}

#[tokio::test]
async fn keys_of_a_call_move_to_its_run_and_are_released_once() {
    let bench = Bench::open(100).await;
    let mut run = bench.lane(0);
    try_claim(&mut run, "k", 1, NOW);
    let bytes = run.invocation_bytes();
    assert!(bytes > 0);
    assert_eq!((run.keep(), run.invocation_bytes()), (bytes, 0));
    try_claim(&mut run, "failed call", 2, NOW);
    run.release_invocation_keys();
    assert_eq!((run.invocation_bytes(), run.keys.len()), (0, 1));
    let mut other = bench.lane(1);
    assert_eq!(try_claim(&mut other, "k", 1, NOW), ClaimLookup::Held);
    assert_eq!(try_claim(&mut other, "failed call", 1, NOW), ClaimLookup::First);
    drop((run, other));
    assert_eq!(bench.claims.in_flight.lock().held.len(), 0);
}

#[tokio::test]
async fn no_key_can_be_claimed_at_the_limit_until_old_claims_expire() {
    let bench = Bench::open(2).await;
    let mut a = bench.lane(0);
    try_claim(&mut a, "1", 1, NOW);
    assert_eq!(try_claim(&mut a, "2", 2, NOW), ClaimLookup::First);
    assert_eq!(try_claim(&mut a, "3", 3, NOW), ClaimLookup::Full, "claims in flight count as well");
    bench.commit(a).await;
    let mut a = bench.lane(0);
    let duplicate = try_claim(&mut a, "1", 3, NOW);
    assert_eq!(duplicate, ClaimLookup::Seen(at(0, 1)), "a duplicate needs no new claim");
    assert_eq!(try_claim(&mut a, "3", 3, NOW.plus_ms(WINDOW_MS - 1)), ClaimLookup::Full);
    assert_eq!(try_claim(&mut a, "3", 3, NOW.plus_ms(WINDOW_MS)), ClaimLookup::First);
}

#[tokio::test]
async fn a_lane_stops_waiting_for_a_key_when_its_holder_commits_or_fails() {
    let bench = Bench::open(100).await;
    let waits = |key: Fingerprint| {
        let claims = Arc::clone(&bench.claims);
        tokio::spawn(async move { claims.wait_until_free(key, at(1, 0).partition).await })
    };
    for is_committed in [false, true] {
        let mut a = bench.lane(0);
        let (key, lookup) = a.try_claim(b"k", at(0, 1), NOW.into());
        assert_eq!(lookup, ClaimLookup::First);
        let waiting = waits(key);
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert!(!waiting.is_finished());
        // Another key, of another record, changes nothing.
        try_claim(&mut bench.lane(0), "other", 2, NOW);
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert!(!waiting.is_finished());
        match is_committed {
            true => bench.commit(a).await,
            false => drop(a),
        }
        timeout(Duration::from_secs(60), waiting).await.unwrap().unwrap();
    }
}
