//! Replays run a deployment's past records through a module again, independently of its lanes.
//!
//! **Problem.** A difference between a replayed and a recorded outcome proves something only if the
//! module gets exactly the inputs that the lane gave it: the same order, clocks, state, table rows
//! and claims.
//!
//! **Approach.** Each commit of a lane records its *decisions*: its attempts in order, with their
//! clocks and outcomes. A replay repeats these attempts on a private copy of the state of that
//! time.
//!
//! **Invariant.** An unchanged version finds no difference on unchanged input.
//!
//! ```text
//! request ──▶ plan ──▶ analysis ──▶ events ──▶ runner, one per version ──▶ lane ──▶ differences, shadow topics, repair
//! ```
//!
//! | Step | Module | Result |
//! |---|---|---|
//! | Resolve | `request`, `plan` | The versions, and the offsets in each lane |
//! | Analyze | `inputs`, `analysis` | The corrections of the sources, the late records, what became of each failed record, and what earlier repairs have changed |
//! | Order | `events` | The attempts, table rows and clocks of a lane as they were recorded, with added and late records between them |
//! | Run | `runner` | The outcomes of one version, on a private copy of the state |
//! | Compare | `lane` | Counts and examples, and for a repair its `amendments` and `output_changes` |
//! | Apply | `repair` | The new state and `last_values`, closed dead letters, withheld requests and corrections |
//!
//! A replay has one of three modes. A *dry run* only reports the differences. A *shadow replay*
//! also writes the replayed outputs to *shadow topics*, named `TOPIC.replay-ID`. A *repair* applies
//! its result to the deployment; `repair.rs` defines its terms. A client repairs the later stages
//! of a `pipeline` in the same way, one after the other.
//!
//! Routers and filters record no decisions. After the first step, `stateless` replays them.
//!
//! The internal topic `_replays` stores the definition, progress and results of a replay, so the
//! replay resumes after a broker restart. `broker/internals/replay.md` follows an example
//! through all steps.

mod amendments;
mod analysis;
mod calls;
mod claims;
mod clocks;
mod compare;
mod control;
mod destinations;
mod downstream;
mod driver;
mod erased;
mod erasures;
mod events;
mod findings;
mod hash;
mod history;
mod inputs;
mod job;
mod lane;
mod last_values;
pub mod module_test;
mod offset_set;
mod output_changes;
mod outputs;
mod pages;
mod parked;
mod parts;
mod pending_commit;
mod pipeline;
mod place;
mod plan;
mod records;
mod refetch;
mod repair;
mod request;
mod restart;
mod runner;
mod shared_scan;
mod stateless;
mod version;
mod version_start;

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::{ConsumerSpec, ModuleDigest, TopicName};
use logmill_runtime::lanes::status::SharedStatus;
use logmill_runtime::rules::wait::{FormatReason, WaitReason};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use logmill_state::database::repairs::history_holds;
use logmill_state::internal::VersionRecord;
use logmill_task::{Task, spawn_awaited};
use logmill_wasm::CancelFlag;
use logmill_wire::{HistoryHold, ReplayId, ReplayState, WaitingReplay};
use parking_lot::Mutex;

use crate::corrected::CorrectionIndexes;
use crate::{Error, StateError};
use job::Job;
use records::ReplayRecords;

/// Starts, describes and controls the replays of one shard.
pub struct Replays {
    db: Arc<Database>,
    records: ReplayRecords,
    supervisor: Arc<Supervisor>,
    /// Whether a shadow replay creates its missing shadow topics. If not, the replay is rejected
    /// until an operator creates them.
    create_topics: bool,
    /// The cache of the indexes that locate each partition's corrections. Replays share it with the
    /// clients that read a corrected view.
    indexes: Arc<CorrectionIndexes>,
    running: Mutex<BTreeMap<ReplayId, Running>>,
    /// Locked while a replay is started, paused, resumed, confirmed or canceled.
    control: Arc<tokio::sync::Mutex<()>>,
}

/// The handle of a started replay, with which it can be observed and stopped.
struct Running {
    stop: CancelFlag,
    task: Task<()>,
    status: SharedStatus,
}

impl Replays {
    /// Creates the manager of one shard's replays. No stored replay runs until
    /// [`resume_all`](Self::resume_all) is called.
    pub fn new(supervisor: Arc<Supervisor>, create_topics: bool) -> Self {
        let db = Arc::clone(&supervisor.db);
        Self {
            records: ReplayRecords::new(&db),
            db,
            supervisor,
            create_topics,
            indexes: Arc::default(),
            running: Mutex::default(),
            control: Arc::default(),
        }
    }

    /// Returns this shard's cache of correction indexes, for reads of a corrected view.
    pub fn correction_indexes(&self) -> &Arc<CorrectionIndexes> {
        &self.indexes
    }

    /// Resumes the replays that were running when the broker stopped.
    pub fn resume_all(&self) {
        for (id, ..) in self.db.views.replays().all() {
            self.start(id);
        }
    }

