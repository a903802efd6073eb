//! The durable state of a shard as the features of the engine use it: the log to read, the views to
//! query and the sequencer to commit to.

pub mod backlog;
pub mod contents;
pub mod corrections;
mod definitions;
pub mod directory;
mod discards;
mod groups;
mod holds;
pub mod lanes;
mod meter;
pub mod panics;
pub mod peers;
mod position;
mod read;
pub mod repairs;
mod state_history;
mod table_copies;
mod topics;
pub mod transactions;
mod trim;
pub mod watermarks;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use logmill_log::{Cluster, Log, LogMaintenance, OpenLog, Recovered};
use logmill_model::{
    BudgetKind, CommitClass, DiskLevel, Epoch, Offset, PartitionId, RecordBatch, ShardId,
    Timestamp, TopicId, as_ms,
};
use tokio::sync::{Semaphore, watch};

use crate::budget::{Account, Budgets, Holder};
use crate::cache::Cache;
use crate::cache::deployment::DeploymentState;
use crate::clock::Clock;
use crate::commit::{CommitHandle, Sequencer};
use crate::database::directory::Directory;
use crate::database::panics::RecentPanics;
use crate::internal::{CatalogRecord, CursorsRecord, SegmentsRecord};
use crate::keys::Keys;
use crate::limits::{CATALOG_TRIES_MAX, DEAD_LETTERS_TRIES_MAX, OPEN_CHANGES_MAX, READS_MAX};
use crate::recovery::RecoveredState;
use crate::schedule_ids::ScheduleIds;
use crate::views::Views;
use crate::views::catalog::CatalogCopy;
use crate::views::dead_letters::Marking;
use crate::views::quarantine::Quarantine;
use crate::{Append, Commit, Committed, Error, Outcome, Precondition, Rejection};

pub use definitions::Followed;
pub use discards::{Discard, Extent, JointDiscards};
pub use holds::StartHold;
pub use read::Isolation;

/// A shard's log, views and sequencer.
pub struct Database {
    pub log: Arc<dyn Log>,
    pub views: Arc<Views>,
    pub sequencer: Sequencer,
    pub budgets: Budgets,
    /// The accounts of topics in the delivery budget.
    topic_accounts: parking_lot::Mutex<BTreeMap<TopicId, Account>>,
    /// The idempotency keys that are taken, as sequenced.
    pub keys: Arc<Keys>,
    /// Permits for reads from disk of subscriptions without a filter.
    pub reads: Semaphore,
    pub clock: Clock,
    /// The components that are halted because internal records are lost.
    pub quarantine: Quarantine,
    /// How long all records of `_state` are kept, unless their deployment has its own setting.
    state_history: Duration,
    /// Set if module state may use the disk.
    pub(crate) cache: OnceLock<Arc<Cache>>,
    /// The states that use the cache, by their partitions of `_state`.
    pub(crate) states: parking_lot::Mutex<BTreeMap<PartitionId, Arc<DeploymentState>>>,
    /// Notified when a topic's policy has changed.
    pub policies: watch::Sender<()>,
    /// The disk level that the journal reported last.
    pub(crate) space: watch::Receiver<DiskLevel>,
    /// Serializes catalog changes: each depends on the one before.
    catalog_changes: tokio::sync::Mutex<()>,
    /// Suspends the removal of processed records.
    holds: holds::StartHolds,
    discards: discards::DiscardQueue,
    /// Its place in the cluster.
    pub directory: Directory,
    /// The links to the other shards.
    pub peers: peers::Peers,
    pub watermarks: watermarks::WatermarkSignals,
    /// The catalog of the controller shard, in any other.
    followed: parking_lot::Mutex<Followed>,
    snapshots: parking_lot::Mutex<definitions::Snapshots>,
    pub schedule_ids: ScheduleIds,
    panics: parking_lot::Mutex<RecentPanics>,
}

/// A change of the catalog, with the internal records that belong to it.
#[derive(Debug, Default)]
pub struct CatalogChange {
    pub catalog: Vec<CatalogRecord>,
    /// Records for `_cursors`.
    pub cursors: Vec<CursorsRecord>,
    /// Records for `_segments`.
    pub segments: Vec<SegmentsRecord>,
    /// New marks on dead letters.
    pub dead_letters: Option<Marking>,
    pub preconditions: Vec<Precondition>,
    /// [`CommitClass::Produce`] if it adds data. Deletions and pauses are
    /// [`CommitClass::Housekeeping`], so that an operator can free space even on a full disk.
    pub class: CommitClass,
}

/// Returns the change for the current catalog.
type Plan<'a> = dyn FnMut(&CatalogCopy) -> CatalogChange + Send + 'a;

/// A started database, and the maintenance that the caller must run.
pub struct Started {
    pub db: Arc<Database>,
    pub recovered: Recovered,
    pub maintenance: Box<dyn LogMaintenance>,
}

