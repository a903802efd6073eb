//! Describes, resets and deletes consumer groups.
//!
//! Besides committed offsets, a group can have *pending* offsets, which belong to open Kafka
//! transactions, and *reader records*, which retain the records of a topic in which it has no
//! offsets yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use logmill_catalog::planner::processed_losses;
use logmill_model::{
    GroupName, Offset, PartitionId, ShardId, StartPosition, Timestamp, TopicId, TopicName,
};
use logmill_state::database::backlog::{Backlog, Lookup};
use logmill_state::database::peers::PeerRequest;
use logmill_state::database::transactions::pending_partitions;
use logmill_state::internal::{CommittedRecord, GroupsRecord};
use logmill_wire::{
    GroupDescription, GroupMember, GroupPartition, GroupReset, GroupState, Impact, ImpactKind,
    Mode, MovedOffset, TopicPartition,
};

use crate::groups::member::{ClassicMember, assigned_partitions};
use crate::groups::{Groups, Members, commit_records};
use crate::{CatalogError, Error, MemberError, Principal, StateError};

impl Groups {
    /// Returns the sorted names of all groups: those that are [stored](Self::is_stored), and those
    /// with members.
    #[must_use]
    pub fn names(&self) -> Vec<GroupName> {
        let mut names: Vec<GroupName> = self.db.views.groups().names().cloned().collect();
        names.extend(self.active_names());
        names.sort_unstable();
        names.dedup();
        names
    }

    /// The topics in which a group has offsets or retains records, and those that its members read.
    #[must_use]
    pub fn topics_of(&self, name: &GroupName) -> BTreeSet<TopicName> {
        let members = self.describe_members(name).map(|(_, members)| members).unwrap_or_default();
        let read =
            members.into_iter().flat_map(|member| member.partitions).map(|owned| owned.topic);
        self.stored_topics(name).into_iter().chain(read).collect()
    }

    /// The topics in which a group has offsets or a reader record.
    fn stored_topics(&self, name: &GroupName) -> BTreeSet<TopicName> {
        let catalog = self.db.views.catalog();
        let groups = self.db.views.groups();
        groups.topics(name).filter_map(|id| catalog.topic_name(id).cloned()).collect()
    }

    /// Describes a group: its state, its members, and its offset and lag in each partition.
    ///
    /// # Errors
    /// [`Error::UnknownGroup`]; [`StateError::Quarantined`].
    pub async fn describe(&self, name: &GroupName) -> Result<GroupDescription, Error> {
        self.describe_in(Lookup::Storage, name).await
    }

    /// Like [`describe`](Self::describe). With [`Lookup::Memory`], it neither reads from disk nor
    /// waits for offsets that are being committed.
    pub async fn describe_in(
        &self,
        lookup: Lookup,
        name: &GroupName,
    ) -> Result<GroupDescription, Error> {
        let (state, members) = self.describe_members(name)?;
        let committed = match lookup {
            Lookup::Memory => self.durable_offsets(name, None)?,
            Lookup::Storage => self.committed_offsets(name, None).await?,
        };
        let topics = self.stored_topics(name);
        if members.is_empty() && topics.is_empty() {
            return Err(Error::UnknownGroup(name.clone()));
        }

        let mut partitions: BTreeMap<TopicPartition, Option<Offset>> = members
            .iter()
            .flat_map(|member| &member.partitions)
            .map(|owned| (owned.clone(), None))
            .collect();
        for topic in &topics {
            // Fails if the topic was deleted concurrently.
            let count = self.partitions_for_groups(topic).unwrap_or(0);
            let unread = |partition| (TopicPartition { topic: topic.clone(), partition }, None);
            partitions.extend((0..count).map(unread));
        }
        partitions.extend(committed.into_iter().map(|entry| (entry.partition, entry.offset)));

        let mut described = Vec::new();
        for (partition, committed) in partitions {
            described.extend(self.describe_partition(lookup, partition, committed).await);
        }
        Ok(GroupDescription { group: name.clone(), state, members, partitions: described })
    }

