//! Implements [`LogHost`], through which the log's own maintenance tasks, such as compaction,
//! commit their results and learn the time and the policies of topics.

use std::collections::BTreeMap;

use logmill_catalog::DeploymentSet;
use logmill_log::{
    CompactionRules, CompactionTimes, LogHost, NotCommitted, StateHistory, TaskFuture,
};
use logmill_model::{CommitClass, Csn, Offset, PartitionId, Timestamp, TopicId};
use tokio::sync::watch;

use crate::database::repairs::history_holds;
use crate::database::{CatalogChange, Database};
use crate::internal::SegmentsRecord;
use crate::{Error, Outcome};

impl LogHost for Database {
    fn commit(&self, segments: Vec<SegmentsRecord>) -> TaskFuture<'_, Result<(), NotCommitted>> {
        let class = CommitClass::Housekeeping;
        let change = CatalogChange { segments, class, ..CatalogChange::default() };
        Box::pin(async move {
            let commit = change.into_commit(Offset::ZERO).map_err(rejected)?;
            self.committer.commit(commit).await.map(drop).map_err(|error| match error {
                Error::Unknown | Error::ShuttingDown => NotCommitted::Unknown,
                error => rejected(error),
            })
        })
    }

    fn checkpoint(&self) -> TaskFuture<'_, Result<(), NotCommitted>> {
        Box::pin(async {
            match self.sequencer.checkpoint().await {
                Ok(Outcome::Committed(_)) => Ok(()),
                Ok(Outcome::Rejected(rejection)) => Err(rejected(rejection)),
                Ok(Outcome::Unknown) | Err(_) => Err(NotCommitted::Unknown),
            }
        })
    }

    fn checkpointed_csn(&self) -> Csn {
        self.views.checkpointed_csn()
    }

    fn confirmed_now(&self) -> Timestamp {
        self.clock.confirmed_now()
    }

    fn compacted(&self) -> Box<dyn Fn(PartitionId) -> bool> {
        let catalog = self.views.catalog();
        Box::new(move |partition| catalog.is_compacted(partition))
    }

    fn compaction_rules(&self) -> CompactionRules {
        let catalog = self.views.catalog();
        let topics = catalog.topics().filter_map(|(_, topic)| {
            let times = CompactionTimes {
                min_lag_ms: topic.min_compaction_lag_ms(),
                max_lag_ms: topic.max_compaction_lag_ms(),
                tombstones_kept_ms: topic.tombstone_retention_ms(),
                held_since: None,
            };
            (times != CompactionTimes::default()).then_some((topic.id, times))
        });
        let mut topics: BTreeMap<TopicId, CompactionTimes> = topics.collect();
        // The state history already keeps the tombstones of `_state` for as long as anyone reads them.
        let tombstones_kept_ms = Some(0);
        topics.insert(
            TopicId::STATE,
            CompactionTimes { tombstones_kept_ms, ..CompactionTimes::default() },
        );

        for hold in history_holds(&self.views) {
            for source in hold.sources {
                let held_since = &mut topics.entry(source).or_default().held_since;
                *held_since = Some(held_since.map_or(hold.since, |other| other.min(hold.since)));
            }
        }

        let (csn, transactions) = self.views.transaction_index();
        // After a loss, the index may lack a transaction of any commit.
        let is_intact = self.quarantine.require_transactions().is_ok();
        let transactions_csn = if is_intact { csn } else { Csn::ZERO };
        let state_since = retained_state(self);
        let first_unprocessed = first_unprocessed(self);
        CompactionRules { state_since, topics, first_unprocessed, transactions, transactions_csn }
    }

    fn policies(&self) -> watch::Receiver<()> {
        self.catalog_writer.policies.subscribe()
    }
}

/// Returns the time from which compaction must retain every change in `_state`, for each
/// deployment. That covers its state history, and all changes that its disk cache has not flushed
/// yet.
fn retained_state(db: &Database) -> StateHistory {
    let catalog = db.views.catalog();
    let states = db.states.lock().clone();
    let mut history = StateHistory::from(db.state_history.default_since());
    for (_, record) in catalog.deployments_in(DeploymentSet::Modules) {
        let Some(partition) = PartitionId::state_of(record.id) else { continue };
        let progress = states.get(&partition).map(|state| state.progress());
        let flushed = progress
            .filter(|progress| progress.has_tail)
            .and_then(|progress| progress.flushed_time);
        let since = db.state_history.needed_since(record.id);
        let since = flushed.map_or(since, |flushed| since.min(flushed.minus_ms(1)));
        history.by_partition.insert(partition, since);
    }
    history
}

/// Returns the first offset that a deployment has yet to process, for each compacted partition that
/// has such a reader. One that missed a tombstone would keep the deleted value forever.
fn first_unprocessed(db: &Database) -> BTreeMap<PartitionId, Offset> {
    let catalog = db.views.catalog();
    let compacted = catalog.topics().filter(|(_, topic)| topic.policy.compact);
    compacted
        .flat_map(|(_, topic)| topic.table_partitions())
        .filter_map(|id| Some((id, db.readers.first_unprocessed(&catalog, id)?)))
        .collect()
}

fn rejected(why: impl ToString) -> NotCommitted {
    NotCommitted::Rejected(why.to_string())
}
