//! Kafka's classic group protocol (KIP-62), with static membership (KIP-345).
//!
//! In a *rebalance*, all members join, which forms a new *generation*. One of them, the *leader*,
//! then assigns the partitions in the sync phase. Responses to heartbeats tell the members when to
//! rejoin. A *static* member has an instance ID, and keeps its assignment when it restarts with a
//! new member ID.
//!
//! This is a pure state machine: its state depends only on the requests and the times that it is
//! given. A request that must wait polls it again after each change.

mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use logmill_model::{Right, TopicName};
use logmill_state::budget::Account;
use logmill_wire::GroupState;

use super::member::{ClassicMember, Join, Joined};
use crate::limits::GROUP_MEMBERS_MAX;
use crate::{MemberError, Principal};

/// How long the first members of an empty group wait for others to join.
const FIRST_JOIN_WAIT: Duration = Duration::from_millis(200);
/// Session timeouts that members may choose.
const SESSIONS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(500)..=Duration::from_secs(1800);

/// The state of a group of Kafka clients: its members, generation and rebalance phase.
#[derive(Debug, Default)]
pub(crate) struct Classic {
    generation: i32,
    phase: Phase,
    /// The protocol type that all members have, such as `consumer`.
    protocol_type: String,
    /// The protocol that was chosen for this generation, such as the name of an assignment
    /// strategy.
    protocol: String,
    /// The member ID of the leader.
    leader: String,
    /// The members, by member ID.
    members: BTreeMap<String, Member>,
    /// The IDs that were issued to new members which have yet to join with them, each with the time
    /// at which it expires.
    offered: BTreeMap<String, Instant>,
    /// The previous member ID of the leader, if it is a static member that has restarted in this
    /// generation.
    replaced_leader: Option<String>,
    /// Whether the group has changed in a way that must be stored.
    pub(super) is_changed: bool,
    /// Whether the group has changed in a way that may complete a waiting request.
    pub(super) needs_wake: bool,
}

/// Where a group is in Kafka's rebalance protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// The group has no members.
    #[default]
    Empty,
    /// Members are joining, until all have joined or `until` is reached.
    Joining {
        until: Instant,
        /// Whether the group was empty. The first members always wait until the deadline, since it
        /// is unknown how many will join.
        is_first: bool,
    },
    /// The leader is assigning partitions.
    Syncing,
    /// Every member has an assignment.
    Stable,
}

/// A member of a group of Kafka clients.
#[derive(Debug)]
struct Member {
    principal: Principal,
    /// The topics that the member subscribes to and may consume.
    topics: BTreeSet<TopicName>,
    /// The instance ID of a static member.
    instance: Option<String>,
    client: String,
    host: IpAddr,
    /// The protocols that the member supports, with its metadata for each, in order of preference.
    protocols: Vec<(String, Bytes)>,
    /// The session timeout.
    session: Duration,
    /// How long the group waits for this member to rejoin in a rebalance.
    rebalance: Duration,
    last_seen: Instant,
    /// Whether the member has joined, and waits for the next generation to form.
    is_joining: bool,
    assignment: Bytes,
    /// The reservation of the member's memory in its token's budget, which ends when the member is
    /// dropped.
    memory: Option<Account>,
}

impl Member {
    fn new(now: Instant, join: Join, memory: Option<Account>) -> Self {
        Self {
            topics: join.topics(),
            principal: join.principal,
            instance: join.instance,
            client: join.client,
            host: join.host,
            protocols: join.protocols,
            session: join.session,
            rebalance: join.rebalance,
            last_seen: now,
            is_joining: true,
            assignment: Bytes::new(),
            memory,
        }
    }
}

impl Classic {
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns the bytes of memory that the member `id` is charged, or 0 if there is no such
    /// member.
    pub(super) fn memory_of(&self, id: &str) -> u64 {
        self.members.get(id).and_then(|member| member.memory.as_ref()).map_or(0, Account::bytes)
    }

