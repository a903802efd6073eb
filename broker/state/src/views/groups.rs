//! The view of `_groups`: the committed offsets of consumer groups.

use std::collections::BTreeMap;

use logmill_model::{Error, GroupName, Offset, PartitionId, Record, RecordRef, Timestamp};

use super::view::{AppendPoint, LogChange, View};
use crate::internal::{CommittedRecord, GroupsRecord};
use crate::limits::EXPIRED_MAX;

/// The committed offsets of each group.
#[derive(Debug, Clone, Default)]
pub struct Groups {
    pub by_name: BTreeMap<GroupName, BTreeMap<PartitionId, CommittedRecord>>,
}

impl Groups {
    /// A group's committed offset in a partition.
    pub fn committed(&self, group: &GroupName, partition: PartitionId) -> Option<&CommittedRecord> {
        self.by_name.get(group)?.get(&partition)
    }
}

impl Groups {
    /// Groups that have committed nothing for this long.
    pub fn idle(&self, now: Timestamp, idle_ms: u64) -> impl Iterator<Item = &GroupName> {
        let is_idle =
            move |committed: &CommittedRecord| committed.committed_ts.ms_until(now) > idle_ms;
        let groups = self.by_name.iter();
        groups.filter(move |(_, offsets)| offsets.values().all(is_idle)).map(|(name, _)| name)
    }
}

impl View for Groups {
    type Record = GroupsRecord;

    fn decode(record: RecordRef<'_>) -> Result<GroupsRecord, Error> {
        GroupsRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: GroupsRecord) -> Option<LogChange> {
        let GroupsRecord(group, partition, committed) = record;
        match committed {
            Some(committed) => {
                self.by_name.entry(group).or_default().insert(partition, committed);
            }
            None => {
                if let Some(offsets) = self.by_name.get_mut(&group) {
                    offsets.remove(&partition);
                    if offsets.is_empty() {
                        self.by_name.remove(&group);
                    }
                }
            }
        }
        None
    }

    /// The offsets in partitions that were deleted.
    fn expired(&self, start_of: &dyn Fn(PartitionId) -> Option<Offset>) -> Vec<Record> {
        let all = self
            .by_name
            .iter()
            .flat_map(|(group, offsets)| offsets.keys().map(move |partition| (group, *partition)));
        let deleted = all.filter(|(_, partition)| start_of(*partition).is_none()).take(EXPIRED_MAX);
        deleted
            .map(|(group, partition)| GroupsRecord(group.clone(), partition, None).encode())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;

    #[test]
    fn a_group_exists_as_long_as_it_has_an_offset() {
        let mut groups = Groups::default();
        let name = "g".parse::<GroupName>().unwrap();
        let partition = |topic| PartitionId::new(TopicId(topic), 0);
        let at = AppendPoint { offset: Offset(0), time: Timestamp(0) };
        let committed = CommittedRecord {
            offset: Offset(7),
            metadata: String::new(),
            committed_ts: Timestamp(1),
            leader_epoch: None,
        };
        for topic in [17, 18] {
            groups.fold(at, GroupsRecord(name.clone(), partition(topic), Some(committed.clone())));
        }
        assert_eq!(groups.committed(&name, partition(17)), Some(&committed));
        let idle = |now| groups.idle(Timestamp(now), 10).count();
        assert_eq!((idle(11), idle(12)), (0, 1));
        let exists = |id: PartitionId| (id.topic == TopicId(18)).then_some(Offset::ZERO);
        let expired = groups.expired(&exists);
        assert_eq!(expired, [GroupsRecord(name.clone(), partition(17), None).encode()]);
        for topic in [17, 18] {
            groups.fold(at, GroupsRecord(name.clone(), partition(topic), None));
        }
        assert!(groups.by_name.is_empty());
    }
}
