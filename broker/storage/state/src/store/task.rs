//! Flushes module state, writes its checkpoints, and removes what deleted deployments leave behind.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::DeploymentSet;
use logmill_log::Objects;
use logmill_model::{ClusterId, DeploymentId, DeploymentName, PartitionId, World};
use metrics::{counter, gauge};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Doubt;
use super::checkpoint::{self, FAILURES, WRITTEN};
use super::recovery::REBUILDS;
use crate::Error;
use crate::cache::budget::StateBudget;
use crate::cache::deployment::DeploymentState;
use crate::cache::{Cache, FLUSHES, HITS, MISSES, blocking, disk, unique_name};
use crate::database::Database;

const CHECK_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// How often checkpoints that have left the history are removed.
const SWEEP_EVERY: Duration = Duration::from_secs(3600);

/// The consumers of a shard, by their partitions of `_state`.
type Consumers = BTreeMap<PartitionId, (DeploymentName, DeploymentId)>;

/// The background work for the module state of a shard.
#[derive(Clone)]
pub struct StateTask {
    db: Arc<Database>,
    cache: Arc<Cache>,
}

impl StateTask {
    /// Lets the states of `db` keep their caches in `dir`, and their checkpoints in `objects`. Call it
    /// before any is recovered, and then [`run`](Self::run).
    pub fn new(
        db: Arc<Database>,
        objects: Arc<dyn Objects>,
        cluster: ClusterId,
        dir: PathBuf,
        budget: Arc<StateBudget>,
    ) -> Self {
        let (log, space) = (Arc::clone(&db.log), db.committer.watch_disk_level());
        let scratch = unique_name("scratch");
        let cache = Cache { budget, dir, scratch, log, objects, cluster, space };
        let cache = Arc::clone(db.cache.get_or_init(|| Arc::new(cache)));
        Self { db, cache }
    }

    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        // Supervised separately, so that a panic of one does not drop a flush.
        let flushing = self.db.tasks.supervise("state flushes", &stop, || self.flush_until(&stop));
        let maintaining = self.db.tasks.supervise("state checkpoints", &stop, || self.maintain());
        tokio::join!(flushing, stop.run_until_cancelled(Box::pin(maintaining)));
    }

    async fn flush_until(&self, stop: &CancellationToken) {
        let mut wanted = self.cache.budget.wanted.subscribe();
        while stop.run_until_cancelled(timeout(CHECK_EVERY, wanted.changed())).await.is_some() {
            self.flush_due().await;
        }
    }

    /// Brings all files up to date and closes them. Call it after the lanes and [`run`](Self::run) have stopped.
    pub async fn close(&self) {
        for (partition, state) in self.states() {
            if state.progress().has_tail {
                flush(partition, &state).await;
            }
            if let Err(error) = state.retire().await {
                tracing::warn!(%partition, %error, "failed to close the cache of module state");
            }
        }
    }

    fn states(&self) -> Vec<(PartitionId, Arc<DeploymentState>)> {
        self.db.states.lock().iter().map(|(id, state)| (*id, Arc::clone(state))).collect()
    }

    pub(super) async fn flush_due(&self) {
        let mut states = self.states();
        states.retain(|(_, state)| state.needs_flush());
        states.sort_by_cached_key(|(_, state)| Reverse(state.progress().memory));
        for (partition, state) in states {
            if state.needs_flush() {
                flush(partition, &state).await;
                self.cache.budget.flushed.send_replace(());
            }
        }
    }

    async fn maintain(&self) {
        let mut known = Consumers::new();
        let mut revision = None;
        let mut sizes = Sizes::default();
        let mut sweep_at = Instant::now();
        let mut checkpoint_at = Instant::now();
        loop {
            sleep(CHECK_EVERY).await;
            // The catalog may lack deployments.
            if self.db.quarantine.everything().is_some() {
                continue;
            }
            let current = Some((self.db.views.catalog().end(), self.db.states.lock().len()));
            if std::mem::replace(&mut revision, current) != current {
                let consumers = self.consumers();
                for (partition, (name, _)) in &known {
                    if !consumers.contains_key(partition) {
                        sizes.remove(name);
                        sweep_at = Instant::now();
                    }
                }
                // A deployment may have been created and deleted since the last round.
                if self.states().iter().any(|(partition, _)| !self.is_deployed(*partition)) {
                    sweep_at = Instant::now();
                }
                known = consumers;
            }
            self.record_metrics(&known, &mut sizes);
            if Instant::now() >= checkpoint_at && !self.write_checkpoints().await {
                checkpoint_at = Instant::now() + RETRY_AFTER;
            }
            if Instant::now() >= sweep_at {
                let swept = self.sweep().await;
                sweep_at = Instant::now() + if swept.is_ok() { SWEEP_EVERY } else { RETRY_AFTER };
                if let Err(error) = swept {
                    tracing::warn!(%error, "failed to remove unused copies of module state; will retry");
                }
            }
        }
    }

    /// Whether a state partition belongs to a deployment of any kind, since a deploy also loads the empty state of a binding.
    fn is_deployed(&self, partition: PartitionId) -> bool {
        self.db.views.catalog().deployment_name(DeploymentId(partition.index.into())).is_some()
    }

    fn consumers(&self) -> Consumers {
        let catalog = self.db.views.catalog();
        let mut consumers = Consumers::new();
        for (name, record) in catalog.deployments_in(DeploymentSet::Modules) {
            let partition =
                PartitionId::state_of(record.id).filter(|_| record.world == World::Consumer);
            consumers.extend(partition.map(|partition| (partition, (name.clone(), record.id))));
        }
        consumers
    }

    fn record_metrics(&self, consumers: &Consumers, sizes: &mut Sizes) {
        for name in [HITS, MISSES, FLUSHES, REBUILDS, WRITTEN, FAILURES] {
            counter!(name).increment(0);
        }
        for (partition, state) in self.states() {
            if let Some((name, _)) = consumers.get(&partition) {
                sizes.set(name, size(&state));
            }
        }
    }

    /// Writes the checkpoints that are due; returns false if one has failed.
    pub(super) async fn write_checkpoints(&self) -> bool {
        let mut is_done = true;
        for (partition, state) in self.states() {
            let changed = state.progress().since_checkpoint;
            let is_due = changed > self.cache.budget.checkpoint_bytes && changed >= size(&state);
            if !is_due || !state.is_ready() || self.cache.check_space().is_err() {
                continue;
            }
            let written = checkpoint::write(&self.cache, &state, partition).await;
            let pruned = self.prune(Some(partition)).await;
            if let Err(error) = written.and(pruned) {
                checkpoint::report(partition, "failed to write a checkpoint", &error);
                is_done = false;
            }
        }
        is_done
    }

    /// Removes the checkpoints that are not needed, of one partition or of all.
    async fn prune(&self, only: Option<PartitionId>) -> Result<(), Error> {
        let mut objects = checkpoint::list(&self.cache).await?;
        // Those of a new owner would not match this log.
        if let Some(confirmed) = self.db.log.confirm().filter(|_| !objects.is_empty()) {
            confirmed.await?;
        }
        let consumers = self.consumers();
        objects.retain(|partition, _| only.is_none_or(|only| only == *partition));
        for (partition, objects) in objects {
            let since =
                consumers.get(&partition).map(|(_, id)| self.db.state_history.needed_since(*id));
            checkpoint::prune(&self.cache, partition, objects, since).await?;
        }
        Ok(())
    }

    /// Removes the caches of deleted deployments and of earlier replays, and unneeded checkpoints.
    pub(super) async fn sweep(&self) -> Result<(), Error> {
        for (partition, state) in self.states() {
            if !self.is_deployed(partition) {
                self.db.states.lock().remove(&partition);
                state.retire().await?;
            }
        }
        let task = self.clone();
        blocking(move || {
            // The catalog is read after a directory was found, so that it has its deployment.
            let is_used = |prefix: &str| {
                prefix == task.cache.scratch
                    || task.consumers().keys().any(|used| used.index.to_string() == prefix)
            };
            disk::remove(&task.cache.dir, |prefix| !is_used(prefix));
            Ok(())
        })
        .await?;
        self.prune(None).await
    }
}

