//! Opens the engine, wires its features together, runs its background tasks and shuts it down.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use logmill_catalog::planner::{Command, corrections};
use logmill_log::{CleanerStats, Corruption, LogMaintenance, Recovered};
use logmill_model::{
    BudgetKind, CommitClass, CorruptOffsets, CorruptionDescription, Csn, DiskLevel, DiskUsage,
    Epoch, PartitionId, ShardId, Timestamp, as_ms,
};
use logmill_runtime::lanes::breaker::PauseRequest;
use logmill_runtime::modules::in_flight::{InFlightFile, RUN_SLOTS};
use logmill_runtime::modules::workers::Workers;
use logmill_runtime::modules::{Modules, crash_reports};
use logmill_runtime::rules::wait::{FormatReason, WaitReason};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::Outcome;
use logmill_state::database::{Database, Started};
use logmill_state::maintenance::snapshots::SnapshotTask;
use logmill_state::maintenance::{expired, processed, retention};
use logmill_state::recovery::recover;
use logmill_state::secrets_key::Secrets;
use logmill_state::store::StateTask;
use logmill_wire::ops::TopicCreate;
use logmill_wire::{
    BrokerStatus, BudgetUsage, Impact, ImpactKind, Mode, RepairChoices, ReplayDescription,
    ReplayId, ReplayMode, ReplayRequest,
};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::components::Components;
use crate::deployments::Reports;
use crate::deployments::reset::Cursors;
use crate::executor::Executor;
use crate::executor::breaker::handle_pause_requests;
use crate::limits::{
    ALARMS_MAX, CONFIRM_MAX, CONTROL_WAIT_MAX, REPLICATION_WAIT, STATE_QUERIES_MAX,
};
use crate::reconciler::Reconciler;
use crate::shards::Shards;
use crate::{
    AuditLog, Backups, CatalogError, DeadLetters, Error, Groups, HistoryError, Options, Principal,
    Queues, Replays, Schedules, StateError, Tokens, Topics, Traces, Transactions, groups,
    schedules,
};

/// Why an engine no longer accepts work.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    /// The journal cannot be written or synced.
    #[error("the journal has failed: {0}")]
    JournalFailed(String),
    /// Shutdown has begun.
    #[error("the broker is shutting down")]
    ShuttingDown,
}

/// One shard, with a handle for each feature. All clones share one engine.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

struct Inner {
    options: Arc<Options>,
    db: Arc<Database>,
    supervisor: Arc<Supervisor>,
    topics: Topics,
    cursors: Cursors,
    shards: Shards,
    queues: Queues,
    groups: Arc<Groups>,
    transactions: Transactions,
    schedules: Schedules,
    tokens: Tokens,
    traces: Traces,
    audit: AuditLog,
    snapshot_task: SnapshotTask,
    state_task: StateTask,
    cleaner: watch::Receiver<CleanerStats>,
    recovered: Recovered,
    started: Instant,
    fatal: watch::Receiver<Option<String>>,
    /// Stops the background tasks when it is canceled or dropped.
    stop: DropGuard,
    background: TaskTracker,
}

impl Engine {
    /// Opens the log, recovers all state from it and starts the deployments. Call it inside a Tokio runtime.
    /// Returns after the log was read.
    ///
    /// # Errors
    /// [`StateError::Log`] if the data directory cannot be used; nothing in it was changed. [`Error::Wasm`];
    /// [`StateError::Io`].
    pub fn open(options: Options) -> Pin<Box<dyn Future<Output = Result<Self, Error>> + Send>> {
        // Boxed, so that callers don't compile the recovery again.
        Box::pin(Self::recover(options))
    }

