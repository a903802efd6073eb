//! Deployments: their versions, dead letters and counts.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{Counts, Offset, ShardId};
use logmill_wire::{BrokerStatus, DeploymentDescription, DeploymentStatus};

use super::Model;
use super::lanes::{Entry, Lane, LaneId};
use super::lifetimes::Fate;
use super::queues::Ticket;
use super::stream::Stream;
use super::topics::{Content, Position, Stored, Topic};
use crate::operation::{Kind, Spec};
use crate::violation::{Checked, Violation, ensure};

#[derive(Clone)]
pub(crate) struct Deployment {
    pub(crate) spec: Spec,
    /// Odd revisions differ: a consumer is `fixed`, and a binding copies only the key `a`.
    pub(crate) revision: u32,
    pub(crate) version: u32,
    /// The revision of each version.
    pub(crate) versions: BTreeMap<u32, u32>,
    pub(crate) is_owned: bool,
    pub(crate) is_paused: bool,
    pub(crate) has_state_limit: bool,
    /// Whether the outcomes so far are those that the active version would reach from the start.
    pub(crate) is_reproducible: bool,
    /// Whether any of its dead letters was edited.
    pub(crate) has_edits: bool,
    /// How many of its next decisions are the verdicts that a repair has changed.
    pub(crate) repaired_verdicts: u64,
    pub(crate) lanes: BTreeMap<LaneId, Lane>,
    /// The open dead letters.
    pub(crate) letters: Vec<(Position, Letter)>,
    /// When each key was claimed, and in which lane.
    pub(crate) claims: BTreeMap<String, (u64, LaneId)>,
    /// All leases that workers have received.
    pub(crate) tickets: Vec<Ticket>,
    pub(crate) has_session: bool,
    /// A time at which a queue is known to have been in use. It may have been later.
    pub(crate) used_ms: u64,
    pub(crate) fate: Fate,
    /// The number of HTTP requests that its module has made.
    pub(crate) requests: u64,
    pub(crate) request_counts: Counts,
    pub(crate) counts: Counts,
    pub(crate) next_decision: BTreeMap<ShardId, Offset>,
}

/// What a redrive restores.
#[derive(Debug, Clone)]
pub(crate) struct Letter {
    pub(crate) lane: LaneId,
    pub(crate) offset: u64,
    pub(crate) content: Content,
    pub(crate) is_edited: bool,
    /// Whether its record was handled again after a seek.
    pub(crate) is_superseded: bool,
}

impl Deployment {
    pub(crate) fn new(spec: Spec, version: u32) -> Self {
        Self {
            spec,
            revision: 0,
            version,
            versions: BTreeMap::from([(version, 0)]),
            is_owned: false,
            is_paused: false,
            has_state_limit: false,
            is_reproducible: true,
            has_edits: false,
            repaired_verdicts: 0,
            lanes: BTreeMap::new(),
            letters: Vec::new(),
            claims: BTreeMap::new(),
            tickets: Vec::new(),
            has_session: false,
            used_ms: 0,
            fate: Fate::Stays,
            requests: 0,
            request_counts: Counts::default(),
            counts: Counts::default(),
            next_decision: BTreeMap::new(),
        }
    }

    pub(crate) fn activate(&mut self, version: u32, revision: u32) {
        self.versions.insert(version, revision);
        self.version = version;
        self.revision = revision;
        self.is_reproducible = false;
    }

    pub(crate) fn is_odd(&self) -> bool {
        self.revision % 2 == 1
    }

    pub(crate) fn copies(&self, content: &Content) -> bool {
        !self.is_odd() || content.key == "a"
    }

    /// Whether the active version of a binding has a filter policy that does not match a record.
    pub(crate) fn filters_out(&self, content: &Content) -> bool {
        self.spec.filters && !self.is_odd() && !content.meets_filter_policy()
    }

    /// Whether a record passes the condition of a version, if that has one.
    pub(crate) fn selects(&self, version: u32, content: &Content) -> bool {
        !self.spec.selects || self.versions[&version] % 2 == 1 || content.meets_condition()
    }

