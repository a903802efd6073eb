//! Three shards that never become idle, so that outages overlap each other, forwarding and changes of definitions.
//! The main model cannot follow that, since it needs snapshots.
//!
//! ```text
//! in ─┬─ count ──▶ out ──▶ copies (from shard 1 on), brief (retention), latest (compaction)
//!     ├─ pin ────▶ pinned (shard 2, dedupe window) ──▶ audit
//!     └──────────▶ unique (shard 1, dedupe window)
//! ```
//!
//! `count` and `pin` are stateful consumers, and the other arrows are bindings. Records are produced to any
//! partition of `in`, whatever their key, so most outputs go to another shard.

mod backfill;
pub(crate) mod bindings;
mod calls;
pub(crate) mod catalog;
pub(crate) mod churn;
pub(crate) mod declared;
pub(crate) mod dropping;
pub(crate) mod equivalence;
mod events;
pub(crate) mod growth;
mod ledger;
mod model;
mod pipeline;
pub(crate) mod processed;
mod queue_settings;
mod repair;
mod requests;
pub(crate) mod route_only;
pub(crate) mod routed;
pub(crate) mod split;
pub(crate) mod subscribed;
pub(crate) mod transactions;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::mem::replace;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use logmill_engine::{Credit, Engine, Error, Principal, Session, StateError};
use logmill_model::{
    DeploymentName, DeploymentPatch, Header, Idempotency, ModuleDigest, Order, OutputGrant, Record,
    RecordConditions, ShardId, StartPosition, TopicName, TopicPolicy, World,
};
use logmill_service::Fault;
use logmill_tests::{DEADLINE, Rng, pause, rounds, soaks};
use logmill_wire::{DeployRequest, DeploymentStatus, LeaseId, Mode, ops};

use crate::broker::Machine;
use crate::broker::clock::{MockClock, skip};
use crate::broker::network::Network;
use crate::broker::shard::ShardRun;
use crate::changes::Changes;
use crate::driver::{module, panics};
use crate::model::topics::Content;
use crate::operation::Kind;
use crate::operation::Place::{self, In, Spread};
use crate::search::{only_seed, patience};
use crate::violation::{Checked, Violation, ensure};
use model::{DIRECT, Found, Input, Model};

const SHARDS: u16 = 3;
/// The seeds from 0 that always run.
const SEEDS: u64 = 5;
const STEPS: usize = 80;
const TICK_MS: u64 = 100;
const PARTITIONS_MAX: u32 = 9;
/// Longer than a run.
const DEDUPE_MS: u64 = 3_600_000;
const VERBS: [&str; 10] =
    ["pass", "pass", "pass", "pass", "fan", "later", "later", "rekey", "drop", "reject"];

/// Each topic with its first partition count.
const TOPICS: [(&str, u32, Place); 10] = [
    ("in", 3, Spread(0)),
    ("out", 3, Spread(0)),
    ("copies", 2, Spread(1)),
    ("brief", 3, Spread(0)),
    ("latest", 3, Spread(0)),
    ("audit", 3, Spread(0)),
    ("count-dead", 3, Spread(0)),
    ("pin-dead", 1, Spread(0)),
    ("unique", 2, In(1)),
    ("pinned", 1, In(2)),
];
/// Each consumer with its output.
const CONSUMERS: [(&str, &str); 2] = [("count", "out"), ("pin", "pinned")];
/// Each binding with its source and its target.
const BINDINGS: [(&str, &str, &str); 5] = [
    ("to-copies", "out", "copies"),
    ("to-brief", "out", "brief"),
    ("to-latest", "out", "latest"),
    ("to-unique", "in", "unique"),
    ("to-audit", "pinned", "audit"),
];

/// Runs the fixed seeds, that of `LOGMILL_SEED`, or fresh ones for `LOGMILL_SOAK`. Reports the first failure.
pub(crate) fn run() -> Result<(), String> {
    module::prepare();
    panics::watch();
    if let Some(seed) = only_seed() {
        return run_seed(seed);
    }
    let first = if soaks() { RandomState::new().hash_one(()) / 2 } else { 0 };
    rounds(SEEDS).try_for_each(|round| run_seed(first + round))
}

