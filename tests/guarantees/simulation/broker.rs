//! The broker under test: an engine for each shard and one service layer, with a mock clock, a faulty disk and a fake
//! HTTP receiver.

pub(crate) mod clock;
mod disk;
pub(crate) mod network;
pub(crate) mod receiver;
pub(crate) mod shard;
pub(crate) mod snapshot;
pub(crate) mod split;
mod stream;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use logmill_engine::clock::Clock;
use logmill_engine::{Budgets, HttpClient, Options, SecretsKey, StateBudget};
use logmill_log::faulty::FaultyStorage;
use logmill_model::{BudgetKind, ModuleDigest, Record, ShardId, TopicName};
use logmill_service::{
    Batches, Caller, Fault, Handler, Service, Stored, WriteOrder, hash_token, ops,
};
use logmill_sns::SubscriberFormatFactory;
use logmill_sqs::{NotificationRenderer, parse_queue_policy};
use logmill_wire::Protocol;
use tempfile::TempDir;

use crate::violation::Checked;
use clock::MockClock;
use disk::Disk;
use network::Network;
use receiver::Receiver;
use shard::ShardRun;

const TOKEN: &str = "operator";
/// The memory for module state on a machine that spills, and its changes between checkpoints.
const SPILL_MEMORY_BYTES: u64 = 2 << 10;
const SPILL_CHECKPOINT_BYTES: u64 = 1 << 10;

/// Everything that outlives the run of a shard. The machines of a cluster share the clock and the receiver.
pub(crate) struct Machine {
    pub(crate) clock: MockClock,
    pub(crate) receiver: Receiver,
    /// Gets the HTTP requests in place of `receiver`, if a scenario has its own.
    pub(crate) http_client: Option<Arc<dyn HttpClient>>,
    pub(crate) storage: FaultyStorage,
    /// Has the files that are not part of the log, such as compiled modules.
    pub(crate) data_dir: TempDir,
    /// Whether a few entries exhaust the memory for module state.
    pub(crate) spills: bool,
    /// The size of each memory budget, in bytes.
    pub(crate) budget_bytes: fn(BudgetKind) -> u64,
}

impl Machine {
    pub(crate) fn new() -> Self {
        Self {
            clock: MockClock::default(),
            receiver: Receiver::default(),
            http_client: None,
            storage: FaultyStorage::new(),
            data_dir: tempfile::tempdir().unwrap(),
            spills: false,
            budget_bytes: Budgets::default_bytes,
        }
    }

    pub(crate) fn for_another_shard(&self) -> Self {
        Self {
            clock: self.clock.clone(),
            receiver: self.receiver.clone(),
            http_client: self.http_client.clone(),
            ..Self::new()
        }
    }

    fn options(&self, disk: &Disk) -> Options {
        let secrets_key = Some(Arc::new(SecretsKey::new(&[7; SecretsKey::BYTES])));
        let renderer = NotificationRenderer::new(secrets_key.clone());
        let mut options = Options {
            create_topics: false,
            budgets: Budgets::new(self.budget_bytes),
            shared_code_cache: Some(logmill_tests::caches::code()),
            clock: Clock::new(Box::new(self.clock.clone())),
            retention_interval: clock::TICK,
            secrets_key,
            webhook_formats: vec![Arc::new(SubscriberFormatFactory::new(renderer))],
            queue_policy_parser: Some(parse_queue_policy),
            http_client: Some(Arc::new(self.receiver.clone())),
            ..Options::new(Arc::new(disk.clone()), self.data_dir.path().to_owned())
        };
        if let Some(client) = &self.http_client {
            options.http_client = Some(Arc::clone(client));
        }
        if self.spills {
            options.state_budget = StateBudget::new(SPILL_MEMORY_BYTES, SPILL_CHECKPOINT_BYTES);
        }
        options
    }

    /// Takes the disk away from a run, and then awaits its shutdown.
    async fn kill(&self, disk: &Disk, power_cut: Option<u64>, shutdown: impl Future) {
        disk.detach();
        match power_cut {
            Some(seed) => self.storage.power_cut(seed),
            None => self.storage.restart(),
        }
        // The shutdown only ends the threads. It fails without a disk, and its timeouts need not pass.
        let hurry = async {
            let began = Instant::now();
            while began.elapsed() < logmill_tests::DEADLINE {
                logmill_tests::pause(Duration::from_millis(2)).await;
                clock::skip(clock::TICK).await;
            }
        };
        tokio::select! {
            _ = shutdown => {}
            () = hurry => panic!("the shutdown of a killed shard did not return"),
        }
    }

