//! A module's state as a run sees it: the durable state, overlaid with the changes that are not
//! durable yet.
//!
//! An *invocation* passes one record or timer to the module, and a *run* is a sequence of
//! invocations that share a commit. The changes of an invocation are either *kept*, and so join the
//! run's commit, or discarded. Keys are read and changed in the lane's in-memory *table*, which is
//! filled from the durable state on demand.
//!
//! An *entry* is a named value in the state of a record key, and can have a due time. The *index*
//! is the part of the state that lists entries by their due times.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::TimeDomain;
use logmill_state::internal::StateKey;
use logmill_state::store::{
    DiskReads, InlineKey, LaneState, StateChange, StateChanges, StatePage, StateUnavailable,
    merge_layers,
};

use super::due::DueEntries;
use super::table::{SlotId, Table};

/// The limit up to which a scan doubles the number of keys that it fetches from the durable state
/// at once.
const SCAN_FETCH_MAX: usize = 1024;

/// Why the state or the claims of a lane cannot be read. This blocks the lane, and costs the record
/// no attempt.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    /// The cache of the state has failed, or is not recovered.
    #[error(transparent)]
    Unavailable(#[from] StateUnavailable),
    /// A stored value is invalid.
    #[error("the lane's state cannot be decoded: {0}")]
    Layout(#[from] logmill_model::Error),
    /// The module claims a key that is not scoped to the record key, although its lanes run in
    /// several shards.
    #[error(
        "the module claims idempotency keys, but its sources are spread over shards, which cannot see each other's claims; deploy it with --idempotency-scope key if duplicates have the same record key, or use sources that are in one shard, from `logmill topic create NAME --no-spread`"
    )]
    SpreadClaims,
    /// The module claims a key, but nobody has chosen whether its sources share their keys.
    #[error(
        "the module claims idempotency keys and has several sources; deploy it again, and {}",
        logmill_model::IdempotencyKeys::ADVICE
    )]
    UnchosenKeys,
}

/// The state changes of the runs that are not durable yet, oldest first, each with the resulting
/// size of the state in bytes.
#[derive(Clone, Default)]
pub struct StateAhead(VecDeque<(Arc<StateChanges>, u64)>);

/// Reads and changes a module's state during a run, and buffers the changes until the run's commit
/// takes them.
pub struct StateBuffer {
    /// The lane's durable state.
    pub(super) lane: Arc<LaneState>,
    /// Whether the durable state was usable when the run began. If not, every access reads it even
    /// if the table has the key, since only a failed read makes the lane recover its state.
    is_ready: bool,
    /// The changes of earlier runs that are not durable yet. The table has their keys too, but
    /// scans need them in order.
    ahead: StateAhead,
    pub(super) table: Table,
    /// The size of the whole state in bytes, including the changes that were kept.
    state_bytes: u64,
    /// The entry of the timer that the current invocation fires. It is removed whatever the
    /// outcome.
    firing: Option<SlotId>,
    /// The number and duration of the current invocation's disk reads.
    pub(super) reads: DiskReads,
    /// The entries that are due next, according to the changes that were kept.
    pub due: DueEntries,
}

impl StateAhead {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the changes of the newest run, after which the state has `state_bytes` bytes. Ignores
    /// empty changes.
    pub fn push(&mut self, changes: &Arc<StateChanges>, state_bytes: u64) {
        if !changes.is_empty() {
            self.0.push_back((Arc::clone(changes), state_bytes));
        }
    }

    /// Removes the `changes` of the oldest run, because they have become durable.
    pub fn pop(&mut self, changes: &Arc<StateChanges>) {
        if !changes.is_empty() {
            self.0.pop_front();
        }
    }
}

impl StateBuffer {
    /// Creates a buffer that starts from the durable state, with nothing cached.
    pub fn new(lane: Arc<LaneState>) -> Self {
        Self::resume(lane, StateAhead::default(), Table::default(), DueEntries::default())
    }

    /// Creates a buffer that continues after the runs that have used `table`. The changes of those
    /// in `ahead` are not durable yet.
    pub(super) fn resume(
        lane: Arc<LaneState>,
        ahead: StateAhead,
        mut table: Table,
        due: DueEntries,
    ) -> Self {
        table.set_pending(ahead.0.len());
        let state_bytes = ahead.0.back().map_or_else(|| lane.bytes(), |(_, bytes)| *bytes);
        let is_ready = lane.is_ready();
        Self {
            lane,
            is_ready,
            ahead,
            table,
            state_bytes,
            firing: None,
            reads: DiskReads::default(),
            due,
        }
    }

    /// Starts an invocation, and discards any changes of the previous one that were not kept.
    #[inline]
    pub fn begin(&mut self) {
        if self.is_changed() {
            self.table.undo();
        }
        self.firing = None;
        self.reads = DiskReads::default();
    }

    /// Whether the current invocation has changed the state.
    pub(crate) fn is_changed(&self) -> bool {
        self.table.has_invocation_changes()
    }

    /// Whether any changes have been kept since the run began.
    pub(crate) fn has_run_changes(&self) -> bool {
        self.table.has_run_changes()
    }

    /// Removes the entry with this state key, whose timer the invocation fires. This must be the
    /// invocation's first change.
    pub(super) fn fire(&mut self, key: &[u8]) -> Result<(), ReadError> {
        let slot = self.slot(key)?;
        self.table.set(slot, None);
        self.firing = self.is_changed().then_some(slot);
        Ok(())
    }

    /// Discards the changes of the current invocation, except the removal of its timer.
    pub(super) fn discard(&mut self) {
        self.table.undo();
        if let Some(slot) = self.firing {
            self.table.set(slot, None);
        }
    }

