//! The view of the internal topic `_discards`: the offsets of *discarded* records, which the
//! readers that opt in treat as deleted.
//!
//! Each record of the topic is one range of offsets. The discarded set of a partition only grows,
//! so the order in which its ranges are applied does not matter.

use std::collections::BTreeMap;

use logmill_model::{Error, Offset, OffsetSet, PartitionId, Record, RecordRef, TopicId};

use super::view::{AppendPoint, LogChange, View};
use crate::internal::DiscardsRecord;
use crate::limits::EXPIRED_MAX;

/// The discarded offsets of each partition that has any.
#[derive(Debug, Clone, Default)]
pub struct Discards(BTreeMap<PartitionId, OffsetSet>);

impl Discards {
    /// Returns the discarded offsets of a partition.
    pub fn of(&self, partition: PartitionId) -> OffsetSet {
        self.0.get(&partition).cloned().unwrap_or_default()
    }

    /// Iterates over the topics that have discarded records, once for each such partition.
    pub(crate) fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.0.keys().map(|partition| partition.topic)
    }

    /// Returns the number of discarded ranges in all partitions of a topic.
    pub(crate) fn ranges_in(&self, topic: TopicId) -> usize {
        let sets = self.0.range(PartitionId::new(topic, 0)..=PartitionId::new(topic, u32::MAX));
        sets.map(|(_, set)| set.range_count()).sum()
    }

    /// Iterates over the records that store the ranges of the partitions for which `filter` is
    /// true.
    fn records(
        &self,
        filter: impl Fn(PartitionId) -> bool,
    ) -> impl Iterator<Item = DiscardsRecord> {
        let sets = self.0.iter().filter(move |(partition, _)| filter(**partition));
        sets.flat_map(|(&partition, set)| {
            let ranges = set.ranges(Offset::ZERO);
            ranges.map(move |range| DiscardsRecord {
                partition,
                start: range.start,
                end: Some(range.end),
            })
        })
    }
}

impl View for Discards {
    const IS_IN_SNAPSHOT: bool = true;

    type Record = DiscardsRecord;

    fn decode(record: RecordRef<'_>) -> Result<DiscardsRecord, Error> {
        DiscardsRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: DiscardsRecord) -> Option<LogChange> {
        let DiscardsRecord { partition, start, end } = record;
        let set = self.0.entry(partition).or_default();
        match end {
            Some(end) => drop(set.insert(start..end)),
            None => set.remove_range_at(start),
        }
        if set.range_count() == 0 {
            self.0.remove(&partition);
        }
        end.map(|_| LogChange::Discarded(partition))
    }

    fn newest(&self) -> impl Iterator<Item = Record> {
        self.records(|_| true).map(|record| record.encode())
    }

    /// Returns tombstones for the ranges of partitions that were deleted.
    fn expired(&self, start_of: &dyn Fn(PartitionId) -> Option<Offset>) -> Vec<Record> {
        let stale = self.records(|partition| start_of(partition).is_none()).take(EXPIRED_MAX);
        stale.map(|record| DiscardsRecord { end: None, ..record }.encode()).collect()
    }
}
