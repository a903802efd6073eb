//! Determines from the catalog which partitions exist, so that losses are also reported for
//! partitions that have no remaining batch.
//!
//! The ID of a topic or deployment derives from the offset of the catalog record that created it.

use std::collections::HashMap;
use std::hash::Hash;

use logmill_model::internal::CatalogRecord;
use logmill_model::{DeploymentName, Offset, PartitionId, RecordBatch, TopicId, TopicName};

use crate::{Error, JournalLog, Log as _};

/// The size of one read of the catalog, in bytes.
const READ_BYTES: usize = 1024 * 1024;

/// Declares all existing partitions to a log, as a starting broker does: the internal ones, and
/// those of the topics and deployments in the catalog. `known` has catalog records from a snapshot,
/// the engine's saved copy of its views, which make up for lost parts of the catalog.
pub(super) fn expect_all(log: &JournalLog, known: &[CatalogRecord]) -> Result<(), Error> {
    PartitionId::INTERNAL.iter().for_each(|partition| log.ensure_partition(*partition));
    let mut existing = Existing::default();
    known.iter().for_each(|record| existing.take(Offset::ZERO, record.clone()));
    existing.read(log)?;
    existing.partitions().for_each(|partition| log.ensure_partition(partition));
    Ok(())
}

/// The ID of a topic or deployment, and its partitions.
type Item = (u64, Vec<PartitionId>);

/// The topics and deployments that exist according to the catalog records read so far.
#[derive(Default)]
struct Existing {
    topics: HashMap<TopicName, Item>,
    deployments: HashMap<DeploymentName, Item>,
}

impl Existing {
    /// Applies all readable records of the log's catalog, and skips the lost ranges.
    fn read(&mut self, log: &JournalLog) -> Result<(), Error> {
        let mut next = log.start_offset(PartitionId::CATALOG);
        loop {
            match log.read(PartitionId::CATALOG, next, READ_BYTES) {
                Ok(batches) => {
                    for stored in &batches {
                        for record in stored.batch.plain().iter().flatten() {
                            let base = stored.envelope.base_offset;
                            let at = RecordBatch::offset_at(base, record.offset_delta);
                            if let Ok(record) = CatalogRecord::decode(record.key, record.value) {
                                self.take(at, record);
                            }
                        }
                    }
                    let end = batches.last().map(|last| last.envelope.end_offset());
                    match end.unwrap_or_else(|| log.after_accepted(PartitionId::CATALOG, next)) {
                        after if after > next => next = after,
                        _ => return Ok(()),
                    }
                }
                Err(Error::CorruptRange { to, .. }) => next = to,
                Err(error) => return Err(error),
            }
        }
    }

    /// Applies a record that is at the offset `at` of the catalog.
    fn take(&mut self, at: Offset, record: CatalogRecord) {
        match record {
            CatalogRecord::Topic(name, topic) => {
                let item = topic.map(|topic| (topic.id.0, topic.partition_ids().collect()));
                update(&mut self.topics, name, TopicId::FIRST_USER + at.0, item);
            }
            CatalogRecord::Deployment(name, deployment) => {
                let item = deployment
                    .map(|deployment| (deployment.id.0, deployment.partition_ids().collect()));
                update(&mut self.deployments, name, at.0, item);
            }
            CatalogRecord::Version(..) => {}
        }
    }

    fn partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        let items = self.topics.values().chain(self.deployments.values());
        items.flat_map(|(_, partitions)| partitions.iter().copied())
    }
}

/// Sets the `item` with this name, or deletes it if that is `None`, unless a newer one is known.
/// `at` is the ID that an item created by this record would have, so a deletion applies only to
/// lower IDs.
fn update<K: Eq + Hash>(items: &mut HashMap<K, Item>, name: K, at: u64, item: Option<Item>) {
    let known = items.get(&name).map(|(id, _)| *id);
    match item {
        Some(item) if known.is_none_or(|id| id <= item.0) => _ = items.insert(name, item),
        None if known.is_some_and(|id| id < at) => _ = items.remove(&name),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::Timestamp;
    use logmill_model::internal::TopicRecord;

    use super::*;

    fn topic(offset: u64) -> CatalogRecord {
        let id = TopicId(TopicId::FIRST_USER + offset);
        let topic = TopicRecord::new(id, 1, Timestamp(0));
        CatalogRecord::Topic("t".parse().unwrap(), Some(topic))
    }

    #[test]
    fn the_newest_topic_of_a_name_exists_until_a_later_deletion() {
        let deleted = CatalogRecord::Topic("t".parse().unwrap(), None);
        for (known, records, expected) in [
            (None, vec![(0, topic(0))], Some(0)),
            (None, vec![(0, topic(0)), (1, deleted.clone())], None),
            // The catalog in the log is older than the snapshot.
            (Some(topic(7)), vec![(0, topic(0)), (1, deleted.clone())], Some(7)),
            (Some(topic(7)), vec![(8, deleted.clone())], None),
            (Some(topic(7)), vec![(8, deleted), (9, topic(9))], Some(9)),
        ] {
            let mut existing = Existing::default();
            known.into_iter().for_each(|record| existing.take(Offset::ZERO, record));
            records.into_iter().for_each(|(at, record)| existing.take(Offset(at), record));
            let partitions: Vec<u64> =
                existing.partitions().map(|partition| partition.topic.0).collect();
            let expected: Vec<u64> =
                expected.into_iter().map(|offset| TopicId::FIRST_USER + offset).collect();
            assert_eq!(partitions, expected);
        }
    }
}
