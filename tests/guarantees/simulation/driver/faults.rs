//! Crashes, restarts, backups and restores.

use std::time::Duration;

use logmill_model::ShardId;
use logmill_service::{Fault, ops};
use logmill_tests::pause;

use super::Driver;
use crate::broker::Machine;
use crate::feature::Feature;
use crate::operation::{Kind, Place, TOPICS};
use crate::violation::Checked;

pub(super) struct Crash {
    at: u64,
    power_cut: bool,
    shard: ShardId,
    is_armed: bool,
}

impl Crash {
    pub(super) fn new(at: u64, power_cut: bool, shard: u16) -> Self {
        Self { at, power_cut, shard: ShardId(shard), is_armed: false }
    }
}

impl Driver {
    fn machine(&self, shard: ShardId) -> &Machine {
        &self.machines[usize::from(shard.0)]
    }

    /// Whether the disk of any shard has stopped.
    pub(super) fn has_stopped(&self) -> bool {
        self.machines.iter().any(|machine| machine.storage.has_stopped())
    }

    pub(super) async fn kill(&self, shard: ShardId, power_cut: Option<u64>) {
        self.broker.shard(shard).kill(self.machine(shard), power_cut).await;
    }

    /// Lets the disk stop from now on, if a crash is planned. An operation calls this before its
    /// request if the model accepts an unknown outcome. Otherwise, the crash hits only its consequences.
    pub(super) fn arm_crash(&mut self) {
        if let Some(crash) = self.crash.as_mut().filter(|crash| !crash.is_armed) {
            crash.is_armed = true;
            self.machines[usize::from(crash.shard.0)].storage.stop_at_operation(crash.at, crash.at);
        }
    }

    /// Turns the error of a request into `None` if a disk has stopped: its outcome is unknown.
    pub(super) fn unless_crashed<T>(&self, result: Result<T, Fault>) -> Result<Option<T>, Fault> {
        match result {
            Err(_) if self.has_stopped() => Ok(None),
            result => result.map(Some),
        }
    }

    pub(super) async fn crash_if_planned(&mut self) -> Checked {
        self.arm_crash();
        let Some(Crash { at, power_cut, shard, .. }) = self.crash.take() else { return Ok(()) };
        // Any moment will do, so this need not wait for the planned one.
        for _ in 0..at {
            if !self.has_stopped() {
                pause(Duration::from_millis(1)).await;
            }
        }
        self.kill(shard, power_cut.then_some(at)).await;
        self.start_again(shard, Feature::Crash).await
    }

    pub(super) async fn restart(&mut self) -> Checked {
        for shard in self.model.layout.all_shards() {
            self.broker.shard(shard).shut_down().await?;
            self.machine(shard).storage.restart();
            self.start_again(shard, Feature::Crash).await?;
        }
        Ok(())
    }

    pub(super) async fn back_up(&mut self) -> Checked {
        assert!(!self.model.layout.is_cluster(), "the backup of a cluster is not simulated");
        let directory = tempfile::tempdir().unwrap();
        let to = Some(directory.path().display().to_string());
        let backup = self.broker.call(ops::Backup { to, keep: None, verify_all: false });
        // A backup waits for the cleaner. The broker is idle, so the model has seen all its records.
        self.broker.shard(ShardId::CONTROLLER).admit_cleaner_during(Box::pin(backup)).await?;
        self.backup = Some((directory, self.model.clone()));
        Ok(())
    }

    pub(super) async fn restore(&mut self) -> Checked {
        let Some((directory, mut model)) = self.backup.take() else { return Ok(()) };
        self.kill(ShardId::CONTROLLER, None).await;
        self.machines[0].receiver.take();
        self.exchanges.clear();
        self.restored_keys = self.bodies.keys().cloned().collect();
        self.machines[0].restore(logmill_tests::DataDir::restored_from(directory.path()).path());
        model.exercised = std::mem::take(&mut self.model.exercised);
        self.model = model;
        self.advance(100).await;
        self.start_again(ShardId::CONTROLLER, Feature::Restore).await
    }

    async fn start_again(&mut self, shard: ShardId, feature: Feature) -> Checked {
        self.lose_sessions();
        self.model.restart_idle_times();
        let machine = &self.machines[usize::from(shard.0)];
        if std::mem::take(&mut self.deletes_cache) {
            machine.delete_state_cache();
        }
        self.broker.start_again(shard, machine).await?;
        self.needs_audit = true;
        self.mark_stream(feature);
        let has_router =
            self.model.deployments.values().any(|found| found.spec.kind == Kind::Router);
        for topic in 0..TOPICS {
            self.mark(topic, feature);
            // A router rejects records while it is being compiled, and a replica until it is known to be current.
            if has_router || self.place(topic) != Place::FIRST {
                self.model.timers.excuse(topic, self.model.now_ms);
            }
        }
        Ok(())
    }

    /// Notes that a feature has acted on a topic, if that has records.
    pub(super) fn mark(&mut self, topic: usize, feature: Feature) {
        if self.model.topics[topic].partitions.iter().any(|partition| partition.end > 0) {
            self.model.exercised.mark(topic, feature);
        }
    }
}
