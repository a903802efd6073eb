//! An in-memory table of the state keys that a lane is using, with their latest values. Performs no
//! IO.
//!
//! An *invocation* of the module changes a value in place, and saves the old
//! one in the *undo log*. If its changes are *kept*, their keys join the *dirty list*, which
//! becomes the commit of the *run*: the sequence of invocations on one thread. A key stays in the
//! table at least until its value is durable, so any key outside the table has the value of the
//! durable state.
//!
//! A key can have a due time, under which it is *filed* in [`DueEntries`], and in the durable
//! *index* by due time. A key whose due time has moved later may be *postponed*: it stays filed
//! under its earlier time for a while, since it is likely to move again.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::ops::Range;

use hashbrown::HashTable;
use logmill_state::internal::{DueTime, StateKey};
use logmill_state::store::{InlineKey, KeyRange, StateChange, StateChanges, compare_keys, cost};
use slab::Slab;
use smallvec::SmallVec;

use super::due::DueEntries;
use crate::limits::{STATE_CALL_BYTES_MAX, STATE_TABLE_BYTES};

/// The memory of a slot with a short key and value, including its part of the hash table, in bytes.
const SLOT_BYTES: usize = size_of::<Slot>() + 12;

/// Identifies a key's slot in a [`Table`]. It is valid until the next [`Table::make_room`] or
/// [`Table::undo`].
pub(super) type SlotId = usize;

/// A lane's cache of state keys, which also tracks the changes of the current invocation and of the
/// current run.
#[derive(Default)]
pub(super) struct Table {
    /// Randomly seeded, since producers and modules choose the keys. No result depends on the order
    /// of the hashes.
    hasher: RandomState,
    /// The ID of each slot, by the hash of its key.
    ids: HashTable<u32>,
    slots: Slab<Slot>,
    /// The slot that was found last. It is checked first, since a write usually follows a read.
    last: SlotId,
    /// The memory of all slots, in bytes.
    memory: usize,
    /// The memory of the slots that remained after the last eviction, in bytes.
    memory_retained: usize,
    /// The number of keys that runs have deleted since slots were last removed.
    deleted: usize,
    /// The undo log, with one item for each key that the invocation has changed.
    undo: Vec<Undo>,
    /// The old values that the undo log refers to, one after the other.
    undo_values: Vec<u8>,
    /// The size of the invocation's changes, in bytes.
    pub(super) invocation_bytes: u64,
    /// By how many bytes the invocation's changes grow the state; negative if they shrink it.
    pub(super) invocation_growth: i64,
    /// The dirty list, with one item for each key of which the run has kept a change.
    dirty: Vec<Dirty>,
    /// The positions in `dirty` of the keys that may be filed under an earlier time than their due
    /// time.
    postponed: Vec<usize>,
    /// The keys that the run and the invocation have changed, in order. `None` until the run first
    /// scans.
    sorted: Option<BTreeMap<InlineKey, SlotId>>,
    /// The number of times that a run's changes were taken from the table for a commit. It also
    /// serves as the number of the last such commit.
    commits: u64,
    /// How many of the commits that were taken from the table are known to be durable.
    durable: u64,
}

/// One key of a [`Table`], with its latest value.
struct Slot {
    /// The key, followed by the value.
    bytes: SmallVec<[u8; 56]>,
    /// The length of the key within `bytes`.
    key_bytes: u32,
    hash: u64,
    /// The number of the last commit that changed the key; 0 if there is none.
    commit: u64,
    /// The key's position in the undo log, if the invocation has changed it.
    undo: Option<u32>,
    /// The key's position in the dirty list, if the run has kept a change of it.
    dirty: Option<u32>,
    has_value: bool,
    /// Whether the key had a value before the run.
    existed: bool,
}

/// An item of the undo log: the value and the due time that a key had before the invocation.
struct Undo {
    slot: SlotId,
    before: Before,
    due: Option<DueTime>,
}

/// The value of a key before the invocation.
enum Before {
    /// The key had no value.
    Absent,
    /// The value is saved in this range of the table's `undo_values`.
    Saved(Range<usize>),
    /// The value is not saved, and must be read again from the durable state. One invocation can
    /// delete more values than fit in memory.
    Durable,
}

