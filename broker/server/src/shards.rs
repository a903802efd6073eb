//! Opens and closes the shards that the cluster assigns to this broker.
//!
//! A *shard* is a log with one owning broker, and its *engine* runs requests. A broker *releases* a
//! shard to let another one take it. An *impaired* broker runs, but has a problem that keeps it
//! from serving shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use logmill_engine::{Cluster, Engine, Observation, Options, compile_ahead};
use logmill_model::ShardId;
use logmill_model::limits::SHARDS_MAX;
use logmill_service::{Phase, Service, Shard};
use logmill_task::{TaskSet, TaskSupervisor, catch, spawn_expendable};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{limits, probes};

/// Delay before retrying a shard that failed to open.
const OPEN_RETRY_DELAY: Duration = Duration::from_secs(3);
/// How long an impaired broker tries to close a shard cleanly. It is short, since the attempt will
/// probably fail.
const IMPAIRED_SETTLE_DEADLINE: Duration = Duration::from_secs(1);

/// How long a broker keeps its caches of a shard that has moved away, in case that comes back. Only
/// a shard's owner removes deleted data from its caches.
const CACHES_KEPT: Duration = Duration::from_secs(120);

/// The manager of this broker's shards in a cluster.
pub(crate) struct Shards {
    pub(crate) service: Arc<Service>,
    pub(crate) cluster: Arc<dyn Cluster>,
    /// The template for each shard's engine options. Only the log and the directory differ per
    /// shard.
    pub(crate) options: Options,
}

impl Shards {
    /// Serves the assigned shards until `stop` is canceled, and then leaves the cluster and hands
    /// them off.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let shards = Arc::new(self);
        shards.report_crashes().await;
        let ahead = spawn_expendable("precompilation", compile_ahead(shards.options.clone()));
        let probed = Arc::clone(&shards);
        let probe = move || {
            probes::run(
                Arc::clone(&probed.service),
                Arc::clone(&probed.cluster),
                probed.options.data_dir.clone(),
            )
        };
        let probes = TaskSupervisor::default()
            .spawn_restarted("probes", stop.clone(), probe)
            .abort_on_drop();

        let mut assigned = shards.cluster.assigned();
        let mut tasks = TaskSet::new("shard");
        let mut open: BTreeMap<ShardId, CancellationToken> = BTreeMap::new();
        // The shards of which this broker may have caches, each with when it last served it.
        let all = (0..shards.cluster.shard_count()).map(ShardId);
        let mut cached = BTreeMap::from_iter(all.map(|shard| (shard, Instant::now())));
        let caches_kept = CACHES_KEPT.min(shards.options.deletion_deadline / 4);
        while !stop.is_cancelled() {
            let wanted: BTreeSet<ShardId> = assigned.borrow_and_update().clone();
            for (shard, close) in &open {
                if !wanted.contains(shard) {
                    close.cancel();
                }
            }
            cached.extend(wanted.iter().map(|shard| (*shard, Instant::now())));
            for shard in wanted {
                open.entry(shard).or_insert_with(|| {
                    let close = CancellationToken::new();
                    let closed = close.clone();
                    let shards = Arc::clone(&shards);
                    tasks.spawn(async move {
                        shards.supervise(shard, closed).await;
                        shard
                    });
                    close
                });
            }
            // Clearing takes the shard's place in `open`, so the shard is not opened meanwhile.
            cached.retain(|&shard, served| {
                if open.contains_key(&shard) || served.elapsed() < caches_kept {
                    return true;
                }
                open.insert(shard, CancellationToken::new());
                let shards = Arc::clone(&shards);
                tasks.spawn(async move {
                    // Even after a panic, the shard must get its place back.
                    let _ = catch("clearing of caches", shards.clear_caches(shard)).await;
                    shard
                });
                false
            });

            tokio::select! {
                _ = assigned.changed() => {}
                () = sleep(caches_kept / 4) => {}
                () = stop.cancelled() => {}
                Some(Ok(shard)) = tasks.join_next() => drop(open.remove(&shard)),
            }
        }

