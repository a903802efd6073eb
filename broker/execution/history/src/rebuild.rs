//! Recomputes the state of a deployment from its recorded history, with the active version.
//!
//! A rebuild recomputes private copies while the lanes run, and compares them
//! with the real state. Once it is confirmed, it stops the lanes, catches up, and
//! [swaps](logmill_runtime::lanes::swap) the keys that differ. Until then it writes nothing to the log, so a restart
//! forgets it.

mod difference;
mod recompute;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_catalog::Principal;
use logmill_model::{DeploymentId, DeploymentName, PartitionId, World};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use logmill_state::internal::{DeploymentRecord, VersionRecord};
use logmill_wasm::CancelFlag;
use logmill_wire::{RebuildCounts, RebuildDescription, RebuildState};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

#[cfg(doc)]
use crate::CatalogError;
use crate::limits::{REBUILDS_KEPT, REBUILDS_MAX};
use crate::{Error, StateError};

/// Starts, describes, confirms and cancels rebuilds of module state.
pub struct Rebuilds {
    supervisor: Arc<Supervisor>,
    /// The latest rebuild of each deployment.
    latest: Mutex<BTreeMap<DeploymentId, Arc<Rebuild>>>,
    tasks: TaskTracker,
}

/// What a rebuild's task shares with requests.
struct Rebuild {
    db: Arc<Database>,
    name: DeploymentName,
    record: Arc<DeploymentRecord>,
    version: Arc<VersionRecord>,
    basis: Basis,
    /// Whether the module's verdict dead-letter is counted, instead of failing the rebuild.
    allow_rejected: bool,
    status: watch::Sender<RebuildDescription>,
    /// Set when it has ended, to stop its thread and its calls.
    stop: CancelFlag,
}

/// The properties of a deployment whose change invalidates its rebuild.
#[derive(PartialEq, Eq)]
struct Basis {
    deployment: DeploymentId,
    version: u32,
    max_state_bytes: u64,
    /// The partitions that have cursors, and the generations of these.
    inputs: Vec<(PartitionId, u32)>,
}

fn rejected(why: impl Into<String>) -> Error {
    Error::RebuildRejected(why.into())
}

impl Rebuilds {
    pub fn new(supervisor: Arc<Supervisor>) -> Self {
        Self { supervisor, latest: Mutex::default(), tasks: TaskTracker::new() }
    }

    /// Authorizes the rebuilds of a deployment, whose differences and errors may show past state.
    ///
    /// # Errors
    /// [`CatalogError::Forbidden`] unless the principal may read all current and former sources and tables
    /// of a stream module.
    pub fn authorize(&self, principal: &Principal, name: &DeploymentName) -> Result<(), Error> {
        Ok(principal.authorize_state_history(&self.supervisor.db.views.catalog(), name)?)
    }

    /// Starts a rebuild and returns at once. If the deployment has an unfinished one, returns that
    /// instead; one that awaits confirmation catches up and is compared again. With `allow_rejected`,
    /// the module's verdict dead-letter is counted, instead of failing the rebuild.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::RebuildRejected`] if it is not a consumer module, if too many
    /// rebuilds are unfinished, or if its own has another `allow_rejected`; [`StateError::Quarantined`].
    pub fn start(
        &self,
        name: &DeploymentName,
        allow_rejected: bool,
    ) -> Result<RebuildDescription, Error> {
        let rebuild = Arc::new(Rebuild::new(&self.supervisor.db, name, allow_rejected)?);
        let mut latest = self.latest.lock();
        latest.values().for_each(|other| other.check_basis());
        if let Some(earlier) = latest.get(&rebuild.record.id).filter(|other| !other.has_ended()) {
            if earlier.allow_rejected != allow_rejected {
                let with = if earlier.allow_rejected { "with" } else { "without" };
                return Err(rejected(format!(
                    "{name} has an unfinished rebuild {with} --allow-rejected; continue {with} that flag, or end it with --cancel"
                )));
            }
            earlier.advance(RebuildState::Ready, RebuildState::Running);
            return Ok(earlier.describe());
        }
        if latest.values().filter(|other| !other.has_ended()).count() >= REBUILDS_MAX {
            return Err(rejected(format!(
                "{REBUILDS_MAX} other rebuilds are running or await confirmation; try again later"
            )));
        }
        if latest.len() >= REBUILDS_KEPT {
            let ended = latest.values().filter(|other| other.has_ended());
            let oldest = ended.min_by_key(|other| other.status.borrow().rebuild);
            if let Some(oldest) = oldest.map(|oldest| oldest.record.id) {
                latest.remove(&oldest);
            }
        }
        latest.insert(rebuild.record.id, Arc::clone(&rebuild));
        let started = rebuild.describe();
        self.tasks.spawn(task::run(rebuild, Arc::clone(&self.supervisor)));
        Ok(started)
    }

