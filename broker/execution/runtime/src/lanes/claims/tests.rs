//! The holders of a key, from its first claim until the claim expires.

use std::time::Duration;

use logmill_model::TopicId;
use tokio::time::timeout;

use super::*;
use crate::lanes::deployment_store::DeploymentStore;

const WINDOW_MS: u64 = 100;
const NOW: Timestamp = Timestamp(1_000_000);

fn claims(room: usize) -> Arc<Claims> {
    let claims = Claims::with_capacity(DeploymentId(3), WINDOW_MS, room);
    claims.known.lock().durable = Table::new(WINDOW_MS, NOW, Offset(0));
    Arc::new(claims)
}

/// The keys held by the lane on this partition: none yet.
fn lane(claims: &Arc<Claims>, index: u32) -> HeldKeys {
    HeldKeys::none(Arc::clone(claims), PartitionId::new(TopicId(33), index))
}

fn first_lane_at(offset: u64) -> RecordPosition {
    RecordPosition { partition: PartitionId::new(TopicId(33), 0), offset: Offset(offset) }
}

fn try_claim(keys: &mut HeldKeys, key: &'static str, offset: u64, now: Timestamp) -> ClaimLookup {
    let record = RecordPosition { partition: keys.lane, offset: Offset(offset) };
    keys.try_claim(Bytes::from_static(key.as_bytes()), record, now).1
}

#[test]
fn a_key_is_held_for_its_record_until_that_is_settled() {
    let claims = claims(10);
    let mut a = lane(&claims, 0);
    let mut b = lane(&claims, 1);
    assert_eq!(try_claim(&mut a, "k", 7, NOW), ClaimLookup::First);
    assert_eq!(try_claim(&mut a, "k", 7, NOW), ClaimLookup::Own);
    assert_eq!(try_claim(&mut a, "k", 8, NOW), ClaimLookup::Earlier(first_lane_at(7)));
    assert_eq!(try_claim(&mut b, "k", 7, NOW), ClaimLookup::Held);
    assert_eq!(try_claim(&mut b, "other", 7, NOW), ClaimLookup::First);
    drop(a);
    assert_eq!(try_claim(&mut b, "k", 9, NOW), ClaimLookup::First, "a released key is free");
    let records: Vec<Record> = b.records().collect();
    assert_eq!(records[1].key.as_deref(), Some(&b"k"[..]));
    b.mark_durable(Offset(0), NOW);
    let mut a = lane(&claims, 0);
    assert_eq!(try_claim(&mut a, "other", 8, NOW), ClaimLookup::Seen(Offset(0)));
    assert_eq!(try_claim(&mut a, "k", 8, NOW), ClaimLookup::Seen(Offset(1)));
    assert_eq!(try_claim(&mut a, "k", 8, NOW.plus_ms(WINDOW_MS - 1)), ClaimLookup::Seen(Offset(1)));
    assert_eq!(try_claim(&mut a, "k", 8, NOW.plus_ms(WINDOW_MS)), ClaimLookup::First);
}

#[test]
fn keys_of_a_call_move_to_its_run_and_are_released_once() {
    let claims = claims(10);
    let mut run = lane(&claims, 0);
    try_claim(&mut run, "k", 1, NOW);
    let bytes = run.call_bytes();
    assert!(bytes > 0);
    assert_eq!((run.keep(), run.call_bytes()), (bytes, 0));
    try_claim(&mut run, "failed call", 2, NOW);
    run.release_call();
    assert_eq!((run.call_bytes(), run.records().count()), (0, 1));
    let mut other = lane(&claims, 1);
    assert_eq!(try_claim(&mut other, "k", 1, NOW), ClaimLookup::Held);
    assert_eq!(try_claim(&mut other, "failed call", 1, NOW), ClaimLookup::First);
    drop((run, other));
    assert_eq!(claims.known.lock().held.len(), 0);
}

#[test]
fn no_key_can_be_claimed_at_the_limit_until_old_claims_expire() {
    let claims = claims(2);
    let mut a = lane(&claims, 0);
    try_claim(&mut a, "1", 1, NOW);
    a.mark_durable(Offset(0), NOW);
    let mut a = lane(&claims, 0);
    assert_eq!(try_claim(&mut a, "2", 2, NOW), ClaimLookup::First);
    assert_eq!(try_claim(&mut a, "3", 3, NOW), ClaimLookup::Full, "claims in flight count as well");
    assert_eq!(
        try_claim(&mut a, "1", 3, NOW),
        ClaimLookup::Seen(Offset(0)),
        "a duplicate needs no new claim"
    );
    assert_eq!(try_claim(&mut a, "3", 3, NOW.plus_ms(WINDOW_MS - 1)), ClaimLookup::Full);
    assert_eq!(try_claim(&mut a, "3", 3, NOW.plus_ms(WINDOW_MS)), ClaimLookup::First);
}

#[tokio::test]
async fn a_lane_stops_waiting_for_a_key_when_its_holder_commits_or_fails() {
    let claims = claims(10);
    let source = PartitionId::new(TopicId(33), 1);
    let waits = |key: Fingerprint| {
        let claims = Arc::clone(&claims);
        tokio::spawn(async move { claims.wait_until_free(key, source).await })
    };
    for is_committed in [false, true] {
        let mut a = lane(&claims, 0);
        let (key, lookup) = a.try_claim("k".into(), first_lane_at(1), NOW);
        assert_eq!(lookup, ClaimLookup::First);
        let waiting = waits(key);
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert!(!waiting.is_finished());
        // Another key, of another record, changes nothing.
        try_claim(&mut lane(&claims, 0), "other", 2, NOW);
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert!(!waiting.is_finished());
        match is_committed {
            true => a.mark_durable(Offset(0), NOW),
            false => drop(a),
        }
        timeout(Duration::from_secs(60), waiting).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_reader_with_an_outdated_window_does_not_replace_the_claims_of_the_lanes() {
    let store = DeploymentStore::new(DeploymentId(3));
    let before_deploy = store.claims(WINDOW_MS);
    store.set_window(2 * WINDOW_MS);
    let of_lanes = store.claims(2 * WINDOW_MS);
    assert_eq!(of_lanes.window_ms(), 2 * WINDOW_MS);
    assert!(!Arc::ptr_eq(&before_deploy, &of_lanes));
    assert!(Arc::ptr_eq(&store.claims(WINDOW_MS), &of_lanes));
    // A restart with the same window keeps them loaded.
    store.set_window(2 * WINDOW_MS);
    assert!(Arc::ptr_eq(&store.claims(WINDOW_MS), &of_lanes));
}
