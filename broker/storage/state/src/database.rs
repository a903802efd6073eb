//! The durable state of a shard as the engine uses it: the log to read, the views to query, and the
//! sequencer to commit to.
//!
//! [`Database`] only assembles the parts. Each part is a type of its own that holds the handles and
//! the state that it needs, so code that only reads takes a [`Reader`], and code that only commits
//! takes a [`Committer`].

pub mod backlog;
mod catalog_writer;
mod committer;
pub mod contents;
pub mod corrections;
mod definitions;
pub mod directory;
mod discards;
mod holds;
pub mod lanes;
mod meter;
pub mod peers;
mod read;
pub mod repairs;
pub mod restores;
mod state_history;
mod table_copies;
mod topics;
pub mod transactions;
mod trim;
pub mod watermarks;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use logmill_log::{Cluster, Log, LogMaintenance, OpenLog, Recovered};
use logmill_model::{BudgetKind, DiskLevel, PartitionId, Timestamp};
use logmill_task::TaskSupervisor;
use tokio::sync::{Semaphore, watch};

use crate::budget::{Account, Budgets, Holder};
use crate::cache::Cache;
use crate::cache::deployment::DeploymentState;
use crate::clock::Clock;
use crate::commit::Sequencer;
use crate::keys::Keys;
use crate::limits::READS_MAX;
use crate::readers::{ReaderPositions, WaitingTopics};
use crate::recovery::RecoveredState;
use crate::schedule_ids::ScheduleIds;
use crate::views::Views;
use crate::views::erasures::ShowErased;
use crate::views::quarantine::Quarantine;
use crate::{Error, Outcome};
use corrections::Corrections;
use directory::Directory;
use lanes::LaneCursors;
use peers::Peers;
use repairs::RepairPages;
use restores::RestoreState;
use watermarks::WatermarkSignals;

pub use catalog_writer::{CatalogChange, CatalogWriter};
pub use committer::Committer;
pub use definitions::{ClusterDefinitions, Followed};
pub use discards::{Discard, Discarder, Extent, JointDiscards};
pub use holds::{StartHold, StartHolds};
pub use meter::DeliveryMeter;
pub use read::{Isolation, Reader};
pub use state_history::StateRetention;
pub use table_copies::TableCopies;
pub use topics::TopicLookup;
pub use trim::Trimmer;

/// The durable state of one shard, as a set of parts that all features of the engine share.
pub struct Database {
    /// The records of all partitions, including those of open and aborted transactions. Use
    /// [`reader`](Self::reader) to read only committed ones.
    pub log: Arc<dyn Log>,
    /// The in-memory indexes of the internal topics, such as the catalog and the cursors.
    pub views: Arc<Views>,
    pub sequencer: Sequencer,
    /// The memory budgets, which all shards of the process share.
    pub budgets: Budgets,
    pub clock: Clock,
    /// The parts of the shard, such as lanes, that are halted because internal records are lost.
    pub quarantine: Arc<Quarantine>,
    pub restores: RestoreState,

    pub reader: Reader,
    /// The permits that limit concurrent disk reads for clients; see [`Reader::read_limited`]. A
    /// subscription with a filter uses other permits.
    pub reads: Semaphore,
    pub topics: TopicLookup,
    pub lanes: LaneCursors,

    pub committer: Committer,
    pub catalog_writer: CatalogWriter,
    /// The idempotency keys in the dedupe windows of topics and the claims of consumers, including
    /// those of commits that are not durable yet.
    pub keys: Arc<Keys>,
    pub schedule_ids: ScheduleIds,
    pub delivery_meter: Arc<DeliveryMeter>,

    pub trimmer: Trimmer,
    pub holds: StartHolds,
    pub readers: Arc<ReaderPositions>,
    pub waiting_topics: Arc<WaitingTopics>,
    pub discards: Discarder,

    pub state_history: StateRetention,
    /// The cache that keeps module state on disk. Unset if module state may use only memory.
    pub(crate) cache: OnceLock<Arc<Cache>>,
    /// The module state of each deployment that uses the disk cache, by the deployment's partition
    /// of `_state`.
    pub(crate) states: parking_lot::Mutex<BTreeMap<PartitionId, Arc<DeploymentState>>>,
    pub repair_pages: RepairPages,
    pub corrections: Corrections,

    pub directory: Directory,
    pub peers: Arc<Peers>,
    pub definitions: ClusterDefinitions,
    pub table_copies: Arc<TableCopies>,

    pub watermarks: WatermarkSignals,
    pub tasks: TaskSupervisor,
}

/// The result of [`Database::start`].
pub struct Started {
    pub db: Arc<Database>,
    /// The facts that opening the log has found, such as its epoch and the time of its newest
    /// entry.
    pub recovered: Recovered,
    /// The log's background work, which the caller must run.
    pub maintenance: Box<dyn LogMaintenance>,
}

impl Database {
    /// Starts the sequencer on a log that was just opened and recovered, and assembles the
    /// database.
    ///
    /// `state_history` is how long the history of module state is retained by default. `cluster` is
    /// `None` for a standalone broker.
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

