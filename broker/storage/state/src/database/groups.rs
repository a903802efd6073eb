//! Commits offsets on behalf of groups.

use std::ops::Range;

use logmill_model::{Offset, PartitionId, Record, RecordBatch, TopicId};

use super::Database;
use crate::internal::{CommittedRecord, GroupsRecord};
use crate::limits::GROUP_RECORDS_MAX;
use crate::{Append, Commit, Error};

impl Database {
    /// Starts the topic's groups at offset 0 of new partitions, regardless of their reset policy.
    pub(super) async fn init_group_offsets(
        &self,
        topic: TopicId,
        new: Range<u32>,
    ) -> Result<(), Error> {
        let committed_ts = self.clock.now();
        let mut records = Vec::new();
        for (group, offsets) in &self.views.groups().by_name {
            if offsets.keys().any(|id| id.topic == topic) {
                let new = new.clone().map(|index| PartitionId::new(topic, index));
                let offset = Offset::ZERO;
                let metadata = String::new();
                let start = CommittedRecord { offset, metadata, committed_ts, leader_epoch: None };
                records.extend(
                    new.map(|id| GroupsRecord::Offset(group.clone(), id, Some(start.clone()))),
                );
            }
        }
        self.commit_groups(&records).await
    }

    /// Commits group offsets without checking membership.
    pub async fn commit_groups(&self, records: &[GroupsRecord]) -> Result<(), Error> {
        for records in records.chunks(GROUP_RECORDS_MAX) {
            let records: Vec<Record> = records.iter().map(GroupsRecord::encode).collect();
            let append = Append::new(PartitionId::GROUPS, RecordBatch::from_records(&records)?);
            self.commit(Commit { appends: vec![append], ..Commit::default() }).await?;
        }
        Ok(())
    }
}