    /// Starts a join, and returns the member's ID. Poll [`joined`](Self::joined) for the result.
    /// `memory` is the reservation of the member's memory in its token's budget, and `new_id`
    /// generates a member ID from a client's name.
    pub(crate) fn join(
        &mut self,
        now: Instant,
        join: Join,
        memory: Option<Account>,
        new_id: impl FnOnce(&str) -> String,
    ) -> Result<String, MemberError> {
        self.advance(now);
        if !SESSIONS.contains(&join.session) {
            return Err(MemberError::Session);
        }
        self.evict_unauthorized(now, &join.topics());
        let (id, previous) = self.identify(now, &join, new_id)?;

        let others = || {
            self.members.iter().filter(|(other, _)| **other != previous).map(|(_, member)| member)
        };
        let all_support = |name: &str| {
            others().all(|member| member.protocols.iter().any(|(protocol, _)| protocol == name))
        };
        let has_other_type = others().next().is_some() && join.protocol_type != self.protocol_type;
        if has_other_type || !join.protocols.iter().any(|(name, _)| all_support(name)) {
            return Err(MemberError::OtherProtocol);
        }
        if self.members.len() >= GROUP_MEMBERS_MAX && !self.members.contains_key(&previous) {
            return Err(MemberError::Full);
        }

        self.protocol_type.clone_from(&join.protocol_type);
        let mut member = Member::new(now, join, memory);
        let mut is_unchanged = false;
        if let Some(before) = self.members.remove(&previous) {
            is_unchanged = before.protocols == member.protocols;
            member.instance = before.instance;
            member.assignment = before.assignment;
        }
        self.members.insert(id.clone(), member);
        let is_restart = id != previous;
        if is_restart {
            self.set_changed();
            if self.leader == previous {
                self.replaced_leader = Some(std::mem::replace(&mut self.leader, id.clone()));
            }
        }

        match self.phase {
            Phase::Empty => {
                let until = now + FIRST_JOIN_WAIT;
                self.phase = Phase::Joining { until, is_first: true };
            }
            Phase::Joining { .. } => {}
            // The leader is assigning partitions to the previous ID of the restarted static member.
            Phase::Syncing if is_restart => self.rebalance(now),
            // As in Kafka, a restarted static member causes no rebalance although its metadata may
            // differ: it no longer lists the partitions that it owned.
            Phase::Stable if is_restart && self.choose_protocol() == self.protocol => {
                self.member(&id)?.is_joining = false;
            }
            // The member has missed the response to its earlier join.
            Phase::Syncing | Phase::Stable if is_unchanged && self.leader != id => {
                self.member(&id)?.is_joining = false;
            }
            Phase::Syncing | Phase::Stable => self.rebalance(now),
        }
        self.advance(now);
        Ok(id)
    }

    /// Removes the members that may not consume all of `topics`, which a joining member subscribes
    /// to. As leaders, they could withhold those topics from it.
    fn evict_unauthorized(&mut self, now: Instant, topics: &BTreeSet<TopicName>) {
        let foreign = self
            .members
            .iter()
            .filter(|(_, member)| member.principal.require(Right::Consume, topics).is_err());
        let foreign: Vec<String> = foreign.map(|(id, _)| id.clone()).collect();
        self.remove(now, &foreign);
    }

    /// Returns whether a client may use this group, which requires the right to consume the topics
    /// of all members. If they have no topics, as in Kafka Connect, the client must have at least
    /// the rights of one member.
    pub(crate) fn admits(&self, principal: &Principal) -> bool {
        let mut topics = self.members.values().flat_map(|member| &member.topics).peekable();
        if topics.peek().is_some() {
            return topics.all(|topic| principal.allows(Right::Consume, topic));
        }
        self.is_empty() || self.members.values().any(|member| principal.covers(&member.principal))
    }

