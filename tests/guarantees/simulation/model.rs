//! The reference model, written from the guarantees in `broker/docs`.
//!
//! The broker is concurrent, so the model does not predict what it does next. Instead, it checks each
//! [`Snapshot`]: every decision must be allowed, and every new record must be the result of exactly one
//! decision, request or timer (safety). It also knows what the broker still has to do at the current time,
//! and the driver waits for that (liveness).

pub(crate) mod deployments;
pub(crate) mod lanes;
pub(crate) mod lifetimes;
pub(crate) mod modules;
mod processed;
pub(crate) mod queues;
mod requests;
mod routes;
mod senders;
pub(crate) mod stream;
pub(crate) mod timers;
pub(crate) mod topics;
pub(crate) mod writes;

use std::collections::BTreeMap;

use logmill_model::Owner;
use logmill_wire::BrokerStatus;

use crate::broker::snapshot::Snapshot;
use crate::feature::Exercised;
use crate::operation::{Layout, TOPICS};
use crate::violation::{Checked, Violation, ensure};
use deployments::{Deployment, describe};
use modules::Replay;
use senders::Host;
use stream::Stream;
use timers::Timers;
use topics::{Position, Topic};
use writes::Write;

/// A backup is a clone of this.
#[derive(Clone, Default)]
pub(crate) struct Model {
    pub(crate) layout: Layout,
    pub(crate) now_ms: u64,
    pub(crate) topics: [Topic; TOPICS],
    pub(crate) deployments: BTreeMap<String, Deployment>,
    pub(crate) timers: Timers,
    pub(crate) stream: Option<Stream>,
    /// The replay that is running.
    pub(crate) replay: Option<Replay>,
    /// The records that the next snapshot must have.
    pub(crate) writes: Vec<Write>,
    pub(crate) exercised: Exercised,
    /// Responses that are wrong unless the next snapshot shows that a record had just been removed.
    unless_removed: Vec<(Position, Violation)>,
    hosts: BTreeMap<String, Host>,
}

impl From<Layout> for Model {
    fn from(layout: Layout) -> Self {
        Self { layout, ..Self::default() }
    }
}

/// The owner of a resource: the one project of the simulation, or none.
pub(crate) fn owner(is_owned: bool) -> Option<Owner> {
    is_owned
        .then(|| Owner { project: "shop".parse().unwrap(), environment: "prod".parse().unwrap() })
}

impl Model {
    /// Checks a snapshot and adopts it. Returns whether the broker has done anything.
    pub(crate) fn observe(&mut self, snapshot: &Snapshot) -> Checked<bool> {
        let appended = self.observe_topics(&snapshot.topics)?;
        self.observe_exchanges(&snapshot.exchanges);
        let has_ended = self.observe_lifetimes(&snapshot.status, &appended)?;
        let has_decided = self.observe_lanes(snapshot)? || has_ended;
        // After the lanes: a module may delay a value again just as its first delay ends.
        self.observe_timers(snapshot)?;
        self.observe_requests(&appended, &snapshot.status)?;
        self.check_senders()?;
        self.observe_replay(snapshot.replay.as_ref())?;
        let mut has_changed = has_decided || !appended.is_empty() || !snapshot.exchanges.is_empty();
        if let Some(stream) = &mut self.stream {
            has_changed |=
                stream.observe(&snapshot.status, snapshot.history.as_ref(), self.now_ms)?;
        }
        self.account_for(appended)?;
        self.check_deployments(&snapshot.status)?;
        self.check_owners(snapshot)?;
        Ok(has_changed)
    }

    fn check_owners(&self, Snapshot { status, crons, .. }: &Snapshot) -> Checked {
        let check = |name: &str, found: &Option<Owner>, is_owned| {
            let rule = "a resource keeps the owner of its creation";
            ensure!(*found == owner(is_owned), rule, "{name}: {found:?}");
            Ok(())
        };
        for (topic, known) in self.topics.iter().enumerate() {
            let name = self.layout.topic_name(topic);
            for described in status.topics.iter().filter(|described| described.name == name) {
                check(name.as_str(), &described.owner, known.is_owned)?;
                let has_labels = described.labels == self.layout.labels(topic);
                ensure!(has_labels, "a topic keeps its labels", "{name}: {:?}", described.labels);
            }
        }
        for (topic, known) in &self.timers.crons {
            let entry = &crons[&self.layout.topic_name(*topic)].entry;
            check(entry.name.as_str(), &entry.owner, known.is_owned)?;
        }
        for (name, known) in &self.deployments {
            check(name, &describe(status, name)?.owner, known.is_owned)?;
        }
        Ok(())
    }

    /// Fails while the broker has work to do now, unless `status` names what blocks it.
    pub(crate) fn check_idle(&self, status: &BrokerStatus) -> Checked {
        self.check_lifetimes_idle()?;
        self.check_timers_idle()?;
        self.check_replay_idle()?;
        self.check_processed_idle()?;
        self.stream.iter().try_for_each(|stream| stream.check_idle(status, self.now_ms))?;
        self.check_lanes_idle(status)
    }

    /// Describes a record that has no outcome yet, if there is one.
    pub(crate) fn unfinished(&self) -> Option<String> {
        let delayed = self.timers.delayed.first().map(|delayed| format!("{:?}", delayed.write));
        delayed.or_else(|| self.stream.as_ref()?.unfinished()).or_else(|| {
            self.deployments.iter().find_map(|(name, deployment)| {
                let mut entries = deployment.lanes.values().flat_map(|lane| lane.pending.values());
                entries
                    .find(|entry| entry.removed.is_none())
                    .map(|entry| format!("{name}: {entry:?}"))
            })
        })
    }
}
