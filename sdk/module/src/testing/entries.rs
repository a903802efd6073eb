//! The test host's imitation of a stream module's lane: its state entries, tables and clocks, with
//! the broker's limits.
//!
//! An entry may be *due* at a time, when it expires or fires as a timer. A timer that sets another
//! one in the past could loop forever. So each timer has a *depth*: the number of timers in a row
//! before it that have done so.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::panic;

use super::calls::Run;
use super::{Failure, with_state};
use crate::Position;
use crate::stream::keyed::SCAN_ENTRIES_MAX;
use crate::stream::{Due, Entry, TimeDomain, Timer};

/// The longest record key that may have entries, or be looked up in a table.
const KEY_BYTES_MAX: usize = 4 << 10;
/// The longest name of an entry, and the longest key of a consumer's state.
const NAME_BYTES_MAX: usize = 1 << 10;
const VALUE_BYTES_MAX: usize = 1 << 20;
/// The limit on the total size of the state changes of one handler call.
const CALL_BYTES_MAX: usize = 2 << 20;
/// The bytes that a state change counts toward [`CALL_BYTES_MAX`] besides its key, name and value.
const OVERHEAD_BYTES: usize = 128;
/// A page of a scan ends once it has reached this size.
const PAGE_BYTES: usize = 1 << 20;
/// The longest idempotency key.
const CLAIM_BYTES_MAX: usize = 1 << 10;
/// The most random bytes that a module may request at once.
const RANDOM_BYTES_MAX: u32 = 1 << 20;
/// The most timers in a row that may each set the next to a time that has passed.
const DEPTH_MAX: u32 = 65_536;
/// Timers that are catching up with the clock do not count toward [`DEPTH_MAX`] if, at their current
/// interval, they would reach it within this many steps.
const CATCH_UP_MAX: u64 = 1 << 24;

/// The identity of a state entry: its record key and its name.
pub(super) type EntryId = (Vec<u8>, String);

/// The contents of a state entry.
pub(super) struct Stored {
    pub(super) value: Vec<u8>,
    due: Option<Due>,
    /// The depth of a timer, and 0 for any other entry.
    depth: u32,
}

/// An element of the index of due times, which sorts by these fields in order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct DueEntry {
    domain: TimeDomain,
    at_ms: u64,
    id: EntryId,
}

impl DueEntry {
    fn new(due: Due, id: EntryId) -> Self {
        Self { domain: due.domain, at_ms: due.at_ms, id }
    }
}

/// The state of a stream module's only lane.
pub(super) struct Lane {
    pub(super) entries: BTreeMap<EntryId, Stored>,
    /// The index of the entries that have a due time. Those in processing time sort first.
    by_due: BTreeSet<DueEntry>,
    /// The rows of each table, by its topic and then by key.
    pub(super) tables: BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>,
    pub(super) processing_ms: u64,
    /// The watermark, or `None` if the deployment has no event time.
    pub(super) watermark_ms: Option<u64>,
    /// The handler call that a test driver is making, if any.
    pub(super) attempt: Option<Attempt>,
}

/// The context and the effects of the run of the handler that is in progress.
#[derive(Default)]
pub(super) struct Attempt {
    /// Whether the module is a stream module, and so may use entries and tables.
    pub(super) is_stream: bool,
    /// The key of the record or timer, or `None` for a record without one.
    pub(super) key: Option<Vec<u8>>,
    pub(super) event_time_ms: u64,
    /// The timer that is being handled and its depth, or `None` for a record.
    pub(super) timer: Option<(Timer, u32)>,
    /// The previous contents of each entry that the run has changed, in the order of the changes.
    pub(super) undo: Vec<(EntryId, Option<Stored>)>,
    /// The size of the run's last change to each entry and to each key of the consumer state.
    pub(super) changes: BTreeMap<String, usize>,
    /// The total size of the run's state changes, counting only the last change to each entry or
    /// key.
    pub(super) changed_bytes: usize,
    /// The number of idempotency keys in the host's list of claims when the run began.
    pub(super) claims_before: usize,
    /// The position of the record or timer, which may claim its own idempotency keys again.
    pub(super) position: Option<Position>,
    pub(super) run: Run,
}

impl Lane {
    pub(super) const EMPTY: Self = Self {
        entries: BTreeMap::new(),
        by_due: BTreeSet::new(),
        tables: BTreeMap::new(),
        processing_ms: 0,
        watermark_ms: None,
        attempt: None,
    };

    /// Returns the clock of a domain. Without event time, both domains have the processing time.
    pub(super) fn clock_ms(&self, domain: TimeDomain) -> u64 {
        match domain {
            TimeDomain::Event => self.watermark_ms.unwrap_or(self.processing_ms),
            TimeDomain::Processing => self.processing_ms,
        }
    }

