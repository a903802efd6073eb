//! The entries, tables and clocks of the test host, with the broker's limits.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::panic;

use super::calls::Run;
use super::{Failure, with_state};
use crate::Position;
use crate::stream::keyed::SCAN_ENTRIES_MAX;
use crate::stream::{Due, Entry, TimeDomain, Timer};

const KEY_BYTES_MAX: usize = 4 << 10;
const NAME_BYTES_MAX: usize = 1 << 10;
const VALUE_BYTES_MAX: usize = 1 << 20;
const CALL_BYTES_MAX: usize = 2 << 20;
/// What a change costs besides its name and value.
const OVERHEAD_BYTES: usize = 128;
const PAGE_BYTES: usize = 1 << 20;
const CLAIM_BYTES_MAX: usize = 1 << 10;
const RANDOM_BYTES_MAX: u32 = 1 << 20;
/// The most timers in a row that may each set the next to a time that has passed.
const DEPTH_MAX: u32 = 65_536;
/// They are not counted if, at their interval, they would reach the clock within this many steps.
const CATCH_UP_MAX: u64 = 1 << 24;

/// A record key and the name of an entry.
pub(super) type EntryId = (Vec<u8>, String);

pub(super) struct Stored {
    pub(super) value: Vec<u8>,
    due: Option<Due>,
    depth: u32,
}

/// The state of a stream module's only lane.
pub(super) struct Lane {
    pub(super) entries: BTreeMap<EntryId, Stored>,
    /// Processing time sorts first.
    by_due: BTreeSet<(TimeDomain, u64, EntryId)>,
    pub(super) tables: BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>,
    pub(super) processing_ms: u64,
    /// None without event time.
    pub(super) watermark_ms: Option<u64>,
    pub(super) attempt: Option<Attempt>,
}

/// The run of the handler that is in progress.
#[derive(Default)]
pub(super) struct Attempt {
    pub(super) is_stream: bool,
    pub(super) key: Option<Vec<u8>>,
    pub(super) event_time_ms: u64,
    /// With its depth.
    pub(super) timer: Option<(Timer, u32)>,
    /// The entries that it has replaced, in order.
    pub(super) undo: Vec<(EntryId, Option<Stored>)>,
    /// The size of the last change of each name, and their sum.
    pub(super) changes: BTreeMap<String, usize>,
    pub(super) changed_bytes: usize,
    /// The number of the host's claims that were made before.
    pub(super) claims_before: usize,
    /// The position of the record or timer, which passes its own claims.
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

    pub(super) fn clock_ms(&self, domain: TimeDomain) -> u64 {
        self.watermark_ms.filter(|_| domain == TimeDomain::Event).unwrap_or(self.processing_ms)
    }

    /// Sets or removes an entry, and returns the old one.
    pub(super) fn replace(&mut self, id: EntryId, new: Option<Stored>) -> Option<Stored> {
        let old = self.entries.remove(&id);
        if let Some(due) = old.as_ref().and_then(|old| old.due) {
            self.by_due.remove(&(due.domain, due.at_ms, id.clone()));
        }
        if let Some(new) = new {
            self.by_due.extend(new.due.map(|due| (due.domain, due.at_ms, id.clone())));
            self.entries.insert(id, new);
        }
        old
    }

    fn first_due(&self, domain: TimeDomain) -> Option<&(TimeDomain, u64, EntryId)> {
        let from = (domain, 0, EntryId::default());
        self.by_due.range(from..).next().filter(|due| due.0 == domain)
    }

    /// The earliest due time that the passing of processing time reaches.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        let event = self.first_due(TimeDomain::Event).filter(|_| self.watermark_ms.is_none());
        self.first_due(TimeDomain::Processing).into_iter().chain(event).map(|due| due.1).min()
    }

    /// The earliest due time in event time.
    pub(super) fn next_event_due_ms(&self) -> Option<u64> {
        self.first_due(TimeDomain::Event).map(|due| due.1)
    }

    /// Removes due entries up to the next timer, and returns that with its depth.
    pub(super) fn take_timer(&mut self) -> Option<(Timer, u32)> {
        loop {
            let passed =
                |domain| self.first_due(domain).filter(|due| due.1 < self.clock_ms(domain));
            let first = passed(TimeDomain::Processing).or_else(|| passed(TimeDomain::Event));
            let (domain, at_ms, id) = first?.clone();
            let Stored { value, due, depth } = self.replace(id.clone(), None)?;
            if due.is_some_and(|due| due.is_timer) {
                let (key, name) = id;
                let (attempt, is_last_attempt) = (1, false);
                let timer = Timer { key, name, value, domain, at_ms, attempt, is_last_attempt };
                return Some((timer, depth));
            }
        }
    }

    fn attempt(&mut self) -> &mut Attempt {
        let attempt = self.attempt.as_mut().expect("entries and tables need a `TestDriver`'s call");
        if !attempt.is_stream {
            fail("not-granted", "uses entries or tables, which only a stream module has".into());
        }
        attempt
    }

    fn id(&mut self, name: &str) -> EntryId {
        let Some(key) = self.attempt().key.clone() else {
            fail("missing-key", "the module keeps state per key, but the record has no key".into());
        };
        check_size("a key", key.len(), KEY_BYTES_MAX);
        check_size("a name", name.len(), NAME_BYTES_MAX);
        (key, name.to_owned())
    }

    /// The depth of a timer that the call sets.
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

    fn change(&mut self, name: &str, new: Option<Stored>) {
        let id = self.id(name);
        let value = new.as_ref().map_or(&[][..], |new| &new.value);
        self.attempt().count(format!("entry {name}"), id.0.len() + name.len(), value);
        let old = self.replace(id.clone(), new);
        self.attempt().undo.push((id, old));
    }
}

impl Attempt {
    fn count(&mut self, id: String, key_bytes: usize, value: &[u8]) {
        check_size("a value", value.len(), VALUE_BYTES_MAX);
        let bytes = key_bytes + value.len() + OVERHEAD_BYTES;
        self.changed_bytes += bytes;
        self.changed_bytes -= self.changes.insert(id, bytes).unwrap_or(0);
        check_size("the changes of one call", self.changed_bytes, CALL_BYTES_MAX);
    }
}

/// Aborts the call, as the broker does. The driver catches this.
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

/// Whether a driver is calling the module. Limits apply only then.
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

/// Applies the limits of a driver's call to a change of [`state`](crate::state).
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
        let depth = due.filter(|due| due.is_timer).map_or(0, |due| lane.depth(name, due));
        lane.change(name, Some(Stored { value: value.to_vec(), due, depth }));
    });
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
