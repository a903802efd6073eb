//! Consumer groups: the assignment of partitions to members, and committed offsets.
//!
//! A group's members are either all Logmill clients, called *native* or *polling* members
//! (`groups/native.rs`), or all Kafka clients, called *classic* members after Kafka's classic group
//! protocol (`groups/classic.rs`). Members and offsets are durable, in the internal topic
//! `_groups`, so members keep their partitions over a restart of the broker (`groups/stored.rs`).
//!
//! A member that has lost a partition must not move its offset after the next owner has read it. So
//! ownership is checked at the moment when a commit is sequenced, and offsets are read only when no
//! commit is in flight.

pub(crate) mod admin;
pub(crate) mod classic;
pub(crate) mod idle;
mod kafka;
pub(crate) mod member;
mod memory;
mod native;
pub(crate) mod readers;
mod rights;
pub(crate) mod stored;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use logmill_model::{CommitClass, GroupName, Offset, PartitionId, RecordBatch, as_ms};
use logmill_state::database::Database;
use logmill_state::database::transactions::supersede_pending;
use logmill_state::internal::{CommittedRecord, GroupsRecord};
use logmill_state::{Append, Commit, Outcome};
use logmill_wire::{GroupAssignment, GroupPoll, TopicPartition};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{RwLock, watch};
use tokio::time::timeout_at;

#[cfg(doc)]
use crate::CatalogError;
use crate::limits::{MEMBER_NAME_BYTES_MAX, MEMBER_PARTITIONS_MAX};
use crate::{Error, MemberError, Principal, StateError, TransactionError};
use classic::Classic;
use memory::MemberMemory;
pub(crate) use native::{CLUSTER_SESSION, Native, SESSION, Topics};

/// Maximum time that a poll waits for a new assignment.
const POLL_WAIT_MAX: Duration = Duration::from_secs(2);
/// The maximum number of tries to commit offsets while concurrent changes of transactions conflict
/// with the commit.
const TRIES_MAX: usize = 8;
/// Groups without members are evicted from memory only once there are this many groups in total.
const UNUSED_GROUPS_KEPT: usize = 10_000;

/// The handle for consumer groups: their members and committed offsets.
pub struct Groups {
    db: Arc<Database>,
    /// The counter from which member IDs are generated.
    last_member: AtomicU64,
    /// The groups in memory, which include all that have members.
    by_name: Mutex<HashMap<GroupName, Arc<Group>>>,
    memory: MemberMemory,
}

/// The in-memory state of one consumer group: its members, and the locks that order its requests.
#[derive(Default)]
pub(crate) struct Group {
    members: Mutex<Members>,
    /// Wakes the requests that wait for a change of the members or their assignments.
    changed: watch::Sender<()>,
    /// Read-locked while a commit of offsets is in flight. Taking the write lock waits for all
    /// those.
    commits: RwLock<()>,
    /// The progress of storing the members. Locked while they are being saved.
    saved: tokio::sync::Mutex<stored::Saved>,
}

/// The members of a group, which all use one protocol.
#[derive(Default)]
pub(crate) enum Members {
    /// No member has joined, so either protocol may be used.
    #[default]
    None,
    /// Logmill clients, whose partitions the broker assigns.
    Native(Native),
    /// Kafka clients, whose partitions their leader assigns.
    Classic(Classic),
}

