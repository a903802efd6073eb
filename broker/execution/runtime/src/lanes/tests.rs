//! Lanes with scripted modules, on a log in memory or a disk that fails.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

mod ahead;
mod breaker;
mod cancel;
mod claims;
mod compressed;
mod copies;
mod expiry;
mod instances;
mod model;
mod order;
mod poison;
mod redrive;
mod space;
mod state;
mod streams;
mod transactions;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use logmill_log::faulty::FaultyStorage;
use logmill_log::{MemoryStore, StoredBatch};
use logmill_model::{
    Backoff, Counts, DeadLetter, DeploymentId, FailureReason, Idempotency, LaneId, Message,
    ModuleDigest, ModuleLimits, Offset, Order, Output, OutputGrant, PartitionId, Record,
    RecordBatch, RetryRequest, TopicId, TopicName, Verdict, World,
};
use logmill_state::database::Database;
use logmill_state::delivery::{Delivery, DeliveryPolicy};
use logmill_state::internal::{
    CatalogRecord, CursorsRecord, DeploymentRecord, ParkedRecord, SegmentsRecord, StartRecord,
    TopicRecord,
};
use logmill_state::testing::{Disk, wait};
use logmill_state::views::cursors::LaneCursor;
use logmill_state::{Append, Commit};
use logmill_wasm::{BatchDriver, CallContext, Called, CancelFlag, StateBackend};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::breaker::{CircuitBreaker, PauseRequest};
use super::call::Consumer;
use super::driver::LaneChannels;
use super::redrive::Redrive;
use super::spec::LaneSpec;
use super::status::SharedStatus;
use super::store::CallRules;
use super::stream::StreamContext;
use super::*;
use crate::lanes::deployment_store::DeploymentStore;
use crate::modules::handler::{Handler, HandlerFactory};
use crate::modules::instances::{IdleInstances, InstanceCache};
use crate::modules::log::ModuleLog;
use crate::modules::outputs::Grants;
use crate::modules::workers::Workers;

const SOURCE: PartitionId = PartitionId::new(TopicId(32), 0);
const OUT: PartitionId = PartitionId::new(TopicId(33), 0);
const DEAD: PartitionId = PartitionId::new(TopicId(34), 0);
/// As in a real catalog, no topic is created by the record with the same offset as the deployment.
const LANE: LaneId = LaneId { deployment: DeploymentId(100_000), source: SOURCE };
const MAX_ATTEMPTS: u32 = 3;
/// Small, so that lanes run ahead of their commits.
const RUN_RECORDS: usize = 4;

type Script = fn(u64, u32) -> Result<Verdict, Failure>;

/// A module whose script maps (offset, attempt) to a result.
struct Scripted {
    script: Script,
    init_fails: AtomicBool,
    instances: AtomicUsize,
    seen: Mutex<Vec<Message>>,
}

/// A module in native code.
trait Fake: Send {
    fn handle(
        &mut self,
        message: &Message,
        state: &mut dyn StateBackend,
    ) -> Result<Called, Failure>;

    fn on_timer(
        &mut self,
        _: &logmill_model::Timer,
        _attempt: u32,
        _: &mut dyn StateBackend,
    ) -> Result<Called, Failure> {
        Err(trap())
    }
}

thread_local! {
    static BATCH_CALLS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

impl<T: Fake> Handler for T {
    fn handle_batch(
        &mut self,
        mut driver: Box<dyn BatchDriver>,
    ) -> (Box<dyn BatchDriver>, Option<Result<Called, Failure>>) {
        BATCH_CALLS.set(BATCH_CALLS.get() + 1);
        loop {
            let (message, timer) = (driver.attempt().to_message(), driver.attempt().timer.cloned());
            let state = driver.state().expect("a consumer has state");
            let called = match timer {
                Some(timer) => Fake::on_timer(self, &timer, message.attempt, state),
                None => Fake::handle(self, &message, state),
            };
            let result = match called {
                Ok(Called::Verdict(verdict)) => Ok(verdict),
                Err(failure) if !failure.instance_lost => Err(failure),
                stopped => return (driver, Some(stopped)),
            };
            driver.tick();
            if !driver.settle(call::borrow(&result), false) {
                return (driver, None);
            }
        }
    }
}

struct ScriptedInstance(Arc<Scripted>);

impl Fake for ScriptedInstance {
    fn handle(&mut self, message: &Message, _: &mut dyn StateBackend) -> Result<Called, Failure> {
        self.0.seen.lock().push(message.clone());
        let offset = message.offset.expect("a consumer sees offsets").0;
        (self.0.script)(offset, message.attempt).map(Called::Verdict)
    }
}

struct Scripts(Arc<Scripted>);

impl HandlerFactory for Scripts {
    fn instantiate(&self, _: CallContext<'_>) -> Result<Box<dyn Handler>, Failure> {
        if self.0.init_fails.load(Ordering::Relaxed) {
            return Err(trap());
        }
        self.0.instances.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(ScriptedInstance(Arc::clone(&self.0))))
    }
}