/// An item of the dirty list: a key of which the run has kept a change.
struct Dirty {
    slot: SlotId,
    /// The key's due time before the run, which is the one in the index.
    indexed: Option<DueTime>,
    /// The due time under which the key is currently filed in [`DueEntries`].
    filed: Option<DueTime>,
}

impl Slot {
    fn key(&self) -> &[u8] {
        &self.bytes[..self.key_bytes as usize]
    }

    fn value(&self) -> Option<&[u8]> {
        self.has_value.then(|| &self.bytes[self.key_bytes as usize..])
    }

    fn due(&self) -> Option<DueTime> {
        StateKey::due_time(self.key(), self.value())
    }

    fn change(&self) -> StateChange<'_> {
        StateChange { key: self.key(), value: self.value(), existed: self.existed }
    }

    /// Whether the run or the invocation has changed the key. A new key that was set and deleted
    /// again counts as unchanged.
    fn is_changed(&self) -> bool {
        (self.undo.is_some() || self.dirty.is_some()) && (self.has_value || self.existed)
    }

    /// Whether the key's value equals the durable one, given the number of commits that are
    /// durable.
    fn is_durable(&self, durable_commits: u64) -> bool {
        self.undo.is_none() && self.dirty.is_none() && self.commit <= durable_commits
    }

    fn memory(&self) -> usize {
        SLOT_BYTES + if self.bytes.spilled() { self.bytes.capacity() } else { 0 }
    }

    /// Replaces the key's value, and adjusts the table's total `memory` for it.
    fn replace(&mut self, value: Option<&[u8]>, memory: &mut usize) {
        self.has_value = value.is_some();
        let at = self.key_bytes as usize;
        let value = value.unwrap_or_default();
        let length = at + value.len();
        if length == self.bytes.len() {
            return self.bytes[at..].copy_from_slice(value);
        }

        *memory -= self.memory();
        self.bytes.truncate(at);
        if !(length..=2 * length).contains(&self.bytes.capacity()) {
            self.bytes.grow(length);
        }
        self.bytes.extend_from_slice(value);
        *memory += self.memory();
    }
}

/// Finding and evicting keys.
impl Table {
    /// Returns the slot of a key. If the key is not in the table, fails with its hash, for
    /// [`insert`](Self::insert).
    pub(super) fn find(&mut self, key: &[u8]) -> Result<SlotId, u64> {
        if self.slots.get(self.last).is_none_or(|slot| slot.key() != key) {
            let mut hasher = self.hasher.build_hasher();
            hasher.write(key);
            let hash = hasher.finish();
            let found = self.ids.find(hash, |id| self.slots[*id as usize].key() == key);
            self.last = *found.ok_or(hash)? as usize;
        }
        Ok(self.last)
    }

    /// Adds a key that [`find`](Self::find) did not find, with its hash and its durable value.
    pub(super) fn insert(&mut self, hash: u64, key: &[u8], value: Option<&[u8]>) -> SlotId {
        let mut slot = Slot {
            bytes: SmallVec::from_slice(key),
            key_bytes: key.len() as u32,
            hash,
            commit: 0,
            undo: None,
            dirty: None,
            has_value: false,
            existed: value.is_some(),
        };
        self.memory += slot.memory();
        slot.replace(value, &mut self.memory);
        self.last = self.slots.insert(slot);
        self.ids.insert_unique(hash, self.last as u32, |id| self.slots[*id as usize].hash);
        self.last
    }

    pub(super) fn value(&self, id: SlotId) -> Option<&[u8]> {
        self.slots[id].value()
    }

    pub(super) fn keys(&self) -> usize {
        self.slots.len()
    }

    /// Returns the table's memory in bytes, including what evicted keys have left allocated.
    pub(super) fn memory(&self) -> usize {
        self.memory
            + (self.slots.capacity() - self.slots.len()) * SLOT_BYTES
            + self.undo_values.capacity()
    }

    /// Declares that all commits except the last `pending` are durable.
    pub(super) fn set_pending(&mut self, pending: usize) {
        self.durable = self.commits.saturating_sub(pending as u64);
        self.make_room();
        // Windows leave deleted keys that are never used again. A table without them fits in a
        // processor's cache.
        if self.deleted > self.slots.capacity() / 4 {
            let durable = self.durable;
            self.retain(|slot| slot.has_value || !slot.is_durable(durable));
        }
    }

