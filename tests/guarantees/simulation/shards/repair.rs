//! After a bug, its fix and a repair, a deployment equals a twin that never had the bug.
//!
//! Both read `in`. Each lane has one partition, and the clock stands still while a record is produced, so the
//! guarantees determine the state and the outputs of the twin.

mod erasure;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use logmill_model::{
    Backoff, DeploymentPatch, EventTime, IdempotencyScope, ModuleDigest, Offset, Order,
    OutputGrant, Record, StartPosition, Timestamp, World, partition_of_key,
};
use logmill_tests::pause;
use logmill_wire::{
    DeployRequest, Mode, RepairChoices, RepairSummary, ReplayDescription, ReplayId, ReplayMode,
    ReplayRequest, ReplayState, StateRequest, StateValue, ops,
};

use super::events::{Events, cover};
use super::{Driver, SHARDS, deployment, drive, read_records, topic};
use crate::driver::module;
use crate::driver::repair::finds_nothing;
use crate::model::topics::Content;
use crate::operation::Kind;
use crate::operation::Place::Spread;
use crate::violation::{Checked, ensure};

pub(super) const LANES: u32 = 3;
const BACKOFF_MS: u64 = 10;
const REPAIRED: &str = "repaired";
const TWIN: &str = "twin";
const CORRECTIONS: &str = "repaired.corrections";
const EVENTS: [&str; 5] = ["retracted", "closed", "claimed", "redriven", "interrupted"];

/// For `tests/guests/simulated`.
const VERBS: [&str; 7] = ["pass", "pass", "fan", "drop", "fail", "reject", "flaky"];
/// For `tests/guests/stream`. A script is one of each.
const BUGS: [&str; 8] =
    ["", "", "", "old fail 9", "old fail 9", "old fail 1", "old count n", "old delete t"];
const ACTIONS: [&str; 10] = [
    "count n",
    "window 1000",
    "window 1000",
    "timer t event +1500 count n",
    "count n; timer t event +1500 get n; delete n",
    "timer t event +500 old fail 9; count n; timer u event +500 get n",
    "get note; set note x event +1000",
    "delete t",
    // Either of two duplicates may take effect.
    "claim c; count claimed",
    // Last, since a cluster omits it: an outage lets records overtake such a timer.
    "timer p processing +300 old count late; count late",
];

#[test]
fn a_repair_gives_the_results_of_a_correct_run() {
    let report = cover("repair", 4, &EVENTS, |seed, events| {
        drive(seed, if seed % 2 == 0 { 1 } else { SHARDS }, async |driver: &mut Driver| {
            let mut run = Box::pin(Run::start(driver, events, seed % 8 / 2 != 1)).await?;
            for _ in 0..2 {
                Box::pin(run.break_and_repair()).await?;
            }
            Box::pin(run.finish()).await
        })
    });
    assert!(report.is_ok(), "{}", report.unwrap_err());
}

/// The first version of a module; a stream module if it has event time.
pub(super) fn module_on(
    name: &str,
    digest: ModuleDigest,
    [on, out]: [&str; 2],
    event_time: Option<EventTime>,
) -> DeployRequest {
    let patch = DeploymentPatch {
        on: Some(vec![topic(on)]),
        out: Some(vec![OutputGrant { alias: None, topic: topic(out) }]),
        from: Some(StartPosition::Earliest),
        lanes: event_time.is_some().then_some(LANES),
        grace_ms: event_time.is_some().then_some(0),
        event_time,
        max_attempts: Some(2),
        backoff: Some(Backoff::Fixed(BACKOFF_MS)),
        // The deadline is real time, and the machine may be busy.
        deadline_ms: Some(60_000),
        memory_bytes: Some(4 << 20),
        ..DeploymentPatch::default()
    };
    DeployRequest {
        world: Some(World::Consumer),
        patch,
        mode: Mode::Force,
        ..DeployRequest::new(deployment(name), digest)
    }
}

struct Run<'a> {
    driver: &'a mut Driver,
    events: &'a mut Events,
    is_stream: bool,
    digest: ModuleDigest,
    /// The highest event time so far.
    time_ms: u64,
    /// The number of corrections that the repairs have reported.
    corrections: u64,
    /// Whether a key is erased from both deployments before each repair.
    erases: bool,
    /// The keys that are erased, and get no further records.
    erased_keys: BTreeSet<String>,
}