/// Flushes a state, unless it is being recovered, which flushes by itself.
async fn flush(partition: PartitionId, state: &Arc<DeploymentState>) {
    let Ok(_writer) = state.writer.try_lock() else { return };
    if !state.is_ready() || state.is_retired() {
        return;
    }
    // After a panic, the next flush would overwrite the changes that this one has taken.
    let doubt = Doubt(state);
    let flushed = state.flush().await;
    std::mem::forget(doubt);
    match flushed {
        // Lanes report a full disk when they have to wait.
        Ok(()) | Err(Error::DiskFull) => {}
        Err(error) => tracing::warn!(%partition, %error, "failed to flush module state"),
    }
}

fn size(state: &Arc<DeploymentState>) -> u64 {
    state.all().iter().map(|(_, lane)| lane.bytes()).sum()
}

/// This shard's part of the reported size of each state. A broker may own several shards of a deployment.
#[derive(Default)]
struct Sizes(BTreeMap<DeploymentName, u64>);

impl Sizes {
    fn remove(&mut self, name: &DeploymentName) {
        self.set(name, 0);
        self.0.remove(name);
    }

    fn set(&mut self, name: &DeploymentName, bytes: u64) {
        if self.0.get(name) == Some(&bytes) {
            return;
        }
        let before = self.0.insert(name.clone(), bytes);
        gauge!("logmill_deployment_state_bytes", "deployment" => name.to_string())
            .increment(bytes as f64 - before.unwrap_or(0) as f64);
    }
}

impl Drop for Sizes {
    fn drop(&mut self) {
        while let Some(name) = self.0.keys().next().cloned() {
            self.remove(&name);
        }
    }
}