    /// Returns a group's state and its members with their partitions, after removing those whose
    /// sessions have expired.
    fn describe_members(&self, name: &GroupName) -> Result<(GroupState, Vec<GroupMember>), Error> {
        let Some(group) = self.find(name) else {
            return Ok((GroupState::Empty, Vec::new()));
        };
        let catalog = self.db.views.catalog();
        let mut members = group.members();
        members.expire(Instant::now());
        Ok(match &*members {
            Members::None => (GroupState::Empty, Vec::new()),
            Members::Native(native) => {
                let named = |id: PartitionId| {
                    let topic = catalog.topic_name(id.topic)?.clone();
                    Some(TopicPartition { topic, partition: id.index })
                };
                let describe = |(id, client): (&String, &String)| GroupMember {
                    id: id.clone(),
                    client: client.clone(),
                    partitions: native.owned(id).into_iter().filter_map(named).collect(),
                };
                (native.state(), native.members().map(describe).collect())
            }
            Members::Classic(classic) => {
                let describe = |member: ClassicMember| {
                    let partitions = assigned_partitions(member.assignment).into_iter();
                    let named =
                        partitions.map(|(topic, partition)| TopicPartition { topic, partition });
                    GroupMember {
                        id: member.id,
                        client: member.client,
                        partitions: named.collect(),
                    }
                };
                (classic.state(), classic.members().map(describe).collect())
            }
        })
    }

    /// Describes a group's position and lag in one partition, given its `committed` offset there.
    /// Returns `None` if the topic was deleted.
    async fn describe_partition(
        &self,
        lookup: Lookup,
        TopicPartition { topic, partition }: TopicPartition,
        committed: Option<Offset>,
    ) -> Option<GroupPartition> {
        let db = &self.db;
        let removed_before =
            |start: Offset| committed.map_or(0, |next| start.0.saturating_sub(next.0));

        if let Some(shard) = db.topics.get(&topic).ok()?.remote_shard(partition) {
            let contents = db.directory.cluster.as_ref()?.contents();
            // The partition is in another shard, whose published offsets are a few seconds old.
            let published = contents
                .borrow()
                .get(&shard)
                .and_then(|owner| owner.offsets.get(&topic)?.get(&partition).cloned())
                .unwrap_or_default();
            let next = committed.unwrap_or_default().max(published.start);
            let end = published.end.max(next);
            return Some(GroupPartition {
                topic,
                partition,
                committed,
                end,
                lag: next.distance_to(end),
                removed: removed_before(published.start),
                lag_ms: None,
                shard: Some(shard),
            });
        }

        let id = db.topics.partition(&topic, partition).ok()?;
        let end = db.log.end_offset(id);
        let start = db.log.start_offset(id);
        let next = committed.unwrap_or_default().max(start);
        let removed = removed_before(db.views.removed_end(id));
        let offsets = db.log.count_outside_losses(id, next..end);
        let backlog = if offsets > 0 {
            Backlog::find(&db.reader, lookup, id, next).await
        } else {
            Backlog::Empty
        };
        let lag = if backlog == Backlog::Empty { 0 } else { offsets };
        let lag_ms = backlog.age_ms(db.clock.now());
        Some(GroupPartition { topic, partition, committed, end, lag, removed, lag_ms, shard: None })
    }

    /// Describes the protocol, state and members of a group of Kafka clients. Returns `None` if no
    /// Kafka clients have joined a group of this name.
    #[must_use]
    pub fn describe_classic(&self, name: &GroupName) -> Option<ClassicGroup> {
        let group = self.find(name)?;
        let mut members = group.members();
        members.expire(Instant::now());
        let Members::Classic(classic) = &*members else { return None };
        let (protocol_type, protocol) = classic.protocol();
        Some(ClassicGroup {
            state: classic.state(),
            protocol_type: protocol_type.to_owned(),
            protocol: protocol.to_owned(),
            members: classic.members().collect(),
        })
    }

    /// Returns the number of a topic's partitions, including those in other shards.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`].
    pub fn partitions_for_groups(&self, topic: &TopicName) -> Result<u32, Error> {
        Ok(self.db.topics.get(topic)?.partitions)
    }

    /// Checks that a topic stores records, so that a group can commit offsets in it.
    ///
    /// # Errors
    /// [`Error::InvalidParameter`] if the topic is route-only.
    pub fn require_stored(&self, topic: &TopicName) -> Result<(), Error> {
        if self.db.topics.get(topic).is_ok_and(|record| record.policy.route_only) {
            return Err(Error::InvalidParameter(format!(
                "topic {topic} is route-only and stores no records, so a group has no offsets in it"
            )));
        }
        Ok(())
    }

