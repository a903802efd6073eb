//! The background work for Kafka transactions: sends results to other shards, aborts expired
//! transactions, and deletes obsolete records.
//!
//! The *coordinator* shard decides transactions; a *participant* is a shard with partitions in one.
//! An *aborted range* is a range of a partition's offsets in which readers skip the records of an
//! aborted transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use logmill_model::limits::{PRODUCER_IDLE_MS, TRANSACTION_TIMEOUT_MS_MAX};
use logmill_model::{
    AbortedRange, CommitClass, Offset, PartitionId, ProducerIdentity, ShardId, TransactionalId,
};
use logmill_state::Commit;
use logmill_state::database::peers::{PeerRequest, TransactionRef, TransactionRequest};
use logmill_state::internal::TransactionState::{Complete, Ongoing, Prepare};
use logmill_state::internal::{
    ParticipantRecord, TransactionRecord, TransactionResult, TransactionsRecord,
};
use logmill_state::maintenance::aborted::RangeSweep;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::{Transactions, replace, transitions};
use crate::Error;
use crate::limits::IDLE_PARTICIPANTS_MAX;

/// How often transactions are checked for timeouts, and how long a failed step waits before it is
/// retried.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often obsolete records are deleted.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of obsolete records that one commit deletes.
const CLEANUP_RECORDS_MAX: usize = 10_000;
/// The maximum number of transactions that are being aborted or completed concurrently.
const STEPS_MAX: usize = 1024;

impl Transactions {
    /// Runs the background work for transactions until `stop` is canceled. Does nothing if
    /// corruption may have lost some of their stored records.
    pub(crate) async fn maintain(self, stop: CancellationToken) {
        if self.db.quarantine.require_transactions().is_err() {
            return stop.cancelled().await;
        }
        let clean = async {
            let mut sweep = RangeSweep::default();
            loop {
                sleep(CLEANUP_INTERVAL).await;
                if let Err(error) = self.clean().await {
                    tracing::warn!(%error, "failed to clean up transactions; will retry");
                }
                if let Err(error) = Box::pin(self.delete_compacted_ranges(&mut sweep)).await {
                    tracing::warn!(%error, "failed to delete aborted ranges; will retry");
                }
            }
        };
        stop.run_until_cancelled(async { tokio::join!(self.coordinate(), clean) }).await;
    }

    /// Aborts the transactions that are open in a restored backup. It lacks their later records, so a
    /// producer that is still running could commit a part of one.
    pub(crate) async fn abort_restored(&self) -> Result<(), Error> {
        // While the records are quarantined, no transaction can be committed either.
        if self.db.quarantine.require_transactions().is_err() {
            return Ok(());
        }

        let mut open = Vec::new();
        for (id, record) in self.db.views.transactions().active() {
            if record.state == Ongoing {
                open.push((id.clone(), record.clone()));
            }
        }
        for (id, record) in open {
            match self.abort(&id, &record, None, "expired").await {
                // It has timed out in the meantime.
                Err(error) if error.is_conflict() => {}
                aborted => aborted?,
            }
        }
        Ok(())
    }

    /// Completes decided transactions and aborts expired ones, forever. These steps run
    /// concurrently, so a shard that does not respond delays only its own transactions.
    async fn coordinate(&self) {
        let mut changes = self.db.views.watch(PartitionId::TRANSACTIONS);
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut running = BTreeSet::new();
        let mut steps = FuturesUnordered::new();
        loop {
            tokio::select! {
                Ok(()) = changes.changed() => {}
                _ = checks.tick() => {}
                Some(id) = steps.next() => {
                    running.remove(&id);
                }
            }

            let now = self.db.clock.now();
            for (id, record) in self.db.views.transactions().active() {
                let is_due =
                    record.state != Ongoing || transitions::is_expired(record, self.cluster, now);
                if is_due && running.len() < STEPS_MAX && running.insert(id.clone()) {
                    steps.push(self.step(id.clone(), record.clone()));
                }
            }
        }
    }

    /// Completes a decided transaction, or aborts an expired one, and returns its ID. After a
    /// failure, waits before it returns, since the caller then retries.
    async fn step(&self, id: TransactionalId, record: TransactionRecord) -> TransactionalId {
        let stepped = match record.state {
            Prepare(result) => self.complete(&id, &record, result).await,
            _ => self.abort(&id, &record, None, "expired").await,
        };
        if let Err(error) = stepped
            && !error.is_conflict()
        {
            tracing::warn!(transactional_id = %id, %error, "failed to complete a transaction; will retry");
            sleep(CHECK_INTERVAL).await;
        }
        id
    }

