//! Applies the choice of a topic that its limits wait for its deployments.
//!
//! Retention finds the *limit start* of each partition: the offset before which the limits would
//! remove everything. In a waiting topic, it removes only the part of that which all
//! [readers](super) have processed. A partition that has reached its size limit accepts
//! records as long as retention can make room, that is, while its readers are past the limit start.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_log::Log;
use logmill_model::{Offset, PartitionId, TopicId, TopicPolicy};
use logmill_wire::RetentionHold;
use parking_lot::Mutex;

use super::ReaderPositions;
use crate::internal::TopicRecord;

/// Decides how much the waiting topics of a shard keep, and when they are full.
pub struct WaitingTopics {
    log: Arc<dyn Log>,
    readers: Arc<ReaderPositions>,
    /// The limit start of each partition of a waiting topic, as retention has last found it, with
    /// the policy that the topic had then. Without an entry, it is the partition's start.
    limit_starts: Mutex<HashMap<PartitionId, (TopicPolicy, Offset)>>,
}

/// Returns the definition of a topic if its limits wait for its deployments. Corrections expire with
/// the topic that they correct, and so follow its choice.
fn waiting_topic(catalog: &Catalog, id: TopicId) -> Option<&TopicRecord> {
    let find = |id: TopicId| catalog.topic(catalog.topic_name(id)?);
    let topic = find(id)?;
    let chooser = topic.corrects.and_then(find).unwrap_or(topic);
    chooser.policy.waits_for_deployments().then_some(topic.as_ref())
}

impl WaitingTopics {
    pub(crate) fn new(log: &Arc<dyn Log>, readers: &Arc<ReaderPositions>) -> Self {
        Self { log: Arc::clone(log), readers: Arc::clone(readers), limit_starts: Mutex::default() }
    }

    /// Returns whether the limits of a topic wait for its deployments.
    pub(crate) fn includes(catalog: &Catalog, topic: TopicId) -> bool {
        waiting_topic(catalog, topic).is_some()
    }

    /// Returns the first offset of a partition that its limits may not remove; `None` if the topic
    /// does not wait, or has no reader.
    pub(crate) fn kept_from(&self, catalog: &Catalog, partition: PartitionId) -> Option<Offset> {
        let topic = waiting_topic(catalog, partition.topic)?;
        let confirmed = topic.confirmed_starts.get(partition.index as usize).copied();
        let needed = self.readers.first_unprocessed(catalog, partition)?;
        Some(needed.max(confirmed.unwrap_or_default()))
    }

    /// Notes that the limits of a partition would remove its records before `start`. Does nothing
    /// unless the topic waits.
    pub(crate) fn note_limit_start(
        &self,
        catalog: &Catalog,
        partition: PartitionId,
        start: Offset,
    ) {
        if let Some(topic) = waiting_topic(catalog, partition.topic) {
            // A pass that checks only the size must not undo what the age has found.
            let start = start.max(self.limit_start(topic, partition));
            self.limit_starts.lock().insert(partition, (topic.policy, start));
        }
    }

    /// Forgets the limit starts of the topics that were deleted or changed.
    pub(crate) fn forget_changed(&self, catalog: &Catalog) {
        self.limit_starts.lock().retain(|partition, (policy, _)| {
            waiting_topic(catalog, partition.topic).is_some_and(|topic| topic.policy == *policy)
        });
    }

    fn limit_start(&self, topic: &TopicRecord, partition: PartitionId) -> Offset {
        let noted = self.limit_starts.lock().get(&partition).copied();
        let current = noted.filter(|(policy, _)| *policy == topic.policy);
        current.map_or(Offset::ZERO, |(_, start)| start).max(self.log.start_offset(partition))
    }

    /// Returns whether retention can make room in a partition that has reached the size at which
    /// its topic rejects records. If so, the partition is not full.
    pub fn can_make_room(&self, catalog: &Catalog, partition: PartitionId) -> bool {
        waiting_topic(catalog, partition.topic).is_some_and(|topic| {
            topic.policy.removed_beyond_bytes().is_some()
                && self
                    .readers
                    .first_unprocessed(catalog, partition)
                    .is_none_or(|needed| needed > self.limit_start(topic, partition))
        })
    }

    /// Lists the deployments that keep records beyond the limits of a topic, or keep it full. Reads
    /// only memory.
    pub fn holds(&self, catalog: &Catalog) -> Vec<RetentionHold> {
        let mut holds = Vec::new();
        for (topic_name, topic) in catalog.topics() {
            if !Self::includes(catalog, topic.id) {
                continue;
            }
            for partition in topic.local_partitions() {
                let start = self.log.start_offset(partition);
                let limit_start = self.limit_start(topic, partition);
                let max = topic.policy.removed_beyond_bytes();
                let is_at_limit = max.is_some_and(|max| self.log.partition_bytes(partition) >= max);
                for (name, position) in self.readers.of(catalog, partition) {
                    let records = limit_start.0.saturating_sub(position.max(start).0);
                    let is_full = is_at_limit && position <= limit_start;
                    if records > 0 || is_full {
                        holds.push(RetentionHold {
                            name: name.clone(),
                            topic: topic_name.clone(),
                            records,
                            full_partitions: is_full.into(),
                        });
                    }
                }
            }
        }
        RetentionHold::merge(&mut holds);
        holds
    }
}
