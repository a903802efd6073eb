//! Injection points for tests, benchmarks and the development broker.

use std::path::PathBuf;
use std::sync::Arc;

use logmill_engine::BeforeCall;
use logmill_engine::clock::Clock;
use logmill_log::storage::Storage;
use logmill_model::{Message, Verdict};

type WrapStorage = Arc<dyn Fn(Arc<dyn Storage>) -> Arc<dyn Storage> + Send + Sync>;

/// Replacements for parts of the broker, and additions to it.
#[derive(Clone, Default)]
pub struct Hooks {
    pub(crate) storage: Option<WrapStorage>,
    /// Replaces the defaults for the settings of the log that the configuration does not have.
    pub(crate) log: Option<logmill_log::Settings>,
    pub(crate) clock: Option<Clock>,
    pub(crate) before_call: Option<BeforeCall>,
    pub(crate) before_lane_poll: Option<Arc<dyn Fn() + Send + Sync>>,
    /// Replaces the cache of compiled modules in the data directory.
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
        (log.tail_bytes, log.points_cache_bytes) = (bytes, bytes);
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

    /// Runs a function before each call of a consumer, so that a test can kill the broker at a
    /// record.
    #[must_use]
    pub fn call_before(self, before: impl Fn(&Message) + Send + Sync + 'static) -> Self {
        self.consume_with(move |message| {
            before(message);
            None
        })
    }

    /// Runs a function before the task of a lane is polled, so that a test can make the lane panic.
    #[must_use]
    pub fn call_before_lane_poll(self, before: impl Fn() + Send + Sync + 'static) -> Self {
        Self { before_lane_poll: Some(Arc::new(before)), ..self }
    }

    /// Handles records in place of a consumer's module, unless the function returns None.
    #[must_use]
    pub(crate) fn consume_with(
        self,
        handle: impl Fn(&Message) -> Option<Verdict> + Send + Sync + 'static,
    ) -> Self {
        Self { before_call: Some(Arc::new(handle)), ..self }
    }
}