fn run_seed(seed: u64) -> Result<(), String> {
    drive(seed, SHARDS, async |driver: &mut Driver| Box::pin(driver.run()).await)
}

/// Shuts a shard down while it stops its outdated replicas, for which it takes the lock of each deployment.
pub(crate) fn shut_down_while_replicas_stop() -> Result<(), String> {
    module::prepare();
    panics::watch();
    drive(0, SHARDS, async |driver: &mut Driver| {
        driver.start_all().await?;
        Box::pin(driver.set_up()).await?;
        let engine = driver.engine(ShardId(1)).unwrap();
        let shutdown = tokio::spawn(async move {
            let state = || engine.reports().describe(&deployment("count")).unwrap().state;
            while state() == DeploymentStatus::Running {
                // Unlike `yield_now`, this lets every other task take only one step.
                let mut has_yielded = false;
                poll_fn(|context| {
                    context.waker().wake_by_ref();
                    if replace(&mut has_yielded, true) { Poll::Ready(()) } else { Poll::Pending }
                })
                .await;
            }
            engine.shutdown().await
        });
        driver.break_link(ShardId(1), ShardId::CONTROLLER);
        let first = driver.engine(ShardId::CONTROLLER).unwrap();
        // The first change may answer a request that was already waiting.
        let changes = async {
            let mut retention_ms = 1000;
            while !shutdown.is_finished() {
                retention_ms += 1;
                let policy = retention(retention_ms).as_change();
                first.alter_topic(&topic("brief"), &policy).await?;
                pause(Duration::from_millis(3)).await;
            }
            Ok::<_, Error>(())
        };
        driver.response(changes).await??;
        Ok(shutdown.await.unwrap()?)
    })
}

/// Runs a scenario on new machines. A single shard is a standalone broker.
fn drive(
    seed: u64,
    shards: u16,
    scenario: impl AsyncFnOnce(&mut Driver) -> Checked,
) -> Result<(), String> {
    // Only a runtime with one thread can skip time.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(Box::pin(async {
        let mut driver = Driver::new(seed, shards);
        let result = Box::pin(scenario(&mut driver)).await;
        for shard in driver.shards() {
            driver.kill(shard, None).await;
        }
        panics::check().and(result).map_err(|violation| {
            format!("{}\nLOGMILL_SEED={seed}: {violation}", driver.history.join("\n"))
        })
    }))
}

fn all_shards() -> impl Iterator<Item = ShardId> {
    (0..SHARDS).map(ShardId)
}

fn topic(name: &str) -> TopicName {
    name.parse().unwrap()
}

fn deployment(name: &str) -> DeploymentName {
    name.parse().unwrap()
}

fn retention(ms: u64) -> TopicPolicy {
    TopicPolicy { retention_time_ms: Some(ms), ..TopicPolicy::default() }.or_dropping()
}

fn consumer(name: &str, out: &str, digest: ModuleDigest, revision: usize) -> DeployRequest {
    let config =
        vec![("tag".to_owned(), format!("v{revision}")), ("state".to_owned(), String::new())];
    let patch = DeploymentPatch {
        on: Some(vec![topic("in")]),
        out: Some(vec![OutputGrant { alias: Some("out".to_owned()), topic: topic(out) }]),
        from: (revision == 0).then_some(StartPosition::Earliest),
        order: Some(Order::Partition),
        dlq: Some(topic(&format!("{name}-dead"))),
        config: Some(config),
        // The deadline is real time, and the machine may be busy.
        deadline_ms: Some(60_000),
        memory_bytes: Some(4 << 20),
        ..DeploymentPatch::default()
    };
    let request = DeployRequest::new(deployment(name), digest);
    DeployRequest { world: Some(World::Consumer), patch, mode: Mode::Force, ..request }
}

fn binding(name: &str, on: &str, to: &str) -> DeployRequest {
    let patch = DeploymentPatch {
        on: Some(vec![topic(on)]),
        out: Some(vec![OutputGrant { alias: None, topic: topic(to) }]),
        ..DeploymentPatch::default()
    };
    let all = RecordConditions { pattern: Some("#".to_owned()), ..RecordConditions::default() };
    DeployRequest { mode: Mode::Force, ..DeployRequest::binding(deployment(name), all, patch) }
}

