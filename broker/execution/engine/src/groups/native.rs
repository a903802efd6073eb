//! Consumer groups of Logmill clients, for which the broker assigns partitions.
//!
//! A partition has one *owner* at a time, and only the owner may commit its offset. The broker
//! computes a *target* assignment, the partitions that each member should have. Rebalancing is
//! cooperative: a partition moves to its target only after its owner has reported that it no longer
//! reads it, and other partitions are not interrupted.
//!
//! This is a pure state machine: its state depends only on the requests and the times that it is
//! given.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use logmill_model::{PartitionId, TopicId};
use logmill_state::budget::Account;
use logmill_state::internal::{MemberRecord, NativeMemberRecord};
use logmill_wire::GroupState;

use super::stored::Snapshot;
use crate::MemberError;
use crate::limits::GROUP_MEMBERS_MAX;

/// The session timeout in a standalone broker: a member that has not polled for this long is
/// removed.
pub(crate) const SESSION: Duration = Duration::from_secs(6);
/// The session timeout in a cluster, which must outlast a broker failover.
pub(crate) const CLUSTER_SESSION: Duration = Duration::from_secs(12);
/// The longest time between two polls of a healthy member. A member that takes longer is overdue.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(2500);
/// How long a new group waits for more members, to avoid an immediate rebalance.
const FORMING_WAIT: Duration = Duration::from_millis(200);
/// How long members have to report the partitions that they still read, after the group has lost
/// all its members, before partitions are assigned anew.
const CLAIMS_WAIT: Duration = Duration::from_secs(1);
/// The maximum number of passes over all partitions when balancing an assignment.
const PASSES_MAX: usize = 16;

/// The members of a group of Logmill clients, and their partitions.
#[derive(Debug)]
pub(crate) struct Native {
    /// The session timeout: a member that has not polled for this long is removed.
    session: Duration,
    /// The members, by ID.
    members: BTreeMap<String, Member>,
    /// The ID of the member that owns each partition.
    owners: BTreeMap<PartitionId, String>,
    /// When each member left, for those that did so within the session timeout. Their polls may
    /// still be in flight, and must not add them again.
    left: BTreeMap<String, Instant>,
    /// The end of the wait after the first member has joined, or `None` once that is over. Until
    /// then, members keep the partitions that they already read, and get no others.
    claims_until: Option<Instant>,
    /// Whether the group's snapshot may have changed since it was last saved.
    pub(super) is_changed: bool,
}

/// The topics that a member subscribes to, each with its number of partitions.
pub(crate) type Topics = BTreeMap<TopicId, u32>;

/// Returns whether `partition` belongs to one of `topics`.
fn can_read(topics: &Topics, partition: PartitionId) -> bool {
    topics.get(&partition.topic).is_some_and(|count| partition.index < *count)
}

/// A member of a group of Logmill clients.
#[derive(Debug)]
struct Member {
    /// The name that the client has given itself.
    client: String,
    /// The topics that the member subscribes to.
    readable: Topics,
    /// The partitions that the member should have. Another member may still own some.
    target: BTreeSet<PartitionId>,
    /// The time of the member's last poll.
    last_seen: Instant,
    /// The reservation of the member's memory in its token's budget. `None` for a member that was
    /// loaded from the log, and has not polled since.
    memory: Option<Account>,
}

impl Default for Native {
    fn default() -> Self {
        Self {
            session: SESSION,
            members: BTreeMap::new(),
            owners: BTreeMap::new(),
            left: BTreeMap::new(),
            claims_until: None,
            is_changed: false,
        }
    }
}

impl Native {
    /// Restores a group from the stored `records` of its members. Their sessions start at `now`.
    pub(super) fn load(
        now: Instant,
        session: Duration,
        records: &BTreeMap<String, MemberRecord>,
    ) -> Self {
        let mut group = Self { session, ..Self::default() };
        for (id, record) in records {
            let MemberRecord::Native(record) = record else { continue };
            let NativeMemberRecord { client, topics, owned } = record.clone();
            // After an incomplete save, two members may have a partition. Then neither reads it: one has
            // released it, and the other was not told.
            for (topic, indexes) in owned {
                for index in indexes {
                    group.owners.insert(PartitionId::new(topic, index), id.clone());
                }
            }
            let member = Member {
                client,
                readable: topics,
                target: BTreeSet::new(),
                last_seen: now,
                memory: None,
            };
            group.members.insert(id.clone(), member);
        }
        group.assign();
        group
    }