        let (level_sender, disk_level) = watch::channel(DiskLevel::default());
        writer.watch_disk_level(Box::new(move |level| {
            level_sender.send_replace(level);
        }));

        let shard = recovered.shard;
        let epoch = recovered.epoch;
        let schedule_ids = ScheduleIds::new(shard, epoch).after(views.schedules().ids());
        let keys = Arc::clone(&validator.keys);
        let validator = validator.in_shard(shard);
        let quarantine = Arc::new(quarantine);
        let readers = Arc::new(ReaderPositions::new(&views, &quarantine, shard));
        let waiting_topics = Arc::new(WaitingTopics::new(&log, &readers));
        let sequencer =
            Sequencer::new(validator, writer, &views, &waiting_topics, epoch, clock.clone());
        for plan in plans {
            sequencer.write_copies(|| plan, None);
        }

        let peers = Arc::new(Peers::new(shard));
        let reader = Reader {
            log: Arc::clone(&log),
            views: Arc::clone(&views),
            quarantine: Arc::clone(&quarantine),
            clock: clock.clone(),
            memory: Arc::clone(&budgets.reads),
            shows_erased: ShowErased::None,
            shows_lineages: false,
        };
        let committer =
            Committer { sequencer: sequencer.clone(), views: Arc::clone(&views), disk_level };
        let catalog_writer = CatalogWriter::new(&reader, &committer, &peers);
        let topics = TopicLookup { reader: reader.clone(), is_clustered: cluster.is_some() };
        let delivery_meter = Arc::new(DeliveryMeter::new(Arc::clone(&views), budgets.clone()));
        let trimmer = Trimmer::new(&reader, &committer);
        let table_copies = TableCopies::new(&reader, &committer, &topics, &trimmer, &peers);

        let db = Arc::new(Self {
            lanes: LaneCursors { reader: reader.clone() },
            holds: StartHolds::new(sequencer.clone(), Arc::clone(&catalog_writer.lock)),
            discards: Discarder::new(&reader, &committer, &delivery_meter),
            state_history: StateRetention::new(Arc::clone(&views), clock.clone(), state_history),
            repair_pages: RepairPages { reader: reader.clone(), committer: committer.clone() },
            corrections: Corrections { reader: reader.clone(), peers: Arc::clone(&peers), shard },
            directory: Directory { shard, epoch, cluster, views: Arc::clone(&views) },
            definitions: ClusterDefinitions::new(&reader, &peers, shard),
            table_copies: Arc::new(table_copies),
            tasks: supervise_writers_of(sequencer.clone()),
            reads: Semaphore::new(READS_MAX),
            restores: RestoreState::default(),
            cache: OnceLock::new(),
            states: parking_lot::Mutex::default(),
            watermarks: WatermarkSignals::default(),
            log,
            views,
            sequencer,
            budgets,
            clock,
            quarantine,
            reader,
            topics,
            committer,
            catalog_writer,
            keys,
            schedule_ids,
            delivery_meter,
            trimmer,
            readers,
            waiting_topics,
            peers,
        });
        Started { db, recovered, maintenance }
    }

    /// Opens an account through which a topic or deployment is charged for memory in the budget of
    /// this `kind`.
    pub fn account(&self, kind: BudgetKind, holder: Holder) -> Account {
        self.budgets.account(kind, holder, &self.views.catalog())
    }

    /// Passes the access tokens to the memory budgets, now and after each change. Never returns.
    pub async fn follow_tokens(self: Arc<Self>) {
        let mut changes = self.views.watch(PartitionId::TOKENS);
        loop {
            self.budgets.set_tokens(&self.views.tokens());
            changes.changed().await.expect("`_tokens` is never deleted");
        }
    }

    /// Returns the time that a commit would get now: the clock's time, unless the log's newest
    /// entry has a later one. Compare the append times of records with this time rather than with
    /// the clock.
    pub fn entry_time(&self) -> Timestamp {
        self.clock.now().max(self.views.time())
    }

    /// Accepts the wall clock as correct, and commits a time correction: records and idempotency
    /// keys with a later time count as written now.
    ///
    /// To a task that has read the time before a correction, the corrected records and keys look
    /// as old as the clock was ahead, so it would treat them as expired. This method therefore
    /// keeps retention from running until the correction is visible. **The caller must have stopped
    /// all lanes and replays, and [excluded the holders](Clock::exclude_holders) of the clock**, for the
    /// same reason. Compaction notices a correction by itself.
    ///
    /// # Errors
    /// Any error of a commit. The clock is accepted even then.
    pub async fn accept_clock(&self) -> Result<(), Error> {
        let _retention = self.trimmer.lock_retention().await;
        self.clock.accept();
        match self.sequencer.correct_time().await? {
            Outcome::Committed(_) => Ok(()),
            Outcome::Rejected(rejection) => Err(self.views.to_error(rejection)),
            Outcome::Unknown => Err(Error::Unknown),
        }
    }
}

/// Creates a supervisor that restarts a task only once its commits to `sequencer` have an outcome.
fn supervise_writers_of(sequencer: Sequencer) -> TaskSupervisor {
    TaskSupervisor::new(move || {
        let sequencer = sequencer.clone();
        Box::pin(async move { sequencer.wait_for_proposed().await })
    })
}
