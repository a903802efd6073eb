//! Runs the same seed on a standalone broker and on a cluster, and compares the responses to its commands and the
//! outputs of each key.
//!
//! ```text
//! checkout (0) ──▶ orders (all) ───┬─ saga ──▶ results (all)
//! provider (0) ──▶ payments (all) ─┘
//! ```
//!
//! An order sets a timeout, which its payment cancels. The clock moves only when the scenario says so, and records
//! race only where the guarantees determine their order.

use std::collections::BTreeMap;

use logmill_model::{
    DeploymentPatch, ModuleDigest, OutputGrant, Record, ShardId, StartPosition, TopicPolicy, World,
    partition_of_key,
};
use logmill_service::{Batches, Fault};
use logmill_tests::Rng;
use logmill_wire::{DeployRequest, ErrorCode, Mode, ReplayRequest, ReplayState, ops};

use super::events::cover;
use super::{Driver, SHARDS, binding, deployment, drive, topic};
use crate::changes::Changes;
use crate::driver::module;
use crate::operation::Place::{In, Spread};
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 2;
const LANES: u32 = 6;
const KEYS: usize = 8;
const TIMEOUT_MS: u64 = 3000;
/// Scripts for `tests/guests/stream`, each with one output.
const ORDERS: [&str; 2] = [
    "count orders; timer t processing +3000 say timeout",
    "count orders; timer t event +3000 say timeout",
];
const PAYMENT: &str = "count payments; delete t";
const VISIT: &str = "count visits";

/// What users see of a run.
#[derive(Debug, Default, PartialEq, Eq)]
struct Results {
    responses: Vec<(&'static str, Option<ErrorCode>)>,
    outputs: BTreeMap<String, Vec<String>>,
}

struct Run<'a> {
    driver: &'a mut Driver,
    /// Chooses records and commands. That of the driver chooses faults, which depend on the shards.
    rng: Rng,
    digest: ModuleDigest,
    /// Whether the payments during an outage pass the dedupe window of `unique`, in shard 1.
    is_relayed: bool,
    /// The number of outputs that are due.
    expected: usize,
    results: Results,
}

pub(crate) fn run() -> Result<(), String> {
    cover("equivalence", SEEDS, &[], |seed, _| {
        let standalone = results(seed, 1, 1)?;
        for first in [SHARDS, 1] {
            let cluster = results(seed, first, SHARDS)?;
            if cluster != standalone {
                let outputs = standalone
                    .outputs
                    .iter()
                    .zip(&cluster.outputs)
                    .find(|(one, other)| one != other);
                return Err(format!(
                    "LOGMILL_SEED={seed}: one broker and {first} to {SHARDS} shards differ\n{outputs:#?}\n{:?}\n{:?}",
                    standalone.responses, cluster.responses
                ));
            }
        }
        Ok(())
    })
}

/// Runs a seed on `first` shards, which grow to `last` while timers are pending.
fn results(seed: u64, first: u16, last: u16) -> Result<Results, String> {
    let mut results = Results::default();
    drive(seed, first, async |driver: &mut Driver| {
        let mut run = Box::pin(Run::start(driver, seed)).await?;
        Box::pin(run.pay_at_once()).await?;
        Box::pin(run.pay_late_while_paused()).await?;
        for is_paused in [false, true] {
            Box::pin(run.change()).await?;
            Box::pin(run.order_all()).await?;
            if run.driver.machines.len() < usize::from(last) {
                Box::pin(run.driver.split(last)).await?;
            }
            Box::pin(run.pay_during_an_outage(is_paused)).await?;
        }
        Box::pin(run.pay_directly()).await?;
        Box::pin(run.pay_at_once()).await?;
        Box::pin(run.replay()).await?;
        for output in
            run.driver.read_topic("results").await?.into_iter().flat_map(|found| found.records)
        {
            run.results.outputs.entry(output.key).or_default().push(output.value);
        }
        results = run.results;
        Ok(())
    })?;
    Ok(results)
}

fn record(key: usize, script: &'static str) -> Record {
    Record { key: Some(format!("k{key}").into()), value: Some(script.into()), ..Record::default() }
}

fn saga(digest: ModuleDigest, max_attempts: u32) -> DeployRequest {
    let patch = DeploymentPatch {
        on: Some(vec![topic("orders"), topic("payments")]),
        out: Some(vec![OutputGrant { alias: None, topic: topic("results") }]),
        max_attempts: Some(max_attempts),
        // The deadline is real time, and the machine may be busy.
        deadline_ms: Some(60_000),
        memory_bytes: Some(4 << 20),
        ..DeploymentPatch::default()
    };
    DeployRequest {
        world: Some(World::Consumer),
        patch,
        ..DeployRequest::new(deployment("saga"), digest)
    }
}