impl Members {
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::None => true,
            Self::Native(native) => native.is_empty(),
            Self::Classic(classic) => classic.is_empty(),
        }
    }

    /// Returns the group's Logmill members, and switches an empty group to that protocol. Fails
    /// with [`MemberError::OtherProtocol`] if the group has live Kafka members.
    fn native(&mut self) -> Result<&mut Native, MemberError> {
        if matches!(self, Self::Classic(_)) {
            self.expire(Instant::now());
        }
        if !matches!(self, Self::Native(_)) && self.is_empty() {
            *self = Self::Native(Native::default());
        }
        if let Self::Native(native) = self { Ok(native) } else { Err(MemberError::OtherProtocol) }
    }

    /// Returns the group's Kafka members, and switches an empty group to that protocol. Fails with
    /// [`MemberError::OtherProtocol`] if the group has live Logmill members.
    fn classic(&mut self) -> Result<&mut Classic, MemberError> {
        if matches!(self, Self::Native(_)) {
            self.expire(Instant::now());
        }
        if matches!(self, Self::None | Self::Native(_)) && self.is_empty() {
            *self = Self::Classic(Classic::default());
        }
        if let Self::Classic(classic) = self {
            Ok(classic)
        } else {
            Err(MemberError::OtherProtocol)
        }
    }

    /// Removes members whose sessions have expired.
    pub(crate) fn expire(&mut self, now: Instant) {
        match self {
            Self::None => {}
            Self::Native(native) => {
                native.expire(now);
            }
            Self::Classic(classic) => classic.advance(now),
        }
    }
}

/// The client that commits offsets.
#[derive(Debug, Clone, Copy)]
pub enum Committer<'a> {
    /// A Logmill client with its member ID, or `None` if it is not a member.
    Member(Option<&'a str>),
    /// A Kafka client with its member ID and generation. A non-member has an empty ID and
    /// generation −1.
    Classic(&'a str, i32),
}

impl Committer<'_> {
    /// Whether the client commits as a member. The group verifies that when it sequences the commit.
    fn is_member(self) -> bool {
        match self {
            Self::Member(id) => id.is_some(),
            Self::Classic(id, _) => !id.is_empty(),
        }
    }
}

/// A consumer group's committed offset in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedOffset {
    /// The partition that the offset is in.
    pub partition: TopicPartition,
    /// The offset of the next record to process; `None` deletes the committed offset.
    pub offset: Option<Offset>,
    /// Client-defined metadata.
    pub metadata: String,
    /// The leader epoch that a Kafka client has committed with the offset. The broker only stores
    /// and returns it.
    pub leader_epoch: Option<u32>,
}

impl Groups {
    /// Creates the handle, and loads the stored members of all groups.
    pub(crate) fn new(db: Arc<Database>) -> Self {
        let memory = MemberMemory(db.budgets.clone());
        let mut groups =
            Self { db, last_member: AtomicU64::new(0), by_name: Mutex::default(), memory };
        groups.load();
        groups
    }

    /// Returns the session timeout of Logmill members, which is longer in a cluster.
    fn session(&self) -> Duration {
        if self.db.directory.cluster.is_some() { CLUSTER_SESSION } else { SESSION }
    }

    /// Generates a member ID that no other member has ever had.
    fn new_member_id(&self) -> String {
        let number = self.last_member.fetch_add(1, Ordering::Relaxed) + 1;
        // Include the time: epochs repeat after a restore, while earlier members may still be
        // running.
        format!("{}-{number}-{:x}", self.db.directory.epoch, self.db.clock.now().0)
    }

    /// Returns a group, creating it if necessary.
    pub(crate) fn get(&self, name: &GroupName) -> Arc<Group> {
        let mut groups = self.by_name.lock();
        if let Some(group) = groups.get(name) {
            return Arc::clone(group);
        }

        // Unused groups are removed before the table grows.
        if groups.len() == groups.capacity() && groups.len() >= UNUSED_GROUPS_KEPT {
            groups.retain(|name, group| {
                let is_used = Arc::strong_count(group) > 1 || !group.members().is_empty();
                is_used || self.db.views.groups().members.contains_key(name)
            });
            let used = groups.len();
            groups.reserve(used);
        }
        Arc::clone(groups.entry(name.clone()).or_default())
    }

    /// Returns a group if it is in memory. A group that is not has no members.
    pub(crate) fn find(&self, name: &GroupName) -> Option<Arc<Group>> {
        let groups = self.by_name.lock();
        groups.get(name).cloned()
    }

    /// The names of groups with members.
    fn active_names(&self) -> Vec<GroupName> {
        let groups = self.by_name.lock();
        let active = groups.iter().filter(|(_, group)| !group.members().is_empty());
        active.map(|(name, _)| name.clone()).collect()
    }