    async fn recover(options: Options) -> Result<Self, Error> {
        let started = Instant::now();
        let (fatal_sender, fatal) = watch::channel(None);
        let on_fatal = Arc::new(move |error: &logmill_log::Error| {
            fatal_sender.send_replace(Some(error.to_string()));
        });
        let (opened, state) = recover(&*options.log, options.budgets.clone(), on_fatal).await?;
        if options.cluster.is_none()
            && (opened.recovered.shard != ShardId::CONTROLLER
                || state
                    .views
                    .catalog
                    .snapshot()
                    .topics()
                    .any(|(_, topic)| topic.layout.shard_count > 1))
        {
            return Err(needs_cluster());
        }
        options.create_data_dir()?;
        let objects = options.log.objects();
        let used = state.views.catalog.snapshot().modules();
        let modules = Modules::open(Arc::clone(&objects), options.runtime()?, &used).await?;
        let crashed = match options.log.is_shared() {
            true => crash_reports::take(&*objects).await,
            false => BTreeMap::new(),
        };
        let workers = Arc::new(Workers::start().map_err(spawn_error)?);
        // The open log holds the lock of the data directory.
        let in_flight =
            InFlightFile::open(&options.data_dir, RUN_SLOTS * workers.pool.workers_max())
                .with_found(crashed);

        let read_bytes = state.read_bytes;
        let clock = options.clock.clone();
        clock.resume(&options.data_dir, opened.recovered.last_time);
        let Started { db, recovered, maintenance } =
            Database::start(opened, state, clock, options.state_history, options.cluster.clone());
        let state_task = StateTask::new(
            Arc::clone(&db),
            Arc::clone(&objects),
            recovered.cluster,
            options.data_dir.join("cache/state"),
            Arc::clone(&options.state_budget),
        );
        let (pause, pauses) = mpsc::channel(ALARMS_MAX);
        let lanes = options.lane_services(in_flight, pause);
        let supervisor = Supervisor::new(Arc::clone(&db), Arc::new(modules), workers, lanes);
        let options = Arc::new(options);
        let (topics, cursors) = topics_and_cursors(&supervisor, &options);
        let groups = Arc::clone(&topics.executor.groups);
        let transactions =
            Transactions::new(topics.clone(), Arc::clone(&groups), recovered.cluster);
        let engine = Self(Arc::new(Inner {
            queues: Queues {
                db: Arc::clone(&db),
                supervisor: Arc::clone(&supervisor),
                executor: topics.executor.clone(),
            },
            shards: Shards::new(topics.clone(), transactions.clone()),
            groups,
            transactions,
            schedules: Schedules { db: Arc::clone(&db), topics: topics.clone() },
            tokens: Tokens {
                db: Arc::clone(&db),
                secrets: topics.secrets.clone(),
                allow_anonymous: options.allow_anonymous,
            },
            traces: Traces::new(&supervisor),
            audit: AuditLog { db: Arc::clone(&db) },
            snapshot_task: SnapshotTask::new(Arc::clone(&db), objects, recovered.cluster),
            state_task,
            cleaner: maintenance.watch(),
            stop: CancellationToken::new().drop_guard(),
            background: TaskTracker::new(),
            options,
            db,
            supervisor,
            topics,
            cursors,
            recovered,
            started,
            fatal,
        }));
        engine.spawn_background(maintenance, pauses, read_bytes);

        engine.resume().await?;
        Ok(engine)
    }

    /// Ends what a restored log cannot continue, and starts the lanes and replays.
    async fn resume(&self) -> Result<(), Error> {
        // A log that was restored into a cluster counts its starts anew.
        if self.recovered().is_restored || self.epoch() == Epoch(1) {
            Box::pin(self.groups().remove_restored_members()).await;
        }
        if self.recovered().is_restored {
            Box::pin(self.transactions().abort_restored()).await?;
        }
        self.0.supervisor.start_all();
        self.replays().resume_all();
        self.log_unreadable_secrets();
        Ok(())
    }

    fn log_unreadable_secrets(&self) {
        for topic in self.topics().unreadable_webhook_secrets() {
            tracing::warn!(%topic, "cannot decrypt the webhook secret; `logmill status` shows the remedy");
        }
        for token in self.tokens().unreadable_access_keys() {
            tracing::warn!(%token, "cannot decrypt the AWS access key; `logmill status` shows the remedy");
        }
    }