    /// The latest rebuild of a deployment.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::RebuildRejected`] if it has none.
    pub fn describe(&self, name: &DeploymentName) -> Result<RebuildDescription, Error> {
        Ok(self.get(name)?.describe())
    }

    /// Begins the swap of the rebuild with this ID, and returns at once.
    ///
    /// # Errors
    /// As [`describe`](Self::describe); [`Error::RebuildRejected`] unless it awaits confirmation.
    pub fn confirm(&self, name: &DeploymentName, id: u64) -> Result<RebuildDescription, Error> {
        let rebuild = self.get(name)?;
        if rebuild.status.borrow().rebuild != id {
            return Err(rejected(format!("rebuild {id} is not the latest one of {name}")));
        }
        if !rebuild.advance(RebuildState::Ready, RebuildState::Swapping) {
            return Err(rebuild.wrong_state("confirmed"));
        }
        Ok(rebuild.describe())
    }

    /// Cancels the rebuild of a deployment, and discards its result.
    ///
    /// # Errors
    /// As [`describe`](Self::describe); [`Error::RebuildRejected`] if it is confirmed or has ended.
    pub fn cancel(&self, name: &DeploymentName) -> Result<RebuildDescription, Error> {
        let rebuild = self.get(name)?;
        if !rebuild.abandon(RebuildState::Canceled, None) {
            return Err(rebuild.wrong_state("canceled"));
        }
        Ok(rebuild.describe())
    }

    fn get(&self, name: &DeploymentName) -> Result<Arc<Rebuild>, Error> {
        let id = self.supervisor.db.views.catalog().existing(name)?.id;
        let rebuild = self.latest.lock().get(&id).cloned().ok_or_else(|| {
            rejected(format!("{name} has no rebuild, or the broker has restarted"))
        })?;
        rebuild.check_basis();
        Ok(rebuild)
    }