fn trap() -> Failure {
    Failure { reason: FailureReason::Trap, detail: "on purpose".into(), instance_lost: true }
}

fn retry() -> Verdict {
    Verdict::Retry(RetryRequest { after_ms: Some(0), reason: "later".into() })
}

fn output(offset: u64, index: u64) -> Output {
    Output { value: Some(format!("{offset}.{index}").into()), ..Output::default() }
}

/// Every kind of outcome, by offset.
fn every_outcome(offset: u64, attempt: u32) -> Result<Verdict, Failure> {
    match offset % 6 {
        0 => Ok(Verdict::Done(vec![output(offset, 0), output(offset, 1)])),
        1 => Ok(Verdict::Done(vec![])),
        2 if attempt < MAX_ATTEMPTS => Ok(retry()),
        2 => Ok(Verdict::Done(vec![output(offset, 0)])),
        3 => Ok(Verdict::DeadLetter("bad".into())),
        4 => Err(trap()),
        _ => Ok(Verdict::Drop("dull".into())),
    }
}

struct Bench {
    db: Arc<Database>,
    workers: Arc<Workers>,
    /// Stops the lanes when it is canceled or dropped.
    stop: Mutex<DropGuard>,
    status: SharedStatus,
    /// The redrive sender of the most recently created lane.
    redrives: Mutex<Option<mpsc::Sender<Redrive>>>,
    log: Arc<ModuleLog>,
    order: Order,
    max_parked: u32,
    run_records: usize,
    breaker: Arc<CircuitBreaker>,
    pauses: mpsc::Receiver<PauseRequest>,
    deployment_store: Arc<DeploymentStore>,
    idempotency: Idempotency,
    window_ms: u64,
}

impl Bench {
    fn open(disk: &impl Disk) -> Self {
        Self::open_at(disk, logmill_state::clock::Clock::machine())
    }

    fn open_at(disk: &impl Disk, clock: logmill_state::clock::Clock) -> Self {
        Self::open_with(disk, clock, logmill_state::budget::Budgets::default())
    }

    fn open_with(
        disk: &impl Disk,
        clock: logmill_state::clock::Clock,
        budgets: logmill_state::budget::Budgets,
    ) -> Self {
        let (opened, recovered_state) = disk.open_log_with(budgets).unwrap();
        let started = Database::start(opened, recovered_state, clock, Duration::MAX, None);
        let logmill_state::database::Started { db, .. } = started;
        let stop = Mutex::new(CancellationToken::new().drop_guard());
        let status = SharedStatus::default();
        let redrives = Mutex::default();
        let log = Arc::default();
        let max_parked = 10_000;
        let (pause, pauses) = mpsc::channel(1);
        let breaker = Arc::new(CircuitBreaker::new("scripted".into(), 1, pause));
        let order = Order::Partition;
        let deployment_store = Arc::new(DeploymentStore::new(LANE.deployment));
        let idempotency = Idempotency::None;
        let window_ms = Idempotency::WINDOW_MS;
        Self {
            db,
            workers: Arc::new(Workers::start().unwrap()),
            stop,
            status,
            redrives,
            log,
            order,
            max_parked,
            run_records: RUN_RECORDS,
            breaker,
            pauses,
            deployment_store,
            idempotency,
            window_ms,
        }
    }

