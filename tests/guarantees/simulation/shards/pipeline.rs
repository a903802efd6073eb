//! After a bug, its fix and one repair of the pipeline, every stage equals its twin, which never had the bug.
//!
//! ```text
//! in ──▶ first ─┬─▶ left ──┬─▶ last
//!               └─▶ right ─┘
//! ```
//!
//! Each stage writes the topic of its name, and has a twin whose name begins with `twin-`. The numbers in this file are those
//! of the invariants in `broker/internals/replay.md`.

mod scripts;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::time::Instant;

use logmill_model::{
    EventTime, IdempotencyScope, ModuleDigest, Offset, Order, Record, StartPosition, Timestamp,
    TopicPolicy, partition_of_key,
};
use logmill_service::Handler;
use logmill_tests::pause;
use logmill_wire::{
    DeployRequest, Mode, RepairChoices, RepairImpact, ReplayDescription, ReplayId, ReplayMode,
    ReplayRequest, ReplayState, StateRequest, StateValue, ops,
};

use super::events::{Events, cover};
use super::repair::{LANES, module_on};
use super::{Driver, SHARDS, deployment, drive, retention, topic};
use crate::broker::receiver::{Receiver, host};
use crate::changes::Changes;
use crate::driver::module;
use crate::driver::repair::finds_nothing;
use crate::model::topics::Content;
use crate::operation::Place::Spread;
use crate::violation::{Checked, ensure};

/// Each stage with its sources, in the order of their repair.
const STAGES: [(&str, &[&str]); 4] =
    [("first", &["in"]), ("left", &["first"]), ("right", &["first"]), ("last", &["left", "right"])];
const BACKOFF_MS: u64 = 10;
const MINUTE_MS: u64 = 60_000;

#[test]
#[ignore = "long"]
fn long_running_one_repair_gives_a_pipeline_the_results_of_a_correct_run() {
    let events = ["added", "retracted", "moved", "claims", "crash", "stopped", "wrong fix"];
    let report = cover("pipeline", 4, &events, |seed, events| {
        drive(seed, shards_for(seed), async |driver: &mut Driver| {
            let options = Options { is_last_compacted: seed % 8 >= 6, ..Options::default() };
            let mut run = Box::pin(Run::start(driver, events, options)).await?;
            for _ in 0..2 {
                Box::pin(run.break_and_repair()).await?;
            }
            run.close_windows().await?;
            run.compare().await
        })
    });
    assert!(report.is_ok(), "{}", report.unwrap_err());
}

/// Invariant 6.
#[test]
fn with_all_late_records_admitted_the_windows_of_a_pipeline_equal_a_batch_computation() {
    let report = cover("late records", 2, &["admitted", "added", "moved"], |seed, events| {
        drive(seed, shards_for(seed), async |driver: &mut Driver| {
            let options = Options { has_late_records: true, ..Options::default() };
            Box::pin(Box::pin(Run::start(driver, events, options)).await?.admit_late_records())
                .await
        })
    });
    assert!(report.is_ok(), "{}", report.unwrap_err());
}

/// Invariants 2 and 3.
#[test]
fn a_repair_of_a_pipeline_sends_no_request_and_reports_what_that_leaves_wrong() {
    let report = cover("pipeline with requests", 2, &["withheld"], |seed, events| {
        drive(seed, shards_for(seed), async |driver: &mut Driver| {
            let options = Options { has_requests: true, ..Options::default() };
            Box::pin(Box::pin(Run::start(driver, events, options)).await?.withhold_requests()).await
        })
    });
    assert!(report.is_ok(), "{}", report.unwrap_err());
}

/// Invariant 7.
#[test]
fn retention_spares_the_records_and_corrections_that_the_repair_of_a_later_stage_reads() {
    let report = cover("pipeline with retention", 2, &[], |seed, events| {
        drive(seed, shards_for(seed), async |driver: &mut Driver| {
            let run = Box::pin(Run::start(driver, events, Options::default())).await?;
            Box::pin(run.outlast_retention()).await
        })
    });
    assert!(report.is_ok(), "{}", report.unwrap_err());
}

fn shards_for(seed: u64) -> u16 {
    if seed.is_multiple_of(2) { 1 } else { SHARDS }
}

fn twin(name: &str) -> String {
    if name == "in" { name.to_owned() } else { format!("twin-{name}") }
}

