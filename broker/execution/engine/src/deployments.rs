//! Deploys, pauses, resumes and deletes deployments.

mod breaker;
mod cleanup;
mod commit;
mod describe;
mod lag;
pub(crate) mod lifetimes;
pub(crate) mod lost;
pub(crate) mod modules;
mod plan;
mod private;
pub(crate) mod queues;
mod remote;
mod removal;
pub(crate) mod replicas;
mod reset;
pub(crate) mod state;
mod stream_lanes;
pub(crate) mod topology;
pub(crate) mod versions;
pub(crate) mod webhooks;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use logmill_model::{
    CommitClass, DeploymentName, DeploymentSpec, DesiredState, ModuleLimits, Owner, Right,
};
use logmill_state::database::lanes::start_of;
use logmill_state::database::{CatalogChange, Database};
use logmill_state::internal::{CatalogRecord, DeploymentRecord, SegmentsRecord};
use logmill_state::limits::CATALOG_TRIES_MAX;
use logmill_state::secrets_key::Secrets;
use logmill_state::views::catalog::CatalogCopy;
use logmill_wasm::Module;
use logmill_wire::{DeployRequest, Deployed};

use crate::backup::Backups;
use crate::dead_letters::DeadLetters;
use crate::dependencies::keeps_selection;
use crate::groups::Groups;
use crate::matching::Expression;
use crate::modules::handler::Guest;
use crate::modules::seed::SeedKey;
use crate::outbox::SetupError;
use crate::outbox::module_requests::ModuleRequests;
use crate::outbox::webhook::Webhook;
use crate::replay::Replays;
use crate::settings::{MANUAL_PAUSE_REASON, check_owner, rejected, require_complete_reset};
use crate::supervisor::Supervisor;
use crate::supervisor::deployment::ModuleStatus;
use crate::{Error, Principal};
pub use lag::Lag;

use crate::settings::ResolvedSettings;
pub(crate) use breaker::handle_pause_requests;
use topology::{DeclaredTopics, plan_declared};

/// Deploys, describes and controls modules, queues, bindings and webhooks.
#[derive(Clone)]
pub struct Deployments {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) secrets: Secrets,
    pub(crate) replays: Arc<Replays>,
    pub(crate) dead_letters: DeadLetters,
    pub(crate) groups: Arc<Groups>,
    pub(crate) backups: Arc<Backups>,
    /// Held while a webhook's settings are read and replaced, so that no change undoes a concurrent one.
    pub(crate) webhook_changes: Arc<tokio::sync::Mutex<()>>,
    /// Limits the blocking threads that read module state for queries.
    pub(crate) state_queries: Arc<tokio::sync::Semaphore>,
    /// When a failed read for the lag of a queue was last logged.
    pub(crate) lag_warned_at: Arc<parking_lot::Mutex<Option<std::time::Instant>>>,
    /// Whether a deploy creates the topics that it needs.
    pub(crate) create_topics: bool,
}

impl Deployments {
    /// Deploys a module as a new deployment or as a new version, which continues where the previous
    /// one stopped. Queues, bindings and webhooks have no module. Creates missing
    /// topics. If the module and all settings are unchanged, the active version stays.
    ///
    /// # Errors
    /// [`Error::UnknownModule`]; [`Error::Forbidden`]; [`Error::DeploymentRejected`] with the reason.
    /// Nothing has changed then.
    pub async fn deploy(
        &self,
        principal: &Principal,
        request: DeployRequest,
    ) -> Result<Deployed, Error> {
        Box::pin(self.deploy_with_topics(principal, request, DeclaredTopics::new())).await
    }

    /// Like [`deploy`](Self::deploy), but creates a missing dead-letter topic as it is `declared`.
    ///
    /// # Errors
    /// As [`deploy`](Self::deploy).
    pub async fn deploy_with_topics(
        &self,
        principal: &Principal,
        request: DeployRequest,
        declared: DeclaredTopics,
    ) -> Result<Deployed, Error> {
        let principal = principal.clone();
        let this = self.clone();
        self.run_change(request.name.clone(), async move {
            let _quota = this.lock_quota(&principal).await;
            let deployed = this.prepare_deploy(&principal, &request, &declared).await?;
            this.remove_unused_modules().await;
            Ok(deployed)
        })
        .await
    }

