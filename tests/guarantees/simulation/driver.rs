//! Applies operations to the broker and the model, and waits after each until the broker is idle.

mod apply;
mod deployments;
mod faults;
pub(crate) mod module;
pub(crate) mod panics;
pub(crate) mod repair;
mod sessions;
mod stream;
mod topics;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use logmill_tests::{DEADLINE, Rng, pause};
use tempfile::TempDir;

use crate::broker::network::Network;
use crate::broker::receiver::Exchange;
use crate::broker::snapshot::Snapshot;
use crate::broker::{Broker, Machine, clock};
use crate::feature::Exercised;
use crate::model::Model;
use crate::operation::{Health, Kind, Layout, Operation, Policy, SESSION_WORKER, TOPICS};
use crate::violation::{Checked, Violation, ensure};
use apply::Via;
use faults::Crash;
pub(crate) use module::prepare;
use sessions::Session;

/// The most rounds that draining may take.
const DRAIN_ROUNDS_MAX: u32 = 300;
/// How long to wait for calls that the model does not require. Giving up is not a violation.
const CALL_WAIT: Duration = Duration::from_millis(300);

struct Driver {
    /// By shard.
    machines: Vec<Machine>,
    broker: Broker,
    model: Model,
    /// How long the broker may make no progress while work is due.
    patience: Duration,
    /// The crash that the current or next operation suffers.
    crash: Option<Crash>,
    backup: Option<(TempDir, Model)>,
    /// By queue.
    sessions: BTreeMap<String, Session>,
    /// Whether the cache of module state is deleted before the next start.
    deletes_cache: bool,
    /// Whether the next snapshot reads all records again.
    needs_audit: bool,
    /// The exchanges that no snapshot has had yet.
    exchanges: Vec<Exchange>,
    /// The body of each idempotency key. A restore does not reset the receiver.
    bodies: BTreeMap<String, String>,
    /// The keys from before a restore. Another version of a module may make their requests again.
    restored_keys: BTreeSet<String>,
}

/// Runs the operations on a new broker, ends all faults, and drains it.
pub(crate) fn run(operations: &[Operation], patience: Duration) -> Checked<Exercised> {
    prepare();
    panics::watch();
    // Only a runtime with one thread can skip time.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(Box::pin(async {
        let layout = match operations.first() {
            Some(Operation::Shards(layout)) => *layout,
            _ => Layout::default(),
        };
        let mut driver = Driver::start(layout, patience).await?;
        let result = driver.run(operations).await;
        for shard in layout.all_shards() {
            driver.kill(shard, None).await;
        }
        panics::check().and(result).map(|()| driver.model.exercised)
    }))
}

impl Driver {
    async fn start(layout: Layout, patience: Duration) -> Checked<Self> {
        let mut machines = vec![Machine::new()];
        for _ in 1..layout.shards {
            machines.push(machines[0].for_another_shard());
        }
        let network = layout.is_cluster().then(|| Arc::new(Network::new(layout.shards)));
        if let Some((network, seed)) = network.as_ref().zip(layout.link_faults) {
            network.disturb_forwarding(Rng::from_seed(seed));
        }
        let broker = Broker::start(&machines, network).await?;
        Ok(Self {
            machines,
            broker,
            model: Model::from(layout),
            patience,
            crash: None,
            backup: None,
            sessions: BTreeMap::new(),
            deletes_cache: false,
            needs_audit: false,
            exchanges: Vec::new(),
            bodies: BTreeMap::new(),
            restored_keys: BTreeSet::new(),
        })
    }

    async fn run(&mut self, operations: &[Operation]) -> Checked {
        self.create_topics().await?;
        for (index, operation) in operations.iter().enumerate() {
            self.step(operation).await.map_err(|Violation { rule, detail, .. }| {
                let detail = format!("{detail}\n  in operation {}: {operation:?}", index + 1);
                Violation { rule, detail, operation: Some(index) }
            })?;
        }
        self.drain().await.map_err(|Violation { rule, detail, .. }| {
            Violation::new(rule, format!("{detail}\n  while draining"))
        })
    }