    /// Creates the topics, a cursor at 0, and this many input records.
    async fn prepare(&self, records: usize) {
        for (name, topic) in [("in", SOURCE), ("out", OUT), ("dead", DEAD)] {
            self.create(name, topic.topic).await;
        }
        let deployment = DeploymentRecord::new(LANE.deployment, World::Consumer);
        let deployment = CatalogRecord::Deployment("scripted".parse().unwrap(), Some(deployment));
        self.append(PartitionId::CATALOG, &[deployment.encode()]).await;
        let cursor = LaneCursor::new(1, Offset(0)).record;
        self.append(PartitionId::CURSORS, &[CursorsRecord::Cursor(LANE, Some(cursor)).encode()])
            .await;
        let inputs: Vec<_> = (0..records)
            .map(|index| Record { value: Some(index.to_string().into()), ..Record::default() })
            .collect();
        for chunk in inputs.chunks(7) {
            self.append(SOURCE, chunk).await;
        }
    }

    async fn create(&self, name: &str, id: TopicId) {
        let topic = TopicRecord::new(id, 1, Timestamp(0));
        let record = CatalogRecord::Topic(name.parse().unwrap(), Some(topic));
        self.append(PartitionId::CATALOG, &[record.encode()]).await;
    }

    async fn append(&self, partition: PartitionId, records: &[Record]) {
        self.append_batch(partition, RecordBatch::from_records(records).unwrap()).await;
    }

    async fn append_batch(&self, partition: PartitionId, batch: RecordBatch) {
        let appends = vec![Append::new(partition, batch)];
        self.db.committer.commit(Commit { appends, ..Commit::default() }).await.unwrap();
    }

    fn lane(&self, module: &Arc<Scripted>) -> Lane {
        self.lane_of(Arc::new(Scripts(Arc::clone(module))))
    }

    fn lane_of(&self, handlers: Arc<dyn HandlerFactory>) -> Lane {
        self.lane_at(LANE, "in", handlers)
    }

    fn lane_at(&self, lane: LaneId, topic: &str, handlers: Arc<dyn HandlerFactory>) -> Lane {
        self.lane_over(&[(lane, topic)], None, handlers)
    }

    fn lane_over(
        &self,
        inputs: &[(LaneId, &str)],
        stream: Option<StreamContext>,
        handlers: Arc<dyn HandlerFactory>,
    ) -> Lane {
        let name = |text: &str| text.parse::<TopicName>().unwrap();
        let spec = |(lane, topic): &(LaneId, &str)| LaneSpec {
            deployment: "scripted".parse().unwrap(),
            version: 1,
            digest: Some(ModuleDigest([0; 32])),
            topic: name(topic),
            topic_id: None,
            source: lane.source,
            policy: self.policy(),
            dlq: name("dead"),
            log: Arc::clone(&self.log),
            reads_lineages: true,
            tracer: None,
        };
        self.db.keys.claims(LANE.deployment).unwrap().set_window(self.window_ms);
        let grants = Grants::new(&[OutputGrant { alias: None, topic: name("out") }]);
        let call_rules = CallRules { access: Arc::clone(&grants.http), ..CallRules::default() };
        let consumer = Consumer {
            inputs: inputs.iter().map(spec).collect(),
            stream,
            created_ts: Timestamp(0),
            grants,
            call_rules: Arc::new(call_rules),
            handlers,
            before_call: None,
            keys: key_rule::KeyRule { idempotency: self.idempotency.clone(), ..Default::default() },
            max_state_bytes: ModuleLimits::default().max_state_bytes,
            seed_key: crate::modules::seed::SeedKey::FIXED,
        };
        let context = LaneContext {
            transit: None,
            consumer,
            run_records: self.run_records,
            workers: Arc::clone(&self.workers),
            clock: self.db.clock.clone(),
            in_flight: Arc::new(crate::modules::in_flight::InFlightFile::none()),
            breaker: Arc::clone(&self.breaker),
            slots: Arc::new(tokio::sync::Semaphore::new(1)),
            instances: Arc::default(),
            deployment_store: Arc::clone(&self.deployment_store),
            activities: None,
            calls_loader: Arc::new(http_calls::HttpCallsLoader::new(
                vec![inputs.iter().map(|input| input.0.source).collect()],
                0,
                logmill_model::Restores::default(),
            )),
        };
        let driver = |input: &(LaneId, &str)| {
            let cursor = self.db.views.cursor(input.0).unwrap();
            let (redrives, requests) = mpsc::channel(1);
            *self.redrives.lock() = Some(redrives);
            let stop = self.stop.lock().token().clone();
            let channels = LaneChannels { redrives: requests, status: self.status.clone(), stop };
            LaneDriver::new(Arc::clone(&self.db), input.0, spec(input), &cursor, channels)
        };
        let rules = Rules::new(&self.db, self.workers.front_pool.clone(), None);
        Lane::new(inputs.iter().map(driver).collect(), rules, context)
    }

