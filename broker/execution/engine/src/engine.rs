//! Opens the engine, wires its features together, runs its background tasks and shuts it down.
//!
//! An *engine* serves one shard, which is a log with one owning broker. The *journal* is the part
//! of that log to which commits are appended. In a cluster, the *controller* shard commits all
//! definitions of topics and deployments.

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
use logmill_state::database::{Database, Started};
use logmill_state::maintenance::snapshots::SnapshotTask;
use logmill_state::maintenance::{closed_letters, expired, processed, retention};
use logmill_state::recovery::recover;
use logmill_state::secrets_key::Secrets;
use logmill_state::store::StateTask;
use logmill_task::RecentFailure;
use logmill_wire::ops::TopicCreate;
use logmill_wire::{
    BrokerStatus, BudgetUsage, Impact, ImpactKind, Mode, RepairChoices, ReplayDescription,
    ReplayId, ReplayMode, ReplayRequest,
};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::backup::BackupContext;
use crate::components::Components;
use crate::deployments::Reports;
use crate::deployments::reset::Cursors;
use crate::executor::Executor;
use crate::executor::breaker::handle_pause_requests;
use crate::limits::{
    CONFIRM_MAX, CONTROL_WAIT_MAX, PAUSE_REQUESTS_MAX, REPLICATION_WAIT, STATE_QUERIES_MAX,
};
use crate::reconciler::{Reconciler, run_to_completion};
use crate::shards::Shards;
use crate::{
    AuditLog, Backups, CatalogError, DeadLetters, Deletion, Erasures, Error, Groups, HistoryError,
    Options, PeerRequest, Principal, Queues, Replays, Schedules, StateError, Tokens, Topics,
    Traces, Transactions, groups, schedules,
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

/// An open shard, with a handle for each feature. Clones refer to the same engine.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

/// The state that all clones of an [`Engine`] share.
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
    deletion: Deletion,
    erasures: Erasures,
    /// Saves snapshots of the views, which shorten the next recovery.
    snapshot_task: SnapshotTask,
    /// Writes checkpoints of module state.
    state_task: StateTask,
    /// The latest statistics of the log cleaner.
    cleaner: watch::Receiver<CleanerStats>,
    recovered: Recovered,
    /// When the engine began to open. The reported uptime counts from here.
    started: Instant,
    /// The error with which the journal has failed, or `None` while it works. The channel closes
    /// when the journal's thread exits.
    fatal: watch::Receiver<Option<String>>,
    /// Stops the background tasks when it is canceled or dropped.
    stop: DropGuard,
}

impl Engine {
    /// Opens the log, recovers all state from it and starts the deployments. Must be called inside
    /// a Tokio runtime. The future resolves once the log has been read.
    ///
    /// # Errors
    /// - [`StateError::Log`] if the data directory cannot be used; nothing in it was changed.
    /// - [`Error::Wasm`] if the WebAssembly runtime cannot be set up.
    /// - [`StateError::Io`] if a directory or thread cannot be created, or if a standalone broker
    ///   is given one shard of a cluster.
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
        if options.cluster.is_none() {
            let catalog = state.views.catalog.snapshot();
            let shares_topics = catalog.topics().any(|(_, topic)| topic.layout.shard_count > 1);
            if opened.recovered.shard != ShardId::CONTROLLER || shares_topics {
                return Err(needs_cluster());
            }
        }

