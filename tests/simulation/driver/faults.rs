//! Crashes, restarts, backups and restores.

use std::time::Duration;

use logmill_service::{Fault, ops};
use logmill_tests::pause;

use super::{Driver, module};
use crate::broker::Broker;
use crate::feature::Feature;
use crate::operation::{Kind, TOPICS};
use crate::violation::Checked;

pub(super) struct Crash {
    at: u64,
    power_cut: bool,
    is_armed: bool,
}

impl Crash {
    pub(super) fn new(at: u64, power_cut: bool) -> Self {
        Self { at, power_cut, is_armed: false }
    }
}

impl Driver {
    /// Lets the disk stop from now on, if a crash is planned. An operation calls this before its
    /// request if the model accepts an unknown outcome. Otherwise, the crash hits only its consequences.
    pub(super) fn arm_crash(&mut self) {
        if let Some(crash) = self.crash.as_mut().filter(|crash| !crash.is_armed) {
            crash.is_armed = true;
            self.machine.storage.stop_at_operation(crash.at, crash.at);
        }
    }

    /// Turns the error of a request into `None` if the disk has stopped: its outcome is unknown.
    pub(super) fn unless_crashed<T>(&self, result: Result<T, Fault>) -> Result<Option<T>, Fault> {
        match result {
            Err(_) if self.machine.storage.has_stopped() => Ok(None),
            result => result.map(Some),
        }
    }

    pub(super) async fn crash_if_planned(&mut self) -> Checked {
        self.arm_crash();
        let Some(Crash { at, power_cut, .. }) = self.crash.take() else { return Ok(()) };
        // Any moment will do, so this need not wait for the planned one.
        for _ in 0..at {
            if !self.machine.storage.has_stopped() {
                pause(Duration::from_millis(1)).await;
            }
        }
        self.broker.kill(&self.machine, power_cut.then_some(at)).await;
        self.start_again(Feature::Crash).await
    }

    pub(super) async fn restart(&mut self) -> Checked {
        self.broker.shut_down().await?;
        self.machine.storage.restart();
        self.start_again(Feature::Crash).await
    }

    pub(super) async fn back_up(&mut self) -> Checked {
        let directory = tempfile::tempdir().unwrap();
        self.broker.call(ops::Backup { to: directory.path().display().to_string() }).await?;
        self.backup = Some((directory, self.model.clone()));
        Ok(())
    }

    pub(super) async fn restore(&mut self) -> Checked {
        let Some((directory, mut model)) = self.backup.take() else { return Ok(()) };
        self.broker.kill(&self.machine, None).await;
        self.machine.receiver.take();
        self.exchanges.clear();
        self.restored_keys = self.bodies.keys().cloned().collect();
        self.machine.restore(directory.path());
        model.exercised = std::mem::take(&mut self.model.exercised);
        self.model = model;
        self.advance(100).await;
        self.start_again(Feature::Restore).await
    }

    async fn start_again(&mut self, feature: Feature) -> Checked {
        module::install(&self.machine);
        if std::mem::take(&mut self.deletes_cache) {
            self.machine.delete_state_cache();
        }
        self.broker = Broker::start(&self.machine).await?;
        self.needs_audit = true;
        self.mark_stream(feature);
        let has_router =
            self.model.deployments.values().any(|found| found.spec.kind == Kind::Router);
        for topic in 0..TOPICS {
            self.mark(topic, feature);
            // A router rejects records while it is being compiled.
            if has_router {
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