impl Database {
    /// Starts the sequencer on a log that was just opened.
    pub fn start(
        opened: OpenLog,
        recovered_state: RecoveredState,
        clock: Clock,
        state_history: Duration,
        cluster: Option<Arc<dyn Cluster>>,
    ) -> Started {
        let OpenLog { log, writer, maintenance, recovered } = opened;
        let RecoveredState { validator, budgets, plans, views, deleted, quarantine, .. } =
            recovered_state;
        for partition in deleted {
            log.forget(partition);
        }
        let views = Arc::new(Views::new(Arc::clone(&log), views, recovered.last_time));
        let (level, space) = watch::channel(DiskLevel::default());
        writer.watch_disk_level(Box::new(move |now| {
            level.send_replace(now);
        }));
        let epoch = recovered.epoch;
        let schedule_ids = ScheduleIds::new(recovered.shard, epoch).after(views.schedules().ids());
        let shared_views = Arc::clone(&views);
        let keys = Arc::clone(&validator.keys);
        let validator = validator.in_shard(recovered.shard);
        let sequencer = Sequencer::new(validator, writer, shared_views, epoch, clock.clone());
        plans.into_iter().for_each(|plan| sequencer.write_copies(|| plan, None));
        let db = Arc::new(Self {
            log,
            views,
            sequencer,
            budgets,
            topic_accounts: parking_lot::Mutex::default(),
            keys,
            reads: Semaphore::new(READS_MAX),
            clock,
            quarantine,
            state_history,
            cache: OnceLock::new(),
            states: parking_lot::Mutex::default(),
            policies: watch::Sender::new(()),
            space,
            catalog_changes: tokio::sync::Mutex::default(),
            holds: holds::StartHolds::default(),
            discards: discards::DiscardQueue::default(),
            peers: peers::Peers::new(recovered.shard),
            watermarks: watermarks::WatermarkSignals::default(),
            followed: parking_lot::Mutex::default(),
            snapshots: parking_lot::Mutex::default(),
            directory: Directory { shard: recovered.shard, epoch, cluster },
            schedule_ids,
            panics: parking_lot::Mutex::default(),
        });
        Started { db, recovered, maintenance }
    }

    /// Opens an account in a memory budget of the process.
    pub fn account(&self, kind: BudgetKind, holder: Holder) -> Account {
        self.budgets.account(kind, holder, &self.views.catalog())
    }

    /// Keeps the budgets informed of the tokens. Never returns.
    pub async fn follow_tokens(self: Arc<Self>) {
        let mut changes = self.views.watch(PartitionId::TOKENS);
        loop {
            self.budgets.set_tokens(&self.views.tokens());
            changes.changed().await.expect("`_tokens` is never deleted");
        }
    }

    /// The broker's time.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// The shard that this database holds.
    pub fn shard(&self) -> ShardId {
        self.directory.shard
    }

    /// The number of this start.
    pub fn epoch(&self) -> Epoch {
        self.directory.epoch
    }

    /// How full the disk is.
    pub fn space_level(&self) -> DiskLevel {
        *self.space.borrow()
    }

    /// The time that the next entry would get now. Compare entry times with this one.
    pub fn entry_time(&self) -> Timestamp {
        self.clock.now().max(self.views.time())
    }

    /// The earliest time for which history is retained by default. For the state of a deployment, see
    /// [`state_since_of`](Self::state_since_of).
    pub fn state_since(&self) -> Timestamp {
        let kept_ms = as_ms(self.state_history);
        self.clock.confirmed_now().minus_ms(kept_ms)
    }

    /// Checks that the disk has space for a commit of this class.
    pub fn check_space(&self, class: CommitClass) -> Result<(), Error> {
        if self.space_level().admits(class) { Ok(()) } else { Err(Error::DiskFull) }
    }

    /// Waits until the disk has space for a commit of this class.
    pub async fn wait_for_space(&self, class: CommitClass) {
        let mut space = self.space.clone();
        // An error means that the journal has stopped: there will be no more space.
        if space.wait_for(|level| level.admits(class)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Commits, and returns a rejection or an unknown outcome as an error.
    pub async fn commit(&self, commit: Commit) -> Result<Committed, Error> {
        self.outcome(self.sequencer.propose(commit).await?).await
    }

    /// Like [`commit`](Self::commit), for one that is already proposed.
    pub async fn outcome(&self, proposed: CommitHandle) -> Result<Committed, Error> {
        match proposed.await {
            Outcome::Committed(committed) => Ok(committed),
            Outcome::Rejected(rejection) => Err(self.views.to_error(rejection)),
            Outcome::Unknown => Err(Error::Unknown),
        }
    }

    /// Changes the catalog. `plan` returns the change for the current catalog, and runs again if another
    /// change was committed first.
    pub async fn change_catalog<T: Send, E: From<Error> + Send>(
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
        let _gate = self.peers.gate.read().await;
        let _guard = self.catalog_changes.lock().await;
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
            match self.commit(change.into_commit(catalog.end())?).await {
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
}

impl Database {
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
            match self.commit(change.into_commit(Offset::ZERO)?).await {
                Err(error) if error.is_conflict() && tries < DEAD_LETTERS_TRIES_MAX => tries += 1,
                done => drop(done?),
            }
        }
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
