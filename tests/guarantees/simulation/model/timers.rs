//! Delayed records and cron entries: never early, and once.

use std::collections::BTreeMap;

use logmill_model::ScheduleId;

use super::Model;
use super::topics::Content;
use super::writes::{Cause, Write};
use crate::broker::snapshot::Snapshot;
use crate::feature::Feature;
use crate::operation::{CRON_MS, TOPICS};
use crate::violation::{Checked, ensure};

/// The longest time after which a rejected delivery is tried again.
const RETRY_MS: u64 = 1_050;

#[derive(Clone, Default)]
pub(crate) struct Timers {
    pub(crate) delayed: Vec<Delayed>,
    /// By topic.
    pub(crate) crons: BTreeMap<usize, Cron>,
    /// Until when the deliveries to each topic may wait, because one may have been rejected.
    excused_until_ms: [u64; TOPICS],
}

#[derive(Clone)]
pub(crate) struct Delayed {
    pub(crate) write: Write,
    pub(crate) due_ms: u64,
    /// Known if a client has delayed it.
    pub(crate) id: Option<ScheduleId>,
}

#[derive(Clone)]
pub(crate) struct Cron {
    pub(crate) content: Content,
    /// The time of its last record, or of its creation.
    pub(crate) last_ms: u64,
    pub(crate) is_owned: bool,
}

impl Cron {
    fn is_due(&self, now_ms: u64) -> bool {
        self.last_ms / CRON_MS < now_ms / CRON_MS
    }
}

impl Timers {
    /// Allows for deliveries that are rejected now.
    pub(crate) fn excuse(&mut self, topic: usize, now_ms: u64) {
        self.excused_until_ms[topic] = now_ms + RETRY_MS;
    }
}

impl Model {
    pub(super) fn observe_timers(&mut self, snapshot: &Snapshot) -> Checked {
        for topic in 0..TOPICS {
            if self.may_block(topic) {
                self.timers.excuse(topic, self.now_ms);
            }
        }
        let mut waiting = snapshot.delayed.clone();
        // A module may delay the same value again after a seek, so the latest ones are those that wait.
        for delayed in std::mem::take(&mut self.timers.delayed).into_iter().rev() {
            let Content { value, count, .. } = &delayed.write.content;
            let is_it = |found: &Content| {
                found.value == *value && (count.is_none() || found.count == *count)
            };
            if let Some(at) = waiting.iter().position(is_it) {
                waiting.remove(at);
                self.timers.delayed.insert(0, delayed);
            } else {
                ensure!(
                    delayed.due_ms <= self.now_ms,
                    "a delayed record waits for its time",
                    "{:?}",
                    delayed.write
                );
                self.exercised.mark(delayed.write.topic, Feature::Delay);
                self.writes.push(delayed.write);
            }
        }
        for (topic, cron) in &mut self.timers.crons {
            let found = snapshot.crons.get(&self.layout.topic_name(*topic));
            ensure!(found.is_some(), "a cron entry stays", "t{topic}");
            let last_ms = found.and_then(|found| found.last_ts).map(|last_ts| last_ts.0);
            if let Some(last_ms) = last_ms.filter(|last_ms| *last_ms != cron.last_ms) {
                ensure!(
                    cron.last_ms < last_ms && last_ms <= self.now_ms && last_ms % CRON_MS == 0,
                    "a cron entry produces once for each time",
                    "t{topic}: {last_ms} after {}",
                    cron.last_ms
                );
                cron.last_ms = last_ms;
                self.exercised.mark(*topic, Feature::Cron);
                self.writes.push(Write::new(*topic, cron.content.clone(), Cause::Cron));
            }
        }
        Ok(())
    }

    pub(crate) fn has_due_timer(&self) -> bool {
        self.timers.delayed.iter().any(|delayed| delayed.due_ms <= self.now_ms)
            || self.timers.crons.values().any(|cron| cron.is_due(self.now_ms))
    }

    pub(super) fn check_timers_idle(&self) -> Checked {
        let is_bound = |topic: usize| self.timers.excused_until_ms[topic] < self.now_ms;
        for Delayed { write, due_ms, .. } in &self.timers.delayed {
            ensure!(
                *due_ms > self.now_ms || !is_bound(write.topic),
                "a delayed record is delivered",
                "{write:?}"
            );
        }
        for (topic, cron) in &self.timers.crons {
            ensure!(
                !cron.is_due(self.now_ms) || !is_bound(*topic),
                "a cron entry produces",
                "t{topic}: {:?}",
                cron.content
            );
        }
        Ok(())
    }
}
