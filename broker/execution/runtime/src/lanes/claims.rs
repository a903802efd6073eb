//! Claims idempotency keys for the lanes of a deployment. A key is *held* for a record in flight
//! until that record's commit is durable. The sequencer keeps the [claims that are
//! committed](logmill_state::keys).
//!
//! **No lane waits while it holds keys.** A lane that requests a key held by another lane gets
//! [`ClaimLookup::Held`], releases its own keys, and retries once the claimant is settled, so lanes
//! cannot deadlock.
//!
//! A record that waits for an unsafe [HTTP call](crate::calls) may take hours, so it does not hold
//! its keys. They are *reserved* for it instead, and other records find them taken. The record's
//! stored history of HTTP calls makes that durable.
//!
//! An *invocation* passes one record to the module, and a *run* is a sequence of invocations that
//! share a commit.

use std::collections::HashMap;
use std::sync::Arc;

use hashbrown::HashTable;
use logmill_model::{PartitionId, Record, Timestamp};
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{KeyPage, RecordPosition, StoredKey};
use logmill_state::keys::KeyWindow;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The maximum number of new keys that may be claimed after one check of the memory budget for
/// idempotency keys. The budget is then checked again.
const ADMITTED_MAX: u64 = 1024;
/// The bytes that each held key counts toward the size of a commit, in addition to its length.
pub const HELD_OVERHEAD_BYTES: usize = 64;

/// The idempotency keys that the records of a deployment have claimed: committed, held and reserved
/// ones.
#[derive(Debug)]
pub struct Claims {
    /// The committed claims; `None` if the deployment was deleted. Its lanes then cannot commit.
    window: Option<Arc<KeyWindow>>,
    /// The held and reserved keys. Locked only briefly, and always before the lock of the committed
    /// claims.
    in_flight: Mutex<InFlight>,
    /// Notified when held keys are released.
    settled: watch::Sender<()>,
}

/// The claims of a deployment that are not committed.
#[derive(Debug, Default)]
struct InFlight {
    /// The held keys, each with the record that holds it.
    held: HashTable<(Fingerprint, Claimant)>,
    /// The record that each reserved key belongs to.
    reserved: HashMap<Fingerprint, RecordPosition>,
    /// How many more keys may be held before the memory budget for idempotency keys is checked
    /// again.
    admitted: u64,
}

impl InFlight {
    fn claimant(&self, key: Fingerprint) -> Option<Claimant> {
        let (_, claimant) = self.held.find(key.hash(), |(held, _)| *held == key)?;
        Some(*claimant)
    }
}

/// A record in flight that has claimed a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claimant {
    /// The first partition of the record's lane, which identifies that lane.
    pub(crate) lane: PartitionId,
    pub(crate) record: RecordPosition,
}

/// The two times of a claim: `arrival` decides whether the key is taken, and `now` which keys may be
/// freed to make room for it.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClaimTime {
    /// When the record was appended, or else given to its lane again by a redrive or a reset; at the
    /// latest `now`. A claim that had not expired by then makes the record a duplicate, however long
    /// it has waited.
    pub arrival: Timestamp,
    pub now: Timestamp,
}

impl From<Timestamp> for ClaimTime {
    /// Returns the time of a record that has just arrived.
    fn from(now: Timestamp) -> Self {
        Self { arrival: now, now }
    }
}

/// The result of claiming a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimLookup {
    /// The key was free, and is now held by the requesting record.
    First,
    /// The requesting record already holds the key.
    Own,
    /// The record at this position has the key: a settled one, one that has reserved it, or an
    /// earlier one of the same lane that is in flight.
    Seen(RecordPosition),
    /// A record in flight in another lane holds the key.
    Held,
    /// The key is free, but the deployment has reached its share of the memory budget for keys.
    /// Also the result for every key once the deployment is deleted.
    Full,
}

impl Claims {
    pub fn new(window: Option<Arc<KeyWindow>>) -> Self {
        Self { window, in_flight: Mutex::default(), settled: watch::Sender::new(()) }
    }