    /// Serializes changes under a quota, so that concurrent ones cannot exceed it together. The default
    /// limit of deployments is approximate instead, so that deploys do not wait for each other to compile.
    async fn lock_quota(&self, principal: &Principal) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        principal.quotas.deployments.or(principal.quotas.module_memory_bytes)?;
        Some(self.supervisor.control.quota.lock().await)
    }

    /// Compiles the module and runs its `init` before locking the deployment, so that other changes
    /// do not wait for the module. Retries if the deployment changed meanwhile.
    async fn prepare_deploy(
        &self,
        principal: &Principal,
        request: &DeployRequest,
        declared: &DeclaredTopics,
    ) -> Result<Deployed, Error> {
        principal.authorize_definition(&request.name)?;
        self.db.require_controller()?;
        if request.queue_topic.is_some() {
            principal.require(Right::Admin, [&request.name.as_str().parse()?])?;
        }
        let control = &self.supervisor.control;
        let name = &request.name;
        let _change = control.begin().await;
        let module = match request.digest {
            Some(digest) => Some(self.supervisor.modules.get(digest).await?),
            None => None,
        };
        let resolve = || {
            ResolvedSettings::resolve(principal, request, module.as_ref(), &self.db.views.catalog())
        };
        for _ in 0..CATALOG_TRIES_MAX {
            // Without a module there is nothing to wait for, so concurrent patches apply in turn.
            let early = if module.is_none() { Some(control.lock_begun(name).await) } else { None };
            let plan = resolve()?;
            self.check_dependencies(name, &plan.settings)?;
            if let Some(module) = module.as_ref().filter(|_| !plan.keeps_version()) {
                self.check_spread_module(&plan.settings, module)?;
                self.try_init(&plan.settings, plan.limits, module).await?;
            }
            let _control = match early {
                Some(lock) => lock,
                None => control.lock_begun(name).await,
            };
            require_complete_reset(&self.db.views.catalog(), name)?;
            if resolve()? == plan {
                return self.apply_deploy(request, plan, declared).await;
            }
        }
        Err(Error::DeploymentRejected(format!("{name} is being modified concurrently; try again")))
    }

    /// Checks what a version needs besides its module: its filter, its secrets and access to its hosts.
    fn check_dependencies(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        let outbox = &self.supervisor.lane_services().outbox;
        if !settings.http().is_empty() {
            ModuleRequests::new(settings.http(), outbox).map_err(rejected)?;
        }
        if let Some(webhook) = settings.webhook() {
            Webhook::new(name, settings, webhook, outbox).map_err(|error| match error {
                SetupError::Decrypt(_, why) => {
                    rejected(format!("cannot read the secrets of that version of {name}: {why}"))
                }
                error => rejected(error),
            })?;
            // The operations on other webhooks check this when the URL is set.
            if settings.sns_subscriber().is_some() {
                outbox.check_url(&webhook.url, webhook.allow_private).map_err(rejected)?;
            }
        }
        // Last, because a plan tolerates the errors of the filter.
        self.check_selection(name, settings)
    }

    /// Checks the expression and the filter of a queue or webhook, if they or its sources change.
    fn check_selection(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        let selection = settings.selection();
        let catalog = self.db.views.catalog();
        let active = catalog.active_version(name).map(|version| &version.settings);
        if keeps_selection(active, settings) {
            return Ok(());
        }
        if let Some(expression) = &selection.expression {
            Expression::new(expression)?;
        }
        if let Some(filter) = &selection.filter {
            for topic in &settings.on {
                self.supervisor.filter_of(filter, topic)?;
            }
        }
        Ok(())
    }

    async fn apply_deploy(
        &self,
        request: &DeployRequest,
        plan: ResolvedSettings,
        declared: &DeclaredTopics,
    ) -> Result<Deployed, Error> {
        let name = &request.name;
        if plan.keeps_version() {
            return self.keep_version(name, plan).await;
        }
        cleanup::confirm_replacement(request, &plan)?;
        self.supervisor.stop_lanes(name).await;
        let max_state = Some(plan.limits.max_state_bytes);
        let prepared = self.prepare_version(name, &plan.settings, max_state, request.confirmed);
        let add_dlq = |catalog: &CatalogCopy| -> Result<CatalogChange, Error> {
            Ok(plan_declared(&self.db, catalog, declared, |topic| {
                plan.settings.dlq() == Some(topic)
            }))
        };
        let deployed = match prepared.await {
            Ok(()) => self.commit_deploy(request, &plan, add_dlq).await,
            Err(error) => Err(error),
        };
        if deployed.is_ok() {
            self.clear_state_or_warn(name).await;
        }
        // Restart the stopped lanes even after an error.
        self.supervisor.activate(name).await;
        if deployed.is_err() && self.db.views.catalog().deployment(name).is_none() {
            self.supervisor.remove(name);
        }
        let deployed = deployed?;
        if let Some(digest) = deployed.digest {
            self.supervisor.modules.mark_deployed(digest).await;
        }
        let digest = deployed.digest.map(tracing::field::display);
        tracing::info!(deployment = %name, version = deployed.version, digest, "deployed");
        Ok(deployed)
    }

    /// Keeps the active version, applies the requested state (paused or running), and retries a
    /// failed version.
    async fn keep_version(
        &self,
        name: &DeploymentName,
        plan: ResolvedSettings,
    ) -> Result<Deployed, Error> {
        if let Some(running) = self.supervisor.get(name) {
            running.sessions.touch(self.db.clock.now());
        }
        let condition = self.supervisor.get(name).map(|running| running.module_status());
        let is_changed =
            plan.previous.as_ref().is_some_and(|previous| !previous.changed.is_empty());
        let declare = |catalog: &CatalogCopy| {
            let before = catalog.existing(name)?;
            let mut change = CatalogChange::default();
            if before.declared != plan.declared {
                let record =
                    DeploymentRecord { declared: plan.declared.clone(), ..(**before).clone() };
                change.catalog.push(CatalogRecord::Deployment(name.clone(), Some(record)));
            }
            Ok((change, ()))
        };
        self.db.change_catalog(declare).await?;
        if is_changed {
            self.commit_state(name, plan.state.clone()).await?;
        }
        if is_changed || matches!(condition, Some(ModuleStatus::Failed(_))) {
            self.supervisor.activate(name).await;
        }
        let catalog = self.db.views.catalog();
        let unknown = || Error::UnknownDeployment(name.clone());
        let record = catalog.deployment(name).ok_or_else(unknown)?;
        let version = catalog.active_version(name).ok_or_else(unknown)?;
        let lanes = catalog.lanes(record.id, &plan.settings.on).into_iter();
        let start = lanes.filter_map(|lane| {
            let cursor = self.db.views.cursor(lane)?;
            let topic = catalog.topic_name(lane.source.topic)?.clone();
            Some(start_of(topic, lane, &cursor))
        });
        Ok(plan.deployed(name, record.active_version, version.digest, start.collect()))
    }

    /// Creates one instance, so that a module whose `init` fails is rejected at deploy time. Uses a
    /// dedicated thread, since all workers may be busy with other modules.
    async fn try_init(
        &self,
        settings: &DeploymentSpec,
        limits: ModuleLimits,
        module: &Module,
    ) -> Result<(), Error> {
        let guest = Guest {
            seed_key: SeedKey::FIXED,
            module: module.clone(),
            world: settings.world(),
            limits,
            config: settings.config.clone().into(),
            log: Arc::default(),
            cancel: self.supervisor.stopping.clone(),
        };
        let now = self.db.clock.now();
        let _permit = self.supervisor.inits.acquire().await.map_err(|_| Error::ShuttingDown)?;
        match self
            .supervisor
            .workers
            .pool
            .run(None, move || guest.logged_instance(now).map(drop))
            .await?
        {
            Ok(()) => Ok(()),
            Err(_) if self.supervisor.stopping.is_canceled() => Err(Error::ShuttingDown),
            Err(failure) => {
                Err(Error::DeploymentRejected(format!("the module's init failed: {failure}")))
            }
        }
    }

    /// Pauses a deployment, after it has committed the records that it has handled. A running call is
    /// canceled, and its record is reprocessed later.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`].
    pub async fn pause(&self, name: &DeploymentName) -> Result<(), Error> {
        let paused = DesiredState::Paused { reason: MANUAL_PAUSE_REASON.to_owned() };
        self.set_state(name, paused, None).await
    }

    /// Resumes a paused deployment, or retries a failed one. Lost lanes stay halted: see
    /// [`resume_skipping_lost`](Self::resume_skipping_lost).
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`]; [`Error::InvalidParameter`] if it has an owner other than `owner`.
    pub async fn resume(&self, name: &DeploymentName, owner: Option<Owner>) -> Result<(), Error> {
        self.set_state(name, DesiredState::Running, owner).await
    }

    async fn set_state(
        &self,
        name: &DeploymentName,
        state: DesiredState,
        owner: Option<Owner>,
    ) -> Result<(), Error> {
        let this = self.clone();
        let name = name.clone();
        self.run_change(name.clone(), async move {
            this.db.require_controller()?;
            // No deploy or deletion can replace the deployment while this is held.
            let _control = this.supervisor.control.lock(&name).await;
            let found = this.db.views.catalog().existing(&name)?.owner.clone();
            check_owner(format_args!("deployment {name}"), found.as_ref(), owner.as_ref())?;
            require_complete_reset(&this.db.views.catalog(), &name)?;
            this.commit_state(&name, state).await?;
            this.supervisor.activate(&name).await;
            Ok(())
        })
        .await
    }

    async fn commit_state(&self, name: &DeploymentName, state: DesiredState) -> Result<(), Error> {
        self.db
            .change_catalog(|catalog| {
                let record = catalog.existing(name)?;
                let class = match state {
                    DesiredState::Paused { .. } => CommitClass::Housekeeping,
                    DesiredState::Running => CommitClass::Progress,
                };
                let mut change =
                    CatalogChange { class, is_local: true, ..CatalogChange::default() };
                if record.state != state {
                    let record = DeploymentRecord { state: state.clone(), ..(**record).clone() };
                    change.catalog.push(CatalogRecord::Deployment(name.clone(), Some(record)));
                }
                Ok((change, ()))
            })
            .await
    }

    /// Runs a change of a deployment to completion, and restarts the deployment if the change panics.
    fn run_change<T: Send + 'static>(
        &self,
        name: DeploymentName,
        change: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> impl Future<Output = Result<T, Error>> {
        run_to_completion(catch_panic(Arc::clone(&self.supervisor), name, Box::pin(change)))
    }

    /// Locks a deployment and runs `change` while its lanes are stopped.
    async fn while_stopped<T>(&self, name: &DeploymentName, change: impl Future<Output = T>) -> T {
        let _control = self.supervisor.control.lock(name).await;
        self.supervisor.stop_lanes(name).await;
        let result = change.await;
        // Restart the stopped lanes even after an error.
        if self.db.views.catalog().deployment(name).is_some() {
            self.supervisor.activate(name).await;
        }
        result
    }

    /// Adds the deletion of a deployment, with its versions and cursors, to a change.
    fn plan_deletion(
        &self,
        catalog: &CatalogCopy,
        name: &DeploymentName,
        change: &mut CatalogChange,
    ) -> Result<(), Error> {
        let record = catalog.existing(name)?;
        change.catalog.push(CatalogRecord::Deployment(name.clone(), None));
        for number in catalog.version_numbers(name) {
            change.catalog.push(CatalogRecord::Version(name.clone(), number, None));
        }
        let views = &self.db.views;
        let lanes = views.lanes_of(record.id).into_iter();
        for (lane, cursor) in lanes.chain(views.requests_lane(record.id)) {
            change.end_lane(lane, &cursor);
        }
        // Delete its start records, with those that retention may commit before this change.
        let starts = record.partition_ids().map(|partition| SegmentsRecord::Start(partition, None));
        change.segments.extend(starts);
        Ok(())
    }
}

/// Completes a change even if its caller is canceled, because lanes that were stopped for the
/// change must be restarted.
async fn run_to_completion<T: Send + 'static>(
    change: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::spawn(change).await;
    done.map_err(|_| Error::Panicked("a change of a deployment panicked"))?
}

/// Takes a boxed change, so that it and its task are compiled once for each result type.
async fn catch_panic<T>(
    supervisor: Arc<Supervisor>,
    name: DeploymentName,
    change: BoxFuture<'static, Result<T, Error>>,
) -> Result<T, Error> {
    supervisor.catch_panic("change", &name, change).await?
}

#[cfg(test)]
mod tests {
    use logmill_log::MemoryStore;
    use logmill_model::DeploymentPatch;
    use tokio::sync::oneshot;

    use super::*;
    use crate::{Engine, Options};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_change_that_panics_is_reported_and_the_lanes_restart() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::new(Arc::new(MemoryStore::default()), dir.path().to_owned());
        let engine = Engine::open(options).await.unwrap();
        let deployments = engine.deployments();
        let name: DeploymentName = "q".parse().unwrap();
        let on = Some(vec!["t".parse().unwrap()]);
        let patch = DeploymentPatch { on, ..DeploymentPatch::default() };
        let request = DeployRequest::queue(name.clone(), Some(30_000), patch);
        deployments.deploy(&Principal::Operator, request).await.unwrap();
        let this = deployments.clone();
        let stopped = name.clone();
        let change = async move {
            let panics = async { assert!(std::hint::black_box(false), "scripted") };
            this.while_stopped(&stopped, panics).await;
            Ok(())
        };
        let result = deployments.run_change(name.clone(), change).await;
        assert!(matches!(result, Err(Error::Panicked(_))));
        assert!(deployments.supervisor.get(&name).unwrap().queue().is_some());
        assert_eq!(deployments.db.recent_panics()[0].deployment, Some(name));
        engine.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_change_is_completed_after_its_caller_was_canceled() {
        let (begin, begun) = oneshot::channel::<()>();
        let (end, ended) = oneshot::channel();
        let change = run_to_completion(async move {
            begun.await.unwrap();
            end.send(()).unwrap();
            Ok(())
        });
        tokio::select! {
            biased;
            _ = change => unreachable!("it has not begun"),
            () = tokio::task::yield_now() => {}
        }
        begin.send(()).unwrap();
        ended.await.unwrap();
    }
}