    /// Stops all lanes, including those created before the next [`allow_lanes`](Self::allow_lanes).
    fn stop_lanes(&self) {
        self.stop.lock().token().cancel();
    }

    /// Lets lanes that are created from now on run.
    fn allow_lanes(&self) {
        let mut stop = self.stop.lock();
        if stop.token().is_cancelled() {
            *stop = CancellationToken::new().drop_guard();
        }
    }

    fn policy(&self) -> DeliveryPolicy {
        let order = self.order;
        let max_parked = self.max_parked;
        let backoff = Backoff::Fixed(0);
        DeliveryPolicy {
            max_attempts: MAX_ATTEMPTS,
            backoff,
            seed: 1,
            order,
            max_parked,
            ..DeliveryPolicy::default()
        }
    }

    /// Runs a lane until its cursor is at `until`, or the journal has failed.
    async fn run(&self, module: &Arc<Scripted>, until: u64) {
        self.run_lane(self.lane(module), until).await;
    }

    async fn run_lane(&self, lane: Lane, until: u64) {
        self.run_lane_until(lane, |cursor| cursor.low_watermark() >= Offset(until)).await;
    }

    /// Runs a lane until its durable cursor satisfies `is_done`, or the journal has failed.
    async fn run_lane_until(&self, lane: Lane, is_done: impl Fn(LaneCursor) -> bool) {
        let mut cursors = self.db.views.watch(PartitionId::CURSORS);
        let lane = tokio::spawn(lane.run());
        let at_end = async {
            while !is_done(self.db.views.cursor(LANE).unwrap()) {
                cursors.changed().await.unwrap();
            }
            self.stop_lanes();
            pending::<()>().await
        };
        soon(async {
            tokio::select! {
                result = lane => result.unwrap(),
                () = at_end => {}
            }
        })
        .await;
        self.allow_lanes();
    }

    fn read(&self, partition: PartitionId) -> Vec<Record> {
        let end = self.db.log.end_offset(partition);
        let mut records = Vec::new();
        let mut next = Offset(0);
        while next < end {
            let batches = wait(self.db.log.read(partition, next, 1 << 20)).unwrap();
            next = batches.last().unwrap().envelope.end_offset();
            let batch_records = |stored: &StoredBatch| {
                let records = stored.batch.plain().expect("lane outputs are not compressed");
                records.to_records().map(|(_, record)| record).collect()
            };
            records.extend(batches.iter().flat_map::<Vec<Record>, _>(batch_records));
        }
        records
    }

    async fn close(self) {
        self.workers.pool.close();
        // With the journal failed, closing it fails as well.
        let _ = self.db.sequencer.close().await;
    }
}

/// The whole durable state of a lane.
fn state_of(store: &DeploymentStore, source: PartitionId) -> Vec<(bytes::Bytes, bytes::Bytes)> {
    let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
    store.lane(source).scan(all, usize::MAX, usize::MAX, &mut Default::default()).unwrap()
}

async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("within a minute")
}