        options.create_data_dir()?;
        let objects = options.log.objects();
        let used = state.views.catalog.snapshot().modules();
        let modules = Modules::open(Arc::clone(&objects), options.runtime()?, &used).await?;
        let crashed = if options.log.is_shared() {
            crash_reports::take(&*objects).await
        } else {
            BTreeMap::new()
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
        db.restores.load(&*objects).await?;
        let state_task = StateTask::new(
            Arc::clone(&db),
            Arc::clone(&objects),
            recovered.cluster,
            options.state_cache_dir(),
            Arc::clone(&options.state_budget),
        );
        let (pause_sender, pauses) = mpsc::channel(PAUSE_REQUESTS_MAX);
        let lanes = options.lane_services(in_flight, pause_sender);
        let supervisor = Supervisor::new(Arc::clone(&db), Arc::new(modules), workers, lanes);

        let options = Arc::new(options);
        let (topics, cursors) =
            topics_and_cursors(&supervisor, &options, &objects, recovered.cluster);
        let groups = Arc::clone(&topics.executor.groups);
        let transactions =
            Transactions::new(topics.clone(), Arc::clone(&groups), recovered.cluster);
        let schedules = Schedules { db: Arc::clone(&db), topics: topics.clone() };
        let snapshot_task = SnapshotTask::new(Arc::clone(&db), objects, recovered.cluster);
        let deletion = Deletion::new(
            topics.executor.reconciler.clone(),
            schedules.clone(),
            state_task.clone(),
            snapshot_task.clone(),
            options.deletion_deadline,
        );
        let shards = Shards::new(topics.clone(), transactions.clone(), deletion.clone());

        let engine = Self(Arc::new(Inner {
            queues: Queues {
                db: Arc::clone(&db),
                supervisor: Arc::clone(&supervisor),
                executor: topics.executor.clone(),
            },
            erasures: Erasures::new(Arc::clone(&db), shards.clone(), deletion.clone()),
            deletion,
            shards,
            groups,
            transactions,
            schedules,
            tokens: Tokens {
                db: Arc::clone(&db),
                secrets: topics.secrets.clone(),
                allow_anonymous: options.allow_anonymous,
            },
            traces: Traces::new(&supervisor),
            audit: AuditLog { db: Arc::clone(&db) },
            snapshot_task,
            state_task,
            cleaner: maintenance.watch(),
            stop: CancellationToken::new().drop_guard(),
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

    /// Resumes work after recovery by starting the lanes and replays. If the log was restored from
    /// a backup, first removes its group members and aborts its open transactions, which cannot
    /// continue.
    async fn resume(&self) -> Result<(), Error> {
        // A log that was restored into a cluster starts again at epoch 1.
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

    /// Warns about each webhook secret and AWS access key that the broker's secrets key cannot
    /// decrypt.
    fn log_unreadable_secrets(&self) {
        for topic in self.topics().unreadable_webhook_secrets() {
            tracing::warn!(%topic, "cannot decrypt the webhook secret; `logmill status` shows the remedy");
        }
        for token in self.tokens().unreadable_access_keys() {
            tracing::warn!(%token, "cannot decrypt the AWS access key; `logmill status` shows the remedy");
        }
    }

    /// Spawns all background tasks. `pauses` receives the lanes' requests to pause a failing
    /// deployment, and `read_bytes` is how much of the log the recovery had to read.
    fn spawn_background(
        &self,
        maintenance: Box<dyn LogMaintenance>,
        pauses: mpsc::Receiver<PauseRequest>,
        read_bytes: u64,
    ) {
        let interval = self.0.options.retention_interval;
        let directory = &self.0.db.directory;

        let (tasks, mut fatal) = (self.0.db.tasks.clone(), self.0.fatal.clone());
        let watching = async move {
            // An error means that the journal has ended without a failure.
            drop(fatal.wait_for(Option::is_some).await);
            tasks.expect_ends();
        };
        let watching = self.0.stop.token().clone().run_until_cancelled_owned(watching);
        logmill_task::spawn_expendable("watch of the journal", async {
            watching.await.unwrap_or_default()
        });

        let clock = self.0.db.clock.clone();
        self.supervise_cancelable("clock", move || clock.clone().detect_gains());
        let db = Arc::clone(&self.0.db);
        self.supervise_cancelable("budgets", move || Arc::clone(&db).follow_tokens());
        let snapshots = self.0.snapshot_task.clone();
        self.supervise("snapshots", move |_, stop| snapshots.clone().run(read_bytes, stop));

        let groups = Arc::clone(&self.0.groups);
        let subscriptions: Arc<processed::Subscriptions> =
            Arc::new(move || groups.all_subscriptions());
        self.supervise_once_released("retention", move |db, stop| {
            retention::run(db, Arc::clone(&subscriptions), interval, stop)
        });
        self.supervise_once_released("closed dead letters", move |db, stop| {
            closed_letters::run(db, interval, stop)
        });
        self.supervise_once_released("expiry", move |db, stop| expired::run(db, interval, stop));
        self.supervise("shard contents", logmill_state::database::contents::run);

        let shards = self.shards().clone();
        self.supervise("forwarding", move |_, stop| shards.clone().run_forwarders(stop));
        if directory.shard_count() > 1 {
            let shards = self.shards().clone();
            self.supervise_cancelable("table copies", move || shards.clone().copy_tables());
            let shards = self.shards().clone();
            self.supervise_cancelable("table readers", move || {
                shards.clone().follow_table_readers()
            });
        }
        if directory.is_controller() {
            let executor = self.executor().clone();
            let allow_anonymous = self.0.options.allow_anonymous;
            self.supervise_once_released("queue lifetimes", move |_, stop| {
                until(
                    stop,
                    crate::executor::lifetimes::run(executor.clone(), interval, allow_anonymous),
                )
            });
            let erasures = self.erasures().clone();
            self.supervise_cancelable("erasures", move || erasures.clone().coordinate());
        } else {
            let shards = self.shards().clone();
            self.supervise_cancelable("replication", move || shards.clone().replicate());
        }

        let groups = Arc::clone(&self.0.groups);
        self.supervise_once_released("idle groups", move |_, stop| {
            groups::idle::run(Arc::clone(&groups), stop)
        });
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
        self.supervise_once_released("schedules", move |_, stop| {
            schedules::run(topics.clone(), stop)
        });
        let components = self.components().clone();
        self.supervise_once_released("unused modules", move |_, stop| {
            crate::components::run(components.clone(), stop)
        });
        let deletion = self.deletion().clone();
        self.supervise_cancelable("full passes", move || deletion.clone().run_passes(interval));
        let backups = Arc::clone(self.backups());
        self.supervise_once_released("backups", move |_, stop| {
            until(stop, Arc::clone(&backups).run_schedule())
        });

        let maintain = maintenance.attach(self.0.db.clone());
        self.supervise("log maintenance", move |_, stop| maintain(stop));

        let (executor, rules) = (self.executor().clone(), Arc::clone(&self.0.supervisor.rules));
        self.supervise_cancelable("dead-letter topics", move || {
            crate::executor::binding_dlqs::run(executor.clone(), Arc::clone(&rules))
        });

        self.0.state_task.start(self.0.stop.token());
        let (executor, pauses) =
            (self.executor().clone(), Arc::new(tokio::sync::Mutex::new(pauses)));
        // Canceled at any point: a shutdown may hold the lock that a pause needs.
        self.supervise_cancelable("pauses", move || {
            handle_pause_requests(executor.clone(), Arc::clone(&pauses))
        });
    }

    /// Spawns a background task that is restarted whenever it ends, and that a shutdown cancels at any point.
    fn supervise_cancelable<F: Future<Output = ()> + Send + 'static>(
        &self,
        task: &'static str,
        start: impl Fn() -> F + Send + Sync + 'static,
    ) {
        self.supervise(task, move |_, stop| until(stop, start()));
    }

    /// Like [`supervise`](Self::supervise), for a task that must not run while a restored shard is held.
    fn supervise_once_released<F: Future<Output = ()> + Send + 'static>(
        &self,
        task: &'static str,
        start: impl Fn(Arc<Database>, CancellationToken) -> F + Send + Sync + 'static,
    ) {
        self.supervise(task, move |db, stop| {
            let running = Box::pin(start(Arc::clone(&db), stop.clone()));
            async move {
                if stop.run_until_cancelled(db.restores.wait_for_release()).await.is_some() {
                    running.await;
                }
            }
        });
    }

    /// Spawns a background task that is restarted whenever it ends before its token is canceled.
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
        self.0
            .db
            .tasks
            .spawn_restarted(task, stop.clone(), move || start(Arc::clone(&db), stop.clone()));
    }

    /// Returns the handle for describing topics, and for producing and reading their records.
    pub fn topics(&self) -> &Topics {
        &self.0.topics
    }

    /// Returns the handle for changing topics, deployments, cron entries and tokens.
    pub fn executor(&self) -> &Executor {
        &self.0.topics.executor
    }

    /// Returns the handle for describing modules, queues, bindings and webhooks.
    pub fn reports(&self) -> &Reports {
        &self.0.cursors.reports
    }

    /// Returns the handle for moving the cursors of a deployment's lanes, as in a reset.
    pub fn cursors(&self) -> &Cursors {
        &self.0.cursors
    }

    /// Returns the handle for uploaded WebAssembly modules.
    pub fn components(&self) -> &Components {
        &self.executor().components
    }

    /// Starts a replay, which runs a module again on past records, and creates the shadow topics
    /// that receive its outputs. Returns the replay's description without waiting for it to finish.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`CatalogError::Forbidden`];
    /// [`HistoryError::ReplayRejected`]; [`StateError::ShardUnavailable`].
    pub async fn start_replay(
        &self,
        principal: &Principal,
        request: ReplayRequest,
    ) -> Result<ReplayDescription, Error> {
        self.0.db.restores.require_released()?;
        if request.mode == ReplayMode::Repair {
            // Fail now if the topics for the corrections could not be created later.
            self.0.db.definitions.with_catalog(|catalog| {
                corrections::missing_topics(catalog, principal, &request.name)
            })?;
        }

        let create = |topics: Vec<TopicCreate>| async move {
            let commands = topics.into_iter().map(Command::from).collect();
            let applied = self.executor().apply(principal, commands, Mode::Force).await;
            applied.map(drop).map_err(|failure| match *failure.error {
                Error::Catalog(error) => error.into(),
                Error::State(error) => error.into(),
                error => HistoryError::ReplayRejected(error.redacted()),
            })
        };
        Ok(self.replays().create(principal, request, create).await?)
    }

    /// Confirms this shard's part of a repair, which is a replay whose result is applied. The
    /// controller shard first creates the topics that receive the corrections; any other shard
    /// waits until they exist.
    ///
    /// # Errors
    /// [`CatalogError::Forbidden`]; [`CatalogError::InvalidChange`] if a corrections topic cannot
    /// have its name; [`HistoryError::ReplayRejected`]; [`StateError::NoController`] if the wait
    /// times out.
    pub async fn confirm_repair(
        &self,
        principal: &Principal,
        id: ReplayId,
        choices: RepairChoices,
    ) -> Result<ReplayDescription, Error> {
        let db = &self.0.db;
        let replay = db.views.replays().get(id).map(|(record, _)| Arc::clone(record));
        // This shard's part finishes early if it finds no differences, although other shards may
        // find some.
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

    /// Returns the handle for the links to the other shards of a cluster.
    pub fn shards(&self) -> &Shards {
        &self.0.shards
    }

    /// Returns the handle for leasing and settling the records of queues.
    pub fn queues(&self) -> &Queues {
        &self.0.queues
    }

    /// Returns the handle for reading, redriving and purging dead letters.
    pub fn dead_letters(&self) -> &DeadLetters {
        &self.executor().dead_letters
    }

    /// Returns the handle for replays and repairs, which run a module again on past records.
    pub fn replays(&self) -> &Replays {
        &self.executor().reconciler.replays
    }

    /// Returns the handle for consumer groups.
    pub fn groups(&self) -> &Groups {
        &self.0.groups
    }

    /// Returns the handle for the transactions of Kafka producers.
    pub fn transactions(&self) -> &Transactions {
        &self.0.transactions
    }

    /// Returns the handle for delayed records and cron entries.
    pub fn schedules(&self) -> &Schedules {
        &self.0.schedules
    }

    /// Returns the handle for authenticating and listing tokens.
    pub fn tokens(&self) -> &Tokens {
        &self.0.tokens
    }

    /// Returns the handle for tracing the lineage of records.
    pub fn traces(&self) -> &Traces {
        &self.0.traces
    }

    /// Returns the handle for the audit log.
    pub fn audit(&self) -> &AuditLog {
        &self.0.audit
    }

    /// Returns the handle for erasing record keys, and for cleaning all shards on request.
    pub fn erasures(&self) -> &Erasures {
        &self.0.erasures
    }

    /// Returns the handle that reports whether this shard meets its deletion deadline.
    pub fn deletion(&self) -> &Deletion {
        &self.0.deletion
    }

    /// Returns the handle for backups.
    pub fn backups(&self) -> &Arc<Backups> {
        &self.components().backups
    }

    /// Returns the current time on the broker's clock.
    pub fn now(&self) -> Timestamp {
        self.0.db.clock.now()
    }

    /// Converts an error about an unknown name into a redirect to the controller shard, which alone
    /// knows all names. See
    /// [`Directory::redirect`](logmill_state::database::directory::Directory::redirect).
    pub fn redirect(&self, error: Error) -> Error {
        match error {
            Error::Catalog(error) => self.0.db.directory.redirect(error.into()).into(),
            error => error,
        }
    }

    /// Checks that this is the controller shard.
    ///
    /// # Errors
    /// [`StateError::OtherShard`] in any other shard.
    pub fn require_controller(&self) -> Result<(), Error> {
        Ok(self.0.db.directory.require_controller()?)
    }

    /// The options that the engine was opened with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.0.options
    }

    /// Returns what recovery found when the log was opened, such as its shard and whether it was
    /// restored from a backup.
    #[must_use]
    pub fn recovered(&self) -> &Recovered {
        &self.0.recovered
    }

    /// Returns the log's epoch, which increases each time the log is opened.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.0.recovered.epoch
    }

    /// The shard that this engine owns.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.0.recovered.shard
    }

