//! Consumer groups: partition assignment and committed offsets.
//! Both are durable (`_groups`), so members keep their partitions over a restart of the broker
//! (`groups/stored.rs`). A group's members are either Logmill clients (`groups/native.rs`) or Kafka
//! clients (`groups/classic.rs`).
//!
//! A member's ownership is checked when its commit is sequenced, and offsets are read only when no
//! commit is in flight. A member that has lost a partition therefore cannot move the offset after
//! the next owner has read it.

pub(crate) mod admin;
pub(crate) mod classic;
pub(crate) mod idle;
mod kafka;
pub(crate) mod member;
mod memory;
mod native;
pub(crate) mod readers;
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
/// How often a commit is planned again after a concurrent change of a transaction.
const TRIES_MAX: usize = 8;
/// Groups without members stay in memory until there are this many groups.
const UNUSED_GROUPS_KEPT: usize = 10_000;

/// Manages consumer groups: their members and committed offsets.
pub struct Groups {
    db: Arc<Database>,
    /// The number of the last member id.
    last_member: AtomicU64,
    by_name: Mutex<HashMap<GroupName, Arc<Group>>>,
    memory: MemberMemory,
}

/// The members of a group.
#[derive(Default)]
pub(crate) struct Group {
    members: Mutex<Members>,
    changed: watch::Sender<()>,
    /// Read-locked while a commit is in flight.
    commits: RwLock<()>,
    /// Locked while the members are saved.
    saved: tokio::sync::Mutex<stored::Saved>,
}

#[derive(Default)]
pub(crate) enum Members {
    #[default]
    None,
    Native(Native),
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

    fn native(&mut self) -> Result<&mut Native, MemberError> {
        if matches!(self, Self::Classic(_)) {
            self.expire(Instant::now());
        }
        if !matches!(self, Self::Native(_)) && self.is_empty() {
            *self = Self::Native(Native::default());
        }
        if let Self::Native(native) = self { Ok(native) } else { Err(MemberError::OtherProtocol) }
    }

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
            Self::Native(native) => drop(native.expire(now)),
            Self::Classic(classic) => classic.advance(now),
        }
    }
}

/// The client that commits offsets.
#[derive(Debug, Clone, Copy)]
pub enum Committer<'a> {
    /// A polling member, or `None` for a client that is not a member.
    Member(Option<&'a str>),
    /// A Kafka member and its generation, or an empty ID and −1 for a non-member.
    Classic(&'a str, i32),
}

/// A committed offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedOffset {
    /// The partition.
    pub partition: TopicPartition,
    /// The offset of the next record to process; `None` deletes the committed offset.
    pub offset: Option<Offset>,
    /// Client-defined metadata.
    pub metadata: String,
    /// The leader epoch that a Kafka client has passed, which is only returned to it.
    pub leader_epoch: Option<u32>,
}

impl Groups {
    pub(crate) fn new(db: Arc<Database>) -> Self {
        let (last_member, by_name) = Default::default();
        let memory = MemberMemory(db.budgets.clone());
        let mut groups = Self { db, last_member, by_name, memory };
        groups.load();
        groups
    }

    /// The session timeout of polling members.
    fn session(&self) -> Duration {
        if self.db.directory.cluster.is_some() { CLUSTER_SESSION } else { SESSION }
    }