async fn until(happened: impl Fn() -> bool) {
    soon(async {
        while !happened() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

fn module(script: Script) -> Arc<Scripted> {
    let init_fails = AtomicBool::new(false);
    let instances = AtomicUsize::new(0);
    Arc::new(Scripted { script, init_fails, instances, seen: Mutex::default() })
}

/// Checks the outputs by offset, and the reason of each dead letter.
fn check_exactly_once(bench: &Bench, inputs: u64) {
    let mut expected_outputs = Vec::new();
    let mut expected_dead = BTreeMap::new();
    for offset in 0..inputs {
        match offset % 6 {
            0 => expected_outputs.extend([format!("{offset}.0"), format!("{offset}.1")]),
            2 => expected_outputs.push(format!("{offset}.0")),
            3 => drop(expected_dead.insert(offset, ("rejected".to_owned(), 1))),
            4 => drop(expected_dead.insert(offset, ("trap".to_owned(), MAX_ATTEMPTS))),
            _ => {}
        }
    }
    let outputs: Vec<_> = bench
        .read(OUT)
        .iter()
        .map(|record| String::from_utf8(record.value.clone().unwrap().to_vec()).unwrap())
        .collect();
    assert_eq!(outputs, expected_outputs);
    let dead_letters: Vec<_> =
        bench.read(DEAD).iter().map(|record| DeadLetter::from_record(record).unwrap()).collect();
    assert_eq!(dead_letters.len(), expected_dead.len());
    let dead: BTreeMap<_, _> = dead_letters
        .into_iter()
        .map(|dead_letter| {
            (dead_letter.source.offset.0, (dead_letter.reason, dead_letter.attempts))
        })
        .collect();
    assert_eq!(dead, expected_dead);
}

#[tokio::test]
async fn each_input_has_exactly_one_outcome_across_power_cuts() {
    const INPUTS: u64 = 60;
    for seed in 0..8 {
        let storage = FaultyStorage::new();
        let bench = Bench::open(&storage);
        bench.prepare(INPUTS as usize).await;
        bench.close().await;
        let module = module(every_outcome);
        for round in 0..40 {
            let bench = Bench::open(&storage);
            storage.stop_at_sync(1 + (seed + round) % 5);
            bench.run(&module, INPUTS).await;
            let done = bench.db.views.cursor(LANE).unwrap().low_watermark() == Offset(INPUTS);
            bench.close().await;
            storage.power_cut(seed * 1000 + round);
            if done {
                break;
            }
        }
        let bench = Bench::open(&storage);
        bench.run(&module, INPUTS).await;
        check_exactly_once(&bench, INPUTS);
        let counts = bench.db.views.cursor(LANE).unwrap().record.counts;
        let expected = Counts {
            done: 30,
            outputs: 30,
            retried: 40,
            dead_lettered: 20,
            dropped: 10,
            trapped: 30,
            ..Counts::default()
        };
        assert_eq!(counts, expected, "seed {seed}");
        bench.close().await;
    }
}

#[tokio::test]
async fn power_cuts_lose_data_when_syncs_are_disabled() {
    const INPUTS: u64 = 60;
    let storage = FaultyStorage::new();
    let bench = Bench::open(&storage);
    bench.prepare(INPUTS as usize).await;
    storage.switch_off_data_syncs();
    bench.run(&module(every_outcome), INPUTS).await;
    let before = bench.db.views.cursor(LANE).unwrap().low_watermark();
    bench.close().await;
    let lost = (0..20).any(|seed| {
        let cut = storage.clone();
        cut.power_cut(seed);
        match cut.open_log() {
            Ok((opened, recovered_state)) => {
                !opened.log.corruptions().is_empty()
                    || recovered_state
                        .views
                        .cursors
                        .read()
                        .by_lane
                        .get(&LANE)
                        .is_none_or(|cursor| cursor.low_watermark() < before)
            }
            Err(_) => true,
        }
    });
    assert!(lost, "twenty power cuts without a sync lost nothing: the test proves nothing");
}

#[tokio::test]
async fn a_restart_keeps_the_count_of_attempts() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(1).await;
    let later = |_, attempt| {
        let after_ms = Some(if attempt == 1 { 1_000_000 } else { 0 });
        Ok(Verdict::Retry(RetryRequest { after_ms, reason: "later".into() }))
    };
    let mut cursors = bench.db.views.watch(PartitionId::CURSORS);
    let lane = tokio::spawn(bench.lane(&module(later)).run());
    soon(cursors.wait_for(|end| *end == Offset(3))).await.unwrap();
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.close().await;
    let bench = Bench::open(&storage);
    let cursor = bench.db.views.cursor(LANE).unwrap();
    let failed = cursor.parked_records.get(Offset(0)).unwrap().failed.clone().unwrap();
    assert_eq!(failed.attempts, 1);
    assert!(failed.retry_at.0 >= failed.last_failed_ts.0 + 1_000_000);
    bench.close().await;
}

#[tokio::test]
async fn a_lane_keeps_its_instance_only_within_the_memory_limit() {
    // A run of one record, and one of two.
    for (are_too_many, instances) in [(false, 1), (true, 2)] {
        let bench = Bench::open(&MemoryStore::default());
        bench.prepare(3).await;
        let module = module(|_, _| Ok(Verdict::Done(vec![])));
        let mut lane = bench.lane(&module);
        if are_too_many {
            let without_room = IdleInstances::new(InstanceCache::new(0));
            Arc::get_mut(&mut lane.context).unwrap().instances = Arc::new(without_room);
        }
        lane.records_max = 1;
        bench.run_lane(lane, 3).await;
        assert_eq!(module.instances.load(Ordering::Relaxed), instances);
        bench.close().await;
    }
}

#[tokio::test]
async fn a_run_is_one_batch_call_even_for_records_that_were_produced_one_by_one() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(1).await;
    for _ in 1..RUN_RECORDS {
        bench.append(SOURCE, &[Record::default()]).await;
    }
    let mut lane = bench.lane(&module(|_, _| Ok(Verdict::Done(vec![]))));
    let Continue(batches) = lane.read(&[]).await else { panic!("the read was interrupted") };
    BATCH_CALLS.set(0);
    assert!(lane.next_run().execute(batches).result.blocker.is_none());
    assert_eq!(BATCH_CALLS.get(), 1);
    drop(lane);
    bench.close().await;
}

#[tokio::test]
async fn outputs_keep_their_order_across_the_batches_of_a_run() {
    fn value(offset: u64, index: u64) -> Option<bytes::Bytes> {
        Some(format!("{offset}.{index} ").repeat(if index == 50 { 20_000 } else { 300 }).into())
    }
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(3).await;
    let module = module(|offset, _| {
        Ok(Verdict::Done(
            (0..100)
                .map(|index| Output { value: value(offset, index), ..Output::default() })
                .collect(),
        ))
    });
    bench.run(&module, 3).await;
    let values = bench.read(OUT).into_iter().map(|record| record.value);
    assert!(values.eq((0..300).map(|index| value(index / 100, index % 100))));
    bench.close().await;
}

#[tokio::test]
async fn a_trap_discards_the_instance_and_an_error_does_not() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(6).await;
    let module = module(|offset, attempt| match (offset, attempt) {
        (1, 1) => Err(trap()),
        (3, 1) => {
            let reason = FailureReason::Error;
            Err(Failure { reason, detail: "no".into(), instance_lost: false })
        }
        _ => Ok(Verdict::Done(vec![])),
    });
    bench.run(&module, 6).await;
    assert_eq!(module.instances.load(Ordering::Relaxed), 2);
    let counts = bench.db.views.cursor(LANE).unwrap().record.counts;
    assert_eq!((counts.done, counts.trapped, counts.errors, counts.retried), (6, 1, 1, 2));
    bench.close().await;
}