impl<'a> Run<'a> {
    async fn start(driver: &'a mut Driver, seed: u64) -> Checked<Self> {
        driver.is_clock_stopped = true;
        driver.start_all().await?;
        // Payments come first among the records of one commit.
        for (name, partitions) in [
            ("provider", 1),
            ("checkout", 1),
            ("payments", LANES),
            ("orders", LANES),
            ("results", 4),
            ("saga.dlq", 3),
        ] {
            driver.create(name, partitions, Spread(0)).await?;
        }
        let window = TopicPolicy { dedupe_window_ms: Some(TIMEOUT_MS), ..TopicPolicy::default() };
        driver.create_with("unique", 1, In(1), window).await?;
        driver.deploy(binding("from-unique", "unique", "payments")).await?;
        driver.deploy(binding("to-orders", "checkout", "orders")).await?;
        driver.deploy(binding("to-payments", "provider", "payments")).await?;
        let digest = driver.upload_component(module::scripted_stream()).await?;
        driver.deploy(saga(digest, 1)).await?;
        driver.wait_for_replicas().await?;
        Ok(Self {
            driver,
            rng: Rng::from_seed(seed),
            digest,
            is_relayed: seed % 2 == 1,
            expected: 0,
            results: Results::default(),
        })
    }

    async fn send(&mut self, to: &str, key: usize, script: &'static str) -> Checked {
        self.expected += 1;
        self.driver.store(ShardId::CONTROLLER, to, 0, &[record(key, script)]).await
    }

    async fn order(&mut self, key: usize) -> Checked {
        let script = ORDERS[usize::from(self.rng.once_in(3))];
        self.send("checkout", key, script).await
    }

    async fn order_all(&mut self) -> Checked {
        for key in 0..KEYS {
            self.order(key).await?;
        }
        self.settle().await
    }

    /// Ends all outages, and waits for the outputs that are due. Only the comparison finds wrong ones.
    async fn settle(&mut self) -> Checked {
        self.driver.repair().await?;
        let check = async || {
            let found = self.driver.read_ids("results").await?.len();
            ensure!(
                found >= self.expected,
                "records and timers are handled",
                "{found} of {}",
                self.expected
            );
            self.driver.check_forwarded()
        };
        self.driver.eventually(check).await
    }

    async fn set_paused(&self, is_paused: bool) -> Checked {
        let (controller, name) = (self.driver.controller(), deployment("saga"));
        if is_paused {
            controller.pause(&name).await?
        } else {
            controller.resume(&name).await?
        }
        self.driver.wait_for_replicas().await
    }

    fn cut_off_the_lanes(&self) {
        for shard in self.driver.shards() {
            self.driver.break_link(ShardId::CONTROLLER, shard);
        }
    }

    /// Payments follow their orders closely, and pile up with them during outages.
    async fn pay_at_once(&mut self) -> Checked {
        self.driver.history.push("pay at once".to_owned());
        self.driver.begin_faults();
        self.cut_off_the_lanes();
        for number in 0..4 * KEYS {
            let key = self.rng.between(0, KEYS as u64 - 1) as usize;
            self.order(key).await?;
            self.send("provider", key, PAYMENT).await?;
            if number >= 2 * KEYS && self.driver.rng.once_in(4) {
                self.driver.disturb().await?;
                self.driver.start(ShardId::CONTROLLER).await?;
            }
        }
        self.settle().await?;
        self.driver.network.set_faults(None);
        Ok(())
    }

    /// Timers keep their place among the records of a backlog.
    async fn pay_late_while_paused(&mut self) -> Checked {
        self.driver.history.push("pay late while paused".to_owned());
        self.set_paused(true).await?;
        for (to, script) in [("checkout", ORDERS[0]), ("provider", PAYMENT)] {
            for key in 0..KEYS {
                self.send(to, key, script).await?;
            }
            self.driver.eventually(async || self.driver.check_forwarded()).await?;
            self.driver.clock.advance(2 * TIMEOUT_MS).await;
        }
        self.expected += KEYS;
        self.set_paused(false).await?;
        self.settle().await
    }

    /// Most payments are in time, but arrive after their timeouts are due. Paused lanes find them only after a crash.
    async fn pay_during_an_outage(&mut self, is_paused: bool) -> Checked {
        self.driver.history.push(format!("pay during an outage, paused: {is_paused}"));
        self.set_paused(is_paused).await?;
        self.driver.clock.advance(700).await;
        self.cut_off_the_lanes();
        for key in 0..KEYS {
            match self.rng.once_in(4) {
                true => self.expected += 1,
                false => {
                    self.send(["provider", "unique"][usize::from(self.is_relayed)], key, PAYMENT)
                        .await?
                }
            }
        }
        self.driver.kill(ShardId::CONTROLLER, None).await;
        self.driver.clock.advance(2 * TIMEOUT_MS).await;
        if !is_paused {
            self.visit_during_the_outage().await?;
        }
        self.driver.start_all().await?;
        for _ in 0..20 {
            self.driver.tick().await;
        }
        if is_paused {
            self.driver.repair().await?;
            self.driver.eventually(async || self.driver.check_forwarded()).await?;
            for shard in self.driver.shards() {
                self.driver.crash(shard).await?;
            }
            self.driver.start_all().await?;
            self.set_paused(false).await?;
        }
        self.settle().await
    }

