//! Replays run a deployment's records through a module again, independently of its lanes.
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
//! A client repairs the later stages of a `pipeline` in the same way, one after the other.
//!
//! Routers and filters have no recorded history. After the first step, `stateless` replays them.
//!
//! `_replays` stores the definition, progress and results of a replay, so it resumes after a broker restart.
//! `broker/docs/internals/replay.md` follows an example through all steps.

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
mod events;
mod findings;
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

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::{ConsumerSpec, ModuleDigest, TopicName};
use logmill_runtime::lanes::status::SharedStatus;
use logmill_runtime::rules::wait::{FormatReason, WaitReason};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use logmill_state::database::repairs::history_holds;
use logmill_state::internal::VersionRecord;
use logmill_wasm::CancelFlag;
use logmill_wire::{HistoryHold, ReplayId, ReplayState, WaitingReplay};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::corrected::CorrectionIndexes;
use crate::{Error, StateError};
use job::Job;
use records::ReplayRecords;

/// Starts, describes and controls replays.
pub struct Replays {
    db: Arc<Database>,
    records: ReplayRecords,
    supervisor: Arc<Supervisor>,
    /// Whether a replay creates its shadow topics.
    create_topics: bool,
    /// Shared with the corrected reads of clients.
    indexes: Arc<CorrectionIndexes>,
    running: Mutex<BTreeMap<ReplayId, Running>>,
    /// Locked while a replay is started, paused, resumed, confirmed or canceled.
    control: Arc<tokio::sync::Mutex<()>>,
}

/// The handle of a started replay.
struct Running {
    stop: CancelFlag,
    task: JoinHandle<()>,
    status: SharedStatus,
}

impl Replays {
    /// Creates the replays of one shard. None runs until [`resume_all`](Self::resume_all) is called.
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

    /// The indexes of this shard's corrections.
    pub fn correction_indexes(&self) -> &Arc<CorrectionIndexes> {
        &self.indexes
    }

    /// Resumes the replays that were running when the broker stopped.
    pub fn resume_all(&self) {
        self.db.views.replays().all().for_each(|(id, ..)| self.start(id));
    }

    /// Starts the thread of a replay, unless it is paused or has ended. A paused repair gets one too, which limits how long
    /// it holds the history.
    fn start(&self, id: ReplayId) {
        let record = self.db.views.replays().record(id);
        let Some(record) = record else { return };
        let is_paused_repair = record.state == ReplayState::Paused && record.hold.is_some();
        if !is_active(record.state) && !is_paused_repair {
            return;
        }
        let db = Arc::clone(&self.db);
        let records = self.records.clone();
        let name = record.name.clone();
        let job = Job::new(self, id, record);
        let stop = job.stop.clone();
        let status = job.status.clone();

        let task = tokio::spawn(async move {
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

    /// Why a running replay waits, if it does.
    #[must_use]
    pub fn wait_reason(&self, id: ReplayId) -> Option<WaitReason> {
        self.running.lock().get(&id)?.status.get().waiting
    }

    /// The running replays that wait, by id.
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

    /// The history that unfinished repairs keep from retention and compaction.
    pub fn holds(&self) -> Vec<HistoryHold> {
        let holds = history_holds(&self.db.views).into_iter();
        holds
            .map(|hold| HistoryHold { replay: hold.replay, name: hold.name, since: hold.since })
            .collect()
    }

    /// Stops the threads of a replay. Its progress is durable.
    pub async fn stop(&self, id: ReplayId) {
        let Some(Running { stop, task, .. }) = self.running.lock().remove(&id) else { return };
        stop.cancel();
        // A task that panicked has already logged it.
        let _ = task.await;
    }

    /// Stops the threads of all replays, for a shutdown.
    pub async fn stop_all(&self) {
        let running = std::mem::take(&mut *self.running.lock());
        running.values().for_each(|replay| replay.stop.cancel());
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

fn rejected(why: impl Into<String>) -> Error {
    Error::ReplayRejected(why.into())
}

/// The module of a replayed version.
fn module_of(version: &VersionRecord) -> Result<ModuleDigest> {
    version.digest.ok_or_else(|| rejected("the version has no module"))
}

/// The module and settings of a replayed version.
fn consumer_of(version: &VersionRecord) -> Result<(ModuleDigest, &ConsumerSpec)> {
    let consumer = version.digest.zip(version.settings.consumer());
    consumer.ok_or_else(|| rejected("the version is not a consumer"))
}

/// The topic that a shadow replay writes to instead of another one.
fn shadow_topic(topic: &TopicName, id: ReplayId) -> Result<TopicName> {
    Ok(format!("{topic}.replay-{id}").parse()?)
}
