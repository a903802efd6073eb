//! Finds the entries of a stream module's state that are due, in order.
//!
//! An *entry* is a named value in the state of a record key. It can have a due time on one of two
//! clocks, processing time or event time. Once that clock has passed the time, the entry fires as a
//! timer or expires.
//!
//! The lane's state has an *index* of the entries by due time. [`DueEntries`] keeps the beginning
//! of that index in memory, in one *window* per clock. So a record costs no scan, and a scan never
//! starts before entries that were already removed. An entry is *filed* under the time at which a
//! window lists it.
//!
//! A due entry whose key has a parked record is *held*: it is set aside until that record's clocks
//! have passed it, or until the key is free.
//!
//! A timeout moves later with each record of its key. Such a *postponed* entry stays filed under
//! its old time until a clock passes that time, or the run ends.

mod lookup;

use std::collections::BTreeSet;

use bytes::Bytes;
use itertools::Itertools as _;
use logmill_model::{ChunkMap, Clocks, Due, Entry, TimeDomain, Timer, Timestamp};
use logmill_state::internal::{DueTime, StateKey, StoredEntry};
use logmill_state::store::InlineKey;

use crate::limits::{DUE_HELD_BYTES, DUE_WINDOW_BYTES};

/// The memory of an index key in a window, in bytes, in addition to the state key of its entry.
const KEY_OVERHEAD_BYTES: usize = 74;
/// The additional memory of an index key whose entry is held, in bytes.
const HELD_OVERHEAD_BYTES: usize = 64;

/// The beginning of a lane's index by due time. The default value has read nothing yet.
#[derive(Default)]
pub struct DueEntries {
    /// One window for each clock, indexed by [`TimeDomain`].
    windows: [Window; 2],
    held: Held,
    /// Whether the state may list timers that a repair has armed again; `None` until that is read.
    pub(super) has_rearmed: Option<bool>,
}

/// The index keys of the held entries. Some of these entries may since have been changed or
/// removed.
#[derive(Default)]
struct Held {
    /// The index keys of the held entries, each paired with the hash of its record key, by which a
    /// parked record blocks it.
    keys: BTreeSet<(u64, IndexKey)>,
    /// For each clock, the number of held entries with each due time.
    times: [ChunkMap<Timestamp, u64>; 2],
    /// The hashes of the record keys whose entries became held since entries were last released.
    /// The next release checks them too, since such a key may have no parked record.
    added: Vec<u64>,
    /// The memory of the held keys, in bytes.
    bytes: usize,
    /// The memory of the held keys at which the current run must end, in bytes; `None` for no
    /// limit.
    bytes_max: Option<usize>,
}

/// The beginning of the index of one clock, as far as it was read into memory, without the keys of
/// held entries.
#[derive(Default)]
struct Window {
    keys: BTreeSet<IndexKey>,
    /// The memory of `keys`, in bytes.
    bytes: usize,
    end: WindowEnd,
    /// The earliest time under which a postponed entry is filed; `None` if no entry is postponed.
    postponed: Option<Timestamp>,
}

/// A decoded key of the index. It sorts in the same order as the encoded key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct IndexKey {
    domain: TimeDomain,
    at: Timestamp,
    /// The state key of the entry.
    entry: InlineKey,
}

/// How much of the index a window covers.
#[derive(Default)]
enum WindowEnd {
    /// The window covers nothing.
    #[default]
    Unread,
    /// The window covers the index up to and including this key.
    Including(IndexKey),
    /// The window covers the whole index of its clock.
    Complete,
}

/// An entry that is due. It stays in the state until the caller removes it.
#[derive(Debug, PartialEq, Eq)]
pub enum DueEntry {
    Timer(Timer),
    /// The time to live of the entry with this state key has passed.
    Expired(Bytes),
}

impl DueEntries {
    fn window(&mut self, domain: TimeDomain) -> &mut Window {
        &mut self.windows[domain as usize]
    }

    fn needs_refill(&self) -> bool {
        self.windows.iter().any(Window::needs_refill)
    }

    /// Updates the windows after the due time of the entry with this state key has changed. `None`
    /// means that it has no due time.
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

    /// Lets an entry stay `filed` under an earlier time than its new `due` time. Returns `false` if
    /// it must be refiled now.
    pub(super) fn postpone(&mut self, filed: Option<DueTime>, due: Option<DueTime>) -> bool {
        let (Some((domain, filed)), Some((due_domain, due_at))) = (filed, due) else {
            return false;
        };
        // A held entry is in no window, so nothing would lead back to it.
        if due_domain != domain || due_at <= filed || !self.held.keys.is_empty() {
            return false;
        }
        let earliest = self.window(domain).postponed.get_or_insert(filed);
        *earliest = filed.min(*earliest);
        true
    }

