//! The stream module, `tests/guests/simulated-stream`.
//!
//! Nothing here predicts the order of its calls. Each call that succeeds reports what it has seen and
//! changed, and [`key`] checks that the reports of a key are one sequential history. This module checks
//! them against the sources, the timers topic, the dead letters and the queried state.

mod follower;
mod key;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use logmill_model::{Clocks, Due, Record, Timer, Timestamp};
use logmill_wire::{BrokerStatus, DeploymentStatus};
use serde::Deserialize;

use super::deployments::describe;
use crate::operation::{BACKOFF_MS, GRACE_MS, StreamSpec};
use crate::violation::{Checked, Violation, ensure};
use key::{Key, Report, Source};

/// The name of the deployment.
pub(crate) const NAME: &str = "stream";
/// Its sources.
pub(crate) const SIDES: [&str; 2] = ["left", "right"];
/// Its table. The values of a key ascend.
pub(crate) const ROWS: &str = "rows";
/// Its outputs, in one partition.
pub(crate) const REPORTS: &str = "reports";
/// Its dead letters, in one partition for each of its shards.
pub(crate) const LETTERS: &str = "letters";
const TIMERS: &str = "stream.timers";
/// The deployment that reads the reports, with `event_time = upstream`.
pub(crate) const FOLLOWER: &str = "follower";
/// The reports that were late for the follower, and its dead letters, in one partition.
pub(crate) const LATE: &str = "late";
pub(crate) const TOPIC_NAMES: [&str; 7] =
    [SIDES[0], SIDES[1], ROWS, REPORTS, LETTERS, TIMERS, LATE];
/// The header with a record's event time.
pub(crate) const TIME_HEADER: &str = "time";

/// All that the module has read and written.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// By topic and partition.
    pub(crate) logs: BTreeMap<(&'static str, u32), Arc<Log>>,
    /// The entries by key and lane, and by name.
    pub(crate) state: BTreeMap<(String, u32), BTreeMap<String, Entry>>,
}

