//! A hash index over a [`KeyList`], at 4 bytes per key. Pure.
//!
//! Each bucket is a chain from its newest key to older ones, like the hash chains of zlib (RFC 1951, section 4).
//! A chain ends at the first key that was dropped, so expiry never touches the index. Buckets are split and merged
//! one at a time (Litwin, "Linear hashing", 1980), so the sequencer never pauses for a rehash.

use std::hash::{BuildHasher as _, RandomState};
use std::hint::black_box;

use itertools::Itertools as _;
use logmill_model::Timestamp;
use smallvec::SmallVec;

use super::list::{Address, Entry, KeyList};
use crate::fingerprints::Fingerprint;
use crate::internal::StoredKey;

/// The memory of a key, in bytes.
pub const KEY_BYTES: u64 = (size_of::<Entry>() + size_of::<Address>()) as u64;
/// Buckets per allocation.
const SEGMENT_BUCKETS: usize = 1 << 16;
/// Buckets that one expiry merges: a few milliseconds of work.
const MERGES_MAX: usize = 1 << 14;
/// Buckets whose reads from main memory overlap.
pub(super) const PREFETCH_BUCKETS: usize = 64;

/// The keys of one window, by fingerprint.
#[derive(Debug)]
pub(super) struct KeyTable {
    pub(super) list: KeyList,
    buckets: Buckets,
}

impl KeyTable {
    /// Indexes a list. That is several times faster than inserting its keys.
    pub(super) fn new(mut list: KeyList) -> Self {
        let mut buckets = Buckets::new(list.len().max(1));
        for (address, entry) in list.entries_mut() {
            entry.previous = std::mem::replace(buckets.head_of(entry.fingerprint), address);
        }
        Self { list, buckets }
    }

    /// Its memory, in bytes; 0 without keys.
    pub(super) fn bytes(&self) -> u64 {
        (self.list.bytes() + (self.buckets.len - 1) * size_of::<Address>()) as u64
    }

    /// The newest key with this fingerprint that is within the window, unless it was released.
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

    /// Reads the chains level by level. Unlike the steps of a lookup, these reads do not depend on each other.
    fn prefetch_buckets(&self, buckets: impl Iterator<Item = usize>) {
        // The first segment's keys are probably cached.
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

    pub(super) fn insert(&mut self, keys: impl ExactSizeIterator<Item = StoredKey>) {
        let wanted = self.list.len() + keys.len();
        while self.buckets.len < wanted {
            let group = self.buckets.len..wanted.min(self.buckets.len + PREFETCH_BUCKETS);
            self.prefetch_buckets(group.clone().map(parent));
            group.for_each(|_| self.split());
        }
        for key in keys {
            let head = self.buckets.head_of(key.fingerprint);
            *head = self.list.push(key, *head);
        }
    }

    /// Frees the memory of expired keys, and a limited part of that of the index.
    pub(super) fn expire(&mut self, now: Timestamp) {
        self.list.expire(now);
        if self.list.len() == 0 && self.buckets.len > 1 {
            self.buckets = Buckets::new(1);
        }
        let wanted = self.list.len() + self.list.len() / 4 + 1;
        (0..self.buckets.len.saturating_sub(wanted).min(MERGES_MAX)).for_each(|_| self.merge());
    }

    fn split(&mut self) {
        let parent = parent(self.buckets.len);
        let entries = self.chain(parent).map(|(address, _)| address).collect();
        self.buckets.push();
        self.relink(parent, entries);
    }

    fn merge(&mut self) {
        let last = self.buckets.len - 1;
        let both = self.chain(last).chain(self.chain(parent(last)));
        let entries = both.map(|(address, _)| address).collect();
        self.buckets.pop();
        self.relink(parent(last), entries);
    }

    /// Empties a bucket, and then adds entries to the buckets that they belong in now.
    fn relink(&mut self, bucket: usize, mut entries: SmallVec<[Address; 8]>) {
        *self.buckets.head_mut(bucket) = Address::NONE;
        entries.sort_unstable_by_key(|address| self.list.rank(*address));
        for address in entries {
            let entry = self.list.entry_mut(address);
            entry.previous = std::mem::replace(self.buckets.head_of(entry.fingerprint), address);
        }
    }

    /// The entries of a bucket, newest first. The address of a dropped entry may have been reused, but not for an
    /// older entry of the same bucket.
    fn chain(&self, bucket: usize) -> impl Iterator<Item = (Address, &Entry)> {
        let mut next = self.buckets.head(bucket);
        let mut newer_rank = u32::MAX;
        std::iter::from_fn(move || {
            let address = next;
            let rank = self.list.rank(address);
            let entry = self.list.get(address)?;
            let is_linked = rank < newer_rank && self.buckets.index(entry.fingerprint) == bucket;
            (next, newer_rank) = (entry.previous, rank);
            is_linked.then_some((address, entry))
        })
    }
}

/// The bucket that another, which is not the first, was split from.
fn parent(bucket: usize) -> usize {
    bucket - (1 << bucket.ilog2())
}

/// The newest entry of each bucket. There is at least one bucket.
#[derive(Debug)]
struct Buckets {
    segments: Vec<Vec<Address>>,
    len: usize,
    /// Random and odd, so that a client cannot choose keys of one bucket.
    multiplier: u64,
}

impl Buckets {
    fn new(len: usize) -> Self {
        let sizes = (0..len).step_by(SEGMENT_BUCKETS).map(|at| SEGMENT_BUCKETS.min(len - at));
        let segments = sizes.map(|size| vec![Address::NONE; size]).collect();
        Self { segments, len, multiplier: RandomState::new().hash_one(0) | 1 }
    }

    #[inline]
    fn index(&self, fingerprint: Fingerprint) -> usize {
        let hash = (fingerprint.hash().wrapping_mul(self.multiplier) >> u32::BITS) as usize;
        let mask = self.len.next_power_of_two() - 1;
        hash & mask >> u32::from(hash & mask >= self.len)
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