    async fn step(&mut self, operation: &Operation) -> Checked {
        if let Operation::Crash { at, power_cut, shard } = *operation {
            self.crash = Some(Crash::new(at, power_cut, shard % self.model.layout.shards));
            return Ok(());
        }
        // Tokio's time is skipped, so it cannot measure this deadline.
        let began = Instant::now();
        let deadline = async {
            while began.elapsed() < 2 * DEADLINE {
                pause(DEADLINE).await;
            }
        };
        tokio::select! {
            result = Box::pin(self.perform(operation, Via::Command)) => result?,
            () = deadline => return Err(Violation::new("a request gets a response", "timed out")),
        }
        self.crash_if_planned().await?;
        self.settle().await
    }

    async fn perform(&mut self, operation: &Operation, via: Via) -> Checked {
        match operation {
            Operation::Shards(_) => Ok(()),
            Operation::Apply(operation) => Box::pin(self.perform(operation, Via::Apply)).await,
            Operation::Produce { topic, records } => self.produce(*topic, records).await,
            Operation::Delay { topic, record } => self.delay(*topic, record).await,
            Operation::Cancel => self.cancel().await,
            Operation::Cron { topic, record } => self.cron(*topic, record.as_ref(), via).await,
            Operation::Alter { topic, policy } => self.alter(*topic, *policy, via).await,
            Operation::AddPartition { topic } => self.add_partition(*topic, via).await,
            Operation::Recreate { topic } => self.recreate(*topic, via).await,
            Operation::Consume { topic } => self.consume(*topic, 2).await,
            Operation::CatchUp { topic } => self.consume(*topic, usize::MAX).await,
            Operation::Create { name, spec } => self.create(name, *spec, via).await,
            Operation::Deploy { name } => self.deploy(name, via).await,
            Operation::Rollback { name } => self.rollback(name).await,
            Operation::Pause { name } => self.pause(name).await,
            Operation::Resume { name } => self.resume(name).await,
            Operation::Delete { name } => self.delete(name).await,
            Operation::Seek { name, to } => self.seek(name, *to).await,
            Operation::LimitState { name, tight } => self.limit_state(name, *tight).await,
            Operation::Replay { name } => self.replay(name).await,
            Operation::Repair { name } => Box::pin(self.repair_consumer(name)).await,
            Operation::Receive { name, max, worker, key_runs } => {
                self.receive(name, *max, *worker, *key_runs).await
            }
            Operation::Deliver { name, credit } => {
                self.receive(name, *credit, SESSION_WORKER, false).await
            }
            Operation::CloseSession { name } => {
                self.close_session(name);
                Ok(())
            }
            Operation::Release { name, only } => self.release(name, *only).await,
            Operation::Settle { name, lease, late, answer } => {
                self.answer(name, *lease, *late, *answer).await
            }
            Operation::AckAll { name } => self.ack_all(name).await,
            Operation::Redrive { name, letter } => self.redrive(name, *letter).await,
            Operation::Edit { name, letter, value } => self.edit(name, *letter, value).await,
            Operation::Clean => self.clean().await,
            Operation::Backup => self.back_up().await,
            Operation::Restore => self.restore().await,
            Operation::Restart => self.restart().await,
            Operation::Stream(operation) => Box::pin(self.perform_on_stream(operation)).await,
            Operation::Spill => {
                self.machines.iter_mut().for_each(|machine| machine.spills = true);
                self.restart().await
            }
            Operation::DeleteCache => {
                self.deletes_cache = true;
                Ok(())
            }
            Operation::Receiver(health) => {
                self.machines[0].receiver.set_health(*health);
                Ok(())
            }
            Operation::Advance { ms } => {
                self.arm_crash();
                self.advance(*ms).await;
                Box::pin(self.expire_queues(*ms)).await;
                Ok(())
            }
            Operation::Crash { .. } => unreachable!("a crash is part of the next step"),
        }
    }

    async fn advance(&mut self, ms: u64) {
        self.machines[0].clock.advance(ms).await;
        self.model.now_ms = self.machines[0].clock.now_ms();
    }