    /// Returns why committed claims may be missing, if recovery could not read all of them.
    pub(super) fn loss(&self) -> Option<String> {
        self.window.as_ref()?.loss()
    }

    /// Prefetches the memory in which these keys will be looked up among the committed claims.
    pub(super) fn look_ahead(&self, keys: impl Iterator<Item = impl AsRef<[u8]>>) {
        if let Some(window) = &self.window {
            window.prefetch(keys.map(|key| Fingerprint::from_key(key.as_ref())));
        }
    }

    /// Returns whether a key is held, or committed and within the window at `now`.
    pub(super) fn is_taken(&self, key: Fingerprint, now: Timestamp) -> bool {
        self.in_flight.lock().claimant(key).is_some()
            || self.window.as_ref().is_some_and(|window| window.get(key, now).is_some())
    }

    /// Claims a key for a record, if the key is free.
    fn try_claim(&self, key: Fingerprint, by: Claimant, time: ClaimTime) -> ClaimLookup {
        let Some(window) = &self.window else { return ClaimLookup::Full };
        let mut in_flight = self.in_flight.lock();
        match in_flight.claimant(key) {
            Some(claimant) if claimant == by => return ClaimLookup::Own,
            Some(claimant) if claimant.lane == by.lane => {
                return ClaimLookup::Seen(claimant.record);
            }
            Some(_) => return ClaimLookup::Held,
            None => {}
        }
        if let Some(claim) = window.get(key, time.arrival) {
            return ClaimLookup::Seen(claim.record);
        }

        match in_flight.reserved.get(&key) {
            Some(owner) if *owner != by.record => return ClaimLookup::Seen(*owner),
            // The key is reserved for this record, and already counts towards the memory budget.
            Some(_) => {}
            None => {
                if in_flight.admitted == 0 {
                    let taken = (in_flight.held.len() + in_flight.reserved.len()) as u64;
                    let room = window.room(taken + 1, time.now).saturating_sub(taken);
                    in_flight.admitted = room.min(ADMITTED_MAX);
                }
                if in_flight.admitted == 0 {
                    return ClaimLookup::Full;
                }
                in_flight.admitted -= 1;
            }
        }
        in_flight.held.insert_unique(key.hash(), (key, by), |entry| entry.0.hash());
        ClaimLookup::First
    }

    /// Replaces all reservations with these keys, each paired with the record for which it is
    /// reserved.
    pub(super) fn replace_reserved(&self, reserved: Vec<(Fingerprint, RecordPosition)>) {
        self.in_flight.lock().reserved = reserved.into_iter().collect();
    }

    /// Reserves the keys in `reserved` for a record, and ends the reservation of those in
    /// `released`.
    pub(super) fn update_reserved(
        &self,
        record: RecordPosition,
        reserved: &[Fingerprint],
        released: &[Fingerprint],
    ) {
        let mut in_flight = self.in_flight.lock();
        in_flight.reserved.extend(reserved.iter().map(|key| (*key, record)));
        for key in released {
            in_flight.reserved.remove(key);
        }
    }

    /// Waits until a key is not held by any lane other than `lane`.
    pub(super) async fn wait_until_free(&self, key: Fingerprint, lane: PartitionId) {
        let is_free = |_: &()| {
            self.in_flight.lock().claimant(key).is_none_or(|claimant| claimant.lane == lane)
        };
        let mut settled = self.settled.subscribe();
        // Cannot fail: `self` owns the sender.
        let _ = settled.wait_for(is_free).await;
    }

    /// Stops holding these keys, and wakes the lanes that wait for one.
    fn release(&self, keys: &[StoredKey]) {
        // In parts, so that the lane's next run can claim in between.
        for part in keys.chunks(32) {
            let held = &mut self.in_flight.lock().held;
            for key in part.iter().map(|key| key.fingerprint) {
                if let Ok(entry) = held.find_entry(key.hash(), |entry| entry.0 == key) {
                    entry.remove();
                }
            }
        }
        self.settled.send_replace(());
    }
}