    fn spawn_background(
        &self,
        maintenance: Box<dyn LogMaintenance>,
        pauses: mpsc::Receiver<PauseRequest>,
        read_bytes: u64,
    ) {
        let stop = || self.0.stop.token().clone();
        let interval = self.0.options.retention_interval;
        let tasks = &self.0.background;
        let clock = self.0.db.clock.clone();
        self.supervise_cancelable("clock", move || clock.clone().detect_gains());
        let db = Arc::clone(&self.0.db);
        self.supervise_cancelable("budgets", move || Arc::clone(&db).follow_tokens());
        let snapshots = self.0.snapshot_task.clone();
        self.supervise("snapshots", move |_, stop| snapshots.clone().run(read_bytes, stop));
        let readers = Arc::clone(&self.0.groups);
        let subscriptions: Arc<processed::Subscriptions> =
            Arc::new(move || readers.all_subscriptions());
        self.supervise("retention", move |db, stop| {
            retention::run(db, Arc::clone(&subscriptions), interval, stop)
        });
        self.supervise("expiry", move |db, stop| expired::run(db, interval, stop));
        self.supervise("shard contents", logmill_state::database::contents::run);
        let shards = self.shards().clone();
        self.supervise("forwarding", move |_, stop| shards.clone().run_forwarders(stop));
        let shards = self.shards().clone();
        self.supervise_cancelable("table copies", move || shards.clone().copy_tables());
        let shards = self.shards().clone();
        self.supervise_cancelable("replication", move || shards.clone().replicate());
        let groups = Arc::clone(&self.0.groups);
        self.supervise("idle groups", move |_, stop| groups::idle::run(Arc::clone(&groups), stop));
        let groups = Arc::clone(&self.0.groups);
        let supervisor = Arc::clone(&self.0.supervisor);
        self.supervise_cancelable("group sessions", move || {
            groups::stored::expire_sessions(Arc::clone(&groups), Arc::clone(&supervisor))
        });
        let groups = Arc::clone(&self.0.groups);
        self.supervise("group readers", move |_, stop| {
            groups::readers::run(Arc::clone(&groups), interval, stop)
        });
        let transactions = self.transactions().clone();
        self.supervise("transactions", move |_, stop| transactions.clone().maintain(stop));
        let topics = self.topics().clone();
        self.supervise("schedules", move |_, stop| schedules::run(topics.clone(), stop));
        let owner = self.components().clone();
        self.supervise("unused modules", move |_, stop| {
            crate::components::run(owner.clone(), stop)
        });
        let owner = self.executor().clone();
        let allow_anonymous = self.0.options.allow_anonymous;
        self.supervise_cancelable("queue lifetimes", move || {
            crate::executor::lifetimes::run(owner.clone(), interval, allow_anonymous)
        });
        let maintain = maintenance.attach(self.0.db.clone());
        self.supervise("log maintenance", move |_, stop| maintain(stop));
        // These handle the panics of their work themselves.
        tasks.spawn(self.0.state_task.clone().run(stop()));
        // Canceled at any point: a shutdown may hold the lock that a pause needs.
        let pausing = handle_pause_requests(self.executor().clone(), pauses);
        tasks.spawn(stop().run_until_cancelled_owned(pausing));
        tasks.close();
    }