    /// Returns the commit sequence number (CSN) of the newest durable commit.
    #[must_use]
    pub fn durable_csn(&self) -> Csn {
        self.0.db.log.durable_csn()
    }

    /// The log's statistics.
    #[must_use]
    pub fn log_stats(&self) -> logmill_log::Stats {
        self.0.db.log.stats()
    }

    /// Returns a receiver of the log cleaner's progress and backlog.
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

    /// Returns why the journal has failed, or `None` if it works or was closed by a shutdown.
    fn failure(&self) -> Option<String> {
        if let Some(why) = &*self.0.fatal.borrow() {
            return Some(why.clone());
        }
        let has_exited = self.0.fatal.has_changed().is_err();
        if has_exited && !self.0.supervisor.stopping.is_canceled() {
            return Some("its thread has exited".to_owned());
        }
        None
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

    /// Stops sending HTTP requests, and waits a few seconds at most until the results of those in
    /// flight are committed. Call it before a [shutdown](Self::shutdown), which cancels them so that
    /// they are sent again. Clients are served as usual meanwhile.
    pub async fn finish_requests(&self) {
        tokio::select! {
            () = self.0.supervisor.lane_services().outbox.finish() => {}
            _ = self.failed() => {}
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
        self.0.db.tasks.expect_ends();
        self.0.supervisor.stopping.cancel();
        // Wait for changes in progress. One that outlasts the timeout finds the sequencer closed.
        let changes = self.0.supervisor.control.lock_all();
        let _control = timeout(CONTROL_WAIT_MAX, changes).await;

        self.replays().stop_all().await;
        self.0.supervisor.stop().await;
        self.0.stop.token().cancel();
        self.0.db.tasks.wait_for_all().await;

        // Write both concurrently: in a cluster, clients wait until the shard is handed off.
        tokio::join!(self.0.snapshot_task.save(), self.0.state_task.close());
        self.0.supervisor.workers.close();
        self.0.supervisor.lane_services().in_flight.remove();
        Ok(self.0.db.sequencer.close().await?)
    }

    /// Waits until it is certain that no other broker owned the log when the last response was
    /// computed. Call it before sending a response, to rule out stale reads.
    ///
    /// # Errors
    /// [`StateError::ShuttingDown`] if another broker owns the log now; [`StateError::NoStore`] if
    /// the object store does not confirm within 30 seconds.
    pub async fn confirm(&self) -> Result<(), Error> {
        let Some(confirmation) = self.0.db.log.confirm() else { return Ok(()) };
        match timeout(CONFIRM_MAX, confirmation).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(StateError::ShuttingDown.into()),
            Err(_) => Err(StateError::NoStore.into()),
        }
    }

    /// Returns the status of this shard, as `logmill status` shows it. Computes disk usage, which
    /// may be slow.
    pub async fn status(&self) -> BrokerStatus {
        self.status_with(&WaitReason::to_string).await
    }

    /// Like [`status`](Self::status), but `format` renders the reasons why lanes and replays are
    /// waiting, so that a caller can hide names from its client.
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
            held: self.0.db.restores.held(),
            corrupt: self.corrupt(),
            unreadable_webhook_secrets: self.topics().unreadable_webhook_secrets(),
            unreadable_access_keys: self.tokens().unreadable_access_keys(),
            stalled_shards: Vec::from_iter(self.shards().stall()),
            waiting_replays: self.replays().waiting(format),
            history_holds: self.replays().holds(),
            retention_holds: self.0.db.waiting_topics.holds(&self.0.db.views.catalog()),
            panics: Vec::from_iter(
                self.0.db.tasks.recent_failures().into_iter().map(describe_failure),
            ),
            backup: self.backups().progress(),
            backups: self.backups().status(),
            deletion: vec![self.deletion().status()],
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

    /// Describes each corrupt range that has been found in the log so far, with the offsets that
    /// were lost in it.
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

    /// Returns the free disk space in bytes, or `None` if it is unknown.
    #[must_use]
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.options().log.free_bytes()
    }

