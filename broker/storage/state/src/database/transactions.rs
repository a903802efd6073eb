//! Builds the changes of Kafka transactions for commits, and looks up their *pending offsets*: the
//! offsets of consumer groups that a transaction will commit when it ends.

use std::collections::BTreeSet;

use logmill_catalog::Catalog;
use logmill_model::{GroupName, PartitionId, RecordBatch};
use logmill_wire::TopicPartition;

use super::Reader;
use crate::internal::{PendingOffset, TransactionsRecord};
use crate::views::Views;
use crate::{Append, Commit, Error, Precondition};

/// Returns the existing partitions for which an unfinished transaction has a pending offset of this
/// consumer group.
pub fn pending_partitions(views: &Views, group: &GroupName) -> BTreeSet<TopicPartition> {
    let catalog = views.catalog();
    let transactions = views.transactions();
    let mut partitions = BTreeSet::new();
    for (_, transaction) in transactions.active() {
        let Some(offsets) = transaction.groups.get(group) else { continue };
        for offset in offsets {
            if pending_partition(&catalog, offset).is_some() {
                let topic = offset.topic.clone();
                partitions.insert(TopicPartition { topic, partition: offset.partition });
            }
        }
    }
    partitions
}

/// Extends a commit that sets a group's offsets in `partitions`, so that it also removes the
/// group's pending offsets there. Their transactions then cannot overwrite the new offsets when
/// they end. The commit conflicts with any concurrent change of those transactions.
///
/// # Errors
/// [`Error::Invalid`] if a changed transaction does not fit a batch.
pub fn supersede_pending(
    reader: &Reader,
    group: &GroupName,
    partitions: &BTreeSet<PartitionId>,
    commit: &mut Commit,
) -> Result<(), Error> {
    // While transactions are quarantined, none can commit its offsets.
    if reader.quarantine.require_transactions().is_err() {
        return Ok(());
    }

    let catalog = reader.views.catalog();
    let is_superseded = |offset: &PendingOffset| {
        pending_partition(&catalog, offset).is_some_and(|id| partitions.contains(&id))
    };
    let mut changed = Vec::new();
    for (id, before) in reader.views.transactions().active() {
        let Some(offsets) = before.groups.get(group) else { continue };
        if offsets.iter().any(is_superseded) {
            let kept = offsets.iter().filter(|offset| !is_superseded(offset));
            let mut record = before.clone();
            record.revision += 1;
            record.groups.insert(group.clone(), kept.cloned().collect());
            let record = TransactionsRecord::Transaction(id.clone(), Some(Box::new(record)));
            changed.push((before.revision, record));
        }
    }
    if changed.is_empty() { Ok(()) } else { replace(commit, &changed) }
}

/// Returns the partition that a pending offset refers to; `None` if its topic was deleted, even if
/// the name was used again.
pub fn pending_partition(catalog: &Catalog, offset: &PendingOffset) -> Option<PartitionId> {
    let topic = catalog.topic(&offset.topic)?;
    let is_same = offset.topic_id.is_none_or(|id| id == topic.id);
    (is_same && offset.partition < topic.partitions)
        .then(|| PartitionId::new(topic.id, offset.partition))
}

/// Adds records for `__transaction_state` to a commit. Each comes with the revision of the stored
/// record that it replaces, and the commit is rejected if that revision has changed.
///
/// # Errors
/// [`Error::Invalid`] if a record does not fit a batch.
pub fn replace(commit: &mut Commit, records: &[(u64, TransactionsRecord)]) -> Result<(), Error> {
    for (revision, record) in records {
        if let Some((key, _)) = record.revision() {
            commit.preconditions.push(Precondition::Revision { key, revision: (0, *revision) });
        }
    }
    let batches = RecordBatch::pack(records.iter().map(|(_, record)| record.encode()))?;
    for batch in batches {
        commit.appends.push(Append::new(PartitionId::TRANSACTIONS, batch));
    }
    Ok(())
}