impl<'a> Run<'a> {
    async fn start(
        driver: &'a mut Driver,
        events: &'a mut Events,
        is_stream: bool,
    ) -> Checked<Self> {
        driver.is_clock_stopped = true;
        let spills = driver.rng.once_in(3);
        driver.machines.iter_mut().for_each(|machine| machine.spills = spills);
        driver.start_all().await?;
        let digest = match is_stream {
            true => driver.upload_component(module::scripted_stream()).await?,
            false => driver.upload(Kind::Consumer).await?,
        };
        driver.create("in", LANES, Spread(0)).await?;
        let order = driver.pick(&[Order::Key, Order::Key, Order::Partition]);
        driver.history.push(format!("order {order}, spills {spills}"));
        for name in [REPAIRED, TWIN] {
            driver.create(name, 2, Spread(1)).await?;
            driver.create(&format!("{name}.dlq"), LANES, Spread(0)).await?;
            let mut request =
                module_on(name, digest, ["in", name], is_stream.then_some(EventTime::CreateTime));
            request.patch.order = Some(order);
            request.patch.idempotency_scope = Some(IdempotencyScope::Key);
            request.patch.config = Some(config("fixed"));
            driver.deploy(request).await?;
        }
        driver.wait_for_replicas().await?;
        Ok(Self {
            driver,
            events,
            is_stream,
            digest,
            time_ms: 10_000,
            corrections: 0,
            erases: false,
            erased_keys: BTreeSet::new(),
        })
    }

    async fn deploy(&mut self, flag: &str) -> Checked {
        self.driver.history.push(format!("deploy {flag}"));
        let mut request = DeployRequest::new(deployment(REPAIRED), self.digest);
        request.patch.config = Some(config(flag));
        self.driver.deploy(request).await?;
        self.driver.wait_for_replicas().await
    }

    async fn produce(&mut self, count: usize) -> Checked {
        let driver = &mut *self.driver;
        for _ in 0..count {
            self.time_ms += driver.rng.between(1, 300);
            let time_ms = self.time_ms - driver.pick(&[0, 0, 0, 2000]);
            let key = format!("k{}", driver.rng.between(0, 5));
            if self.erased_keys.contains(&key) {
                continue;
            }
            let actions = &ACTIONS[..ACTIONS.len() - usize::from(driver.is_cluster())];
            let value = match self.is_stream {
                true => format!("{}; {}", driver.pick(&BUGS), driver.pick(actions)),
                false => format!("r{} {}", self.time_ms, driver.pick(&VERBS)),
            };
            let partition = partition_of_key(key.as_bytes(), LANES);
            driver.history.push(format!("in/{partition}: {key} at {time_ms}: {value}"));
            let record = Record {
                key: Some(key.into()),
                value: Some(value.into()),
                create_ts: Timestamp(time_ms),
                ..Record::default()
            };
            let shard = Spread(0).shard_of(partition, driver.machines.len() as u16);
            driver.store(shard, "in", partition, &[record]).await?;
            let ms = driver.pick(&[0, 0, 5, 100]);
            driver.clock.advance(ms).await;
        }
        Ok(())
    }

    async fn settle(&self) -> Checked {
        self.driver
            .eventually(async || {
                self.driver.clock.advance(BACKOFF_MS).await;
                [REPAIRED, TWIN].into_iter().try_for_each(|name| self.driver.check_settled(name))
            })
            .await
    }

    async fn break_and_repair(&mut self) -> Checked {
        self.produce(6).await?;
        self.settle().await?;
        self.driver.clock.advance(1).await;
        let since = StartPosition::Time(Timestamp(self.driver.clock.now_ms()));
        let from = self.driver.pick(&[StartPosition::Earliest, since]);
        self.deploy("faulty").await?;
        self.produce(16).await?;
        self.settle().await?;
        if self.erases {
            Box::pin(self.erase()).await?;
        }
        self.produce(8).await?;
        // Otherwise, some records still await their retry.
        let is_settled = !self.driver.rng.once_in(3);
        if is_settled {
            self.settle().await?;
        }
        self.deploy("fixed").await?;
        if is_settled && self.driver.rng.once_in(2) {
            self.redrive().await?;
        }
        let skipped = Box::pin(self.repair(from)).await?.skipped;
        // The lane retries a timer that has fired, even if the fixed version would not have it.
        if skipped.iter().any(|records| records.topic == "repaired.timers") {
            self.settle().await?;
            Box::pin(self.repair(from)).await?;
        }
        self.compare().await?;
        self.check_erased().await?;
        for mode in [ReplayMode::DryRun, ReplayMode::Repair] {
            let from = self.driver.pick(&[StartPosition::Earliest, since]);
            let again = self.wait(self.begin(mode, from).await?).await?;
            ensure!(
                finds_nothing(&again),
                "a repaired history has no difference",
                "{from}: {again:?}"
            );
        }
        Ok(())
    }

