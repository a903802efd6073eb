//! Detects state that a replayed version ignores, as it would after renaming it.
//!
//! **Problem.** A replay starts from the state that the faulty version has left. If the fix keeps
//! its balances under other names, it starts them at zero, and the repair would replace right
//! results with wrong ones.
//!
//! **Approach.** The broker cannot see a rename, but it sees the symptom: the lane has updated
//! names that exist at the start of the range, and the replayed version *touches* (reads, writes or
//! deletes) none of them.
//!
//! A fix may rename only a part of the state, so names are grouped into *kinds* by their first
//! word. Before the replay, a sample of each kind's names is drawn from the lane's recorded
//! changes. A kind counts as read once the module touches any name of its sample.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use logmill_model::{Clocks, Due, Entry, HttpCall, Timer, Timestamp};
use logmill_state::internal::StateKey;
use logmill_state::store::{DiskReads, LaneState};
use logmill_wasm::{CallProgress, Claim, Declared, StateBackend, StateError, StateLimitExceeded};

use super::PrivateState;
use crate::replay::Result;
use crate::spill::entries;

/// The maximum number of kinds that are sampled in one lane. The limit matters if each key is a
/// kind of its own.
const KINDS_MAX: usize = 1000;
/// The number of recorded changes from which the sample of one kind is drawn.
const SAMPLED_CHANGES: usize = 64;

/// The sampled names of each kind that the module has not touched yet, by kind.
pub(in crate::replay) type UntouchedNames = BTreeMap<String, HashSet<String>>;

/// Draws a sample of names for each kind of state, from the keys that a lane has set.
pub(in crate::replay) struct NameSampler<'a> {
    /// The state with which the range starts.
    start: &'a LaneState,
    /// The kinds of names in the range's initial state whose samples are incomplete, each with the
    /// number of changes that it still needs.
    wanted: BTreeMap<String, usize>,
    pub(in crate::replay) samples: UntouchedNames,
}

/// Returns the name that the module uses for a stored key or entry, or `None` for the broker's own
/// keys.
fn name_of(key: &[u8]) -> Option<&str> {
    match StateKey::decode(key)? {
        StateKey::Plain(name) | StateKey::Entry { name, .. } => Some(name),
        StateKey::Row { .. } | StateKey::Index { .. } => None,
    }
}

impl<'a> NameSampler<'a> {
    /// Creates a sampler for the kinds of names in the state `start`, up to [`KINDS_MAX`].
    pub(in crate::replay) fn new(start: &'a LaneState) -> Result<Self> {
        let plain_end = Bytes::from_static(StateKey::PLAIN_END);
        let stream_entries =
            entries(start, plain_end.clone(), Bytes::from_static(StateKey::MODULE_END));
        let plain_keys = entries(start, Bytes::new(), plain_end);

        let mut wanted = BTreeMap::new();
        // Entries are first, since they have few kinds.
        for entry in stream_entries.chain(plain_keys) {
            if let Some(kind) = name_of(&entry?.0).map(Timer::kind_of)
                && !wanted.contains_key(kind)
            {
                wanted.insert(kind.to_owned(), SAMPLED_CHANGES);
            }
            if wanted.len() == KINDS_MAX {
                break;
            }
        }
        Ok(Self { start, wanted, samples: BTreeMap::new() })
    }

    /// Whether no further key can change the samples.
    pub(in crate::replay) fn is_complete(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Adds the name of a key that the lane has set to the sample of its kind, if the key existed
    /// at the start of the range.
    pub(in crate::replay) fn add(&mut self, key: &Bytes) -> Result<()> {
        let Some(name) = name_of(key) else { return Ok(()) };
        let kind = Timer::kind_of(name);
        let Some(remaining) = self.wanted.get_mut(kind) else { return Ok(()) };
        if !self.start.read_for_update(key, &mut DiskReads::default(), |value| value.is_some())? {
            return Ok(());
        }

        let names = self.samples.entry(kind.to_owned()).or_default();
        names.insert(name.to_owned());
        *remaining -= 1;
        if *remaining == 0 {
            self.wanted.remove(kind);
        }
        Ok(())
    }
}

impl PrivateState {
    /// Counts a kind as read if `name` is in its sample.
    fn touch(&mut self, name: &str) {
        let kind = Timer::kind_of(name);
        if self.untouched.get(kind).is_some_and(|names| names.contains(name)) {
            self.untouched.remove(kind);
        }
    }
}

/// Passes each call on to the store, and notes the name that it touches.
impl StateBackend for PrivateState {
    fn get(&mut self, key: &str) -> Result<Option<&[u8]>, StateError> {
        self.touch(key);
        self.store.get(key)
    }

    fn set(&mut self, key: &str, value: &[u8]) -> Result<(), StateError> {
        self.touch(key);
        self.store.set(key, value)
    }

    fn delete(&mut self, key: &str) -> Result<(), StateError> {
        self.touch(key);
        self.store.delete(key)
    }

    fn check_claims(&mut self) -> Result<(), StateError> {
        self.store.check_claims()
    }

    fn claim(&mut self, key: &[u8]) -> Result<Claim, StateLimitExceeded> {
        self.store.claim(key)
    }

    fn get_entry(&mut self, name: &str) -> Result<Option<&[u8]>, StateError> {
        self.touch(name);
        self.store.get_entry(name)
    }

    fn set_entry(&mut self, name: &str, value: &[u8], due: Option<Due>) -> Result<(), StateError> {
        self.touch(name);
        self.store.set_entry(name, value, due)
    }

    fn delete_entry(&mut self, name: &str) -> Result<(), StateError> {
        self.touch(name);
        self.store.delete_entry(name)
    }

    fn scan_entries(
        &mut self,
        prefix: &str,
        after: Option<&str>,
        max: u32,
    ) -> Result<Vec<Entry>, StateError> {
        let found = self.store.scan_entries(prefix, after, max)?;
        for entry in &found {
            self.touch(&entry.name);
        }
        Ok(found)
    }

    fn declare(&mut self, name: &str, layout: &str) -> Result<Declared, StateError> {
        self.store.declare(name, layout)
    }

    fn table_row(&mut self, topic: &str, key: &[u8]) -> Result<Option<&[u8]>, StateError> {
        self.store.table_row(topic, key)
    }

    fn fetch(&mut self, call: HttpCall) -> Result<CallProgress, StateError> {
        self.store.fetch(call)
    }

    fn event_time(&self) -> Timestamp {
        self.store.event_time()
    }

    fn clocks(&self) -> Clocks {
        self.store.clocks()
    }

    fn disk_time(&self) -> Duration {
        self.store.disk_time()
    }
}
