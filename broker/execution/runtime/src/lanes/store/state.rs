//! A run's pending changes, layered over the state of its lane.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use logmill_state::internal::StateKey;
use logmill_state::store::{
    DiskReads, KeyRange, LaneState, StateChange, StateChanges, StateUnavailable, cost, merge_layers,
};

use super::due::DueEntries;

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
        "the module calls claim-key, but its sources are spread over shards, which cannot see each other's claims; deploy it with --idempotency-scope key if duplicates have the same record key, or use sources that are in one shard, from `logmill topic create NAME --no-spread`"
    )]
    SpreadClaims,
}

/// Changes of runs that are not durable yet, oldest first, each with the resulting state size.
#[derive(Clone, Default)]
pub struct StateAhead(VecDeque<(Arc<StateChanges>, u64)>);

pub struct StateBuffer {
    lane: Arc<LaneState>,
    ahead: StateAhead,
    /// The changes of the settled records of the run.
    run: Layer,
    /// The changes of the call.
    call: Layer,
    /// The last key that was looked up below `call`, and its value: a write usually follows a read.
    last_read: Option<(Vec<u8>, Option<Bytes>)>,
    /// The call's reads of the disk.
    pub(super) reads: DiskReads,
    /// The entries that are due next, as of the settled records.
    pub due: DueEntries,
}

#[derive(Default, Clone)]
pub(super) struct Layer {
    changes: StateChanges,
    /// The size of the changes, without those of the index.
    bytes: u64,
    /// The size of the whole state after the changes.
    state_bytes: u64,
}

impl StateAhead {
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
    pub fn new(lane: Arc<LaneState>, ahead: StateAhead, due: DueEntries) -> Self {
        let state_bytes = ahead.0.back().map_or_else(|| lane.bytes(), |(_, bytes)| *bytes);
        let run = Layer { state_bytes, ..Layer::default() };
        Self {
            lane,
            ahead,
            call: run.clone(),
            run,
            last_read: None,
            reads: DiskReads::default(),
            due,
        }
    }

    /// Starts a call, discarding any changes of the previous one that were not kept.
    pub fn begin(&mut self) {
        if self.is_changed() {
            self.call = Layer::default();
        }
        self.call.state_bytes = self.run.state_bytes;
        self.reads = DiskReads::default();
    }

    pub(crate) fn is_changed(&self) -> bool {
        !self.call.changes.is_empty()
    }

    /// Whether settled records have changed anything.
    pub(crate) fn has_run_changes(&self) -> bool {
        !self.run.changes.is_empty()
    }

    /// The size of the call's changes, in bytes.
    pub(super) fn call_bytes(&self) -> u64 {
        self.call.bytes
    }

    /// A copy of the call's changes so far.
    pub(super) fn save_call(&self) -> Layer {
        self.call.clone()
    }

    /// Undoes the changes of the call since they were [saved](Self::save_call).
    pub(super) fn restore_call(&mut self, saved: Layer) {
        self.call = saved;
    }

    /// Whether the call has grown the state beyond a limit. Shrinking is always possible.
    pub(crate) fn exceeds(&self, bytes_max: u64) -> bool {
        self.call.state_bytes > self.run.state_bytes && self.call.state_bytes > bytes_max
    }

