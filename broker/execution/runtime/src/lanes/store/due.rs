//! Finds the entries that are due, in order.
//!
//! The lane's state has an index by due time. [`DueEntries`] keeps its beginning in memory, so that a
//! record costs no scan, and a scan never starts before entries that were already removed. A due entry
//! whose key has a parked record is *held*: it is set aside until that record's clocks have passed it, or
//! until the key is free.
//!
//! A timeout moves later with each record of its key. Such a *postponed* entry stays filed under its
//! old time until a clock passes that time, or the run ends.

mod lookup;

use std::collections::BTreeSet;

use bytes::Bytes;
use itertools::Itertools as _;
use logmill_model::{ChunkMap, Clocks, Due, Entry, TimeDomain, Timer, Timestamp};
use logmill_state::internal::{DueTime, StateKey, StoredEntry};
use logmill_state::store::InlineKey;

use crate::limits::{DUE_HELD_BYTES, DUE_WINDOW_BYTES};

/// The memory of an index key besides the key of its entry.
const KEY_OVERHEAD_BYTES: usize = 74;
/// What a held one takes in addition.
const HELD_OVERHEAD_BYTES: usize = 64;

/// The beginning of a lane's index by due time. The default value has read nothing yet.
#[derive(Default)]
pub struct DueEntries {
    /// By [`TimeDomain`].
    windows: [Window; 2],
    held: Held,
    /// Whether the state may list timers that a repair has armed again; `None` until that is read.
    pub(super) has_rearmed: Option<bool>,
}

/// The index keys of held entries. Some may be obsolete.
#[derive(Default)]
struct Held {
    /// With the hash of their parked key.
    keys: BTreeSet<(u64, IndexKey)>,
    /// The number of those keys for each due time, by [`TimeDomain`].
    times: [ChunkMap<Timestamp, u64>; 2],
    /// The hashes that were added since the last release. They may have no parked record.
    added: Vec<u64>,
    bytes: usize,
    /// The size at which the current run ends.
    bytes_max: Option<usize>,
}

/// All index keys of one clock up to `end`, except those of held entries.
#[derive(Default)]
struct Window {
    keys: BTreeSet<IndexKey>,
    bytes: usize,
    end: WindowEnd,
    /// The earliest time under which a postponed entry is filed.
    postponed: Option<Timestamp>,
}

/// A decoded key of the index, in the same order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct IndexKey {
    domain: TimeDomain,
    at: Timestamp,
    entry: InlineKey,
}

#[derive(Default)]
enum WindowEnd {
    #[default]
    Unread,
    Including(IndexKey),
    Complete,
}

/// An entry that is due. It stays in the state until the caller removes it.
#[derive(Debug, PartialEq, Eq)]
pub enum DueEntry {
    Timer(Timer),
    /// The time to live of the entry with this encoded key has passed.
    Expired(Bytes),
}

impl DueEntries {
    fn window(&mut self, domain: TimeDomain) -> &mut Window {
        &mut self.windows[domain as usize]
    }

    fn needs_refill(&self) -> bool {
        self.windows.iter().any(Window::needs_refill)
    }

    /// Follows a change of an entry's due time.
    pub(super) fn refile(&mut self, entry: &[u8], from: Option<DueTime>, to: Option<DueTime>) {
        if from == to {
            return;
        }
        if let Some(due @ (domain, at)) = from
            && self.window(domain).may_cover(at)
        {
            self.window(domain).remove(&IndexKey::new(due, entry));
        }
        if let Some(due @ (domain, at)) = to
            && self.window(domain).may_cover(at)
        {
            self.window(domain).insert(IndexKey::new(due, entry));
        }
    }

    /// Lets an entry stay filed under an earlier time than its new one. Returns `false` if it must be
    /// refiled now.
    pub(super) fn postpone(&mut self, filed: Option<DueTime>, due: Option<DueTime>) -> bool {
        let Some(((domain, filed), due)) = filed.zip(due) else { return false };
        // A held entry is in no window, so nothing would lead back to it.
        if due.0 != domain || due.1 <= filed || !self.held.keys.is_empty() {
            return false;
        }
        let earliest = self.window(domain).postponed.get_or_insert(filed);
        *earliest = filed.min(*earliest);
        true
    }

    /// The earliest due time of each clock, without held entries. `Timestamp::ZERO` if it is unknown.
    pub fn next_times(&self) -> [Option<Timestamp>; 2] {
        self.windows.each_ref().map(|window| match (window.keys.first(), &window.end) {
            (Some(key), _) | (None, WindowEnd::Including(key)) => Some(key.at),
            (None, WindowEnd::Unread) => Some(Timestamp::ZERO),
            (None, WindowEnd::Complete) => None,
        })
    }

    /// Whether an entry that is not held may be due by these clocks.
    pub(crate) fn has_due(&self, clocks: Clocks) -> bool {
        let mut next = TimeDomain::ALL.into_iter().zip(self.next_times());
        next.any(|(domain, at)| at.is_some_and(|at| clocks.get(domain) > at))
    }

    /// The `clocks`, held back to the earliest due times of the entries that are not held.
    pub(crate) fn swept_clocks(&self, clocks: Clocks) -> Clocks {
        let next = TimeDomain::ALL.into_iter().zip(self.next_times());
        next.fold(clocks, |clocks, (domain, at)| at.map_or(clocks, |at| clocks.held_at(domain, at)))
    }

    /// The `clocks`, held back to the earliest due times.
    pub(crate) fn settled_clocks(&self, clocks: Clocks) -> Clocks {
        let held = TimeDomain::ALL.into_iter().zip(&self.held.times);
        let held = held.filter_map(|(domain, times)| Some((domain, *times.first_key()?)));
        held.fold(self.swept_clocks(clocks), |clocks, (domain, at)| clocks.held_at(domain, at))
    }