    /// Returns the ID that a joining member will have, and the ID that it has had so far. They
    /// differ only if a static member has restarted.
    ///
    /// A new dynamic member that must first obtain an ID gets it in [`MemberError::IdRequired`].
    fn identify(
        &mut self,
        now: Instant,
        join: &Join,
        new_id: impl FnOnce(&str) -> String,
    ) -> Result<(String, String), MemberError> {
        let has_instance = |(_, member): &(&String, &Member)| member.instance == join.instance;
        let same_instance =
            if join.instance.is_some() { self.members.iter().find(has_instance) } else { None };
        let id = match same_instance.map(|(id, _)| id.clone()) {
            Some(before) if join.member.is_empty() => return Ok((new_id(&join.client), before)),
            Some(before) if join.member == before => before,
            Some(_) => return Err(MemberError::Fenced),
            None if join.member.is_empty() => {
                let id = new_id(&join.client);
                if join.requires_member_id && join.instance.is_none() {
                    if self.offered.len() >= GROUP_MEMBERS_MAX {
                        return Err(MemberError::Full);
                    }
                    self.offered.insert(id.clone(), now + join.session);
                    return Err(MemberError::IdRequired(id));
                }
                id
            }
            None if join.instance.is_some() => return Err(MemberError::Unknown),
            None if self.offered.remove(&join.member).is_some()
                || self.members.contains_key(&join.member) =>
            {
                join.member.clone()
            }
            None => return Err(MemberError::Unknown),
        };
        Ok((id.clone(), id))
    }

    /// Returns the result of a member's join, or `None` while the generation is still forming.
    /// Renews the member's session.
    pub(crate) fn joined(&mut self, now: Instant, id: &str) -> Result<Option<Joined>, MemberError> {
        self.touch(now, id)?;
        let own = self.member(id)?;
        if own.is_joining {
            return Ok(None);
        }
        let metadata = own.protocols.iter().map(|(name, metadata)| name.len() + metadata.len());
        let stored_bytes = metadata.sum::<usize>() + own.assignment.len();

        let is_leader = self.leader == id;
        let mut members = Vec::new();
        if is_leader {
            for (id, member) in &self.members {
                members.push((id.clone(), member.instance.clone(), self.metadata(member)));
            }
        }
        Ok(Some(Joined {
            stored_bytes,
            member: id.to_owned(),
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            replaced_leader: if is_leader { self.replaced_leader.clone() } else { None },
            members,
        }))
    }

    /// Starts a member's sync. If the member is the leader, stores its `assignments` by member ID,
    /// which makes the group stable. Poll [`synced`](Self::synced) for the result.
    pub(crate) fn sync(
        &mut self,
        now: Instant,
        id: &str,
        generation: i32,
        assignments: Vec<(String, Bytes)>,
    ) -> Result<(), MemberError> {
        self.heartbeat(now, id, generation)?;
        if self.phase == Phase::Syncing && self.leader == id {
            for (id, assignment) in assignments {
                if let Some(member) = self.members.get_mut(&id) {
                    member.assignment = assignment;
                }
            }
            self.phase = Phase::Stable;
            self.set_changed();
        }
        Ok(())
    }

    /// Returns a member's assignment, or `None` until the leader has synced. Renews the member's
    /// session.
    pub(crate) fn synced(
        &mut self,
        now: Instant,
        id: &str,
        generation: i32,
    ) -> Result<Option<Bytes>, MemberError> {
        self.heartbeat(now, id, generation)?;
        if self.phase != Phase::Stable {
            return Ok(None);
        }
        Ok(self.members.get(id).map(|member| member.assignment.clone()))
    }

    /// Renews a member's session. Fails if the member must rejoin, because the group is rebalancing
    /// or `generation` is stale.
    pub(crate) fn heartbeat(
        &mut self,
        now: Instant,
        id: &str,
        generation: i32,
    ) -> Result<(), MemberError> {
        self.touch(now, id)?;
        match self.phase {
            Phase::Joining { .. } => Err(MemberError::Rebalancing),
            _ if generation != self.generation => Err(MemberError::OldGeneration),
            _ => Ok(()),
        }
    }

