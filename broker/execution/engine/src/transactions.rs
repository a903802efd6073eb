//! Transactions of Kafka producers.
//!
//! A producer adds partitions to its transaction, and appends to them at once. Readers stop at its first
//! record until it has ended (`broker/storage/state/src/database/read.rs`). The controller shard is the *coordinator*:
//! **one commit there decides a transaction**, and holds the offsets of its groups and that shard's markers.
//! The other shards, its *participants*, get the result by requests that are repeated until they succeed.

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
use crate::{Error, Principal, StateError};
use transitions::Registration;

/// How long a request waits for the markers of a decided transaction in other shards.
const COMPLETION_WAIT: Duration = Duration::from_secs(1);
/// How often a change is planned again after a concurrent one.
const TRIES_MAX: usize = 8;

/// Kafka transactions. All clones share one state.
#[derive(Clone)]
pub struct Transactions {
    db: Arc<Database>,
    topics: Topics,
    groups: Arc<Groups>,
    cluster: ClusterId,
}

impl Transactions {
    pub(crate) fn new(topics: Topics, groups: Arc<Groups>, cluster: ClusterId) -> Self {
        Self { db: Arc::clone(&topics.db), topics, groups, cluster }
    }

    /// A transactional ID, if it is registered.
    #[must_use]
    pub fn get(&self, id: &TransactionalId) -> Option<TransactionRecord> {
        self.db.views.transactions().by_id.get(id).cloned()
    }

    /// A right that using an ID requires and `allows` denies: `produce` on the topics that its current or last
    /// transaction wrote, and `consume` on those of its offsets.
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