    /// Records of another key continue while timers wait, and the description names the shard.
    async fn visit_during_the_outage(&mut self) -> Checked {
        let lane_of = |key: &usize| partition_of_key(format!("k{key}").as_bytes(), LANES);
        let lane =
            (0..KEYS).map(|key| lane_of(&key)).find(|lane| lane % u32::from(SHARDS) != 0).unwrap();
        let key = (KEYS..1000).find(|key| lane_of(key) == lane).unwrap();
        let shard = Spread(0).shard_of(lane, self.driver.machines.len() as u16);
        self.driver.start(shard).await?;
        self.expected += 1;
        self.driver.store(shard, "orders", lane, &[record(key, VISIT)]).await?;
        let engine = self.driver.engine(shard).unwrap();
        let check = async || {
            let described = engine.reports().describe(&deployment("saga"))?;
            let is_handled = described.lanes.iter().all(|lane| lane.lag == 0);
            ensure!(is_handled, "records continue while timers wait", "{:?}", described.lanes);
            let held_by = described.stream_lanes.iter().find_map(|lane| lane.timers_held_by);
            let expected = self.driver.is_cluster().then_some(ShardId::CONTROLLER);
            ensure!(
                held_by == expected,
                "timers wait for a shard that is down",
                "{:?}",
                described.stream_lanes
            );
            Ok(())
        };
        self.driver.eventually(check).await
    }

    /// A payment that is produced to its partition does not overtake the copy of its acknowledged order.
    async fn pay_directly(&mut self) -> Checked {
        self.driver.history.push("pay directly".to_owned());
        let caller = self.driver.caller().await?;
        let produce = async |to, script| {
            let writer = caller.writer(&topic(to))?;
            let partitions = writer.partitions(None).await?;
            let records = Vec::from_iter((0..KEYS).map(|key| record(key, script)));
            let results = writer.write_by_shard(Batches::new(&records, None, partitions)?).await;
            results.into_iter().try_for_each(|(_, result)| result.map(drop))
        };
        self.cut_off_the_lanes();
        let client = async {
            produce("checkout", ORDERS[0]).await?;
            produce("payments", PAYMENT).await
        };
        let outage = async {
            for _ in 0..10 {
                self.driver.tick().await;
            }
            self.driver.network.repair_links();
        };
        tokio::join!(Box::pin(client), outage).0?;
        self.expected += 2 * KEYS;
        self.settle().await
    }

    /// Sends valid and invalid commands.
    async fn change(&mut self) -> Checked {
        let controller = self.driver.controller();
        let kinds = ["deploy", "rollback", "grow", "delete", "bind"];
        for _ in 0..5 {
            let kind = kinds[self.rng.between(0, 4) as usize];
            let number = self.rng.between(2, 4) as u32;
            let result = match kind {
                "deploy" => controller.deploy(saga(self.digest, number)).await.map(drop),
                "rollback" => {
                    let rollback = ops::ModuleRollback {
                        name: deployment("saga"),
                        to: Some(number - 1),
                        mode: Mode::default(),
                    };
                    controller.change(rollback).await.map(drop)
                }
                "grow" => {
                    let alter = ops::TopicAlter {
                        partitions: Some(3 * number),
                        ..ops::TopicAlter::new(topic("payments"))
                    };
                    controller.force(alter).await.map(drop)
                }
                "delete" => controller.delete_topic(&topic("orders")).await,
                _ => controller.deploy(binding("back", "orders", "checkout")).await.map(drop),
            };
            self.results.responses.push((kind, result.err().map(|error| Fault::from(error).code)));
        }
        self.driver.wait_for_replicas().await
    }

    async fn replay(&self) -> Checked {
        self.driver.wait_for_replicas().await?;
        let caller = self.driver.caller().await?;
        let request = ReplayRequest::new(deployment("saga"), StartPosition::Earliest);
        let replay = caller.call(ops::ReplayStart(request)).await?.replay;
        let check = async || {
            let described = caller.call(ops::ReplayShow { replay, examples: true }).await?;
            let agrees = described.state == ReplayState::Done && described.counts.differences == 0;
            ensure!(agrees, "a replay holds timers as the lanes did", "{described:?}");
            Ok(())
        };
        self.driver.eventually(check).await
    }
}