    /// Repairs while records arrive.
    async fn repair(&mut self, from: StartPosition) -> Checked<RepairSummary> {
        self.driver.history.push(format!("repair from {from}"));
        let replay = self.begin(ReplayMode::Repair, from).await?;
        self.produce(3).await?;
        if self.driver.rng.once_in(3) {
            self.driver.restart().await?;
        }
        if self.wait(replay).await?.state == ReplayState::Ready {
            self.produce(3).await?;
            Box::pin(self.apply(replay)).await?;
        }
        Ok(self.show(replay).await?.repair.unwrap_or_default())
    }

    /// Lets the failed records of one shard take effect out of turn.
    async fn redrive(&mut self) -> Checked {
        let (end, _) = read_records(&self.driver.controller(), "repaired.dlq", 0).await?;
        if end > 0 {
            let offsets = (0..end).map(Offset).collect();
            let redrive = ops::DlqRedrive {
                name: deployment(REPAIRED),
                partition: 0,
                offsets,
                mode: Mode::Force,
                force: false,
                reason: None,
                accept: Default::default(),
                changed_calls: None,
            };
            let marked = self.driver.call(redrive).await?.marked;
            self.driver.history.push(format!("redrive {marked}"));
            if marked > 0 {
                self.events.count_if_required("redriven");
            }
        }
        self.settle().await
    }

    async fn begin(&self, mode: ReplayMode, from: StartPosition) -> Checked<ReplayId> {
        self.driver.wait_for_replicas().await?;
        let request = ReplayRequest { mode, ..ReplayRequest::new(deployment(REPAIRED), from) };
        Ok(self.driver.call(ops::ReplayStart(request)).await?.replay)
    }

    async fn show(&self, replay: ReplayId) -> Checked<ReplayDescription> {
        self.driver.call(ops::ReplayShow { replay, examples: true }).await
    }

    /// Waits until a replay awaits confirmation or is done.
    async fn wait(&self, replay: ReplayId) -> Checked<ReplayDescription> {
        let began = Instant::now();
        let check = async || {
            // Leaves the CPU to the replay's low-priority threads.
            pause(began.elapsed() / 8).await;
            let described = self.show(replay).await?;
            let rests = described.state == ReplayState::Ready || described.state.has_finished();
            ensure!(rests, "a replay completes", "{described:?}");
            Ok(())
        };
        self.driver.eventually(check).await?;
        self.show(replay).await
    }

    /// Confirms a repair, and lets the disk of one shard stop at some point of it.
    async fn apply(&mut self, replay: ReplayId) -> Checked {
        let confirm = || ops::ReplayConfirm { replay, choices: RepairChoices::default() };
        let (shard, at) = (self.driver.pick(&self.driver.shards()), self.driver.rng.between(1, 24));
        self.driver.history.push(format!("confirm; {shard} stops at operation {at}"));
        let storage = self.driver.machines[usize::from(shard.0)].storage.clone();
        storage.stop_at_operation(at, at);
        let confirmed = self.driver.call(confirm()).await;
        ensure!(
            confirmed.is_ok() || storage.has_stopped(),
            "a repair is confirmed",
            "{confirmed:?}"
        );
        let check = async || {
            let rests = storage.has_stopped() || self.show(replay).await?.state.has_ended();
            ensure!(rests, "a confirmed repair completes", "{:?}", self.show(replay).await);
            Ok(())
        };
        self.driver.eventually(check).await?;
        if storage.has_stopped() {
            self.events.count_if_required("interrupted");
        }
        self.driver.crash(shard).await?;
        self.driver.start_all().await?;
        self.produce(3).await?;
        if confirmed.is_err() && self.wait(replay).await?.state == ReplayState::Ready {
            self.driver.wait_for_replicas().await?;
            self.driver.call(confirm()).await?;
        }
        let described = self.wait(replay).await?;
        let RepairSummary { counts, remaining, .. } = described.repair.clone().unwrap_or_default();
        // No failure stands here: the module makes no requests, its outputs have no readers, and no claim expires.
        let expected = match remaining.awaiting_retry {
            0 => ReplayState::Done,
            _ => ReplayState::Incomplete,
        };
        ensure!(described.state == expected, "a confirmed repair completes", "{described:?}");
        self.corrections +=
            counts.outputs_added + counts.outputs_retracted + 2 * counts.outputs_moved;
        for (event, count) in [
            ("retracted", counts.outputs_retracted),
            ("closed", counts.dead_letters_closed),
            ("claimed", counts.claims),
        ] {
            if count > 0 {
                self.events.count_if_required(event);
            }
        }
        Ok(())
    }

