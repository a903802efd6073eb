//! The claims of a deployment within its window. Pure, and designed for millions of them.
//!
//! A claim has 16 bytes: 88 bits of its key's hash, and its time. Claims are in the order of
//! `_claims`, so a claim's offset there follows from its number here, and the oldest ones are
//! removed first. An index finds them by their hash, with 5 bytes per slot: 10 million claims take
//! 223 MB.
//!
//! **A claim is not compared with its key**, which is only on disk. The hash is SHA-256: a new key
//! is mistaken for one of 10 million others with a chance of 1 in 3 × 10¹⁹. An attacker can find
//! two keys with the same 88 bits, with 2⁴⁴ hashes, but harms only the second one, which is their
//! own.

use std::collections::VecDeque;

use hashbrown::HashTable;
use logmill_model::{Offset, Timestamp};
use logmill_state::commit::fingerprints;

use super::ring::{Ring, lower_half};
use crate::limits::CLAIMS_MAX;

/// Number of index shards. Only one grows at a time, which bounds rehash pauses. With
/// [`CLAIMS_MAX`] claims, each shard is almost at its power-of-two capacity; more claims would
/// double its memory.
const SHARDS: usize = 96;
/// Capacity of a shard with 2¹⁷ slots, at a load factor of 7/8.
const SHARD_MAX: usize = (1 << 17) / 8 * 7;
const _: () =
    assert!(CLAIMS_MAX < SHARDS * SHARD_MAX && CLAIMS_MAX > SHARDS * SHARD_MAX / 100 * 95);
/// The bits of a claim that hold its time.
const TIME_BITS: u32 = 40;
const TIME_MAX: u64 = (1 << TIME_BITS) - 1;

/// 88 bits of a key's hash, at their position in a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(u128);

impl Fingerprint {
    pub fn from_key(key: &[u8]) -> Self {
        Self::from_claim(fingerprints::from_key(key))
    }

    fn from_claim(claim: u128) -> Self {
        Self(claim >> TIME_BITS << TIME_BITS)
    }

    fn shard(self) -> usize {
        let high = self.0 >> (u128::BITS - u32::BITS);
        usize::try_from((high * SHARDS as u128) >> u32::BITS).expect("less than SHARDS")
    }

    /// Uses bits that hardly affect the shard. `_decisions` stores this hash, so it must not change.
    pub fn hash(self) -> u64 {
        let low = (self.0 >> TIME_BITS) & u128::from(u64::MAX);
        u64::try_from(low).expect("masked to 64 bits")
    }
}

/// Claims that are adjacent in `_claims`.
#[derive(Debug, Clone, Copy)]
struct ClaimRange {
    number: u64,
    offset: Offset,
}

/// An index of durable claims by key fingerprint.
#[derive(Debug)]
pub struct Table {
    window_ms: u64,
    /// The base that claim times are relative to.
    since: Timestamp,
    claims: Ring,
    /// The lower half of the number of each key's newest claim.
    index: Vec<HashTable<u32>>,
    /// The offsets of the claims in `_claims`: one range, unless some claims were lost.
    ranges: VecDeque<ClaimRange>,
}

impl Table {
    /// Creates a table for claims from this time on, the first of them at this offset.
    pub fn new(window_ms: u64, since: Timestamp, offset: Offset) -> Self {
        Self {
            window_ms,
            since,
            claims: Ring::default(),
            index: std::iter::repeat_with(HashTable::new).take(SHARDS).collect(),
            ranges: VecDeque::from([ClaimRange { number: 0, offset }]),
        }
    }

    /// Number of claims, including superseded ones that are still within the window.
    pub fn len(&self) -> usize {
        self.claims.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The offset of a key's claim, if it is within the window.
    pub fn get(&self, key: Fingerprint, now: Timestamp) -> Option<Offset> {
        let matches_key = |low: &u32| Fingerprint::from_claim(self.claims.at_low(*low)) == key;
        let low = *self.index[key.shard()].find(key.hash(), matches_key)?;
        let is_within = self.is_within(self.claims.at_low(low), now);
        is_within.then(|| self.offset(self.claims.number(low)))
    }

    /// Continues at this offset of `_claims`, even if offsets in between are missing.
    pub(crate) fn continue_at(&mut self, offset: Offset) {
        let number = self.claims.end();
        if self.offset(number) != offset {
            self.ranges.push_back(ClaimRange { number, offset });
        }
    }

    /// Adds a durable claim. Claims of one lane come in order. If lanes commit at the same time, a
    /// claim may come after others with higher offsets.
    pub fn insert(&mut self, offset: Offset, time: Timestamp, key: Fingerprint) {
        let last = self.ranges.back().expect("ranges is never empty");
        let number = last.number + last.offset.distance_to(offset);
        // Never 0, which stands for a missing claim.
        let time = (self.since.ms_until(time) + 1).min(TIME_MAX);
        self.claims.set(number, key.0 | u128::from(time));
        let claims = &self.claims;
        let shard = &mut self.index[key.shard()];
        let key_at = |low: &u32| Fingerprint::from_claim(claims.at_low(*low));
        // Replaces an older claim of the key, if there is one.
        shard
            .entry(key.hash(), |low| key_at(low) == key, |low| key_at(low).hash())
            .insert(lower_half(number));
    }

    /// Removes at most `max` claims that have left the window; returns whether there may be more.
    pub fn expire(&mut self, now: Timestamp, max: usize) -> bool {
        for _ in 0..max {
            match self.claims.oldest() {
                Some(oldest) if !self.is_within(oldest, now) => self.drop_oldest(oldest),
                _ => return false,
            }
        }
        true
    }

    fn drop_oldest(&mut self, claim: u128) {
        let key = Fingerprint::from_claim(claim);
        let low = lower_half(self.claims.begin());
        // The entry is missing if the key was claimed again.
        if let Ok(entry) = self.index[key.shard()].find_entry(key.hash(), |slot| *slot == low) {
            entry.remove();
        }
        if self.claims.drop_oldest() {
            self.shrink();
        }
        if self.ranges.get(1).is_some_and(|next| next.number <= self.claims.begin()) {
            self.ranges.pop_front();
        }
    }

    /// Frees memory that the index no longer needs.
    fn shrink(&mut self) {
        let claims = &self.claims;
        for shard in &mut self.index {
            if shard.capacity() > 4 * shard.len() {
                let hash = |low: &u32| Fingerprint::from_claim(claims.at_low(*low)).hash();
                shard.shrink_to(2 * shard.len(), hash);
            }
        }
    }

    /// Memory usage, in bytes.
    #[cfg(test)]
    pub fn bytes(&self) -> usize {
        let index: usize = self.index.iter().map(HashTable::allocation_size).sum();
        self.claims.bytes() + index
    }

    fn is_within(&self, claim: u128, now: Timestamp) -> bool {
        let time = u64::try_from(claim & u128::from(TIME_MAX)).expect("masked to 40 bits");
        self.since.plus_ms(time - 1).ms_until(now) < self.window_ms
    }

    fn offset(&self, number: u64) -> Offset {
        let after = self.ranges.partition_point(|range| range.number <= number);
        let range = &self.ranges[after.saturating_sub(1)];
        Offset(range.offset.0 + (number - range.number))
    }
}

#[cfg(test)]
mod tests;
