//! What consumers, queues and webhooks share: one outcome per record, order, attempts and expiry.

use std::collections::BTreeMap;

use logmill_model::{DeathReason, FailureReason, TopicName};
use logmill_wire::{
    BrokerStatus, DeploymentDescription, DeploymentStatus, LaneDescription, LaneState, ProblemKind,
    TracedDecision, TracedVerdict,
};

use super::Model;
use super::deployments::{Deployment, Letter, describe};
use super::queues::SESSION_ENDED_MS;
use super::topics::{Content, Position, Provenance, Removal};
use super::writes::{Cause, Write};
use crate::broker::clock::TICK;
use crate::broker::snapshot::Snapshot;
use crate::feature::Feature;
use crate::operation::{
    Answer, BACKOFF_MS, Kind, Leases, QUEUE_TTL_MS, RECORD_TTL_MS, STATE_KEYS, Spec, TTL_MS,
};
use crate::violation::{Checked, Violation, ensure};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LaneId {
    Partition(u32),
    /// The HTTP requests of a module, numbered from 0.
    Requests,
}

#[derive(Clone, Default)]
pub(crate) struct Lane {
    /// The records without an outcome, by offset.
    pub(crate) pending: BTreeMap<u64, Entry>,
    /// The module's count for each key.
    pub(crate) state: BTreeMap<String, u64>,
    /// How often each value has entered the lane as a new record.
    pub(crate) entered: BTreeMap<String, usize>,
    /// Whether a seek has moved it.
    pub(crate) was_sought: bool,
}

/// A record without an outcome.
#[derive(Debug, Clone, Default)]
pub(crate) struct Entry {
    pub(crate) content: Content,
    /// Where it is stored: in the source, or in the dead-letter topic if it was redriven.
    pub(crate) home: Option<Position>,
    pub(crate) append_ms: u64,
    pub(crate) entered_ms: u64,
    pub(crate) redriven: Option<Letter>,
    pub(crate) removed: Option<Removal>,
    /// Whether a snapshot has had the record since it entered the lane. Until then, it may have been gone before.
    pub(crate) is_held: bool,
    pub(crate) failures: u32,
    /// The next attempt may begin from the first time on, and must have begun by the second.
    pub(crate) not_before_ms: u64,
    pub(crate) due_ms: u64,
    /// The indexes of its tickets, and when the last one expires, unless its attempt has ended.
    pub(crate) tickets: Vec<usize>,
    pub(crate) leased_until_ms: Option<u64>,
    /// A worker's answer that the broker has accepted, or may have.
    pub(crate) answer: Option<Answer>,
    pub(crate) is_answer_unknown: bool,
    /// Whether its request may have been answered before, since it comes from an unedited dead letter.
    pub(crate) is_repeated: bool,
    /// The times at which a webhook retried other records before it tried this one.
    pub(crate) overtaken_ms: Vec<u64>,
}

/// A decision of the broker, and the record that it is about.
pub(super) struct Attempt<'a> {
    pub(super) name: &'a str,
    pub(super) spec: Spec,
    pub(super) lane: LaneId,
    pub(super) offset: u64,
    pub(super) entry: Entry,
    pub(super) decision: &'a TracedDecision,
}

/// The result of an attempt, before the limit on attempts applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    Dropped,
    Failed,
    Rejected,
}

impl Entry {
    pub(crate) fn new(content: Content, now_ms: u64) -> Self {
        Self { content, entered_ms: now_ms, ..Self::default() }
    }

    fn has_begun(&self) -> bool {
        self.failures > 0 || self.leased_until_ms.is_some()
    }
}

impl Attempt<'_> {
    pub(super) fn describe(&self) -> String {
        format!("{}: {:?} about {:?}", self.name, self.decision, self.entry)
    }
}

impl Lane {
    pub(crate) fn add(&mut self, offset: u64, entry: Entry) {
        if entry.redriven.as_ref().is_none_or(|letter| letter.is_edited) {
            *self.entered.entry(entry.content.value.clone()).or_default() += 1;
        }
        self.pending.insert(offset, entry);
    }
}

impl Deployment {
    /// The other records of a lane that must not be handled at the same time as this one.
    pub(super) fn rivals(&self, lane: LaneId, offset: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let pending = &self.lanes[&lane].pending;
        let key = &pending[&offset].content.key;
        let by_key = self.spec.by_key || lane == LaneId::Requests;
        let is_unordered = self.spec.kind == Kind::Queue && !by_key;
        pending.iter().map(|(at, other)| (*at, other)).filter(move |(at, other)| {
            *at != offset && !is_unordered && (!by_key || other.content.key == *key)
        })
    }

