//! Reads the due entries from a lane's state.

use bytes::Bytes;
use logmill_model::{Clocks, Due, TimeDomain, Timer};
use logmill_state::internal::{DueTime, StateKey, StoredEntry};

use super::{DueEntry, IndexKey, WindowEnd, earliest_due, record_key, size, to_timer};
use crate::lanes::store::state::{ReadError, StateBuffer};
use crate::limits::{DUE_HELD_BYTES, DUE_WINDOW_BYTES};

/// The index keys that one scan adds to a window.
const REFILL_MAX: usize = 1024;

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
    /// the `key_hash_of` their record key, until they are [released](super::DueEntries::release).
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
    pub(in crate::lanes::store) fn visit_entries(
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

    /// Discards the changes that were not kept, and makes the times of [`DueEntries`](super::DueEntries) exact. Until then,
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
