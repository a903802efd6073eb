//! Reads the due entries of a stream module from its lane's state.
//!
//! An *entry* is a named value in the state of a record key, and is *due* once its clock has passed
//! its due time. The state has an *index* of entries by due time, whose beginning is kept in memory
//! in one *window* per clock. A due entry is *held*, and so left out of its window, while a parked
//! record blocks its key. The [parent module](super) has the details.

use bytes::Bytes;
use logmill_model::{Clocks, Due, TimeDomain, Timer};
use logmill_state::internal::{DueTime, StateKey, StoredEntry};

use super::{DueEntry, IndexKey, WindowEnd, earliest_due, record_key, size, to_timer};
use crate::lanes::store::state::{ReadError, StateBuffer};
use crate::limits::{DUE_HELD_BYTES, DUE_WINDOW_BYTES};

/// The maximum number of index keys that one scan adds to a window.
const REFILL_MAX: usize = 1024;

/// These methods are used between invocations of the module, so they see only the changes that were
/// kept.
impl StateBuffer {
    /// Returns the first entry that is due by these clocks and is not blocked. `key_hash` returns
    /// the hash of a record key that is blocked, and the entries of such keys are held instead.
    /// Returns `None` if no entry is due, or if too many are held.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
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

    /// Returns the first entry of the keys with this `key_hash` that is due by their `clocks`.
    /// Holds all due entries up to that one, each under the `key_hash_of` its record key, until
    /// they are [released](super::DueEntries::release).
    ///
    /// # Errors
    /// Fails if the state cannot be read.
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

    /// Returns the first entry of one record `key` that is due by its `clocks`, and is not later
    /// than the timer `until`. Unlike [`next_due_of`](Self::next_due_of), this holds only a bounded
    /// number of other entries. A replay needs that, since any number of entries of other keys may
    /// be overdue in it.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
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
                    // Too many entries are held, so this searches the key's own entries instead of
                    // the index.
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

    /// Passes each entry of a record key to `visit`, together with its state key.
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

    /// Returns the first index key that is due by these clocks and is not held. Refills the windows
    /// if necessary.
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

        let firsts = self.due.windows.each_ref().map(|window| window.keys.first());
        Ok(earliest_due(firsts, clocks).cloned())
    }

    /// Discards the changes that were not kept, and makes the times in
    /// [`DueEntries`](super::DueEntries) exact. Until then, an entry whose due time has moved later
    /// may be listed under its earlier time.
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
        let prefix = StateKey::index_prefix(domain);
        let encoded = after.as_ref().map(IndexKey::encode);
        let page = self.page(&prefix, encoded.as_deref(), REFILL_MAX, DUE_WINDOW_BYTES / 4)?;

        let window = self.due.window(domain);
        window.keys = page.entries().filter_map(|(key, _)| IndexKey::decode(key)).collect();
        window.bytes = window.keys.iter().map(size).sum();
        window.end = window.keys.last().cloned().map_or(WindowEnd::Complete, WindowEnd::Including);

        for (entry, from, to) in self.table.moved() {
            // The entries before this part are removed or held.
            let is_new = |&(due_domain, at): &DueTime| {
                due_domain == domain
                    && after.as_ref().is_none_or(|last| (at, entry) > (last.at, &last.entry[..]))
            };
            self.due.refile(entry, from.filter(is_new), to.filter(is_new));
        }
        Ok(())
    }

    /// Reads the entry of an index key. Returns `None` if the entry is gone, or no longer has that
    /// due time.
    fn load(&mut self, index: &IndexKey) -> Result<Option<DueEntry>, ReadError> {
        let IndexKey { domain, at, .. } = *index;
        let entry_key = &index.entry[..];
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

    /// Reads the timer with this `name` of a record key. Returns `None` if there is no such entry,
    /// or if it is not a timer.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn timer(&mut self, key: &[u8], name: &str) -> Result<Option<Timer>, ReadError> {
        let entry_key = StateKey::entry(key, name);
        let Some(value) = self.get(&entry_key)? else { return Ok(None) };
        Ok(to_timer(&entry_key, StoredEntry::decode(&value)?))
    }

    /// Sets or deletes a state key between two invocations, and keeps that change at once. Returns
    /// its size in bytes.
    ///
    /// # Errors
    /// Fails if the key's previous value cannot be read.
    pub fn change_now(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<usize, ReadError> {
        self.begin();
        self.change(key, value)?;
        Ok(self.keep())
    }
}