    /// Returns the group's durable state, which includes only the members that own partitions. The
    /// others lose nothing by joining again with their next poll.
    pub(super) fn snapshot(&self) -> Snapshot {
        let mut owned = BTreeMap::<&String, BTreeMap<TopicId, Vec<u32>>>::new();
        for (partition, owner) in &self.owners {
            let topics = owned.entry(owner).or_default();
            topics.entry(partition.topic).or_default().push(partition.index);
        }
        let members = self.members.iter().filter_map(|(id, member)| {
            let record = NativeMemberRecord {
                owned: owned.remove(id)?,
                client: member.client.clone(),
                topics: member.readable.clone(),
            };
            Some((id.clone(), MemberRecord::Native(record)))
        });
        Snapshot { generation: None, members: members.collect() }
    }

    pub(super) fn has(&self, id: &str) -> bool {
        self.members.contains_key(id)
    }

    /// Stores the account that is charged for a member's memory, so that the charge ends when the
    /// member is removed.
    pub(super) fn charge(&mut self, id: &str, memory: Account) {
        if let Some(member) = self.members.get_mut(id) {
            member.memory = Some(memory);
        }
    }

    pub(crate) fn set_session(&mut self, session: Duration) {
        self.session = session;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Handles a poll of the member `id`, which joins if it is new. `readable` are the topics that
    /// it subscribes to, and `owned` the partitions that it still reads. Returns whether other
    /// members are affected, and must be woken.
    pub(crate) fn poll(
        &mut self,
        now: Instant,
        id: &str,
        client: &str,
        readable: Topics,
        owned: &BTreeSet<PartitionId>,
    ) -> Result<bool, MemberError> {
        let mut has_changed = self.expire(now);
        if self.left.contains_key(id) {
            return Err(MemberError::Unknown);
        }

        if !self.members.contains_key(id) {
            if self.members.len() >= GROUP_MEMBERS_MAX {
                return Err(MemberError::Full);
            }
            if self.is_empty() {
                let wait = if owned.is_empty() { FORMING_WAIT } else { CLAIMS_WAIT };
                self.claims_until = Some(now + wait);
            }
            // A new member keeps the partitions that it already reads, unless they have an owner.
            for partition in owned.iter().filter(|partition| can_read(&readable, **partition)) {
                self.owners.entry(*partition).or_insert_with(|| id.to_owned());
            }
            let client = client.to_owned();
            let target = BTreeSet::new();
            let member =
                Member { client, readable: Topics::new(), target, last_seen: now, memory: None };
            self.members.insert(id.to_owned(), member);
        }

        let Some(member) = self.members.get_mut(id) else { return Err(MemberError::Unknown) };
        member.last_seen = now;
        if member.readable != readable {
            member.readable = readable;
            has_changed = true;
        }

        // Release the partitions that the member is to give up and no longer reads.
        let target = &member.target;
        let before = self.owners.len();
        self.owners.retain(|partition, owner| {
            owner != id || owned.contains(partition) || target.contains(partition)
        });
        has_changed |= before != self.owners.len();

        self.is_changed |= has_changed;
        if has_changed && (self.claims_until.is_none() || !owned.is_empty()) {
            self.assign();
        }
        Ok(has_changed && self.claims_until.is_none())
    }

    /// Returns when partitions will next be assigned without any request, or `None` if that is not
    /// planned.
    pub(crate) fn next_change(&self) -> Option<Instant> {
        self.claims_until
    }

    /// Returns the partitions that a member may read now: those of its target that it also owns.
    pub(crate) fn owned(&self, id: &str) -> BTreeSet<PartitionId> {
        let Some(member) = self.members.get(id) else { return BTreeSet::new() };
        let is_owner =
            |partition: &&PartitionId| self.owners.get(partition).is_some_and(|owner| owner == id);
        member.target.iter().filter(is_owner).copied().collect()
    }

    /// Removes a member, and assigns its partitions to the others. Fails if there is no such
    /// member.
    pub(crate) fn leave(&mut self, now: Instant, id: &str) -> Result<(), MemberError> {
        self.members.remove(id).ok_or(MemberError::Unknown)?;
        self.left.insert(id.to_owned(), now);
        self.assign();
        Ok(())
    }

    /// Removes the members whose sessions have expired, and ends the wait for further members that
    /// follows the first join, if its time is up. Returns whether either happened, in which case
    /// partitions were reassigned.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        let before = self.members.len();
        self.members
            .retain(|_, member| now.saturating_duration_since(member.last_seen) <= self.session);
        self.left.retain(|_, at| now.saturating_duration_since(*at) <= self.session);
        let may_move = self.claims_until.take_if(|until| now >= *until).is_some();
        let has_changed = before != self.members.len() || may_move;
        if has_changed {
            self.assign();
        }
        has_changed
    }

