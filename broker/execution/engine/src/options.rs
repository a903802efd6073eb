//! The options of an engine.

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
    /// Holds the log, its modules and its snapshots.
    pub log: Arc<dyn LogStore>,
    /// The data directory. Its cache of compiled modules and module state (`cache/`) can be rebuilt.
    pub data_dir: PathBuf,
    /// Whether `deploy` creates the topics that a deployment needs.
    pub create_topics: bool,
    /// Whether producing to or reading from a missing topic creates it.
    pub topics_on_demand: bool,
    /// Whether clients without a token have all rights, unless a token `anonymous` is stored. For single-user
    /// brokers.
    pub allow_anonymous: bool,
    /// The partition count of a topic that a client creates by using it.
    pub default_partitions: u32,
    /// Whether modules are compiled in separate processes. The program must then begin with
    /// `logmill_wasm::run_if_compiler_process`.
    pub compile_in_subprocess: bool,
    /// A cache of compiled modules that other processes of this user share. If `None`, it is in the data directory.
    pub shared_code_cache: Option<PathBuf>,
    /// The compiler that the shards of a broker share, set by [`in_cluster`](Self::in_cluster). If
    /// `None`, the engine has its own.
    pub runtime: Option<Runtime>,
    /// The clock.
    pub clock: Clock,
    /// How often retention runs.
    pub retention_interval: Duration,
    /// How long module state history is retained for replays, unless a deployment has its own setting.
    pub state_history: Duration,
    /// The memory for module state, and when it is written to disk. The shards of a process share it.
    pub state_budget: Arc<StateBudget>,
    /// The memory that grows with traffic. The shards of a process share it.
    pub budgets: Budgets,
    /// The cluster that the log is a shard of.
    pub cluster: Option<Arc<dyn Cluster>>,
    /// Encrypts the secrets stored in the log. If `None`, secrets are rejected.
    pub secrets_key: Option<Arc<SecretsKey>>,
    /// Sends outgoing HTTP requests. If `None`, none are sent.
    pub http_client: Option<Arc<dyn HttpClient>>,
    /// The formats that webhooks can have.
    pub webhook_formats: Vec<Arc<dyn WebhookFormatFactory>>,
    /// Parses the access policies of queues. If `None`, queues cannot have one.
    pub queue_policy_parser: Option<QueuePolicyParser>,
    /// How the protocols name the readers of their topics.
    pub reader_namings: &'static [ReaderNaming],
    /// Receives tracing spans. If `None`, tracing is disabled.
    pub tracer: Option<Arc<dyn Tracer>>,
    /// For tests and benchmarks: called before each call of a consumer, on the same thread.
    pub before_call: Option<BeforeCall>,
    /// For tests: called before the task of a lane is polled, so that it can panic there.
    pub before_lane_poll: Option<Arc<dyn Fn() + Send + Sync>>,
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
            allow_anonymous: false,
            default_partitions: 1,
            compile_in_subprocess: false,
            shared_code_cache: None,
            runtime: None,
            clock: Clock::machine(),
            retention_interval: Duration::from_secs(1),
            state_history: Duration::from_secs(3600),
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

    /// The options that all shards of a broker have in common: they share one compiler, and one cache
    /// of compiled modules in this data directory.
    ///
    /// # Errors
    /// [`Error::Wasm`] if this machine cannot run modules, or the cache cannot be created.
    pub fn in_cluster(mut self, cluster: Arc<dyn Cluster>) -> Result<Self, Error> {
        self.cluster = Some(cluster);
        self.runtime = Some(self.runtime()?);
        Ok(self)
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

    /// Creates the directory of local files, which a further shard of a cluster does not have yet.
    pub(crate) fn create_data_dir(&self) -> Result<(), Error> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.data_dir);
        let what = format!("failed to create {}", self.data_dir.display());
        created.map_err(|source| Error::State(StateError::Io { what, source }))
    }
}