    /// Sets an entry, or removes it if `new` is `None`, and returns its previous contents.
    pub(super) fn replace(&mut self, id: EntryId, new: Option<Stored>) -> Option<Stored> {
        let old = self.entries.remove(&id);
        if let Some(due) = old.as_ref().and_then(|old| old.due) {
            self.by_due.remove(&DueEntry::new(due, id.clone()));
        }

        if let Some(new) = new {
            if let Some(due) = new.due {
                self.by_due.insert(DueEntry::new(due, id.clone()));
            }
            self.entries.insert(id, new);
        }
        old
    }

    /// Returns the entry with the earliest due time in a domain.
    fn first_due(&self, domain: TimeDomain) -> Option<&DueEntry> {
        let from = DueEntry { domain, at_ms: 0, id: EntryId::default() };
        self.by_due.range(from..).next().filter(|entry| entry.domain == domain)
    }

    /// Returns the earliest due time among the entries that processing time makes due. Without event
    /// time, those are all entries.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        let processing_ms = self.first_due(TimeDomain::Processing).map(|entry| entry.at_ms);
        if self.watermark_ms.is_some() {
            return processing_ms;
        }
        processing_ms.into_iter().chain(self.next_event_due_ms()).min()
    }

    /// Returns the earliest due time in event time.
    pub(super) fn next_event_due_ms(&self) -> Option<u64> {
        self.first_due(TimeDomain::Event).map(|entry| entry.at_ms)
    }

    /// Removes due entries until one of them is a timer, and returns that timer with its depth.
    /// Returns `None` once no entry is due.
    pub(super) fn take_timer(&mut self) -> Option<(Timer, u32)> {
        loop {
            let passed =
                |domain| self.first_due(domain).filter(|entry| entry.at_ms < self.clock_ms(domain));
            let first = passed(TimeDomain::Processing).or_else(|| passed(TimeDomain::Event));
            let DueEntry { domain, at_ms, id } = first?.clone();

            let Stored { value, due, depth } = self.replace(id.clone(), None)?;
            if due.is_some_and(|due| due.is_timer) {
                let (key, name) = id;
                let timer =
                    Timer { key, name, value, domain, at_ms, attempt: 1, is_last_attempt: false };
                return Some((timer, depth));
            }
        }
    }

    /// Returns the run in progress, for an access to entries or tables. Fails the attempt unless the
    /// module is a stream module.
    fn attempt(&mut self) -> &mut Attempt {
        let attempt = self.attempt.as_mut().expect("entries and tables need a `TestDriver`'s call");
        if !attempt.is_stream {
            fail("not-granted", "uses entries or tables, which only a stream module has".into());
        }
        attempt
    }

    /// Returns the identity of the current key's entry `name`. Fails the attempt if the record has
    /// no key, or the key or the name is too long.
    fn id(&mut self, name: &str) -> EntryId {
        let Some(key) = self.attempt().key.clone() else {
            fail("missing-key", "the module keeps state per key, but the record has no key".into());
        };
        check_size("a key", key.len(), KEY_BYTES_MAX);
        check_size("a name", name.len(), NAME_BYTES_MAX);
        (key, name.to_owned())
    }

    /// Returns the depth of a timer that the current handler call sets. Fails the attempt if the
    /// timer would continue an endless loop.
    fn depth(&mut self, name: &str, due: Due) -> u32 {
        let behind_ms = self.clock_ms(due.domain).saturating_sub(due.at_ms);
        let Some((timer, depth)) = &self.attempt().timer else { return 0 };
        if timer.name == name && timer.domain == due.domain && due.at_ms <= timer.at_ms {
            let detail = format!(
                "a timer that sets itself again must choose a later time than {}, got {}",
                timer.at_ms, due.at_ms
            );
            fail("invalid-output", detail);
        }

        let step_ms =
            if timer.domain == due.domain { due.at_ms.saturating_sub(timer.at_ms) } else { 0 };
        let has_passed = behind_ms > step_ms.saturating_mul(CATCH_UP_MAX);
        if has_passed && *depth >= DEPTH_MAX {
            let detail = "timers in a row have set the next one to a time that had passed";
            fail("invalid-output", format!("{DEPTH_MAX} {detail}"));
        }
        if has_passed { depth + 1 } else { 0 }
    }

    /// Sets or removes an entry for the handler, within the limits of a handler call and so that it
    /// can be undone.
    fn change(&mut self, name: &str, new: Option<Stored>) {
        let id = self.id(name);
        let value = new.as_ref().map_or(&[][..], |new| &new.value);
        self.attempt().count(format!("entry {name}"), id.0.len() + name.len(), value);
        let old = self.replace(id.clone(), new);
        self.attempt().undo.push((id, old));
    }
}

impl Attempt {
    /// Counts a state change toward the limits of a handler call, and fails the attempt if it
    /// exceeds one. A later change with the same `id` replaces the earlier one in that count.
    fn count(&mut self, id: String, key_bytes: usize, value: &[u8]) {
        check_size("a value", value.len(), VALUE_BYTES_MAX);
        let bytes = key_bytes + value.len() + OVERHEAD_BYTES;
        self.changed_bytes += bytes;
        self.changed_bytes -= self.changes.insert(id, bytes).unwrap_or(0);
        check_size("the changes of one call", self.changed_bytes, CALL_BYTES_MAX);
    }
}

