//! Replays reprocess a deployment's records, independently of its lanes.
//!
//! A replay runs on dedicated lowest-priority threads, so live lanes never wait for it. `_replays`
//! stores its definition, progress and results, so it resumes after a broker restart.

mod clocks;
pub(crate) mod compare;
pub(crate) mod control;
pub(crate) mod history;
mod lane;
pub mod module_test;
mod order;
mod placement;
mod recorded;
pub(crate) mod runner;
pub(crate) mod store;

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use logmill_model::{
    CommitClass, ConsumerSpec, Csn, DeploymentName, ModuleDigest, Offset, PartitionId, Record,
    RecordBatch, Timestamp, TopicName, World,
};
use logmill_runtime::lanes::call::Consumer;
use logmill_runtime::lanes::claims::Claims;
use logmill_runtime::lanes::deployment_store::DeploymentStore;
use logmill_runtime::lanes::spec::LaneSpec;
use logmill_runtime::lanes::status::SharedStatus;
use logmill_runtime::lanes::stream::StreamContext;
use logmill_runtime::limits::LANE_RETRY_WAIT;
use logmill_runtime::modules::Modules;
use logmill_runtime::modules::handler::Guest;
use logmill_runtime::rules::Rules;
use logmill_runtime::rules::wait::{FormatReason, WaitReason};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use logmill_state::internal::{
    DecisionsRecord, ReplayRecord, ReplayedVersion, ReplaysRecord, VersionRecord,
};
use logmill_state::{Append, Commit};
use logmill_wasm::{CancelFlag, Module};
use logmill_wire::{ReplayId, ReplayState, WaitingReplay};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::limits::REPLAYS_KEPT;
use crate::{CatalogError, Error, StateError};
use lane::End;
use store::{FindClaim, Source, find_claim};

/// Maximum sleep between cancellation checks.
const SLEEP: Duration = Duration::from_millis(50);
/// Niceness of replay threads, so that they use only spare CPU.
const NICENESS: i32 = 19;
/// The failure reason for replays of a deleted deployment.
pub(crate) const DEPLOYMENT_DELETED: &str = "its deployment was deleted";

const PANICKED: &str = "the replay panicked, which is a bug in Logmill";

/// Starts, describes and controls replays.
pub struct Replays {
    db: Arc<Database>,
    supervisor: Arc<Supervisor>,
    /// Whether a replay creates its shadow topics.
    create_topics: bool,
    running: Mutex<BTreeMap<ReplayId, Running>>,
    /// Locked while a replay is started, paused, resumed or canceled.
    pub control: tokio::sync::Mutex<()>,
}

/// The status of each lane of a replay.
type Statuses = BTreeMap<PartitionId, SharedStatus>;

/// The handle of a started replay.
struct Running {
    stop: CancelFlag,
    task: JoinHandle<()>,
    statuses: Arc<Statuses>,
}

/// A running replay, across all its lanes.
struct Job {
    id: ReplayId,
    record: Arc<ReplayRecord>,
    db: Arc<Database>,
    rules: Arc<Rules>,
    runtime: Handle,
    modules: BTreeMap<u32, Module>,
    store: Arc<DeploymentStore>,
    stop: CancelFlag,
    statuses: Arc<Statuses>,
    /// Number of differences so far, and bytes of outputs in them; only the first are kept.
    differences: AtomicUsize,
    difference_bytes: AtomicUsize,
    started: Instant,
    /// Number of records handled since `started`.
    handled: AtomicU64,
}

impl Replays {
    pub fn new(supervisor: Arc<Supervisor>, create_topics: bool) -> Self {
        let (running, control) = Default::default();
        Self { db: Arc::clone(&supervisor.db), supervisor, create_topics, running, control }
    }

    /// Resumes the replays that were running when the broker stopped.
    pub fn resume_all(&self) {
        let replays = self.db.views.replays();
        for (id, record, _) in
            replays.all().filter(|(_, record, _)| record.state == ReplayState::Running)
        {
            self.start(id, Arc::clone(record), self.store_of(record));
        }
    }

