//! The running deployments: their compiled modules, their lanes and their instances.
//!
//! The catalog records what is deployed; this module runs it. A per-deployment lock ([`Control`])
//! serializes deploys, pauses and resumes, so only one of them starts or stops lanes at a time.
//! They cancel running module calls instead of waiting for them.

mod bindings;
pub(crate) mod control;
pub(crate) mod deployment;
pub(crate) mod leased;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use logmill_model::internal::{DeploymentRecord, VersionRecord};
use logmill_model::{DeploymentName, DesiredState, LaneId, TopicName, World};
use logmill_wasm::CancelFlag;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout_at;
use tracing::Instrument;

use crate::Error;
use crate::engine::{BeforeCall, Options};
use crate::lanes::breaker::{CircuitBreaker, PauseRequest};
use crate::lanes::call::{Consumer, LaneContext};
use crate::lanes::{Lane, LaneStatus};
use crate::limits::{INITS_MAX, LANES_SETTLE_MAX, REDRIVES_MAX, RUN_RECORDS_MAX};
use crate::modules::Modules;
use crate::modules::active_version::ActiveVersion;
use crate::modules::handler::Guest;
use crate::modules::in_flight::InFlightFile;
use crate::outbox::Outbox;
use crate::services::Services;
use crate::spans::Tracer;
use crate::supervisor::control::Control;
use crate::supervisor::deployment::{Deployment, Lanes, ModuleStatus};
use crate::topics::produce::Router;
use crate::views::catalog::Catalog;
use crate::views::cursors::LaneCursor;

/// All deployments, by name.
pub(crate) struct Deployments {
    pub(crate) services: Arc<Services>,
    modules: Arc<Modules>,
    lane_services: LaneServices,
    /// Locked only for a lookup or insert.
    by_name: RwLock<BTreeMap<DeploymentName, Arc<Deployment>>>,
    /// Locks a deployment while it is deployed, paused, resumed, reset or deleted.
    pub(crate) control: Control,
    /// Permits to try the `init` of modules that are being deployed.
    pub(crate) inits: Semaphore,
    /// Handle for tasks that need other deployments.
    pub(crate) this: Weak<Self>,
}

/// Resources shared by all lanes, in addition to [`Services`].
pub(crate) struct LaneServices {
    /// Tracks the records that runs are handling.
    pub(crate) in_flight: Arc<InFlightFile>,
    /// A fail point for tests.
    pub(crate) before_call: Option<BeforeCall>,
    pub(crate) tracer: Option<Arc<dyn Tracer>>,
    /// Requests to pause deployments whose module fails on every record.
    pub(crate) pauses: mpsc::Sender<PauseRequest>,
    pub(crate) outbox: Arc<Outbox>,
}

impl LaneServices {
    pub(crate) fn new(
        options: &Options,
        in_flight: InFlightFile,
        pauses: mpsc::Sender<PauseRequest>,
    ) -> Self {
        let outbox = Outbox::new(options.http_client.clone(), options.secrets_key.clone());
        let in_flight = Arc::new(in_flight);
        let outbox = Arc::new(outbox);
        let before_call = options.before_call.clone();
        let tracer = options.tracer.clone();
        Self { in_flight, before_call, tracer, pauses, outbox }
    }
}

