//! A hash index over the idempotency keys in a [`KeyList`], at 4 bytes per key. A key is identified
//! by its *fingerprint*, a hash of its text.
//!
//! Each bucket is a *chain* from its newest key to older ones, like the hash chains of zlib (RFC
//! 1951, section 4). A chain ends at the first key that the list has dropped, so expiry never
//! touches the index. The number of buckets follows the number of keys. Buckets are split and
//! merged one at a time (Litwin, "Linear hashing", 1980), so the sequencer never pauses for a
//! rehash.

use std::hash::{BuildHasher as _, RandomState};
use std::hint::black_box;

use itertools::Itertools as _;
use logmill_model::Timestamp;
use smallvec::SmallVec;

use super::list::{Address, Entry, KeyList};
use crate::fingerprints::Fingerprint;
use crate::internal::StoredKey;

/// The memory that one idempotency key takes in the list and the index together, in bytes.
pub const KEY_BYTES: u64 = (size_of::<Entry>() + size_of::<Address>()) as u64;
/// The number of buckets in each separately allocated segment, so that growing never copies the
/// whole index.
const SEGMENT_BUCKETS: usize = 1 << 16;
/// The maximum number of buckets that one call of [`KeyTable::expire`] merges. That is a few
/// milliseconds of work.
const MERGES_MAX: usize = 1 << 14;
/// The number of buckets that are prefetched together, so that their reads from main memory
/// overlap.
pub(super) const PREFETCH_BUCKETS: usize = 64;

/// The idempotency keys of one topic or consumer, with an index by fingerprint.
#[derive(Debug)]
pub(super) struct KeyTable {
    pub(super) list: KeyList,
    buckets: Buckets,
}

impl KeyTable {
    /// Builds the index for a list of keys. That is several times faster than inserting them one by
    /// one.
    pub(super) fn new(mut list: KeyList) -> Self {
        let mut buckets = Buckets::new(list.len().max(1));
        for (address, entry) in list.entries_mut() {
            entry.previous = std::mem::replace(buckets.head_of(entry.fingerprint), address);
        }
        Self { list, buckets }
    }

    /// Returns the memory of the list and the index, in bytes. It is 0 without keys.
    pub(super) fn bytes(&self) -> u64 {
        (self.list.bytes() + (self.buckets.len - 1) * size_of::<Address>()) as u64
    }

    /// Returns the newest key with this fingerprint that has not expired at `now`. Returns `None`
    /// if there is none, or if that one is a release, with which a repair has freed the key.
    pub(super) fn get(&self, fingerprint: Fingerprint, now: Timestamp) -> Option<StoredKey> {
        self.chain(self.buckets.index(fingerprint))
            .filter(|(_, entry)| entry.fingerprint == fingerprint)
            .map(|(address, _)| self.list.key(address))
            .find(|key| self.list.is_within(key.time, now))
            .filter(|key| !key.is_release())
    }

    /// Loads the buckets of keys that will be looked up soon into the CPU's caches.
    pub(super) fn prefetch(&self, keys: impl Iterator<Item = Fingerprint>) {
        self.prefetch_buckets(keys.map(|key| self.buckets.index(key)));
    }

    /// Loads the first entries of these buckets' chains into the CPU's caches, one level of all
    /// chains at a time. Unlike the steps of a lookup, these reads do not depend on each other, so
    /// they overlap.
    fn prefetch_buckets(&self, buckets: impl Iterator<Item = usize>) {
        // A table of a single segment is probably cached already.
        if self.buckets.len <= SEGMENT_BUCKETS {
            return;
        }
        for group in &buckets.chunks(PREFETCH_BUCKETS) {
            let mut level: SmallVec<[_; PREFETCH_BUCKETS]> =
                group.map(|bucket| self.buckets.head(bucket)).collect();
            for _ in 0..3 {
                for address in &mut level {
                    *address =
                        self.list.get(*address).map_or(Address::NONE, |entry| entry.previous);
                }
            }
            black_box(level);
        }
    }

    /// Adds keys, after splitting enough buckets to have one for each key.
    pub(super) fn insert(&mut self, keys: impl ExactSizeIterator<Item = StoredKey>) {
        let wanted = self.list.len() + keys.len();
        while self.buckets.len < wanted {
            let group = self.buckets.len..wanted.min(self.buckets.len + PREFETCH_BUCKETS);
            self.prefetch_buckets(group.clone().map(parent));
            for _ in group {
                self.split();
            }
        }
        for key in keys {
            let head = self.buckets.head_of(key.fingerprint);
            *head = self.list.push(key, *head);
        }
    }