    /// Registers the producer of a transactional ID. That fences the previous one, and aborts its transaction.
    /// A producer that needs a new epoch passes its `own` identity. The ID then counts toward the memory quota
    /// of `principal`, and may evict idle ones.
    ///
    /// # Errors
    /// [`TransactionError::Timeout`], [`TransactionError::Fenced`], [`TransactionError::Concurrent`],
    /// [`TransactionError::Full`].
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
                (exhausted, _) => {
                    let producer =
                        self.topics.register_producer(None).await?.id | TRANSACTIONAL_PRODUCER;
                    let mut record = transitions::new_id(
                        producer,
                        timeout_ms,
                        self.cluster,
                        self.db.clock.now(),
                    );
                    // The ID stays protected when it gets a new producer ID.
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
                Err(error) if error.is_conflict() => {}
                committed => return Ok(committed.map(|_| producer)?),
            }
        }
        Err(TransactionError::Concurrent.into())
    }

    /// Adds partitions of any shards to the producer's transaction, which begins if none is open.
    ///
    /// # Errors
    /// [`TransactionError`]; [`CatalogError::UnknownTopic`], [`StateError::UnknownPartition`]; [`StateError::ShardUnavailable`],
    /// after which the request must be repeated; [`Error::ShardRejected`].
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
            if record.partitions.values().map(BTreeSet::len).sum::<usize>()
                > TRANSACTION_PARTITIONS_MAX
            {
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
        // First, so that each shard that joins will also get the result.
        let transaction = self.commit(plan).await?;
        let joins = by_shard.into_iter().map(|(shard, partitions)| {
            self.call(shard, TransactionRequest::Join(transaction.clone(), partitions))
        });
        try_join_all(joins).await.map(drop)
    }

    /// Adds a group to the producer's transaction, which begins if none is open.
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

    /// Stores offsets that a group of the transaction commits with it. An empty `member` or a negative
    /// `generation` is not checked.
    ///
    /// # Errors
    /// [`TransactionError`]; [`Error::Member`] if the member has lost its partitions.
    pub async fn add_offsets(
        &self,
        id: &TransactionalId,
        producer: ProducerIdentity,
        (group, member, generation): (&GroupName, &str, i32),
        offsets: Vec<CommittedOffset>,
    ) -> Result<(), Error> {
        self.require_coordinator()?;
        let new = offsets.into_iter().map(
            |CommittedOffset { partition, offset, metadata, leader_epoch }| PendingOffset {
                topic_id: self.db.topics.get(&partition.topic).ok().map(|topic| topic.id),
                topic: partition.topic,
                partition: partition.partition,
                offset,
                metadata,
                leader_epoch,
            },
        );
        let new: Vec<PendingOffset> = new.collect();
        let plan = || {
            let before = self.held_by(id, producer)?;
            let mut record = before.clone();
            let pending = record.groups.get_mut(group).ok_or(TransactionError::NotRegistered)?;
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

    /// The partitions for which an open transaction has an offset of this group.
    ///
    /// # Errors
    /// [`StateError::Quarantined`].
    pub async fn pending_offsets(&self, group: &GroupName) -> Result<Vec<TopicPartition>, Error> {
        self.require_coordinator()?;
        self.groups.wait_for_commits(group).await?;
        Ok(pending_partitions(&self.db.views, group).into_iter().collect())
    }

    /// Commits or aborts the producer's transaction. Waits briefly for the markers in other shards, so that a
    /// record that is produced afterwards finds the transaction's rows in a table. It also succeeds without them.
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
        if self.commit(plan).await? {
            count(if result == TransactionResult::Commit { "committed" } else { "aborted" });
        }
        self.wait_for_completion(id).await
    }

    /// Aborts an open transaction and fences its producer, unless the record has changed.
    async fn abort(
        &self,
        id: &TransactionalId,
        before: &TransactionRecord,
        successor: Option<ProducerIdentity>,
        outcome: &'static str,
    ) -> Result<(), Error> {
        let mut record = before.clone();
        transitions::fence(&mut record, successor)?;
        self.db
            .committer
            .commit(self.decision(id, before, record, TransactionResult::Abort)?)
            .await?;
        tracing::info!(transactional_id = %id, cause = outcome, "aborted a transaction");
        count(outcome);
        Ok(())
    }

    /// The commit that decides a transaction.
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
            // First, so that an offset is committed in the views before it is no longer pending.
            let batches =
                RecordBatch::pack(self.group_records(before).iter().map(GroupsRecord::encode))?;
            commit.appends.splice(
                ..0,
                batches.into_iter().map(|batch| Append::new(PartitionId::GROUPS, batch)),
            );
        }
        self.leave(&transaction, result, &mut commit)?;
        Ok(commit)
    }

    /// The pending offsets of a transaction, except in topics that were deleted.
    fn group_records(&self, record: &TransactionRecord) -> Vec<GroupsRecord> {
        let committed_ts = self.db.clock.now();
        let catalog = self.db.views.catalog();
        let mut records = Vec::new();
        for (group, offsets) in &record.groups {
            for pending in offsets {
                if let Some(partition) = pending_partition(&catalog, pending) {
                    let PendingOffset { offset, metadata, leader_epoch, .. } = pending.clone();
                    let committed = offset.map(|offset| CommittedRecord {
                        offset,
                        metadata,
                        committed_ts,
                        leader_epoch,
                    });
                    records.push(GroupsRecord::Offset(group.clone(), partition, committed));
                }
            }
        }
        records
    }

    /// The record of an ID that this producer holds.
    fn held_by(
        &self,
        id: &TransactionalId,
        producer: ProducerIdentity,
    ) -> Result<TransactionRecord, Error> {
        let record = self.get(id).ok_or(TransactionError::UnknownProducer)?;
        transitions::check_holder(&record, producer)?;
        Ok(record)
    }

    /// The record of an ID as it is, and with an open transaction.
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

    /// The commit that replaces the record of an ID, and evicts others if it needs their memory.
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

    /// Commits what `plan` returns, if anything. Plans again after a concurrent change.
    async fn commit<T>(&self, plan: impl Fn() -> Result<(Commit, T), Error>) -> Result<T, Error> {
        commit_with(plan, |commit| self.db.committer.commit(commit)).await
    }

    /// Waits briefly until other shards have the markers of the ID's last decided transaction.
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

    fn require_coordinator(&self) -> Result<(), Error> {
        self.db.directory.require_controller()?;
        Ok(self.db.quarantine.require_transactions()?)
    }

    fn shard_of(&self, partition: &TopicPartition) -> Result<ShardId, Error> {
        self.db.topics.group_partition(partition)?;
        Ok(self.db.topics.get(&partition.topic)?.layout.shard_of(partition.partition))
    }

    async fn call(&self, shard: ShardId, request: TransactionRequest) -> Result<(), Error> {
        self.db
            .peers
            .call(shard, PeerRequest::transaction(Box::new(request)))
            .await
            .map_err(classify_shard_error)
    }
}

/// Separates the permanent errors of a participant from those after which a client repeats its request. An
/// unknown topic is not permanent: the coordinator knows it, so it is being replicated.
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

/// Commits what `plan` returns, if anything, with `submit`. Plans again after a concurrent change.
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
            Err(error) if error.is_conflict() => {}
            committed => return committed.map(|_| planned),
        }
    }
    Err(TransactionError::Concurrent.into())
}

fn count(outcome: &'static str) {
    metrics::counter!("logmill_transactions_total", "outcome" => outcome).increment(1);
}

#[cfg(test)]
mod tests;