struct Driver {
    rng: Rng,
    clock: MockClock,
    /// Whether a tick only fires the timers of the runtime.
    is_clock_stopped: bool,
    machines: Vec<Machine>,
    runs: Vec<Option<ShardRun>>,
    network: Arc<Network>,
    model: Model,
    /// The steps so far, for the report.
    history: Vec<String>,
}

impl Driver {
    fn new(seed: u64, shards: u16) -> Self {
        let clock = MockClock::default();
        let machine = |_| Machine { clock: clock.clone(), ..Machine::new() };
        Self {
            rng: Rng::from_seed(seed),
            machines: (0..shards).map(machine).collect(),
            clock,
            runs: (0..shards).map(|_| None).collect(),
            network: Arc::new(Network::new(shards)),
            is_clock_stopped: false,
            model: Model::default(),
            history: Vec::new(),
        }
    }

    async fn run(&mut self) -> Checked {
        self.start_all().await?;
        let digest = Box::pin(self.set_up()).await?;
        self.begin_faults();
        for _ in 0..STEPS {
            Box::pin(self.step(digest)).await?;
            for _ in 0..self.rng.between(0, 3) {
                self.tick().await;
            }
        }
        self.network.set_faults(None);
        self.network.repair_links();
        self.start_all().await?;
        let first = self.engine(ShardId::CONTROLLER).unwrap();
        for (name, _) in CONSUMERS {
            first.resume(&deployment(name)).await?;
        }
        self.eventually(async || Box::pin(self.check()).await).await
    }

    /// Lets time pass until a check succeeds, or returns its last violation.
    async fn eventually(&self, check: impl AsyncFn() -> Checked) -> Checked {
        let began = Instant::now();
        loop {
            self.tick().await;
            let checked = check().await;
            if checked.is_ok() || began.elapsed() > patience(DEADLINE) {
                return checked;
            }
        }
    }

    fn shards(&self) -> Vec<ShardId> {
        (0..self.machines.len() as u16).map(ShardId).collect()
    }

    fn is_cluster(&self) -> bool {
        self.machines.len() > 1
    }

