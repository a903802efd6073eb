//! One running deployment: its module, its lanes and its log.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_matching::FailureCounter;
use logmill_model::{DeploymentId, DeploymentName, LaneId, Timestamp};
use logmill_task::Task;
use logmill_wasm::CancelFlag;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::DropGuard;

use crate::calls::pending::CallsStatus;
use crate::lanes::deployment_store::DeploymentStore;
use crate::lanes::redrive::Redrive;
use crate::lanes::status::{LaneStatus, SharedStatus};
use crate::lanes::stream::shared::SharedByLanes;
use crate::limits::{RUNS_MAX, STATE_WAITERS_MAX};
use crate::modules::active_version::ActiveVersion;
use crate::modules::log::ModuleLog;
use crate::queues::Queue;
use crate::queues::sessions::Sessions;

/// The status of a deployment's module.
#[derive(Clone)]
pub enum ModuleStatus {
    /// The module is not loaded yet.
    Compiling,
    Ready(Arc<ActiveVersion>),
    /// The deployment has no module, or runs only in other shards.
    NotNeeded,
    /// The deployment cannot run for this reason.
    Failed(String),
}

/// The in-memory state of one deployment in this shard, which outlives its versions and its lanes.
pub struct Deployment {
    pub name: DeploymentName,
    pub log: Arc<ModuleLog>,
    /// Counts the records on which the expression of a queue or webhook has failed.
    pub expression_failures: Arc<FailureCounter>,
    /// The open sessions of workers, which only a queue has.
    pub sessions: Sessions,
    module_status: Mutex<ModuleStatus>,
    lanes: Mutex<Lanes>,
    /// The module state and claims of the deployment's lanes; `None` before their first use.
    deployment_store: Mutex<Option<Arc<DeploymentStore>>>,
    /// The permits that limit the deployment's concurrent runs, so that a slow deployment cannot
    /// starve others.
    pub(super) slots: Arc<Semaphore>,
    /// The permits that limit how many queries wait for the deployment to process a record.
    pub waiters: Semaphore,
    /// A single permit, held by the task that recovers the deployment's state for queries, so that
    /// there is only one such task.
    pub state_recovery: Arc<Semaphore>,
}

/// The task of a lane, or of an HTTP sender.
pub(super) type LaneTask = Task<()>;

/// The running lanes of a deployment, and the handles to them.
#[derive(Default)]
pub(super) struct Lanes {
    /// Stops the lanes when it is dropped.
    pub(super) stop: Option<DropGuard>,
    /// Cancels the running invocations of the lanes' module.
    pub(super) cancel: CancelFlag,
    pub(super) tasks: Vec<LaneTask>,
    pub(super) statuses: BTreeMap<LaneId, SharedStatus>,
    /// Shows why the HTTP calls of a consumer are held back.
    pub(super) calls_status: SharedStatus,
    /// The channel for the redrive requests of each running lane.
    pub(super) redrives: BTreeMap<LaneId, mpsc::Sender<Redrive>>,
    /// The handle of the queue; `None` unless the deployment is a queue.
    pub(super) queue: Option<Arc<Queue>>,
    /// What the lanes of a stream module share: which of them are idle, and which partitioners
    /// their keys have ruled out. `None` unless the deployment is a consumer module.
    pub(super) shared: Option<SharedByLanes>,
}

impl Deployment {
    pub(super) fn new(name: DeploymentName, now: Timestamp) -> Self {
        Self {
            expression_failures: Arc::new(FailureCounter::new(&name)),
            name,
            log: Arc::new(ModuleLog::starting_at(now)),
            module_status: Mutex::new(ModuleStatus::Compiling),
            sessions: Sessions::new(),
            lanes: Mutex::default(),
            deployment_store: Mutex::default(),
            slots: Arc::new(Semaphore::new(RUNS_MAX)),
            waiters: Semaphore::new(STATE_WAITERS_MAX),
            state_recovery: Arc::new(Semaphore::new(1)),
        }
    }

    pub fn module_status(&self) -> ModuleStatus {
        self.module_status.lock().clone()
    }

    pub(super) fn set_module_status(&self, module_status: ModuleStatus) {
        *self.module_status.lock() = module_status;
    }

    pub(super) fn set_lanes(&self, lanes: Lanes) {
        *self.lanes.lock() = lanes;
    }

    pub fn lane_status(&self, lane: LaneId) -> Option<LaneStatus> {
        self.lanes.lock().statuses.get(&lane).map(SharedStatus::get)
    }

    /// Returns a summary of the HTTP calls that the records of the deployment with this `id` wait
    /// for, and the status of their sender.
    pub fn calls_status(&self, id: DeploymentId) -> (CallsStatus, LaneStatus) {
        let store = self.deployment_store.lock().clone();
        let calls = match store {
            Some(store) if store.deployment() == id => store.calls.status(),
            _ => CallsStatus::default(),
        };
        (calls, self.lanes.lock().calls_status.get())
    }

    /// Returns the store with the module state of the deployment's lanes, and creates it if
    /// necessary. A later deployment of the same name has another `id`, and gets a new store.
    pub fn deployment_store(&self, id: DeploymentId) -> Arc<DeploymentStore> {
        let mut deployment_store = self.deployment_store.lock();
        match &*deployment_store {
            Some(store) if store.deployment() == id => Arc::clone(store),
            _ => Arc::clone(deployment_store.insert(Arc::new(DeploymentStore::new(id)))),
        }
    }

    /// Returns the store with the module state of the deployment's lanes, if that state is loaded
    /// and intact.
    pub fn ready_store(&self, id: DeploymentId) -> Option<Arc<DeploymentStore>> {
        let store = self.deployment_store.lock().clone();
        store.filter(|store| store.deployment() == id && store.is_ready())
    }

    /// Returns the channel for a lane's redrive requests, or `None` if the lane is not running. The
    /// result stays valid while the caller holds the deployment's lock.
    pub fn redrives(&self, lane: LaneId) -> Option<mpsc::Sender<Redrive>> {
        self.lanes.lock().redrives.get(&lane).cloned()
    }

    /// Returns the queue, if the deployment is a running queue.
    pub fn queue(&self) -> Option<Arc<Queue>> {
        self.lanes.lock().queue.clone()
    }

    /// Returns what the lanes of a stream module share: which of them are idle, and which
    /// partitioners their keys have ruled out. Returns `None` unless the deployment is a running
    /// consumer module.
    pub fn shared(&self) -> Option<SharedByLanes> {
        self.lanes.lock().shared.clone()
    }

    /// Whether the deployment is a queue that has no session, and that no worker has polled
    /// recently.
    pub fn is_abandoned(&self, now: Timestamp) -> bool {
        self.queue().is_some_and(|queue| queue.is_abandoned(now))
    }

    /// Stops the lanes, and waits until each has committed the records that it has handled. A
    /// running module invocation is canceled. It does not count as an attempt, and its record is
    /// reprocessed.
    pub async fn stop_lanes(&self) {
        for task in self.begin_stop() {
            // A panic was reported when it happened.
            let _ = task.await;
        }
    }

    /// Signals the lanes to stop, and returns their tasks.
    pub(super) fn begin_stop(&self) -> Vec<LaneTask> {
        let stopped = std::mem::take(&mut *self.lanes.lock());
        drop(stopped.stop);
        if let Some(queue) = &stopped.queue {
            // Wake waiting workers so that they notice the stop.
            queue.available.send_replace(());
        }
        // The module is canceled last, since a lane that has not been stopped would invoke it
        // again.
        stopped.cancel.cancel();
        stopped.tasks
    }
}
