//! The broker under test: an engine and its service layer, with a mock clock, a faulty disk and a fake
//! HTTP receiver.

pub(crate) mod clock;
mod disk;
pub(crate) mod receiver;
pub(crate) mod snapshot;
mod stream;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use logmill_engine::clock::Clock;
use logmill_engine::{Engine, Options, SecretsKey, StateBudget};
use logmill_log::faulty::FaultyStorage;
use logmill_model::{Record, ShardId, TopicName};
use logmill_service::{
    Batches, Caller, Fault, Handler, Phase, Published, Service, Shard, hash_token,
};
use logmill_wire::Protocol;
use tempfile::TempDir;
use tokio::sync::watch;

use crate::violation::{Checked, Violation};
use clock::MockClock;
use disk::Disk;
use receiver::Receiver;

const TOKEN: &str = "operator";
/// The memory for module state on a machine that spills, and its changes between checkpoints.
const SPILL_MEMORY_BYTES: u64 = 4 << 10;
const SPILL_CHECKPOINT_BYTES: u64 = 1 << 10;

/// Everything that outlives a broker process.
pub(crate) struct Machine {
    pub(crate) clock: MockClock,
    pub(crate) receiver: Receiver,
    pub(crate) storage: FaultyStorage,
    /// Has the files that are not part of the log, such as compiled modules.
    pub(crate) data_dir: TempDir,
    /// Whether a few entries exhaust the memory for module state.
    pub(crate) spills: bool,
}

impl Machine {
    pub(crate) fn new() -> Self {
        Self {
            clock: MockClock::default(),
            receiver: Receiver::default(),
            storage: FaultyStorage::new(),
            data_dir: tempfile::tempdir().unwrap(),
            spills: false,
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

/// One run of the broker.
pub(crate) struct Broker {
    pub(crate) caller: Caller,
    engine: Engine,
    disk: Disk,
    phase: watch::Sender<Phase>,
}

impl Broker {
    pub(crate) async fn start(machine: &Machine) -> Checked<Self> {
        let data_dir = machine.data_dir.path();
        let disk = Disk::new(machine.storage.clone(), data_dir);
        let mut options = Options {
            create_topics: false,
            clock: Clock::new(Box::new(machine.clock.clone())),
            retention_interval: clock::TICK,
            secrets_key: Some(Arc::new(SecretsKey::new(&[7; SecretsKey::BYTES]))),
            http_client: Some(Arc::new(machine.receiver.clone())),
            ..Options::new(Arc::new(disk.clone()), data_dir.to_owned())
        };
        if machine.spills {
            options.state_budget = StateBudget::new(SPILL_MEMORY_BYTES, SPILL_CHECKPOINT_BYTES);
        }
        let failed = |error| Violation::new("the broker starts", format!("{error}"));
        let engine = Engine::open(options).await.map_err(failed)?;
        let (phase, phases) = watch::channel(Phase::Serving);
        let service = Arc::new(Service::new(16, 64 << 20, phases.clone(), None));
        let shard = Arc::new(Shard::new(engine.clone(), phases));
        service.set_shard(ShardId::FIRST, Some(Arc::clone(&shard)));
        service.set_operator_tokens(vec![hash_token(TOKEN)]);
        let peer = service.peer(Protocol::Quic, ([127, 0, 0, 1], 1).into());
        let caller = peer.authenticate(&shard, None, TOKEN).await?;
        Ok(Self { caller, engine, disk, phase })
    }

    pub(crate) async fn call<O: Handler>(&self, operation: O) -> Result<O::Response, Fault> {
        self.caller.call(operation).await
    }

    pub(crate) async fn produce(
        &self,
        topic: &TopicName,
        records: &[Record],
    ) -> Result<Vec<Published>, Fault> {
        let writer = self.caller.writer(topic)?;
        writer.publish(Batches::new(records, None, writer.partitions(None).await?)?).await
    }

    pub(crate) async fn shut_down(&self) -> Checked {
        self.phase.send_replace(Phase::Stopping);
        self.disk.admit_cleaner_always();
        let closed = self.engine.shutdown().await;
        self.disk.detach();
        closed.map_err(|error| Violation::new("the broker shuts down", error.to_string()))
    }

    /// Ends the run without letting it write anything else. With a seed, unsynced data may be lost.
    pub(crate) async fn kill(&self, machine: &Machine, power_cut: Option<u64>) {
        self.disk.detach();
        match power_cut {
            Some(seed) => machine.storage.power_cut(seed),
            None => machine.storage.restart(),
        }
        // The shutdown only ends the threads. It fails without a disk, and its timeouts need not pass.
        let hurry = async {
            loop {
                logmill_tests::pause(Duration::from_millis(2)).await;
                clock::skip(clock::TICK).await;
            }
        };
        tokio::select! {
            _ = self.shut_down() => {}
            () = hurry => {}
        }
    }
}
