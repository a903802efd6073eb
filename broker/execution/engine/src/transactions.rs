//! Transactions of Kafka producers.
//!
//! A producer registers under a *transactional ID*, which *fences* any earlier producer of that ID:
//! a higher epoch makes the earlier one's requests fail. The producer adds partitions to its
//! transaction, and appends to them at once. Readers stop at the transaction's first record until a
//! *transaction marker* says that it was committed or aborted
//! (`broker/storage/state/src/database/read.rs`).
//!
//! The controller shard is the *coordinator*, and stores one *record* per transactional ID. **One
//! commit there decides a transaction**, and includes the offsets of its consumer groups and the
//! markers of that shard. Any other shard with partitions in the transaction is a *participant*,
//! and gets the result by a request that is repeated until it succeeds.

mod describe;
mod eviction;
mod maintenance;
mod participant;
mod transitions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use logmill_model::limits::TRANSACTION_TIMEOUT_MS_MAX;
use logmill_model::{
    ClusterId, GroupName, Offset, PartitionId, ProducerIdentity, RecordBatch, Right, ShardId,
    TopicName, TransactionalId,
};
use logmill_state::database::Database;
use logmill_state::database::peers::{PeerRequest, TransactionRequest};
use logmill_state::database::transactions::{pending_partition, pending_partitions, replace};
use logmill_state::internal::{
    CommittedRecord, GroupsRecord, PendingOffset, TransactionRecord, TransactionResult,
    TransactionState, TransactionsRecord,
};
use logmill_state::limits::TRANSACTION_PARTITIONS_MAX;
use logmill_state::{Append, Commit, TransactionError};
use logmill_wire::{ErrorCode, TopicPartition};
use tokio::time::timeout;

#[cfg(doc)]
use crate::CatalogError;
use crate::groups::{CommittedOffset, Groups};
use crate::limits::{TRANSACTION_BYTES_MAX, TRANSACTIONAL_PRODUCER};
use crate::topics::Topics;
use crate::{Committer, Error, Principal, StateError};
use transitions::Registration;

/// How long a request waits until other shards have the transaction markers of a decided
/// transaction.
const COMPLETION_WAIT: Duration = Duration::from_secs(1);
/// The maximum number of tries to commit a change while concurrent changes conflict with it.
const TRIES_MAX: usize = 8;

/// The handle for the transactions of Kafka producers. Clones share their state.
#[derive(Clone)]
pub struct Transactions {
    db: Arc<Database>,
    topics: Topics,
    groups: Arc<Groups>,
    /// The ID of this cluster. A transaction that began under another one was restored from a
    /// backup.
    cluster: ClusterId,
}

impl Transactions {
    pub(crate) fn new(topics: Topics, groups: Arc<Groups>, cluster: ClusterId) -> Self {
        Self { db: Arc::clone(&topics.db), topics, groups, cluster }
    }

    /// Returns the state of a transactional ID, or `None` if it is not registered.
    #[must_use]
    pub fn get(&self, id: &TransactionalId) -> Option<TransactionRecord> {
        self.db.views.transactions().by_id.get(id).cloned()
    }

    /// Returns a right that using the transactional ID requires, but that `allows` denies; `None`
    /// if none is missing. An ID requires `produce` on the topics that its current or last
    /// transaction wrote, and `consume` on the topics of that transaction's offsets.
    #[must_use]
    pub fn missing_right(
        &self,
        id: &TransactionalId,
        allows: impl Fn(Right, &TopicName) -> bool,
    ) -> Option<Right> {
        let transactions = self.db.views.transactions();
        let record = transactions.by_id.get(id)?;
        let mut required = record.required_rights();
        required.find(|(right, topic)| !allows(*right, topic)).map(|(right, _)| right)
    }