    /// Returns whether a group has durable state in any topic: committed offsets, or a reader
    /// record that retains the topic's records.
    #[must_use]
    pub fn is_stored(&self, name: &GroupName) -> bool {
        self.db.views.groups().topics(name).next().is_some()
    }

    /// Durably moves the committed offsets of a group without members, in one topic or partition,
    /// and returns the moves. Creates the group if it does not exist.
    ///
    /// # Errors
    /// [`Error::GroupInUse`]; [`Error::AmbiguousOffset`]; [`CatalogError::UnknownTopic`];
    /// [`StateError::OffsetOutOfRange`]; [`StateError::ShardUnavailable`];
    /// [`CatalogError::ConfirmationRequired`].
    pub async fn reset(&self, reset: &GroupReset) -> Result<Vec<MovedOffset>, Error> {
        let GroupReset { group: name, topic, partition: only, to, mode } = reset;
        let db = &self.db;
        let count = db.topics.get(topic)?.partitions;
        if let Some(only) = only {
            db.topics
                .group_partition(&TopicPartition { topic: topic.clone(), partition: *only })?;
        }
        if matches!(to, StartPosition::Offset(_)) && only.is_none() && count > 1 {
            return Err(Error::AmbiguousOffset { topic: topic.clone(), partitions: count });
        }

        let indexes: Vec<u32> = match only {
            Some(only) => vec![*only],
            None => (0..count).collect(),
        };
        let _hold = db.holds.hold_starts(vec![topic.clone()]).await;
        let remote = self.remote_offsets(topic, &indexes, *to).await?;
        let first_committer = db.views.groups().first_committer(name).map(str::to_owned);
        let mut moved = Vec::new();
        let mut records = Vec::new();
        for index in indexes {
            let partition = TopicPartition { topic: topic.clone(), partition: index };
            let id = db.topics.group_partition(&partition)?;
            let offset = match remote.get(&index) {
                Some(offset) => *offset,
                None => db.reader.position(db.topics.partition(topic, index)?, *to).await?,
            };
            let before = db.views.groups().committed(name, id).map(|committed| committed.offset);
            let committed = CommittedRecord {
                offset,
                metadata: String::new(),
                committed_ts: db.clock.now(),
                leader_epoch: None,
                first_committer: first_committer.clone(),
            };
            records.push(GroupsRecord::Offset(name.clone(), id, Some(committed)));
            moved.push(MovedOffset {
                topic: topic.clone(),
                partition: index,
                from: before,
                to: offset,
            });
        }

        let text = if self.is_stored(name) {
            format!("move group {name} to {to} in {topic}")
        } else {
            format!("create group {name}, which does not exist, and move it to {to} in {topic}")
        };
        let mut impacts = vec![Impact::new(ImpactKind::SkipsRecords, name, text)];
        if *to != StartPosition::Earliest {
            impacts.extend(processed_losses(
                &db.views.catalog(),
                &Principal::Operator,
                [topic],
                "the skipped records that no other reader needs",
            ));
        }
        self.commit_if_accepted(name, records, mode, impacts).await?;
        Ok(moved)
    }

    /// Resolves the position `at` to an offset in each of the partitions `indexes` that another
    /// shard stores. The owning shards are asked, because the offsets that they publish are too
    /// old.
    async fn remote_offsets(
        &self,
        topic: &TopicName,
        indexes: &[u32],
        at: StartPosition,
    ) -> Result<BTreeMap<u32, Offset>, Error> {
        let db = &self.db;
        let record = db.topics.get(topic)?;
        let mut by_shard = BTreeMap::<ShardId, Vec<u32>>::new();
        for &index in indexes {
            if let Some(shard) = record.remote_shard(index) {
                by_shard.entry(shard).or_default().push(index);
            }
        }

        let mut all = BTreeMap::new();
        for (shard, partitions) in by_shard {
            let resolve = |at: StartPosition| {
                db.peers.call(shard, PeerRequest::offsets(topic.clone(), partitions.clone(), at))
            };
            let offsets = if let StartPosition::Offset(asked) = at {
                // Checked here, because any error of another shard means that it is unavailable.
                let starts = resolve(StartPosition::Earliest).await?;
                let ends = resolve(StartPosition::Latest).await?;
                for (start, end) in starts.into_iter().zip(ends) {
                    if !(start..=end).contains(&asked) {
                        return Err(StateError::OffsetOutOfRange { asked, start, end }.into());
                    }
                }
                vec![asked; partitions.len()]
            } else {
                resolve(at).await?
            };
            all.extend(partitions.into_iter().zip(offsets));
        }
        Ok(all)
    }

