//! The options with which an [`Engine`](crate::Engine), which serves one shard, is opened.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use logmill_log::{Cluster, LogStore};
use logmill_model::{QueuePolicyParser, ReaderNaming};
use logmill_runtime::lanes::breaker::PauseRequest;
use logmill_runtime::modules::in_flight::InFlightFile;
use logmill_runtime::modules::pool;
use logmill_runtime::outbox::Outbox;
use logmill_runtime::outbox::format::WebhookFormatFactory;
use logmill_runtime::supervisor::LaneServices;
use logmill_state::budget::Budgets;
use logmill_state::clock::Clock;
use logmill_state::secrets_key::Secrets;
use logmill_wasm::Runtime;
use tokio::sync::mpsc;

use crate::{BeforeCall, Error, HttpClient, SecretsKey, StateBudget, StateError, Tracer};

/// Options for opening an engine.
#[derive(Clone)]
pub struct Options {
    /// The storage that holds the log, its modules and its snapshots.
    pub log: Arc<dyn LogStore>,
    /// The data directory. Its cache of compiled modules and module state (`cache/`) can be rebuilt.
    pub data_dir: PathBuf,
    /// Whether a deploy creates the missing topics that its deployment needs.
    pub create_topics: bool,
    /// Whether producing to or reading from a missing topic creates it.
    pub topics_on_demand: bool,
    /// Whether clients without a token have all rights, unless a token named `anonymous` is stored.
    /// Meant for single-user brokers.
    pub allow_anonymous: bool,
    /// The partition count of a topic that a client creates by using it.
    pub default_partitions: u32,
    /// Whether modules are compiled in separate processes. The program must then begin with
    /// `logmill_wasm::run_if_compiler_process`.
    pub compile_in_subprocess: bool,
    /// The directory of a cache of compiled modules that other processes of this user share. If
    /// `None`, the cache is in the data directory.
    pub shared_code_cache: Option<PathBuf>,
    /// The WebAssembly runtime that all shards of a broker share, as set by
    /// [`in_cluster`](Self::in_cluster). If `None`, the engine creates its own.
    pub runtime: Option<Runtime>,
    /// The broker's source of the current time.
    pub clock: Clock,
    /// How often records are checked against retention limits, and other periodic maintenance runs.
    pub retention_interval: Duration,
    /// How long module state history is retained for replays, unless a deployment has its own setting.
    pub state_history: Duration,
    /// The time within which deleted, expired and superseded data must leave the log's storage.
    pub deletion_deadline: Duration,
    /// The schedule of backups, and their access to object stores.
    pub backups: crate::BackupOptions,
    /// The memory limit for module state, and the threshold at which that state is written to disk.
    /// All shards of a process share it.
    pub state_budget: Arc<StateBudget>,
    /// The budgets for memory that grows with traffic. All shards of a process share them.
    pub budgets: Budgets,
    /// The cluster that the log is a shard of; `None` for a standalone broker.
    pub cluster: Option<Arc<dyn Cluster>>,
    /// The key that encrypts the secrets in the log. If `None`, requests with secrets are rejected.
    pub secrets_key: Option<Arc<SecretsKey>>,
    /// The client for outgoing HTTP requests. If `None`, none are sent.
    pub http_client: Option<Arc<dyn HttpClient>>,
    /// The formats, such as that of SNS, in which webhooks can render their requests.
    pub webhook_formats: Vec<Arc<dyn WebhookFormatFactory>>,
    /// The parser for the access policies of queues. If `None`, queues cannot have such a policy.
    pub queue_policy_parser: Option<QueuePolicyParser>,
    /// The rules by which the protocols name the queues and other readers of their topics.
    pub reader_namings: &'static [ReaderNaming],
    /// The receiver of tracing spans. If `None`, tracing is disabled.
    pub tracer: Option<Arc<dyn Tracer>>,
    /// A hook for tests and benchmarks, which is called before each call of a consumer module, on
    /// the same thread.
    pub before_call: Option<BeforeCall>,
    /// A hook for tests, which is called before the task of a lane is polled, so that a test can
    /// make it panic there.
    pub before_lane_poll: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl Options {
    /// The default of [`deletion_deadline`](Self::deletion_deadline).
    pub const DELETION_DEADLINE: Duration = Duration::from_secs(14 * 24 * 3600);

    /// Returns the options of a standalone engine without secrets, outgoing HTTP or tracing, which
    /// compiles modules in this process.
    #[must_use]
    pub fn new(log: Arc<dyn LogStore>, data_dir: PathBuf) -> Self {
        Self {
            log,
            data_dir,
            create_topics: true,
            topics_on_demand: false,
            allow_anonymous: false,
            default_partitions: 1,
            compile_in_subprocess: false,
            shared_code_cache: None,
            runtime: None,
            clock: Clock::machine(),
            retention_interval: Duration::from_secs(1),
            state_history: Duration::from_secs(3600),
            deletion_deadline: Self::DELETION_DEADLINE,
            backups: crate::BackupOptions::default(),
            state_budget: StateBudget::new(
                StateBudget::default_memory_bytes(),
                StateBudget::CHECKPOINT_BYTES,
            ),
            budgets: Budgets::default(),
            cluster: None,
            secrets_key: None,
            http_client: None,
            webhook_formats: Vec::new(),
            queue_policy_parser: None,
            reader_namings: &[],
            tracer: None,
            before_call: None,
            before_lane_poll: None,
        }
    }

    /// Makes these the options that all shards of a broker in `cluster` have in common: they share
    /// one WebAssembly runtime, and one cache of compiled modules in this data directory.
    ///
    /// # Errors
    /// [`Error::Wasm`] if this machine cannot run modules, or the cache cannot be created.
    pub fn in_cluster(mut self, cluster: Arc<dyn Cluster>) -> Result<Self, Error> {
        self.cluster = Some(cluster);
        self.runtime = Some(self.runtime()?);
        Ok(self)
    }

    /// Returns the directory in which the engine caches module state. It may be deleted while the
    /// engine is not open.
    #[must_use]
    pub fn state_cache_dir(&self) -> PathBuf {
        self.data_dir.join("cache/state")
    }

    /// Returns the shared Wasm runtime, or creates one with its compilation cache.
    pub(crate) fn runtime(&self) -> Result<Runtime, Error> {
        if let Some(runtime) = &self.runtime {
            return Ok(runtime.clone());
        }
        let shared = self.shared_code_cache.clone();
        Runtime::new(logmill_wasm::Settings {
            is_cache_shared: shared.is_some() || self.cluster.is_some(),
            cache: Some(shared.unwrap_or_else(|| self.data_dir.join("cache"))),
            compile_in_subprocess: self.compile_in_subprocess,
            between_ticks: Some(pool::yield_if_preempted),
            before_growth: Some(pool::wait_for_memory),
            ..logmill_wasm::Settings::default()
        })
        .map_err(|error| Error::Wasm(error.into()))
    }

    /// Builds the services that all lanes of the engine share. `in_flight` records which module
    /// calls are running, in case one crashes the process, and `pauses` receives requests to pause
    /// a failing deployment.
    pub(crate) fn lane_services(
        &self,
        in_flight: InFlightFile,
        pauses: mpsc::Sender<PauseRequest>,
    ) -> LaneServices {
        LaneServices {
            in_flight: Arc::new(in_flight),
            outbox: Arc::new(Outbox::new(
                self.http_client.clone(),
                Secrets(self.secrets_key.clone()),
                self.webhook_formats.clone(),
            )),
            queue_policy_parser: self.queue_policy_parser,
            before_call: self.before_call.clone(),
            before_lane_poll: self.before_lane_poll.clone(),
            tracer: self.tracer.clone(),
            pauses,
        }
    }

    /// Creates the data directory if it is missing, as it is for a shard that a broker of a cluster
    /// opens for the first time.
    pub(crate) fn create_data_dir(&self) -> Result<(), Error> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.data_dir);
        let what = format!("failed to create {}", self.data_dir.display());
        created.map_err(|source| Error::State(StateError::Io { what, source }))
    }
}