    /// Sends the result of a decided transaction to its participants, and then stores the
    /// transaction as complete.
    async fn complete(
        &self,
        id: &TransactionalId,
        before: &TransactionRecord,
        result: TransactionResult,
    ) -> Result<(), Error> {
        let request = TransactionRequest::End(transitions::reference(id, before), result);
        let ends: Vec<_> =
            before.shards.iter().map(|shard| self.call(*shard, request.clone())).collect();
        // A failure must not cancel the other requests, whose shards have readers that wait.
        join_all(ends).await.into_iter().collect::<Result<(), Error>>()?;

        let record = TransactionRecord {
            state: Complete(result),
            shards: BTreeSet::new(),
            ..before.clone()
        };
        let commit =
            Commit { class: CommitClass::Housekeeping, ..self.change(id, Some(before), record)? };
        self.db.committer.commit(commit).await?;
        Ok(())
    }

    /// Deletes obsolete records, and aborts the overdue transactions in this shard that the
    /// coordinator no longer knows.
    pub(super) async fn clean(&self) -> Result<(), Error> {
        let plan = || {
            let obsolete = self.obsolete();
            let mut commit = Commit { class: CommitClass::Housekeeping, ..Commit::default() };
            replace(&mut commit, &obsolete)?;
            Ok((commit, obsolete.len()))
        };
        // A full commit may have left more obsolete records.
        while self.commit(plan).await? == CLEANUP_RECORDS_MAX {}

        for transaction in self.overdue() {
            let is_pending = if self.db.directory.is_controller() {
                self.is_pending(&transaction)
            } else {
                let request = PeerRequest::is_pending(transaction.clone());
                self.db.peers.call(ShardId::CONTROLLER, request).await?
            };
            if !is_pending {
                tracing::warn!(transactional_id = %transaction.id, "aborting a transaction that its coordinator has lost");
                let abort = TransactionRequest::End(transaction, TransactionResult::Abort);
                self.clone().serve(abort).await?;
            }
        }
        Ok(())
    }

    /// Deletes aborted ranges whose records compaction has removed.
    async fn delete_compacted_ranges(&self, sweep: &mut RangeSweep) -> Result<(), Error> {
        let ranges = sweep.next_pass(&self.db).await;
        if ranges.is_empty() {
            return Ok(());
        }
        let tombstones: Vec<_> =
            ranges.into_iter().map(|range| (0, TransactionsRecord::Aborted(range, None))).collect();
        let mut commit = Commit { class: CommitClass::Housekeeping, ..Commit::default() };
        replace(&mut commit, &tombstones)?;
        self.db.committer.commit(commit).await?;
        Ok(())
    }

    /// Returns the transactions that have been open in this shard for longer than the highest
    /// allowed timeout.
    fn overdue(&self) -> Vec<TransactionRef> {
        let now = self.db.clock.now();
        let transactions = self.db.views.transactions();
        let mut overdue = Vec::new();
        for (producer, record) in &transactions.participants.by_producer {
            let ParticipantRecord { id, epoch, number, result, started_ts, .. } = record;
            if result.is_none() && started_ts.ms_until(now) > TRANSACTION_TIMEOUT_MS_MAX {
                let producer = ProducerIdentity { id: *producer, epoch: *epoch };
                overdue.push(TransactionRef { id: id.clone(), producer, number: *number });
            }
        }
        overdue
    }

    /// Returns up to [`CLEANUP_RECORDS_MAX`] tombstones: for idle transactional IDs and participant
    /// records, and for aborted ranges that retention has removed. Each comes with the current
    /// revision of the record that it deletes.
    fn obsolete(&self) -> Vec<(u64, TransactionsRecord)> {
        let idle_since = self.db.clock.confirmed_now().minus_ms(PRODUCER_IDLE_MS);
        let mut obsolete = Vec::new();
        let index = {
            let transactions = self.db.views.transactions();
            for (id, record) in &transactions.by_id {
                if record.is_idle() && record.started_ts < idle_since {
                    obsolete
                        .push((record.revision, TransactionsRecord::Transaction(id.clone(), None)));
                }
            }

            // A participant does not learn that an ID was evicted, so it has a limit of its own.
            let participants = transactions.participants.by_producer.iter();
            let mut idle: Vec<_> =
                participants.filter(|(_, record)| record.result.is_some()).collect();
            idle.sort_by_key(|(_, record)| record.started_ts);
            for (newer, (producer, record)) in idle.into_iter().rev().enumerate() {
                if newer >= IDLE_PARTICIPANTS_MAX || record.started_ts < idle_since {
                    obsolete
                        .push((record.revision, TransactionsRecord::Participant(*producer, None)));
                }
            }
            transactions.index.clone()
        };

        // A deleted partition reads as empty.
        let is_removed = |(range, marker): &(AbortedRange, Offset)| {
            let offsets = self.db.log.ends(range.partition);
            offsets.is_empty() || *marker <= offsets.start
        };
        let removed = index.aborted().filter(is_removed).take(CLEANUP_RECORDS_MAX);
        obsolete.extend(removed.map(|(range, _)| (0, TransactionsRecord::Aborted(range, None))));
        obsolete.truncate(CLEANUP_RECORDS_MAX);
        obsolete
    }
}