    /// Whether nothing can keep the broker from attempting a record now.
    pub(super) fn is_ready(&self, lane: LaneId, offset: u64, now_ms: u64) -> bool {
        let entry = &self.lanes[&lane].pending[&offset];
        let blocks = |(at, other): (u64, &Entry)| {
            // The records of a failed key run are delivered again in order.
            let follows = at > offset && entry.has_begun() && entry.redriven.is_none();
            other.leased_until_ms.is_some()
                || (other.has_begun() && !follows)
                || (at < offset && other.removed.is_none())
        };
        entry.removed.is_none()
            && entry.leased_until_ms.is_none()
            && entry.due_ms <= now_ms
            && !self.rivals(lane, offset).any(blocks)
    }
}

impl Model {
    pub(super) fn is_expired(&self, spec: Spec, entry: &Entry) -> bool {
        let policy = self.topics[spec.on].policy;
        // A dead letter is never dropped as expired, and does not expire twice in a row.
        let is_letter = entry.content.letter.is_some();
        let own = (entry.content.ttl && !is_letter).then_some(RECORD_TTL_MS);
        let is_kept = policy.dead_letter_expired || spec.routes;
        let applies =
            entry.content.letter.as_ref().is_none_or(|letter| is_kept && !letter.is_expired);
        let shared = [spec.ttl.then_some(QUEUE_TTL_MS), policy.ttl.then_some(TTL_MS)];
        let ttl_ms = shared.into_iter().flatten().filter(|_| applies).chain(own).min();
        entry.home.is_some()
            && entry.redriven.is_none()
            && ttl_ms.is_some_and(|ttl_ms| entry.append_ms + ttl_ms < self.now_ms)
    }

    /// The waiting records that must be attempted before this one.
    pub(super) fn overtaken(
        &self,
        name: &str,
        lane: LaneId,
        offset: u64,
    ) -> impl Iterator<Item = (u64, &Entry)> {
        let deployment = &self.deployments[name];
        let entry = &deployment.lanes[&lane].pending[&offset];
        // A redriven record does not interrupt a later one that has begun.
        deployment.rivals(lane, offset).filter(move |(at, other)| {
            *at < offset
                && other.removed.is_none()
                && other.leased_until_ms.is_none()
                && deployment.selects(deployment.version, &other.content)
                && !self.is_expired(deployment.spec, other)
                && entry.redriven.is_none()
                && !(other.redriven.is_some() && (entry.has_begun() || !deployment.spec.by_key))
        })
    }

    /// Checks that a record may be attempted now.
    pub(super) fn check_turn(&self, name: &str, lane: LaneId, offset: u64) -> Checked {
        let deployment = &self.deployments[name];
        let entry = &deployment.lanes[&lane].pending[&offset];
        ensure!(
            !self.is_expired(deployment.spec, entry),
            "an expired record is not delivered",
            "{name} {lane:?}@{offset}: {entry:?}"
        );
        self.check_order(name, lane, offset, false)
    }

    /// Like [`check_turn`](Self::check_turn), without the expiry. If the outcome of the attempt `was_delayed`,
    /// the record may have expired and an earlier one may have been redriven in the meantime.
    pub(super) fn check_order(
        &self,
        name: &str,
        lane: LaneId,
        offset: u64,
        was_delayed: bool,
    ) -> Checked {
        let deployment = &self.deployments[name];
        let entry = &deployment.lanes[&lane].pending[&offset];
        let record = format_args!("{name} {lane:?}@{offset}: {entry:?}");
        ensure!(!deployment.is_paused, "a paused deployment attempts nothing", "{record}");
        ensure!(entry.not_before_ms <= self.now_ms, "a retry waits for its backoff", "{record}");
        let mut overtaken = self.overtaken(name, lane, offset);
        let overtaken = overtaken.find(|(_, other)| !was_delayed || other.redriven.is_none());
        ensure!(
            overtaken.is_none(),
            "records are attempted in order",
            "{record} before {overtaken:?}"
        );
        Ok(())
    }

