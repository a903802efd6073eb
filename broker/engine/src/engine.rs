//! Opens the engine, starts its background tasks and shuts it down.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use logmill_log::{CleanerStats, Cluster, LogStore, Objects, OpenLog, Recovered};
use logmill_model::internal::UpgradePoint;
use logmill_model::{Csn, Epoch, Message, ShardId, Verdict};
use logmill_wasm::CancelFlag;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::backup::Backups;
use crate::clock::Clock;
use crate::deployments::handle_pause_requests;
use crate::groups::Groups;
use crate::limits::{ALARMS_MAX, CONTROL_WAIT_MAX};
use crate::maintenance::snapshots::SnapshotTask;
use crate::maintenance::{self, expired, retention};
use crate::modules::crash_reports::{self, InFlight};
use crate::modules::in_flight::InFlightFile;
use crate::modules::{Modules, runtime_of};
use crate::outbox::HttpClient;
use crate::recovery::{RecoveredState, recover};
use crate::replay::Replays;
use crate::secrets_key::SecretsKey;
use crate::services::{Services, Started};
use crate::spans::Tracer;
use crate::supervisor::{Deployments, LaneServices};
use crate::upgrade::add_secrets;
use crate::{Error, directory};

/// A hook that runs on each record before its consumer. A returned verdict replaces the call.
pub type BeforeCall = Arc<dyn Fn(&Message) -> Option<Verdict> + Send + Sync>;

/// Options for opening an engine.
#[derive(Clone)]
pub struct Options {
    /// Holds the log, its modules and its snapshots.
    pub log: Arc<dyn LogStore>,
    /// The data directory. Its cache of compiled modules (`cache/`) can be rebuilt.
    pub data_dir: PathBuf,
    /// Whether `deploy` creates the topics that a deployment needs.
    pub create_topics: bool,
    /// Whether producing to or reading from a missing topic creates it.
    pub topics_on_demand: bool,
    /// Whether modules are compiled in separate processes. The program must then begin with
    /// `logmill_wasm::run_if_compiler_process`.
    pub compile_in_subprocess: bool,
    /// The clock.
    pub clock: Clock,
    /// How often retention runs.
    pub retention_interval: Duration,
    /// How long module state history is retained for replays.
    pub state_history: Duration,
    /// The cluster that the log is a shard of.
    pub cluster: Option<Arc<dyn Cluster>>,
    /// Encrypts the secrets stored in the log. If `None`, secrets are rejected.
    pub secrets_key: Option<Arc<SecretsKey>>,
    /// Sends outgoing HTTP requests. If `None`, none are sent.
    pub http_client: Option<Arc<dyn HttpClient>>,
    /// Receives tracing spans. If `None`, tracing is disabled.
    pub tracer: Option<Arc<dyn Tracer>>,
    /// For tests and benchmarks: called before each call of a consumer, on the same thread.
    pub before_call: Option<BeforeCall>,
}

impl Options {
    /// The options of a standalone engine without secrets, outgoing HTTP or tracing, which compiles
    /// modules in this process.
    #[must_use]
    pub fn new(log: Arc<dyn LogStore>, data_dir: PathBuf) -> Self {
        Self {
            log,
            data_dir,
            create_topics: true,
            topics_on_demand: false,
            compile_in_subprocess: false,
            clock: Clock::machine(),
            retention_interval: Duration::from_secs(1),
            state_history: Duration::from_secs(3600),
            cluster: None,
            secrets_key: None,
            http_client: None,
            tracer: None,
            before_call: None,
        }
    }
}

/// A handle to the engine. All clones share one engine.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

/// A handle for background tasks that doesn't keep the engine alive.
pub(crate) struct WeakEngine(Weak<Inner>);

impl WeakEngine {
    pub(crate) fn upgrade(&self) -> Option<Engine> {
        self.0.upgrade().map(Engine)
    }
}

struct Inner {
    options: Options,
    services: Arc<Services>,
    modules: Arc<Modules>,
    deployments: Arc<Deployments>,
    replays: Replays,
    groups: Groups,
    /// The number of the last member id.
    last_member: AtomicU64,
    /// Whether clients without a token have all rights.
    allows_anonymous: AtomicBool,
    snapshot_task: SnapshotTask,
    backups: Backups,
    cleaner: watch::Receiver<CleanerStats>,
    recovered: Recovered,
    started: Instant,
    fatal: watch::Receiver<Option<String>>,
    /// Set when the engine is shut down. Also cancels the `init` of modules that are being deployed.
    stopping: CancelFlag,
    /// Stops the background tasks.
    stop: watch::Sender<bool>,
    background: Mutex<Vec<JoinHandle<()>>>,
}