    /// Returns how full the disk is, which determines the kinds of writes that are accepted.
    #[must_use]
    pub fn space_level(&self) -> DiskLevel {
        self.0.db.committer.disk_level()
    }

    /// Releases all shards of a restored log. `was_idle` states that its original has done nothing since
    /// the backup. Shards that are not held stay as they are.
    ///
    /// # Errors
    /// [`StateError::OtherShard`] outside the controller shard; [`StateError::ShardUnavailable`]. The
    /// release can be repeated.
    pub async fn release(&self, was_idle: bool) -> Result<(), Error> {
        let db = &self.0.db;
        db.directory.require_controller()?;
        for shard in (1..db.directory.shard_count()).map(ShardId) {
            db.peers.call(shard, PeerRequest::end_hold(was_idle)).await?;
        }
        self.executor().release(was_idle).await
    }

    /// Accepts the wall clock's current time after a jump, and restarts all deployments. Log
    /// entries with later timestamps then count as written now, also for claims and retry
    /// deadlines.
    ///
    /// # Errors
    /// - [`CatalogError::ConfirmationRequired`] unless `mode` accepts the impact, or
    ///   [`StateError::DiskFull`]. Nothing has changed in these cases.
    /// - [`StateError::Unknown`] or [`StateError::ShuttingDown`] if the commit fails.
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
        let reconciler = self.executor().reconciler.clone();
        run_to_completion(async move { reconciler.accept_clock().await }).await
    }
}