    /// Evicts the keys with durable values if the table has grown by [`STATE_TABLE_BYTES`] since
    /// the last eviction.
    pub(super) fn make_room(&mut self) {
        if self.memory > self.memory_retained + STATE_TABLE_BYTES {
            self.evict();
        }
    }

    /// Removes the keys whose values are durable.
    pub(super) fn evict(&mut self) {
        let durable = self.durable;
        self.retain(|slot| !slot.is_durable(durable));
        self.memory_retained = self.memory;
    }

    fn retain(&mut self, is_retained: impl Fn(&Slot) -> bool) {
        self.slots.retain(|_, slot| is_retained(slot));
        self.ids.clear();
        self.memory = 0;
        self.deleted = 0;
        for (id, slot) in &self.slots {
            self.ids.insert_unique(slot.hash, id as u32, |id| self.slots[*id as usize].hash);
            self.memory += slot.memory();
        }
    }

    fn remove(&mut self, id: SlotId) {
        let slot = self.slots.remove(id);
        self.memory -= slot.memory();
        if let Ok(entry) = self.ids.find_entry(slot.hash, |found| *found as usize == id) {
            entry.remove();
        }
    }
}

/// The changes of an invocation.
impl Table {
    pub(super) fn has_invocation_changes(&self) -> bool {
        !self.undo.is_empty()
    }

    /// Sets the value of a slot, or deletes it for `None`, as a change of the invocation.
    pub(super) fn set(&mut self, id: SlotId, value: Option<&[u8]>) {
        let slot = &mut self.slots[id];
        let was_changed = slot.is_changed();
        let position = if let Some(position) = slot.undo {
            self.invocation_bytes -= slot.change().cost();
            position
        } else {
            let start = self.undo_values.len();
            let before = match slot.value() {
                None => Before::Absent,
                Some(_) if start > STATE_CALL_BYTES_MAX && slot.is_durable(self.durable) => {
                    Before::Durable
                }
                Some(old) => {
                    self.undo_values.extend_from_slice(old);
                    Before::Saved(start..self.undo_values.len())
                }
            };
            self.undo.push(Undo { slot: id, before, due: slot.due() });
            *slot.undo.insert(self.undo.len() as u32 - 1)
        };

        let size =
            |value: Option<&[u8]>| value.map_or(0, |value| cost(slot.key(), value).cast_signed());
        self.invocation_growth += size(value) - size(slot.value());
        slot.replace(value, &mut self.memory);

        // Deleting a key that had no value before the invocation leaves nothing to undo.
        if value.is_none() && matches!(self.undo[position as usize].before, Before::Absent) {
            slot.undo = None;
            self.undo.swap_remove(position as usize);
            if let Some(moved) = self.undo.get(position as usize) {
                self.slots[moved.slot].undo = Some(position);
            }
        } else {
            self.invocation_bytes += slot.change().cost();
        }
        self.update_sorted(id, was_changed);
    }

    /// Discards the changes of the invocation. The slot of its first change stays valid.
    pub(super) fn undo(&mut self) {
        while let Some(Undo { slot: id, before, .. }) = self.undo.pop() {
            let slot = &mut self.slots[id];
            let was_changed = slot.is_changed();
            slot.undo = None;
            let value = match &before {
                Before::Saved(place) => Some(&self.undo_values[place.clone()]),
                Before::Absent | Before::Durable => None,
            };
            slot.replace(value, &mut self.memory);
            self.update_sorted(id, was_changed);
            if matches!(before, Before::Durable) {
                self.remove(id);
            }
        }
        self.end_invocation();
    }

    /// Adds the changes of the invocation to those of the run, and files their due times.
    pub(super) fn keep(&mut self, entries: &mut DueEntries) {
        while let Some(Undo { slot: id, due: before, .. }) = self.undo.pop() {
            let slot = &mut self.slots[id];
            slot.undo = None;
            let position = *slot.dirty.get_or_insert_with(|| {
                self.dirty.push(Dirty { slot: id, indexed: before, filed: before });
                self.dirty.len() as u32 - 1
            }) as usize;

            let due = slot.due();
            if due == before {
                continue;
            }
            let filed = &mut self.dirty[position].filed;
            if !entries.postpone(*filed, due) {
                entries.refile(slot.key(), std::mem::replace(filed, due), due);
            } else if *filed == before {
                self.postponed.push(position);
            }
        }
        self.end_invocation();
    }