impl Deployments {
    pub(crate) fn new(
        services: Arc<Services>,
        modules: Arc<Modules>,
        lane_services: LaneServices,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| {
            let (by_name, control) = Default::default();
            let inits = Semaphore::new(INITS_MAX);
            let this = Weak::clone(this);
            Self { services, modules, lane_services, by_name, control, inits, this }
        })
    }

    pub(crate) fn lane_services(&self) -> &LaneServices {
        &self.lane_services
    }

    pub(crate) fn get(&self, name: &DeploymentName) -> Option<Arc<Deployment>> {
        self.by_name.read().get(name).cloned()
    }

    fn get_or_insert(&self, name: &DeploymentName) -> Arc<Deployment> {
        let mut by_name = self.by_name.write();
        let new = || Arc::new(Deployment::new(name.clone(), self.services.entry_time()));
        Arc::clone(by_name.entry(name.clone()).or_insert_with(new))
    }

    pub(crate) fn remove(&self, name: &DeploymentName) {
        self.by_name.write().remove(name);
    }

    /// Starts a deployment at broker startup, unless it has since been redeployed or deleted.
    pub(crate) async fn start(&self, name: &DeploymentName) {
        let module_status = self.get(name).map(|deployment| deployment.module_status());
        if let Some(ModuleStatus::Compiling) = module_status {
            self.activate(name).await;
        }
    }

    /// Restarts a deployment's lanes so that they reload their claims. The caller holds its lock.
    pub(crate) async fn restart(&self, name: &DeploymentName) {
        let Some(deployment) = self.get(name) else { return };
        if let ModuleStatus::Ready(_) = deployment.module_status() {
            deployment.stop_lanes().await;
            deployment.forget_claims();
            self.activate(name).await;
        }
    }

    /// Makes the running deployment match the catalog: loads the module of the active version, and starts the
    /// lanes of a consumer that is not paused. The caller holds its lock.
    pub(crate) async fn activate(&self, name: &DeploymentName) {
        let deployment = self.get_or_insert(name);
        deployment.stop_lanes().await;
        let catalog = self.services.views.catalog();
        let Some((record, version)) =
            catalog.deployment(name).cloned().zip(catalog.active_version(name).cloned())
        else {
            deployment
                .set_module_status(ModuleStatus::Failed("its settings are missing".to_owned()));
            return;
        };
        if !record.world.has_module() {
            deployment.expression_failures.reset();
            deployment.set_module_status(bindings::without_module(&deployment, &version.settings));
            if self.services.quarantine.everything().is_none()
                && let Err(why) = self.start_built_in(&deployment, &record, &version)
            {
                tracing::error!(deployment = %name, why, "deployment failed");
                deployment.set_module_status(ModuleStatus::Failed(why));
            }
            return;
        }
        match self.modules.get(version.digest).await {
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
                let may_run = self.services.quarantine.everything().is_none();
                if record.world == World::Consumer
                    && record.state == DesiredState::Running
                    && may_run
                {
                    self.start_lanes(&deployment, &record, &version, &guest);
                }
            }
            Err(error) => {
                tracing::error!(deployment = %name, %error, "deployment failed");
                deployment.set_module_status(ModuleStatus::Failed(error.to_string()));
            }
        }
    }

    fn start_lanes(
        &self,
        deployment: &Deployment,
        record: &DeploymentRecord,
        version: &VersionRecord,
        guest: &Guest,
    ) {
        let (stop, stopped) = watch::channel(false);
        let mut lanes =
            Lanes { stop: Some(stop), cancel: guest.cancel.clone(), ..Lanes::default() };
        let catalog = self.services.views.catalog();
        let name = deployment.name.to_string();
        let pauses = self.lane_services.pauses.clone();
        let breaker = Arc::new(CircuitBreaker::new(name, record.active_version, pauses));
        for (id, cursor) in self.services.views.lanes_of(record.id) {
            let Some(topic) = catalog.topic_name(id.source.topic) else { continue };
            let consumer = Consumer::new(
                &deployment.name,
                record.active_version,
                version,
                topic,
                id.source.index,
                guest,
            );
            let context = self.lane_context(deployment, record, consumer, &breaker);
            let status = Arc::<Mutex<LaneStatus>>::default();
            lanes.statuses.insert(id, Arc::clone(&status));
            if let Some(why) = self.halted(&deployment.name, topic, id, &cursor) {
                let mut status = status.lock();
                *status = LaneStatus::corrupt(why, None);
                continue;
            }
            let (redrives, requests) = mpsc::channel(REDRIVES_MAX);
            lanes.redrives.insert(id, redrives);
            let services = Arc::clone(&self.services);
            let lane = Lane::new(
                services,
                Arc::new(context),
                id,
                cursor,
                stopped.clone(),
                requests,
                status,
            );
            let span = tracing::info_span!("lane", deployment = %deployment.name, %topic, partition = id.source.index);
            lanes.tasks.push(tokio::spawn(lane.run().instrument(span)));
        }
        self.start_requests(deployment, record, version, &stopped, &mut lanes);
        deployment.set_lanes(lanes);
    }

    /// Stops all lanes, with a timeout. Uncommitted work is discarded and costs no attempt.
    pub(crate) async fn stop(&self) {
        let all: Vec<_> = self.by_name.read().values().cloned().collect();
        let stopping: Vec<_> =
            all.iter().map(|deployment| (deployment, deployment.begin_stop())).collect();
        let until = tokio::time::Instant::now() + LANES_SETTLE_MAX;
        for (deployment, tasks) in stopping {
            for mut task in tasks {
                if timeout_at(until, deployment.join_lane(&mut task)).await.is_err() {
                    tracing::warn!(deployment = %deployment.name, "lane did not stop in time");
                    task.abort();
                }
            }
        }
    }

    /// Registers all deployments of the catalog before any of them starts.
    pub(crate) fn announce(&self, catalog: &Catalog) {
        for (name, _) in catalog.deployments() {
            self.get_or_insert(name);
        }
    }

    /// Returns a deployment's active version, or its state if it is not ready.
    pub(crate) fn ready(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
    ) -> Result<Arc<ActiveVersion>, String> {
        match self.status(catalog, name)? {
            ModuleStatus::Ready(active) => Ok(active),
            _ => Err("not a module".to_owned()),
        }
    }

    /// Returns a deployment's module status, or its state if it is not ready.
    fn status(&self, catalog: &Catalog, name: &DeploymentName) -> Result<ModuleStatus, String> {
        if let Some(why) = self.services.quarantine.everything() {
            return Err(format!("paused: {why}"));
        }
        if let Some(record) = catalog.deployment(name)
            && let DesiredState::Paused { .. } = record.state
        {
            return Err("paused".to_owned());
        }
        match self.get(name).map(|deployment| deployment.module_status()) {
            Some(ModuleStatus::Failed(reason)) => Err(format!("failed: {reason}")),
            Some(ModuleStatus::Compiling) | None => Err("compiling".to_owned()),
            Some(ready) => Ok(ready),
        }
    }

    /// The routers of a topic, in name order.
    pub(crate) fn routers_of(
        &self,
        catalog: &Catalog,
        topic: &TopicName,
    ) -> Result<Vec<Router>, Error> {
        let mut routers = Vec::new();
        for (name, record) in catalog.deployments() {
            if record.world != World::Router {
                continue;
            }
            let Some(version) = catalog.active_version(name) else { continue };
            if !version.settings.on.contains(topic) {
                continue;
            }
            let active = self
                .ready(catalog, name)
                .map_err(|state| Error::RouterNotReady { deployment: name.clone(), state })?;
            routers.push(Router { deployment: name.clone(), active });
        }
        Ok(routers)
    }
}