    /// Checks snapshots until the broker has nothing left to do at the current time.
    async fn settle(&mut self) -> Checked {
        let mut progressed = Instant::now();
        let mut is_flushed = false;
        let mut is_calling = false;
        loop {
            if !std::mem::take(&mut is_calling) {
                clock::skip(clock::TICK).await;
            }
            let snapshot = self.snapshot().await?;
            self.needs_audit = false;
            snapshot.exchanges.iter().try_for_each(|exchange| self.check_key(exchange))?;
            if self.model.observe(&snapshot)? {
                progressed = Instant::now();
                continue;
            }
            match self.model.check_idle(&snapshot.status) {
                // Leaves the CPU to the broker's low-priority threads.
                Err(_) if progressed.elapsed() < self.patience => {
                    pause(progressed.elapsed() / 8).await;
                }
                // A blocked lane is trying again, and may succeed. A tick would begin another try.
                Ok(()) if snapshot.has_records_in_flight() && progressed.elapsed() < CALL_WAIT => {
                    is_calling = true;
                    pause(progressed.elapsed() / 8).await;
                }
                Ok(()) if !is_flushed && self.model.has_due_timer() => {
                    self.flush_timers().await?;
                    is_flushed = true;
                }
                idle => return idle,
            }
        }
    }

    async fn snapshot(&mut self) -> Checked<Snapshot> {
        let began = Instant::now();
        loop {
            panics::check()?;
            let Self { broker, machines, model, needs_audit, exchanges, .. } = self;
            if let Some(snapshot) =
                broker.snapshot(&machines[0], model, *needs_audit, exchanges).await?
            {
                return Ok(snapshot);
            }
            if began.elapsed() >= DEADLINE {
                return Err(match broker.under_way() {
                    Some(what) => Violation::new("what shards send each other arrives", what),
                    None => Violation::new("an idle broker stops committing", "timed out"),
                });
            }
            pause(began.elapsed() / 8).await;
        }
    }

    fn check_key(&mut self, Exchange { idempotency_key, body, .. }: &Exchange) -> Checked {
        let before = self.bodies.insert(idempotency_key.clone(), body.clone());
        let is_restored = self.restored_keys.remove(idempotency_key);
        let is_same = |before: &String| match is_restored {
            true => before.split('/').next() == body.split('/').next(),
            false => before == body,
        };
        ensure!(
            before.as_ref().is_none_or(is_same),
            "different requests have different keys",
            "{before:?} and {body}"
        );
        Ok(())
    }

    /// Once nothing blocks them and workers ack everything, all records get an outcome.
    async fn drain(&mut self) -> Checked {
        self.step(&Operation::Receiver(Health::Healed)).await?;
        for topic in 0..TOPICS {
            let policy = self.model.topics[topic].policy;
            if policy.full {
                self.step(&Operation::Alter { topic, policy: Policy { full: false, ..policy } })
                    .await?;
            }
            if self.model.timers.crons.contains_key(&topic) {
                self.step(&Operation::Cron { topic, record: None }).await?;
            }
        }
        for round in 0.. {
            let Some(unfinished) = self.model.unfinished() else { break };
            ensure!(round < DRAIN_ROUNDS_MAX, "everything drains once faults stop", "{unfinished}");
            for name in self.model.deployments.keys().cloned().collect::<Vec<_>>() {
                self.unblock(&name).await?;
            }
            self.unblock_stream().await?;
            self.step(&Operation::Advance { ms: if round < 4 { 1100 } else { 61_000 } }).await?;
        }
        self.needs_audit = true;
        self.settle().await?;
        self.check_groups().await?;
        self.check_letters().await
    }

    /// Does what `status` asks an operator to do, and works off a queue.
    async fn unblock(&mut self, name: &str) -> Checked {
        let deployment = &self.model.deployments[name];
        let kind = deployment.spec.kind;
        let has_state_limit = deployment.has_state_limit;
        let name = || name.to_owned();
        if deployment.is_paused || self.is_lost(&name()).await? {
            self.step(&Operation::Resume { name: name() }).await?;
        }
        if has_state_limit {
            self.step(&Operation::LimitState { name: name(), tight: false }).await?;
        }
        if kind == Kind::Queue {
            self.step(&Operation::Receive { name: name(), max: 100, worker: 0, key_runs: false })
                .await?;
            self.step(&Operation::AckAll { name: name() }).await?;
        }
        Ok(())
    }
}