    /// Checks that a member may commit for `partitions`. Non-members may while the group is empty.
    pub(crate) fn check_commit(
        &self,
        id: Option<&str>,
        partitions: impl IntoIterator<Item = PartitionId>,
    ) -> Result<(), MemberError> {
        let Some(id) = id else {
            return if self.is_empty() { Ok(()) } else { Err(MemberError::Unknown) };
        };
        if !self.members.contains_key(id) {
            return Err(MemberError::Unknown);
        }
        let is_owner = |partition| self.owners.get(&partition).is_some_and(|owner| owner == id);
        if partitions.into_iter().all(is_owner) { Ok(()) } else { Err(MemberError::OldGeneration) }
    }

    /// Computes a new target assignment that is balanced and moves as few partitions as possible. A
    /// partition without an owner goes to its target at once.
    fn assign(&mut self) {
        self.is_changed = true;
        let Self { members, owners, .. } = self;
        owners.retain(|_, owner| members.contains_key(owner));

        let ids: Vec<String> = members.keys().cloned().collect();
        let readable: Vec<Topics> =
            members.values().map(|member| member.readable.clone()).collect();
        let mut balancer =
            Balancer { readable, load: vec![0; ids.len()], readers: BTreeMap::new() };
        for (reader, (id, member)) in members.iter().enumerate() {
            let owned =
                owners.iter().filter(|(_, owner)| *owner == id).map(|(partition, _)| partition);
            // Targets come first: an owned partition may already be moving to another member.
            for partition in member.target.iter().chain(owned) {
                balancer.keep(*partition, reader);
            }
        }

        if self.claims_until.is_none() {
            balancer.balance();
        }

        for member in members.values_mut() {
            member.target.clear();
        }
        for (partition, reader) in balancer.readers {
            let id = &ids[reader];
            owners.entry(partition).or_insert_with(|| id.clone());
            if let Some(member) = members.get_mut(id) {
                member.target.insert(partition);
            }
        }
    }

    /// Returns whether the assignment may soon change: partitions have yet to be assigned or are
    /// being revoked, or a member has missed a poll and may lose its partitions.
    pub(crate) fn is_settling(&self, now: Instant) -> bool {
        let is_overdue =
            |member: &Member| now.saturating_duration_since(member.last_seen) > POLL_INTERVAL_MAX;
        self.claims_until.is_some()
            || self.state() != GroupState::Stable
            || self.members.values().any(is_overdue)
    }

    /// Returns the group's state, which is rebalancing while any member does not own its whole
    /// target.
    pub(crate) fn state(&self) -> GroupState {
        let is_settled = |(id, member): (&String, &Member)| {
            member.target.iter().all(|partition| self.owners.get(partition) == Some(id))
        };
        if self.is_empty() {
            GroupState::Empty
        } else if self.members.iter().all(is_settled) {
            GroupState::Stable
        } else {
            GroupState::Rebalancing
        }
    }

    /// Iterates over the topics that the members subscribe to. A topic appears once per member.
    pub(crate) fn topics(&self) -> impl Iterator<Item = TopicId> + '_ {
        self.members.values().flat_map(|member| member.readable.keys().copied())
    }

    /// Iterates over the members, as pairs of member ID and client name.
    pub(crate) fn members(&self) -> impl Iterator<Item = (&String, &String)> {
        self.members.iter().map(|(id, member)| (id, &member.client))
    }
}