        ahead.abort();
        probes.abort();
        shards.cluster.leave().await;
        open.values().for_each(CancellationToken::cancel);
        while tasks.join_next().await.is_some() {}
    }

    /// Tells the next owners of this broker's former shards which records it was processing when it
    /// last crashed.
    async fn report_crashes(&self) {
        for shard in (0..SHARDS_MAX).map(ShardId) {
            let Options { log, data_dir, .. } = self.shard_options(shard);
            if !data_dir.exists() {
                continue;
            }
            if let Err(error) = logmill_engine::report_crash(&data_dir, &*log.objects()).await {
                warn!(%error, "failed to report the records in flight during the crash to other brokers");
            }
        }
    }

    /// Removes this broker's copies of the records and the module state of a shard that it does not
    /// serve.
    async fn clear_caches(&self, shard: ShardId) {
        let options = self.shard_options(shard);
        let state = match tokio::fs::remove_dir_all(options.state_cache_dir()).await {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        };
        if let Err(error) = state.and(self.cluster.clear_cache(shard).await) {
            warn!(shard = shard.0, %error, "failed to remove the caches of a shard that has moved; they may have deleted data");
        }
    }

    /// Serves a shard. After a panic, releases the shard, so that it is opened
    /// again.
    async fn supervise(self: Arc<Self>, shard: ShardId, close: CancellationToken) {
        if let Err(error) = catch("shard", self.serve(shard, close)).await {
            warn!(shard = shard.0, %error, "serving the shard failed; retrying");
            self.service.set_shard(shard, None);
            self.service.set_failure(shard, Some(error.to_string()));
            self.cluster.observe(Observation::OpenFailed(shard));
            sleep(OPEN_RETRY_DELAY).await;
            self.cluster.release(shard).await;
        }
    }

    /// Opens a shard and serves it until `close` is canceled or the shard's log fails, and then
    /// releases it.
    async fn serve(&self, shard: ShardId, close: CancellationToken) {
        let overdue = async {
            close.cancelled().await;
            sleep(self.settle_deadline()).await;
        };
        let opened = tokio::select! {
            opened = Engine::open(self.shard_options(shard)) => opened,
            () = overdue => {
                warn!(shard = shard.0, "the shard moved away before it had opened");
                return self.cluster.release(shard).await;
            }
        };

        self.service.set_failure(shard, opened.as_ref().err().map(logmill_engine::Error::redacted));
        let engine = match opened {
            Ok(engine) => engine,
            Err(error) => {
                warn!(shard = shard.0, %error, "failed to open the shard; retrying");
                self.cluster.observe(Observation::OpenFailed(shard));
                // Returns early if the broker is stopping.
                let _ = timeout(OPEN_RETRY_DELAY, close.cancelled()).await;
                return self.cluster.release(shard).await;
            }
        };

        let (phase, watched) = watch::channel(Phase::Serving);
        let served = Shard::new(engine.clone(), watched);
        let serving = async {
            self.cluster.settled(shard).await;
            info!(shard = shard.0, epoch = %engine.epoch(), "shard opened");
            self.service.set_shard(shard, Some(Arc::new(served)));
            engine.failed().await
        };
        let failure = tokio::select! {
            reason = serving => Some(reason),
            () = close.cancelled() => None,
        };

        // Clients are served meanwhile, so this does not lengthen their wait for the next owner.
        if failure.is_none() && self.cluster.impairment().is_none() {
            engine.finish_requests().await;
        }
        engine.suspend_queue_lifetimes();
        self.service.set_shard(shard, None);
        // After a failure, in-flight requests have no outcome: clients retry with the next owner.
        if let Some(reason) = failure {
            warn!(shard = shard.0, reason, "shard closed after a failure");
            phase.send_replace(Phase::Settled);
            let stopping = timeout(limits::SETTLE_DEADLINE, engine.shutdown());
            // The log has failed, so it cannot be closed cleanly.
            let _ = tokio::join!(self.cluster.release(shard), stopping);
            return;
        }

        phase.send_replace(Phase::Stopping);
        match timeout(self.settle_deadline(), engine.shutdown()).await {
            Ok(Ok(())) => info!(shard = shard.0, "shard handed off"),
            Ok(Err(error)) => warn!(shard = shard.0, %error, "failed to close the shard cleanly"),
            Err(_) => warn!(shard = shard.0, "the shard did not stop in time"),
        }
        phase.send_replace(Phase::Settled);
        self.cluster.release(shard).await;
    }

    /// How long running work may take to finish once a shard moves to another broker.
    fn settle_deadline(&self) -> Duration {
        match self.cluster.impairment() {
            Some(_) => IMPAIRED_SETTLE_DEADLINE,
            None => limits::SETTLE_DEADLINE,
        }
    }

    fn shard_options(&self, shard: ShardId) -> Options {
        let log = self.cluster.store(shard);
        let data_dir = match shard {
            ShardId::CONTROLLER => self.options.data_dir.clone(),
            ShardId(shard) => self.options.data_dir.join(format!("shards/{shard}")),
        };
        Options { log, data_dir, ..self.options.clone() }
    }
}