    /// A member id that no other member has had.
    fn new_member_id(&self) -> String {
        let number = self.last_member.fetch_add(1, Ordering::Relaxed) + 1;
        // Epochs repeat after a restore, while the earlier members may still be running.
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

    /// A group that may have members.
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

    /// Reports the partitions that a member owns and returns its current assignment, waiting for a
    /// change. A member that does not poll again within the session timeout is removed.
    ///
    /// # Errors
    /// [`Error::Member`], [`Error::InvalidParameter`], [`CatalogError::UnknownTopic`], [`StateError::Quarantined`].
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
        let catalog = self.db.views.catalog();
        let views = &self.db.views;
        if let Some(why) = self.db.quarantine.groups() {
            return Err(StateError::Quarantined(why.to_owned()).into());
        }
        let groups = views.groups();
        let named = assigned.into_iter().filter_map(|id| {
            let topic = catalog.topic_name(id.topic)?.clone();
            let committed = groups.committed(&poll.group, id).map(|committed| committed.offset);
            // Kafka clients may commit any offset; readers in other shards limit it themselves. An
            // offset before the start is kept, so that the member can report the removed records.
            let end = match catalog.topic(&topic)?.remote_shard(id.index) {
                None => self.db.log.end_offset(id),
                Some(_) => Offset(u64::MAX),
            };
            let offset = committed.map(|offset| offset.min(end));
            Some((TopicPartition { topic, partition: id.index }, offset))
        });
        let session_ms = as_ms(session);
        Ok(GroupAssignment { partitions: named.collect(), is_settling, session_ms })
    }

    /// A member's topics.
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

    fn find_partition(&self, partition: &TopicPartition) -> Option<PartitionId> {
        self.db.topics.group_partition(partition).ok()
    }

    /// Durably removes a polling member.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub async fn leave(&self, name: &GroupName, member: &str) -> Result<(), Error> {
        let group = self.get(name);
        group.members().native()?.leave(Instant::now(), member)?;
        group.changed.send_replace(());
        self.save(name, &group).await
    }

    /// Durably commits a group's offsets. Offsets of polling members never decrease.
    ///
    /// # Errors
    /// [`Error::Member`] if the member may not commit; [`CatalogError::UnknownTopic`], [`StateError::UnknownPartition`].
    pub async fn commit_offsets(
        &self,
        name: &GroupName,
        by: Committer<'_>,
        offsets: Vec<CommittedOffset>,
    ) -> Result<(), Error> {
        let db = &self.db;
        if let Some(why) = db.quarantine.groups() {
            return Err(StateError::Quarantined(why.to_owned()).into());
        }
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

    /// Commits the pending offsets of a transaction, unless the Kafka member has lost its partitions.
    pub(crate) async fn commit_for_member(
        &self,
        name: &GroupName,
        member: &str,
        generation: i32,
        commit: Commit,
    ) -> Result<(), Error> {
        if let Some(why) = self.db.quarantine.groups() {
            return Err(StateError::Quarantined(why.to_owned()).into());
        }
        let check = |members: &mut Members| members.classic()?.check_member(member, generation);
        commit_checked(&self.db, &self.get(name), commit, check).await
    }

    /// Waits for the commits in flight of a group's members.
    pub(crate) async fn wait_for_commits(&self, name: &GroupName) -> Result<(), Error> {
        drop(self.get(name).commits.write().await);
        Ok(())
    }

    /// Returns a group's committed offsets for `partitions`, or for all partitions.
    ///
    /// # Errors
    /// [`StateError::Quarantined`].
    pub async fn committed_offsets(
        &self,
        name: &GroupName,
        partitions: Option<&[TopicPartition]>,
    ) -> Result<Vec<CommittedOffset>, Error> {
        self.wait_for_commits(name).await?;
        // A Kafka member that has just joined resolves its position next.
        self.db.holds.wait_for_removal().await;
        self.durable_offsets(name, partitions)
    }

    /// Like [`committed_offsets`](Self::committed_offsets), without the commits in flight.
    fn durable_offsets(
        &self,
        name: &GroupName,
        partitions: Option<&[TopicPartition]>,
    ) -> Result<Vec<CommittedOffset>, Error> {
        if let Some(why) = self.db.quarantine.groups() {
            return Err(StateError::Quarantined(why.to_owned()).into());
        }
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

/// Commits a group's records to `_groups` if `check` passes at the time they are sequenced. As in Kafka, they
/// supersede the offsets that open transactions have for their partitions.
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
        // First, so that an offset is committed in the views before it is no longer pending.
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
