//! Sorted sets of changes to a lane's module state, packed into buffers, and the merging of such
//! sets.
//!
//! The *index* is a part of the state that lists its entries by due time. It is derived from them,
//! and so its changes are never *logged* to `_state`.

use std::cmp::Ordering;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

use bytes::Bytes;
use itertools::Itertools;

use super::{KeyRange, cost};
use crate::internal::{DueTime, StateKey};

/// The size of the *head* of a packed change: a little-endian u32 with the length of its key,
/// shifted left by [`FLAG_BITS`], and the flags [`HAS_VALUE`] and [`EXISTED`].
const HEAD_BYTES: usize = 4;
const HAS_VALUE: u32 = 1;
const EXISTED: u32 = 2;
const FLAG_BITS: u32 = 2;
const CACHE_LINE_BYTES: usize = 64;
const PREFETCH_LINES_MAX: usize = 32;

/// The change of one key of a lane's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateChange<'a> {
    /// The key, as an encoded [`StateKey`].
    pub key: &'a [u8],
    /// The new value; `None` if the key is deleted.
    pub value: Option<&'a [u8]>,
    /// Whether the key had a value before the set of changes that this one belongs to.
    pub existed: bool,
}

/// Changes of distinct keys in ascending order of the keys, packed into one buffer of less than 4
/// GiB.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct StateChanges {
    /// The packed changes. Each consists of a u32 with the length of its key and its flags, the
    /// key, and the value.
    bytes: Vec<u8>,
    /// The position in `bytes` at which each change begins.
    starts: Vec<u32>,
}

impl StateChange<'_> {
    /// Returns the [`cost`] of the key and its new value: the bytes that they count toward the
    /// module's state quota.
    #[inline]
    pub fn cost(&self) -> u64 {
        cost(self.key, self.value.unwrap_or_default())
    }

    /// Returns the length of the key plus that of its new value, in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.map_or(0, <[u8]>::len)
    }

    /// Copies the key and its new value.
    pub fn to_pair(self) -> (Bytes, Option<Bytes>) {
        (Bytes::copy_from_slice(self.key), self.value.map(Bytes::copy_from_slice))
    }

    #[inline]
    fn head(&self) -> [u8; HEAD_BYTES] {
        let flags = u32::from(self.value.is_some()) * HAS_VALUE + u32::from(self.existed) * EXISTED;
        (narrow(self.key.len() << FLAG_BITS) | flags).to_le_bytes()
    }
}

impl StateChanges {
    /// Collects changes that are sorted by key, and adds the changes of the index by due time that
    /// follow from them. Each change comes with the due time that its key had before, if any.
    pub fn with_index<'a>(
        changes: impl Iterator<Item = (StateChange<'a>, Option<DueTime>)>,
    ) -> Self {
        let mut own = Self::default();
        // The changes of the index: the due time, the position of the entry's change, and whether the
        // index key is removed rather than added.
        let mut moves = Vec::new();
        for (change, before) in changes {
            let after = StateKey::due_time(change.key, change.value);
            if before != after {
                moves.extend(before.map(|due| (due, own.len(), true)));
                moves.extend(after.map(|due| (due, own.len(), false)));
            }
            own.push(change);
        }
        if moves.is_empty() {
            return own;
        }

        moves.sort_unstable();
        let mut index = Self::default();
        let mut key = Vec::new();
        for (due, position, existed) in moves {
            key.clear();
            StateKey::put_index(&mut key, due, own.at(position).key);
            index.push(StateChange { key: &key, value: (!existed).then_some(&[]), existed });
        }

        let later = own.split_off(own.search(index.at(0).key).unwrap_or_else(|next| next));
        own.bytes.reserve_exact(index.bytes.len() + later.bytes.len());
        for change in merge_layers(later.iter(), index.iter()) {
            own.push(change);
        }
        own
    }

    /// Returns the number of changes.
    #[inline]
    pub fn len(&self) -> usize {
        self.starts.len()
    }

