//! A shard's part in a transaction: it accepts the producer's batches from when it joins until it has the result.

use std::collections::BTreeSet;

use logmill_model::{CommitClass, PartitionId};
use logmill_state::database::peers::{TransactionRef, TransactionRequest};
use logmill_state::internal::{ParticipantRecord, TransactionResult, TransactionsRecord};
use logmill_state::{Commit, Precondition};
use logmill_wire::TopicPartition;

use super::{Transactions, replace, transitions};
use crate::Error;

impl Transactions {
    /// Runs the request of another shard.
    pub(crate) async fn serve(self, request: TransactionRequest) -> Result<(), Error> {
        self.db.quarantine.require_transactions()?;
        // A backup must not have a step that the coordinator's copy lacks.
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

    /// Whether the coordinator has yet to send the result of a transaction to all shards.
    pub(crate) fn is_pending(&self, transaction: &TransactionRef) -> bool {
        self.get(&transaction.id).is_some_and(|record| {
            (record.producer.id, record.number) == (transaction.producer.id, transaction.number)
                && !record.is_idle()
        })
    }

    /// Adds to a commit that local partitions join a transaction.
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

    /// Adds the end of a transaction to a commit. The sequencer adds the markers.
    pub(super) fn leave(
        &self,
        transaction: &TransactionRef,
        result: TransactionResult,
        commit: &mut Commit,
    ) -> Result<(), Error> {
        // An open transaction blocks the readers whose progress may free space.
        commit.class = CommitClass::Housekeeping;
        let before = self.participant(transaction);
        match transitions::leave(before.as_ref(), transaction, result, self.db.clock.now()) {
            Some(record) => store(transaction, before.as_ref(), record, commit),
            None => Ok(()),
        }
    }

    fn participant(&self, transaction: &TransactionRef) -> Option<ParticipantRecord> {
        self.db.views.transactions().participants.by_producer.get(&transaction.producer.id).cloned()
    }
}

fn store(
    transaction: &TransactionRef,
    before: Option<&ParticipantRecord>,
    record: ParticipantRecord,
    commit: &mut Commit,
) -> Result<(), Error> {
    let revision = before.map_or(0, |before| before.revision);
    let record = ParticipantRecord { revision: revision + 1, ..record };
    Ok(replace(
        commit,
        &[(revision, TransactionsRecord::Participant(transaction.producer.id, Some(record)))],
    )?)
}