    /// Handles the poll of a Logmill member, which joins the group if necessary and reports the
    /// partitions that it owns. Returns the member's assignment with the committed offsets, as soon
    /// as that differs from the reported partitions, or after at most 2 seconds.
    ///
    /// A member that does not poll again within the session timeout is removed.
    ///
    /// # Errors
    /// [`Error::Member`]; [`Error::InvalidParameter`]; [`CatalogError::UnknownTopic`];
    /// [`StateError::Quarantined`].
    pub async fn poll(
        &self,
        principal: &Principal,
        poll: &GroupPoll,
    ) -> Result<GroupAssignment, Error> {
        if poll.member.len().max(poll.client.len()) > MEMBER_NAME_BYTES_MAX {
            return Err(Error::InvalidParameter(format!(
                "a member's ID and client name must each have at most {MEMBER_NAME_BYTES_MAX} bytes"
            )));
        }

        let group = self.get(&poll.group);
        let wait = Duration::from_millis(poll.wait_ms).min(POLL_WAIT_MAX);
        let until = Instant::now() + wait;
        let mut changes = group.changed.subscribe();
        let owned: BTreeSet<PartitionId> =
            poll.owned.iter().filter_map(|partition| self.find_partition(partition)).collect();
        let session = self.session();

        let (assigned, is_settling) = loop {
            changes.mark_unchanged();
            let readable = self.readable(poll)?;
            let (has_changed, assigned, next, is_settling) = {
                let mut members = group.members();
                let native = members.native()?;
                native.set_session(session);
                let entries = readable.len() + owned.len();
                let bytes = poll.member.len() + poll.client.len() + entries * memory::ENTRY_BYTES;
                if !native.has(&poll.member) {
                    self.memory.admit_member(principal, bytes, 0)?;
                }
                let has_changed =
                    native.poll(Instant::now(), &poll.member, &poll.client, readable, &owned)?;
                native.charge(&poll.member, self.memory.member(principal, bytes));
                let is_settling = native.is_settling(Instant::now());
                (has_changed, native.owned(&poll.member), native.next_change(), is_settling)
            };
            if has_changed {
                group.changed.send_replace(());
            }
            if assigned != owned || Instant::now() >= until {
                break (assigned, is_settling);
            }
            // On timeout, check again.
            let next = next.map_or(until, |next| next.min(until));
            let _ = timeout_at(next.into(), changes.changed()).await;
        };

        self.save(&poll.group, &group).await?;
        // Wait for the in-flight commits of previous owners.
        drop(group.commits.write().await);
        self.record_reader(&poll.group, &group, &poll.topics).await?;
        // A new member must not resolve its position during a removal that has not seen it.
        self.db.holds.wait_for_removal().await;

        let partitions = self.with_start_offsets(&poll.group, assigned)?;
        Ok(GroupAssignment { partitions, is_settling, session_ms: as_ms(session) })
    }

    /// Names the partitions that are `assigned` to a member, each with the group's committed offset
    /// if it has one. Omits the partitions of deleted topics.
    fn with_start_offsets(
        &self,
        name: &GroupName,
        assigned: BTreeSet<PartitionId>,
    ) -> Result<Vec<(TopicPartition, Option<Offset>)>, Error> {
        let catalog = self.db.views.catalog();
        self.check_quarantine()?;
        let groups = self.db.views.groups();
        let named = assigned.into_iter().filter_map(|id| {
            let topic = catalog.topic_name(id.topic)?.clone();
            let committed = groups.committed(name, id).map(|committed| committed.offset);
            // Kafka clients may commit any offset; readers in other shards limit it themselves. An
            // offset before the start is kept, so that the member can report the removed records.
            let end = match catalog.topic(&topic)?.remote_shard(id.index) {
                None => self.db.log.end_offset(id),
                Some(_) => Offset(u64::MAX),
            };
            let offset = committed.map(|offset| offset.min(end));
            Some((TopicPartition { topic, partition: id.index }, offset))
        });
        Ok(named.collect())
    }

    /// Fails with [`StateError::Quarantined`] if corruption may have lost records of `_groups`.
    fn check_quarantine(&self) -> Result<(), Error> {
        match self.db.quarantine.groups() {
            Some(why) => Err(StateError::Quarantined(why.to_owned()).into()),
            None => Ok(()),
        }
    }