    /// Starts the threads of a replay.
    pub fn start(&self, id: ReplayId, record: Arc<ReplayRecord>, store: Arc<DeploymentStore>) {
        let stop = CancelFlag::default();
        let db = Arc::clone(&self.db);
        let modules = Arc::clone(&self.supervisor.modules);
        let rules = Arc::clone(&self.supervisor.rules);
        let canceled = stop.clone();
        let statuses = record.lanes().into_iter().map(|source| (source, SharedStatus::default()));
        let statuses = Arc::new(statuses.collect::<Statuses>());
        let reported = Arc::clone(&statuses);
        let task = tokio::spawn(async move {
            let name = record.name.clone();
            let work = async {
                match compile(&modules, &record).await {
                    Ok(modules) => {
                        let (differences, bytes) = kept_differences(&db, id);
                        let job = Job {
                            id,
                            record,
                            db: Arc::clone(&db),
                            rules,
                            runtime: Handle::current(),
                            modules,
                            store,
                            stop: canceled,
                            statuses: reported,
                            differences: AtomicUsize::new(differences),
                            difference_bytes: AtomicUsize::new(bytes),
                            started: Instant::now(),
                            handled: AtomicU64::new(0),
                        };
                        run(Arc::new(job)).await
                    }
                    Err(error) => Err(End::from(error)),
                }
            };
            let (state, reason) = match db.catch_panic("replay", Some(&name), work).await {
                Ok(Ok(())) => (ReplayState::Done, None),
                Ok(Err(End::Stopped)) => return,
                Ok(Err(End::Failed(why))) => (ReplayState::Failed, Some(why)),
                Err(_) => (ReplayState::Failed, Some(PANICKED.to_owned())),
            };
            // If the broker stops first, the replay finishes after the restart.
            if let Err(error) = end_replay(&db, id, state, reason).await {
                tracing::warn!(replay = %id, %error, "failed to record the end of a replay");
            }
        });
        let mut running = self.running.lock();
        // Drop replays that have finished.
        running.retain(|_, replay| !replay.task.is_finished());
        running.insert(id, Running { stop, task, statuses });
    }

    /// Why a running replay waits, if one of its lanes does.
    #[must_use]
    pub fn wait_reason(&self, id: ReplayId) -> Option<WaitReason> {
        let statuses = Arc::clone(&self.running.lock().get(&id)?.statuses);
        statuses.values().find_map(|status| status.get().waiting)
    }

    /// The running replays that wait, by id.
    pub fn waiting(&self, format: FormatReason<'_>) -> Vec<WaitingReplay> {
        let replays = self.db.views.replays();
        replays
            .all()
            .filter(|(_, record, _)| record.state == ReplayState::Running)
            .filter_map(|(replay, record, _)| {
                let reason = format(&self.wait_reason(replay)?);
                Some(WaitingReplay { replay, name: record.name.clone(), reason })
            })
            .collect()
    }

    /// Stops the threads of a replay. Its progress is durable.
    pub async fn stop(&self, id: ReplayId) {
        let Some(Running { stop, task, .. }) = self.running.lock().remove(&id) else { return };
        stop.cancel();
        // A task that panicked has already logged it.
        let _ = task.await;
    }

    pub async fn stop_all(&self) {
        let running = std::mem::take(&mut *self.running.lock());
        running.values().for_each(|replay| replay.stop.cancel());
        for Running { task, .. } in running.into_values() {
            let _ = task.await;
        }
    }
}

/// The number and size in bytes of the differences found before a restart.
fn kept_differences(db: &Database, id: ReplayId) -> (usize, usize) {
    let replays = db.views.replays();
    let Some((_, replay)) = replays.get(id) else { return (0, 0) };
    (replay.differences().len(), replay.differences().map(|difference| difference.bytes()).sum())
}

async fn compile(
    modules: &Arc<Modules>,
    record: &ReplayRecord,
) -> Result<BTreeMap<u32, Module>, Error> {
    let mut compiled = BTreeMap::new();
    for version in std::iter::once(&record.version).chain(&record.baseline) {
        let (digest, _) = consumer_of(&version.version)?;
        compiled.insert(version.number, modules.get(digest).await?);
    }
    Ok(compiled)
}

/// The module and settings of a replayed version.
fn consumer_of(version: &VersionRecord) -> Result<(ModuleDigest, &ConsumerSpec), Error> {
    let consumer = version.digest.zip(version.settings.consumer());
    consumer.ok_or_else(|| Error::ReplayRejected("only consumers can be replayed".to_owned()))
}

