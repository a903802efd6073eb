//! Finds the entries that are due, in order.
//!
//! The lane's state has an index by due time. [`DueEntries`] keeps its beginning in memory, so that a
//! record costs no scan, and a scan never starts before entries that were already removed. A due entry
//! whose key has a parked record is *held*: it is set aside until that record's clocks have passed it, or
//! until the key is free.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;

use bytes::Bytes;
use logmill_model::{Clocks, Due, Entry, TimeDomain, Timer, Timestamp};
use logmill_state::internal::{StateKey, StoredEntry};

use super::state::{ReadError, StateBuffer};
use crate::limits::{DUE_HELD_BYTES, DUE_WINDOW_BYTES};

/// The index keys that one scan adds to a window.
const REFILL_MAX: usize = 1024;
/// The memory of an index key besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The beginning of a lane's index by due time. The default value has read nothing yet.
#[derive(Default)]
pub struct DueEntries {
    /// By [`TimeDomain`].
    windows: [Window; 2],
    /// The index keys of held entries by the hash of their parked key. Some may be obsolete.
    held: HashMap<u64, BTreeSet<Bytes>>,
    held_bytes: usize,
}

/// All index keys of one clock up to `end`, except those of held entries.
#[derive(Default)]
struct Window {
    keys: BTreeSet<Bytes>,
    bytes: usize,
    end: WindowEnd,
}

#[derive(Default)]
enum WindowEnd {
    #[default]
    Unread,
    Including(Bytes),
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
    /// Follows a change of the lane's state.
    pub(super) fn update(&mut self, key: &Bytes, is_present: bool) {
        if !StateKey::is_derived(key) {
            return;
        }
        let Some((domain, ..)) = split(key) else { return };
        let window = &mut self.windows[domain as usize];
        if is_present { window.insert(key.clone()) } else { window.remove(key) }
    }

