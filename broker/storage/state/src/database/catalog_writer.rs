//! Commits changes of the *catalog*, which holds the definitions of topics and deployments.
//!
//! A change is planned against the current catalog, and committed on the condition that the catalog
//! has not changed since. Changes run one at a time.
//!
//! Deleting or resetting a lane leaves *orphans*: its parked and leased records in `_cursors`,
//! which may be too many for one commit. They are deleted after the change, and before the next
//! one.

use std::ops::Range;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use logmill_model::{CommitClass, Offset, PartitionId, Record, RecordBatch, TopicId};
use tokio::sync::{Mutex, RwLock, watch};

use super::peers::Peers;
use super::{Committer, Reader};
use crate::clock::Clock;
use crate::internal::{
    CatalogRecord, CommittedRecord, CursorsRecord, GroupsRecord, SegmentsRecord,
};
use crate::limits::{
    CATALOG_TRIES_MAX, DEAD_LETTERS_TRIES_MAX, GROUP_RECORDS_MAX, OPEN_CHANGES_MAX,
};
use crate::views::Views;
use crate::views::catalog::CatalogCopy;
use crate::views::dead_letters::StatusChange;
use crate::views::quarantine::Quarantine;
use crate::{Append, Commit, Error, Precondition, Rejection};

/// A change of the catalog, with the other internal records that must be committed atomically with
/// it.
#[derive(Debug, Default)]
pub struct CatalogChange {
    /// The definitions to write or delete.
    pub catalog: Vec<CatalogRecord>,
    /// The cursors of lanes to write or delete.
    pub cursors: Vec<CursorsRecord>,
    /// The records to append to `_segments`, such as the start offsets of partitions.
    pub segments: Vec<SegmentsRecord>,
    /// The dead letters whose status changes, if any.
    pub dead_letters: Option<StatusChange>,
    pub preconditions: Vec<Precondition>,
    /// Determines whether a nearly full disk rejects the change. It is [`CommitClass::Produce`] if
    /// the change adds data. Deletions and pauses are [`CommitClass::Housekeeping`], so that an
    /// operator can free space even on a full disk.
    pub class: CommitClass,
}

/// A function that computes a change from the current catalog. It is called again after a conflict.
type Plan<'a> = dyn FnMut(&CatalogCopy) -> CatalogChange + Send + 'a;

/// Commits the changes of a shard's catalog, one at a time.
pub struct CatalogWriter {
    committer: Committer,
    views: Arc<Views>,
    quarantine: Arc<Quarantine>,
    clock: Clock,
    /// The shard's [backup gate](Peers::gate): a lock that a cluster backup write-locks while it
    /// chooses its point in each log. A change read-locks it.
    backup_gate: Arc<RwLock<()>>,
    /// Serializes catalog changes, since each is planned against the result of the previous one.
    pub(super) lock: Arc<Mutex<()>>,
    /// Notified when a topic's policy has changed, so that maintenance plans its work again.
    pub policies: watch::Sender<()>,
}

impl CatalogWriter {
    pub(super) fn new(reader: &Reader, committer: &Committer, peers: &Peers) -> Self {
        Self {
            committer: committer.clone(),
            views: Arc::clone(&reader.views),
            quarantine: Arc::clone(&reader.quarantine),
            clock: reader.clock.clone(),
            backup_gate: Arc::clone(&peers.gate),
            lock: Arc::default(),
            policies: watch::Sender::new(()),
        }
    }

    /// Changes the catalog, and waits until the change is durable.
    ///
    /// `plan` computes the change from the current catalog, together with a value that this method
    /// returns. It is called again if another change was committed first. If the change is
    /// [empty](CatalogChange::is_empty), nothing is committed.
    ///
    /// # Errors
    /// The error of `plan` or of the commit; [`Error::Quarantined`] if a part of the catalog is
    /// lost.
    pub async fn change<T: Send, E: From<Error> + Send>(
        &self,
        mut plan: impl FnMut(&CatalogCopy) -> Result<(CatalogChange, T), E> + Send,
    ) -> Result<T, E> {
        let mut planned = None;
        self.commit_plan(&mut |catalog| {
            let (change, result) = match plan(catalog) {
                Ok((change, result)) => (change, Ok(result)),
                Err(error) => (CatalogChange::default(), Err(error)),
            };
            planned = Some(result);
            change
        })
        .await?;
        planned.expect("a change succeeds only after it is planned")
    }

