//! The private copy of a lane's state on which a replayed version runs.
//!
//! The copy may be on disk, so changes are collected in a buffer, and *flushed* to it from time to
//! time. A record key is *held* while a record with that key awaits a retry; its timers do not fire
//! meanwhile.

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

/// A private copy of a lane's state, with a buffer of its recent changes.
pub(in crate::replay) struct PrivateState {
    /// The store that the module reads and writes: the buffer in front of the state, and the
    /// claims.
    pub(in crate::replay) store: Buffered<ReplayClaims>,
    /// The state without the buffered changes.
    flushed: Arc<LaneState>,
    /// The size of the buffered changes, in bytes.
    buffered_bytes: usize,
    /// Whether any change was kept, in this state or in one that it has replaced.
    pub(in crate::replay) has_changed: bool,
    /// A set that receives the key of each flushed change. A repair uses it to compare only the
    /// changed keys. `None` if keys are not tracked.
    pub(in crate::replay) changed_keys: Option<Arc<LaneState>>,
    /// A sample of the key names that the lane has updated, and that the module has not used yet.
    /// It serves to [detect state that the version ignores](super::unread). Empty except in a
    /// repair's first pass over its range.
    pub(in crate::replay) untouched: UntouchedNames,
    /// The record keys that were held during the last search for a due timer.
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

    /// Replaces the state, and discards the buffered changes. The claims stay.
    pub(in crate::replay) fn replace(&mut self, state: Arc<LaneState>) {
        self.store.state = StateBuffer::new(Arc::clone(&state));
        self.flushed = state;
        self.buffered_bytes = 0;
    }

    /// Applies the buffered changes to the state, and returns the state. May write to the disk.
    pub(in crate::replay) fn flush(&mut self) -> Result<Arc<LaneState>> {
        let changes = self.store.state.apply().map_err(Error::blocked)?;
        if let Some(keys) = &self.changed_keys {
            add_keys(keys, changes.logged().map(|change| change.key))?;
        }
        self.buffered_bytes = 0;
        Ok(Arc::clone(&self.flushed))
    }

    /// Sets a key, or deletes it if `value` is `None`. Must be called between module calls.
    pub(in crate::replay) fn change(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let bytes = self.store.state.change_now(key, value).map_err(Error::blocked)?;
        self.count_changes(bytes)
    }

    /// Keeps or discards the changes of the call that has just ended, depending on its outcome.
    pub(super) fn settle(&mut self, decision: Decision) -> Result<()> {
        let bytes = self.store.settle_state(decision);
        self.count_changes(bytes)
    }

    /// Adds to the size of the buffered changes, and flushes them once they reach
    /// [`REPLAY_CHANGES_BYTES`].
    fn count_changes(&mut self, bytes: usize) -> Result<()> {
        self.has_changed |= bytes > 0;
        self.buffered_bytes += bytes;
        if self.buffered_bytes >= REPLAY_CHANGES_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// Returns the first timer that is due by these clocks and whose key is not `held`. The timer
    /// stays in the state until it fires. Expired entries that precede it are removed.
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

    /// Returns the first timer of one record key that is due by these clocks, and that does not
    /// sort after the `recorded` timer. Expired entries that precede it are removed.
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

    /// Removes the version's timer that has the key, name and time of a `recorded` one, without
    /// firing it. Does nothing if there is none.
    pub(in crate::replay) fn remove_timer(&mut self, recorded: &Timer) -> Result<()> {
        let Timer { key, entry, at, .. } = recorded;
        match self.store.state.timer(key, &entry.name).map_err(Error::blocked)? {
            Some(own) if own.at == *at => self.change(&StateKey::entry(key, &entry.name), None),
            _ => Ok(()),
        }
    }

    /// Records that a timer fired at the time `at` in the lane and sent HTTP requests, but does not
    /// fire then in this version.
    ///
    /// The version may only have postponed the timer. So the key's next timer whose name begins
    /// with the same word is flagged, and the broker will not send its requests without an
    /// operator's decision.
    pub(in crate::replay) fn note_requests_sent(
        &mut self,
        key: &[u8],
        name: &str,
        at: Timestamp,
    ) -> Result<()> {
        self.store.state.rearm(key, name, at).map_err(Error::blocked)
    }
}

/// Adds keys to a scratch state that serves as a set. Unlike a `HashSet`, it can spill to disk.
pub(in crate::replay) fn add_keys<'a>(
    set: &LaneState,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Result<()> {
    Ok(set.restore(keys.map(|key| (Bytes::copy_from_slice(key), Some(Bytes::new()))))?)
}