    pub(crate) fn delete_state_cache(&self) {
        let cache = self.data_dir.path().join("cache/state");
        if cache.exists() {
            // A rename is atomic, and the threads of a killed broker may still be writing there.
            let trash = tempfile::tempdir_in(self.data_dir.path()).unwrap();
            std::fs::rename(cache, trash.path().join("state")).unwrap();
        }
    }

    /// Replaces the disk with a copy of a backup.
    pub(crate) fn restore(&mut self, backup: &Path) {
        self.storage = disk::load(backup);
    }
}

/// The runs of all shards, and a client that reaches all of them.
pub(crate) struct Broker {
    pub(crate) caller: Caller,
    shards: Vec<ShardRun>,
    /// None if it is standalone.
    network: Option<Arc<Network>>,
}

/// Creates a service for these shards. Their engines keep the links of the network.
pub(crate) async fn serve<'a>(
    shards: impl IntoIterator<Item = &'a ShardRun>,
    network: Option<&Network>,
) -> Checked<Caller> {
    let shards = Vec::from_iter(shards);
    let (phases, cluster) = (shards[0].phase.subscribe(), network.map(Network::cluster));
    let service = Arc::new(Service::new(16, 64 << 20, phases, cluster));
    for run in &shards {
        service.set_shard(run.served.id(), Some(Arc::clone(&run.served)));
    }
    service.set_operator_tokens(vec![hash_token(TOKEN)]);
    let peer = service.peer(Protocol::Quic, ([127, 0, 0, 1], 1).into());
    Ok(peer.authenticate(&shards[0].served, None, TOKEN).await?)
}

impl Broker {
    /// Starts a shard on each machine.
    pub(crate) async fn start(
        machines: &[Machine],
        network: Option<Arc<Network>>,
    ) -> Checked<Self> {
        let mut shards = Vec::new();
        for (shard, machine) in (0..).map(ShardId).zip(machines) {
            shards.push(ShardRun::start(machine, shard, network.clone()).await?);
        }
        Ok(Self { caller: serve(&shards, network.as_deref()).await?, shards, network })
    }

    /// Replaces a run that has ended.
    pub(crate) async fn start_again(&mut self, shard: ShardId, machine: &Machine) -> Checked {
        let run = ShardRun::start(machine, shard, self.network.clone()).await?;
        self.shards[usize::from(shard.0)] = run;
        self.caller = serve(&self.shards, self.network.as_deref()).await?;
        Ok(())
    }

    pub(crate) fn shard(&self, shard: ShardId) -> &ShardRun {
        &self.shards[usize::from(shard.0)]
    }

    pub(crate) async fn call<O: Handler>(&self, operation: O) -> Result<O::Response, Fault> {
        self.caller.call(operation).await
    }

    /// Calls like a client that has connected to this shard.
    pub(crate) async fn call_in<O: Handler>(
        &self,
        shard: ShardId,
        operation: O,
    ) -> Result<O::Response, Fault> {
        self.caller.clone().pinned(Arc::clone(&self.shard(shard).served)).call(operation).await
    }

    /// In a real cluster, the shards share their modules.
    pub(crate) async fn upload(&self, module: ops::ModuleUpload) -> Result<ModuleDigest, Fault> {
        for run in &self.shards[1..] {
            Box::pin(run.engine.components().upload(module.component.clone())).await?;
        }
        Ok(self.call_in(ShardId::CONTROLLER, module).await?.digest)
    }

    /// Produces to a partition, or else by key.
    pub(crate) async fn produce(
        &self,
        topic: &TopicName,
        partition: Option<u32>,
        records: &[Record],
    ) -> Result<Stored, Fault> {
        let writer = self.caller.writer(topic)?;
        let batches = Batches::new(records, partition, writer.partitions(None).await?)?;
        // Records for several shards wait for forwarding, which may be slow, or have no receiver.
        let hurry = async {
            let began = Instant::now();
            while began.elapsed() < logmill_tests::DEADLINE {
                logmill_tests::pause(Duration::from_millis(10)).await;
                clock::skip(Duration::from_millis(200)).await;
            }
        };
        tokio::select! {
            stored = async { writer.write(batches, WriteOrder::Relaxed).await?.await } => stored,
            () = hurry, if self.network.is_some() => panic!("a produce request got no response"),
        }
    }

    /// Describes what a shard has yet to receive from another, if there is anything.
    pub(crate) fn under_way(&self) -> Option<String> {
        if let Some(shard) = self.network.as_ref()?.outdated_shard() {
            return Some(format!("shard {shard} has not applied the definitions"));
        }
        let queues = self.shards.iter().flat_map(|run| run.engine.shards().queues());
        let queues: Vec<_> = queues.collect();
        (!queues.is_empty()).then(|| format!("{queues:?}"))
    }
}
