//! The background task for the module state of a shard.
//!
//! The task *flushes* changes from memory to local files, writes *checkpoints* of large states as
//! objects next to the log, and *sweeps*: it removes the files and checkpoints that are no longer
//! needed, such as those of deleted deployments.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::DeploymentSet;
use logmill_log::Objects;
use logmill_model::{ClusterId, DeploymentId, DeploymentName, PartitionId, World};
use metrics::{counter, gauge};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::InvalidateOnDrop;
use super::checkpoint::{self, Checkpoint, FAILURES, WRITTEN};
use super::recovery::REBUILDS;
use crate::Error;
use crate::cache::budget::StateBudget;
use crate::cache::deployment::DeploymentState;
use crate::cache::{Cache, FLUSHES, HITS, MISSES, StateUnavailable, disk, unique_name, with_disk};
use crate::database::Database;

/// How often the task checks whether a flush, a checkpoint or a sweep is due.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long the task waits after a failed checkpoint or sweep before it tries again.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// How often the task sweeps, to remove checkpoints that are older than the retained state history.
/// Deleting a deployment triggers a sweep at once.
const SWEEP_EVERY: Duration = Duration::from_secs(3600);

/// The consumer deployments of a shard, keyed by the partition of `_state` that stores their module
/// state.
type Consumers = BTreeMap<PartitionId, (DeploymentName, DeploymentId)>;

/// The background task that flushes and checkpoints the module state of a shard.
#[derive(Clone)]
pub struct StateTask {
    db: Arc<Database>,
    cache: Arc<Cache>,
    /// Locked while checkpoints are written or pruned, since pruning would remove the parts of one
    /// that is being written.
    checkpoints: Arc<Mutex<()>>,
}

impl StateTask {
    /// Creates the task, and configures the module states of `db` to keep their cache files in
    /// `dir` and their checkpoints in `objects`.
    ///
    /// Call this function before any state is recovered, and then call [`start`](Self::start).
    pub fn new(
        db: Arc<Database>,
        objects: Arc<dyn Objects>,
        cluster: ClusterId,
        dir: PathBuf,
        budget: Arc<StateBudget>,
    ) -> Self {
        let log = Arc::clone(&db.log);
        let space = db.committer.watch_disk_level();
        let scratch = unique_name("scratch");
        let cache = Cache { budget, dir, scratch, log, objects, cluster, space };
        let cache = Arc::clone(db.cache.get_or_init(|| Arc::new(cache)));
        Self { db, cache, checkpoints: Arc::default() }
    }

    /// Spawns the tasks that flush, checkpoint and sweep until `stop` is canceled. A flush in
    /// progress is completed first.
    pub fn start(&self, stop: &CancellationToken) {
        // The two loops are separate tasks, so that a panic of the second cannot interrupt a flush.
        let (this, token) = (self.clone(), stop.clone());
        self.db.tasks.spawn_restarted("state flushes", stop.clone(), move || {
            let (this, stop) = (this.clone(), token.clone());
            async move { this.flush_until(&stop).await }
        });
        let (this, token) = (self.clone(), stop.clone());
        self.db.tasks.spawn_restarted("state checkpoints", stop.clone(), move || {
            let (this, stop) = (this.clone(), token.clone());
            async move { stop.run_until_cancelled(Box::pin(this.maintain())).await.unwrap_or_default() }
        });
    }

    /// Runs the due flushes every [`CHECK_EVERY`], and whenever the memory budget asks for a flush,
    /// until `stop` is canceled.
    async fn flush_until(&self, stop: &CancellationToken) {
        let mut wanted = self.cache.budget.wanted.subscribe();
        while stop.run_until_cancelled(timeout(CHECK_EVERY, wanted.changed())).await.is_some() {
            self.flush_due().await;
        }
    }

    /// Flushes every state that has files, and closes the files. Failures are logged.
    ///
    /// Call this method after the lanes and the tasks of [`start`](Self::start) have stopped.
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

    /// Flushes the states that need a flush, starting with the one whose changes use the most
    /// memory.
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

    /// Updates the metrics, writes the due checkpoints and sweeps, in an endless loop.
    async fn maintain(&self) {
        let mut known = Consumers::new();
        let mut revision = None;
        let mut sizes = Sizes::default();
        let mut sweep_at = Instant::now();
        let mut checkpoint_at = Instant::now();
        loop {
            sleep(CHECK_EVERY).await;
            // The catalog of a quarantined shard may lack deployments, whose state a sweep would
            // then remove.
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
            let _checkpoints = self.checkpoints.lock().await;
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

    /// Returns whether a partition of `_state` belongs to an existing deployment.
    ///
    /// Deployments of every kind count, since deploying a binding also loads its (empty) state.
    fn is_deployed(&self, partition: PartitionId) -> bool {
        self.db.views.catalog().deployment_name(DeploymentId(partition.index.into())).is_some()
    }

    fn consumers(&self) -> Consumers {
        let catalog = self.db.views.catalog();
        let mut consumers = Consumers::new();
        for (name, record) in catalog.deployments_in(DeploymentSet::Modules) {
            if record.world == World::Consumer
                && let Some(partition) = PartitionId::state_of(record.id)
            {
                consumers.insert(partition, (name.clone(), record.id));
            }
        }
        consumers
    }

    fn record_metrics(&self, consumers: &Consumers, sizes: &mut Sizes) {
        // Registers the counters, so that they are exported before their first increment.
        for name in [HITS, MISSES, FLUSHES, REBUILDS, WRITTEN, FAILURES] {
            counter!(name).increment(0);
        }
        for (partition, state) in self.states() {
            if let Some((name, _)) = consumers.get(&partition) {
                sizes.set(name, size(&state));
            }
        }
    }

    /// Writes the checkpoints that are due, and returns `false` if any of them failed.
    ///
    /// A checkpoint is due once the changes since the previous one exceed the configured threshold
    /// and are at least as large as the state itself.
    pub(super) async fn write_checkpoints(&self) -> bool {
        let mut all_succeeded = true;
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
                all_succeeded = false;
            }
        }
        all_succeeded
    }

