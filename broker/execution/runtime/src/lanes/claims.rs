//! The idempotency keys that a deployment has claimed, over all its lanes: durable claims within
//! its window, and keys held by records in flight.
//!
//! **No lane waits while it holds keys.** A lane that requests a key held by another lane gets
//! [`ClaimLookup::Held`], releases its own keys, and retries once the claimant is settled, so lanes
//! cannot deadlock.
//!
//! **Claims are committed only through the current table.** Lanes are stopped while it is
//! replaced.

mod read;
mod ring;
mod table;

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashTable;
use logmill_model::{DeploymentId, Offset, PartitionId, Record, Timestamp};
use logmill_state::database::Database;
use logmill_state::internal::{ClaimRecord, RecordPosition};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};

use crate::Error;
#[cfg(doc)]
use crate::StateError;
use crate::limits::{CLAIMS_MAX, EXPIRE_MAX};

pub use read::{Claimants, ReadClaims, claim_at};
pub use table::{Fingerprint, Table};

/// The claims of a deployment.
#[derive(Debug)]
pub struct Claims {
    deployment: DeploymentId,
    window_ms: u64,
    /// The maximum number of claims.
    capacity: usize,
    is_read: OnceCell<()>,
    /// Locked only for a lookup, for a durable claim, or to expire a limited number of claims.
    known: Mutex<ClaimIndex>,
    /// Notified when claims of records in flight are settled.
    settled: watch::Sender<()>,
}

#[derive(Debug)]
struct ClaimIndex {
    durable: Table,
    held: HashTable<(Fingerprint, Claimant)>,
}

impl ClaimIndex {
    fn claimant(&self, key: Fingerprint) -> Option<Claimant> {
        self.held.find(key.hash(), |entry| entry.0 == key).map(|entry| entry.1)
    }

    fn hold(&mut self, key: Fingerprint, by: Claimant) {
        self.held.insert_unique(key.hash(), (key, by), |entry| entry.0.hash());
    }

    fn release(&mut self, key: Fingerprint) {
        if let Ok(held) = self.held.find_entry(key.hash(), |entry| entry.0 == key) {
            held.remove();
        }
    }

    fn len(&self) -> usize {
        self.durable.len() + self.held.len()
    }
}

/// A record in flight that has claimed a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claimant {
    /// The first input of its lane.
    pub(crate) lane: PartitionId,
    pub(crate) record: RecordPosition,
}

/// The result of claiming a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimLookup {
    /// The key was free, and is now held by the requesting record.
    First,
    /// The requesting record already holds it.
    Own,
    /// An earlier record of the lane holds it, in the same run or in a commit in flight.
    Earlier(RecordPosition),
    /// A settled record has claimed it, with the claim at this offset of `_claims`.
    Seen(Offset),
    /// A record in flight of another lane holds it.
    Held,
    /// The key is free, but the maximum number of claims is reached.
    Full,
}

impl Claims {
    /// Creates an empty set of claims, to be filled by [`recover`](Self::recover).
    pub fn new(deployment: DeploymentId, window_ms: u64) -> Self {
        Self::with_capacity(deployment, window_ms, CLAIMS_MAX)
    }

    /// Like [`new`](Self::new), but holds at most `capacity` claims.
    pub fn with_capacity(deployment: DeploymentId, window_ms: u64, capacity: usize) -> Self {
        let durable = Table::new(window_ms, Timestamp::ZERO, Offset::ZERO);
        let known = Mutex::new(ClaimIndex { durable, held: HashTable::new() });
        let is_read = OnceCell::new();
        let settled = watch::Sender::new(());
        Self { deployment, window_ms, capacity, is_read, known, settled }
    }

    pub fn window_ms(&self) -> u64 {
        self.window_ms
    }

    /// Loads the durable claims within the window, once, before the deployment's lanes start.
    ///
    /// # Errors
    /// [`StateError::Quarantined`] if some claims may be lost; [`StateError::Log`].
    pub async fn recover(&self, db: &Database) -> Result<(), Error> {
        let Some(partition) = PartitionId::claims_of(self.deployment) else { return Ok(()) };
        let read = || async {
            let log = &*db.log;
            let now = db.entry_time();
            let durable = read::durable(log, partition, self.window_ms, now).await?;
            self.known.lock().durable = durable;
            Ok(())
        };
        self.is_read.get_or_try_init(read).await.copied()
    }

    /// Prefetches keys that will be claimed soon. With millions of claims, each lookup waits for
    /// main memory. Here the lookups of a run overlap, and the claims that follow hit the CPU's
    /// caches.
    pub(super) fn look_ahead(&self, keys: impl Iterator<Item = impl AsRef<[u8]>>, now: Timestamp) {
        let keys: Vec<Fingerprint> = keys.map(|key| Fingerprint::from_key(key.as_ref())).collect();
        for chunk in keys.chunks(LOOK_AHEAD_MAX) {
            let known = self.known.lock();
            for key in chunk {
                black_box(known.durable.get(*key, now));
            }
        }
    }

    /// Claims a key for a record, if the key is free.
    pub fn try_claim(&self, key: Fingerprint, by: Claimant, now: Timestamp) -> ClaimLookup {
        let mut known = self.known.lock();
        match known.claimant(key) {
            Some(claimant) if claimant == by => return ClaimLookup::Own,
            Some(claimant) if claimant.lane == by.lane => {
                return ClaimLookup::Earlier(claimant.record);
            }
            Some(_) => return ClaimLookup::Held,
            None => {}
        }
        if let Some(position) = known.durable.get(key, now) {
            return ClaimLookup::Seen(position);
        }
        if known.len() >= self.capacity {
            known.durable.expire(now, EXPIRE_MAX);
            if known.len() >= self.capacity {
                return ClaimLookup::Full;
            }
        }
        known.hold(key, by);
        ClaimLookup::First
    }