impl Deployments {
    /// Returns the reason a lane must stay halted because internal records are lost, if any.
    pub(crate) fn halted(
        &self,
        name: &DeploymentName,
        topic: &TopicName,
        id: LaneId,
        cursor: &LaneCursor,
    ) -> Option<String> {
        let suspect = self.services.quarantine.lane(id).map(str::to_owned);
        let unknown =
            || cursor.is_unknown().then(|| lost_cursor_message(name, topic, id.source.index));
        let why = suspect.or_else(unknown)?;
        tracing::error!(deployment = %name, %topic, partition = id.source.index, why, "the lane is halted");
        Some(why)
    }

    fn lane_context(
        &self,
        deployment: &Deployment,
        record: &DeploymentRecord,
        consumer: Consumer,
        breaker: &Arc<CircuitBreaker>,
    ) -> LaneContext {
        let consumer = Consumer {
            log: Arc::clone(&deployment.log),
            before_call: self.lane_services.before_call.clone(),
            tracer: self.lane_services.tracer.clone(),
            ..consumer
        };
        LaneContext {
            consumer,
            run_records: RUN_RECORDS_MAX,
            clock: self.services.clock.clone(),
            in_flight: Arc::clone(&self.lane_services.in_flight),
            breaker: Arc::clone(breaker),
            slots: Arc::clone(&deployment.slots),
            deployment_store: deployment.deployment_store(record.id),
        }
    }
}

/// The halt reason for a lane whose cursor was lost, after the loss was accepted.
fn lost_cursor_message(name: &DeploymentName, topic: &TopicName, partition: u32) -> String {
    format!(
        "corrupt: its cursor is lost, and no older one is known; set a position with `logmill module reset {name} --topic {topic} --partition {partition} --to POSITION`"
    )
}