    /// The topics that it writes to.
    pub(crate) fn destinations(&self) -> Vec<usize> {
        match self.spec.kind {
            Kind::Consumer => vec![self.spec.to, self.spec.dlq],
            Kind::Queue | Kind::Webhook => vec![self.spec.dlq],
            Kind::Binding if self.spec.alternate => vec![self.spec.to, self.spec.dlq],
            Kind::Binding | Kind::Router => vec![self.spec.to],
        }
    }

    pub(crate) fn uses(&self, topic: usize) -> bool {
        self.spec.on == topic || self.destinations().contains(&topic)
    }

    pub(crate) fn enqueue(&mut self, position: Position, stored: &Stored, now_ms: u64) {
        if self.spec.kind.has_lanes() {
            let entry = Entry {
                home: Some(position),
                append_ms: stored.append_ms,
                ..Entry::new(stored.content.clone(), now_ms)
            };
            self.lane(LaneId::Partition(position.partition)).add(position.offset, entry);
        }
    }

    pub(crate) fn lane(&mut self, id: LaneId) -> &mut Lane {
        self.lanes.entry(id).or_default()
    }

    /// Continues a lane at an offset. Redriven records without an outcome are open dead letters again.
    pub(crate) fn seek(&mut self, source: &Topic, to: Position, now_ms: u64) {
        let lane = self.lane(LaneId::Partition(to.partition));
        lane.was_sought = true;
        let pending = std::mem::take(&mut lane.pending);
        for entry in pending.into_values() {
            self.letters.extend(entry.home.zip(entry.redriven));
        }
        for (offset, stored) in source.partitions[to.partition as usize].existing(to.offset) {
            self.enqueue(Position { offset, ..to }, stored, now_ms);
        }
    }

    /// Closes an open dead letter whose record has taken effect in a repair.
    pub(crate) fn repair(&mut self, position: Position, letter: &Letter) {
        self.letters.retain(|(open, _)| *open != position);
        if self.spec.state && letter.content.value.split(' ').nth(1) != Some("drop") {
            *self.lane(letter.lane).state.entry(letter.content.key.clone()).or_default() += 1;
        }
    }

    /// Returns an open dead letter to its lane.
    pub(crate) fn redrive(&mut self, index: usize, now_ms: u64) {
        let (position, letter) = self.letters.remove(index);
        let entry = Entry {
            home: Some(position),
            redriven: Some(letter.clone()),
            is_repeated: !letter.is_edited,
            ..Entry::new(letter.content, now_ms)
        };
        self.lane(letter.lane).add(letter.offset, entry);
        self.is_reproducible = false;
    }
}

pub(crate) fn describe<'a>(
    status: &'a BrokerStatus,
    name: &str,
) -> Checked<&'a DeploymentDescription> {
    let found = status.deployments.iter().find(|described| described.name.as_str() == name);
    found.ok_or_else(|| Violation::new("a deployment stays", name))
}

impl Model {
    /// The bindings and routers of a topic.
    pub(crate) fn routes(&self, topic: usize) -> impl Iterator<Item = (&String, &Deployment)> {
        let is_route =
            move |route: &Deployment| route.spec.on == topic && !route.spec.kind.has_lanes();
        self.deployments.iter().filter(move |(_, route)| is_route(route))
    }

    /// Whether a deployment would write to a topic that has a router. The broker may reject that.
    pub(crate) fn would_feed_router(&self, new: &Deployment) -> bool {
        let all = || self.deployments.values().chain([new]);
        let mut routers = all().filter(|router| router.spec.kind == Kind::Router);
        routers.any(|router| all().any(|writer| writer.destinations().contains(&router.spec.on)))
    }

    /// Whether a new deployment needs the records of a route-only topic. The broker must reject that.
    pub(crate) fn lacks_records(&self, new: Spec) -> bool {
        let route_only = self.layout.route_only;
        new.kind.has_lanes() && (route_only[new.on] || (route_only[new.dlq] && !new.routes))
    }