    /// The earliest due time of each clock, without held entries. `Timestamp::ZERO` if it is unknown.
    pub fn next_times(&self) -> [Option<Timestamp>; 2] {
        self.windows.each_ref().map(|window| match (window.keys.first(), &window.end) {
            (Some(key), _) | (None, WindowEnd::Including(key)) => split(key).map(|(_, at, _)| at),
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
        let held =
            self.held.values().flat_map(first_of_each).flatten().filter_map(|key| split(key));
        held.fold(self.swept_clocks(clocks), |clocks, (domain, at, _)| clocks.held_at(domain, at))
    }

    /// Whether no more entries should be held.
    pub(crate) fn is_held_full(&self) -> bool {
        self.held_bytes >= DUE_HELD_BYTES
    }

    /// Returns the entries of the key hashes that are not `is_parked` to the other due entries.
    pub fn release(&mut self, is_parked: impl Fn(u64) -> bool) {
        let released: Vec<_> = self.held.extract_if(|key_hash, _| !is_parked(*key_hash)).collect();
        for key in released.into_iter().flat_map(|(_, keys)| keys) {
            self.held_bytes -= size(&key);
            self.update(&key, true);
        }
    }

    fn hold(&mut self, key_hash: u64, key: Bytes) {
        self.update(&key, false);
        let bytes = size(&key);
        if self.held.entry(key_hash).or_default().insert(key) {
            self.held_bytes += bytes;
        }
    }
}

impl Window {
    fn insert(&mut self, key: Bytes) {
        let is_covered = match &self.end {
            WindowEnd::Unread => false,
            WindowEnd::Including(last) => key <= last,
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

    fn remove(&mut self, key: &[u8]) {
        if self.keys.remove(key) {
            self.bytes -= size(key);
        }
    }
}

/// These methods are used between calls, so they see only settled changes.
impl StateBuffer {
    /// The first entry that is due by these clocks. Entries for whose record key `key_hash` returns a value
    /// are held instead. `None` also if too many are held.
    pub fn next_due(
        &mut self,
        clocks: Clocks,
        key_hash: impl Fn(&[u8]) -> Option<u64>,
    ) -> Result<Option<DueEntry>, ReadError> {
        while !self.due.is_held_full()
            && let Some(index) = self.first_due(clocks)?
        {
            if let Some(key_hash) = key_hash(&record_key(&index)) {
                self.due.hold(key_hash, index);
            } else if let Some(entry) = self.load(&index)? {
                return Ok(Some(entry));
            } else {
                self.due.update(&index, false);
            }
        }
        Ok(None)
    }

    /// The first entry of one key hash that is due by its clocks. The due entries before it are held too, under
    /// the `key_hash_of` their record key, until they are [released](DueEntries::release).
    pub fn next_due_of(
        &mut self,
        key_hash: u64,
        clocks: Clocks,
        key_hash_of: impl Fn(&[u8]) -> u64,
    ) -> Result<Option<DueEntry>, ReadError> {
        while let Some(index) = self.first_due(clocks)? {
            let owner = key_hash_of(&record_key(&index));
            let is_found = owner == key_hash && self.load(&index)?.is_some();
            self.due.hold(owner, index);
            if is_found {
                break;
            }
        }
        // An entry that was already held may precede it.
        while let Some(keys) = self.due.held.get(&key_hash) {
            let Some(index) = earliest_due(first_of_each(keys), clocks).cloned() else { break };
            if let Some(entry) = self.load(&index)? {
                return Ok(Some(entry));
            }
            self.due.held.entry(key_hash).or_default().remove(&index);
            self.due.held_bytes -= size(&index);
        }
        Ok(None)
    }

    /// The first index key that is due and not held.
    fn first_due(&mut self, clocks: Clocks) -> Result<Option<Bytes>, ReadError> {
        for domain in TimeDomain::ALL {
            self.refill(domain)?;
        }
        Ok(earliest_due(self.due.windows.each_ref().map(|window| window.keys.first()), clocks)
            .cloned())
    }

    /// Reads the next part of the index if a window is empty.
    fn refill(&mut self, domain: TimeDomain) -> Result<(), ReadError> {
        let window = &self.due.windows[domain as usize];
        let after = match &window.end {
            _ if !window.keys.is_empty() => return Ok(()),
            WindowEnd::Complete => return Ok(()),
            WindowEnd::Unread => None,
            WindowEnd::Including(last) => Some(last.clone()),
        };
        let prefix = StateKey::index_prefix(domain);
        let found = self.scan(&prefix, after.as_deref(), REFILL_MAX, DUE_WINDOW_BYTES / 4)?;
        let window = &mut self.due.windows[domain as usize];
        window.end = found
            .last()
            .map_or(WindowEnd::Complete, |(last, _)| WindowEnd::Including(last.clone()));
        // A copy does not keep a block of the disk cache in memory.
        found.into_iter().for_each(|(key, _)| window.insert(Bytes::copy_from_slice(&key)));
        Ok(())
    }

    /// Reads the entry of an index key; `None` if it no longer has that due time.
    fn load(&mut self, index: &Bytes) -> Result<Option<DueEntry>, ReadError> {
        let Some((domain, at, entry_key)) = split(index) else { return Ok(None) };
        let Some(value) = self.get(entry_key)? else { return Ok(None) };
        let stored = StoredEntry::decode(&value)?;
        Ok(match stored.due {
            Some(due) if (due.domain, due.at) != (domain, at) => None,
            Some(Due { is_timer: false, .. }) => {
                Some(DueEntry::Expired(index.slice_ref(entry_key)))
            }
            _ => to_timer(entry_key, stored).map(DueEntry::Timer),
        })
    }

    /// The timer that an entry is, if it is one.
    pub fn timer(&mut self, key: &[u8], name: &str) -> Result<Option<Timer>, ReadError> {
        let entry_key = StateKey::entry(key, name);
        let Some(value) = self.get(&entry_key)? else { return Ok(None) };
        Ok(to_timer(&entry_key, StoredEntry::decode(&value)?))
    }

    /// Sets or deletes a key outside any call. Returns the size of the change in bytes.
    pub fn change_now(&mut self, key: Bytes, value: Option<Bytes>) -> Result<usize, ReadError> {
        self.begin();
        self.change(key, value)?;
        Ok(self.keep())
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

/// The first index key of each clock, or of a later one if it has none.
fn first_of_each(keys: &BTreeSet<Bytes>) -> [Option<&Bytes>; 2] {
    TimeDomain::ALL.map(|domain| {
        let prefix = StateKey::index_prefix(domain);
        keys.range::<[u8], _>((Bound::Included(&prefix[..]), Bound::Unbounded)).next()
    })
}

/// Of these index keys, the first by time, key and name among those that are due.
fn earliest_due(keys: [Option<&Bytes>; 2], clocks: Clocks) -> Option<&Bytes> {
    let due = keys.into_iter().flatten().filter_map(|key| {
        let (domain, at, entry) = split(key)?;
        (clocks.get(domain) > at).then_some((at, entry, key))
    });
    due.min().map(|(.., key)| key)
}

/// The clock, the due time and the entry's key of an index key.
fn split(index: &[u8]) -> Option<(TimeDomain, Timestamp, &[u8])> {
    let StateKey::Index { domain, at, entry } = StateKey::decode(index)? else { return None };
    Some((domain, at, entry))
}

fn record_key(index: &[u8]) -> Vec<u8> {
    match split(index).and_then(|(.., entry)| StateKey::decode(entry)) {
        Some(StateKey::Entry { key, .. }) => key,
        _ => Vec::new(),
    }
}

fn size(key: &[u8]) -> usize {
    KEY_OVERHEAD_BYTES + key.len()
}
