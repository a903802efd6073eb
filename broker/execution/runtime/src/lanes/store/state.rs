//! The state that a run sees: the lane's table, which is filled from the durable state.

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

/// The entries that a scan fetches from the lane's state at once, at most.
const SCAN_FETCH_MAX: usize = 1024;

/// Why the state or the claims of a lane cannot be read. Costs no attempt.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Unavailable(#[from] StateUnavailable),
    #[error("the lane's state cannot be decoded: {0}")]
    Layout(#[from] logmill_model::Error),
    #[error(
        "the module claims idempotency keys, but its sources are spread over shards, which cannot see each other's claims; deploy it with --idempotency-scope key if duplicates have the same record key, or use sources that are in one shard, from `logmill topic create NAME --no-spread`"
    )]
    SpreadClaims,
}

/// Changes of runs that are not durable yet, oldest first, each with the resulting state size.
#[derive(Clone, Default)]
pub struct StateAhead(VecDeque<(Arc<StateChanges>, u64)>);

pub struct StateBuffer {
    pub(super) lane: Arc<LaneState>,
    /// If not, the table must not hide that: only a failed read makes the lane recover its state.
    is_ready: bool,
    /// Only scans need them, for their order. The table has their keys too.
    ahead: StateAhead,
    pub(super) table: Table,
    /// The size of the whole state, as of the settled records.
    state_bytes: u64,
    /// The entry whose timer is firing. It is removed whatever the outcome.
    firing: Option<SlotId>,
    /// The call's reads of the disk.
    pub(super) reads: DiskReads,
    /// The entries that are due next, as of the settled records.
    pub due: DueEntries,
}

impl StateAhead {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn push(&mut self, changes: &Arc<StateChanges>, state_bytes: u64) {
        if !changes.is_empty() {
            self.0.push_back((Arc::clone(changes), state_bytes));
        }
    }

    /// Removes the oldest changes, which are durable now.
    pub fn pop(&mut self, changes: &Arc<StateChanges>) {
        if !changes.is_empty() {
            self.0.pop_front();
        }
    }
}

impl StateBuffer {
    /// Starts from the durable state.
    pub fn new(lane: Arc<LaneState>) -> Self {
        Self::resume(lane, StateAhead::default(), Table::default(), DueEntries::default())
    }

    /// Continues after the runs that have used `table`, of which those in `ahead` are not durable yet.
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

    /// Starts a call, discarding any changes of the previous one that were not kept.
    #[inline]
    pub fn begin(&mut self) {
        if self.is_changed() {
            self.table.undo();
        }
        self.firing = None;
        self.reads = DiskReads::default();
    }

    pub(crate) fn is_changed(&self) -> bool {
        self.table.has_call_changes()
    }

    /// Whether settled records have changed anything.
    pub(crate) fn has_run_changes(&self) -> bool {
        self.table.has_run_changes()
    }

    /// Removes the entry of the call's timer, as its first change.
    pub(super) fn fire(&mut self, key: &[u8]) -> Result<(), ReadError> {
        let slot = self.slot(key)?;
        self.table.set(slot, None);
        self.firing = self.is_changed().then_some(slot);
        Ok(())
    }

    /// Discards the changes of the call, except the removal of its timer.
    pub(super) fn discard(&mut self) {
        self.table.undo();
        if let Some(slot) = self.firing {
            self.table.set(slot, None);
        }
    }

    /// Whether the call has grown the state beyond a limit. Shrinking is always possible.
    pub(crate) fn exceeds(&self, bytes_max: u64) -> bool {
        self.table.call_growth > 0 && self.bytes_after_call() > bytes_max
    }

    fn bytes_after_call(&self) -> u64 {
        self.state_bytes.saturating_add_signed(self.table.call_growth)
    }

    /// Finds a key in the table, or reads it into it.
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

    /// A copy of the value of a key.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        let slot = self.slot(key)?;
        Ok(self.table.value(slot).map(Bytes::copy_from_slice))
    }

    /// The keys that begin with `prefix` and are above `after`, in order, with their values. Ends after
    /// `max` of them, or with the one that reaches `bytes_max`. The index is as it was before the run.
    pub fn scan(
        &mut self,
        prefix: &[u8],
        after: Option<&[u8]>,
        max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, ReadError> {
        Ok(self.page(prefix, after, max, bytes_max)?.to_pairs())
    }

    /// Like [`scan`](Self::scan), without an allocation for each entry.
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
        // Doubles, since pending deletions may hide any number of durable entries.
        let mut fetch = max;
        loop {
            let from = after.as_deref().map_or(Bound::Included(prefix), Bound::Excluded);
            let page = self.lane.page((from, end), fetch, bytes_max, &mut self.reads)?;
            let last =
                page.changes.iter().next_back().filter(|_| page.is_full()).map(|last| last.key);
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

    /// Sets or deletes a key.
    pub fn change(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), ReadError> {
        let slot = self.slot(key)?;
        self.table.set(slot, value);
        Ok(())
    }

    /// Adds the changes of the call to those of the run. Returns their size in bytes.
    #[inline]
    pub fn keep(&mut self) -> usize {
        if !self.is_changed() {
            return 0;
        }
        let bytes = usize::try_from(self.table.call_bytes).unwrap_or(usize::MAX);
        (self.state_bytes, self.firing) = (self.bytes_after_call(), None);
        self.table.keep(&mut self.due);
        bytes
    }

    /// Takes the changes that were kept, and the resulting state size.
    pub fn take(&mut self) -> (StateChanges, u64) {
        self.file_postponed();
        (self.table.take(), self.state_bytes)
    }

    /// Applies the changes that were kept to the lane's state, which must be private, and returns them.
    pub fn apply(&mut self) -> Result<StateChanges, ReadError> {
        let (changes, bytes) = self.take();
        self.lane.absorb(&changes, bytes)?;
        self.table.set_pending(0);
        Ok(changes)
    }

    /// The size of the state in bytes, as of the settled records.
    pub(crate) fn bytes(&self) -> u64 {
        self.state_bytes
    }

    /// Whether the state has no key, as of the settled records.
    pub(crate) fn is_empty(&self) -> bool {
        self.state_bytes == 0
    }
}

type Merged<'a> = Box<dyn Iterator<Item = StateChange<'a>> + 'a>;

fn overlay<'a>(newer: impl Iterator<Item = StateChange<'a>> + 'a, older: Merged<'a>) -> Merged<'a> {
    let mut newer = newer.peekable();
    if newer.peek().is_some() { Box::new(merge_layers(newer, older)) } else { older }
}

#[cfg(test)]
mod tests;
