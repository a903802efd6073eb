//! Queues that the broker deletes: never early, always once they are due, and without the topics that they share.

use logmill_wire::BrokerStatus;

use super::Model;
use super::deployments::{Deployment, describe};
use super::lanes::dead_letter;
use super::topics::{Position, Stored};
use crate::feature::Feature;
use crate::operation::{EXPIRES_MS, Lifetime};
use crate::violation::{Checked, ensure};

/// What the next snapshots must show of a deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Stays,
    Ends,
    /// It has expired, but a start restarts its idle time unless the deletion was durable.
    Unknown,
}

impl Model {
    /// The queues that may have expired now that `ms` have passed, and whether each must have.
    pub(crate) fn idle_queues(&self, ms: u64) -> Vec<(String, bool)> {
        let idle = self.deployments.iter().filter(|(_, queue)| {
            queue.spec.lifetime == Some(Lifetime::Expires)
                && !queue.has_session
                && !queue.is_paused
                && queue.used_ms + EXPIRES_MS <= self.now_ms
        });
        // Most requests restart the idle time, and so does a lease until the broker has ended it.
        idle.map(|(name, queue)| (name.clone(), ms >= EXPIRES_MS && !self.may_have_lease(queue)))
            .collect()
    }

    fn may_have_lease(&self, queue: &Deployment) -> bool {
        let mut entries = queue.lanes.values().flat_map(|lane| lane.pending.values());
        let may_be_removed =
            [queue.spec.on, queue.spec.dlq].iter().any(|topic| self.topics[*topic].may_remove());
        entries.any(|entry| entry.leased_until_ms.is_some())
            || (may_be_removed && !queue.tickets.is_empty())
    }

    /// Notes that the broker has started.
    pub(crate) fn restart_idle_times(&mut self) {
        for queue in self.deployments.values_mut() {
            if queue.spec.lifetime == Some(Lifetime::Expires) && queue.fate == Fate::Ends {
                queue.fate = Fate::Unknown;
            }
        }
    }

    /// Forgets the queues that have ended. Returns whether there were any.
    pub(super) fn observe_lifetimes(
        &mut self,
        status: &BrokerStatus,
        appended: &[(Position, Stored)],
    ) -> Checked<bool> {
        let mut ended = Vec::new();
        for (name, queue) in &mut self.deployments {
            if queue.spec.lifetime.is_some() && describe(status, name).is_err() {
                ensure!(
                    queue.fate != Fate::Stays,
                    "a queue does not end early",
                    "{name}: {:?}, used at {}, now {}",
                    queue.spec,
                    queue.used_ms,
                    self.now_ms
                );
                ended.push(name.clone());
            } else if queue.fate == Fate::Unknown {
                queue.fate = Fate::Stays;
            }
        }
        for name in &ended {
            let queue = self.deployments.remove(name).unwrap();
            self.exercised.mark(queue.spec.on, Feature::Lifetimes);
            self.accept_last_letters(name, &queue, appended);
        }
        Ok(!ended.is_empty())
    }

    /// The last decisions of a queue are deleted with it, so each of its records may have one dead letter.
    fn accept_last_letters(
        &mut self,
        name: &str,
        queue: &Deployment,
        appended: &[(Position, Stored)],
    ) {
        let mut unclaimed = appended.to_vec();
        for (id, lane) in &queue.lanes {
            for (offset, entry) in &lane.pending {
                for is_expired in [false, true] {
                    let write = dead_letter(name, queue.spec, *id, *offset, entry, is_expired);
                    let found = unclaimed
                        .iter()
                        .position(|(at, stored)| write.is(at.topic, &stored.content));
                    if let Some(found) = found {
                        unclaimed.remove(found);
                        self.writes.push(write);
                        break;
                    }
                }
            }
        }
    }

    pub(super) fn check_lifetimes_idle(&self) -> Checked {
        for (name, queue) in &self.deployments {
            ensure!(
                queue.fate != Fate::Ends,
                "a queue ends with its lifetime",
                "{name}: {:?}",
                queue.spec
            );
        }
        Ok(())
    }
}
