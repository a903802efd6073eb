//! Checks the appends of Kafka transactions, and adds the records that follow from them to their
//! commit.
//!
//! A transaction has a *range* in each partition that it writes to. The range is opened by its
//! first batch there, and closed by a transaction marker, which commits or aborts it. Open and
//! aborted ranges are recorded in `__transaction_state`.
//!
//! The sequencer orders both the checks and the markers, so no batch can follow the marker of its
//! transaction (KIP-890).

use std::collections::BTreeSet;

use logmill_model::{AbortedRange, PartitionId, ProducerIdentity, RecordBatch, TransactionRole};

use super::validator::CommitValidator;
use crate::internal::{TransactionResult, TransactionsRecord};
use crate::limits::TRANSACTION_PARTITIONS_MAX;
use crate::views::table::InternalRecords;
use crate::{Append, Commit, Rejection, TransactionError};

impl CommitValidator {
    /// Checks the transactional appends of a commit, and extends the commit with the markers of the
    /// transactions that it ends, and with the records of the ranges that it opens or closes.
    ///
    /// `internal` has the commit's decoded internal records, and gets the new ones too. The
    /// validator's state does not change.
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

    /// Checks the transactional appends of a commit, which must all have the same producer. Returns
    /// a record that opens a range for each partition in which the transaction has no records yet.
    fn open_ranges(&self, commit: &Commit) -> Result<Vec<TransactionsRecord>, Rejection> {
        let mut records = Vec::new();
        let mut opened = BTreeSet::new();
        // The ranges that earlier commits have opened. They are counted only when needed.
        let mut already_open = None;
        for append in commit.appends.iter().filter(|append| !self.omits(append)) {
            let Some((producer, role)) = append.transaction else { continue };
            let partition = append.partition;
            self.check_transactional(producer, role, partition)?;
            if !self.participants.open.contains_key(&(producer.id, partition))
                && opened.insert(partition)
            {
                let already_open = already_open
                    .get_or_insert_with(|| self.participants.ranges(producer.id).count());
                if *already_open + opened.len() > TRANSACTION_PARTITIONS_MAX {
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

    /// Checks that a producer may append to a partition in its transaction: the producer has the
    /// current epoch, the transaction is open and includes the partition, and the partition
    /// supports transactions. The copies that bindings make may go to partitions that the producer
    /// has not added.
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

    /// Ends a producer's transaction: appends a transaction marker to `commit` for each partition
    /// in which the transaction has records, and adds the records that close those ranges to
    /// `records`.
    fn close_ranges(
        &self,
        producer: ProducerIdentity,
        result: TransactionResult,
        commit: &mut Commit,
        records: &mut Vec<TransactionsRecord>,
    ) {
        for (partition, first) in self.participants.ranges(producer.id) {
            records.push(TransactionsRecord::Open(producer.id, partition, None));
            // The partition's topic may have been deleted.
            let Ok(&marker_offset) = self.end(partition) else { continue };
            let role = match result {
                TransactionResult::Commit => TransactionRole::Commit,
                TransactionResult::Abort => {
                    let range = AbortedRange { partition, producer: producer.id, first };
                    records.push(TransactionsRecord::Aborted(range, Some(marker_offset)));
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