    /// Frees the memory of the keys that have expired by `now`, and shrinks the index by a limited
    /// number of buckets.
    pub(super) fn expire(&mut self, now: Timestamp) {
        self.list.expire(now);
        if self.list.len() == 0 && self.buckets.len > 1 {
            self.buckets = Buckets::new(1);
        }
        let wanted = self.list.len() + self.list.len() / 4 + 1;
        let excess = self.buckets.len.saturating_sub(wanted);
        for _ in 0..excess.min(MERGES_MAX) {
            self.merge();
        }
    }

    /// Adds a bucket, and moves into it the entries that now belong there, from its parent: the
    /// bucket that it is split from.
    fn split(&mut self) {
        let parent = parent(self.buckets.len);
        let entries = self.chain(parent).map(|(address, _)| address).collect();
        self.buckets.push();
        self.relink(parent, entries);
    }

    /// Removes the last bucket, and moves its entries back to the bucket that it was split from.
    fn merge(&mut self) {
        let last = self.buckets.len - 1;
        let both = self.chain(last).chain(self.chain(parent(last)));
        let entries = both.map(|(address, _)| address).collect();
        self.buckets.pop();
        self.relink(parent(last), entries);
    }

    /// Empties `bucket`, and then links each of `entries` into the bucket that it belongs in now,
    /// oldest first.
    fn relink(&mut self, bucket: usize, mut entries: SmallVec<[Address; 8]>) {
        *self.buckets.head_mut(bucket) = Address::NONE;
        entries.sort_unstable_by_key(|address| self.list.rank(*address));
        for address in entries {
            let entry = self.list.entry_mut(address);
            entry.previous = std::mem::replace(self.buckets.head_of(entry.fingerprint), address);
        }
    }

    /// Iterates over the entries of a bucket, newest first. The address of a dropped entry may have
    /// been reused, but not for an older entry of the same bucket, so the chain ends at any entry
    /// that is not one.
    fn chain(&self, bucket: usize) -> impl Iterator<Item = (Address, &Entry)> {
        let mut next = self.buckets.head(bucket);
        let mut newer_rank = u32::MAX;
        std::iter::from_fn(move || {
            let address = next;
            let rank = self.list.rank(address);
            let entry = self.list.get(address)?;
            let is_linked = rank < newer_rank && self.buckets.index(entry.fingerprint) == bucket;
            next = entry.previous;
            newer_rank = rank;
            is_linked.then_some((address, entry))
        })
    }
}

/// Returns the bucket that `bucket` was split from: its number without the highest bit. `bucket`
/// must not be 0.
fn parent(bucket: usize) -> usize {
    bucket - (1 << bucket.ilog2())
}

/// The heads of the chains: the address of the newest entry of each bucket. There is at least one
/// bucket.
#[derive(Debug)]
struct Buckets {
    segments: Vec<Vec<Address>>,
    len: usize,
    /// The factor that maps fingerprints to buckets. It is random and odd, so that a client cannot
    /// choose keys that all fall into one bucket.
    multiplier: u64,
}

impl Buckets {
    fn new(len: usize) -> Self {
        let sizes = (0..len).step_by(SEGMENT_BUCKETS).map(|at| SEGMENT_BUCKETS.min(len - at));
        let segments = sizes.map(|size| vec![Address::NONE; size]).collect();
        Self { segments, len, multiplier: RandomState::new().hash_one(0) | 1 }
    }

    /// Returns the bucket of a fingerprint.
    #[inline]
    fn index(&self, fingerprint: Fingerprint) -> usize {
        let hash = (fingerprint.hash().wrapping_mul(self.multiplier) >> u32::BITS) as usize;
        let mask = self.len.next_power_of_two() - 1;
        // If that bucket has not been split off yet, its parent has one bit less.
        let is_missing = (hash & mask) >= self.len;
        hash & (mask >> u32::from(is_missing))
    }

    #[inline]
    fn head(&self, bucket: usize) -> Address {
        self.segments[bucket / SEGMENT_BUCKETS][bucket % SEGMENT_BUCKETS]
    }

    #[inline]
    fn head_mut(&mut self, bucket: usize) -> &mut Address {
        &mut self.segments[bucket / SEGMENT_BUCKETS][bucket % SEGMENT_BUCKETS]
    }

    #[inline]
    fn head_of(&mut self, fingerprint: Fingerprint) -> &mut Address {
        self.head_mut(self.index(fingerprint))
    }

    fn push(&mut self) {
        if self.len.is_multiple_of(SEGMENT_BUCKETS) {
            self.segments.push(Vec::with_capacity(SEGMENT_BUCKETS));
        }
        self.segments[self.len / SEGMENT_BUCKETS].push(Address::NONE);
        self.len += 1;
    }

    fn pop(&mut self) {
        self.len -= 1;
        self.segments[self.len / SEGMENT_BUCKETS].pop();
        self.segments.pop_if(|segment| segment.is_empty());
    }
}

#[cfg(test)]
mod tests;