    /// Whether there are no changes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.starts.is_empty()
    }

    /// Iterates over all changes, in the order of their keys.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = StateChange<'_>> {
        (0..self.len()).map(|position| self.at(position))
    }

    /// Iterates over the changes that are logged to `_state`, which are all but those of the index,
    /// in the order of their keys.
    pub fn logged(&self) -> impl Iterator<Item = StateChange<'_>> {
        self.iter().filter(|change| !StateKey::is_derived(change.key))
    }

    /// Iterates over the changes whose keys are in a range, in order.
    pub fn range<'a>(
        &'a self,
        (start, end): KeyRange<'a>,
    ) -> impl Iterator<Item = StateChange<'a>> {
        let first = match start {
            Included(key) => self.search(key).unwrap_or_else(|next| next),
            Excluded(key) => self.search(key).map_or_else(|next| next, |found| found + 1),
            Unbounded => 0,
        };
        (first..self.len()).map(|position| self.at(position)).take_while(move |change| match end {
            Included(key) => compare_keys(change.key, key).is_le(),
            Excluded(key) => compare_keys(change.key, key).is_lt(),
            Unbounded => true,
        })
    }

    /// Appends a change. Its key must sort after all keys so far.
    #[inline]
    pub fn push(&mut self, change: StateChange<'_>) {
        debug_assert!(self.iter().next_back().is_none_or(|last| last.key < change.key));
        self.starts.push(narrow(self.bytes.len()));
        self.bytes.reserve(HEAD_BYTES + change.bytes());
        self.bytes.extend_from_slice(&change.head());
        self.bytes.extend_from_slice(change.key);
        self.bytes.extend_from_slice(change.value.unwrap_or_default());
    }

    /// Returns the change with this index.
    #[inline]
    pub(super) fn at(&self, position: usize) -> StateChange<'_> {
        decode(&self.bytes[self.start(position)..self.start(position + 1)])
    }

    /// Returns where the change with this index begins in the buffer, or the buffer's end if there
    /// is no such change.
    #[inline]
    fn start(&self, position: usize) -> usize {
        self.starts.get(position).map_or(self.bytes.len(), |start| *start as usize)
    }

    /// Loads the beginning of the buffer into the CPU's cache. These loads overlap, whereas each
    /// step of a binary search would wait for memory.
    pub(super) fn prefetch(&self) {
        let bytes = self
            .bytes
            .iter()
            .step_by(CACHE_LINE_BYTES)
            .take(PREFETCH_LINES_MAX)
            .fold(0, |all, byte| all | byte);
        std::hint::black_box((bytes, self.starts.first().copied(), self.starts.last().copied()));
    }

    /// Searches for a key. Returns the index of its change, or else `Err` with the index at which
    /// it would be inserted.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        self.starts
            .binary_search_by(|start| compare_keys(decode(&self.bytes[*start as usize..]).key, key))
    }

    /// Adds a later change of any key, which replaces an earlier one of that key. A key that was
    /// both created and deleted within this set leaves no trace.
    pub(super) fn put(&mut self, mut change: StateChange<'_>) {
        let replaced = match self.search(change.key) {
            Ok(found) => {
                change.existed = self.at(found).existed;
                found..found + 1
            }
            Err(next) => next..next,
        };

        let is_kept = change.value.is_some() || change.existed;
        let start = self.start(replaced.start);
        let length = if is_kept { HEAD_BYTES + change.bytes() } else { 0 };
        self.resize(replaced.clone(), length);
        match (replaced.is_empty(), is_kept) {
            (true, true) => self.starts.insert(replaced.start, narrow(start)),
            (false, false) => drop(self.starts.remove(replaced.start)),
            _ => {}
        }

        if let Some((head, rest)) = self.bytes[start..start + length].split_first_chunk_mut() {
            *head = change.head();
            let (key, value) = rest.split_at_mut(change.key.len());
            key.copy_from_slice(change.key);
            value.copy_from_slice(change.value.unwrap_or_default());
        }
        if self.bytes.len() < self.bytes.capacity() / 2 {
            self.shrink();
        }
    }

    /// Makes the changes at the indices `positions` take `length` bytes of the buffer, by moving
    /// all later changes.
    fn resize(&mut self, positions: Range<usize>, length: usize) {
        let from = self.start(positions.end);
        let to = self.start(positions.start) + length;
        if from == to {
            return;
        }
        let before = self.bytes.len();
        let after = before + to - from;
        if after > self.bytes.capacity() {
            // Doubling the capacity would leave a quarter of the cache's memory unused.
            self.bytes.reserve_exact((after - before).max(before / 4));
        }
        self.bytes.resize(before.max(after), 0);
        self.bytes.copy_within(from..before, to);
        self.bytes.truncate(after);
        let shift = narrow(to).wrapping_sub(narrow(from));
        for start in &mut self.starts[positions.end..] {
            *start = start.wrapping_add(shift);
        }
    }

    /// Removes the changes from the index `position` on, and returns them.
    pub(super) fn split_off(&mut self, position: usize) -> Self {
        let start = self.start(position);
        let starts = self.starts.drain(position..).map(|later| later - narrow(start)).collect();
        Self { bytes: self.bytes.split_off(start), starts }
    }

    /// Frees the unused capacity. This copies the buffers, since an allocator may ignore
    /// `shrink_to_fit`.
    pub(super) fn shrink(&mut self) {
        *self = self.clone();
    }

    /// Returns the size of the packed changes, in bytes.
    pub fn packed_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the allocated memory, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.bytes.capacity() + self.starts.capacity() * size_of::<u32>()
    }
}

