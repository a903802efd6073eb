//! The private copy of a lane's state on which a replayed version runs.

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{Clocks, Timer, Timestamp};
use logmill_runtime::lanes::store::{Buffered, DueEntry, ReadError, StateBuffer};
use logmill_state::internal::StateKey;
use logmill_state::store::LaneState;
use logmill_wire::Decision;

use super::unread::UntouchedNames;
use crate::Error;
use crate::limits::REPLAY_CHANGES_BYTES;
use crate::replay::Result;
use crate::replay::claims::ReplayClaims;
use crate::replay::parked::{HeldKeys, key_hash};

/// A state that may be on disk, and a buffer of its recent changes.
pub(in crate::replay) struct PrivateState {
    /// What the module reads and writes: the buffer in front of the state, and the claims.
    pub(in crate::replay) store: Buffered<ReplayClaims>,
    /// The state without the buffered changes.
    flushed: Arc<LaneState>,
    /// The size of the buffered changes.
    buffered_bytes: usize,
    /// Whether any change was kept, in this state or in one that it has replaced.
    pub(in crate::replay) has_changed: bool,
    /// If set, a set that gets the key of each change when it is flushed.
    pub(in crate::replay) changed_keys: Option<Arc<LaneState>>,
    /// The names whose use is [watched](super::unread). Empty except in the first round of a repair.
    pub(in crate::replay) untouched: UntouchedNames,
    /// The keys that were held in the last search for a timer.
    held: HeldKeys,
}

impl PrivateState {
    pub(super) fn new(state: Arc<LaneState>, claims: ReplayClaims) -> Self {
        Self {
            store: Buffered::new(StateBuffer::new(Arc::clone(&state)), claims),
            flushed: state,
            buffered_bytes: 0,
            has_changed: false,
            changed_keys: None,
            untouched: UntouchedNames::new(),
            held: HeldKeys::default(),
        }
    }

    /// Continues with another state, and discards the buffered changes. The claims stay.
    pub(in crate::replay) fn replace(&mut self, state: Arc<LaneState>) {
        self.store.state = StateBuffer::new(Arc::clone(&state));
        self.flushed = state;
        self.buffered_bytes = 0;
    }

    /// Applies the buffered changes to the state, and returns that. May write to the disk.
    pub(in crate::replay) fn flush(&mut self) -> Result<Arc<LaneState>> {
        let changes = self.store.state.apply().map_err(Error::blocked)?;
        if let Some(keys) = &self.changed_keys {
            add_keys(keys, changes.logged().map(|change| change.key))?;
        }
        self.buffered_bytes = 0;
        Ok(Arc::clone(&self.flushed))
    }

    /// Sets or deletes a key between calls.
    pub(in crate::replay) fn change(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let bytes = self.store.state.change_now(key, value).map_err(Error::blocked)?;
        self.count_changes(bytes)
    }

    /// Keeps or discards the changes of the call that has just ended, depending on its outcome.
    pub(super) fn settle(&mut self, decision: Decision) -> Result<()> {
        let bytes = self.store.settle_state(decision);
        self.count_changes(bytes)
    }

    fn count_changes(&mut self, bytes: usize) -> Result<()> {
        self.has_changed |= bytes > 0;
        self.buffered_bytes += bytes;
        if self.buffered_bytes >= REPLAY_CHANGES_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// The first timer that is due by these clocks and whose key is not `held`. It stays in the state until it fires.
    pub(in crate::replay) fn next_timer(
        &mut self,
        clocks: Clocks,
        held: &HeldKeys,
    ) -> Result<Option<Timer>> {
        let is_held = |hash: &u64| held.get(hash).is_some();
        let freed = self.held.difference(held).copied().collect();
        self.store.state.due.release(Some(freed), |hash| is_held(&hash));
        self.held.clone_from(held);
        self.expire_until_timer(|state| {
            state.next_due(clocks, |key| Some(key_hash(key)).filter(is_held))
        })
    }

    /// The first timer of one key that is due by these clocks, and does not come after the `recorded` one.
    pub(super) fn next_timer_of_key(
        &mut self,
        key: &[u8],
        clocks: Clocks,
        recorded: Option<&Timer>,
    ) -> Result<Option<Timer>> {
        self.expire_until_timer(|state| state.next_due_of_key(key, clocks, recorded, key_hash))
    }

    /// Removes the expired entries that `next_due` yields before its first timer, and returns that timer.
    fn expire_until_timer(
        &mut self,
        next_due: impl Fn(&mut StateBuffer) -> Result<Option<DueEntry>, ReadError>,
    ) -> Result<Option<Timer>> {
        loop {
            match next_due(&mut self.store.state).map_err(Error::blocked)? {
                Some(DueEntry::Expired(key)) => self.change(&key, None)?,
                Some(DueEntry::Timer(timer)) => return Ok(Some(timer)),
                None => return Ok(None),
            }
        }
    }

    /// Removes the version's counterpart of a recorded timer, without a call.
    pub(in crate::replay) fn remove_timer(&mut self, recorded: &Timer) -> Result<()> {
        let Timer { key, entry, at, .. } = recorded;
        match self.store.state.timer(key, &entry.name).map_err(Error::blocked)? {
            Some(own) if own.at == *at => self.change(&StateKey::entry(key, &entry.name), None),
            _ => Ok(()),
        }
    }

    /// Accounts for a timer that fired `at` a time and sent HTTP requests, but that this version does not fire then. The
    /// version may only have postponed it, so the key's next timer of the same kind is marked, and its requests are withheld.
    pub(in crate::replay) fn note_requests_sent(
        &mut self,
        key: &[u8],
        name: &str,
        at: Timestamp,
    ) -> Result<()> {
        self.store.state.rearm(key, name, at).map_err(Error::blocked)
    }
}

/// Adds keys to a private state that serves as a set. Unlike a `HashSet`, it may exceed the memory.
pub(in crate::replay) fn add_keys<'a>(
    set: &LaneState,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Result<()> {
    Ok(set.restore(keys.map(|key| (Bytes::copy_from_slice(key), Some(Bytes::new()))))?)
}