    /// Removes a member by member ID or instance ID.
    pub(crate) fn leave(
        &mut self,
        now: Instant,
        id: &str,
        instance: Option<&str>,
    ) -> Result<(), MemberError> {
        self.advance(now);
        if instance.is_none() && self.offered.remove(id).is_some() {
            return Ok(());
        }
        let is_target = |(known, member): &(&String, &Member)| match instance {
            Some(_) => member.instance.as_deref() == instance,
            None => *known == id,
        };
        let found = self.members.iter().find(is_target).map(|(id, _)| id.clone());
        let found = found.ok_or(MemberError::Unknown)?;
        if !id.is_empty() && found != id {
            return Err(MemberError::Fenced);
        }
        self.remove(now, &[found]);
        self.advance(now);
        Ok(())
    }

    /// Checks that a member may commit offsets. Non-members may commit while the group is empty.
    pub(crate) fn check_commit(&self, id: &str, generation: i32) -> Result<(), MemberError> {
        if generation < 0 && id.is_empty() && self.members.is_empty() {
            return Ok(());
        }
        if !self.members.contains_key(id) {
            return Err(MemberError::Unknown);
        }
        match self.phase {
            _ if generation != self.generation => Err(MemberError::OldGeneration),
            Phase::Syncing => Err(MemberError::Rebalancing),
            _ => Ok(()),
        }
    }

    /// Checks the member ID and generation that a transactional producer passes for its consumer
    /// (KIP-447). An empty ID or a negative generation is not checked.
    pub(crate) fn check_member(&self, id: &str, generation: i32) -> Result<(), MemberError> {
        if !id.is_empty() && !self.members.contains_key(id) {
            return Err(MemberError::Unknown);
        }
        if generation >= 0 && generation != self.generation {
            return Err(MemberError::OldGeneration);
        }
        Ok(())
    }

    /// Returns when a member's waiting request must poll again at the latest: when the group may
    /// change without a request, or in time to renew the member's session.
    pub(crate) fn next_poll(&mut self, now: Instant, id: &str) -> Result<Instant, MemberError> {
        let renewal = now + self.member(id)?.session / 2;
        let expiries = self.members.values().map(|member| member.last_seen + member.session);
        let next = expiries.fold(renewal, Instant::min);
        Ok(if let Phase::Joining { until, .. } = self.phase { next.min(until) } else { next })
    }

    /// Notes a change that must be stored, and that may complete a waiting request.
    fn set_changed(&mut self) {
        self.is_changed = true;
        self.needs_wake = true;
    }

    fn member(&mut self, id: &str) -> Result<&mut Member, MemberError> {
        self.members.get_mut(id).ok_or(MemberError::Unknown)
    }

    /// Renews a member's session, and then [advances](Self::advance) the group to `now`.
    fn touch(&mut self, now: Instant, id: &str) -> Result<(), MemberError> {
        self.member(id)?.last_seen = now;
        self.advance(now);
        Ok(())
    }

    /// Expires sessions, and completes the join phase if it is due.
    pub(crate) fn advance(&mut self, now: Instant) {
        self.offered.retain(|_, until| *until > now);
        let is_expired =
            |member: &Member| now.saturating_duration_since(member.last_seen) > member.session;
        let expired = self.members.iter().filter(|(_, member)| is_expired(member));
        let expired: Vec<String> = expired.map(|(id, _)| id.clone()).collect();
        self.remove(now, &expired);

        if let Phase::Joining { until, is_first } = self.phase
            && (now >= until
                || (!is_first && self.members.values().all(|member| member.is_joining)))
        {
            self.form_generation(now);
        }
    }

    /// Removes the members with these IDs, and starts a rebalance among the others unless they are
    /// already joining.
    fn remove(&mut self, now: Instant, ids: &[String]) {
        if ids.is_empty() {
            return;
        }
        for id in ids {
            self.members.remove(id);
        }
        self.set_changed();
        match self.phase {
            _ if self.members.is_empty() => {
                self.phase = Phase::Empty;
                self.generation += 1;
            }
            Phase::Syncing | Phase::Stable => self.rebalance(now),
            Phase::Empty | Phase::Joining { .. } => {}
        }
    }