#[derive(Clone, Copy, Default)]
struct Options {
    is_last_compacted: bool,
    /// Whether records arrive out of order. Only the twin has a grace that covers them.
    has_late_records: bool,
    /// Whether the last stage makes HTTP requests.
    has_requests: bool,
}

struct Run<'a> {
    driver: &'a mut Driver,
    events: &'a mut Events,
    options: Options,
    digest: ModuleDigest,
    receiver: Receiver,
    /// The highest event time so far.
    time_ms: u64,
    /// With late records: how many the last stage must count, by key and window.
    expected_counts: BTreeMap<(String, u64), u64>,
}

impl<'a> Run<'a> {
    async fn start(
        driver: &'a mut Driver,
        events: &'a mut Events,
        options: Options,
    ) -> Checked<Self> {
        driver.is_clock_stopped = true;
        let receiver = Receiver::default();
        let spills = driver.rng.once_in(3);
        for machine in &mut driver.machines {
            machine.spills = spills;
            machine.http_client = Some(std::sync::Arc::new(receiver.clone()));
        }
        driver.start_all().await?;
        let digest = driver.upload_component(module::scripted_stream()).await?;
        driver.create("in", LANES, Spread(0)).await?;
        let order = driver.pick(&[Order::Key, Order::Key, Order::Partition]);
        driver.history.push(format!("order {order}, spills {spills}"));

        for is_twin in [false, true] {
            let name_of = |name: &str| if is_twin { twin(name) } else { name.to_owned() };
            for (stage, sources) in STAGES {
                let name = name_of(stage);
                let compact = options.is_last_compacted && stage == "last";
                let policy = TopicPolicy { compact, ..TopicPolicy::default() };
                driver.create_with(&name, LANES, Spread(0), policy).await?;
                driver.create(&format!("{name}.dlq"), LANES, Spread(0)).await?;

                let event_time =
                    if stage == "first" { EventTime::CreateTime } else { EventTime::Upstream };
                let mut request = module_on(&name, digest, ["in", &name], Some(event_time));
                let patch = &mut request.patch;
                patch.on = Some(sources.iter().map(|source| topic(&name_of(source))).collect());
                patch.order = Some(order);
                patch.idempotency_scope = Some(IdempotencyScope::Key);
                patch.config = Some(config("fixed"));
                if options.has_late_records && is_twin && stage == "first" {
                    patch.grace_ms = Some(10 * MINUTE_MS);
                }
                if options.has_requests && stage == "last" {
                    patch.allow_http = Some(vec![host("bank")]);
                }
                driver.deploy(request).await?;
            }
        }
        driver.wait_for_replicas().await?;
        let expected_counts = BTreeMap::new();
        Ok(Self { driver, events, options, digest, receiver, time_ms: 10_000, expected_counts })
    }

    async fn deploy(&mut self, name: &str, flag: &str) -> Checked {
        self.driver.history.push(format!("deploy {name} {flag}"));
        let mut request = DeployRequest::new(deployment(name), self.digest);
        request.patch.config = Some(config(flag));
        self.driver.deploy(request).await?;
        self.driver.wait_for_replicas().await
    }