    /// Removes all values that have left the state history from the cache and the checkpoints, and
    /// all copies of the state of deleted deployments. The states of all deployments must be
    /// recovered. Once begun, the work continues even if the future is dropped.
    ///
    /// # Errors
    /// The first failure, such as [`Error::DiskFull`]. The other states are cleaned regardless.
    pub async fn remove_old_values(&self) -> Result<(), Error> {
        let task = self.clone();
        let removing = logmill_task::spawn_awaited("cleaning of module state", async move {
            let _checkpoints = task.checkpoints.lock().await;
            let mut result = task.sweep().await;
            let consumers = task.consumers();
            for (partition, state) in task.states() {
                let Some((_, id)) = consumers.get(&partition) else { continue };
                let cached = remove_cached_values(&state).await;
                let checkpointed = task.replace_expired_checkpoints(*id, partition, &state).await;
                result = result.and(cached).and(checkpointed);
            }
            result
        });
        removing.await.map_err(StateUnavailable::from)?
    }

    /// Removes a deployment's checkpoints that lack a change from before its state history, and so
    /// may have a value that has expired. Writes a new one if none would remain.
    async fn replace_expired_checkpoints(
        &self,
        deployment: DeploymentId,
        partition: PartitionId,
        state: &Arc<DeploymentState>,
    ) -> Result<(), Error> {
        let since = self.db.state_history.needed_since(deployment);
        let history_start = self.db.log.offset_at(partition, since).await?;
        let objects = checkpoint::list(&self.cache).await?.remove(&partition).unwrap_or_default();
        let usable = checkpoint::usable(&self.cache, partition, &objects).await?;
        let is_expired = |checkpoint: &&Checkpoint| checkpoint.stamp.low < history_start;

        if usable.last().is_some_and(|newest| is_expired(&newest)) {
            // The checkpoint only saves time, and the deadline does not depend on it.
            if let Err(error) = checkpoint::write(&self.cache, state, partition).await {
                checkpoint::report(partition, "failed to write a checkpoint", &error);
            }
        }
        for expired in usable.iter().filter(is_expired) {
            expired.retire(&self.cache).await?;
        }
        self.prune(Some(partition)).await
    }

    /// Removes the checkpoints that are no longer needed: of the partition `only`, or of all
    /// partitions if `only` is `None`.
    async fn prune(&self, only: Option<PartitionId>) -> Result<(), Error> {
        let mut objects = checkpoint::list(&self.cache).await?;
        // If another broker has taken over the shard, its checkpoints do not match this log and
        // would be removed as unusable. So confirm the ownership after listing them.
        if let Some(confirmed) = self.db.log.confirm()
            && !objects.is_empty()
        {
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

    /// Removes the cached state of deleted deployments, the temporary files that replays left
    /// behind before the shard was last opened, and the checkpoints that are no longer needed.
    pub(super) async fn sweep(&self) -> Result<(), Error> {
        for (partition, state) in self.states() {
            if !self.is_deployed(partition) {
                self.db.states.lock().remove(&partition);
                state.retire().await?;
            }
        }

        let task = self.clone();
        with_disk(move || {
            // The catalog is read after each directory is found, so that it includes a deployment
            // that has just created its directory.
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

/// Writes the changes of a module state to its files, and logs a failure. Skips a state that is
/// closed for good or is being recovered; recovery does its own flushing.
async fn flush(partition: PartitionId, state: &Arc<DeploymentState>) {
    let Ok(_writer) = state.writer.try_lock() else { return };
    if !state.is_ready() || state.is_retired() {
        return;
    }

    // After a panic, the next flush would overwrite the changes that this one has taken.
    let guard = InvalidateOnDrop(state);
    let flushed = state.flush().await;
    std::mem::forget(guard);
    match flushed {
        // Lanes report a full disk when they have to wait.
        Ok(()) | Err(Error::DiskFull) => {}
        Err(error) => tracing::warn!(%partition, %error, "failed to flush module state"),
    }
}

/// Removes the overwritten and deleted values from the files of a module state.
async fn remove_cached_values(state: &Arc<DeploymentState>) -> Result<(), Error> {
    let _writer = state.writer.lock().await;
    if state.is_retired() {
        return Ok(());
    }
    if !state.is_ready() {
        return Err(StateUnavailable::new("it is being rebuilt").into());
    }
    let guard = InvalidateOnDrop(state);
    let removed = state.remove_old_values().await;
    std::mem::forget(guard);
    removed
}

/// Returns the size of a deployment's module state in bytes, summed over its lanes.
fn size(state: &Arc<DeploymentState>) -> u64 {
    state.all().iter().map(|(_, lane)| lane.bytes()).sum()
}

/// This shard's contribution to the gauge `logmill_deployment_state_bytes`, in bytes per
/// deployment.
///
/// A broker may own several shards of a deployment, so each shard adjusts the gauge by the change
/// in its own size, and subtracts its contribution when this value is dropped.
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
