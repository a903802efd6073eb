//! One run of a shard's engine.

use std::sync::Arc;
use std::time::Duration;

use logmill_engine::{Engine, Options};
use logmill_model::ShardId;
use logmill_service::{Caller, Phase, Shard};
use tokio::sync::watch;

use super::Machine;
use super::disk::Disk;
use super::network::Network;
use crate::violation::{Checked, Violation};

pub(crate) struct ShardRun {
    pub(crate) engine: Engine,
    pub(super) served: Arc<Shard>,
    pub(super) disk: Disk,
    pub(super) phase: watch::Sender<Phase>,
    /// None if the broker is standalone.
    network: Option<Arc<Network>>,
}

impl ShardRun {
    pub(crate) async fn start(
        machine: &Machine,
        shard: ShardId,
        network: Option<Arc<Network>>,
    ) -> Checked<Self> {
        let disk = Disk::new(machine.storage.clone(), machine.data_dir.path(), shard);
        let cluster = network.as_deref().map(Network::cluster);
        let options = Options { cluster, ..machine.options(&disk) };
        let failed = |error| Violation::new("the broker starts", format!("{error}"));
        let engine = Box::pin(Engine::open(options)).await.map_err(failed)?;
        if let Some(network) = &network {
            network.set_owner(shard, Some(engine.clone()));
        }
        let (phase, phases) = watch::channel(Phase::Serving);
        let served = Arc::new(Shard::new(engine.clone(), phases));
        Ok(Self { engine, served, disk, phase, network })
    }

    /// A client of a broker that has only this shard.
    pub(crate) async fn caller(&self) -> Checked<Caller> {
        super::serve(std::slice::from_ref(self), self.network.as_deref()).await
    }

    /// Runs `work`, and meanwhile lets the cleaner commit its jobs although the model takes no snapshots.
    pub(crate) async fn admit_cleaner_during<T>(
        &self,
        mut work: impl Future<Output = T> + Unpin,
    ) -> T {
        loop {
            self.disk.count_snapshot();
            if let Ok(result) = tokio::time::timeout(Duration::from_millis(2), &mut work).await {
                return result;
            }
        }
    }

    /// For a run in which no model takes snapshots.
    pub(crate) fn admit_cleaner_always(&self) {
        self.disk.admit_cleaner_always();
    }

    fn disconnect(&self) {
        if let Some(network) = &self.network {
            network.set_owner(self.engine.shard(), None);
        }
    }

    pub(crate) async fn shut_down(&self) -> Checked {
        self.disconnect();
        self.phase.send_replace(Phase::Stopping);
        self.admit_cleaner_always();
        let closed = self.engine.shutdown().await;
        self.disk.detach();
        closed.map_err(|error| Violation::new("the broker shuts down", error.to_string()))
    }

    /// Ends the run without letting it write anything else. With a seed, unsynced data may be lost.
    pub(crate) async fn kill(&self, machine: &Machine, power_cut: Option<u64>) {
        self.disconnect();
        machine.kill(&self.disk, power_cut, Box::pin(self.shut_down())).await;
    }
}