    fn engine(&self, shard: ShardId) -> Option<Engine> {
        self.runs[usize::from(shard.0)].as_ref().map(|run| run.engine.clone())
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.rng.between(0, all.len() as u64 - 1) as usize]
    }

    async fn tick(&self) {
        pause(Duration::from_millis(3)).await;
        match self.is_clock_stopped {
            true => skip(Duration::from_millis(TICK_MS)).await,
            false => self.clock.advance(TICK_MS).await,
        }
    }

    /// Lets more time pass than any request between shards waits.
    async fn idle(&self) {
        for _ in 0..30 {
            self.tick().await;
            self.clock.advance(1000).await;
        }
    }

    /// Runs a request while time passes.
    async fn response<T>(&self, request: impl Future<Output = T>) -> Checked<T> {
        let began = Instant::now();
        let deadline = async {
            while began.elapsed() < DEADLINE {
                self.tick().await;
            }
        };
        tokio::select! {
            response = request => Ok(response),
            () = deadline => Err(Violation::new("a request gets a response", "timed out")),
        }
    }

    /// Runs a request. Returns whether it has succeeded; faults may prevent that.
    async fn attempt<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Checked<bool> {
        match self.response(request).await? {
            Ok(_) => Ok(true),
            Err(Error::State(StateError::ShardUnavailable { .. })) => Ok(false),
            Err(error) => match Fault::from(error) {
                fault if fault.code.is_retryable() => Ok(false),
                fault => Err(fault.into()),
            },
        }
    }

    /// Leases `count` records in a session that has no leases. Returns each lease with the value of its record.
    async fn receive(&self, session: &Session, count: usize) -> Checked<Vec<(LeaseId, String)>> {
        let credit = Credit { records: count as u32 };
        let receiving = async {
            let mut leased = Vec::new();
            while leased.len() < count {
                let polled = session.receive(&Principal::Operator, credit, 30_000).await?;
                let records = polled.records.into_iter();
                leased
                    .extend(records.map(|(id, queued)| (id, Content::from(&queued.record).value)));
            }
            Ok(leased)
        };
        self.response(Box::pin(receiving)).await?
    }

    async fn start_all(&mut self) -> Checked {
        for shard in self.shards() {
            self.start(shard).await?;
        }
        Ok(())
    }

    async fn start(&mut self, shard: ShardId) -> Checked {
        let at = usize::from(shard.0);
        if self.runs[at].is_none() {
            let network = self.is_cluster().then(|| Arc::clone(&self.network));
            let run = Box::pin(ShardRun::start(&self.machines[at], shard, network)).await?;
            run.admit_cleaner_always();
            self.runs[at] = Some(run);
        }
        Ok(())
    }

    async fn kill(&mut self, shard: ShardId, power_cut: Option<u64>) {
        let at = usize::from(shard.0);
        if let Some(run) = self.runs[at].take() {
            Box::pin(run.kill(&self.machines[at], power_cut)).await;
        }
    }

    /// Creates the topics and the deployments, and returns the module of the consumers.
    async fn set_up(&mut self) -> Checked<ModuleDigest> {
        for (name, partitions, place) in TOPICS {
            let policy = match name {
                "brief" => retention(500),
                _ => TopicPolicy {
                    compact: name == "latest",
                    dedupe_window_ms: (!place.is_spread()).then_some(DEDUPE_MS),
                    ..TopicPolicy::default()
                },
            };
            self.model.partitions.insert(name, vec![partitions]);
            self.create_with(name, partitions, place, policy).await?;
        }
        let digest = self.upload(Kind::Consumer).await?;
        for (name, out) in CONSUMERS {
            self.deploy(consumer(name, out, digest, 0)).await?;
        }
        for (name, on, to) in BINDINGS {
            self.deploy(binding(name, on, to)).await?;
        }
        self.wait_for_replicas().await?;
        Ok(digest)
    }

    async fn step(&mut self, digest: ModuleDigest) -> Checked {
        let shards: Vec<_> = all_shards().collect();
        let (shard, other) = (self.pick(&shards), self.pick(&shards));
        let what = match self.rng.between(0, 23) {
            0..=10 => Box::pin(self.produce(shard, "in")).await?,
            11 => Box::pin(self.produce(ShardId(2), "pinned")).await?,
            12..=16 => Box::pin(self.change(digest)).await?,
            17 => self.break_link(shard, other),
            18 | 19 => self.crash(shard).await?,
            _ => self.repair().await?,
        };
        self.history.push(what);
        Ok(())
    }

    /// Breaks a link, crashes a shard, or repairs everything.
    async fn disturb(&mut self) -> Checked {
        let shards = self.shards();
        let (shard, other) = (self.pick(&shards), self.pick(&shards));
        let what = match self.rng.between(0, 3) {
            0 => self.break_link(shard, other),
            1 => self.crash(shard).await?,
            _ => self.repair().await?,
        };
        self.history.push(what);
        Ok(())
    }

    /// Lets requests between shards fail at random.
    fn begin_faults(&mut self) {
        self.network.set_faults(Some(self.rng.fork()));
    }

    fn break_link(&self, from: ShardId, to: ShardId) -> String {
        self.network.break_link(from, to);
        format!("break the link from {from} to {to}")
    }

    async fn crash(&mut self, shard: ShardId) -> Checked<String> {
        let (seed, stays_down) = (self.rng.number(), self.rng.once_in(3));
        let power_cut = (!self.rng.once_in(3)).then_some(seed);
        self.kill(shard, power_cut).await;
        if !stays_down {
            self.start_all().await?;
        }
        Ok(format!("kill {shard}: power cut {power_cut:?}, stays down {stays_down}"))
    }

    /// Crashes the controller shard, and starts it again.
    async fn restart(&mut self) -> Checked {
        let crash = Box::pin(self.crash(ShardId::CONTROLLER)).await?;
        self.history.push(crash);
        self.start_all().await
    }

    async fn repair(&mut self) -> Checked<String> {
        self.network.repair_links();
        self.start_all().await?;
        Ok("repair all links, and start all shards".to_owned())
    }

    /// Produces a batch to one of a shard's partitions. No crash interrupts it, so its outcome is known.
    async fn produce(&mut self, shard: ShardId, to: &str) -> Checked<String> {
        // So that a step uses the same random numbers, whatever its timing.
        let mut rng = self.rng.fork();
        let Some(engine) = self.engine(shard) else { return Ok(format!("{shard} is down")) };
        let local: Vec<_> = engine.topics().record(&topic(to))?.local_partitions().collect();
        let partition = local[rng.between(0, local.len() as u64 - 1) as usize].index;
        self.produce_to(shard, to, partition, rng).await
    }

    /// Produces a batch in a shard, which forwards it if the partition is in another.
    async fn produce_to(
        &mut self,
        shard: ShardId,
        to: &str,
        partition: u32,
        mut rng: Rng,
    ) -> Checked<String> {
        let mut inputs = Vec::new();
        let mut records = Vec::new();
        for index in 0..rng.between(1, 6) {
            let id = format!("r{}-{index}", self.history.len());
            let verb = VERBS[rng.between(0, VERBS.len() as u64 - 1) as usize];
            let verb = if to == "in" { verb } else { DIRECT };
            let key = format!("k{}", rng.between(0, 15));
            let idempotency_key =
                (verb == "pass" && rng.once_in(2)).then(|| format!("i{}", rng.between(0, 9)));
            let header = idempotency_key.clone().map(|key| Header::new(Idempotency::HEADER, key));
            records.push(Record {
                key: Some(key.clone().into()),
                value: Some(format!("{id} {verb}").into()),
                headers: header.into_iter().collect(),
                ..Record::default()
            });
            inputs.push(Input { id, verb, key, idempotency_key, partition });
        }
        let is_stored = self.send(shard, to, partition, &records).await?;
        let all = inputs.iter().map(|input| format!("{} {} {}", input.id, input.key, input.verb));
        let all: Vec<_> = all.collect();
        if is_stored {
            self.model.inputs.extend(inputs);
        }
        Ok(format!("produce {all:?} to {to}/{partition}: {is_stored}"))
    }

    /// Changes a definition in the controller shard, without waiting for the others.
    async fn change(&mut self, digest: ModuleDigest) -> Checked<String> {
        let (name, out) = self.pick(&CONSUMERS);
        let (grown, step) = self.pick(&[("in", 2_u32), ("out", 1), ("copies", 2)]);
        let policy = retention(self.rng.between(100, 3000)).as_change();
        let kind = self.pick(&["deploy", "rollback", "pause", "resume", "grow", "grow", "alter"]);
        let Some(first) = self.engine(ShardId::CONTROLLER) else {
            return Ok("0 is down".to_owned());
        };
        let topics = first.topics();
        let id = deployment(name);
        let count = topics.record(&topic(grown))?.partitions + step;
        let is_done = match kind {
            "deploy" => {
                let request = consumer(name, out, digest, self.history.len() + 1);
                self.attempt(Box::pin(first.deploy(request))).await?
            }
            "rollback" if first.reports().describe(&id)?.active_version > 1 => {
                self.attempt(Box::pin(first.change(ops::ModuleRollback {
                    name: id,
                    to: Some(1),
                    mode: Mode::Force,
                })))
                .await?
            }
            "pause" => self.attempt(Box::pin(first.pause(&id))).await?,
            "resume" => self.attempt(Box::pin(first.resume(&id))).await?,
            "grow" if count <= PARTITIONS_MAX => {
                self.model.partitions.entry(grown).or_default().push(count);
                let name = topic(grown);
                let growing = first.force(ops::TopicAlter {
                    partitions: Some(count),
                    ..ops::TopicAlter::new(name)
                });
                let is_done = self.attempt(Box::pin(growing)).await?;
                return Ok(format!("grow {grown} to {count}: {is_done}"));
            }
            "alter" => {
                let brief = topic("brief");
                let is_done = self.attempt(Box::pin(first.alter_topic(&brief, &policy))).await?;
                return Ok(format!("alter brief: {is_done}"));
            }
            _ => false,
        };
        Ok(format!("{kind} {name}: {is_done}"))
    }

    /// Checks the final state. All shards run.
    async fn check(&self) -> Checked {
        let engines: Vec<_> = all_shards().filter_map(|shard| self.engine(shard)).collect();
        let strays = self.network.strays();
        ensure!(strays == 0, "a request gets a response", "{strays} late ones have none");
        self.check_forwarded()?;
        for engine in &engines {
            check_replicas(&engines[0], engine)?;
            let shard = engine.shard();
            let delayed = engine.schedules().list(1, |_| true).total;
            ensure!(delayed == 0, "delayed records are delivered", "{delayed} in shard {shard}");
            for (name, _) in CONSUMERS {
                let lanes = engine.reports().describe(&deployment(name))?.lanes;
                let is_idle = lanes.iter().all(|lane| lane.lag == 0 && lane.in_flight == 0);
                ensure!(is_idle, "each record has an outcome", "{name} in {shard}: {lanes:?}");
            }
        }
        for (name, ..) in TOPICS {
            self.model.check(name, &self.read_topic(name).await?)?;
        }
        Ok(())
    }
}