    /// Returns whether there were new decisions.
    pub(super) fn observe_lanes(&mut self, snapshot: &Snapshot) -> Checked<bool> {
        for (name, progress) in &snapshot.deployments {
            self.mark_removed(name);
            for decision in &progress.decisions {
                self.observe_decision(name, decision)?;
            }
            self.deployments
                .get_mut(name)
                .unwrap()
                .next_decision
                .clone_from(&progress.next_decision);
            self.check_held(name)?;
            self.forget_removed(name, describe(&snapshot.status, name)?);
            self.postpone_expired(name);
            self.check_answers(name)?;
            self.check_pending(name, Leases::All, &progress.leases)?;
            if let Some(state) = &progress.state {
                self.check_state(name, state)?;
            }
        }
        Ok(snapshot.deployments.values().any(|progress| !progress.decisions.is_empty()))
    }

    fn mark_removed(&mut self, name: &str) {
        let mut deployment = self.deployments.remove(name).unwrap();
        for entry in deployment.lanes.values_mut().flat_map(|lane| lane.pending.values_mut()) {
            entry.removed = entry.home.and_then(|home| self.removal(home));
        }
        deployment.letters.retain(|(position, _)| self.removal(*position).is_none());
        self.deployments.insert(name.to_owned(), deployment);
    }

    /// An expired record whose dead letter cannot be written may wait a tick, even if its TTL is lifted.
    fn postpone_expired(&mut self, name: &str) {
        let mut lanes = std::mem::take(&mut self.deployments.get_mut(name).unwrap().lanes);
        let spec = self.deployments[name].spec;
        for entry in lanes.values_mut().flat_map(|lane| lane.pending.values_mut()) {
            if spec.kind != Kind::Consumer
                && self.may_block(spec.dlq)
                && self.is_expired(spec, entry)
            {
                entry.due_ms = entry.due_ms.max(self.now_ms + TICK.as_millis() as u64);
            }
        }
        self.deployments.get_mut(name).unwrap().lanes = lanes;
    }

    /// Forgets the removed records that a lane has passed. Those that retention removed are lost.
    fn forget_removed(&mut self, name: &str, described: &DeploymentDescription) {
        // The outcome of a request that has a response is observed later.
        let responses = self.responses(name).clone();
        let Deployment { spec, lanes, counts, .. } = self.deployments.get_mut(name).unwrap();
        for (id, lane) in lanes {
            let found = description(described, &self.layout.topic_name(spec.on), *id);
            // The cursor says nothing about redriven records.
            let is_busy = found.is_some_and(|lane| lane.parked + lane.in_flight > 0);
            let cursor = match found {
                Some(lane) => lane.cursor.0,
                None if described.requests.as_ref().is_some_and(|all| all.waiting == 0) => u64::MAX,
                None => 0,
            };
            let is_passed = |offset: &u64, entry: &mut Entry| {
                let has_response = || responses.iter().any(|sent| sent.body == entry.content.value);
                entry.removed.is_some()
                    && *offset < cursor
                    && !(*id == LaneId::Requests && has_response())
                    && !(is_busy && entry.redriven.is_some())
            };
            for (_, entry) in lane.pending.extract_if(.., is_passed) {
                counts.lost += u64::from(
                    entry.removed == Some(Removal::Retention) && entry.redriven.is_none(),
                );
            }
        }
    }

    fn observe_decision(&mut self, name: &str, decision: &TracedDecision) -> Checked {
        let deployment = self.deployments.get_mut(name).unwrap();
        if deployment.repaired_verdicts > 0 {
            deployment.repaired_verdicts -= 1;
            return Ok(());
        }
        let spec = deployment.spec;
        let lane = match decision.topic.as_str() {
            topic if topic == self.layout.topic_name(spec.on).as_str() => {
                LaneId::Partition(decision.partition)
            }
            // The anchor's record, which has expired and is not selected.
            _ => {
                deployment.counts.expired += u64::from(!spec.selects);
                return Ok(());
            }
        };
        let offset = decision.offset.0;
        let Some(entry) = deployment.lane(lane).pending.get(&offset).cloned() else {
            return Err(Violation::new(
                "a record has one outcome",
                format!("{name}: {decision:?}"),
            ));
        };
        let is_selected = deployment.selects(decision.version, &entry.content);
        let is_unleased_redrive =
            entry.redriven.is_some() && entry.leased_until_ms.is_none() && entry.answer.is_none();
        let attempt = Attempt { name, spec, lane, offset, entry, decision };
        let is_dropped = decision.verdict == TracedVerdict::Drop;
        let outcome = match spec.kind {
            _ if decision.reason == Some(FailureReason::Expired) => self.expire(&attempt)?,
            Kind::Consumer => self.call_module(&attempt)?,
            _ if is_dropped && attempt.entry.removed.is_some() => Outcome::Dropped,
            Kind::Queue if !is_selected && (is_dropped || is_unleased_redrive) => {
                self.drop_unselected(&attempt)?
            }
            Kind::Queue => self.end_lease(&attempt)?,
            _ => self.send(&attempt)?,
        };
        self.settle(&attempt, outcome)
    }