#[tokio::test]
async fn an_output_that_is_not_granted_is_a_failed_attempt_and_leaves_nothing() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(1).await;
    let module = module(|offset, _| {
        let elsewhere = Output { topic: Some("elsewhere".into()), ..Output::default() };
        Ok(Verdict::Done(vec![output(offset, 0), elsewhere]))
    });
    bench.run(&module, 1).await;
    assert_eq!(bench.read(OUT), []);
    let dead_letter = DeadLetter::from_record(&bench.read(DEAD)[0]).unwrap();
    assert_eq!((dead_letter.reason.as_str(), dead_letter.attempts), ("not-granted", MAX_ATTEMPTS));
    bench.close().await;
}

#[tokio::test]
async fn a_retry_after_more_than_seven_days_is_a_failed_attempt() {
    let bench = Bench::open(&MemoryStore::default());
    bench.prepare(1).await;
    let module = module(|_, _| {
        let after_ms = Some(Backoff::MS_MAX + 1);
        Ok(Verdict::Retry(RetryRequest { after_ms, reason: "much later".into() }))
    });
    bench.run(&module, 1).await;
    let dead_letter = DeadLetter::from_record(&bench.read(DEAD)[0]).unwrap();
    let reason = dead_letter.reason.as_str();
    assert_eq!((reason, dead_letter.attempts), ("invalid-output", MAX_ATTEMPTS));
    bench.close().await;
}