/// Aborts the handler and fails its attempt, as the broker does. This unwinds with a [`Failure`],
/// which the test driver catches.
pub(super) fn fail(reason: &'static str, detail: String) -> ! {
    panic::resume_unwind(Box::new(Failure { reason, detail }))
}

fn check_size(what: &str, bytes: usize, bytes_max: usize) {
    if bytes > bytes_max {
        fail("state-limit", format!("{what} must have at most {bytes_max} bytes, got {bytes}"));
    }
}

fn with_lane<T>(work: impl FnOnce(&mut Lane) -> T) -> T {
    with_state(|state| work(&mut state.lane))
}

/// Returns whether a test driver is calling the module. The broker's limits apply only then.
fn is_in_call() -> bool {
    with_lane(|lane| lane.attempt.is_some())
}

pub(super) fn check_state_key(key: &str) {
    if is_in_call() {
        check_size("a key", key.len(), NAME_BYTES_MAX);
    }
}

pub(super) fn check_claim(key: &str) {
    if is_in_call() && !(1..=CLAIM_BYTES_MAX).contains(&key.len()) {
        let reason = if key.is_empty() { "missing-key" } else { "invalid-output" };
        let bytes = key.len();
        fail(
            reason,
            format!("an idempotency key must have 1 to {CLAIM_BYTES_MAX} bytes, got {bytes}"),
        );
    }
}

pub(super) fn check_random(count: u32) {
    if is_in_call() && count > RANDOM_BYTES_MAX {
        fail(
            "trap",
            format!("requested {count} random bytes at once, the limit is {RANDOM_BYTES_MAX}"),
        );
    }
}

/// Counts a change of [`state`](crate::state) toward the limits of a handler call, if a test driver
/// is making one.
pub(super) fn count_change(key: &str, value: &[u8]) {
    check_state_key(key);
    with_lane(|lane| {
        if let Some(attempt) = &mut lane.attempt {
            attempt.count(format!("state {key}"), key.len(), value);
        }
    });
}

pub(crate) fn keyed_get(name: &str) -> Option<Vec<u8>> {
    with_lane(|lane| {
        let id = lane.id(name);
        lane.entries.get(&id).map(|stored| stored.value.clone())
    })
}

pub(crate) fn keyed_set(name: &str, value: &[u8], due: Option<Due>) {
    with_lane(|lane| {
        let depth = match due {
            Some(due) if due.is_timer => lane.depth(name, due),
            _ => 0,
        };
        lane.change(name, Some(Stored { value: value.to_vec(), due, depth }));
    });
}

/// Accepts any layout, since a test has only one version of its module.
pub(crate) fn keyed_declare(_name: &str, _layout: &str) -> Result<bool, String> {
    Ok(true)
}

pub(crate) fn keyed_delete(name: &str) {
    with_lane(|lane| lane.change(name, None));
}

pub(crate) fn keyed_scan(prefix: &str, after: Option<&str>, max: u32) -> Vec<Entry> {
    if max == 0 {
        fail("trap", "`max` of `keyed.scan` must be at least 1, got 0".into());
    }
    with_lane(|lane| {
        let first = lane.id(prefix);
        let start = match after.map(|name| lane.id(name)) {
            Some(after) if after >= first => Bound::Excluded(after),
            _ => Bound::Included(first.clone()),
        };

        let mut page = Vec::new();
        let mut bytes = 0;
        let found = lane.entries.range((start, Bound::Unbounded));
        for ((key, name), stored) in found.take(max.min(SCAN_ENTRIES_MAX) as usize) {
            if *key != first.0 || !name.starts_with(prefix) || bytes >= PAGE_BYTES {
                break;
            }
            bytes += key.len() + name.len() + stored.value.len();
            page.push(Entry { name: name.clone(), value: stored.value.clone() });
        }
        page
    })
}

pub(crate) fn table_get(topic: &str, key: &[u8]) -> Option<Vec<u8>> {
    with_lane(|lane| {
        // Fails unless the module is a stream module.
        lane.attempt();
        check_size("a key", key.len(), KEY_BYTES_MAX);
        let Some(table) = lane.tables.get(topic) else {
            fail(
                "not-granted",
                format!("looks up {topic:?}, which is not a table of the deployment"),
            );
        };
        let current = table.get(key).cloned();
        lane.attempt().run.read_row(topic, key, current)
    })
}

pub(crate) fn event_time_ms() -> u64 {
    with_lane(|lane| lane.attempt().event_time_ms)
}

pub(crate) fn watermark_ms() -> u64 {
    with_lane(|lane| lane.clock_ms(TimeDomain::Event))
}

pub(crate) fn processing_time_ms() -> u64 {
    with_lane(|lane| lane.processing_ms)
}