    /// Plans and commits a change with [`try_plan`](Self::try_plan). Boxes its future, so that it
    /// is compiled only once for all callers.
    fn commit_plan<'a>(&'a self, plan: &'a mut Plan<'a>) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.try_plan(plan))
    }

    /// Plans and commits a change under the catalog's lock. After a conflict, plans again, up to
    /// [`CATALOG_TRIES_MAX`] times in all.
    async fn try_plan(&self, plan: &mut Plan<'_>) -> Result<(), Error> {
        if let Some(why) = self.quarantine.everything() {
            return Err(Error::Quarantined(why.to_owned()));
        }
        let _gate = self.backup_gate.read().await;
        let _guard = self.lock.lock().await;
        self.clear_orphans().await?;

        let mut conflict = None;
        for _ in 0..CATALOG_TRIES_MAX {
            let catalog = self.views.catalog();
            let change = plan(&catalog);
            if change.is_empty() {
                return Ok(());
            }

            for record in &change.catalog {
                if let CatalogRecord::Topic(name, Some(topic)) = record
                    && let Some(before) = catalog.topic(name)
                    && before.partitions < topic.partitions
                {
                    self.init_group_offsets(topic.id, before.partitions..topic.partitions).await?;
                }
            }

            let changes_policies = change.changes_policies(&catalog);
            match self.committer.commit(change.into_commit(catalog.end())?).await {
                Ok(_) => {
                    if changes_policies {
                        self.policies.send_replace(());
                    }
                    // The change may have deleted or reset lanes. It has taken effect even if this fails.
                    if let Err(error) = self.clear_orphans().await {
                        tracing::warn!(%error, "failed to discard the parked records of deleted or reset lanes; will retry");
                    }
                    return Ok(());
                }
                Err(Error::Rejected(
                    rejection @ Rejection::EndMoved { partition: PartitionId::CATALOG, .. },
                )) => conflict = Some(rejection),
                Err(error) => return Err(error),
            }
        }
        Err(conflict.map_or(Error::ShuttingDown, Error::Rejected))
    }

    /// Deletes the parked and leased records of deleted or reset lanes, if a crash or an error has
    /// left any.
    pub(crate) async fn clear_remaining_orphans(&self) -> Result<(), Error> {
        if self.views.orphans(1).is_empty() {
            return Ok(());
        }
        self.commit_plan(&mut |_| CatalogChange::default()).await
    }

    /// Deletes the parked and leased records of deleted or reset lanes, so that a new lane with the
    /// same ID does not find them. Redriven records among them become open dead letters again.
    async fn clear_orphans(&self) -> Result<(), Error> {
        let mut tries = 0;
        loop {
            let orphans = self.views.orphans(OPEN_CHANGES_MAX);
            if orphans.is_empty() {
                return Ok(());
            }

            let redriven = orphans.iter().flat_map(|(_, redriven)| redriven).copied();
            let dead_letters = self.views.dead_letters().reopen(redriven)?;
            let cursors = orphans.into_iter().map(|(record, _)| record).collect();
            let class = CommitClass::Housekeeping;
            let change = CatalogChange { cursors, dead_letters, class, ..CatalogChange::default() };
            match self.committer.commit(change.into_commit(Offset::ZERO)?).await {
                Ok(_) => {}
                Err(error) if error.is_conflict() && tries < DEAD_LETTERS_TRIES_MAX => tries += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Commits offset 0 in the `new` partitions of a topic for each consumer group that has offsets
    /// in that topic. The groups then read those partitions from the beginning, regardless of their
    /// reset policy.
    async fn init_group_offsets(&self, topic: TopicId, new: Range<u32>) -> Result<(), Error> {
        let start = CommittedRecord {
            offset: Offset::ZERO,
            metadata: String::new(),
            committed_ts: self.clock.now(),
            leader_epoch: None,
            first_committer: None,
        };
        let mut records = Vec::new();
        for (group, offsets) in &self.views.groups().by_name {
            if !offsets.keys().any(|partition| partition.topic == topic) {
                continue;
            }
            for index in new.clone() {
                let partition = PartitionId::new(topic, index);
                records.push(GroupsRecord::Offset(group.clone(), partition, Some(start.clone())));
            }
        }

        for records in records.chunks(GROUP_RECORDS_MAX) {
            let records: Vec<Record> = records.iter().map(GroupsRecord::encode).collect();
            let append = Append::new(PartitionId::GROUPS, RecordBatch::from_records(&records)?);
            self.committer.commit(Commit { appends: vec![append], ..Commit::default() }).await?;
        }
        Ok(())
    }
}

impl CatalogChange {
    /// Whether this change affects retention or compaction, so that maintenance must plan its work
    /// again: it changes the settings of a topic, or creates a compacted topic.
    fn changes_policies(&self, catalog: &CatalogCopy) -> bool {
        self.catalog.iter().any(|record| {
            let CatalogRecord::Topic(name, Some(topic)) = record else { return false };
            match catalog.topic(name) {
                Some(before) => {
                    before.policy != topic.policy || before.kafka_settings != topic.kafka_settings
                }
                None => topic.policy.compact,
            }
        })
    }

    /// Whether this change writes neither a definition nor a cursor.
    pub fn is_empty(&self) -> bool {
        self.catalog.is_empty() && self.cursors.is_empty()
    }

    /// Encodes this change as a commit. If the change has catalog records, the commit requires that
    /// `_catalog` still ends at `end`; otherwise `end` is ignored.
    pub(crate) fn into_commit(self, end: Offset) -> Result<Commit, Error> {
        let mut commit =
            Commit { appends: Vec::new(), preconditions: self.preconditions, class: self.class };
        if !self.catalog.is_empty() {
            let unchanged = Precondition::EndOffset { partition: PartitionId::CATALOG, end };
            commit.preconditions.push(unchanged);
        }

        let catalog = RecordBatch::pack(self.catalog.iter().map(CatalogRecord::encode))?;
        let cursors = RecordBatch::pack(self.cursors.iter().map(CursorsRecord::encode))?;
        let segments = RecordBatch::pack(self.segments.iter().map(SegmentsRecord::encode))?;
        for (partition, batches) in [
            (PartitionId::CATALOG, catalog),
            (PartitionId::CURSORS, cursors),
            (PartitionId::SEGMENTS, segments),
        ] {
            commit.appends.extend(batches.into_iter().map(|batch| Append::new(partition, batch)));
        }

        if let Some(dead_letters) = self.dead_letters {
            commit.appends.extend(dead_letters.appends);
            commit.preconditions.push(dead_letters.precondition);
        }
        Ok(commit)
    }
}