#[tokio::test]
async fn a_lane_without_its_dead_letter_topic_waits_until_it_is_created() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(1).await;
    let gone = CatalogRecord::Topic("dead".parse().unwrap(), None);
    bench.append(PartitionId::CATALOG, &[gone.encode()]).await;
    let module = module(|_, _| Ok(Verdict::DeadLetter("bad".into())));
    let lane = tokio::spawn(bench.lane(&module).run());
    let why = soon(async {
        loop {
            if let Some(why) = bench.status.get().waiting {
                break why.to_string();
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(why.starts_with("dlq unavailable: topic dead does not exist"), "{why}");
    assert_eq!(bench.db.views.cursor(LANE).unwrap().low_watermark(), Offset(0));
    bench.create("dead", TopicId(40)).await;
    let mut ends = bench.db.views.watch(PartitionId::new(TopicId(40), 0));
    soon(ends.wait_for(|end| *end == Offset(1))).await.unwrap();
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.close().await;
}

#[tokio::test]
async fn a_failed_init_does_not_count_as_an_attempt() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(1).await;
    let module = module(|_, attempt| {
        assert_eq!(attempt, 1);
        Ok(Verdict::Done(vec![]))
    });
    module.init_fails.store(true, Ordering::Relaxed);
    let lane = tokio::spawn(bench.lane(&module).run());
    soon(async {
        while bench.status.get().waiting.is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    module.init_fails.store(false, Ordering::Relaxed);
    let mut cursors = bench.db.views.watch(PartitionId::CURSORS);
    soon(cursors.wait_for(|end| *end == Offset(2))).await.unwrap();
    assert_eq!(bench.db.views.cursor(LANE).unwrap().record.counts.done, 1);
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.close().await;
}

#[tokio::test]
async fn outputs_too_large_for_one_commit_are_committed_record_by_record() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(5).await;
    let module = module(|_, _| {
        let half = || Output { value: Some(vec![7; 900_000].into()), ..Output::default() };
        Ok(Verdict::Done(vec![half(), half(), half(), half()]))
    });
    bench.run(&module, 5).await;
    assert_eq!(bench.read(OUT).len(), 20);
    assert_eq!(bench.db.views.cursor(LANE).unwrap().record.counts.outputs, 20);
    bench.close().await;
}

#[tokio::test]
async fn a_lane_whose_record_was_removed_is_halted_until_its_cursor_is_moved() {
    let storage = MemoryStore::default();
    let bench = Bench::open(&storage);
    bench.prepare(20).await;
    // The first record waits for a retry, and is removed meanwhile.
    let later = |offset, attempt| match (offset, attempt) {
        (0, 1) => Ok(Verdict::Retry(RetryRequest { after_ms: Some(50), reason: "later".into() })),
        _ => Ok(Verdict::Done(vec![])),
    };
    let mut cursors = bench.db.views.watch(PartitionId::CURSORS);
    let lane = tokio::spawn(bench.lane(&module(later)).run());
    soon(cursors.wait_for(|end| *end == Offset(3))).await.unwrap();
    let start = StartRecord::at(Offset(7));
    let start = SegmentsRecord::Start(SOURCE, Some(start));
    bench.append(PartitionId::SEGMENTS, &[start.encode()]).await;
    let lost = LostOffsets { from: Offset(0), to: Offset(7) };
    let cursor = bench.db.views.cursor(LANE).unwrap();
    assert_eq!(bench.db.lanes.lost(World::Consumer, LANE, &cursor), Some(lost));
    assert_eq!(bench.db.lanes.lost(World::Queue, LANE, &cursor), None);
    let moved = Delivery::move_cursor(&cursor, |delivery| delivery.skip_lost(lost));
    bench.stop_lanes();
    soon(lane).await.unwrap();
    assert_eq!(bench.db.views.cursor(LANE).unwrap().low_watermark(), Offset(0));

    bench.allow_lanes();
    let idle = module(later);
    let lane = tokio::spawn(bench.lane(&idle).run());
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    bench.stop_lanes();
    soon(lane).await.unwrap();
    bench.allow_lanes();
    assert_eq!(idle.instances.load(Ordering::Relaxed), 0);
    assert_eq!(bench.db.views.cursor(LANE).unwrap(), cursor, "it skips nothing by itself");
    let moved: Vec<Record> = moved.records(LANE).map(|record| record.encode()).collect();
    bench.append(PartitionId::CURSORS, &moved).await;
    bench.run(&module(later), 20).await;
    let counts = bench.db.views.cursor(LANE).unwrap().record.counts;
    assert_eq!((counts.lost, counts.done, counts.retried), (7, 13, 1));
    bench.close().await;
}