/// The keys that are held for the records of one run, followed by those of the current invocation.
/// They stop being held when this value is dropped. If their commit was sequenced, they remain
/// taken as committed claims.
#[derive(Debug)]
pub struct HeldKeys {
    claims: Arc<Claims>,
    lane: PartitionId,
    keys: Vec<StoredKey>,
    /// Keys that the run holds only until they are reserved. Its commit does not store them as
    /// claims.
    to_reserve: Vec<StoredKey>,
    /// How many of the held keys, from the front of `keys`, will be in the run's commit. The rest
    /// belong to the current invocation.
    kept: usize,
    /// The size of the current invocation's keys, in bytes.
    invocation_bytes: usize,
}

impl HeldKeys {
    /// Creates an empty set of keys for the lane whose first partition is `lane`.
    pub fn none(claims: Arc<Claims>, lane: PartitionId) -> Self {
        Self {
            claims,
            lane,
            keys: Vec::new(),
            to_reserve: Vec::new(),
            kept: 0,
            invocation_bytes: 0,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.to_reserve.is_empty()
    }

    /// Returns the size of the current invocation's keys, in bytes.
    pub fn invocation_bytes(&self) -> usize {
        self.invocation_bytes
    }

    /// Claims a key for a record, and holds it if it was free. Returns the key's fingerprint and
    /// the result.
    pub fn try_claim(
        &mut self,
        key: &[u8],
        record: RecordPosition,
        time: ClaimTime,
    ) -> (Fingerprint, ClaimLookup) {
        let fingerprint = Fingerprint::from_key(key);
        let lookup = self.try_claim_fingerprint(fingerprint, record, time);
        if lookup == ClaimLookup::First {
            self.invocation_bytes += key.len();
        }
        (fingerprint, lookup)
    }

    /// Claims the key with this fingerprint for a record.
    #[inline]
    pub(super) fn try_claim_fingerprint(
        &mut self,
        fingerprint: Fingerprint,
        record: RecordPosition,
        time: ClaimTime,
    ) -> ClaimLookup {
        let lookup = self.claims.try_claim(fingerprint, Claimant { lane: self.lane, record }, time);
        if lookup == ClaimLookup::First {
            self.invocation_bytes += HELD_OVERHEAD_BYTES;
            self.keys.push(StoredKey { fingerprint, record, time: StoredKey::TIME_OF_ENTRY });
        }
        lookup
    }

    /// Takes the current invocation's keys out of the commit, but keeps holding them until they are
    /// reserved. Returns their fingerprints.
    pub(super) fn reserve_invocation_keys(&mut self) -> Vec<Fingerprint> {
        let keys = self.keys.split_off(self.kept);
        self.to_reserve.extend(&keys);
        self.invocation_bytes = 0;
        keys.iter().map(|key| key.fingerprint).collect()
    }

    /// Adds the current invocation's keys to the run's commit. Returns their size in bytes.
    pub fn keep(&mut self) -> usize {
        self.kept = self.keys.len();
        std::mem::take(&mut self.invocation_bytes)
    }

    /// Releases the current invocation's keys.
    pub fn release_invocation_keys(&mut self) {
        if self.keys.len() > self.kept {
            self.claims.release(&self.keys[self.kept..]);
            self.keys.truncate(self.kept);
        }
        self.invocation_bytes = 0;
    }

    /// Encodes the records of `_claims` that make the keys durable.
    pub fn records(&self) -> Vec<Record> {
        KeyPage::encode(self.keys.iter().copied())
    }
}

impl Drop for HeldKeys {
    fn drop(&mut self) {
        for keys in [&self.keys, &self.to_reserve] {
            if !keys.is_empty() {
                self.claims.release(keys);
            }
        }
    }
}

#[cfg(test)]
mod tests;