    /// Starts the thread of a replay, unless the replay is paused or has ended, or the shard is held.
    ///
    /// A paused repair does get a thread. It keeps retention from removing its history, so the
    /// thread fails it if it stays paused for a day.
    fn start(&self, id: ReplayId) {
        let Some(record) = self.db.views.replays().record(id) else { return };
        let is_paused_repair = record.state == ReplayState::Paused && record.hold.is_some();
        if (!is_active(record.state) && !is_paused_repair) || self.db.restores.held().is_some() {
            return;
        }
        // Closing the erasure starts the replay.
        if self.awaits_erasure(id, &record) {
            return;
        }

        let db = Arc::clone(&self.db);
        let records = self.records.clone();
        let name = record.name.clone();
        let job = Job::new(self, id, record);
        let stop = job.stop.clone();
        let status = job.status.clone();

        let task = spawn_awaited("replay", async move {
            let result = db.tasks.catch_panic("replay", Some(&name), driver::spawn(job)).await;
            let failure = match result.unwrap_or_else(|_| Err(rejected(PANICKED))) {
                Err(Error::State(StateError::ShuttingDown | StateError::Unknown)) => return,
                // A committed repair cannot fail. After a panic, it continues with the next restart.
                Err(_) if db.views.replays().repair(id).is_some() => {
                    return;
                }
                result => result.err(),
            };
            // If the broker stops first, the replay finishes after the restart.
            if let Err(error) = records.end(id, failure.as_ref()).await {
                tracing::warn!(replay = %id, %error, "failed to record the end of a replay");
            }
        });

        let mut running = self.running.lock();
        running.retain(|_, replay| !replay.task.is_finished());
        running.insert(id, Running { stop, task, status });
    }

    /// Returns the reason why a replay is waiting, or `None` if it is making progress or is not
    /// running.
    #[must_use]
    pub fn wait_reason(&self, id: ReplayId) -> Option<WaitReason> {
        if let Some(running) = self.running.lock().get(&id) {
            return running.status.get().waiting;
        }
        let record = self.db.views.replays().record(id).filter(|record| is_active(record.state))?;
        self.awaits_erasure(id, &record)
            .then(|| "an erasure is still hiding its keys".to_owned().into())
    }

    /// Lists the running replays that are waiting, in the order of their IDs. `format` turns each
    /// reason into text.
    pub fn waiting(&self, format: FormatReason<'_>) -> Vec<WaitingReplay> {
        let replays = self.db.views.replays();
        replays
            .all()
            .filter(|(_, record, _)| is_active(record.state))
            .filter_map(|(replay, record, _)| {
                let reason = format(&self.wait_reason(replay)?);
                Some(WaitingReplay { replay, name: record.name.clone(), reason })
            })
            .collect()
    }

    /// Lists the unfinished repairs, each with the time from which it keeps retention and
    /// compaction from removing its deployment's history.
    pub fn holds(&self) -> Vec<HistoryHold> {
        let holds = history_holds(&self.db.views).into_iter();
        holds
            .map(|hold| HistoryHold { replay: hold.replay, name: hold.name, since: hold.since })
            .collect()
    }

    /// Stops the threads of a replay, and waits until they have exited. The replay keeps its
    /// committed progress.
    pub async fn stop(&self, id: ReplayId) {
        let Some(Running { stop, task, .. }) = self.running.lock().remove(&id) else { return };
        stop.cancel();
        // A task that panicked has already logged it.
        let _ = task.await;
    }

    /// Runs `work` while no replay runs or starts. Afterward, the replays resume as after a restart.
    pub async fn while_stopped<T>(&self, work: impl Future<Output = T>) -> T {
        let _guard = self.control.lock().await;
        self.stop_all().await;
        let resume = || {
            if !self.supervisor.stopping.is_canceled() {
                self.resume_all();
            }
        };
        let _guard = logmill_task::OnPanic(resume);
        let result = work.await;
        resume();
        result
    }

    /// Stops the threads of all replays, for a shutdown.
    pub async fn stop_all(&self) {
        let running = std::mem::take(&mut *self.running.lock());
        for replay in running.values() {
            replay.stop.cancel();
        }
        for Running { task, .. } in running.into_values() {
            let _ = task.await;
        }
    }
}

type Result<T, E = Error> = std::result::Result<T, E>;

const PANICKED: &str = "the replay panicked, which is a bug in Logmill";

/// Whether a replay in this state has work to do, or awaits a confirmation.
fn is_active(state: ReplayState) -> bool {
    !state.has_ended() && state != ReplayState::Paused
}

/// Creates an [`Error::ReplayRejected`] with this explanation for the user.
fn rejected(why: impl Into<String>) -> Error {
    Error::ReplayRejected(why.into())
}

/// Returns the digest of a version's module. Fails for a version without a module, such as a queue.
fn module_of(version: &VersionRecord) -> Result<ModuleDigest> {
    version.digest.ok_or_else(|| rejected("the version has no module"))
}

/// Returns the module digest and the consumer settings of a version. Fails if the version is not a
/// consumer.
fn consumer_of(version: &VersionRecord) -> Result<(ModuleDigest, &ConsumerSpec)> {
    let consumer = version.digest.zip(version.settings.consumer());
    consumer.ok_or_else(|| rejected("the version is not a consumer"))
}

/// Returns the name of the topic to which the shadow replay `id` writes the outputs that are meant
/// for `topic`. Fails if that name is invalid.
fn shadow_topic(topic: &TopicName, id: ReplayId) -> Result<TopicName> {
    Ok(topic.shadow_topic(id.0)?)
}
