//! The view of the internal topic `_groups`: the members and committed offsets of consumer groups.
//!
//! A group is a *reader* of a topic if that topic retains its records until the group has consumed
//! them, even before the group has committed an offset.

use std::collections::BTreeMap;

use logmill_model::{Error, GroupName, Offset, PartitionId, Record, RecordRef, Timestamp, TopicId};

use super::view::{AppendPoint, LogChange, View};
use crate::internal::{
    CommittedRecord, GenerationRecord, GroupsRecord, MemberRecord, ReaderRecord,
};
use crate::limits::EXPIRED_MAX;

/// The stored state of all consumer groups.
#[derive(Debug, Clone, Default)]
pub struct Groups {
    /// The committed offsets of each group, by partition.
    pub by_name: BTreeMap<GroupName, BTreeMap<PartitionId, CommittedRecord>>,
    /// The topics that retain records for each group, even if the group has no offset in them yet.
    pub readers: BTreeMap<GroupName, BTreeMap<TopicId, ReaderRecord>>,
    /// The generation, which counts the rebalances, of each group of Kafka clients that has members
    /// or offsets.
    pub generations: BTreeMap<GroupName, GenerationRecord>,
    /// The members of each group, by member ID. The sessions of some may have expired.
    pub members: BTreeMap<GroupName, BTreeMap<String, MemberRecord>>,
}

impl Groups {
    /// Returns a group's committed offset in a partition, if it has one.
    pub fn committed(&self, group: &GroupName, partition: PartitionId) -> Option<&CommittedRecord> {
        self.by_name.get(group)?.get(&partition)
    }

    /// Iterates over the groups that have committed offsets or are readers of a topic, each once.
    pub fn names(&self) -> impl Iterator<Item = &GroupName> {
        let others = self.readers.keys().filter(|name| !self.by_name.contains_key(*name));
        self.by_name.keys().chain(others)
    }

    /// Iterates over the topics in which a group has offsets or is a reader. A topic may appear
    /// several times.
    pub fn topics(&self, group: &GroupName) -> impl Iterator<Item = TopicId> {
        let partitions = self.by_name.get(group).into_iter().flat_map(BTreeMap::keys);
        let read = self.readers.get(group).into_iter().flat_map(BTreeMap::keys);
        partitions.map(|partition| partition.topic).chain(read.copied())
    }

    /// Returns the [first committer](CommittedRecord::first_committer) of a group, if it has one.
    pub fn first_committer(&self, group: &GroupName) -> Option<&str> {
        self.by_name.get(group)?.values().find_map(|committed| committed.first_committer.as_deref())
    }

    /// Returns when a group last committed an offset or became a reader of a topic, or `None` if it
    /// has neither.
    pub fn last_used(&self, group: &GroupName) -> Option<Timestamp> {
        let offsets = self.by_name.get(group).into_iter().flat_map(BTreeMap::values);
        let readers = self.readers.get(group).into_iter().flat_map(BTreeMap::values);
        let commit_times = offsets.map(|committed| committed.committed_ts);
        commit_times.chain(readers.map(|reader| reader.joined_ts)).max()
    }

    /// Iterates over the groups that have neither committed an offset nor become a reader of a
    /// topic for more than `idle_ms` milliseconds.
    pub fn idle(&self, now: Timestamp, idle_ms: u64) -> impl Iterator<Item = &GroupName> {
        self.names().filter(move |name| {
            self.last_used(name).is_some_and(|time| time.ms_until(now) > idle_ms)
        })
    }
}

/// Sets an entry in a group's map, or removes it if `value` is `None`. Removes the group's map with
/// its last entry.
fn set_entry<K: Ord, V>(
    groups: &mut BTreeMap<GroupName, BTreeMap<K, V>>,
    group: GroupName,
    key: K,
    value: Option<V>,
) {
    if let Some(value) = value {
        groups.entry(group).or_default().insert(key, value);
    } else if let Some(entries) = groups.get_mut(&group) {
        entries.remove(&key);
        if entries.is_empty() {
            groups.remove(&group);
        }
    }
}