    pub fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        if let Some(change) = self.call.changes.get(key) {
            return Ok(change.value.clone());
        }
        if let Some((_, value)) = self.last_read.as_ref().filter(|(last, _)| last == key) {
            return Ok(value.clone());
        }
        let pending = self.below_call().find_map(|changes| changes.get(key));
        let value = match pending {
            Some(change) => change.value.clone(),
            None => self.lane.get(key, &mut self.reads)?,
        };
        let (last, last_value) = self.last_read.get_or_insert_default();
        key.clone_into(last);
        last_value.clone_from(&value);
        Ok(value)
    }

    /// The keys that begin with `prefix` and are above `after`, in order, with their values. Ends after
    /// `max` of them, or with the one that reaches `bytes_max`.
    pub fn scan(
        &mut self,
        prefix: &[u8],
        after: Option<&[u8]>,
        max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, ReadError> {
        let end = StateKey::prefix_end(prefix);
        if after.zip(end.as_deref()).is_some_and(|(after, end)| after >= end) {
            return Ok(Vec::new());
        }
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut after = after.filter(|after| *after >= prefix).map(Bytes::copy_from_slice);
        let mut found = Vec::new();
        let mut bytes = 0;
        // Doubles, since pending deletions may hide any number of durable entries.
        let mut fetch = max;
        loop {
            let from = after.as_deref().map_or(Bound::Included(prefix), Bound::Excluded);
            let page = self.lane.scan((from, end), fetch, bytes_max, &mut self.reads)?;
            let page_bytes: usize = page.iter().map(|(key, value)| key.len() + value.len()).sum();
            let is_last = page.len() < fetch && page_bytes < bytes_max;
            let last = page.last().filter(|_| !is_last).map(|(key, _)| key.clone());
            let covered = (from, last.as_deref().map_or(end, Bound::Included));
            for (key, value) in self.overlay(covered, &page) {
                bytes += key.len() + value.len();
                found.push((key.clone(), value.clone()));
                if found.len() >= max || bytes >= bytes_max {
                    return Ok(found);
                }
            }
            if last.is_none() {
                return Ok(found);
            }
            after = last;
            fetch = fetch.max((2 * fetch).min(SCAN_FETCH_MAX));
        }
    }

    /// The entries of a range, from its `durable` entries and the pending changes.
    fn overlay<'a>(
        &'a self,
        range: KeyRange<'_>,
        durable: &'a [(Bytes, Bytes)],
    ) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> + use<'a> {
        let durable = durable.iter().map(|(key, value)| (key, Some(value)));
        let mut merged: Box<dyn Iterator<Item = (&'a Bytes, Option<&'a Bytes>)>> =
            Box::new(durable);
        for changes in self.below_call().rev().chain([&self.call.changes]) {
            let changes = changes.range::<[u8], _>(range);
            if changes.clone().next().is_some() {
                let newer = changes.map(|(key, change)| (key, change.value.as_ref()));
                merged = Box::new(merge_layers(newer, merged));
            }
        }
        merged.filter_map(|(key, value)| Some((key, value?)))
    }

    /// The pending changes before the call's, newest first.
    fn below_call(&self) -> impl DoubleEndedIterator<Item = &StateChanges> {
        let ahead = self.ahead.0.iter().rev().map(|(changes, _)| &**changes);
        [&self.run.changes].into_iter().chain(ahead)
    }

    /// Sets or deletes a key, and updates the index by due time.
    pub fn change(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), ReadError> {
        let before = self.get(&key)?;
        let bytes = &mut self.call.state_bytes;
        for (key, change) in StateChange::derive(key, before.as_deref(), value, bytes) {
            self.call.put(key, change);
        }
        Ok(())
    }

    /// Adds the changes of the call to those of the run. Returns their size in bytes.
    pub fn keep(&mut self) -> usize {
        if !self.is_changed() {
            return 0;
        }
        self.last_read = None;
        while let Some((key, change)) = self.call.changes.pop_first() {
            self.due.update(&key, change.value.is_some());
            self.run.put(key, change);
        }
        self.run.state_bytes = self.call.state_bytes;
        usize::try_from(std::mem::take(&mut self.call.bytes)).unwrap_or(usize::MAX)
    }

    /// Takes the run's changes and the resulting state size.
    pub fn take(&mut self) -> (StateChanges, u64) {
        self.run.bytes = 0;
        (std::mem::take(&mut self.run.changes), self.run.state_bytes)
    }
}

impl Layer {
    fn put(&mut self, key: Bytes, change: StateChange) {
        change.add_to(&mut self.changes, key, &mut self.bytes, cost);
    }
}

#[cfg(test)]
mod tests;
