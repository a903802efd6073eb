//! Finds the entries that are due, in order.
//!
//! The lane's state has an index by due time. [`DueEntries`] keeps its beginning in memory, so that a
//! record costs no scan, and a scan never starts before entries that were already removed. A due entry
//! whose key has a parked record is *held*: it is set aside until that record's clocks have passed it, or
//! until the key is free.
//!
//! A timeout moves later with each record of its key. Such a *postponed* entry stays filed under its
//! old time until a clock passes that time, or the run ends.

use std::collections::BTreeSet;

use bytes::Bytes;
use itertools::Itertools as _;
use logmill_model::{ChunkMap, Clocks, Due, Entry, TimeDomain, Timer, Timestamp};
use logmill_state::internal::{DueTime, StateKey, StoredEntry};
use logmill_state::store::InlineKey;

use super::state::{ReadError, StateBuffer};
use crate::limits::{DUE_HELD_BYTES, DUE_WINDOW_BYTES};

/// The index keys that one scan adds to a window.
const REFILL_MAX: usize = 1024;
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

/// These methods are used between calls, so they see only settled changes.
impl StateBuffer {
    /// The first entry that is due by these clocks. Entries for whose record key `key_hash` returns a value
    /// are held instead. `None` also if too many are held.
    pub fn next_due(
        &mut self,
        clocks: Clocks,
        key_hash: impl Fn(&[u8]) -> Option<u64>,
    ) -> Result<Option<DueEntry>, ReadError> {
        if !self.due.has_due(clocks) && !self.due.needs_refill() {
            return Ok(None);
        }
        while !self.due.is_held_full()
            && let Some(index) = self.first_due(clocks)?
        {
            if let Some(key_hash) = key_hash(&record_key(&index)) {
                self.due.hold(key_hash, index);
            } else if let Some(entry) = self.load(&index)? {
                return Ok(Some(entry));
            } else {
                self.due.window(index.domain).remove(&index);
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
        while let Some(index) = self.due.held.first_due(key_hash, clocks).cloned() {
            if let Some(entry) = self.load(&index)? {
                return Ok(Some(entry));
            }
            self.due.held.remove(key_hash, &index);
        }
        Ok(None)
    }

    /// As [`next_due_of`](Self::next_due_of), for the entries of one record key up to the timer `until`. For a replay,
    /// in which any number of entries of other keys may be overdue.
    pub fn next_due_of_key(
        &mut self,
        key: &[u8],
        clocks: Clocks,
        until: Option<&Timer>,
        key_hash_of: impl Fn(&[u8]) -> u64,
    ) -> Result<Option<DueEntry>, ReadError> {
        if self.due.held.keys.is_empty() && !self.due.has_due(clocks) && !self.due.needs_refill() {
            return Ok(None);
        }
        let prefix = StateKey::entry(key, "");
        let until = until.map(|timer| (timer.at, StateKey::entry(key, &timer.entry.name)));
        let is_reached = |index: &IndexKey| {
            until.as_ref().is_none_or(|(at, entry)| (index.at, &index.entry[..]) <= (*at, entry))
        };
        loop {
            let mut first = None;
            while let Some(index) = self.first_due(clocks)?.filter(is_reached) {
                if index.entry.starts_with(&prefix) {
                    first = Some(index);
                    break;
                }
                if self.due.held.bytes >= DUE_HELD_BYTES {
                    self.visit_entries(key, |entry, stored| {
                        let index =
                            stored.due.map(|due| IndexKey::new((due.domain, due.at), entry));
                        first = earliest_due([first.as_ref(), index.as_ref()], clocks).cloned();
                    })?;
                    break;
                }
                self.due.hold(key_hash_of(&record_key(&index)), index);
            }
            let key_hash = key_hash_of(key);
            let held = self.due.held.first_due(key_hash, clocks);
            let first = earliest_due([first.as_ref(), held], clocks).cloned();
            let Some(index) = first.filter(is_reached) else { return Ok(None) };
            if let Some(entry) = self.load(&index)? {
                return Ok(Some(entry));
            }
            self.due.window(index.domain).remove(&index);
            self.due.held.remove(key_hash, &index);
        }
    }

    /// Passes each entry of a record key to `visit`, with its encoded key.
    pub(super) fn visit_entries(
        &mut self,
        key: &[u8],
        mut visit: impl FnMut(&[u8], StoredEntry),
    ) -> Result<(), ReadError> {
        let prefix = StateKey::entry(key, "");
        let mut page = self.scan(&prefix, None, REFILL_MAX, DUE_WINDOW_BYTES)?;
        while let Some((last, _)) = page.last() {
            for (entry, value) in &page {
                visit(entry, StoredEntry::decode(value)?);
            }
            page = self.scan(&prefix, Some(last), REFILL_MAX, DUE_WINDOW_BYTES)?;
        }
        Ok(())
    }

    /// The first index key that is due and not held.
    fn first_due(&mut self, clocks: Clocks) -> Result<Option<IndexKey>, ReadError> {
        self.begin();
        let has_passed = |domain: TimeDomain| {
            self.due.windows[domain as usize].postponed.is_some_and(|at| clocks.get(domain) > at)
        };
        if self.due.needs_refill() || TimeDomain::ALL.into_iter().any(has_passed) {
            self.file_postponed();
        }
        for domain in TimeDomain::ALL {
            while self.due.window(domain).needs_refill() {
                self.refill(domain)?;
            }
        }
        Ok(earliest_due(self.due.windows.each_ref().map(|window| window.keys.first()), clocks)
            .cloned())
    }

    /// Discards the changes that were not kept, and makes the times of [`DueEntries`] exact. Until then,
    /// they may be too early.
    pub fn file_postponed(&mut self) {
        self.begin();
        self.table.file_postponed(&mut self.due);
        self.due.windows.iter_mut().for_each(|window| window.postponed = None);
    }

    /// Reads the next part of the index into an empty window, and applies the run's changes to it.
    fn refill(&mut self, domain: TimeDomain) -> Result<(), ReadError> {
        let after = match &self.due.window(domain).end {
            WindowEnd::Including(last) => Some(last.clone()),
            WindowEnd::Unread | WindowEnd::Complete => None,
        };
        let (prefix, encoded) =
            (StateKey::index_prefix(domain), after.as_ref().map(IndexKey::encode));
        let page = self.page(&prefix, encoded.as_deref(), REFILL_MAX, DUE_WINDOW_BYTES / 4)?;
        let window = self.due.window(domain);
        window.keys = page.entries().filter_map(|(key, _)| IndexKey::decode(key)).collect();
        window.bytes = window.keys.iter().map(size).sum();
        window.end = window.keys.last().cloned().map_or(WindowEnd::Complete, WindowEnd::Including);
        for (entry, from, to) in self.table.moved() {
            // The entries before this part are removed or held.
            let is_new = |due: &DueTime| {
                due.0 == domain
                    && after.as_ref().is_none_or(|last| (due.1, entry) > (last.at, &last.entry[..]))
            };
            self.due.refile(entry, from.filter(is_new), to.filter(is_new));
        }
        Ok(())
    }

    /// Reads the entry of an index key; `None` if it no longer has that due time.
    fn load(&mut self, index: &IndexKey) -> Result<Option<DueEntry>, ReadError> {
        let (domain, at, entry_key) = (index.domain, index.at, &index.entry[..]);
        let Some(value) = self.get(entry_key)? else { return Ok(None) };
        let stored = StoredEntry::decode(&value)?;
        Ok(match stored.due {
            Some(due) if (due.domain, due.at) != (domain, at) => None,
            Some(Due { is_timer: false, .. }) => {
                Some(DueEntry::Expired(Bytes::copy_from_slice(entry_key)))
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
    pub fn change_now(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<usize, ReadError> {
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
