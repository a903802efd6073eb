//! The running deployments: their compiled modules, their lanes and their instances.
//!
//! The catalog records what is deployed; this module runs it. To *activate* a deployment is to make
//! what runs match the catalog. A per-deployment lock serializes deploys, pauses and resumes, so
//! only one of them starts or stops lanes at a time. They cancel running module invocations instead
//! of waiting for them.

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
use logmill_task::spawn_expendable;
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

/// Runs the deployments of the catalog in one shard.
pub struct Supervisor {
    pub db: Arc<Database>,
    pub modules: Arc<Modules>,
    pub workers: Arc<Workers>,
    pub rules: Arc<Rules>,
    /// Set at shutdown. Also cancels the `init` of modules that are being deployed.
    pub stopping: CancelFlag,
    lane_services: LaneServices,
    /// The running deployments. Locked only for a lookup or a change of the map.
    by_name: RwLock<BTreeMap<DeploymentName, Arc<Deployment>>>,
    /// Locks a deployment while it is deployed, paused, resumed, reset or deleted.
    pub control: Control,
    /// The open client connections that may own temporary queues. Such a queue is deleted when its
    /// connection closes.
    pub connections: Arc<OwnerConnections>,
    /// The permits that limit how many modules run a trial of their `init` at once while they are
    /// being deployed.
    pub inits: Semaphore,
    /// A handle to this supervisor, for its background tasks.
    this: Weak<Self>,
}

/// The resources that all lanes share, in addition to the [`Database`].
pub struct LaneServices {
    /// The file that lists the records being handled, to identify a record that crashes the
    /// process.
    pub in_flight: Arc<InFlightFile>,
    /// A hook for tests that runs before each invocation of a consumer module.
    pub before_call: Option<BeforeCall>,
    /// A hook for tests that runs before each poll of a lane's task.
    pub before_lane_poll: Option<Arc<dyn Fn() + Send + Sync>>,
    pub tracer: Option<Arc<dyn Tracer>>,
    /// Receives the requests to pause deployments whose module fails on every record.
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
        let rules = Rules::new(&db, workers.front_pool.clone(), lane_services.queue_policy_parser);
        Arc::new_cyclic(|this| Self {
            db,
            modules,
            workers,
            rules,
            stopping: CancelFlag::default(),
            lane_services,
            by_name: RwLock::default(),
            control: Control::default(),
            connections: Arc::default(),
            inits: Semaphore::new(INITS_MAX),
            this: Weak::clone(this),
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

    /// Forgets a deployment that was deleted. If it is a queue, notifies its sessions.
    pub fn remove(&self, name: &DeploymentName) {
        let removed = self.by_name.write().remove(name);
        if let Some(deployment) = removed {
            deployment.sessions.mark_deleted();
        }
    }

    /// Compiles and starts all deployments in the background, so that producers do not wait for a
    /// slow compilation. For the same reason, deployments without a module start first, and those
    /// whose module is not compiled yet start last.
    pub fn start_all(self: &Arc<Self>) {
        let catalog = self.db.views.catalog();
        for (name, _) in catalog.deployments() {
            self.get_or_insert(name);
        }

        let this = Arc::clone(self);
        spawn_expendable("activation", async move {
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

    /// Returns the digest of the module of a deployment's active version; `None` if it has no
    /// module, or if that does not run in this shard.
    pub fn module_of(&self, catalog: &Catalog, name: &DeploymentName) -> Option<ModuleDigest> {
        let record = catalog.deployment(name)?;
        if record.world.has_lanes() && !self.has_lanes_of(record) {
            return None;
        }
        catalog.active_version(name)?.digest
    }

    /// Compiles a deployment's module and starts it, unless it has since been redeployed or
    /// deleted.
    async fn start(&self, name: &DeploymentName, digest: Option<ModuleDigest>) {
        if let Some(digest) = digest {
            // The module is compiled before the lock is taken. `activate` reports any error.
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

    /// [Activates](Self::activate) a deployment, but returns without waiting for the compiler. If
    /// its module is not compiled yet, the deployment stays stopped until it is. The caller must
    /// hold the deployment's lock.
    pub async fn activate_when_compiled(self: &Arc<Self>, name: &DeploymentName) {
        let digest = self.module_of(&self.db.views.catalog(), name);
        if digest.is_none_or(|digest| self.modules.is_compiled(digest)) {
            return self.activate(name).await;
        }

        let deployment = self.get_or_insert(name);
        deployment.stop_lanes().await;
        deployment.set_module_status(ModuleStatus::Compiling);
        let this = Arc::clone(self);
        let name = name.clone();
        spawn_expendable("activation", async move { this.start(&name, digest).await });
    }

    /// Stops a deployment's lanes until it is activated again. The caller must hold the
    /// deployment's lock.
    pub async fn stop_lanes(&self, name: &DeploymentName) {
        if let Some(deployment) = self.get(name) {
            deployment.stop_lanes().await;
        }
    }

    /// Makes a running deployment match the catalog: stops its lanes, loads the module of its
    /// active version, and starts the lanes again unless it is a paused consumer. The caller must
    /// hold the deployment's lock.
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

    /// Whether any lane may run: neither is the catalog corrupt, nor the shard held after a restore.
    fn may_run(&self) -> bool {
        self.db.quarantine.everything().is_none() && self.db.restores.held().is_none()
    }

    /// Does the work of [`activate`](Self::activate), and records the result in the deployment's
    /// module status.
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
            let label = metric_label(&self.db.views, &deployment.name);
            deployment.expression_failures.follow(label, version.settings.selection().expression);
            deployment.set_module_status(bindings::without_module(&version.settings));
            if self.may_run()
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
                if let Some(consumer) = version.settings.consumer()
                    && record.state == DesiredState::Running
                    && self.may_run()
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

    /// Stops the lanes of all deployments, and aborts those that take longer than a few seconds.
    /// Uncommitted work is discarded and costs no attempt.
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

    /// Returns the active version of a router or filter, for the records of `topic`. Fails with the
    /// deployment's state if it is not ready.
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

    /// Returns the status of a deployment's module. Fails with the deployment's state if it is
    /// paused, has failed or is still compiling.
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

    /// Returns the routers of a topic, in the order of their names.
    ///
    /// # Errors
    /// Fails with [`Error::RouterNotReady`] if one of them is not running.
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

    /// Returns the active version of the filter `name`, for use on `topic`. Callers look it up for
    /// each use, since the name may belong to another tenant's deployment by then.
    ///
    /// # Errors
    /// Fails if there is no such deployment, if it is not a filter for this topic, or if it is not
    /// running.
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
