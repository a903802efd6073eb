//! The running deployments: their compiled modules, their lanes and their instances.
//!
//! The catalog records what is deployed; this module runs it. A per-deployment lock (`Control`)
//! serializes deploys, pauses and resumes, so only one of them starts or stops lanes at a time.
//! They cancel running module calls instead of waiting for them.

mod bindings;
pub mod connections;
pub(crate) mod control;
pub mod deployment;
mod launcher;
mod restart;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use logmill_catalog::dependencies::check_filter;
use logmill_catalog::{Catalog, Role};
use logmill_model::internal::DeploymentRecord;
use logmill_model::{DeploymentName, DesiredState, ModuleDigest, QueuePolicyParser, TopicName};
use logmill_state::database::Database;
use logmill_wasm::CancelFlag;
use parking_lot::RwLock;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout_at;

use crate::lanes::breaker::PauseRequest;
use crate::lanes::call::BeforeCall;
use crate::lanes::pipeline::metric_label;
use crate::limits::{INITS_MAX, LANES_SETTLE_MAX};
use crate::modules::Modules;
use crate::modules::active_version::{ActiveVersion, NotReady, Router};
use crate::modules::handler::Guest;
use crate::modules::in_flight::InFlightFile;
use crate::modules::workers::Workers;
use crate::outbox::Outbox;
use crate::rules::Rules;
use crate::rules::table::RoutingTable;
use crate::spans::Tracer;
use crate::supervisor::connections::OwnerConnections;
use crate::supervisor::control::Control;
use crate::supervisor::deployment::{Deployment, ModuleStatus};
use crate::supervisor::launcher::Launcher;
use crate::{CatalogError, Error};

/// Runs the deployments of the catalog.
pub struct Supervisor {
    pub db: Arc<Database>,
    pub modules: Arc<Modules>,
    pub workers: Arc<Workers>,
    pub rules: Arc<Rules>,
    /// Set at shutdown. Also cancels the `init` of modules that are being deployed.
    pub stopping: CancelFlag,
    lane_services: LaneServices,
    /// Locked only for a lookup or insert.
    by_name: RwLock<BTreeMap<DeploymentName, Arc<Deployment>>>,
    /// Locks a deployment while it is deployed, paused, resumed, reset or deleted.
    pub control: Control,
    pub connections: Arc<OwnerConnections>,
    /// Permits to try the `init` of modules that are being deployed.
    pub inits: Semaphore,
    /// Handle for tasks that need other deployments.
    this: Weak<Self>,
}

/// Resources shared by all lanes, in addition to [`Database`].
pub struct LaneServices {
    /// Tracks the records that runs are handling.
    pub in_flight: Arc<InFlightFile>,
    /// Fail points for tests.
    pub before_call: Option<BeforeCall>,
    pub before_lane_poll: Option<Arc<dyn Fn() + Send + Sync>>,
    pub tracer: Option<Arc<dyn Tracer>>,
    /// Requests to pause deployments whose module fails on every record.
    pub pauses: mpsc::Sender<PauseRequest>,
    pub outbox: Arc<Outbox>,
    /// Parses the access policies of queues, for the routing table.
    pub queue_policy_parser: Option<QueuePolicyParser>,
}