    /// Starts a rebalance, in which all members must rejoin within the longest of their rebalance
    /// timeouts.
    fn rebalance(&mut self, now: Instant) {
        let wait = self.members.values().map(|member| member.rebalance).max().unwrap_or_default();
        self.phase = Phase::Joining { until: now + wait, is_first: false };
        self.needs_wake = true;
    }

    /// Ends the join phase: drops the dynamic members that have not rejoined, starts the next
    /// generation, and chooses its leader and protocol.
    fn form_generation(&mut self, now: Instant) {
        self.set_changed();
        self.replaced_leader = None;
        // Static members remain until their session expires.
        self.members.retain(|_, member| member.is_joining || member.instance.is_some());
        // Only a member that has joined can lead, so wait for one.
        if !self.is_empty() && !self.members.values().any(|member| member.is_joining) {
            self.rebalance(now);
            return;
        }

        self.generation = self.generation.wrapping_add(1).max(1);
        if self.members.is_empty() {
            self.phase = Phase::Empty;
            return;
        }

        if !self.members.get(&self.leader).is_some_and(|member| member.is_joining) {
            let first = self.members.iter().find(|(_, member)| member.is_joining);
            self.leader = first.map(|(id, _)| id.clone()).unwrap_or_default();
        }
        self.protocol = self.choose_protocol();
        for member in self.members.values_mut() {
            member.is_joining = false;
            member.assignment = Bytes::new();
        }
        self.phase = Phase::Syncing;
    }

    /// Returns the protocol that most members prefer, among those that all support. Empty if there
    /// is none.
    fn choose_protocol(&self) -> String {
        let mut supported = self.members.values().map(|member| -> BTreeSet<&String> {
            member.protocols.iter().map(|(name, _)| name).collect()
        });
        let first = supported.next().unwrap_or_default();
        let common = supported.fold(first, |common, names| &common & &names);

        // Each member votes for the first common protocol in its list.
        let mut votes = BTreeMap::<&str, usize>::new();
        for member in self.members.values() {
            if let Some((name, _)) = member.protocols.iter().find(|(name, _)| common.contains(name))
            {
                *votes.entry(name).or_default() += 1;
            }
        }
        votes
            .into_iter()
            .max_by_key(|(_, votes)| *votes)
            .map(|(name, _)| name.to_owned())
            .unwrap_or_default()
    }

    pub(crate) fn state(&self) -> GroupState {
        match self.phase {
            Phase::Empty => GroupState::Empty,
            Phase::Joining { .. } | Phase::Syncing => GroupState::Rebalancing,
            Phase::Stable => GroupState::Stable,
        }
    }

    /// Returns the group's protocol type, and the name of its chosen protocol.
    pub(crate) fn protocol(&self) -> (&str, &str) {
        (&self.protocol_type, &self.protocol)
    }

    /// Returns the topics that the members subscribe to, or `None` if their protocol type does not
    /// reveal those.
    pub(crate) fn subscriptions(&self) -> Option<BTreeSet<TopicName>> {
        let topics = self.members.values().flat_map(|member| &member.topics);
        (self.is_empty() || self.protocol_type == "consumer").then(|| topics.cloned().collect())
    }

    /// Iterates over the descriptions of the members.
    pub(crate) fn members(&self) -> impl Iterator<Item = ClassicMember> + '_ {
        self.members.iter().map(|(id, member)| ClassicMember {
            id: id.clone(),
            instance: member.instance.clone(),
            client: member.client.clone(),
            host: member.host,
            metadata: self.metadata(member),
            assignment: member.assignment.clone(),
        })
    }

    /// Returns a member's metadata for the group's chosen protocol; empty if it does not support
    /// that.
    fn metadata(&self, member: &Member) -> Bytes {
        let found = member.protocols.iter().find(|(name, _)| *name == self.protocol);
        found.map(|(_, metadata)| metadata.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