    /// Whether the current invocation has grown the state, and beyond `bytes_max`. An invocation
    /// may always shrink the state.
    pub(crate) fn exceeds(&self, bytes_max: u64) -> bool {
        self.table.invocation_growth > 0 && self.bytes_after_invocation() > bytes_max
    }

    fn bytes_after_invocation(&self) -> u64 {
        self.state_bytes.saturating_add_signed(self.table.invocation_growth)
    }

    /// Returns the slot of a key in the table. Reads the key from the durable state if it is not
    /// there yet.
    #[inline]
    pub(super) fn slot(&mut self, key: &[u8]) -> Result<SlotId, ReadError> {
        if !self.is_ready {
            self.lane.read(key, &mut self.reads, |_| ())?;
        }
        self.table.find(key).or_else(|hash| self.read(hash, key))
    }

    fn read(&mut self, hash: u64, key: &[u8]) -> Result<SlotId, ReadError> {
        self.table.make_room();
        Ok(self.lane.read(key, &mut self.reads, |value| self.table.insert(hash, key, value))?)
    }

    /// Returns a copy of the value of a key; `None` if it has none.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        let slot = self.slot(key)?;
        Ok(self.table.value(slot).map(Bytes::copy_from_slice))
    }

    /// Returns the keys that begin with `prefix` and are greater than `after`, in order, with their
    /// values. Stops after `max` keys, or with the key that reaches `bytes_max`. A scan of the
    /// index does not see the changes of the current run.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn scan(
        &mut self,
        prefix: &[u8],
        after: Option<&[u8]>,
        max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, ReadError> {
        Ok(self.page(prefix, after, max, bytes_max)?.to_pairs())
    }

    /// Scans keys as [`scan`](Self::scan) does, but returns them in one buffer instead of
    /// allocating each.
    pub(super) fn page(
        &mut self,
        prefix: &[u8],
        after: Option<&[u8]>,
        max: usize,
        bytes_max: usize,
    ) -> Result<StatePage, ReadError> {
        let mut found = StatePage::new(max, bytes_max);
        let end = StateKey::prefix_end(prefix);
        if after.zip(end.as_deref()).is_some_and(|(after, end)| after >= end) {
            return Ok(found);
        }
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut after = after.filter(|after| *after >= prefix).map(InlineKey::from);
        let is_index =
            TimeDomain::ALL.iter().any(|domain| prefix == StateKey::index_prefix(*domain));

        // This number doubles in each round, since pending deletions may hide any number of durable
        // keys.
        let mut fetch = max;
        loop {
            let from = after.as_deref().map_or(Bound::Included(prefix), Bound::Excluded);
            let page = self.lane.page((from, end), fetch, bytes_max, &mut self.reads)?;
            // The last key that the page covers; `None` if it reaches the end of the prefix.
            let mut last = None;
            if page.is_full() {
                last = page.changes.iter().next_back().map(|change| change.key);
            }
            let covered = (from, last.map_or(end, Bound::Included));

            let mut merged: Merged<'_> = Box::new(page.changes.iter());
            for (changes, _) in &self.ahead.0 {
                merged = overlay(changes.range(covered), merged);
            }
            if !is_index {
                merged = overlay(self.table.range(covered), merged);
            }
            found.fill(merged.filter(|change| change.value.is_some()));

            if found.is_full() || last.is_none() {
                return Ok(found);
            }
            after = last.map(InlineKey::from);
            fetch = fetch.max(fetch.saturating_mul(2).min(SCAN_FETCH_MAX));
        }
    }

    /// Sets a key, or deletes it if `value` is `None`, as a change of the current invocation.
    ///
    /// # Errors
    /// Fails if the key's previous value cannot be read.
    pub fn change(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), ReadError> {
        let slot = self.slot(key)?;
        self.table.set(slot, value);
        Ok(())
    }

    /// Adds the changes of the current invocation to those of the run. Returns their size in bytes.
    #[inline]
    pub fn keep(&mut self) -> usize {
        if !self.is_changed() {
            return 0;
        }
        let bytes = usize::try_from(self.table.invocation_bytes).unwrap_or(usize::MAX);
        self.state_bytes = self.bytes_after_invocation();
        self.firing = None;
        self.table.keep(&mut self.due);
        bytes
    }

    /// Takes the changes that were kept, for a commit. Also returns the resulting size of the state
    /// in bytes.
    pub fn take(&mut self) -> (StateChanges, u64) {
        self.file_postponed();
        (self.table.take(), self.state_bytes)
    }

    /// Applies the changes that were kept directly to the underlying state, and returns them. That
    /// state must be a private copy, as in a replay.
    ///
    /// # Errors
    /// Fails if the state is unavailable.
    pub fn apply(&mut self) -> Result<StateChanges, ReadError> {
        let (changes, bytes) = self.take();
        self.lane.absorb(&changes, bytes)?;
        self.table.set_pending(0);
        Ok(changes)
    }

    /// Returns the size of the state in bytes, including the changes that were kept.
    pub(crate) fn bytes(&self) -> u64 {
        self.state_bytes
    }

    /// Whether the state has no key, counting the changes that were kept.
    pub(crate) fn is_empty(&self) -> bool {
        self.state_bytes == 0
    }
}

/// The keys of several layers of state, merged in order.
type Merged<'a> = Box<dyn Iterator<Item = StateChange<'a>> + 'a>;

/// Merges a `newer` layer of changes over `older` ones. Both must be sorted by key.
fn overlay<'a>(newer: impl Iterator<Item = StateChange<'a>> + 'a, older: Merged<'a>) -> Merged<'a> {
    let mut newer = newer.peekable();
    if newer.peek().is_some() { Box::new(merge_layers(newer, older)) } else { older }
}

#[cfg(test)]
mod tests;