impl<'a> FromIterator<StateChange<'a>> for StateChanges {
    fn from_iter<I: IntoIterator<Item = StateChange<'a>>>(sorted: I) -> Self {
        let mut changes = Self::default();
        for change in sorted {
            changes.push(change);
        }
        changes
    }
}

/// The first changes in a range of keys, up to a limit on the number and size of their values.
/// Deletions are included, but do not count toward the limits.
#[derive(Debug)]
pub struct StatePage {
    /// The changes that the page has so far.
    pub changes: StateChanges,
    values_left: usize,
    bytes_left: usize,
}

impl StatePage {
    /// Creates an empty page that is full after `max` values, or after the key and value with which
    /// it reaches `bytes_max` bytes. It always has room for one.
    pub fn new(max: usize, bytes_max: usize) -> Self {
        Self {
            changes: StateChanges::default(),
            values_left: max.max(1),
            bytes_left: bytes_max.max(1),
        }
    }

    /// Whether the page has reached one of its limits, so that its range may have more entries.
    pub fn is_full(&self) -> bool {
        self.values_left == 0 || self.bytes_left == 0
    }

    /// Appends changes until the page is full. They must be sorted, and follow those that it has.
    pub fn fill<'a>(&mut self, changes: impl IntoIterator<Item = StateChange<'a>>) {
        let mut changes = changes.into_iter();
        while !self.is_full()
            && let Some(change) = changes.next()
        {
            self.changes.push(change);
            if change.value.is_some() {
                self.values_left -= 1;
                self.bytes_left = self.bytes_left.saturating_sub(change.bytes());
            }
        }
    }

    /// Iterates over the keys and values in the page, without the deleted keys.
    pub fn entries(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.changes.iter().filter_map(|change| Some((change.key, change.value?)))
    }

    /// Returns copies of the page's [entries](Self::entries).
    pub fn to_pairs(&self) -> Vec<(Bytes, Bytes)> {
        let copy = Bytes::copy_from_slice;
        self.entries().map(|(key, value)| (copy(key), copy(value))).collect()
    }
}

/// Merges two sequences of changes that are sorted by key. For a key that is in both, only the
/// change from `newer` remains.
pub fn merge_layers<'a>(
    newer: impl Iterator<Item = StateChange<'a>>,
    older: impl Iterator<Item = StateChange<'a>>,
) -> impl Iterator<Item = StateChange<'a>> {
    let merged = newer.merge_join_by(older, |newer, older| compare_keys(newer.key, older.key));
    merged.map(|found| found.reduce(|newer, _| newer))
}

/// Compares two keys in the usual lexicographic order. It first compares 8 bytes as one integer,
/// since most keys differ so early that a call of `memcmp` would cost more.
#[inline]
pub fn compare_keys(left: &[u8], right: &[u8]) -> Ordering {
    match (left.first_chunk(), right.first_chunk()) {
        (Some(left), Some(right)) if left != right => {
            u64::from_be_bytes(*left).cmp(&u64::from_be_bytes(*right))
        }
        _ => left.cmp(right),
    }
}

/// Decodes the packed change at the front of `bytes`. Its value is taken to extend to the end of
/// `bytes`.
#[inline]
fn decode(bytes: &[u8]) -> StateChange<'_> {
    let (head, rest) = bytes.split_first_chunk().expect("a change begins with its head");
    let head = u32::from_le_bytes(*head);
    let (key, value) = rest.split_at((head >> FLAG_BITS) as usize);
    StateChange {
        key,
        value: (head & HAS_VALUE != 0).then_some(value),
        existed: head & EXISTED != 0,
    }
}

#[inline]
fn narrow(length: usize) -> u32 {
    u32::try_from(length).expect("commits and pages are smaller than 4 GiB")
}