    /// Fires the remaining timers, including those that a repair has armed.
    async fn finish(&mut self) -> Checked {
        self.produce(6).await?;
        for name in [REPAIRED, TWIN].into_iter().filter(|_| self.is_stream) {
            let to = Timestamp(2 * self.time_ms);
            self.driver
                .call(ops::ModuleAdvance { name: deployment(name), to, mode: Mode::Force })
                .await?;
        }
        self.driver.clock.advance(1000).await;
        let check = async || {
            let state = self.state(TWIN).await?;
            ensure!(state.iter().all(|entry| entry.due.is_none()), "all timers fire", "{state:?}");
            Ok(())
        };
        self.driver.eventually(check).await?;
        self.compare().await
    }

    async fn compare(&self) -> Checked {
        self.settle().await?;
        let open = async |name| {
            self.driver
                .call(ops::ModuleDescribe { name: deployment(name) })
                .await
                .map(|found| found.open_dead_letters)
        };
        let check = async || {
            let (found, correct) = (self.state(REPAIRED).await?, self.state(TWIN).await?);
            let only = |one: &[_], other: &[_]| {
                Vec::from_iter(one.iter().filter(|entry| !other.contains(*entry)).cloned())
            };
            ensure!(
                found == correct,
                "the state is that of a correct run",
                "{:?} instead of {:?}",
                only(&found, &correct),
                only(&correct, &found)
            );
            let (found, correct) = (open(REPAIRED).await?, open(TWIN).await?);
            ensure!(
                found == correct,
                "only correct dead letters stay open",
                "{found} of {correct}"
            );
            self.compare_outputs().await
        };
        self.driver.eventually(check).await
    }

    async fn compare_outputs(&self) -> Checked {
        let by_key = async |name| -> Checked<_> {
            let mut all = BTreeMap::<_, Vec<_>>::new();
            for (_, record) in self.driver.read_corrected(name).await? {
                let Content { key, value, count, .. } = (&record).into();
                all.entry(key).or_default().push((value, count));
            }
            Ok(all)
        };
        let (found, correct) = (by_key(REPAIRED).await?, by_key(TWIN).await?);
        for key in found.keys().chain(correct.keys()) {
            let (found, correct) = (found.get(key), correct.get(key));
            ensure!(
                found == correct,
                "the corrected view has the outputs of a correct run, in the order of each key",
                "{key}: {found:?} instead of {correct:?}"
            );
        }

        let (found, reported) = (self.count_corrections().await?, self.corrections);
        ensure!(found == reported, "each correction is written once", "{found} of {reported}");
        Ok(())
    }

    async fn state(&self, name: &str) -> Checked<Vec<StateValue>> {
        let request =
            StateRequest { unkeyed: !self.is_stream, ..StateRequest::new(deployment(name)) };
        let mut values = self.driver.call(ops::StateRead(Box::new(request))).await?.values;
        // An erasure leaves the state that belongs to no record key. The consumer's count for an
        // erased key is such state, and lacks the dead letters that the erasure has dropped.
        values.retain(|entry| self.is_stream || !self.is_erased(&entry.key));
        Ok(values)
    }
}

/// The config of both modules, which have their bugs unless the flag is `fixed`.
fn config(flag: &str) -> Vec<(String, String)> {
    ["tag", "state", flag].map(|name| (name.to_owned(), "1".to_owned())).into()
}