    /// Resolves the topics that a poll subscribes to, with their partition counts. Fails if one
    /// does not exist, or if they have too many partitions in total.
    fn readable(&self, poll: &GroupPoll) -> Result<Topics, Error> {
        let record = |topic| self.db.topics.get(topic).map(|topic| (topic.id, topic.partitions));
        let topics: Topics = poll.topics.iter().map(record).collect::<Result<_, _>>()?;
        if topics.values().copied().map(u64::from).sum::<u64>() > MEMBER_PARTITIONS_MAX {
            return Err(Error::InvalidParameter(format!(
                "a member's topics must have at most {MEMBER_PARTITIONS_MAX} partitions in total"
            )));
        }
        Ok(topics)
    }

    /// Returns the ID under which groups refer to a partition, or `None` if the partition does not
    /// exist.
    fn find_partition(&self, partition: &TopicPartition) -> Option<PartitionId> {
        self.db.topics.group_partition(partition).ok()
    }

    /// Durably removes a Logmill member from a group, so that its partitions move to the others.
    ///
    /// # Errors
    /// [`Error::Member`] if it is not a member.
    pub async fn leave(&self, name: &GroupName, member: &str) -> Result<(), Error> {
        let group = self.get(name);
        group.members().native()?.leave(Instant::now(), member)?;
        group.changed.send_replace(());
        self.save(name, &group).await
    }

    /// Durably commits a group's offsets on behalf of the client `by`. An offset from a Logmill
    /// client is ignored unless it is higher than the committed one.
    ///
    /// # Errors
    /// [`Error::Member`] or [`CatalogError::Forbidden`] if the client may not commit;
    /// [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`]; [`StateError::Quarantined`].
    pub async fn commit_offsets(
        &self,
        principal: &Principal,
        name: &GroupName,
        by: Committer<'_>,
        offsets: Vec<CommittedOffset>,
    ) -> Result<(), Error> {
        let db = &self.db;
        self.check_quarantine()?;
        let first_committer = self.authorize_commit(principal, name, by, &offsets)?;
        let committed_ts = db.clock.now();
        let mut records = Vec::new();
        let mut partitions = Vec::new();
        for CommittedOffset { partition, offset, metadata, leader_epoch } in offsets {
            let id = db.topics.group_partition(&partition)?;
            let before = db.views.groups().committed(name, id).map(|committed| committed.offset);
            partitions.push(id);
            if matches!(by, Committer::Member(_)) && before.is_some() && offset <= before {
                continue;
            }
            let committed = offset.map(|offset| CommittedRecord {
                offset,
                metadata,
                committed_ts,
                leader_epoch,
                first_committer: Some(first_committer.clone()),
            });
            records.push(GroupsRecord::Offset(name.clone(), id, committed));
        }

        let group = self.get(name);
        let check = |members: &mut Members| match by {
            Committer::Member(id) => members.native()?.check_commit(id, partitions.iter().copied()),
            Committer::Classic(id, generation) => members.classic()?.check_commit(id, generation),
        };
        commit_records(db, name, &group, records, check).await
    }

    /// Commits `commit`, which stores a transaction's pending offsets for a group. Fails if the
    /// Kafka consumer with this member ID and generation has since lost its partitions.
    pub(crate) async fn commit_for_member(
        &self,
        name: &GroupName,
        member: &str,
        generation: i32,
        commit: Commit,
    ) -> Result<(), Error> {
        self.check_quarantine()?;
        let check = |members: &mut Members| members.classic()?.check_member(member, generation);
        commit_checked(&self.db, &self.get(name), commit, check).await
    }

    /// Waits until all commits of a group's offsets that are in flight have completed.
    pub(crate) async fn wait_for_commits(&self, name: &GroupName) -> Result<(), Error> {
        drop(self.get(name).commits.write().await);
        Ok(())
    }

