//! Injection points for tests, benchmarks and the development broker.

use std::path::PathBuf;
use std::sync::Arc;

use logmill_engine::BeforeCall;
use logmill_engine::clock::Clock;
use logmill_log::storage::Storage;
use logmill_model::{Message, Verdict};

/// A function that wraps the broker's storage in another implementation, such as one that injects
/// faults.
type WrapStorage = Arc<dyn Fn(Arc<dyn Storage>) -> Arc<dyn Storage> + Send + Sync>;

/// Replacements for parts of a broker that runs in this process, and additions to it. The default
/// changes nothing.
#[derive(Clone, Default)]
pub struct Hooks {
    pub(crate) storage: Option<WrapStorage>,
    /// The base for the log's settings, instead of their defaults. The broker's configuration still
    /// overrides those that it has.
    pub(crate) log: Option<logmill_log::Settings>,
    pub(crate) clock: Option<Clock>,
    pub(crate) before_call: Option<BeforeCall>,
    pub(crate) before_lane_poll: Option<Arc<dyn Fn() + Send + Sync>>,
    /// A shared directory for compiled modules, which replaces the cache in the data directory.
    pub(crate) shared_code_cache: Option<PathBuf>,
}

impl Hooks {
    /// Wraps the storage of the data directory, so that a test can make a step fail or kill the
    /// broker there.
    #[must_use]
    pub fn wrap_storage(
        self,
        wrap: impl Fn(Arc<dyn Storage>) -> Arc<dyn Storage> + Send + Sync + 'static,
    ) -> Self {
        Self { storage: Some(Arc::new(wrap)), ..self }
    }

    /// Sets the size of each cache of the log, in bytes, so that a test can tell a leak from a cache that fills.
    #[must_use]
    pub fn with_log_caches(mut self, bytes: usize) -> Self {
        let log = self.log.get_or_insert_default();
        log.tail_bytes = bytes;
        log.points_cache_bytes = bytes;
        self
    }

    /// Replaces the engine's clock, so that a test can open stored data at the time it was written.
    #[must_use]
    pub fn with_clock(self, clock: Clock) -> Self {
        Self { clock: Some(clock), ..self }
    }

    /// Keeps compiled modules in a directory that other processes share, instead of the data directory.
    #[must_use]
    pub fn with_shared_code_cache(self, dir: PathBuf) -> Self {
        Self { shared_code_cache: Some(dir), ..self }
    }

    /// Runs a function before each call of a consumer module, so that a test can kill the broker at
    /// a certain record.
    #[must_use]
    pub fn call_before(self, before: impl Fn(&Message) + Send + Sync + 'static) -> Self {
        self.consume_with(move |message| {
            before(message);
            None
        })
    }

    /// Runs a function each time before the task of a lane (one deployment on one partition) is
    /// polled, so that a test can make the lane panic.
    #[must_use]
    pub fn call_before_lane_poll(self, before: impl Fn() + Send + Sync + 'static) -> Self {
        Self { before_lane_poll: Some(Arc::new(before)), ..self }
    }

    /// Handles records with a function in place of a consumer's module. If it returns `None`, the
    /// module handles the record.
    #[must_use]
    pub(crate) fn consume_with(
        self,
        handle: impl Fn(&Message) -> Option<Verdict> + Send + Sync + 'static,
    ) -> Self {
        Self { before_call: Some(Arc::new(handle)), ..self }
    }
}