impl Engine {
    /// Opens the log, recovers all state from it and starts the deployments. Call it inside a Tokio runtime.
    /// Returns after the log was read.
    ///
    /// # Errors
    /// [`Error::Log`] if the data directory cannot be used; nothing in it was changed. [`Error::Wasm`];
    /// [`Error::Io`].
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
        let (opened, recovered_state) = recover(&*options.log, on_fatal).await?;
        let runtime = runtime_of(&options)?;
        let objects = options.log.objects();
        let named = recovered_state.views.catalog.snapshot().modules();
        let modules = Modules::open(Arc::clone(&objects), runtime, &named).await?;
        let crashed = match options.log.is_shared() {
            true => crash_reports::take(&*objects).await,
            false => BTreeMap::new(),
        };
        let modules = (Arc::new(modules), objects, crashed);
        let engine = Self::start(options, opened, recovered_state, modules, fatal, started)?;
        let point = UpgradePoint { csn: engine.durable_csn(), time: engine.recovered().last_time };
        add_secrets(engine.services(), point).await?;
        engine.start_deployments();
        Ok(engine)
    }

    fn start(
        options: Options,
        opened: OpenLog,
        recovered_state: RecoveredState,
        (modules, objects, crashed): (Arc<Modules>, Arc<dyn Objects>, InFlight),
        fatal: watch::Receiver<Option<String>>,
        started: Instant,
    ) -> Result<Self, Error> {
        let read_bytes = recovered_state.read_bytes;
        options.clock.resume(&options.data_dir, opened.recovered.last_time);
        let clock = options.clock.clone();
        let history = options.state_history;
        let started_parts =
            Services::start(opened, recovered_state, clock, history, options.cluster.clone())
                .map_err(spawn_error)?;
        let Started { services, recovered, maintenance } = started_parts;
        let (alarm, alarms) = mpsc::channel(ALARMS_MAX);
        // The open log holds the lock of the data directory.
        let in_flight =
            InFlightFile::open(&options.data_dir, services.pool.workers_max()).with_found(crashed);
        let lanes = LaneServices::new(&options, in_flight, alarm);
        let deployments = Deployments::new(Arc::clone(&services), Arc::clone(&modules), lanes);
        let replays = Replays::new(Arc::clone(&services), Arc::clone(&modules));
        let snapshot_task = SnapshotTask::new(Arc::clone(&services), objects, recovered.cluster);
        let (stop, stopped) = watch::channel(false);
        let interval = options.retention_interval;
        let retention = retention::run(Arc::clone(&services), interval, stopped.clone());
        let sweep = expired::run(Arc::clone(&services), interval, stopped.clone());
        let cleaner = maintenance.watch();
        let host = Arc::clone(&services);
        let background = vec![
            snapshot_task.start(read_bytes, stopped.clone()),
            tokio::spawn(retention),
            tokio::spawn(sweep),
            tokio::spawn(maintenance.run(host, stopped.clone())),
            tokio::spawn(directory::follow::run(Arc::clone(&services), stopped.clone())),
        ];
        let engine = Self(Arc::new(Inner {
            options,
            replays,
            groups: Groups::default(),
            last_member: AtomicU64::new(0),
            allows_anonymous: AtomicBool::new(false),
            snapshot_task,
            backups: Backups::default(),
            cleaner,
            stop,
            background: Mutex::new(background),
            services,
            modules,
            deployments,
            recovered,
            started,
            fatal,
            stopping: CancelFlag::default(),
        }));
        let pauses = tokio::spawn(handle_pause_requests(engine.weak(), alarms, stopped.clone()));
        let mut background = engine.0.background.lock();
        background.push(pauses);
        background.extend(upkeep::start(&engine, &stopped));
        drop(background);
        Ok(engine)
    }

    /// Compiles and starts deployments in the background, so that producers don't wait for a slow
    /// compilation.
    fn start_deployments(&self) {
        let catalog = self.services().views.catalog();
        self.deployments().announce(&catalog);
        self.resume_replays();
        let engine = self.clone();
        tokio::spawn(async move {
            for (name, _) in catalog.deployments() {
                if let Some(version) = catalog.active_version(name) {
                    // Compile before taking the lock; `activate` reports errors.
                    let _ = engine.0.modules.get(version.digest).await;
                }
                let _control = engine.deployments().control.lock(name).await;
                if engine.is_stopping() {
                    return;
                }
                engine.deployments().start(name).await;
            }
        });
    }

    pub(crate) fn weak(&self) -> WeakEngine {
        WeakEngine(Arc::downgrade(&self.0))
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.0.stopping.is_canceled()
    }

    pub(crate) fn stopping(&self) -> &CancelFlag {
        &self.0.stopping
    }

    pub(crate) fn services(&self) -> &Services {
        &self.0.services
    }

    pub(crate) fn shared_services(&self) -> Arc<Services> {
        Arc::clone(&self.0.services)
    }

    pub(crate) fn shared_modules(&self) -> Arc<Modules> {
        Arc::clone(&self.0.modules)
    }

    pub(crate) fn deployments(&self) -> &Deployments {
        &self.0.deployments
    }

    pub(crate) fn replays(&self) -> &Replays {
        &self.0.replays
    }

    pub(crate) fn groups(&self) -> &Groups {
        &self.0.groups
    }

    /// Gives clients without a token all rights, until the engine is closed. For brokers of a single user.
    pub fn allow_anonymous(&self) {
        self.0.allows_anonymous.store(true, Ordering::Relaxed);
    }

    pub(crate) fn allows_anonymous(&self) -> bool {
        self.0.allows_anonymous.load(Ordering::Relaxed)
    }

    /// Returns a unique ID for a new group member.
    pub(crate) fn new_member_id(&self) -> String {
        let number = self.0.last_member.fetch_add(1, Ordering::Relaxed) + 1;
        format!("{}-{number}", self.epoch())
    }

    pub(crate) fn backups(&self) -> &Backups {
        &self.0.backups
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
        self.0.services.log.durable_csn()
    }

    /// The log's statistics.
    #[must_use]
    pub fn log_stats(&self) -> logmill_log::Stats {
        self.0.services.log.stats()
    }

    /// Watches the cleaner's progress and backlog.
    #[must_use]
    pub fn watch_cleaner(&self) -> watch::Receiver<CleanerStats> {
        self.0.cleaner.clone()
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.0.started.elapsed()
    }

    /// Checks that the engine accepts work.
    ///
    /// # Errors
    /// A user-facing reason why the engine is not ready.
    pub fn ready(&self) -> Result<(), String> {
        match self.failure() {
            Some(why) => Err(format!("the journal has failed: {why}")),
            None if self.is_stopping() => Err("the broker is shutting down".to_owned()),
            None => Ok(()),
        }
    }

    fn failure(&self) -> Option<String> {
        if let Some(why) = &*self.0.fatal.borrow() {
            return Some(why.clone());
        }
        let exited = self.0.fatal.has_changed().is_err();
        (exited && !self.is_stopping()).then(|| "its thread has exited".to_owned())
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

    /// Shuts down: lanes settle and commit the records in flight, the sequencer closes, and the journal is
    /// sealed after the last proposed commit.
    ///
    /// # Errors
    /// [`Error::Log`] if the journal could not be closed cleanly. Acknowledged records are safe.
    pub async fn shutdown(&self) -> Result<(), Error> {
        self.0.stopping.cancel();
        // A deploy that takes longer finds the sequencer closed.
        let _control = timeout(CONTROL_WAIT_MAX, self.0.deployments.control.lock_all()).await;
        self.0.replays.stop_all().await;
        self.0.deployments.stop().await;
        self.0.stop.send_replace(true);
        let background = std::mem::take(&mut *self.0.background.lock());
        for task in background {
            // A task that panicked has already logged it.
            let _ = task.await;
        }
        self.0.snapshot_task.save().await;
        self.0.services.pool.close();
        self.0.services.front_pool.close();
        self.0.deployments.lane_services().in_flight.remove();
        self.0.services.sequencer.close().await
    }
}

fn spawn_error(source: std::io::Error) -> Error {
    Error::Io { what: "failed to spawn a thread".to_owned(), source }
}