    /// Registers the producer of a transactional ID, and returns its producer ID and epoch. This
    /// fences the previous producer, and aborts its open transaction.
    ///
    /// A producer that only needs a new epoch passes its `own` identity. `timeout_ms` is how long
    /// its transactions may stay open. The ID counts toward the memory quota of `principal`, and
    /// may evict idle IDs.
    ///
    /// # Errors
    /// [`TransactionError::Timeout`] if `timeout_ms` is out of range; [`TransactionError::Fenced`];
    /// [`TransactionError::Concurrent`]; [`TransactionError::Full`].
    pub async fn register(
        &self,
        principal: &Principal,
        id: &TransactionalId,
        timeout_ms: i32,
        own: Option<ProducerIdentity>,
    ) -> Result<ProducerIdentity, Error> {
        let timeout_ms = u64::try_from(timeout_ms)
            .ok()
            .filter(|ms| (1..=TRANSACTION_TIMEOUT_MS_MAX).contains(ms))
            .ok_or(TransactionError::Timeout(timeout_ms))?;

        for _ in 0..TRIES_MAX {
            self.wait_for_completion(id).await?;
            let before = self.get(id);
            let step =
                before.as_ref().map(|record| transitions::register(record, own)).transpose()?;
            let mut record = match (before.clone(), step) {
                (Some(record), Some(Registration::Done)) => return Ok(record.producer),
                (Some(record), Some(Registration::Fence)) => {
                    match self.abort(id, &record, own, "fenced").await {
                        Err(error) if !error.is_conflict() => return Err(error),
                        _ => continue,
                    }
                }
                (Some(mut record), Some(Registration::Epoch(epoch))) => {
                    record.producer.epoch = epoch;
                    TransactionRecord {
                        timeout_ms,
                        state: TransactionState::Empty,
                        started_ts: self.db.clock.now(),
                        ..record
                    }
                }
                // The ID is new, or its producer has used up all epochs.
                (exhausted, _) => {
                    let producer =
                        self.topics.register_producer(None).await?.id | TRANSACTIONAL_PRODUCER;
                    let now = self.db.clock.now();
                    let mut record = transitions::new_id(producer, timeout_ms, self.cluster, now);
                    // Keep the topics whose rights are required to use the ID.
                    if let Some(exhausted) = exhausted {
                        record.partitions = exhausted.partitions;
                        record.last_topics = exhausted.last_topics;
                    }
                    record
                }
            };

            record.previous = own;
            record.owner = principal.token_name().cloned();
            record.is_unrestricted = principal.restricted_token(Right::Produce).is_none();
            let producer = record.producer;
            match self.db.committer.commit(self.change(id, before.as_ref(), record)?).await {
                Ok(_) => return Ok(producer),
                Err(error) if error.is_conflict() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(TransactionError::Concurrent.into())
    }

    /// Adds partitions, which may be in any shard, to the producer's transaction. Begins a
    /// transaction if none is open.
    ///
    /// # Errors
    /// [`TransactionError`]; [`CatalogError::UnknownTopic`]; [`StateError::UnknownPartition`];
    /// [`StateError::ShardUnavailable`], after which the request must be repeated;
    /// [`Error::ShardRejected`].
    pub async fn add_partitions(
        &self,
        id: &TransactionalId,
        producer: ProducerIdentity,
        partitions: &[TopicPartition],
    ) -> Result<(), Error> {
        self.wait_for_completion(id).await?;
        let mut by_shard = BTreeMap::<ShardId, Vec<TopicPartition>>::new();
        for partition in partitions {
            by_shard.entry(self.shard_of(partition)?).or_default().push(partition.clone());
        }
        let local = by_shard.remove(&self.db.directory.shard).unwrap_or_default();

        let plan = || {
            let (before, mut record) = self.begin(id, producer)?;
            for TopicPartition { topic, partition } in partitions {
                record.partitions.entry(topic.clone()).or_default().insert(*partition);
            }
            if !record.partitions.is_empty() {
                record.last_topics.clear();
            }
            let partition_count: usize = record.partitions.values().map(BTreeSet::len).sum();
            if partition_count > TRANSACTION_PARTITIONS_MAX {
                return Err(TransactionError::TooLarge.into());
            }
            record.shards.extend(by_shard.keys());
            let transaction = transitions::reference(id, &record);
            let mut commit = self.change(id, Some(&before), record)?;
            if !local.is_empty() {
                self.join(&transaction, &local, &mut commit)?;
            }
            Ok((commit, transaction))
        };

        // Commit here first, so that each shard that joins will also get the result.
        let transaction = self.commit(plan).await?;
        let joins = by_shard.into_iter().map(|(shard, partitions)| {
            self.call(shard, TransactionRequest::Join(transaction.clone(), partitions))
        });
        try_join_all(joins).await?;
        Ok(())
    }

    /// Adds a consumer group to the producer's transaction, so that it can have offsets of that
    /// group. Begins a transaction if none is open.
    ///
    /// # Errors
    /// [`TransactionError`].
    pub async fn add_group(
        &self,
        id: &TransactionalId,
        producer: ProducerIdentity,
        group: &GroupName,
    ) -> Result<(), Error> {
        self.wait_for_completion(id).await?;
        self.commit(|| {
            let (before, mut record) = self.begin(id, producer)?;
            record.groups.entry(group.clone()).or_default();
            Ok((self.change(id, Some(&before), record)?, ()))
        })
        .await
    }

    /// Stores pending offsets, which are committed for `group` if the producer's transaction
    /// commits. The group must have been [added](Self::add_group).
    ///
    /// `member` and `generation` identify the consumer that has read the records. An empty `member`
    /// or a negative `generation` is not checked.
    ///
    /// # Errors
    /// [`TransactionError`]; [`Error::Member`] if the member has lost its partitions; forbidden if a
    /// client that is not a member may not move the group's offsets.
    pub async fn add_offsets(
        &self,
        principal: &Principal,
        id: &TransactionalId,
        producer: ProducerIdentity,
        (group, member, generation): (&GroupName, &str, i32),
        offsets: Vec<CommittedOffset>,
    ) -> Result<(), Error> {
        self.require_coordinator()?;
        let by = Committer::Classic(member, generation);
        let first_committer = self.groups.authorize_commit(principal, group, by, &offsets)?;
        let mut new = Vec::with_capacity(offsets.len());
        for CommittedOffset { partition, offset, metadata, leader_epoch } in offsets {
            new.push(PendingOffset {
                topic_id: self.db.topics.get(&partition.topic).ok().map(|topic| topic.id),
                topic: partition.topic,
                partition: partition.partition,
                offset,
                metadata,
                leader_epoch,
                first_committer: Some(first_committer.clone()),
            });
        }

        let plan = || {
            let before = self.held_by(id, producer)?;
            let mut record = before.clone();
            let pending = record.groups.get_mut(group).ok_or(TransactionError::NotRegistered)?;
            // A new offset replaces an earlier one for its partition.
            let mut all = BTreeMap::new();
            for offset in pending.drain(..).chain(new.iter().cloned()) {
                all.insert((offset.topic.clone(), offset.partition), offset);
            }
            pending.extend(all.into_values());
            Ok((self.change(id, Some(&before), record)?, ()))
        };
        commit_with(plan, |commit| self.groups.commit_for_member(group, member, generation, commit))
            .await
    }

    /// Returns the partitions in which an open transaction has a pending offset for `group`.
    ///
    /// # Errors
    /// [`StateError::Quarantined`].
    pub async fn pending_offsets(&self, group: &GroupName) -> Result<Vec<TopicPartition>, Error> {
        self.require_coordinator()?;
        self.groups.wait_for_commits(group).await?;
        Ok(pending_partitions(&self.db.views, group).into_iter().collect())
    }

    /// Commits or aborts the producer's transaction, and returns once that decision is durable.
    ///
    /// Also waits up to a second for the transaction markers in other shards, so that a module
    /// which handles a later record finds the transaction's rows in its tables. The call succeeds
    /// even if they take longer.
    ///
    /// # Errors
    /// [`TransactionError`].
    pub async fn end(
        &self,
        id: &TransactionalId,
        producer: ProducerIdentity,
        result: TransactionResult,
    ) -> Result<(), Error> {
        self.require_coordinator()?;
        let plan = || {
            let before = self.held_by(id, producer)?;
            let mut record = before.clone();
            transitions::decide(&mut record, result)?;
            let is_new = record != before;
            let commit = if is_new {
                self.decision(id, &before, record, result)?
            } else {
                Commit::default()
            };
            Ok((commit, is_new))
        };
        let is_new = self.commit(plan).await?;
        if is_new {
            count_ended(if result == TransactionResult::Commit { "committed" } else { "aborted" });
        }
        self.wait_for_completion(id).await
    }

    /// Aborts an open transaction and fences its producer. Fails with a conflict if the ID's record
    /// is no longer `before`. Only `successor` may register with its old identity afterward.
    /// `outcome` labels the cause in the log and the metrics.
    async fn abort(
        &self,
        id: &TransactionalId,
        before: &TransactionRecord,
        successor: Option<ProducerIdentity>,
        outcome: &'static str,
    ) -> Result<(), Error> {
        let mut record = before.clone();
        transitions::fence(&mut record, successor)?;
        let commit = self.decision(id, before, record, TransactionResult::Abort)?;
        self.db.committer.commit(commit).await?;
        tracing::info!(transactional_id = %id, cause = outcome, "aborted a transaction");
        count_ended(outcome);
        Ok(())
    }

    /// Builds the commit that decides a transaction. It replaces the ID's record `before` with
    /// `record`, ends the transaction in this shard's partitions and, if `result` is a commit,
    /// stores the offsets of its groups.
    fn decision(
        &self,
        id: &TransactionalId,
        before: &TransactionRecord,
        record: TransactionRecord,
        result: TransactionResult,
    ) -> Result<Commit, Error> {
        let transaction = transitions::reference(id, &record);
        let mut commit = self.change(id, Some(before), record)?;

        if result == TransactionResult::Commit {
            // Append to `_groups` first, so that the views show an offset as committed before it is
            // no longer pending.
            let batches =
                RecordBatch::pack(self.group_records(before).iter().map(GroupsRecord::encode))?;
            let appends = batches.into_iter().map(|batch| Append::new(PartitionId::GROUPS, batch));
            commit.appends.splice(..0, appends);
        }
        self.leave(&transaction, result, &mut commit)?;
        Ok(commit)
    }

    /// Returns the records that commit a transaction's pending offsets, except those in topics that
    /// were deleted.
    fn group_records(&self, record: &TransactionRecord) -> Vec<GroupsRecord> {
        let committed_ts = self.db.clock.now();
        let catalog = self.db.views.catalog();
        let mut records = Vec::new();
        for (group, offsets) in &record.groups {
            for pending in offsets {
                if let Some(partition) = pending_partition(&catalog, pending) {
                    let PendingOffset { offset, metadata, leader_epoch, first_committer, .. } =
                        pending.clone();
                    let committed = offset.map(|offset| CommittedRecord {
                        offset,
                        metadata,
                        committed_ts,
                        leader_epoch,
                        first_committer,
                    });
                    records.push(GroupsRecord::Offset(group.clone(), partition, committed));
                }
            }
        }
        records
    }

    /// Returns the record of a transactional ID. Fails unless `producer` is its current producer,
    /// with the current epoch.
    fn held_by(
        &self,
        id: &TransactionalId,
        producer: ProducerIdentity,
    ) -> Result<TransactionRecord, Error> {
        let record = self.get(id).ok_or(TransactionError::UnknownProducer)?;
        transitions::check_holder(&record, producer)?;
        Ok(record)
    }

    /// Returns the stored record of a transactional ID that `producer` holds, and a copy of it in
    /// which a transaction is open. Commits nothing.
    fn begin(
        &self,
        id: &TransactionalId,
        producer: ProducerIdentity,
    ) -> Result<(TransactionRecord, TransactionRecord), Error> {
        let before = self.held_by(id, producer)?;
        let mut record = before.clone();
        transitions::begin(&mut record, self.cluster, self.db.clock.now())?;
        Ok((before, record))
    }

    /// Builds the commit that replaces the record `before` of a transactional ID with `record`,
    /// provided that it has not changed meanwhile. The commit also evicts idle IDs if their memory
    /// is needed.
    fn change(
        &self,
        id: &TransactionalId,
        before: Option<&TransactionRecord>,
        record: TransactionRecord,
    ) -> Result<Commit, Error> {
        if record.bytes() > TRANSACTION_BYTES_MAX {
            return Err(TransactionError::TooLarge.into());
        }

        let evicted = eviction::make_room(
            &self.db.views.transactions(),
            id,
            &record,
            self.db.budgets.producer_table_bytes(),
        )?;
        if !evicted.is_empty() {
            tracing::info!(count = evicted.len(), needed_by = %id, "evicting idle transactional IDs");
        }

        let mut records: Vec<_> = evicted
            .into_iter()
            .map(|(id, revision)| (revision, TransactionsRecord::Transaction(id, None)))
            .collect();
        let revision = before.map_or(0, |before| before.revision);
        let end = self.db.log.end_offset(PartitionId::TRANSACTIONS);
        let record = TransactionRecord { revision: revision.max(end.0) + 1, ..record };
        records
            .push((revision, TransactionsRecord::Transaction(id.clone(), Some(Box::new(record)))));
        let mut commit = Commit::default();
        replace(&mut commit, &records)?;
        Ok(commit)
    }

    /// Commits the commit that `plan` builds, unless it is empty, and returns the plan's other
    /// result. Calls `plan` again after a conflict with a concurrent change.
    async fn commit<T>(&self, plan: impl Fn() -> Result<(Commit, T), Error>) -> Result<T, Error> {
        commit_with(plan, |commit| self.db.committer.commit(commit)).await
    }

    /// Waits up to [`COMPLETION_WAIT`] until other shards have the transaction markers of the ID's
    /// last decided transaction. A timeout is no error. Fails unless this shard is the coordinator.
    async fn wait_for_completion(&self, id: &TransactionalId) -> Result<(), Error> {
        self.require_coordinator()?;
        let is_complete = |_: &Offset| {
            let transactions = self.db.views.transactions();
            let state = transactions.by_id.get(id).map(|record| record.state);
            !matches!(state, Some(TransactionState::Prepare(_)))
        };
        let mut changes = self.db.views.watch(PartitionId::TRANSACTIONS);
        // A caller that depends on the state checks it again.
        let _ = timeout(COMPLETION_WAIT, changes.wait_for(is_complete)).await;
        Ok(())
    }

    /// Checks that this is the controller shard, and that corruption has lost none of its records
    /// about transactions.
    fn require_coordinator(&self) -> Result<(), Error> {
        self.db.directory.require_controller()?;
        Ok(self.db.quarantine.require_transactions()?)
    }

    /// Returns the shard that stores a partition. Fails if the partition does not exist.
    fn shard_of(&self, partition: &TopicPartition) -> Result<ShardId, Error> {
        self.db.topics.group_partition(partition)?;
        Ok(self.db.topics.get(&partition.topic)?.layout.shard_of(partition.partition))
    }

    /// Sends a step of a transaction to a participant, and waits until it is durable there.
    async fn call(&self, shard: ShardId, request: TransactionRequest) -> Result<(), Error> {
        let request = PeerRequest::transaction(Box::new(request));
        self.db.peers.call(shard, request).await.map_err(classify_shard_error)
    }
}

/// Converts a participant's permanent errors into [`Error::ShardRejected`], to separate them from
/// those after which a client repeats its request. An unknown topic is not permanent: the
/// coordinator knows it, so it is being replicated.
fn classify_shard_error(error: StateError) -> Error {
    use ErrorCode::{BadRequest, Corrupt, Fenced, QuotaExceeded};
    match error {
        StateError::ShardUnavailable {
            shard,
            code:
                code @ (BadRequest | Corrupt | Fenced | QuotaExceeded | ErrorCode::TransactionState),
            cause,
        } => Error::ShardRejected { shard, code, cause },
        error => error.into(),
    }
}

/// Passes the commit that `plan` builds to `submit`, unless it is empty, and returns the plan's
/// other result. Starts over after a conflict with a concurrent change, up to [`TRIES_MAX`] times.
async fn commit_with<T, R, E: Into<Error>, F: Future<Output = Result<R, E>>>(
    plan: impl Fn() -> Result<(Commit, T), Error>,
    submit: impl Fn(Commit) -> F,
) -> Result<T, Error> {
    for _ in 0..TRIES_MAX {
        let (commit, planned) = plan()?;
        if commit.appends.is_empty() {
            return Ok(planned);
        }
        match submit(commit).await.map_err(E::into) {
            Ok(_) => return Ok(planned),
            Err(error) if error.is_conflict() => {}
            Err(error) => return Err(error),
        }
    }
    Err(TransactionError::Concurrent.into())
}

/// Counts an ended transaction in the metrics, under the label `outcome`.
fn count_ended(outcome: &'static str) {
    metrics::counter!("logmill_transactions_total", "outcome" => outcome).increment(1);
}

#[cfg(test)]
mod tests;