/// Each shard stores or writes to each topic.
fn check_replicas(first: &Engine, engine: &Engine) -> Checked {
    let rule = "a replica matches its definition";
    let shard = engine.shard();
    for (name, ..) in TOPICS {
        let wanted = first.topics().record(&topic(name))?;
        let found = engine.topics().record(&topic(name))?;
        let matches = (found.id, found.partitions, found.policy, found.layout.placement)
            == (wanted.id, wanted.partitions, wanted.policy, wanted.layout.placement);
        ensure!(matches, rule, "{name} in {shard}: {found:?} instead of {wanted:?}");
    }
    let bindings =
        BINDINGS.into_iter().filter(|binding| binding.1 != "pinned" || shard == ShardId(2));
    for name in bindings.map(|binding| binding.0).chain(CONSUMERS.map(|consumer| consumer.0)) {
        let wanted = first.reports().describe(&deployment(name))?;
        let found = engine.reports().describe(&deployment(name))?;
        let matches = (found.active_version, &found.state, &found.settings)
            == (wanted.active_version, &wanted.state, &wanted.settings);
        ensure!(matches, rule, "{name} in {shard}: {found:?} instead of {wanted:?}");
    }
    Ok(())
}

/// The end and the records of a partition.
async fn read_records(engine: &Engine, name: &str, partition: u32) -> Checked<(u64, Vec<Record>)> {
    let (end, records) = read_by_offset(engine, name, partition).await?;
    Ok((end, records.into_values().collect()))
}

/// Like [`read_records`], for a partition that may have gaps.
async fn read_by_offset(
    engine: &Engine,
    name: &str,
    partition: u32,
) -> Checked<(u64, BTreeMap<u64, Record>)> {
    let (topics, name) = (engine.topics(), topic(name));
    let mut next = Box::pin(topics.offset_of(&name, partition, StartPosition::Earliest)).await?;
    let mut records = BTreeMap::new();
    loop {
        let chunk = Box::pin(topics.read_partition(
            &name,
            partition,
            next,
            1 << 20,
            logmill_engine::Isolation::Committed,
        ))
        .await?;
        let Some(last) = chunk.batches.last() else {
            return Ok((chunk.end.0, records));
        };
        next = last.envelope.end_offset();
        for stored in &chunk.batches {
            let batch = stored.batch.decompressed().unwrap();
            let base = stored.envelope.base_offset.0;
            records.extend(
                batch.to_records().map(|(delta, record)| (base + u64::from(delta), record)),
            );
        }
    }
}

async fn read(engine: &Engine, name: &str, partition: u32) -> Checked<Found> {
    let (end, records) = read_records(engine, name, partition).await?;
    Ok(Found { end, records: records.iter().map(Content::from).collect() })
}