    /// Spawns a background task that is restarted after a panic, and that a shutdown cancels at any point.
    fn supervise_cancelable<F: Future<Output = ()> + Send + 'static>(
        &self,
        task: &'static str,
        start: impl Fn() -> F + Send + Sync + 'static,
    ) {
        self.supervise(task, move |_, stop| {
            let running = Box::pin(start());
            async move { stop.run_until_cancelled(running).await.unwrap_or_default() }
        });
    }

    /// Spawns a background task that is restarted after a panic, and that returns once its token is canceled.
    ///
    /// A shutdown holds the locks of all deployments while it waits for the task. So a task that takes such a
    /// lock, or that waits for another shard, needs [`supervise_cancelable`](Self::supervise_cancelable).
    fn supervise<F: Future<Output = ()> + Send + 'static>(
        &self,
        task: &'static str,
        start: impl Fn(Arc<Database>, CancellationToken) -> F + Send + Sync + 'static,
    ) {
        let db = Arc::clone(&self.0.db);
        let stop = self.0.stop.token().clone();
        self.0.background.spawn(async move {
            db.tasks.supervise(task, &stop, || start(Arc::clone(&db), stop.clone())).await;
        });
    }

    /// Topics and their records.
    pub fn topics(&self) -> &Topics {
        &self.0.topics
    }

    /// Changes topics, deployments, cron entries and tokens.
    pub fn executor(&self) -> &Executor {
        &self.0.topics.executor
    }

    /// Describes modules, queues, bindings and webhooks.
    pub fn reports(&self) -> &Reports {
        &self.0.cursors.reports
    }

    /// The cursors of lanes.
    pub fn cursors(&self) -> &Cursors {
        &self.0.cursors
    }

    /// Uploaded modules.
    pub fn components(&self) -> &Components {
        &self.executor().components
    }

    /// Starts a replay with its shadow topics, and returns its description immediately.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`CatalogError::Forbidden`]; [`HistoryError::ReplayRejected`]; [`StateError::ShardUnavailable`].
    pub async fn start_replay(
        &self,
        principal: &Principal,
        request: ReplayRequest,
    ) -> Result<ReplayDescription, Error> {
        if request.mode == ReplayMode::Repair {
            self.0
                .db
                .definitions
                .with_catalog(|all| corrections::missing_topics(all, principal, &request.name))?;
        }
        let create = |topics: Vec<TopicCreate>| async move {
            let commands = topics.into_iter().map(Command::from).collect();
            self.executor().apply(principal, commands, Mode::Force).await.map(drop).map_err(
                |failure| match *failure.error {
                    Error::Catalog(error) => error.into(),
                    Error::State(error) => error.into(),
                    error => HistoryError::ReplayRejected(error.redacted()),
                },
            )
        };
        Ok(self.replays().create(principal, request, create).await?)
    }

    /// Confirms this shard's part of a repair. The controller shard creates the topics for its corrections, and the
    /// others wait for those.
    ///
    /// # Errors
    /// [`CatalogError::Forbidden`]; [`CatalogError::InvalidChange`] if such a topic cannot have its name;
    /// [`HistoryError::ReplayRejected`]; [`StateError::NoController`].
    pub async fn confirm_repair(
        &self,
        principal: &Principal,
        id: ReplayId,
        choices: RepairChoices,
    ) -> Result<ReplayDescription, Error> {
        let db = &self.0.db;
        let replay = db.views.replays().get(id).map(|(record, _)| Arc::clone(record));
        // A part without differences is done, although others may have some.
        let repair = replay.filter(|replay| {
            replay.mode == ReplayMode::Repair
                && (!replay.state.has_ended()
                    || (replay.state.has_finished() && !replay.shards.is_empty()))
        });
        let mut changes = db.views.watch(PartitionId::CATALOG);
        while let Some(repair) = &repair {
            let catalog = db.views.catalog();
            let Some(name) = catalog.deployment_name(repair.deployment) else { break };
            principal.authorize_reads(&catalog, &repair.version.version.settings)?;
            let missing = corrections::missing_topics(&catalog, principal, name)?;
            if missing.is_empty() {
                break;
            }
            if db.directory.is_controller() {
                for topic in missing {
                    // The token has been authorized for the repair, which may also correct the outputs of former versions.
                    let create = Command::DeclareTopic(topic.into());
                    self.executor().apply_one(&Principal::Operator, create, Mode::Force).await?;
                }
            } else if !matches!(timeout(REPLICATION_WAIT, changes.changed()).await, Ok(Ok(()))) {
                return Err(StateError::NoController.into());
            }
        }
        Ok(self.replays().confirm(id, choices).await?)
    }

    /// The links to the other shards of a cluster.
    pub fn shards(&self) -> &Shards {
        &self.0.shards
    }

    /// The leases of queues.
    pub fn queues(&self) -> &Queues {
        &self.0.queues
    }

    /// Dead letters.
    pub fn dead_letters(&self) -> &DeadLetters {
        &self.executor().dead_letters
    }

    /// Replays.
    pub fn replays(&self) -> &Replays {
        &self.executor().reconciler.replays
    }

    /// Consumer groups.
    pub fn groups(&self) -> &Groups {
        &self.0.groups
    }

    /// The transactions of Kafka producers.
    pub fn transactions(&self) -> &Transactions {
        &self.0.transactions
    }

    /// Delayed records and cron entries.
    pub fn schedules(&self) -> &Schedules {
        &self.0.schedules
    }

    /// Tokens.
    pub fn tokens(&self) -> &Tokens {
        &self.0.tokens
    }

    /// The lineage of records.
    pub fn traces(&self) -> &Traces {
        &self.0.traces
    }

    /// The audit log.
    pub fn audit(&self) -> &AuditLog {
        &self.0.audit
    }

    /// Backups.
    pub fn backups(&self) -> &Arc<Backups> {
        &self.components().backups
    }

    /// The broker's time.
    pub fn now(&self) -> Timestamp {
        self.0.db.clock.now()
    }

    /// See [`Directory::redirect`](logmill_state::database::directory::Directory::redirect).
    pub fn redirect(&self, error: Error) -> Error {
        match error {
            Error::Catalog(error) => self.0.db.directory.redirect(error.into()).into(),
            error => error,
        }
    }

    /// See [`Directory::require_controller`](logmill_state::database::directory::Directory::require_controller).
    pub fn require_controller(&self) -> Result<(), Error> {
        Ok(self.0.db.directory.require_controller()?)
    }

    /// The options that the engine was opened with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.0.options
    }

    /// The result of log recovery.
    #[must_use]
    pub fn recovered(&self) -> &Recovered {
        &self.0.recovered
    }

    /// The epoch: the number of this start.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.0.recovered.epoch
    }

    /// The shard that this engine owns.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.0.recovered.shard
    }

    /// The newest durable commit.
    #[must_use]
    pub fn durable_csn(&self) -> Csn {
        self.0.db.log.durable_csn()
    }

    /// The log's statistics.
    #[must_use]
    pub fn log_stats(&self) -> logmill_log::Stats {
        self.0.db.log.stats()
    }

    /// Watches the cleaner's progress and backlog.
    #[must_use]
    pub fn watch_cleaner(&self) -> watch::Receiver<CleanerStats> {
        self.0.cleaner.clone()
    }

    /// Checks that the engine accepts work.
    ///
    /// # Errors
    /// If the journal has failed, or the engine is shutting down.
    pub fn ready(&self) -> Result<(), Unavailable> {
        match self.failure() {
            Some(why) => Err(Unavailable::JournalFailed(why)),
            None if self.0.supervisor.stopping.is_canceled() => Err(Unavailable::ShuttingDown),
            None => Ok(()),
        }
    }

    fn failure(&self) -> Option<String> {
        if let Some(why) = &*self.0.fatal.borrow() {
            return Some(why.clone());
        }
        let exited = self.0.fatal.has_changed().is_err();
        (exited && !self.0.supervisor.stopping.is_canceled())
            .then(|| "its thread has exited".to_owned())
    }

    /// Resolves with the reason when the journal has failed. The process must then exit: nothing more is
    /// acknowledged, and a failed sync is never retried.
    pub async fn failed(&self) -> String {
        let mut fatal = self.0.fatal.clone();
        // An error means that the journal was closed, or that its thread has exited.
        let _ = fatal.wait_for(Option::is_some).await;
        match self.failure() {
            Some(why) => why,
            None => std::future::pending().await,
        }
    }

    /// Stops deleting queues whose lifetime has ended. Call it before closing the connections for a shutdown,
    /// which would otherwise delete the durable auto-delete queues that they consume.
    pub fn suspend_queue_lifetimes(&self) {
        self.0.supervisor.connections.suspend();
    }

    /// Shuts down: lanes settle and commit the records in flight, the sequencer closes, and the journal is
    /// sealed after the last proposed commit.
    ///
    /// # Errors
    /// [`StateError::Log`] if the journal could not be closed cleanly. Acknowledged records are safe.
    pub async fn shutdown(&self) -> Result<(), Error> {
        self.0.supervisor.stopping.cancel();
        // A deploy that takes longer finds the sequencer closed.
        let changes = self.0.supervisor.control.lock_all();
        let _control = timeout(CONTROL_WAIT_MAX, changes).await;
        self.replays().stop_all().await;
        self.0.supervisor.stop().await;
        self.0.stop.token().cancel();
        self.0.background.wait().await;
        // In a cluster, clients wait for both writes.
        tokio::join!(self.0.snapshot_task.save(), self.0.state_task.close());
        self.0.supervisor.workers.close();
        self.0.supervisor.lane_services().in_flight.remove();
        Ok(self.0.db.sequencer.close().await?)
    }

    /// Waits until it is certain that no other broker owned the log when the last response was
    /// computed. Call it before sending a response.
    ///
    /// # Errors
    /// [`StateError::ShuttingDown`] if another broker owns it now; [`StateError::NoStore`].
    pub async fn confirm(&self) -> Result<(), Error> {
        match self.0.db.log.confirm() {
            Some(confirmed) => match timeout(CONFIRM_MAX, confirmed).await {
                Ok(confirmed) => confirmed.map_err(|_| Error::State(StateError::ShuttingDown)),
                Err(_) => Err(StateError::NoStore.into()),
            },
            None => Ok(()),
        }
    }

    /// The broker's status. Computes disk usage, which may be slow.
    pub async fn status(&self) -> BrokerStatus {
        self.status_with(&WaitReason::to_string).await
    }

    /// Like [`status`](Self::status), with wait reasons formatted for a caller.
    pub async fn status_with(&self, format: FormatReason<'_>) -> BrokerStatus {
        let deployments = self.reports().report_all(format).await;
        let stats = self.log_stats();
        let disk = self.options().log.disk_usage(stats.journal_bytes).await;
        BrokerStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.recovered().cluster.to_string(),
            epoch: self.epoch().0,
            uptime_ms: as_ms(self.0.started.elapsed()),
            journal_bytes: stats.journal_bytes,
            disk_free_bytes: self.disk_free_bytes().unwrap_or_default(),
            disk: DiskUsage {
                cleanable_bytes: self.watch_cleaner().borrow().backlog_bytes,
                ..disk.unwrap_or_default()
            },
            disk_level: self.space_level(),
            durable_csn: self.durable_csn().0,
            clock_jump: self.options().clock.jump(),
            clock_unconfirmed: self.options().clock.unconfirmed(),
            corrupt: self.corrupt(),
            unreadable_webhook_secrets: self.topics().unreadable_webhook_secrets(),
            unreadable_access_keys: self.tokens().unreadable_access_keys(),
            stalled_shards: Vec::from_iter(self.shards().stall()),
            waiting_replays: self.replays().waiting(format),
            history_holds: self.replays().holds(),
            panics: self.0.db.tasks.recent_panics(),
            backup: self.backups().progress(),
            open_dead_letters: self.dead_letters().count_open(),
            topics: self.topics().list(),
            deployments,
            forwarding: self.shards().queues(),
            open_transactions: self.transactions().oldest_open(),
            budgets: BudgetUsage::highest(
                BudgetKind::ALL.into_iter().flat_map(|kind| self.options().budgets.usage(kind)),
            ),
        }
    }

    /// The corruption that was found in the log so far.
    #[must_use]
    pub fn corrupt(&self) -> Vec<CorruptionDescription> {
        let catalog = self.0.db.views.catalog();
        let describe = |corruption: Corruption| {
            let lost = corruption.lost.iter().map(|lost| CorruptOffsets {
                topic: catalog.display_topic(lost.partition.topic),
                partition: lost.partition.index,
                from: lost.from,
                to: lost.to,
            });
            let Corruption { path, position, bytes, what, .. } = &corruption;
            CorruptionDescription {
                file: path.clone(),
                position: *position,
                bytes: *bytes,
                what: what.clone(),
                lost: lost.collect(),
            }
        };
        self.0.db.log.corruptions().into_iter().map(describe).collect()
    }

    /// Free disk space in bytes; None if unknown.
    #[must_use]
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.options().log.free_bytes()
    }

    /// The free-space level, which determines the writes that are accepted.
    #[must_use]
    pub fn space_level(&self) -> DiskLevel {
        self.0.db.committer.disk_level()
    }

    /// Accepts the current wall clock. Entries with later timestamps count as written now, also for
    /// claims and retry deadlines.
    ///
    /// # Errors
    /// [`CatalogError::ConfirmationRequired`], [`StateError::DiskFull`]: nothing has changed. [`StateError::Unknown`],
    /// [`StateError::ShuttingDown`].
    pub async fn accept_clock(&self, mode: &Mode) -> Result<(), Error> {
        let clock = &self.options().clock;
        let wall = clock.jump().map_or_else(|| clock.now(), |jump| jump.wall).to_rfc3339();
        let consequence = format!(
            "accept {wall} as the current time, and permanently delete the records and idempotency keys that have expired by then"
        );
        let impact = Impact::new(ImpactKind::ChangesTime, &"clock", consequence);
        if !mode.accepts(&impact) {
            return Err(CatalogError::ConfirmationRequired(vec![impact]).into());
        }
        if *mode == Mode::DryRun {
            return Ok(());
        }

        // The correction starts a new journal file.
        self.0.db.committer.check_space(CommitClass::Produce)?;
        self.options().clock.accept();
        match self.0.db.sequencer.correct_time().await? {
            Outcome::Committed(_) => {}
            Outcome::Rejected(rejection) => return Err(rejection.into()),
            Outcome::Unknown => return Err(StateError::Unknown.into()),
        }
        for (name, _) in self.0.db.views.catalog().deployments() {
            let _control = self.0.supervisor.control.lock(name).await;
            self.0.supervisor.restart(name).await;
        }
        Ok(())
    }
}