/// Replays all lanes, with one thread per core.
async fn run(job: Arc<Job>) -> Result<(), End> {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let next = Arc::new(AtomicUsize::new(0));
    let mut ended = Vec::new();
    for _ in 0..cores.min(job.statuses.len()) {
        let job = Arc::clone(&job);
        let next = Arc::clone(&next);
        let work = move || {
            let result = job.replay_next(&next);
            if let Err(End::Failed(_)) = &result {
                job.stop.cancel();
            }
            result
        };
        match spawn_background("replay", work) {
            Ok(end) => ended.push(end),
            // The threads that did start do the work.
            Err(error) if !ended.is_empty() => {
                tracing::warn!(%error, "failed to spawn a replay thread")
            }
            Err(error) => {
                return Err(End::Failed(format!("failed to spawn a replay thread: {error}")));
            }
        }
    }
    let mut result = Ok(());
    for end in ended {
        let end = end.await.unwrap_or_else(|_| {
            job.stop.cancel();
            job.db.report_panic("replay", Some(&job.record.name), "one of its threads panicked");
            Err(End::Failed(PANICKED.to_owned()))
        });
        match end {
            Err(End::Stopped) if result.is_ok() => result = Err(End::Stopped),
            Err(End::Failed(why)) => result = Err(End::Failed(why)),
            _ => {}
        }
    }
    result
}

/// Runs `work` on a new thread that uses only spare CPU. The receiver fails if it panics.
pub(crate) fn spawn_background<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<oneshot::Receiver<T>> {
    let (done, result) = oneshot::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        // On failure, the thread merely competes with lanes for CPU.
        let _ = logmill_platform::current().lower_thread_priority(NICENESS);
        // Fails only during shutdown.
        let _ = done.send(work());
    })?;
    Ok(result)
}

/// Creates the call context for a version of a deployment, in the lane with these inputs.
pub(crate) fn lane_consumer(
    db: &Database,
    name: &DeploymentName,
    number: u32,
    version: &VersionRecord,
    guest: &Guest,
    sources: &[Source],
) -> Result<Consumer, Error> {
    let (_, settings) = consumer_of(version)?;
    let catalog = db.views.catalog();
    let input = |Source { topic, partition }: &Source| {
        let topic_id = catalog.topic(topic).map(|record| record.identity());
        LaneSpec::new(name, number, version, topic, topic_id, *partition, &guest.log)
            .expect("a consumer has lanes")
    };
    let stream = version.settings.stream().map(|spec| StreamContext::new(spec, &catalog));
    Ok(Consumer::new(sources.iter().map(input).collect(), stream, version, settings, guest))
}