    /// Returns the earliest due time on each clock, indexed by [`TimeDomain`], without the held
    /// entries. A time is `None` if there is no entry, and [`Timestamp::ZERO`] if the index has not
    /// been read.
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

    /// Returns the `clocks`, each set back to the earliest due time of an entry that is not held,
    /// if that is earlier.
    pub(crate) fn swept_clocks(&self, clocks: Clocks) -> Clocks {
        let next = TimeDomain::ALL.into_iter().zip(self.next_times());
        next.fold(clocks, |clocks, (domain, at)| at.map_or(clocks, |at| clocks.held_at(domain, at)))
    }

    /// Returns the `clocks`, each set back to the earliest due time of any entry, held or not, if
    /// that is earlier.
    pub(crate) fn settled_clocks(&self, clocks: Clocks) -> Clocks {
        let held = TimeDomain::ALL.into_iter().zip(&self.held.times);
        let held = held.filter_map(|(domain, times)| Some((domain, *times.first_key()?)));
        held.fold(self.swept_clocks(clocks), |clocks, (domain, at)| clocks.held_at(domain, at))
    }

    /// Returns the memory of the held entries in bytes, for the lane's memory budget. Allows the
    /// next run to hold [`DUE_HELD_BYTES`] more.
    pub(crate) fn charge_held(&mut self) -> u64 {
        self.held.bytes_max = Some(self.held.bytes + DUE_HELD_BYTES);
        self.held.bytes as u64
    }

    /// Whether the run has held as many entries as it may until they are
    /// [charged](Self::charge_held) to the memory budget.
    pub(crate) fn is_held_full(&self) -> bool {
        self.held.bytes_max.is_some_and(|max| self.held.bytes >= max)
    }

    /// Stops holding the entries of the key hashes for which `is_parked` is false. `freed` has the
    /// hashes that have lost a parked record since the last release, or is `None` to check all.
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
        let bytes = size(&key);
        let IndexKey { domain, at, .. } = key;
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

    /// Returns the first index key that is held under a key hash on the clock `domain`, or on a
    /// later clock if there is none.
    fn first_from(&self, hash: u64, domain: TimeDomain) -> Option<&IndexKey> {
        let from = (hash, IndexKey::new((domain, Timestamp::ZERO), &[]));
        self.keys.range(from..).next().filter(|(found, _)| *found == hash).map(|(_, key)| key)
    }

    /// Returns the first index key that is held under a key hash and is due by these clocks.
    fn first_due(&self, hash: u64, clocks: Clocks) -> Option<&IndexKey> {
        earliest_due(TimeDomain::ALL.map(|domain| self.first_from(hash, domain)), clocks)
    }
}

impl Window {
    fn needs_refill(&self) -> bool {
        self.keys.is_empty() && !matches!(self.end, WindowEnd::Complete)
    }

    /// Whether the window may cover index keys with this due time.
    fn may_cover(&self, at: Timestamp) -> bool {
        match &self.end {
            WindowEnd::Unread => false,
            WindowEnd::Including(last) => at <= last.at,
            WindowEnd::Complete => true,
        }
    }

    /// Adds an index key if the window covers it. Shortens the window if it exceeds its memory
    /// limit.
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

/// Converts a stored entry with its state key to a timer; `None` if the entry is not a timer.
pub fn to_timer(entry_key: &[u8], stored: StoredEntry) -> Option<Timer> {
    let StoredEntry { value, due, hops, depth, lineage } = stored;
    let Due { domain, at, .. } = due.filter(|due| due.is_timer)?;
    let StateKey::Entry { key, name } = StateKey::decode(entry_key)? else { return None };
    let entry = Entry { name: name.to_owned(), value };
    Some(Timer { key: key.into(), entry, domain, at, hops, depth, lineage })
}

/// Returns the earlier of two index keys by time, record key and name, counting only those that are
/// due by these clocks.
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

/// Returns the record key to which the entry of an index key belongs.
fn record_key(index: &IndexKey) -> Vec<u8> {
    match StateKey::decode(&index.entry) {
        Some(StateKey::Entry { key, .. }) => key,
        _ => Vec::new(),
    }
}

/// Returns the memory of an index key, in bytes.
fn size(key: &IndexKey) -> usize {
    KEY_OVERHEAD_BYTES + key.entry.len()
}
