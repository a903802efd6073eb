//! A shard that this broker serves, and the phases of its shutdown.
//!
//! A *shard* is a log with one owning broker, and its *engine* runs requests. A shard stops when
//! the broker shuts down, or hands it off to another broker.

use logmill_engine::Engine;
use logmill_model::{Epoch, ShardId, Timestamp};
use logmill_wire::Fault;
use tokio::sync::watch;

use crate::time_index::TimeIndexes;

/// The progress of the shutdown of a shard or of the whole process. The phases only advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// No shutdown has begun, and new work is accepted.
    Serving,
    /// New work is rejected, while the work in flight completes.
    Stopping,
    /// All work has completed, and the last responses are being sent.
    Settled,
}

/// A shard that this broker owns and has opened.
pub struct Shard {
    pub(crate) engine: Engine,
    pub(crate) time_indexes: TimeIndexes,
    phase: watch::Receiver<Phase>,
}

impl Shard {
    /// Creates a shard that serves requests with `engine` until `phase` advances.
    pub fn new(engine: Engine, phase: watch::Receiver<Phase>) -> Self {
        Self { engine, time_indexes: TimeIndexes::default(), phase }
    }

    /// The shard's ID.
    pub fn id(&self) -> ShardId {
        self.engine.shard()
    }

    /// The epoch in which this broker owns the shard. Each change of ownership has a higher one.
    pub fn epoch(&self) -> Epoch {
        self.engine.epoch()
    }

    /// The current time on the broker's clock.
    pub fn now(&self) -> Timestamp {
        self.engine.now()
    }

    /// Waits until the shard accepts no new work.
    pub async fn stopping(&self) {
        self.reaches(Phase::Stopping).await;
    }

    /// Awaits `work`, unless the shard stops first.
    ///
    /// # Errors
    /// Shutting down, if the shard is or becomes stopping before `work` is done.
    pub async fn unless_stopping<T>(&self, work: impl Future<Output = T>) -> Result<T, Fault> {
        tokio::select! {
            biased;
            () = self.stopping() => Err(Fault::shutting_down()),
            done = work => Ok(done),
        }
    }

    /// Waits until the shard has stopped, and all work that it had accepted has its outcome.
    pub async fn settled(&self) {
        self.reaches(Phase::Settled).await;
    }

    async fn reaches(&self, phase: Phase) {
        // Fails if the server was dropped, which counts as reaching every phase.
        let _ = self.phase.clone().wait_for(|now| *now >= phase).await;
    }

    /// Whether the shard accepts no new work.
    pub fn is_stopping(&self) -> bool {
        *self.phase.borrow() >= Phase::Stopping
    }
}
