//! Retention by outcome: a record stays while a reader needs it, and no longer.

use super::Model;
use super::deployments::Deployment;
use super::lanes::LaneId;
use super::topics::Removal;
use crate::violation::{Checked, ensure};

impl Deployment {
    /// Whether it may keep the start of a partition from moving to the end.
    fn may_hold(&self, topic: usize, partition: u32) -> bool {
        self.lanes.iter().any(|(id, lane)| {
            let is_source = self.spec.on == topic && *id == LaneId::Partition(partition);
            let mut homes = lane.pending.values().filter_map(|entry| entry.home);
            homes.any(|home| is_source || (home.topic, home.partition) == (topic, partition))
        })
    }
}

impl Model {
    /// Checks that no record without an outcome was removed as processed, which includes redriven dead letters, or
    /// by a retention that waits.
    pub(super) fn check_held(&mut self, name: &str) -> Checked {
        let waits = !self.topics[self.deployments[name].spec.on].had_dropping;
        let lanes = self.deployments.get_mut(name).unwrap().lanes.iter_mut();
        // The outcomes of requests are observed later.
        for (id, lane) in lanes.filter(|(id, _)| **id != LaneId::Requests) {
            for (offset, entry) in &mut lane.pending {
                ensure!(
                    !entry.is_held || entry.removed != Some(Removal::Processed),
                    "a record stays until it has an outcome",
                    "{name} {id:?}@{offset}: {entry:?}"
                );
                let is_dropped =
                    entry.removed == Some(Removal::Retention) && entry.redriven.is_none();
                ensure!(
                    !(waits && entry.is_held && is_dropped),
                    "retention waits for a record's outcome",
                    "{name} {id:?}@{offset}: {entry:?}"
                );
                entry.is_held = entry.removed.is_none();
            }
        }
        Ok(())
    }

    /// A partition becomes empty once all readers have finished it.
    pub(super) fn check_processed_idle(&self) -> Checked {
        for (topic, known) in self.topics.iter().enumerate() {
            // A lane may still wait at a record that another policy has removed.
            if !known.policy.processed || known.was_compacted || known.had_retention {
                continue;
            }
            for (partition, records) in (0..).zip(&known.partitions) {
                let is_needed = known.committed.get(&partition) != Some(&records.end)
                    || self.deployments.values().any(|reader| reader.may_hold(topic, partition));
                let first = records.existing(0).next();
                ensure!(
                    is_needed || first.is_none(),
                    "processed records are removed",
                    "t{topic}/{partition}: {first:?}"
                );
            }
        }
        Ok(())
    }
}