    /// Stops all rebuilds. A swap that is committed continues after the restart.
    pub async fn stop_all(&self) {
        for rebuild in self.latest.lock().values() {
            rebuild.abandon(
                RebuildState::Failed,
                Some(Error::State(StateError::ShuttingDown).to_string()),
            );
            rebuild.stop.cancel();
        }
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Rebuild {
    fn new(db: &Arc<Database>, name: &DeploymentName, allow_rejected: bool) -> Result<Self, Error> {
        let catalog = db.views.catalog();
        let record = Arc::clone(catalog.existing(name)?);
        let version = catalog.active_version(name).filter(|_| record.world == World::Consumer);
        let version = version.cloned().ok_or_else(|| {
            rejected(format!("{name} is a {}; only consumer modules have state", record.world))
        })?;
        let status = watch::Sender::new(RebuildDescription {
            rebuild: db.clock.now().0,
            name: name.clone(),
            version: record.active_version,
            state: RebuildState::Running,
            reason: None,
            counts: RebuildCounts::default(),
            first_rejected: None,
            examples: Vec::new(),
        });
        let basis = Basis::new(db, &record)?;
        let stop = CancelFlag::default();
        Ok(Self {
            db: Arc::clone(db),
            name: name.clone(),
            record,
            version,
            basis,
            allow_rejected,
            status,
            stop,
        })
    }

    fn describe(&self) -> RebuildDescription {
        self.status.borrow().clone()
    }

    fn has_ended(&self) -> bool {
        self.status.borrow().state.has_ended()
    }

    /// Changes the state if it is `from`, and returns whether it was.
    fn advance(&self, from: RebuildState, to: RebuildState) -> bool {
        self.status.send_if_modified(|status| {
            let is_from = status.state == from;
            if is_from {
                status.state = to;
            }
            is_from
        })
    }

    /// Ends the rebuild, unless it is confirmed or has ended. Returns whether it did.
    fn abandon(&self, state: RebuildState, reason: Option<String>) -> bool {
        self.status.send_if_modified(|status| {
            let is_open = matches!(status.state, RebuildState::Running | RebuildState::Ready);
            if is_open {
                (status.state, status.reason) = (state, reason);
                self.stop.cancel();
            }
            is_open
        })
    }

    fn wrong_state(&self, action: &str) -> Error {
        let RebuildDescription { name, state, reason, .. } = self.describe();
        let reason = reason.map(|reason| format!(" ({reason})")).unwrap_or_default();
        rejected(format!("the rebuild of {name} cannot be {action}: its state is {state}{reason}"))
    }

    /// Handles a call that has not succeeded: counts it if that is allowed, and else fails.
    /// `is_rejected` states whether the module's verdict was dead-letter.
    fn report_failure(&self, subject: &str, why: &str, is_rejected: bool) -> Result<(), Error> {
        if is_rejected && self.allow_rejected {
            self.status.send_modify(|status| {
                status.counts.rejected += 1;
                status.first_rejected.get_or_insert_with(|| format!("{subject}: {why}"));
            });
            return Ok(());
        }
        let version = self.record.active_version;
        let remedy = if is_rejected {
            "; to leave out the records and timers that it rejects, add --allow-rejected"
        } else {
            ""
        };
        Err(rejected(format!("version {version} fails on {subject}: {why}{remedy}")))
    }

    /// Fails if the rebuild must stop.
    fn check_stop(&self) -> Result<(), Error> {
        if self.stop.is_canceled() { Err(Error::State(StateError::ShuttingDown)) } else { Ok(()) }
    }

    /// Fails if the deployment has changed since the rebuild began.
    fn require_basis(&self) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        let current = catalog.deployment(&self.name).map(|record| Basis::new(&self.db, record));
        if current.transpose()?.is_some_and(|current| current == self.basis) {
            return Ok(());
        }
        Err(rejected(
            "the deployment's version, state limit, partitions or cursors were changed during the rebuild; start it again",
        ))
    }

    /// Abandons the rebuild if the deployment has changed.
    fn check_basis(&self) {
        if !self.has_ended()
            && let Err(error) = self.require_basis()
        {
            self.abandon(RebuildState::Failed, Some(reason_of(error)));
        }
    }
}

impl Basis {
    fn new(db: &Database, record: &DeploymentRecord) -> Result<Self, Error> {
        let mut inputs = Vec::new();
        for (lane, cursor) in db.views.lanes_of(record.id) {
            if let Some(why) = db.quarantine.lane(lane) {
                return Err(StateError::Quarantined(why.to_owned()).into());
            }
            inputs.push((lane.source, cursor.record.generation));
        }
        Ok(Self {
            deployment: record.id,
            version: record.active_version,
            max_state_bytes: record.limits.max_state_bytes,
            inputs,
        })
    }
}

/// The reason why a rebuild has failed with this error.
fn reason_of(error: Error) -> String {
    match error {
        Error::RebuildRejected(why) | Error::ReplayRejected(why) => why,
        error => error.log_and_redact(),
    }
}