    async fn produce(&mut self, count: usize) -> Checked {
        let driver = &mut *self.driver;
        for _ in 0..count {
            self.time_ms += driver.rng.between(1, 300);
            let mut time_ms = self.time_ms;
            let (key, script) = if self.options.has_late_records {
                time_ms -= driver.pick(&[0, 0, 400, 2500]);
                let (key, script, last_key) = scripts::windows(&mut driver.rng);
                // Both branches of the diamond forward it.
                *self.expected_counts.entry((last_key, time_ms / 1000 * 1000)).or_default() += 2;
                (key, script)
            } else {
                scripts::with_bugs(&mut driver.rng, time_ms, self.options.has_requests)
            };

            let partition = partition_of_key(key.as_bytes(), LANES);
            let now = driver.clock.now_ms();
            driver.history.push(format!("{now} in/{partition}: {key} at {time_ms}: {script}"));
            let record = Record {
                key: Some(key.into()),
                value: Some(script.into()),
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
        let check = async || {
            self.driver.clock.advance(BACKOFF_MS).await;
            for (name, _) in STAGES {
                self.driver.check_settled(name)?;
                self.driver.check_settled(&twin(name))?;
            }
            Ok(())
        };
        self.driver.eventually(check).await
    }

    /// Runs faulty versions of these stages for a while, and then the fixed ones. Returns a position before the bug.
    async fn run_with_bug(&mut self, stages: &[&str]) -> Checked<StartPosition> {
        self.produce(6).await?;
        self.settle().await?;
        self.driver.clock.advance(1).await;
        let since = StartPosition::Time(Timestamp(self.driver.clock.now_ms()));
        for stage in stages {
            self.deploy(stage, "faulty").await?;
        }
        self.produce(24).await?;
        self.settle().await?;
        for stage in stages {
            self.deploy(stage, "fixed").await?;
        }
        Ok(self.driver.pick(&[StartPosition::Earliest, since]))
    }

    /// Invariants 1, 4 and 5.
    async fn break_and_repair(&mut self) -> Checked {
        let has_second_bug = self.driver.rng.once_in(3);
        let stages: &[_] = if has_second_bug { &["first", "left"] } else { &["first"] };
        let from = Box::pin(self.run_with_bug(stages)).await?;
        if self.driver.rng.once_in(2) {
            self.redrive("first").await?;
        }
        if has_second_bug {
            // The repair of the first stage overlaps this one.
            Box::pin(self.repair_pipeline("left", from, usize::MAX)).await?;
        }
        if self.driver.rng.once_in(3) {
            self.events.count("wrong fix");
            Box::pin(self.repair_pipeline("first", from, usize::MAX)).await?;
            self.deploy("first", "faulty").await?;
            Box::pin(self.repair_pipeline("first", from, usize::MAX)).await?;
            self.settle().await?;
            self.deploy("first", "fixed").await?;
        }
        if self.driver.rng.once_in(2) {
            self.events.count("stopped");
            let stages = self.driver.pick(&[1, 2, 3]);
            Box::pin(self.repair_pipeline("first", from, stages)).await?;
        }

        Box::pin(self.repair_until_complete(from)).await?;
        self.compare().await?;
        Box::pin(self.check_nothing_differs(from)).await
    }

    /// Repeats the command while a stage has a record that awaits its retry.
    async fn repair_until_complete(&mut self, from: StartPosition) -> Checked {
        let mut repairs = Vec::new();
        for _ in 0..3 {
            repairs = Box::pin(self.repair_pipeline("first", from, usize::MAX)).await?;
            if repairs.iter().all(|repair| repair.state == ReplayState::Done) {
                return Ok(());
            }
            self.settle().await?;
        }
        repairs.retain(|repair| repair.state != ReplayState::Done);
        ensure!(false, "a repair of a pipeline completes", "{repairs:?}");
        Ok(())
    }

    /// Invariants 4 and 5.
    async fn check_nothing_differs(&mut self, from: StartPosition) -> Checked {
        for (name, _) in STAGES {
            let described =
                self.driver.call(ops::ModuleDescribe { name: deployment(name) }).await?;
            ensure!(described.stale_sources.is_empty(), "a repaired stage is not stale", "{name}");

            let mode = self.driver.pick(&[ReplayMode::DryRun, ReplayMode::Repair]);
            let from = self.driver.pick(&[StartPosition::Earliest, from]);
            let request = ReplayRequest { mode, ..ReplayRequest::new(deployment(name), from) };
            let again = self.wait(self.begin(request).await?).await?;
            ensure!(
                finds_nothing(&again),
                "a repaired history has no difference",
                "{from}: {again:?}"
            );
        }
        Ok(())
    }

    /// Does what `logmill replay NAME --apply` does, but stops after some stages. Records arrive meanwhile.
    async fn repair_pipeline(
        &mut self,
        name: &str,
        from: StartPosition,
        stages_max: usize,
    ) -> Checked<Vec<ReplayDescription>> {
        let stages = self.driver.call(ops::ReplayStages { name: deployment(name), from }).await?;
        let mut repairs = Vec::new();
        for stage in stages.into_iter().take(stages_max) {
            ensure!(stage.obstacle.is_none(), "each stage can be repaired", "{stage:?}");
            let is_later_stage = !repairs.is_empty();
            let request = ReplayRequest {
                is_later_stage,
                admit_late: self.options.has_late_records && !is_later_stage,
                ..self.repair_request(stage.name.unwrap().as_str(), from)
            };
            repairs.push(Box::pin(self.repair(request)).await?);
        }
        Ok(repairs)
    }

    fn repair_request(&self, name: &str, from: StartPosition) -> ReplayRequest {
        let mut request = ReplayRequest::new(deployment(name), from);
        request.mode = ReplayMode::Repair;
        if self.options.has_requests {
            request.accept.insert(RepairImpact::MissedOutputs);
        }
        request
    }

    /// Repairs one stage. A shard may crash after the confirmation.
    async fn repair(&mut self, request: ReplayRequest) -> Checked<ReplayDescription> {
        let has_traffic = !self.options.has_late_records && !self.options.has_requests;
        self.driver.history.push(format!("repair {} from {}", request.name, request.from));
        let accepted = request.accept.clone();
        let replay = self.begin(request).await?;
        let preview = self.wait(replay).await?;
        if preview.state != ReplayState::Ready {
            return Ok(preview);
        }
        if has_traffic {
            self.produce(2).await?;
        }

        // A faulty version may fail on the records that have arrived since the preview.
        let mut choices = RepairChoices { accept: accepted };
        choices.accept.extend([RepairImpact::NewFailures, RepairImpact::UnreadState]);
        let confirm = || ops::ReplayConfirm { replay, choices: choices.clone() };
        if self.driver.rng.once_in(3) {
            Box::pin(self.crash_during(confirm(), replay)).await?;
        }
        if self.wait(replay).await?.state == ReplayState::Ready {
            self.driver.wait_for_replicas().await?;
            self.driver.call(confirm()).await?;
        }
        self.finish(replay).await
    }

    /// Waits for the end of a confirmed repair, and counts what it has done.
    async fn finish(&mut self, replay: ReplayId) -> Checked<ReplayDescription> {
        let described = self.wait(replay).await?;
        ensure!(described.state.has_finished(), "a confirmed repair completes", "{described:?}");
        let summary = described.repair.clone().unwrap_or_default();
        self.driver.history.push(format!("  {}: {:?}", described.state, described.repair_lines()));
        let counts = summary.counts;
        for (event, count) in [
            ("added", counts.outputs_added),
            ("retracted", counts.outputs_retracted),
            ("moved", counts.outputs_moved),
            ("claims", counts.claims),
            ("admitted", counts.late_admitted),
            (
                "withheld",
                summary.remaining.withheld_additions + summary.remaining.withheld_requests,
            ),
        ] {
            if count > 0 {
                self.events.count_if_required(event);
            }
        }
        Ok(described)
    }

    /// Confirms a repair, lets the disk of one shard stop at some point of it, and starts that shard again.
    async fn crash_during(&mut self, confirm: impl Handler, replay: ReplayId) -> Checked {
        let (shard, at) = (self.driver.pick(&self.driver.shards()), self.driver.rng.between(1, 24));
        self.driver.history.push(format!("confirm; {shard} stops at operation {at}"));
        let storage = self.driver.machines[usize::from(shard.0)].storage.clone();
        storage.stop_at_operation(at, at);
        let error = self.driver.call(confirm).await.err();
        ensure!(error.is_none() || storage.has_stopped(), "a repair is confirmed", "{error:?}");
        let check = async || {
            let rests = storage.has_stopped() || self.show(replay).await?.state.has_ended();
            ensure!(rests, "a confirmed repair completes", "{:?}", self.show(replay).await);
            Ok(())
        };
        self.driver.eventually(check).await?;
        if storage.has_stopped() {
            self.events.count_if_required("crash");
        }
        self.driver.crash(shard).await?;
        self.driver.start_all().await
    }

    /// Lets the failed records of one partition take effect out of turn.
    async fn redrive(&mut self, name: &str) -> Checked {
        let ends = self.driver.read_topic(&format!("{name}.dlq")).await?;
        let offsets = Vec::from_iter((0..ends[0].end).map(Offset));
        if !offsets.is_empty() {
            let redrive = ops::DlqRedrive {
                name: deployment(name),
                partition: 0,
                offsets,
                mode: Mode::Force,
                force: false,
                reason: None,
                accept: [RepairImpact::ProbableDuplicates].into(),
                changed_calls: None,
            };
            let marked = self.driver.call(redrive).await?.marked;
            self.driver.history.push(format!("redrive {marked} of {name}"));
        }
        self.settle().await
    }

    /// Starts a replay. It waits while another shard delivers corrections.
    async fn begin(&self, request: ReplayRequest) -> Checked<ReplayId> {
        self.driver.wait_for_replicas().await?;
        let started = OnceCell::new();
        let start = async || {
            let described = self.driver.call(ops::ReplayStart(request.clone())).await?;
            started.get_or_init(|| described.replay);
            Ok(())
        };
        self.driver.eventually(start).await?;
        Ok(started.into_inner().unwrap())
    }

    async fn show(&self, replay: ReplayId) -> Checked<ReplayDescription> {
        self.driver.call(ops::ReplayShow { replay, examples: true }).await
    }

    /// Waits until a replay awaits confirmation or has finished.
    async fn wait(&self, replay: ReplayId) -> Checked<ReplayDescription> {
        let began = Instant::now();
        let check = async || {
            // Leaves the CPU to the replay's low-priority threads.
            pause(began.elapsed() / 8).await;
            let described = self.show(replay).await?;
            ensure!(!described.state.is_working(), "a replay completes", "{described:?}");
            Ok(())
        };
        self.driver.eventually(check).await?;
        let described = self.show(replay).await?;
        ensure!(described.state != ReplayState::Failed, "a replay succeeds", "{described:?}");
        Ok(described)
    }

    /// Fires the remaining timers of all stages.
    async fn close_windows(&mut self) -> Checked {
        self.produce(6).await?;
        self.settle().await?;
        for name in ["first".to_owned(), twin("first")] {
            let to = Timestamp(2 * self.time_ms);
            self.driver
                .call(ops::ModuleAdvance { name: deployment(&name), to, mode: Mode::Force })
                .await?;
        }
        let check = async || {
            self.driver.clock.advance(100).await;
            for name in STAGES.iter().flat_map(|(name, _)| [(*name).to_owned(), twin(name)]) {
                let state = self.state(&name).await?;
                ensure!(
                    state.iter().all(|entry| entry.due.is_none()),
                    "all timers fire",
                    "{name}: {state:?}"
                );
            }
            Ok(())
        };
        self.driver.eventually(check).await?;
        self.settle().await
    }

    async fn admit_late_records(mut self) -> Checked {
        self.produce(40).await?;
        self.settle().await?;
        if self.driver.rng.once_in(2) {
            Box::pin(self.repair_until_complete(StartPosition::Earliest)).await?;
        }
        self.close_windows().await?;
        Box::pin(self.repair_until_complete(StartPosition::Earliest)).await?;

        let mut expected = BTreeMap::<_, Vec<_>>::new();
        for ((key, start_ms), count) in &self.expected_counts {
            expected.entry(key.clone()).or_default().push(format!("{key} {start_ms}:{count}"));
        }
        self.driver.eventually(async || self.outputs_by_key("last").await.map(drop)).await?;
        let mut found = self.outputs_by_key("last").await?;
        found.retain(|key, _| expected.contains_key(key));
        ensure!(
            found == expected,
            "windows equal a batch computation",
            "{found:?} instead of {expected:?}"
        );
        for (name, _) in STAGES {
            self.compare_dead_letters(name).await?;
        }
        Box::pin(self.check_nothing_differs(StartPosition::Earliest)).await
    }

    async fn withhold_requests(mut self) -> Checked {
        let from = Box::pin(self.run_with_bug(&["first"])).await?;
        self.settle().await?;
        self.receiver.take();

        let repairs = Box::pin(self.repair_pipeline("first", from, usize::MAX)).await?;
        self.settle().await?;
        let sent = self.receiver.take();
        ensure!(sent.is_empty(), "a repair sends no request", "{sent:?}");
        for (name, _) in STAGES {
            let repair = repairs.iter().find(|repair| repair.name.as_str() == name).unwrap();
            ensure!(
                repair.state == ReplayState::Done || name == "last",
                "a repair completes",
                "{repair:?}"
            );
            if repair.state == ReplayState::Done {
                self.driver.eventually(async || self.compare_stage(name).await).await?;
            }
        }
        Ok(())
    }

    /// Lets the records and corrections of the first stage expire between the previews of the next two and their confirmation.
    async fn outlast_retention(mut self) -> Checked {
        let from = Box::pin(self.run_with_bug(&["first"])).await?;
        Box::pin(self.repair_pipeline("first", from, 1)).await?;
        self.settle().await?;
        let mut previews = Vec::new();
        for name in ["left", "right"] {
            let request = ReplayRequest { is_later_stage: true, ..self.repair_request(name, from) };
            previews.push(self.wait(self.begin(request).await?).await?);
        }

        let policy = retention(10 * MINUTE_MS).as_change();
        for name in ["first".to_owned(), twin("first")] {
            self.driver.controller().alter_topic(&topic(&name), &policy).await?;
        }
        self.driver.wait_for_replicas().await?;
        self.driver.clock.advance(30 * MINUTE_MS).await;
        let check = async || {
            self.driver.clock.advance(1000).await;
            let kept = self.driver.records_if_any(&twin("first")).await?.len();
            ensure!(
                kept == 0,
                "retention removes the records that nothing holds",
                "{kept} are kept"
            );
            Ok(())
        };
        self.driver.eventually(check).await?;
        // The repairs must compute their results again.
        self.driver.restart().await?;

        for preview in previews.into_iter().filter(|preview| preview.state == ReplayState::Ready) {
            self.driver.wait_for_replicas().await?;
            let choices = RepairChoices { accept: [RepairImpact::UnreadState].into() };
            self.driver.call(ops::ReplayConfirm { replay: preview.replay, choices }).await?;
            self.finish(preview.replay).await?;
        }
        let request = ReplayRequest { is_later_stage: true, ..self.repair_request("last", from) };
        Box::pin(self.repair(request)).await?;
        self.close_windows().await?;
        for (name, _) in &STAGES[1..] {
            self.driver.eventually(async || self.compare_stage(name).await).await?;
        }
        Ok(())
    }

    /// Invariant 1.
    async fn compare(&self) -> Checked {
        self.settle().await?;
        for (name, _) in STAGES {
            // A stage and its twin may be at different watermarks for a moment.
            self.driver.eventually(async || self.compare_stage(name).await).await?;
        }
        Ok(())
    }

    async fn compare_stage(&self, name: &str) -> Checked {
        self.driver.clock.advance(BACKOFF_MS).await;
        let (found, correct) =
            (self.outputs_by_key(name).await?, self.outputs_by_key(&twin(name)).await?);
        for key in found.keys().chain(correct.keys()) {
            let (found, correct) = (found.get(key), correct.get(key));
            ensure!(
                found == correct,
                "the corrected view is that of a correct run",
                "{key} in {name}: {found:?} instead of {correct:?}"
            );
        }

        let (found, correct) = (self.state(name).await?, self.state(&twin(name)).await?);
        let only = |one: &[StateValue], other: &[StateValue]| {
            Vec::from_iter(one.iter().filter(|entry| !other.contains(entry)).cloned())
        };
        ensure!(
            found == correct,
            "the state is that of a correct run",
            "{name}: {:?} instead of {:?}",
            only(&found, &correct),
            only(&correct, &found)
        );
        self.compare_dead_letters(name).await
    }

    async fn compare_dead_letters(&self, name: &str) -> Checked {
        let mut open = Vec::new();
        for name in [name.to_owned(), twin(name)] {
            let described =
                self.driver.call(ops::ModuleDescribe { name: deployment(&name) }).await?;
            open.push(described.open_dead_letters);
        }
        ensure!(open[0] == open[1], "only correct dead letters stay open", "{name}: {open:?}");
        Ok(())
    }

    /// The values of each key in the corrected view of a topic; in a compacted one, only the last. They are in their order if
    /// the guarantees determine that, and else sorted.
    async fn outputs_by_key(&self, name: &str) -> Checked<BTreeMap<String, Vec<String>>> {
        let is_compacted = self.options.is_last_compacted && name.ends_with("last");
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (_, record) in self.driver.read_corrected(name).await? {
            let Content { key, value, .. } = (&record).into();
            let values = all.entry(key).or_default();
            if is_compacted {
                values.clear();
            }
            if record.value.is_some() {
                values.push(value);
            }
        }
        all.retain(|_, values| !values.is_empty());
        for (key, values) in &mut all {
            if !name.ends_with("last") && scripts::has_several_writers(key) {
                values.sort();
            }
        }
        Ok(all)
    }

    async fn state(&self, name: &str) -> Checked<Vec<StateValue>> {
        let request = StateRequest::new(deployment(name));
        Ok(self.driver.call(ops::StateRead(Box::new(request))).await?.values)
    }
}

/// The config of the module, which has its bugs unless the flag is `fixed`.
fn config(flag: &str) -> Vec<(String, String)> {
    vec![(flag.to_owned(), "1".to_owned())]
}