impl View for Groups {
    type Record = GroupsRecord;

    fn decode(record: RecordRef<'_>) -> Result<GroupsRecord, Error> {
        GroupsRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: GroupsRecord) -> Option<LogChange> {
        match record {
            GroupsRecord::Offset(group, partition, committed) => {
                set_entry(&mut self.by_name, group, partition, committed);
            }
            GroupsRecord::Reader(group, topic, reader) => {
                set_entry(&mut self.readers, group, topic, reader);
            }
            GroupsRecord::Generation(group, Some(generation)) => {
                self.generations.insert(group, generation);
            }
            GroupsRecord::Generation(group, None) => drop(self.generations.remove(&group)),
            GroupsRecord::Member(group, id, member) => {
                set_entry(&mut self.members, group, id, member);
            }
        }
        None
    }

    /// Returns tombstones for the offsets in partitions that were deleted, and for the readers of
    /// deleted topics.
    fn expired(&self, start_of: &dyn Fn(PartitionId) -> Option<Offset>) -> Vec<Record> {
        let all = self
            .by_name
            .iter()
            .flat_map(|(group, offsets)| offsets.keys().map(move |partition| (group, *partition)));
        let offsets = all
            .filter(|(_, partition)| start_of(*partition).is_none())
            .map(|(group, partition)| GroupsRecord::Offset(group.clone(), partition, None));
        let readers = (self.readers.iter())
            .flat_map(|(group, topics)| topics.keys().map(move |topic| (group, *topic)))
            .filter(|(_, topic)| start_of(PartitionId::new(*topic, 0)).is_none())
            .map(|(group, topic)| GroupsRecord::Reader(group.clone(), topic, None));
        offsets.chain(readers).take(EXPIRED_MAX).map(|record| record.encode()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_expires_like_an_offset() {
        let mut groups = Groups::default();
        let name = "g".parse::<GroupName>().unwrap();
        let at = AppendPoint::default();
        let record = |reader| GroupsRecord::Reader(name.clone(), TopicId(33), reader);
        groups.fold(at, record(Some(ReaderRecord { joined_ts: Timestamp(1) })));
        let idle = |now| groups.idle(Timestamp(now), 10).count();
        assert_eq!((idle(11), idle(12)), (0, 1));
        assert!(groups.expired(&|_| Some(Offset::ZERO)).is_empty());
        assert_eq!(groups.expired(&|_| None), [record(None).encode()]);
        groups.fold(at, record(None));
        assert_eq!(groups.names().count(), 0);
    }

    #[test]
    fn a_group_exists_as_long_as_it_has_an_offset() {
        let mut groups = Groups::default();
        let name = "g".parse::<GroupName>().unwrap();
        let partition = |topic| PartitionId::new(TopicId(topic), 0);
        let at = AppendPoint::default();
        let committed = CommittedRecord {
            offset: Offset(7),
            metadata: String::new(),
            committed_ts: Timestamp(1),
            leader_epoch: None,
            first_committer: None,
        };
        for topic in [33, 34] {
            groups.fold(
                at,
                GroupsRecord::Offset(name.clone(), partition(topic), Some(committed.clone())),
            );
        }
        assert_eq!(groups.committed(&name, partition(33)), Some(&committed));
        let idle = |now| groups.idle(Timestamp(now), 10).count();
        assert_eq!((idle(11), idle(12)), (0, 1));
        let exists = |id: PartitionId| (id.topic == TopicId(34)).then_some(Offset::ZERO);
        let expired = groups.expired(&exists);
        assert_eq!(expired, [GroupsRecord::Offset(name.clone(), partition(33), None).encode()]);
        for topic in [33, 34] {
            groups.fold(at, GroupsRecord::Offset(name.clone(), partition(topic), None));
        }
        assert!(groups.by_name.is_empty());
    }
}