impl Job {
    /// Replays lanes until none are left unclaimed by other threads.
    fn replay_next(&self, next: &AtomicUsize) -> Result<(), End> {
        let lanes = self.record.lanes();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(source) = lanes.get(index) else { return Ok(()) };
            lane::replay(self, index, *source)?;
        }
    }

    /// Blocks on a log read or commit.
    fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Fails when the replay must not continue.
    fn check(&self) -> Result<(), Error> {
        if self.stop.is_canceled() {
            return Err(StateError::ShuttingDown.into());
        }
        let catalog = self.db.views.catalog();
        let name = &self.record.name;
        match catalog.deployment(name) {
            Some(record) if record.id == self.record.deployment => Ok(()),
            _ => Err(Error::ReplayRejected(format!("deployment {name} was deleted"))),
        }
    }

    fn sleep(&self, time: Duration) -> Result<(), Error> {
        self.wait(async { tokio::time::sleep(time).await });
        if self.stop.is_canceled() { Err(Error::State(StateError::ShuttingDown)) } else { Ok(()) }
    }

    /// Sets or clears the reason why a lane waits.
    fn report(&self, source: PartitionId, waiting: Option<WaitReason>) {
        if let Some(status) = self.statuses.get(&source) {
            tracing::warn_span!("replay", id = self.id.0).in_scope(|| status.report(waiting));
        }
    }

    /// Waits until it is time to retry a commit. The pause does not permit a burst above the rate.
    fn wait_to_retry(&self) -> Result<(), Error> {
        self.sleep_until(Instant::now() + LANE_RETRY_WAIT)?;
        if let Some(rate) = self.record.rate {
            let permitted = self.started.elapsed().as_secs().saturating_mul(rate)
                / self.record.rate_shares.unwrap_or(1);
            self.handled.fetch_max(permitted, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Waits until `due` and returns the current time, or `None` if the replay is stopped.
    fn wait_until(&self, due: Timestamp) -> Option<Timestamp> {
        loop {
            let now = self.db.clock.now();
            if now >= due {
                return Some(now);
            }
            self.sleep(SLEEP.min(Duration::from_millis(now.ms_until(due)))).ok()?;
        }
    }

    /// Waits until the next record may be handled at the requested rate.
    fn pace(&self) -> Result<(), Error> {
        let Some(rate) = self.record.rate else { return Ok(()) };
        let before = self.handled.fetch_add(1, Ordering::Relaxed);
        let shares = self.record.rate_shares.unwrap_or(1);
        let micros = before.saturating_mul(1_000_000 * shares) / rate.max(1);
        self.sleep_until(self.started + Duration::from_micros(micros))
    }

    fn sleep_until(&self, due: Instant) -> Result<(), Error> {
        while let Some(left) = due.checked_duration_since(Instant::now()) {
            self.sleep(left.min(SLEEP))?;
        }
        Ok(())
    }

    /// Creates the call context for a version in the lane with these inputs.
    fn consumer(&self, version: &ReplayedVersion, sources: &[Source]) -> Result<Consumer, Error> {
        let ReplayedVersion { number, limits, version, .. } = version;
        let (digest, _) = consumer_of(version)?;
        let name = &self.record.name;
        let guest = Guest {
            module: self.modules.get(number).ok_or(CatalogError::UnknownModule(digest))?.clone(),
            seed_key: self.db.views.catalog().existing(name)?.as_ref().into(),
            world: World::Consumer,
            limits: *limits,
            config: version.settings.config.clone().into(),
            log: Arc::default(),
            cancel: self.stop.clone(),
        };
        lane_consumer(&self.db, name, *number, version, &guest, sources)
    }

    /// Returns the deployment's claims, and a function that finds their records.
    fn claims(&self, window_ms: u64) -> Result<(Arc<Claims>, FindClaim), Error> {
        // The deployment may not be activated yet.
        let catalog = self.db.views.catalog();
        let active = catalog.active_version(&self.record.name);
        let active = active.and_then(|version| version.settings.consumer());
        let window_ms = active.map_or(window_ms, |consumer| consumer.idempotency_window_ms);
        let claims = self.store.claims(window_ms);
        self.wait(claims.recover(&self.db))?;
        Ok((claims, find_claim(&self.db, &self.runtime, self.record.deployment)))
    }

    /// The decisions at an offset of `_decisions`, with their commit.
    async fn decision_at(
        &self,
        offset: Offset,
    ) -> Result<Option<((Csn, Timestamp), DecisionsRecord)>, Error> {
        let partition = PartitionId::decisions_of(self.record.deployment);
        let Some(partition) = partition else { return Ok(None) };
        let Some((envelope, record)) = self.db.record_at(partition, offset).await? else {
            return Ok(None);
        };
        let decisions = DecisionsRecord::decode(record.value.as_deref())?;
        Ok(Some(((envelope.csn, envelope.append_ts), decisions)))
    }
}

/// The topic that a shadow replay writes to instead of another one.
pub(crate) fn shadow_topic(topic: &TopicName, id: ReplayId) -> Result<TopicName, Error> {
    Ok(format!("{topic}.replay-{id}").parse()?)
}

/// Commits a change to a replay, with the tombstones in `records`, and evicts the oldest replays that are
/// not spread.
pub(crate) async fn commit_replay(
    db: &Database,
    id: ReplayId,
    record: ReplayRecord,
    mut records: Vec<ReplaysRecord>,
) -> Result<(), Error> {
    let others = REPLAYS_KEPT - usize::from(record.state.has_ended() && record.shards.is_empty());
    records.extend(db.views.replays().forget(others));
    records.push(ReplaysRecord::Replay(id, Some(Box::new(record))));
    let records: Vec<Record> = records.iter().map(ReplaysRecord::encode).collect();
    let append = Append::new(PartitionId::REPLAYS, RecordBatch::from_records(&records)?);
    let class = CommitClass::Housekeeping;
    db.commit(Commit { appends: vec![append], class, ..Commit::default() }).await?;
    Ok(())
}

/// Moves a replay to a terminal state, unless it is already in one.
pub(crate) async fn end_replay(
    db: &Database,
    id: ReplayId,
    state: ReplayState,
    reason: Option<String>,
) -> Result<(), Error> {
    let record = db.views.replays().get(id).map(|(record, _)| ReplayRecord::clone(record));
    let Some(record) = record.filter(|record| !record.state.has_ended()) else { return Ok(()) };
    let ended_ts = Some(db.clock.now());
    commit_replay(db, id, ReplayRecord { state, reason, ended_ts, ..record }, Vec::new()).await
}