    fn end_invocation(&mut self) {
        self.undo_values.clear();
        self.invocation_bytes = 0;
        self.invocation_growth = 0;
    }

    /// Keeps `sorted` current after a change of a slot. `was_changed` is whether the slot counted
    /// as changed before.
    fn update_sorted(&mut self, id: SlotId, was_changed: bool) {
        let Some(sorted) = &mut self.sorted else { return };
        let slot = &self.slots[id];
        match (was_changed, slot.is_changed()) {
            (false, true) => sorted.insert(slot.key().into(), id),
            (true, false) => sorted.remove(&InlineKey::from(slot.key())),
            _ => None,
        };
    }

    /// Returns the changes of the run and the invocation within a range of keys, in order. The
    /// resulting changes of the index are not included.
    pub(super) fn range<'a>(
        &'a mut self,
        range: KeyRange<'_>,
    ) -> impl Iterator<Item = StateChange<'a>> + use<'a> {
        let slots = &self.slots;
        let sorted = self.sorted.get_or_insert_with(|| {
            let ids = self.dirty.iter().map(|dirty| dirty.slot);
            let ids = ids.chain(self.undo.iter().map(|undo| undo.slot));
            ids.filter(|id| slots[*id].is_changed())
                .map(|id| (slots[id].key().into(), id))
                .collect()
        });
        let range = (range.0.map(InlineKey::from), range.1.map(InlineKey::from));
        sorted.range(range).map(|(_, id)| slots[*id].change())
    }
}

/// The changes of a run. These methods must not be called while an invocation has changes.
impl Table {
    pub(super) fn has_run_changes(&self) -> bool {
        self.dirty.iter().any(|dirty| self.slots[dirty.slot].is_changed())
    }

    /// Files all postponed keys under their actual due times.
    pub(super) fn file_postponed(&mut self, entries: &mut DueEntries) {
        for position in self.postponed.drain(..) {
            let Dirty { slot, filed, .. } = &mut self.dirty[position];
            let slot = &self.slots[*slot];
            entries.refile(slot.key(), std::mem::replace(filed, slot.due()), slot.due());
        }
    }

    /// Returns the keys that the run has filed under another due time than the index has, each with
    /// the old and the new time.
    pub(super) fn moved(&self) -> impl Iterator<Item = (&[u8], Option<DueTime>, Option<DueTime>)> {
        let moved = self.dirty.iter().filter(|dirty| dirty.indexed != dirty.filed);
        moved.map(|dirty| (self.slots[dirty.slot].key(), dirty.indexed, dirty.filed))
    }

    /// Takes the run's changes for a commit, sorted by key and including the changes of the index.
    /// No key may be postponed.
    pub(super) fn take(&mut self) -> StateChanges {
        // Prefixes are sorted first, since the slots are scattered over more memory than a
        // processor caches.
        let dirty = self.dirty.iter().filter(|dirty| self.slots[dirty.slot].is_changed());
        let key = |dirty: &Dirty| self.slots[dirty.slot].key();
        let mut order: Vec<_> = dirty.map(|dirty| (leading_bytes(key(dirty)), dirty)).collect();
        order.sort_unstable_by_key(|(leading, _)| *leading);
        for tied in order.chunk_by_mut(|left, right| left.0 == right.0) {
            tied.sort_unstable_by(|left, right| compare_keys(key(left.1), key(right.1)));
        }

        let changes =
            order.iter().map(|(_, dirty)| (self.slots[dirty.slot].change(), dirty.indexed));
        let changes = StateChanges::with_index(changes);

        self.commits += u64::from(!changes.is_empty());
        for dirty in self.dirty.drain(..) {
            let slot = &mut self.slots[dirty.slot];
            if slot.is_changed() {
                slot.commit = self.commits;
            }
            self.deleted += usize::from(!slot.has_value);
            slot.dirty = None;
            slot.existed = slot.has_value;
        }
        self.sorted = None;
        changes
    }
}

/// A number that orders keys by their first 16 bytes.
fn leading_bytes(key: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    let length = key.len().min(bytes.len());
    bytes[..length].copy_from_slice(&key[..length]);
    u128::from_be_bytes(bytes)
}