/// Runs a task until it ends, or `stop` is canceled.
fn until(stop: CancellationToken, task: impl Future<Output = ()>) -> impl Future<Output = ()> {
    let task = Box::pin(task);
    async move { stop.run_until_cancelled(task).await.unwrap_or_default() }
}

/// Builds the handles for topics and cursors, together with the executor and the other handles that
/// those contain.
fn topics_and_cursors(
    supervisor: &Arc<Supervisor>,
    options: &Arc<Options>,
    objects: &Arc<dyn logmill_log::Objects>,
    cluster: logmill_model::ClusterId,
) -> (Topics, Cursors) {
    let db = || Arc::clone(&supervisor.db);
    let supervisor = || Arc::clone(supervisor);
    let secrets = Secrets(options.secrets_key.clone());
    let replays = Arc::new(Replays::new(supervisor(), options.create_topics));
    let reconciler = Reconciler { db: db(), supervisor: supervisor(), replays };
    let dead_letters = DeadLetters { db: db(), supervisor: supervisor(), shared: Arc::default() };
    let context = BackupContext {
        options: options.backups.clone(),
        objects: Arc::clone(objects),
        cluster,
        data_dir: options.data_dir.clone(),
    };
    let backups = Arc::new(Backups::new(db(), supervisor().stopping.clone(), context));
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

fn describe_failure(failure: RecentFailure) -> logmill_wire::TaskPanics {
    let RecentFailure { task, deployment, count, age } = failure;
    logmill_wire::TaskPanics { task: task.to_owned(), deployment, count, age_ms: as_ms(age) }
}

/// Returns the error for a standalone broker that is given one shard of a cluster.
fn needs_cluster() -> Error {
    let why = "it is one shard of a cluster, and shares topics with the others; restore the backup of the whole cluster with `logmill serve --store URL --restore-from DIR`";
    let what = "a standalone broker cannot serve this log".to_owned();
    Error::State(StateError::Io { what, source: std::io::Error::other(why) })
}

/// Wraps the failure to spawn a worker thread.
fn spawn_error(source: std::io::Error) -> Error {
    Error::State(StateError::Io { what: "failed to spawn a thread".to_owned(), source })
}