    /// Returns the memory of the held entries in bytes, to be charged before a run adds more.
    pub(crate) fn charge_held(&mut self) -> u64 {
        self.held.bytes_max = Some(self.held.bytes + DUE_HELD_BYTES);
        self.held.bytes as u64
    }

    /// Whether no more entries should be held until they are [charged](Self::charge_held).
    pub(crate) fn is_held_full(&self) -> bool {
        self.held.bytes_max.is_some_and(|max| self.held.bytes >= max)
    }

    /// Returns the entries of the key hashes that are not `is_parked` to the other due entries. `freed` has
    /// the hashes that have lost a parked record since the last call; `None` checks all.
    pub fn release(&mut self, freed: Option<Vec<u64>>, is_parked: impl Fn(u64) -> bool) {
        let mut hashes = std::mem::take(&mut self.held.added);
        match freed {
            Some(freed) => hashes.extend(freed),
            None => hashes = self.held.keys.iter().map(|(hash, _)| *hash).dedup().collect(),
        }
        for hash in hashes.into_iter().filter(|hash| !is_parked(*hash)) {
            while let Some(key) = self.held.first_from(hash, TimeDomain::ALL[0]).cloned() {
                self.held.remove(hash, &key);
                self.window(key.domain).insert(key);
            }
        }
    }

    fn hold(&mut self, key_hash: u64, key: IndexKey) {
        self.window(key.domain).remove(&key);
        self.held.insert(key_hash, key);
    }
}

impl Held {
    fn insert(&mut self, hash: u64, key: IndexKey) {
        let (bytes, domain, at) = (size(&key), key.domain, key.at);
        if self.keys.insert((hash, key)) {
            self.bytes += bytes + HELD_OVERHEAD_BYTES;
            self.times[domain as usize].increment(&at);
            self.added.push(hash);
        }
    }

    fn remove(&mut self, hash: u64, key: &IndexKey) {
        if self.keys.remove(&(hash, key.clone())) {
            self.bytes -= size(key) + HELD_OVERHEAD_BYTES;
            self.times[key.domain as usize].decrement(&key.at);
        }
    }

    /// The first index key of a hash on this clock, or on a later one if it has none.
    fn first_from(&self, hash: u64, domain: TimeDomain) -> Option<&IndexKey> {
        let from = (hash, IndexKey::new((domain, Timestamp::ZERO), &[]));
        self.keys.range(from..).next().filter(|(found, _)| *found == hash).map(|(_, key)| key)
    }

    /// The first index key of a hash that is due.
    fn first_due(&self, hash: u64, clocks: Clocks) -> Option<&IndexKey> {
        earliest_due(TimeDomain::ALL.map(|domain| self.first_from(hash, domain)), clocks)
    }
}

impl Window {
    fn needs_refill(&self) -> bool {
        self.keys.is_empty() && !matches!(self.end, WindowEnd::Complete)
    }

    /// Whether keys with this time may be before its end.
    fn may_cover(&self, at: Timestamp) -> bool {
        match &self.end {
            WindowEnd::Unread => false,
            WindowEnd::Including(last) => at <= last.at,
            WindowEnd::Complete => true,
        }
    }

    fn insert(&mut self, key: IndexKey) {
        let is_covered = match &self.end {
            WindowEnd::Unread => false,
            WindowEnd::Including(last) => key <= *last,
            WindowEnd::Complete => true,
        };
        let bytes = size(&key);
        if is_covered && self.keys.insert(key) {
            self.bytes += bytes;
        }
        while self.bytes > DUE_WINDOW_BYTES
            && let Some(last) = self.keys.pop_last()
        {
            self.bytes -= size(&last);
            self.end = self.keys.last().cloned().map_or(WindowEnd::Unread, WindowEnd::Including);
        }
    }

    fn remove(&mut self, key: &IndexKey) {
        if self.keys.remove(key) {
            self.bytes -= size(key);
        }
    }
}

/// The timer that an entry is, if it is one.
pub fn to_timer(entry_key: &[u8], stored: StoredEntry) -> Option<Timer> {
    let StoredEntry { value, due, hops, depth } = stored;
    let Due { domain, at, .. } = due.filter(|due| due.is_timer)?;
    let StateKey::Entry { key, name } = StateKey::decode(entry_key)? else { return None };
    let entry = Entry { name: name.to_owned(), value };
    Some(Timer { key: key.into(), entry, domain, at, hops, depth })
}

/// Of these index keys, the first by time, key and name among those that are due.
fn earliest_due(keys: [Option<&IndexKey>; 2], clocks: Clocks) -> Option<&IndexKey> {
    let due = keys.into_iter().flatten().filter(|key| clocks.get(key.domain) > key.at);
    due.min_by_key(|key| (key.at, &key.entry, key.domain))
}

impl IndexKey {
    fn new((domain, at): DueTime, entry: &[u8]) -> Self {
        Self { domain, at, entry: entry.into() }
    }

    fn decode(key: &[u8]) -> Option<Self> {
        let StateKey::Index { domain, at, entry } = StateKey::decode(key)? else { return None };
        Some(Self::new((domain, at), entry))
    }

    fn encode(&self) -> Vec<u8> {
        let mut key = Vec::new();
        StateKey::put_index(&mut key, (self.domain, self.at), &self.entry);
        key
    }
}

fn record_key(index: &IndexKey) -> Vec<u8> {
    match StateKey::decode(&index.entry) {
        Some(StateKey::Entry { key, .. }) => key,
        _ => Vec::new(),
    }
}

fn size(key: &IndexKey) -> usize {
    KEY_OVERHEAD_BYTES + key.entry.len()
}