    fn expire(&mut self, attempt: &Attempt<'_>) -> Checked<Outcome> {
        let Attempt { name, spec, entry, decision, .. } = attempt;
        let is_dropped = decision.verdict == TracedVerdict::Drop;
        let is_removed = entry.removed.is_some() && is_dropped;
        let is_leased = entry.leased_until_ms.is_some_and(|until| until > self.now_ms);
        ensure!(
            is_removed || (self.is_expired(*spec, entry) && !is_leased),
            "a record does not expire early",
            "{}",
            attempt.describe()
        );
        self.exercised.mark(spec.on, Feature::Ttl);
        if (self.topics[spec.on].policy.dead_letter_expired || spec.routes) && !is_removed {
            return Ok(Outcome::Rejected);
        }
        let deployment = self.deployments.get_mut(*name).unwrap();
        deployment.counts.expired += 1;
        Ok(Outcome::Dropped)
    }

    fn settle(&mut self, attempt: &Attempt<'_>, outcome: Outcome) -> Checked {
        let Attempt { name, spec, lane, offset, entry, decision } = attempt;
        let expected = match outcome {
            Outcome::Done => TracedVerdict::Done,
            Outcome::Dropped => TracedVerdict::Drop,
            Outcome::Failed if entry.failures + 1 < spec.attempts => TracedVerdict::Retry,
            Outcome::Failed | Outcome::Rejected => TracedVerdict::DeadLetter,
        };
        ensure!(
            decision.verdict == expected,
            "a record has the outcome of its attempt",
            "expected {expected:?}; {}",
            attempt.describe()
        );
        let deployment = self.deployments.get_mut(*name).unwrap();
        let pending = &mut deployment.lane(*lane).pending;
        if expected == TracedVerdict::Retry {
            let entry = pending.get_mut(offset).unwrap();
            let is_timeout = spec.kind == Kind::Queue && entry.answer.take().is_none();
            let has_lost_session = is_timeout && entry.leased_until_ms == Some(SESSION_ENDED_MS);
            entry.due_ms = self.now_ms + if has_lost_session { 0 } else { BACKOFF_MS };
            entry.not_before_ms = if is_timeout { self.now_ms } else { entry.due_ms };
            entry.failures += 1;
            entry.leased_until_ms = None;
            return Ok(());
        }
        pending.remove(offset);
        let is_expired = decision.reason == Some(FailureReason::Expired);
        // Only a module drops a record that it has handled.
        let is_skipped = outcome == Outcome::Dropped && (is_expired || spec.kind != Kind::Consumer);
        if !is_skipped && entry.redriven.is_none() {
            for (_, letter) in &mut deployment.letters {
                letter.is_superseded |= (letter.lane, letter.offset) == (*lane, *offset);
            }
        }
        deployment.counts.done += u64::from(expected == TracedVerdict::Done);
        deployment.counts.dead_lettered += u64::from(expected == TracedVerdict::DeadLetter);
        if expected == TracedVerdict::DeadLetter && spec.routes {
            let reason = match outcome {
                _ if is_expired => DeathReason::Expired,
                Outcome::Rejected => DeathReason::Rejected,
                _ => DeathReason::DeliveryLimit,
            };
            self.writes.push(routed_failure(name, *spec, entry, reason));
            self.exercised.mark(spec.on, Feature::RoutedFailures);
            self.exercised.mark(spec.dlq, Feature::RoutedFailures);
        } else if expected == TracedVerdict::DeadLetter {
            self.writes.push(dead_letter(name, *spec, *lane, *offset, entry, is_expired));
        }
        Ok(())
    }

