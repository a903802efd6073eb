//! Checks transactional appends, and adds what follows from a commit's part in transactions: the ranges
//! that it opens, and the markers of the transactions that it ends.
//!
//! The check and the markers are in one order, so no batch can follow the marker of its transaction (KIP-890).

use std::collections::BTreeSet;

use logmill_model::{AbortedRange, PartitionId, ProducerIdentity, RecordBatch, TransactionRole};

use super::validator::CommitValidator;
use crate::internal::{TransactionResult, TransactionsRecord};
use crate::limits::TRANSACTION_PARTITIONS_MAX;
use crate::views::table::InternalRecords;
use crate::{Append, Commit, Rejection, TransactionError};

impl CommitValidator {
    /// Completes a commit and its decoded `internal` records. Changes nothing else.
    pub(super) fn add_transactions(
        &self,
        commit: &mut Commit,
        internal: &mut Vec<(usize, InternalRecords)>,
    ) -> Result<(), Rejection> {
        let mut records = self.open_ranges(commit)?;
        for (_, decoded) in &*internal {
            let InternalRecords::Transactions(decoded) = decoded else { continue };
            for (_, record) in decoded {
                if let TransactionsRecord::Participant(id, Some(participant)) = record
                    && let Some(result) = participant.result
                {
                    let producer = ProducerIdentity { id: *id, epoch: participant.epoch };
                    self.close_ranges(producer, result, commit, &mut records);
                }
            }
        }
        if records.is_empty() {
            return Ok(());
        }
        let encoded: Vec<_> = records.iter().map(TransactionsRecord::encode).collect();
        let partition = PartitionId::TRANSACTIONS;
        let batch = RecordBatch::from_records(&encoded)
            .map_err(|error| Rejection::Invalid { partition, what: error.to_string() })?;
        internal.push((
            commit.appends.len(),
            InternalRecords::Transactions((0..).zip(records).collect()),
        ));
        commit.appends.push(Append::new(partition, batch));
        Ok(())
    }

    /// Checks the transactional appends, which have one producer. Returns the records for the partitions in
    /// which they are the first of their transaction.
    fn open_ranges(&self, commit: &Commit) -> Result<Vec<TransactionsRecord>, Rejection> {
        let mut records = Vec::new();
        let mut opened = BTreeSet::new();
        let mut count = None;
        for append in commit.appends.iter().filter(|append| !self.omits(append)) {
            let Some((producer, role)) = append.transaction else { continue };
            let partition = append.partition;
            self.check_transactional(producer, role, partition)?;
            if !self.participants.open.contains_key(&(producer.id, partition))
                && opened.insert(partition)
            {
                let count =
                    count.get_or_insert_with(|| self.participants.ranges(producer.id).count());
                if *count + opened.len() > TRANSACTION_PARTITIONS_MAX {
                    return Err(Rejection::Transaction(TransactionError::TooLarge));
                }
                records.push(TransactionsRecord::Open(
                    producer.id,
                    partition,
                    Some(*self.end(partition)?),
                ));
            }
        }
        Ok(records)
    }

    fn check_transactional(
        &self,
        producer: ProducerIdentity,
        role: TransactionRole,
        partition: PartitionId,
    ) -> Result<(), Rejection> {
        let catalog = self.catalog();
        let participant = self.participants.by_producer.get(&producer.id);
        let is_registered = participant.is_some_and(|participant| {
            participant.result.is_none()
                && participant.epoch == producer.epoch
                && (role == TransactionRole::Copies || participant.partitions.contains(&partition))
        });
        let error = if participant.is_some_and(|participant| participant.epoch > producer.epoch) {
            TransactionError::Fenced
        } else if !is_registered {
            TransactionError::NotRegistered
        } else if partition.topic.is_internal() {
            TransactionError::Unsupported("be delayed")
        } else if catalog.forwarded_to(partition).is_some() {
            TransactionError::Unsupported(
                "be copied to another shard (between co-located topics, that happens only if the producer does not partition keys with murmur2)",
            )
        } else if catalog.dedupe_window_ms(partition).is_some() {
            TransactionError::Unsupported("reach a topic with a dedupe window")
        } else if catalog.is_dead_letter_topic(partition.topic) {
            TransactionError::Unsupported("reach a dead-letter topic")
        } else {
            return Ok(());
        };
        Err(Rejection::Transaction(error))
    }

    /// Adds a marker to each partition in which the producer's transaction has records.
    fn close_ranges(
        &self,
        producer: ProducerIdentity,
        result: TransactionResult,
        commit: &mut Commit,
        records: &mut Vec<TransactionsRecord>,
    ) {
        for (partition, first) in self.participants.ranges(producer.id) {
            records.push(TransactionsRecord::Open(producer.id, partition, None));
            // Its topic may have been deleted.
            let Ok(marker) = self.end(partition) else { continue };
            let role = match result {
                TransactionResult::Commit => TransactionRole::Commit,
                TransactionResult::Abort => {
                    let range = AbortedRange { partition, producer: producer.id, first };
                    records.push(TransactionsRecord::Aborted(range, Some(*marker)));
                    TransactionRole::Abort
                }
            };
            let transaction = Some((producer, role));
            commit
                .appends
                .push(Append { transaction, ..Append::new(partition, RecordBatch::empty(0)) });
        }
    }
}

#[cfg(test)]
mod tests;
