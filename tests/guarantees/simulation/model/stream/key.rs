//! The calls of the stream module for one key are a sequential history, across its sources and timers.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{Clocks, Due};
use serde::Deserialize;

use super::{Entry, Logged, Stream, id_of};
use crate::violation::{Checked, ensure};

/// The output of a call.
#[derive(Deserialize)]
pub(super) struct Report {
    /// The record or timer.
    pub(super) id: String,
    pub(super) clocks: Clocks,
    /// The key's row in the table; 0 for none.
    row: u64,
    /// The values of all entries at the start of the call, by name.
    seen: BTreeMap<String, String>,
    /// The records of the other side that a record has joined, sorted.
    partners: Vec<String>,
    /// The entries that the call has set or deleted.
    changes: Vec<(String, Option<Entry>)>,
}

/// A record of a source.
pub(super) struct Source<'a> {
    pub(super) side: &'static str,
    pub(super) partition: u32,
    pub(super) offset: u64,
    pub(super) logged: &'a Logged,
}

/// The fold of a key's reports.
pub(super) struct Key<'a> {
    key: String,
    stream: &'a Stream,
    /// The IDs that have a dead letter. A report of one is due to a redrive.
    failed: &'a BTreeSet<String>,
    /// The clocks that no lane can have passed.
    limit: Clocks,
    clocks: Clocks,
    row: u64,
    entries: BTreeMap<String, Entry>,
    /// The name and due time of each timer that is gone without being replaced or canceled, by ID.
    pub(super) fired: BTreeMap<String, (String, Due)>,
    /// The IDs that have a report, with the side of a record.
    reported: BTreeMap<String, Option<&'static str>>,
    /// The commit and offset of the last record: by partition with event time, and else of all.
    last: BTreeMap<Option<(&'static str, u32)>, (u64, u64)>,
}

impl<'a> Key<'a> {
    pub(super) fn new(
        key: String,
        stream: &'a Stream,
        failed: &'a BTreeSet<String>,
        limit: Clocks,
    ) -> Self {
        let (clocks, row, entries, fired, reported, last) = Default::default();
        Self { key, stream, failed, limit, clocks, row, entries, fired, reported, last }
    }

    /// Checks the next report, and applies it. A timer has no `source`.
    pub(super) fn call(&mut self, report: &Report, source: Option<&Source<'_>>) -> Checked {
        let Report { id, clocks, row, seen, partners, changes } = report;
        let rule = "the clocks of a key never go back";
        ensure!(self.clocks.earliest(*clocks) == self.clocks, rule, "after {:?}", self.clocks);
        let rule = "no clock is ahead of the wall clock or of the event times";
        ensure!(clocks.earliest(self.limit) == *clocks, rule, "at most {:?}", self.limit);
        self.clocks = *clocks;

        let history = &self.stream.history;
        let oldest =
            source.map_or(0, |source| history.row_before(&self.key, source.logged.number()));
        let rows = self.row.max(oldest)..=history.row_before(&self.key, u64::MAX);
        ensure!(rows.contains(row), "a table is current, and never goes back", "not in {rows:?}");
        self.row = *row;

        self.remove_due(*clocks, |name| seen.contains_key(name))?;
        ensure!(
            seen.iter().eq(self.entries.iter().map(|(name, entry)| (name, &entry.value))),
            "a call sees exactly the changes of the earlier calls of its key that succeeded",
            "expected {:?}",
            self.entries
        );
        if let Some(source) = source {
            // A redriven record is out of turn.
            if !self.failed.contains(id) {
                self.check_turn(source)?;
            }
            let others = self.reported.iter();
            let others = others.filter(|(_, side)| side.is_some_and(|side| side != source.side));
            let expected: Vec<_> = others.map(|(id, _)| id.clone()).collect();
            ensure!(*partners == expected, "each pair joins once", "expected {expected:?}");
        } else {
            let rule = "only a timer that was set and not canceled fires";
            ensure!(self.fired.contains_key(id), rule, "the entries were {:?}", self.entries);
        }
        let is_first = self.reported.insert(id.clone(), source.map(|source| source.side)).is_none();
        ensure!(is_first, "a record or timer succeeds once", "{id} has an earlier report");
        for (name, entry) in changes {
            self.entries.remove(name);
            self.entries.extend(entry.clone().map(|entry| (name.clone(), entry)));
        }
        Ok(())
    }

    /// Checks that a record follows everything that has to precede it.
    fn check_turn(&mut self, source: &Source<'_>) -> Checked {
        let Source { side, partition, offset, logged } = *source;
        let place = format!("{side}/{partition}@{offset}: {logged:?}");
        let scope = self.stream.spec.event_time.then_some((side, partition));
        let last = self.last.insert(scope, (logged.csn, offset));
        let rule = "the records of a key keep their order";
        ensure!(last < Some((logged.csn, offset)), rule, "{place} after (commit, offset) {last:?}");
        let rule = "processing time does not pass a record that has yet to arrive";
        ensure!(self.clocks.processing.0 <= logged.append_ms, rule, "{place}");

        let rule = "an entry that is due precedes the next record of its key";
        for (name, entry) in &self.entries {
            let is_due = entry.due.is_some_and(|due| due.has_passed(self.clocks));
            ensure!(!is_due, rule, "{name} still exists: {entry:?}");
        }
        for (id, timer) in &self.fired {
            let has_outcome = self.reported.contains_key(id) || self.failed.contains(id);
            ensure!(has_outcome, rule, "{id} is gone, but has no outcome yet: {timer:?}");
        }
        Ok(())
    }

    /// Removes the entries that no longer exist, which must be due by these clocks.
    fn remove_due(&mut self, clocks: Clocks, exists: impl Fn(&str) -> bool) -> Checked {
        for (name, entry) in self.entries.extract_if(.., |name, _| !exists(name)) {
            let due = entry.due.filter(|due| due.has_passed(clocks));
            let rule = "an entry stays until it is due";
            ensure!(due.is_some(), rule, "key {} lacks {name} at {clocks:?}: {entry:?}", self.key);
            if let Some(due) = due.filter(|due| due.is_timer) {
                self.fired.insert(id_of(&entry.value), (name, due));
            }
        }
        Ok(())
    }

    /// Compares the queried state with the result of all reports.
    pub(super) fn check_state(&mut self) -> Checked {
        let stream = self.stream;
        let lanes: Vec<_> =
            stream.history.state.iter().filter(|((key, _), _)| *key == self.key).collect();
        ensure!(lanes.len() <= 1, "a key has state in one lane", "{lanes:?}");
        let found = lanes.first().map(|&(_, entries)| entries.clone()).unwrap_or_default();
        self.remove_due(self.limit, |name| found.contains_key(name))?;
        ensure!(
            found == self.entries,
            "the queried state is the result of the calls that succeeded",
            "key {}: {found:?} instead of {:?}",
            self.key,
            self.entries
        );
        Ok(())
    }
}
