//! A shard's part in a Kafka transaction, as a *participant*: it accepts the producer's batches
//! from when its partitions join the transaction until it has the result.
//!
//! The *coordinator*, the controller shard, decides transactions and sends both steps. A
//! participant stores one record per producer, for that producer's latest transaction.

use std::collections::BTreeSet;

use logmill_model::{CommitClass, PartitionId};
use logmill_state::database::peers::{TransactionRef, TransactionRequest};
use logmill_state::internal::{ParticipantRecord, TransactionResult, TransactionsRecord};
use logmill_state::{Commit, Precondition};
use logmill_wire::TopicPartition;

use super::{Transactions, replace, transitions};
use crate::Error;

impl Transactions {
    /// Durably applies a step of a transaction that another shard has sent: a join of partitions,
    /// or the result.
    pub(crate) async fn serve(self, request: TransactionRequest) -> Result<(), Error> {
        self.db.quarantine.require_transactions()?;
        // Hold the backup gate, so that a backup has no step that its copy of the coordinator
        // lacks.
        let _gate = self.db.peers.gate.read().await;
        self.commit(|| {
            let mut commit = Commit::default();
            match &request {
                TransactionRequest::Join(transaction, partitions) => {
                    self.join(transaction, partitions, &mut commit)?
                }
                TransactionRequest::End(transaction, result) => {
                    self.leave(transaction, *result, &mut commit)?
                }
            }
            Ok((commit, ()))
        })
        .await
    }

    /// Returns whether a transaction is still open, or its result has yet to reach all
    /// participants. Meaningful only in the coordinator.
    pub(crate) fn is_pending(&self, transaction: &TransactionRef) -> bool {
        self.get(&transaction.id).is_some_and(|record| {
            (record.producer.id, record.number) == (transaction.producer.id, transaction.number)
                && !record.is_idle()
        })
    }

    /// Adds to `commit` the record that lets a transaction append to these local `partitions`. The
    /// commit is rejected if the catalog changes first.
    pub(super) fn join(
        &self,
        transaction: &TransactionRef,
        partitions: &[TopicPartition],
        commit: &mut Commit,
    ) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        let before = self.participant(transaction);
        let mut ids = BTreeSet::new();
        for TopicPartition { topic, partition } in partitions {
            ids.insert(self.db.topics.partition(topic, *partition)?);
        }
        let record = transitions::join(before.as_ref(), transaction, ids, self.db.clock.now())?;
        let unchanged =
            Precondition::EndOffset { partition: PartitionId::CATALOG, end: catalog.end() };
        commit.preconditions.push(unchanged);
        store(transaction, before.as_ref(), record, commit)
    }

    /// Adds to `commit` the record that ends a transaction in this shard, unless it has already
    /// ended here. The sequencer then adds the transaction markers.
    pub(super) fn leave(
        &self,
        transaction: &TransactionRef,
        result: TransactionResult,
        commit: &mut Commit,
    ) -> Result<(), Error> {
        // Allow this on a full disk: an open transaction blocks readers whose progress may free
        // space.
        commit.class = CommitClass::Housekeeping;
        let before = self.participant(transaction);
        match transitions::leave(before.as_ref(), transaction, result, self.db.clock.now()) {
            Some(record) => store(transaction, before.as_ref(), record, commit),
            None => Ok(()),
        }
    }

    /// Returns this shard's record for the producer of `transaction`, which may be about an earlier
    /// or later transaction.
    fn participant(&self, transaction: &TransactionRef) -> Option<ParticipantRecord> {
        self.db.views.transactions().participants.by_producer.get(&transaction.producer.id).cloned()
    }
}

/// Adds to `commit` the replacement of a producer's participant record `before` with `record`, on
/// the condition that it has not changed meanwhile.
fn store(
    transaction: &TransactionRef,
    before: Option<&ParticipantRecord>,
    record: ParticipantRecord,
    commit: &mut Commit,
) -> Result<(), Error> {
    let revision = before.map_or(0, |before| before.revision);
    let record = ParticipantRecord { revision: revision + 1, ..record };
    let record = TransactionsRecord::Participant(transaction.producer.id, Some(record));
    Ok(replace(commit, &[(revision, record)])?)
}