    /// Returns a group's committed offsets in `partitions`, or in all partitions if that is `None`.
    /// First waits for the commits in flight.
    ///
    /// # Errors
    /// [`StateError::Quarantined`].
    pub async fn committed_offsets(
        &self,
        name: &GroupName,
        partitions: Option<&[TopicPartition]>,
    ) -> Result<Vec<CommittedOffset>, Error> {
        self.wait_for_commits(name).await?;
        // A Kafka member that has just joined resolves its position next. It must not do so during
        // a removal of processed records that has not seen it.
        self.db.holds.wait_for_removal().await;
        self.durable_offsets(name, partitions)
    }

    /// Like [`committed_offsets`](Self::committed_offsets), but does not wait for the commits in
    /// flight.
    fn durable_offsets(
        &self,
        name: &GroupName,
        partitions: Option<&[TopicPartition]>,
    ) -> Result<Vec<CommittedOffset>, Error> {
        self.check_quarantine()?;
        let catalog = self.db.views.catalog();
        let ids: Option<Vec<PartitionId>> = partitions
            .map(|all| all.iter().filter_map(|partition| self.find_partition(partition)).collect());
        let groups = self.db.views.groups();
        let offsets = groups.by_name.get(name).into_iter().flatten();
        let wanted = offsets.filter(|(id, _)| ids.as_ref().is_none_or(|ids| ids.contains(id)));
        let named = wanted.filter_map(|(id, committed)| {
            let topic = catalog.topic_name(id.topic)?.clone();
            Some(CommittedOffset {
                partition: TopicPartition { topic, partition: id.index },
                offset: Some(committed.offset),
                metadata: committed.metadata.clone(),
                leader_epoch: committed.leader_epoch,
            })
        });
        Ok(named.collect())
    }
}

impl Group {
    pub(crate) fn members(&self) -> MutexGuard<'_, Members> {
        self.members.lock()
    }
}

/// Commits a group's `records` to `_groups`, provided that `check` accepts the group's members at
/// the moment when they are sequenced. As in Kafka, committed offsets supersede the pending ones
/// that open transactions have for the same partitions.
pub(crate) async fn commit_records(
    db: &Database,
    name: &GroupName,
    group: &Group,
    records: Vec<GroupsRecord>,
    mut check: impl FnMut(&mut Members) -> Result<(), MemberError>,
) -> Result<(), Error> {
    if records.is_empty() {
        return Ok(check(&mut group.members())?);
    }

    let partitions: BTreeSet<PartitionId> = records
        .iter()
        .filter_map(|record| match record {
            GroupsRecord::Offset(_, partition, _) => Some(*partition),
            _ => None,
        })
        .collect();
    let records: Vec<_> = records.iter().map(GroupsRecord::encode).collect();

    for _ in 0..TRIES_MAX {
        // Append to `_groups` first, so that the views show an offset as committed before it is no
        // longer pending.
        let append = Append::new(PartitionId::GROUPS, RecordBatch::from_records(&records)?);
        let class = CommitClass::Housekeeping;
        let mut commit = Commit { appends: vec![append], class, ..Commit::default() };
        supersede_pending(&db.reader, name, &partitions, &mut commit)?;
        match commit_checked(db, group, commit, &mut check).await {
            Err(error) if error.is_conflict() => {}
            committed => return committed,
        }
    }
    Err(TransactionError::Concurrent.into())
}

/// Commits `commit` if `check` accepts the group's members, and waits until it is durable. The
/// members stay locked from the check until the commit is sequenced.
async fn commit_checked(
    db: &Database,
    group: &Group,
    commit: Commit,
    check: impl FnOnce(&mut Members) -> Result<(), MemberError>,
) -> Result<(), Error> {
    let permit = db.sequencer.reserve(commit.batch_bytes()).await?;
    let _in_flight = group.commits.read().await;
    let committed = {
        let mut members = group.members();
        check(&mut members)?;
        db.sequencer.propose_internal_in(permit, commit)?
    };
    match committed.await {
        Outcome::Committed(_) => Ok(()),
        Outcome::Rejected(rejection) => Err(rejection.into()),
        Outcome::Unknown => Err(StateError::Unknown.into()),
    }
}