    /// The offset in `_claims` of a key's durable claim, if it is within the window.
    pub fn claimed(&self, key: Fingerprint, now: Timestamp) -> Option<Offset> {
        self.known.lock().durable.get(key, now)
    }

    /// Adds a claim that a repair has written at this offset of `_claims`.
    pub(super) fn insert(&self, offset: Offset, time: Timestamp, key: &[u8]) {
        self.known.lock().durable.insert(offset, time, Fingerprint::from_key(key));
    }

    /// Waits until no other lane holds a key that was [held](ClaimLookup::Held).
    pub(super) async fn wait_until_free(&self, key: Fingerprint, lane: PartitionId) {
        let is_free =
            |_: &()| self.known.lock().claimant(key).is_none_or(|claimant| claimant.lane == lane);
        let mut settled = self.settled.subscribe();
        // Cannot fail: `self` owns the sender.
        let _ = settled.wait_for(is_free).await;
    }

    /// Removes a bounded number of expired claims, and returns whether there may be more.
    pub fn expire(&self, now: Timestamp) -> bool {
        self.known.lock().durable.expire(now, EXPIRE_MAX)
    }

    /// Whether it has no durable claim.
    pub(super) fn is_empty(&self) -> bool {
        self.known.lock().durable.is_empty()
    }

    fn release(&self, keys: &[Held]) {
        let mut known = self.known.lock();
        keys.iter().for_each(|held| known.release(held.fingerprint));
        drop(known);
        self.settled.send_replace(());
    }
}

/// Keys looked up per lock acquisition, so that other lanes are not starved.
const LOOK_AHEAD_MAX: usize = 32;
/// Overhead of a held key, in bytes.
pub const HELD_OVERHEAD_BYTES: usize = 64;

/// A key held for a record in flight.
#[derive(Debug)]
struct Held {
    key: Bytes,
    fingerprint: Fingerprint,
    record: RecordPosition,
}

/// Keys held for records of one lane: those of a run, and after them those of the current call.
/// They are released when this is dropped, unless the lane's task panics.
#[derive(Debug)]
pub struct HeldKeys {
    claims: Arc<Claims>,
    lane: PartitionId,
    keys: Vec<Held>,
    /// Number of keys that belong to the run.
    kept: usize,
    /// Size of the current call's keys, in bytes.
    call_bytes: usize,
}

impl HeldKeys {
    pub fn none(claims: Arc<Claims>, lane: PartitionId) -> Self {
        Self { claims, lane, keys: Vec::new(), kept: 0, call_bytes: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Size of the current call's keys, in bytes.
    pub fn call_bytes(&self) -> usize {
        self.call_bytes
    }

    /// Claims a key for a record.
    pub fn try_claim(
        &mut self,
        key: Bytes,
        record: RecordPosition,
        now: Timestamp,
    ) -> (Fingerprint, ClaimLookup) {
        let fingerprint = Fingerprint::from_key(&key);
        let by = Claimant { lane: self.lane, record };
        let lookup = self.claims.try_claim(fingerprint, by, now);
        if lookup == ClaimLookup::First {
            self.call_bytes += HELD_OVERHEAD_BYTES + key.len();
            self.keys.push(Held { key, fingerprint, record });
        }
        (fingerprint, lookup)
    }

    /// Moves the call's keys to the run; returns their size, in bytes.
    pub fn keep(&mut self) -> usize {
        self.kept = self.keys.len();
        std::mem::take(&mut self.call_bytes)
    }

    /// Releases the call's keys.
    pub fn release_call(&mut self) {
        if self.keys.len() > self.kept {
            self.claims.release(&self.keys[self.kept..]);
            self.keys.truncate(self.kept);
        }
        self.call_bytes = 0;
    }

    /// The records of `_claims` that make the keys durable.
    pub fn records(&self) -> impl Iterator<Item = Record> + '_ {
        self.keys.iter().map(|Held { key, record, .. }| {
            ClaimRecord { source: record.partition, offset: record.offset, time: None }
                .encode(key.clone())
        })
    }

    /// Marks the keys as durable since `time`. Their records begin at offset `base` of `_claims`.
    pub fn mark_durable(mut self, base: Offset, time: Timestamp) {
        let keys = std::mem::take(&mut self.keys);
        for (offset, held) in (base.0..).map(Offset).zip(&keys) {
            // Lock per key, so that the lane's next run can claim in between.
            let mut known = self.claims.known.lock();
            known.durable.insert(offset, time, held.fingerprint);
            known.release(held.fingerprint);
        }
        self.claims.known.lock().durable.expire(time, EXPIRE_MAX);
        self.claims.settled.send_replace(());
    }
}

impl Drop for HeldKeys {
    fn drop(&mut self) {
        // A lane's task that panics may have a commit in flight, so no other lane may claim its keys. They are
        // held until the claims are reloaded. A run that panics on a worker thread has proposed nothing.
        let may_be_committed = std::thread::panicking() && tokio::task::try_id().is_some();
        if !self.keys.is_empty() && !may_be_committed {
            self.claims.release(&self.keys);
        }
    }
}

#[cfg(test)]
mod tests;