    pub(super) fn check_lanes_idle(&self, status: &BrokerStatus) -> Checked {
        let problems = status.problems();
        for (name, deployment) in &self.deployments {
            let described = describe(status, name)?;
            ensure!(
                described.state != DeploymentStatus::Compiling,
                "a deployment starts",
                "{name}"
            );
            let reports = |kind| {
                let mut own = problems
                    .iter()
                    .filter(|problem| problem.deployment.as_ref() == Some(&described.name));
                own.any(|problem| problem.kind == kind)
            };
            let may_wait = deployment.destinations().iter().any(|topic| self.may_block(*topic));
            for id in deployment.lanes.keys() {
                let found =
                    description(described, &self.layout.topic_name(deployment.spec.on), *id);
                // A pause stops deliveries, but leases still end.
                if deployment.is_paused && !may_wait {
                    self.check_leases_idle(name, *id)?;
                }
                let is_excused = match found.map(|lane| lane.state) {
                    _ if deployment.is_paused => reports(ProblemKind::Paused),
                    None => {
                        may_wait
                            && described.requests.as_ref().is_some_and(|all| all.reason.is_some())
                    }
                    Some(LaneState::Running) => may_wait && reports(ProblemKind::Waiting),
                    Some(LaneState::Halted) => {
                        let reason = found.and_then(|lane| lane.waiting.as_deref());
                        deployment.has_state_limit
                            && deployment.lanes[id].state.len() >= STATE_KEYS
                            && reason.is_some_and(|reason| reason.contains("--max-state"))
                            && reports(ProblemKind::Halted)
                    }
                    Some(LaneState::Lost) => {
                        ensure!(
                            deployment.spec.kind == Kind::Consumer,
                            format!("a {:?} continues after retention", deployment.spec.kind),
                            "{described:?}"
                        );
                        self.topics[deployment.spec.on].had_retention && reports(ProblemKind::Lost)
                    }
                    Some(LaneState::Corrupt | LaneState::Unlisted) => false,
                };
                if !is_excused {
                    self.check_lane_idle(name, *id).map_err(
                        |Violation { rule, detail, .. }| {
                            let rule = if may_wait {
                                format!("status names what blocks a {:?}", deployment.spec.kind)
                            } else {
                                rule
                            };
                            Violation::new(
                                rule,
                                format!("{detail}; {found:?}, {:?}", described.requests),
                            )
                        },
                    )?;
                }
            }
        }
        Ok(())
    }

    fn check_lane_idle(&self, name: &str, lane: LaneId) -> Checked {
        let deployment = &self.deployments[name];
        let kind = deployment.spec.kind;
        if kind != Kind::Consumer {
            let mut entries = deployment.lanes[&lane].pending.values();
            let is_waiting =
                |entry: &Entry| entry.removed.is_none() && entry.leased_until_ms.is_none();
            let expired =
                entries.find(|entry| is_waiting(entry) && self.is_expired(deployment.spec, entry));
            ensure!(
                expired.is_none(),
                format!("a {kind:?} expires records on time"),
                "{name}: {expired:?}"
            );
        }
        if kind == Kind::Queue {
            self.check_selection_idle(name, lane)?;
            return self.check_leases_idle(name, lane);
        }
        if (kind == Kind::Webhook || lane == LaneId::Requests) && self.may_hold_requests(name) {
            return Ok(());
        }
        let mut pending = deployment.lanes[&lane].pending.iter();
        let ready = pending.find(|(offset, _)| deployment.is_ready(lane, **offset, self.now_ms));
        ensure!(
            ready.is_none(),
            format!("a {kind:?} attempts a record that is due"),
            "{name} {lane:?}: {ready:?}"
        );
        Ok(())
    }
}

fn description<'a>(
    described: &'a DeploymentDescription,
    topic: &TopicName,
    id: LaneId,
) -> Option<&'a LaneDescription> {
    described
        .lanes
        .iter()
        .find(|lane| lane.topic == *topic && LaneId::Partition(lane.partition) == id)
}

/// It belongs to the deployment that failed, even if the record was the dead letter of another.
pub(super) fn dead_letter(
    name: &str,
    spec: Spec,
    lane: LaneId,
    offset: u64,
    entry: &Entry,
    is_expired: bool,
) -> Write {
    let mut content = Content { letter: None, deaths: Vec::new(), ..entry.content.clone() };
    let letter =
        Letter { lane, offset, content: content.clone(), is_edited: false, is_superseded: false };
    content.letter = Some(Provenance { deployment: name.to_owned(), offset, is_expired });
    if lane == LaneId::Requests {
        content.key.clear();
    }
    Write {
        letter: Some((name.to_owned(), letter)),
        ..Write::new(spec.dlq, content, Cause::DeadLetter)
    }
}

/// It loses its own TTL, and is no dead letter. Records only move to later topics, so none fails twice in a queue.
fn routed_failure(name: &str, spec: Spec, entry: &Entry, reason: DeathReason) -> Write {
    let mut content = Content { letter: None, ttl: false, ..entry.content.clone() };
    content.deaths.insert(0, (name.to_owned(), reason, 1));
    Write::new(spec.dlq, content, Cause::RoutedFailure)
}