#[derive(PartialEq, Eq)]
pub(crate) struct Log {
    pub(crate) end: u64,
    pub(crate) records: BTreeMap<u64, Logged>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Logged {
    pub(crate) record: Record,
    pub(crate) append_ms: u64,
    pub(crate) csn: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Entry {
    pub(crate) value: String,
    pub(crate) due: Option<Due>,
}

#[derive(Clone, Default)]
pub(crate) struct Stream {
    pub(crate) spec: StreamSpec,
    /// The odd ones never fail.
    pub(crate) revision: u32,
    pub(crate) is_paused: bool,
    /// By side.
    pub(crate) partitions: [u32; 2],
    /// The IDs of the records whose producer got a response.
    pub(crate) acknowledged: BTreeSet<String>,
    /// The IDs of the redriven dead letters, by partition and offset.
    pub(crate) redriven: BTreeMap<(u32, u64), String>,
    pub(crate) history: History,
    numbers: u64,
    /// The number of reports and dead letters of each record and fired timer, by ID.
    outcomes: BTreeMap<String, usize>,
    /// The module's count of retries, and when the model saw it change.
    retried: (u64, u64),
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The ID in the value of a record, timer or dead letter.
fn id_of(value: &str) -> String {
    value.split(' ').next().unwrap_or_default().to_owned()
}

impl Logged {
    fn key(&self) -> String {
        text(self.record.key.as_deref().unwrap_or_default())
    }

    /// The number in the ID of a source's record.
    fn number(&self) -> u64 {
        id_of(&self.value()).trim_start_matches('s').parse().unwrap()
    }

    fn value(&self) -> String {
        text(self.record.value.as_deref().unwrap_or_default())
    }
}

impl History {
    fn partitions(&self, topic: &'static str) -> impl Iterator<Item = (u32, &Log)> {
        let logs = self.logs.range((topic, 0)..=(topic, u32::MAX));
        logs.map(|((_, partition), log)| (*partition, &**log))
    }

    fn records(&self, topic: &'static str) -> impl Iterator<Item = (u32, u64, &Logged)> {
        self.partitions(topic).flat_map(|(partition, log)| {
            log.records.iter().map(move |(offset, logged)| (partition, *offset, logged))
        })
    }

    /// The watermark of each partition of a source.
    fn watermarks(&self, side: &'static str) -> impl Iterator<Item = u64> {
        self.partitions(side).map(|(_, log)| {
            let times = log.records.values().filter_map(|logged| logged.record.header(TIME_HEADER));
            let highest = times.map(|time| text(time).parse::<u64>().unwrap()).max();
            highest.map_or(0, |highest| highest - GRACE_MS)
        })
    }

    /// The last row of a key that was acknowledged before the record with this number was sent; 0 for none.
    fn row_before(&self, key: &str, number: u64) -> u64 {
        let rows = self.records(ROWS).filter(|(.., row)| row.key() == key);
        let numbers = rows.map(|(.., row)| row.value().parse::<u64>().unwrap());
        numbers.filter(|row| *row < number).max().unwrap_or(0)
    }
}

impl Stream {
    pub(crate) fn new(spec: StreamSpec) -> Self {
        Self { spec, partitions: [spec.lanes; 2], ..Self::default() }
    }

    /// A new number for a record or row.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// The number of deployments: the module and its follower.
    pub(crate) fn deployments(&self) -> usize {
        1 + usize::from(self.spec.follower)
    }

    pub(crate) fn has_reports(&self) -> bool {
        self.history.records(REPORTS).next().is_some()
    }

    /// Chooses a dead letter that was not redriven. Returns its partition and offset, and its ID.
    pub(crate) fn open_letter(&self, number: usize) -> Option<((u32, u64), String)> {
        let letters = self.history.records(LETTERS);
        let open: Vec<_> = letters
            .filter(|(partition, offset, _)| !self.redriven.contains_key(&(*partition, *offset)))
            .collect();
        let (partition, offset, letter) = open[number.checked_rem(open.len())?];
        Some(((partition, offset), id_of(&letter.value())))
    }

    /// Checks a snapshot and adopts it. Returns whether the history has changed.
    pub(super) fn observe(
        &mut self,
        status: &BrokerStatus,
        history: Option<&History>,
        now_ms: u64,
    ) -> Checked<bool> {
        let described = describe(status, NAME)?;
        ensure!(
            described.state != DeploymentStatus::Failed
                && (described.state == DeploymentStatus::Paused) == self.is_paused,
            "a stream module runs unless it is paused",
            "{described:?}"
        );
        if self.retried.0 != described.counts.retried {
            self.retried = (described.counts.retried, now_ms);
        }
        let Some(history) = history else { return Ok(false) };
        let has_changed = *history != self.history;
        if has_changed {
            for (place, log) in &self.history.logs {
                let end = history.logs.get(place).map_or(0, |log| log.end);
                let rule = "a durable record of a stream module stays";
                ensure!(end >= log.end, rule, "{place:?} ends at {end} instead of {}", log.end);
            }
            self.history = history.clone();
            self.outcomes = self.check_history(now_ms)?;
            self.check_late()?;
        }
        let lost = self.acknowledged.iter().find(|id| !self.outcomes.contains_key(*id));
        ensure!(lost.is_none(), "an acknowledged record of a stream module is stored", "{lost:?}");
        Ok(has_changed)
    }

    /// Returns the number of outcomes of each record and fired timer.
    fn check_history(&self, now_ms: u64) -> Checked<BTreeMap<String, usize>> {
        let history = &self.history;
        let mut ended = Vec::new();
        for (.., letter) in history.records(LETTERS) {
            let value = letter.value();
            let is_scripted = matches!(value.split(' ').nth(1), Some("fail" | "reject"));
            ensure!(is_scripted, "only scripted failures become dead letters", "{letter:?}");
            ended.push(id_of(&value));
        }
        let failed = BTreeSet::from_iter(ended.iter().cloned());
        let mut sources = BTreeMap::new();
        for side in SIDES {
            for (partition, offset, logged) in history.records(side) {
                let source = Source { side, partition, offset, logged };
                sources
                    .extend(logged.record.key.is_some().then(|| (id_of(&logged.value()), source)));
            }
        }
        let limit = self.latest_clocks(now_ms);
        let mut keys = BTreeMap::<String, Key<'_>>::new();
        let new_key = |key: &String| Key::new(key.clone(), self, &failed, limit);
        for (_, offset, logged) in history.records(REPORTS) {
            let report: Report = serde_json::from_str(&logged.value()).unwrap();
            let key = keys.entry(logged.key()).or_insert_with_key(new_key);
            key.call(&report, sources.get(&report.id)).map_err(|violation| {
                let call =
                    format!("{REPORTS}/0@{offset}, key {}: {}", logged.key(), logged.value());
                Violation::new(violation.rule, format!("{}\n  in {call}", violation.detail))
            })?;
            ended.push(report.id);
        }
        for (key, _) in history.state.keys() {
            keys.entry(key.clone()).or_insert_with_key(new_key);
        }
        keys.values_mut().try_for_each(Key::check_state)?;
        self.check_timers(&keys)?;

        let fired = keys.values().flat_map(|key| key.fired.keys());
        let mut outcomes: BTreeMap<_, _> =
            sources.keys().chain(fired).map(|id| (id.clone(), 0)).collect();
        for id in ended {
            let rule = "only a record, or a timer that was set and not canceled, has an outcome";
            let count = outcomes.get_mut(&id).ok_or_else(|| Violation::new(rule, id.as_str()))?;
            *count += 1;
            ensure!(
                *count <= self.deliveries(&id),
                "a record or timer of a stream module has one outcome, and one for each redrive",
                "{id} has {count} reports and dead letters; redriven: {:?}",
                self.redriven
            );
        }
        Ok(outcomes)
    }

    /// Checks that the timers topic has one record for each timer that has left the state by firing.
    fn check_timers(&self, keys: &BTreeMap<String, Key<'_>>) -> Checked {
        let rule = "the timers topic has each fired timer once";
        let mut fired = Vec::new();
        for (key, known) in keys {
            fired.extend(known.fired.values().map(|(name, due)| (key.clone(), name.clone(), *due)));
        }
        let count: u64 = self.history.partitions(TIMERS).map(|(_, log)| log.end).sum();
        ensure!(count == fired.len() as u64, rule, "it has {count} records for {fired:?}");
        // Retention may have removed some.
        for (partition, offset, logged) in self.history.records(TIMERS) {
            let timer = Timer::try_from(&logged.record).ok();
            let found = timer.map(|timer| (logged.key(), timer.entry.name.clone(), timer.due()));
            let index = fired.iter().position(|known| Some(known) == found.as_ref());
            ensure!(index.is_some(), rule, "{partition}@{offset}: {logged:?} is none of {fired:?}");
            fired.swap_remove(index.unwrap());
        }
        Ok(())
    }

    /// How often a record or timer is to be delivered.
    fn deliveries(&self, id: &str) -> usize {
        1 + self.redriven.values().filter(|redriven| *redriven == id).count()
    }

    /// The clocks that no lane can have passed.
    fn latest_clocks(&self, now_ms: u64) -> Clocks {
        let [left, right] = SIDES.map(|side| self.history.watermarks(side).max().unwrap_or(0));
        let follows_records = self.spec.event_time && !self.spec.idle;
        let watermark = if follows_records { left.min(right) } else { now_ms };
        Clocks::new(Timestamp(now_ms), Timestamp(watermark))
    }

    /// The clocks that every lane reaches once it has handled all records.
    fn earliest_clocks(&self, now_ms: u64) -> Clocks {
        let [left, right] = SIDES.map(|side| self.history.watermarks(side).min().unwrap_or(0));
        let watermark = if self.spec.event_time { left.min(right) } else { now_ms };
        Clocks::new(Timestamp(now_ms), Timestamp(watermark))
    }

    /// Describes a record or timer without an outcome, or else an entry whose due time matches.
    fn find_work(&self, matches: impl Fn(Due) -> bool) -> Option<String> {
        if let Some((id, _)) = self.outcomes.iter().find(|(id, n)| **n < self.deliveries(id)) {
            return Some(format!("{id} has no outcome"));
        }
        self.history.state.iter().find_map(|((key, _), entries)| {
            let (name, entry) =
                entries.iter().find(|(_, entry)| entry.due.is_some_and(&matches))?;
            Some(format!("key {key} still has the entry {name}: {entry:?}"))
        })
    }

    /// Fails while the module has work to do now. Any work may be waiting for a retry that is not due.
    pub(super) fn check_idle(&self, status: &BrokerStatus, now_ms: u64) -> Checked {
        let described = describe(status, NAME)?;
        ensure!(described.state != DeploymentStatus::Compiling, "a deployment starts", "{NAME}");
        self.check_follower_idle(status)?;
        if self.is_paused || now_ms < self.retried.1 + BACKOFF_MS {
            return Ok(());
        }
        let clocks = self.earliest_clocks(now_ms);
        let Some(work) = self.find_work(|due| due.has_passed(clocks)) else { return Ok(()) };
        Err(Violation::new(
            "a stream module handles its records, and the entries that are due",
            format!(
                "{work} at {clocks:?}\n  {:?}\n  {:?}",
                described.lanes, described.stream_lanes
            ),
        ))
    }

    /// Describes work that remains, whether or not it is due.
    pub(crate) fn unfinished(&self) -> Option<String> {
        if self.is_paused { Some(format!("{NAME} is paused")) } else { self.find_work(|_| true) }
    }
}