/// Computes a target assignment. Members are called *readers* here, and identified by their index.
struct Balancer {
    /// The topics that each reader subscribes to.
    readable: Vec<Topics>,
    /// The number of partitions that each reader has.
    load: Vec<usize>,
    /// The reader of each assigned partition.
    readers: BTreeMap<PartitionId, usize>,
}

impl Balancer {
    /// Lets `reader` keep a partition, unless it no longer subscribes to it or another reader
    /// already has it.
    fn keep(&mut self, partition: PartitionId, reader: usize) {
        if can_read(&self.readable[reader], partition) && !self.readers.contains_key(&partition) {
            self.readers.insert(partition, reader);
            self.load[reader] += 1;
        }
    }

    /// Assigns each unassigned partition, and moves partitions from more loaded to less loaded
    /// readers.
    fn balance(&mut self) {
        let topics: BTreeSet<(TopicId, u32)> =
            self.readable.iter().flatten().map(|(topic, count)| (*topic, *count)).collect();
        let mut all = BTreeSet::new();
        for (topic, count) in topics {
            all.extend((0..count).map(|index| PartitionId::new(topic, index)));
        }

        // Move only from the most loaded readers while that makes progress, and then from any.
        let mut only_from_most = true;
        for _ in 0..PASSES_MAX {
            let mut has_moved = false;
            for partition in &all {
                let readers = (0..self.load.len())
                    .filter(|reader| can_read(&self.readable[*reader], *partition));
                let Some(least) = readers.min_by_key(|reader| self.load[*reader]) else { continue };
                let most = self.load.iter().max().copied().unwrap_or_default();
                let has_too_many = |from: usize| {
                    let load = self.load[from];
                    load > self.load[least] + 1 && (load == most || !only_from_most)
                };
                let from = self.readers.get(partition).copied();
                if from.is_none_or(has_too_many) {
                    if let Some(from) = from {
                        self.load[from] -= 1;
                    }
                    self.load[least] += 1;
                    self.readers.insert(*partition, least);
                    has_moved = true;
                }
            }
            if !has_moved {
                if !only_from_most {
                    break;
                }
                only_from_most = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn topics(count: u32) -> Topics {
        Topics::from([(TopicId(33), count)])
    }

    fn partitions(count: u32) -> BTreeSet<PartitionId> {
        (0..count).map(|index| PartitionId::new(TopicId(33), index)).collect()
    }

    /// Polls until nothing changes, as clients do: each stops what it may no longer read.
    fn settle(group: &mut Native, mut now: Instant, ids: &[&str], count: u32) -> Instant {
        let mut owned: BTreeMap<&str, BTreeSet<PartitionId>> =
            ids.iter().map(|id| (*id, group.owned(id))).collect();
        for _ in 0..10 {
            now += CLAIMS_WAIT / 5;
            for id in ids {
                group.poll(now, id, "c", topics(count), &owned[id]).unwrap();
                owned.insert(id, group.owned(id));
            }
        }
        now
    }

    #[test]
    fn a_new_group_is_settling_until_its_first_assignment() {
        let mut group = Native::default();
        let now = Instant::now();
        group.poll(now, "a", "c", topics(1), &BTreeSet::new()).unwrap();
        assert!(group.owned("a").is_empty() && group.is_settling(now));
        let later = now + FORMING_WAIT;
        group.poll(later, "a", "c", topics(1), &BTreeSet::new()).unwrap();
        assert_eq!(group.owned("a"), partitions(1));
        assert!(!group.is_settling(later));
    }

    #[test]
    fn a_partition_moves_only_after_its_owner_has_stopped_and_others_are_not_interrupted() {
        let mut group = Native::default();
        let now = Instant::now();
        settle(&mut group, now, &["a", "b"], 8);
        let before = [group.owned("a"), group.owned("b")];
        assert_eq!(before.each_ref().map(BTreeSet::len), [4, 4]);
        group.poll(now, "c", "c", topics(8), &BTreeSet::new()).unwrap();
        assert!(group.owned("c").is_empty(), "the others have not stopped yet");
        assert_eq!(group.state(), GroupState::Rebalancing);
        let gone: Vec<PartitionId> = (&before[0] - &group.owned("a")).into_iter().collect();
        assert_eq!(
            group.check_commit(Some("a"), gone.clone()),
            Ok(()),
            "it commits what it has done"
        );
        group.poll(now, "a", "c", topics(8), &group.owned("a")).unwrap();
        assert_eq!(group.check_commit(Some("a"), gone.clone()), Err(MemberError::OldGeneration));
        assert_eq!(group.check_commit(Some("c"), gone), Ok(()));
        settle(&mut group, now, &["a", "b", "c"], 8);
        assert!(group.owned("a").is_subset(&before[0]) && group.owned("b").is_subset(&before[1]));
        assert_eq!(group.state(), GroupState::Stable);
    }

    #[test]
    fn an_expired_member_loses_its_partitions_and_an_empty_group_takes_none_away() {
        let mut group = Native::default();
        let now = settle(&mut group, Instant::now(), &["a", "b"], 4);
        let owned = group.owned("b");
        let mut restarted = Native::default();
        restarted.poll(now, "b", "c", topics(4), &owned).unwrap();
        assert_eq!(restarted.owned("b"), owned);
        settle(&mut restarted, now, &["b"], 4);
        assert_eq!(restarted.owned("b"), partitions(4));
        group.poll(now + SESSION, "b", "c", topics(4), &owned).unwrap();
        assert_eq!(group.owned("b"), owned);
        let later = now + SESSION + Duration::from_millis(1);
        group.poll(later, "b", "c", topics(4), &owned).unwrap();
        assert_eq!(group.owned("b"), partitions(4));
        assert_eq!(group.check_commit(Some("a"), []), Err(MemberError::Unknown));
    }

    #[test]
    fn a_loaded_member_keeps_its_partitions_for_one_session() {
        let mut group = Native::default();
        let now = settle(&mut group, Instant::now(), &["a", "b"], 4) + 10 * SESSION;
        let mut loaded = Native::load(now, SESSION, &group.snapshot().members);
        let now = settle(&mut loaded, now, &["b"], 4);
        assert_eq!(loaded.owned("b"), group.owned("b"));
        assert_eq!(loaded.check_commit(Some("a"), group.owned("a")), Ok(()));
        settle(&mut loaded, now + SESSION / 2, &["b"], 4);
        assert_eq!(loaded.owned("b"), partitions(4));
    }

    #[test]
    fn a_partition_that_is_being_revoked_is_stored_with_its_owner() {
        let mut group = Native::default();
        let now = settle(&mut group, Instant::now(), &["a"], 4);
        let now = settle(&mut group, now, &["b"], 4);
        let mut loaded = Native::load(now, SESSION, &group.snapshot().members);
        let now = settle(&mut loaded, now, &["b"], 4);
        assert!(loaded.owned("b").is_empty());
        settle(&mut loaded, now, &["a", "b"], 4);
        assert_eq!(loaded.owned("b").len(), 2);
    }

    proptest! {
        /// Members join, leave and expire; ownership stays exclusive and ends up balanced.
        #[test]
        fn each_partition_has_one_owner(steps in prop::collection::vec((0..5_usize, 0..4_u8), 1..60)) {
            const IDS: [&str; 5] = ["a", "b", "c", "d", "e"];
            let mut group = Native::default();
            let mut now = Instant::now();
            for (number, what) in steps {
                let id = IDS[number];
                now += Duration::from_millis(700);
                match what {
                    0 => drop(group.leave(now, id)),
                    _ => {
                        let owned = group.owned(id);
                        let polled = group.poll(now, id, "c", topics(7), &owned);
                        prop_assert_eq!(polled.is_err(), group.left.contains_key(id));
                    }
                }
                let all: Vec<PartitionId> = IDS.iter().flat_map(|id| group.owned(id)).collect();
                let distinct: BTreeSet<PartitionId> = all.iter().copied().collect();
                prop_assert_eq!(all.len(), distinct.len());
            }
            settle(&mut group, now + SESSION + SESSION, &IDS, 7);
            let sizes: Vec<usize> = IDS.iter().map(|id| group.owned(id).len()).collect();
            prop_assert_eq!(sizes.iter().sum::<usize>(), 7);
            prop_assert!(sizes.iter().all(|size| (1..=2).contains(size)), "{:?}", sizes);
        }
    }
}