    /// Deletes the committed and pending offsets of a group without members.
    ///
    /// # Errors
    /// [`Error::UnknownGroup`], [`Error::GroupInUse`], [`CatalogError::ConfirmationRequired`].
    pub async fn delete(&self, name: &GroupName, mode: &Mode) -> Result<(), Error> {
        let records = self.deletions(name, None).await?;
        let text = format!("delete the offsets of group {name}");
        let mut impacts = vec![Impact::new(ImpactKind::DeletesResource, name, text)];
        // A client that may use a group sees its topics.
        impacts.extend(processed_losses(
            &self.db.views.catalog(),
            &Principal::Operator,
            &self.stored_topics(name),
            "the records that the remaining readers have processed",
        ));
        self.commit_if_accepted(name, records, mode, impacts).await?;
        if *mode == Mode::DryRun { Ok(()) } else { self.delete_generation(name).await }
    }

    /// Deletes the stored generation number of a Kafka group, unless the group has members or
    /// offsets.
    pub(super) async fn delete_generation(&self, name: &GroupName) -> Result<(), Error> {
        let group = self.get(name);
        {
            let mut members = group.members();
            if matches!(&*members, Members::Classic(classic) if classic.is_empty()) {
                *members = Members::None;
            }
        }
        self.save(name, &group).await
    }

    /// Commits an operator's change to a group. Does nothing in a dry run, and fails if the group
    /// has members or `mode` does not accept the `impacts`.
    async fn commit_if_accepted(
        &self,
        name: &GroupName,
        records: Vec<GroupsRecord>,
        mode: &Mode,
        impacts: Vec<Impact>,
    ) -> Result<(), Error> {
        if *mode == Mode::DryRun {
            return Ok(());
        }
        let (_, members) = self.describe_members(name)?;
        if !members.is_empty() {
            return Err(Error::GroupInUse(name.clone()));
        }
        CatalogError::unless_accepted(mode, impacts)?;
        self.commit_if_unused(name, records, || false).await
    }

    /// Deletes the offsets of an idle group. Unlike [`delete`](Self::delete), this fails with
    /// [`Error::GroupInUse`] if the group has pending offsets, or was used after `last_used`.
    pub(crate) async fn delete_idle(
        &self,
        name: &GroupName,
        last_used: Timestamp,
    ) -> Result<(), Error> {
        let records = self.deletions(name, None).await?;
        let is_used = || {
            let is_pending = !pending_partitions(&self.db.views, name).is_empty();
            is_pending || self.db.views.groups().last_used(name) > Some(last_used)
        };
        self.commit_if_unused(name, records, is_used).await
    }

    /// Deletes a group's committed and pending offsets in `partitions`, except in topics that its
    /// members subscribe to. Returns the subscribed topics.
    ///
    /// # Errors
    /// [`Error::UnknownGroup`]; [`Error::GroupInUse`] if the subscriptions are unknown, or grow
    /// concurrently to include one of the partitions.
    pub async fn delete_offsets(
        &self,
        name: &GroupName,
        mut partitions: Vec<TopicPartition>,
    ) -> Result<BTreeSet<TopicName>, Error> {
        let in_use = || Error::GroupInUse(name.clone());
        let group = self.get(name);
        let kept = self.subscriptions(&mut group.members()).ok_or_else(in_use)?;
        partitions.retain(|partition| !kept.contains(&partition.topic));
        let records = self.deletions(name, Some(partitions.as_slice())).await?;

        let mut is_in_use = false;
        let check = |members: &mut Members| {
            is_in_use = self.subscriptions(members).is_none_or(|topics| {
                partitions.iter().any(|partition| topics.contains(&partition.topic))
            });
            if is_in_use { Err(MemberError::Rebalancing) } else { Ok(()) }
        };
        let done = commit_records(&self.db, name, &group, records, check).await;
        if is_in_use { Err(in_use()) } else { done.map(|()| kept) }
    }

