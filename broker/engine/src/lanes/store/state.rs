//! A run's pending changes, layered over the state of its lane.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use logmill_state::views::keyed_state::{KEY_OVERHEAD_BYTES, SharedKeyedState, StateChanges, cost};
use logmill_wasm::StateLimitExceeded;

use crate::limits::STATE_CALL_BYTES_MAX;

const CALL_FULL: StateLimitExceeded = StateLimitExceeded {
    what: "changes of the state in one call",
    bytes_max: STATE_CALL_BYTES_MAX as u64,
};

/// Changes of runs that are not durable yet, oldest first, each with the resulting state size.
#[derive(Clone, Default)]
pub(crate) struct StateAhead(VecDeque<(Arc<StateChanges>, usize)>);

pub(crate) struct StateBuffer {
    lane: Arc<SharedKeyedState>,
    ahead: StateAhead,
    /// The changes of the settled records of the run.
    run: Layer,
    /// The changes of the call.
    call: Layer,
}

#[derive(Default)]
struct Layer {
    changes: StateChanges,
    /// The size of the changes.
    bytes: usize,
    /// The size of the whole state after the changes.
    state_bytes: usize,
}

impl StateAhead {
    pub(crate) fn push(&mut self, changes: &Arc<StateChanges>, state_bytes: usize) {
        if !changes.is_empty() {
            self.0.push_back((Arc::clone(changes), state_bytes));
        }
    }

    /// Removes the oldest changes, which are durable now.
    pub(crate) fn pop(&mut self, changes: &Arc<StateChanges>) {
        if !changes.is_empty() {
            self.0.pop_front();
        }
    }

    fn get(&self, key: &str) -> Option<&Option<Bytes>> {
        self.0.iter().rev().find_map(|(changes, _)| changes.get(key))
    }
}

impl StateBuffer {
    pub(crate) fn new(lane: Arc<SharedKeyedState>, ahead: StateAhead) -> Self {
        let state_bytes = ahead.0.back().map_or_else(|| lane.read().bytes(), |(_, bytes)| *bytes);
        let run = Layer { state_bytes, ..Layer::default() };
        Self { lane, ahead, run, call: Layer::default() }
    }

    /// Starts a call, discarding any changes of the previous one that were not kept.
    pub(crate) fn begin(&mut self) {
        if self.is_changed() {
            self.call = Layer::default();
        }
        self.call.state_bytes = self.run.state_bytes;
    }

    pub(crate) fn is_changed(&self) -> bool {
        !self.call.changes.is_empty()
    }

    /// Whether the call has grown the state beyond a limit. Shrinking is always possible.
    pub(crate) fn exceeds(&self, bytes_max: u64) -> bool {
        self.call.state_bytes > self.run.state_bytes && self.call.state_bytes as u64 > bytes_max
    }

    pub(crate) fn get(&self, key: &str) -> Option<Bytes> {
        let changed = [&self.call, &self.run].into_iter().find_map(|layer| layer.changes.get(key));
        changed.map_or_else(|| self.before_run(key), Clone::clone)
    }

    fn before_run(&self, key: &str) -> Option<Bytes> {
        match self.ahead.get(key) {
            Some(value) => value.clone(),
            None => self.lane.read().get(key).cloned(),
        }
    }

    pub(crate) fn change(
        &mut self,
        key: &str,
        value: Option<Bytes>,
    ) -> Result<(), StateLimitExceeded> {
        let count = |value: Option<&Bytes>| value.map_or(0, |value| cost(key, value));
        let before = count(self.get(key).as_ref());
        let after = count(value.as_ref());
        if before == 0 && after == 0 {
            return Ok(());
        }
        let state_bytes = self.call.state_bytes - before + after;
        self.call.put(key.to_owned(), value);
        self.call.state_bytes = state_bytes;
        if self.call.bytes > STATE_CALL_BYTES_MAX { Err(CALL_FULL) } else { Ok(()) }
    }

    /// Adds the changes of the call to those of the run. Returns their size in bytes.
    pub(crate) fn keep(&mut self) -> usize {
        if !self.is_changed() {
            return 0;
        }
        let call = std::mem::take(&mut self.call);
        for (key, value) in call.changes {
            if value.is_none() && self.before_run(&key).is_none() {
                // It was set and deleted within the run, and was never durable.
                self.run.remove(&key);
            } else {
                self.run.put(key, value);
            }
        }
        self.run.state_bytes = call.state_bytes;
        call.bytes
    }

    /// Applies the changes of the call directly to the lane's state, which must be a private copy.
    pub(crate) fn apply(&mut self) {
        self.keep();
        let (changes, _) = self.take();
        self.lane.apply(changes, 0);
        *self = Self::new(Arc::clone(&self.lane), StateAhead::default());
    }

    /// Takes the run's changes and the resulting state size.
    pub(crate) fn take(&mut self) -> (StateChanges, usize) {
        (std::mem::take(&mut self.run.changes), self.run.state_bytes)
    }
}

impl Layer {
    fn put(&mut self, key: String, value: Option<Bytes>) {
        self.remove(&key);
        self.bytes += change_bytes(&key, value.as_ref());
        self.changes.insert(key, value);
    }

    fn remove(&mut self, key: &str) {
        if let Some(value) = self.changes.remove(key) {
            self.bytes -= change_bytes(key, value.as_ref());
        }
    }
}

fn change_bytes(key: &str, value: Option<&Bytes>) -> usize {
    KEY_OVERHEAD_BYTES + key.len() + value.map_or(0, Bytes::len)
}

#[cfg(test)]
mod tests;
