//! Commits changes of the catalog, one at a time.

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

/// A change of the catalog, with the internal records that belong to it.
#[derive(Debug, Default)]
pub struct CatalogChange {
    pub catalog: Vec<CatalogRecord>,
    /// Records for `_cursors`.
    pub cursors: Vec<CursorsRecord>,
    /// Records for `_segments`.
    pub segments: Vec<SegmentsRecord>,
    /// New statuses of dead letters.
    pub dead_letters: Option<StatusChange>,
    pub preconditions: Vec<Precondition>,
    /// [`CommitClass::Produce`] if it adds data. Deletions and pauses are
    /// [`CommitClass::Housekeeping`], so that an operator can free space even on a full disk.
    pub class: CommitClass,
}

/// Returns the change for the current catalog.
type Plan<'a> = dyn FnMut(&CatalogCopy) -> CatalogChange + Send + 'a;

/// Commits the changes of a shard's catalog, one at a time.
pub struct CatalogWriter {
    committer: Committer,
    views: Arc<Views>,
    quarantine: Arc<Quarantine>,
    clock: Clock,
    /// The shard's [backup gate](Peers::gate), which is read-locked during a change.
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

    /// Changes the catalog. `plan` returns the change for the current catalog, and runs again if another
    /// change was committed first.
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

    /// Boxed, so that it is compiled once.
    fn commit_plan<'a>(&'a self, plan: &'a mut Plan<'a>) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.try_plan(plan))
    }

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

    /// Deletes the orphans that a crash or an error has left.
    pub(crate) async fn clear_remaining_orphans(&self) -> Result<(), Error> {
        if self.views.orphans(1).is_empty() {
            return Ok(());
        }
        self.commit_plan(&mut |_| CatalogChange::default()).await
    }

    /// Deletes the parked and leased records of deleted or reset lanes, so that a new lane with the same cursor
    /// does not find them. Unhandled redriven records become open dead letters again.
    async fn clear_orphans(&self) -> Result<(), Error> {
        let mut tries = 0;
        loop {
            let orphans = self.views.orphans(OPEN_CHANGES_MAX);
            if orphans.is_empty() {
                return Ok(());
            }
            let dead_letters = orphans.iter().flat_map(|(_, places)| places).copied();
            let dead_letters = self.views.dead_letters().reopen(dead_letters)?;
            let cursors = orphans.into_iter().map(|(record, _)| record).collect();
            let class = CommitClass::Housekeeping;
            let change = CatalogChange { cursors, dead_letters, class, ..CatalogChange::default() };
            match self.committer.commit(change.into_commit(Offset::ZERO)?).await {
                Err(error) if error.is_conflict() && tries < DEAD_LETTERS_TRIES_MAX => tries += 1,
                done => drop(done?),
            }
        }
    }

    /// Starts the topic's groups at offset 0 of new partitions, regardless of their reset policy.
    async fn init_group_offsets(&self, topic: TopicId, new: Range<u32>) -> Result<(), Error> {
        let committed_ts = self.clock.now();
        let mut records = Vec::new();
        for (group, offsets) in &self.views.groups().by_name {
            if offsets.keys().any(|id| id.topic == topic) {
                let new = new.clone().map(|index| PartitionId::new(topic, index));
                let offset = Offset::ZERO;
                let metadata = String::new();
                let start = CommittedRecord { offset, metadata, committed_ts, leader_epoch: None };
                records.extend(
                    new.map(|id| GroupsRecord::Offset(group.clone(), id, Some(start.clone()))),
                );
            }
        }
        self.commit_groups(&records).await
    }

    /// Commits group offsets without checking membership.
    async fn commit_groups(&self, records: &[GroupsRecord]) -> Result<(), Error> {
        for records in records.chunks(GROUP_RECORDS_MAX) {
            let records: Vec<Record> = records.iter().map(GroupsRecord::encode).collect();
            let append = Append::new(PartitionId::GROUPS, RecordBatch::from_records(&records)?);
            self.committer.commit(Commit { appends: vec![append], ..Commit::default() }).await?;
        }
        Ok(())
    }
}

impl CatalogChange {
    /// Whether maintenance must plan again: the settings of a topic change, or a new one is compacted.
    fn changes_policies(&self, catalog: &CatalogCopy) -> bool {
        self.catalog.iter().any(|record| {
            let CatalogRecord::Topic(name, Some(topic)) = record else { return false };
            catalog.topic(name).map_or(topic.policy.compact, |before| {
                before.policy != topic.policy || before.kafka_settings != topic.kafka_settings
            })
        })
    }

    /// Whether it changes neither the catalog nor a cursor.
    pub fn is_empty(&self) -> bool {
        self.catalog.is_empty() && self.cursors.is_empty()
    }

    pub(crate) fn into_commit(self, end: Offset) -> Result<Commit, Error> {
        let Self { preconditions, class, .. } = &self;
        let mut commit =
            Commit { appends: Vec::new(), preconditions: preconditions.clone(), class: *class };
        if !self.catalog.is_empty() {
            commit
                .preconditions
                .push(Precondition::EndOffset { partition: PartitionId::CATALOG, end });
        }
        for (partition, batches) in [
            (
                PartitionId::CATALOG,
                RecordBatch::pack(self.catalog.iter().map(CatalogRecord::encode))?,
            ),
            (
                PartitionId::CURSORS,
                RecordBatch::pack(self.cursors.iter().map(CursorsRecord::encode))?,
            ),
            (
                PartitionId::SEGMENTS,
                RecordBatch::pack(self.segments.iter().map(SegmentsRecord::encode))?,
            ),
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
