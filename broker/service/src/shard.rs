//! A shard that this broker serves.

use logmill_engine::Engine;
use logmill_model::{Epoch, ShardId, Timestamp};
use logmill_wire::Fault;
use tokio::sync::watch;

use crate::time_index::TimeIndexes;

/// The stage of a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Accepting work.
    Serving,
    /// Rejecting new work and draining in-flight work.
    Stopping,
    /// All work has completed, and the last responses are being sent.
    Settled,
}

/// A shard that this broker serves.
pub struct Shard {
    pub(crate) engine: Engine,
    pub(crate) time_indexes: TimeIndexes,
    phase: watch::Receiver<Phase>,
}

impl Shard {
    /// Serves an engine until `phase` advances.
    pub fn new(engine: Engine, phase: watch::Receiver<Phase>) -> Self {
        Self { engine, time_indexes: TimeIndexes::default(), phase }
    }

    /// The shard's ID.
    pub fn id(&self) -> ShardId {
        self.engine.shard()
    }

    /// The epoch of this ownership.
    pub fn epoch(&self) -> Epoch {
        self.engine.epoch()
    }

    /// The broker's time.
    pub fn now(&self) -> Timestamp {
        self.engine.now()
    }

    /// Waits until the shard accepts no new work.
    pub async fn stopping(&self) {
        self.reaches(Phase::Stopping).await;
    }

    /// Waits for a part of a request, unless the shard stops before it is done.
    pub async fn unless_stopping<T>(&self, work: impl Future<Output = T>) -> Result<T, Fault> {
        tokio::select! {
            biased;
            () = self.stopping() => Err(Fault::shutting_down()),
            done = work => Ok(done),
        }
    }

    /// Waits until all accepted work has its outcome.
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