    /// Returns each pair of a group and a topic that its members subscribe to.
    pub(crate) fn all_subscriptions(&self) -> Vec<(GroupName, TopicName)> {
        let mut all = Vec::new();
        for name in self.active_names() {
            let Some(group) = self.find(&name) else { continue };
            let topics = self.subscriptions(&mut group.members()).unwrap_or_default();
            all.extend(topics.into_iter().map(|topic| (name.clone(), topic)));
        }
        all
    }

    /// Removes expired members, and returns the topics that the others subscribe to. Returns `None`
    /// if their protocol does not reveal those.
    pub(super) fn subscriptions(&self, members: &mut Members) -> Option<BTreeSet<TopicName>> {
        members.expire(Instant::now());
        match &*members {
            Members::None => Some(BTreeSet::new()),
            Members::Native(native) => {
                let catalog = self.db.views.catalog();
                Some(native.topics().filter_map(|id| catalog.topic_name(id).cloned()).collect())
            }
            Members::Classic(classic) => classic.subscriptions(),
        }
    }

    /// Returns the tombstones that delete a group's offsets in `partitions`, or in all partitions
    /// if that is `None`. Fails if the group does not exist.
    ///
    /// The tombstones also delete the reader records of the same topics, since any offset that
    /// remains in such a topic retains as much.
    async fn deletions(
        &self,
        name: &GroupName,
        partitions: Option<&[TopicPartition]>,
    ) -> Result<Vec<GroupsRecord>, Error> {
        // Read the pending offsets first, so that those of a transaction that commits in between
        // are not missed.
        let mut deleted = pending_partitions(&self.db.views, name);
        let has_pending = !deleted.is_empty();
        deleted.retain(|pending| partitions.is_none_or(|wanted| wanted.contains(pending)));
        let offsets = self.committed_offsets(name, partitions).await?;
        if !has_pending && offsets.is_empty() && !self.names().contains(name) {
            return Err(Error::UnknownGroup(name.clone()));
        }

        deleted.extend(offsets.into_iter().map(|entry| entry.partition));
        let ids =
            deleted.iter().filter_map(|partition| self.db.topics.group_partition(partition).ok());
        let mut records: Vec<GroupsRecord> =
            ids.map(|id| GroupsRecord::Offset(name.clone(), id, None)).collect();

        let wanted: Option<BTreeSet<TopicId>> = partitions.map(|all| {
            all.iter()
                .filter_map(|partition| self.find_partition(partition))
                .map(|id| id.topic)
                .collect()
        });
        let groups = self.db.views.groups();
        for topic in groups.readers.get(name).into_iter().flat_map(BTreeMap::keys) {
            if wanted.as_ref().is_none_or(|wanted| wanted.contains(topic)) {
                records.push(GroupsRecord::Reader(name.clone(), *topic, None));
            }
        }
        Ok(records)
    }

    /// Commits a group's `records`. Fails with [`Error::GroupInUse`] if, when they are sequenced,
    /// the group has members or `has_other_use` returns true.
    async fn commit_if_unused(
        &self,
        name: &GroupName,
        records: Vec<GroupsRecord>,
        has_other_use: impl Fn() -> bool,
    ) -> Result<(), Error> {
        let group = self.get(name);
        // Store expired members as removed first. Otherwise one could return after a restart and
        // undo this change.
        self.save(name, &group).await?;
        let mut is_in_use = false;
        let check = |members: &mut Members| {
            members.expire(Instant::now());
            is_in_use = !members.is_empty() || has_other_use();
            if is_in_use { Err(MemberError::Rebalancing) } else { Ok(()) }
        };
        let done = commit_records(&self.db, name, &group, records, check).await;
        if is_in_use { Err(Error::GroupInUse(name.clone())) } else { done }
    }
}

/// The description of a consumer group of Kafka clients.
#[derive(Debug, Clone)]
pub struct ClassicGroup {
    /// Whether the group is empty, rebalancing or stable.
    pub state: GroupState,
    /// The protocol type, such as `consumer`.
    pub protocol_type: String,
    /// The protocol that was chosen for the members, such as the name of an assignment strategy.
    pub protocol: String,
    /// The members of the group.
    pub members: Vec<ClassicMember>,
}