fn topics_and_cursors(supervisor: &Arc<Supervisor>, options: &Arc<Options>) -> (Topics, Cursors) {
    let db = || Arc::clone(&supervisor.db);
    let supervisor = || Arc::clone(supervisor);
    let secrets = Secrets(options.secrets_key.clone());
    let replays = Arc::new(Replays::new(supervisor(), options.create_topics));
    let reconciler = Reconciler { db: db(), supervisor: supervisor(), replays };
    let dead_letters = DeadLetters { db: db(), supervisor: supervisor(), shared: Arc::default() };
    let backups = Arc::new(Backups::new(db(), supervisor().stopping.clone()));
    let executor = Executor {
        db: db(),
        supervisor: supervisor(),
        reconciler: reconciler.clone(),
        components: Components {
            db: db(),
            supervisor: supervisor(),
            backups,
            requested: Arc::default(),
        },
        dead_letters: dead_letters.clone(),
        groups: Arc::new(Groups::new(db())),
        secrets: secrets.clone(),
        options: Arc::clone(options),
        registry: Arc::default(),
    };
    let reports = Reports {
        db: db(),
        supervisor: supervisor(),
        secrets: secrets.clone(),
        dead_letters,
        state_queries: Arc::new(Semaphore::new(STATE_QUERIES_MAX)),
        lag_warned_at: Arc::default(),
    };
    let topics = Topics {
        db: db(),
        supervisor: supervisor(),
        secrets,
        executor,
        topics_on_demand: options.topics_on_demand,
        create_topics: options.create_topics,
        default_partitions: options.default_partitions,
    };
    (topics, Cursors { db: db(), reconciler, reports })
}

fn needs_cluster() -> Error {
    let why = "it is one shard of a cluster, and shares topics with the others; restore the backup of the whole cluster with `logmill serve --store URL --restore-from DIR`";
    let what = "a standalone broker cannot serve this log".to_owned();
    Error::State(StateError::Io { what, source: std::io::Error::other(why) })
}

fn spawn_error(source: std::io::Error) -> Error {
    Error::State(StateError::Io { what: "failed to spawn a thread".to_owned(), source })
}
