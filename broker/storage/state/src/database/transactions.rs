//! Changes the records of transactions, and resolves their pending offsets.

use std::collections::BTreeSet;

use logmill_catalog::Catalog;
use logmill_model::{GroupName, PartitionId, RecordBatch};
use logmill_wire::TopicPartition;

use super::Reader;
use crate::internal::{PendingOffset, TransactionsRecord};
use crate::views::Views;
use crate::{Append, Commit, Error, Precondition};

/// The partitions for which an open transaction has an offset of this group.
pub fn pending_partitions(views: &Views, group: &GroupName) -> BTreeSet<TopicPartition> {
    let catalog = views.catalog();
    let transactions = views.transactions();
    let pending = transactions.active().filter_map(|(_, record)| record.groups.get(group));
    let partition = |offset: &PendingOffset| TopicPartition {
        topic: offset.topic.clone(),
        partition: offset.partition,
    };
    let exists = |offset: &&PendingOffset| pending_partition(&catalog, offset).is_some();
    pending.flatten().filter(exists).map(partition).collect()
}

/// Adds to a commit the removal of a group's pending offsets in these partitions, so that their
/// transactions cannot undo its changes. The commit then conflicts with other changes of those transactions.
pub fn supersede_pending(
    reader: &Reader,
    group: &GroupName,
    partitions: &BTreeSet<PartitionId>,
    commit: &mut Commit,
) -> Result<(), Error> {
    // No transaction can commit.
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

/// The partition of a pending offset; None if its topic was deleted.
pub fn pending_partition(catalog: &Catalog, offset: &PendingOffset) -> Option<PartitionId> {
    let topic = catalog.topic(&offset.topic)?;
    let is_same = offset.topic_id.is_none_or(|id| id == topic.id);
    (is_same && offset.partition < topic.partitions)
        .then(|| PartitionId::new(topic.id, offset.partition))
}

/// Adds records to a commit, each on the condition that it replaces this revision.
pub fn replace(commit: &mut Commit, records: &[(u64, TransactionsRecord)]) -> Result<(), Error> {
    for (revision, record) in records {
        let condition = |(key, _)| Precondition::Revision { key, revision: (0, *revision) };
        commit.preconditions.extend(record.revision().map(condition));
    }
    let batches = RecordBatch::pack(records.iter().map(|(_, record)| record.encode()))?;
    commit
        .appends
        .extend(batches.into_iter().map(|batch| Append::new(PartitionId::TRANSACTIONS, batch)));
    Ok(())
}