impl Supervisor {
    pub fn new(
        db: Arc<Database>,
        modules: Arc<Modules>,
        workers: Arc<Workers>,
        lane_services: LaneServices,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| {
            let (by_name, control) = Default::default();
            let inits = Semaphore::new(INITS_MAX);
            let this = Weak::clone(this);
            let stopping = CancelFlag::default();
            let rules =
                Rules::new(&db, workers.front_pool.clone(), lane_services.queue_policy_parser);
            Self {
                db,
                modules,
                workers,
                rules,
                stopping,
                lane_services,
                by_name,
                control,
                connections: Arc::default(),
                inits,
                this,
            }
        })
    }

    pub fn lane_services(&self) -> &LaneServices {
        &self.lane_services
    }

    pub fn get(&self, name: &DeploymentName) -> Option<Arc<Deployment>> {
        self.by_name.read().get(name).cloned()
    }

    fn get_or_insert(&self, name: &DeploymentName) -> Arc<Deployment> {
        let mut by_name = self.by_name.write();
        let new = || Arc::new(Deployment::new(name.clone(), self.db.entry_time()));
        Arc::clone(by_name.entry(name.clone()).or_insert_with(new))
    }

    pub fn remove(&self, name: &DeploymentName) {
        let removed = self.by_name.write().remove(name);
        if let Some(deployment) = removed {
            deployment.sessions.mark_deleted();
        }
    }

    /// Compiles and starts all deployments in the background, so that producers do not wait for a
    /// slow compilation. For the same reason, those without a module start first, and those
    /// whose module is not compiled yet start last.
    pub fn start_all(self: &Arc<Self>) {
        let catalog = self.db.views.catalog();
        for (name, _) in catalog.deployments() {
            self.get_or_insert(name);
        }
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let names = catalog.deployments().map(|(name, _)| name);
            let mut all: Vec<_> =
                names.map(|name| (name, this.module_of(&catalog, name))).collect();
            all.sort_by_cached_key(|(_, digest)| {
                digest.map(|digest| !this.modules.is_compiled(digest))
            });
            for (name, digest) in all {
                if this.stopping.is_canceled() {
                    return;
                }
                this.start(name, digest).await;
            }
        });
    }

    /// The module of a deployment's active version, if it runs in this shard.
    pub fn module_of(&self, catalog: &Catalog, name: &DeploymentName) -> Option<ModuleDigest> {
        let record = catalog.deployment(name)?;
        let runs_here = !record.world.has_lanes() || self.has_lanes_of(record);
        catalog.active_version(name)?.digest.filter(|_| runs_here)
    }

    /// Compiles a deployment's module and starts it, unless it has since been redeployed or deleted.
    async fn start(&self, name: &DeploymentName, digest: Option<ModuleDigest>) {
        if let Some(digest) = digest {
            // Compile before taking the lock; `activate` reports errors.
            let _ =
                self.db.tasks.catch_panic("activation", Some(name), self.modules.get(digest)).await;
        }
        let _control = self.control.lock(name).await;
        if let Some(ModuleStatus::Compiling) =
            self.get(name).map(|deployment| deployment.module_status())
            && self.module_of(&self.db.views.catalog(), name) == digest
            && !self.stopping.is_canceled()
        {
            self.activate(name).await;
        }
    }

    /// Like [`activate`](Self::activate), but returns without waiting for the compiler. The deployment
    /// is then stopped until its module is compiled.
    pub async fn activate_when_compiled(self: &Arc<Self>, name: &DeploymentName) {
        let digest = self.module_of(&self.db.views.catalog(), name);
        if digest.is_none_or(|digest| self.modules.is_compiled(digest)) {
            return self.activate(name).await;
        }
        let deployment = self.get_or_insert(name);
        deployment.stop_lanes().await;
        deployment.set_module_status(ModuleStatus::Compiling);
        let (this, name) = (Arc::clone(self), name.clone());
        logmill_log::spawn_logged("activation", async move { this.start(&name, digest).await });
    }

    /// Stops a deployment's lanes until it is activated. The caller holds its lock.
    pub async fn stop_lanes(&self, name: &DeploymentName) {
        if let Some(deployment) = self.get(name) {
            deployment.stop_lanes().await;
        }
    }

    /// Restarts a deployment's lanes so that they read the clock again. The caller holds its lock.
    pub async fn restart(&self, name: &DeploymentName) {
        let Some(deployment) = self.get(name) else { return };
        if let ModuleStatus::Ready(_) = deployment.module_status() {
            deployment.stop_lanes().await;
            self.activate(name).await;
        }
    }

    /// Makes the running deployment match the catalog: loads the module of the active version, and starts the
    /// lanes of a consumer that is not paused. The caller holds its lock.
    pub async fn activate(&self, name: &DeploymentName) {
        let activation =
            self.db.tasks.catch_panic("activation", Some(name), self.load_and_launch(name));
        if let Err(panicked) = activation.await {
            self.restart_later(name.clone(), panicked);
        }
    }

    /// Whether a deployment has lanes in this shard.
    pub fn has_lanes_of(&self, record: &DeploymentRecord) -> bool {
        record.world.has_lanes() && record.shards.contains(&self.db.directory.shard)
    }

    async fn load_and_launch(&self, name: &DeploymentName) {
        let deployment = self.get_or_insert(name);
        deployment.stop_lanes().await;
        let catalog = self.db.views.catalog();
        let Some((record, version)) =
            catalog.deployment(name).cloned().zip(catalog.active_version(name).cloned())
        else {
            deployment
                .set_module_status(ModuleStatus::Failed("its settings are missing".to_owned()));
            return;
        };
        if record.world.has_lanes() && !self.has_lanes_of(&record) {
            return deployment.set_module_status(ModuleStatus::NotNeeded);
        }
        if !self.db.peers.is_current() {
            return deployment.set_module_status(ModuleStatus::Compiling);
        }
        let launcher = Launcher::new(self, &deployment, &record, &version);
        let Some(digest) = version.digest else {
            let label = metric_label(&self.db, &deployment.name);
            deployment.expression_failures.follow(label, version.settings.selection().expression);
            deployment.set_module_status(bindings::without_module(&version.settings));
            if self.db.quarantine.everything().is_none()
                && let Err(error) = launcher.start_built_in()
            {
                let why = error.to_string();
                tracing::error!(deployment = %name, why, "deployment failed");
                deployment.set_module_status(ModuleStatus::Failed(why));
            }
            return;
        };
        match self.modules.get(digest).await {
            Ok(module) => {
                let guest = Guest {
                    module,
                    world: record.world,
                    limits: record.limits,
                    seed_key: record.as_ref().into(),
                    config: version.settings.config.clone().into(),
                    log: Arc::clone(&deployment.log),
                    cancel: CancelFlag::default(),
                };
                let active = Arc::new(ActiveVersion::new(guest.clone(), &version));
                deployment.set_module_status(ModuleStatus::Ready(active));
                let may_run = self.db.quarantine.everything().is_none();
                if let Some(consumer) = version.settings.consumer()
                    && record.state == DesiredState::Running
                    && may_run
                {
                    launcher.start_consumer(consumer, &guest);
                }
            }
            Err(error) => {
                tracing::error!(deployment = %name, %error, "deployment failed");
                deployment.set_module_status(ModuleStatus::Failed(error.redacted()));
            }
        }
    }

    /// Stops all lanes, with a timeout. Uncommitted work is discarded and costs no attempt.
    pub async fn stop(&self) {
        let all: Vec<_> = self.by_name.read().values().cloned().collect();
        let stopping: Vec<_> =
            all.iter().map(|deployment| (deployment, deployment.begin_stop())).collect();
        let until = tokio::time::Instant::now() + LANES_SETTLE_MAX;
        for (deployment, tasks) in stopping {
            for mut task in tasks {
                if timeout_at(until, &mut task).await.is_err() {
                    tracing::warn!(deployment = %deployment.name, "lane did not stop in time");
                    task.abort();
                }
            }
        }
    }

    /// Returns a deployment's active version for the records of a topic, or its state if it is not ready.
    fn ready(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        topic: &TopicName,
    ) -> Result<Arc<ActiveVersion>, NotReady> {
        match self.status(catalog, name)? {
            ModuleStatus::Ready(active) if active.on.contains(topic) => Ok(active),
            // During a deploy, the running version differs from the one in the catalog.
            ModuleStatus::Ready(_) => Err(NotReady::Compiling),
            _ => Err(NotReady::OtherKind("module")),
        }
    }

    /// Returns a deployment's module status, or its state if it is not ready.
    fn status(&self, catalog: &Catalog, name: &DeploymentName) -> Result<ModuleStatus, NotReady> {
        if let Some(why) = self.db.quarantine.everything() {
            return Err(NotReady::Quarantined(why.to_owned()));
        }
        if let Some(record) = catalog.deployment(name)
            && record.state != DesiredState::Running
        {
            return Err(NotReady::Paused);
        }
        match self.get(name).map(|deployment| deployment.module_status()) {
            Some(ModuleStatus::Failed(reason)) => Err(NotReady::Failed(reason)),
            Some(ModuleStatus::Compiling) | None => Err(NotReady::Compiling),
            Some(ready) => Ok(ready),
        }
    }

    /// The routers of a topic, in name order.
    pub fn routers_of(
        &self,
        table: &RoutingTable,
        topic: &TopicName,
    ) -> Result<Vec<Router>, Error> {
        let mut routers = Vec::new();
        for (name, _) in table.catalog.users(topic, Role::Router) {
            let active = self.ready(&table.catalog, name, topic).map_err(|state| {
                Error::RouterNotReady { deployment: name.clone(), state: state.to_string() }
            })?;
            routers.push(Router { deployment: name.clone(), active });
        }
        Ok(routers)
    }

    /// The active version of a filter on a topic. Callers repeat this for each use, since the name may
    /// belong to another tenant's deployment by then.
    pub fn filter_of(
        &self,
        name: &DeploymentName,
        topic: &TopicName,
    ) -> Result<Arc<ActiveVersion>, Error> {
        let catalog = self.db.views.catalog();
        catalog.active_version(name).ok_or_else(|| self.db.quarantine.no_deployment(name))?;
        check_filter(&catalog, name, topic)?;
        self.ready(&catalog, name, topic).map_err(|state| {
            Error::Catalog(CatalogError::FilterNotReady {
                deployment: name.clone(),
                state: state.to_string(),
            })
        })
    }
}