    /// Whether the model could tell what a new deployment does. The driver creates no others.
    pub(crate) fn can_follow(&self, new: Spec) -> bool {
        let is_reader = |other: &Deployment| other.spec.on == new.on && other.spec.kind.has_lanes();
        let exceptions = [
            // Only the dead letters of a queue are followed after its end.
            new.routes && new.lifetime.is_some(),
            // It is created in several steps.
            new.kind == Kind::Webhook && self.lacks_records(new),
            // It would skip records that are then removed, and its request cannot confirm that.
            new.kind == Kind::Webhook
                && self.topics[new.on].policy.processed
                && !self.deployments.values().any(is_reader),
        ];
        !exceptions.contains(&true)
    }

    /// Whether a new deployment could not keep its guarantees across shards. The broker must reject that.
    pub(crate) fn is_misplaced(&self, new: Spec) -> bool {
        let layout = self.layout;
        let bypasses = |writer: Spec, reader: Spec| {
            let has_outputs = !matches!(writer.kind, Kind::Queue | Kind::Webhook);
            has_outputs
                && reader.kind == Kind::Router
                && writer.to == reader.on
                && layout.topics[writer.on] != layout.topics[reader.on]
        };
        let mut others = self.deployments.values().map(|other| other.spec);
        (new.kind.has_lanes() && !layout.takes_dead_letters(new.dlq, new.on))
            || (new.claims && layout.is_spread(new.on) && !layout.is_per_key())
            || others.any(|other| bypasses(new, other) || bypasses(other, new))
    }

    /// Whether bindings lead to a topic both through a dedupe window and past it, with a `new` deployment or a new
    /// `window`, or a router may see a duplicate before its shard does. A cluster may reject that.
    pub(crate) fn would_bypass_window(&self, new: Option<Spec>, window: Option<usize>) -> bool {
        let specs = self.deployments.values().map(|other| other.spec).chain(new);
        let is_routed_first = |topic| {
            self.layout.is_spread(topic)
                && specs.clone().any(|spec| spec.kind == Kind::Router && spec.on == topic)
        };
        let bindings = specs.clone().filter(|spec| spec.kind == Kind::Binding);
        let edges: BTreeSet<_> = bindings.map(|spec| (spec.on, spec.to)).collect();
        // One pass is enough, since each binding leads to a later topic.
        let reach = |from: usize, end: Option<usize>| {
            let mut reached = BTreeSet::from([from]);
            for (on, to) in &edges {
                if reached.contains(on) && Some(*on) != end {
                    reached.insert(*to);
                }
            }
            reached
        };
        let is_bypassed = |at: usize| {
            (0..at).any(|from| {
                let mut beside = reach(from, Some(at));
                beside.remove(&at) && !beside.is_disjoint(&reach(at, None))
            })
        };
        let mut windows =
            (0..self.topics.len()).filter(|at| self.topics[*at].policy.dedupe).chain(window);
        self.layout.is_cluster()
            && windows.any(|topic| is_bypassed(topic) || is_routed_first(topic))
    }

    pub(super) fn check_deployments(&self, status: &BrokerStatus) -> Checked {
        ensure!(status.corrupt.is_empty(), "a crash corrupts nothing", "{:?}", status.corrupt);
        ensure!(
            status.deployments.len()
                == self.deployments.len() + self.stream.as_ref().map_or(0, Stream::deployments),
            "exactly the created deployments exist",
            "{:?}",
            status.deployments
        );
        for (name, deployment) in &self.deployments {
            let described = describe(status, name)?;
            ensure!(
                described.active_version == deployment.version
                    && described.state != DeploymentStatus::Failed
                    && (described.state == DeploymentStatus::Paused) == deployment.is_paused,
                "a deployment keeps its version and state",
                "{described:?}"
            );
            let found = described.counts;
            let expected = deployment.counts;
            ensure!(
                (found.done, found.dead_lettered) == (expected.done, expected.dead_lettered),
                "counts are exact",
                "{name}: {found:?} instead of {expected:?}"
            );
            ensure!(
                found.lost + found.expired >= expected.lost + expected.expired,
                "expired and removed records are counted",
                "{name}: {found:?} instead of {expected:?}"
            );
        }
        Ok(())
    }
}
