//! Gathers what the planner asks for.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, LazyLock};

use logmill_catalog::planner::{self, Command, Plan, Step, Trial};
use logmill_catalog::{Catalog, Environment, Facts, Measure};
use logmill_model::{
    CronName, DeploymentName, DeploymentSpec, GroupName, ModuleDescription, ModuleDigest, Offset,
    PartitionId, ResourceKind, Right, SealedSecret, Secret, ShardId, TokenName, TopicName,
};
use logmill_runtime::modules::handler::Guest;
use logmill_runtime::modules::seed::SeedKey;
use logmill_runtime::outbox::SetupError;
use logmill_runtime::outbox::module_requests::ModuleRequests;
use logmill_runtime::outbox::webhook::Webhook;
use logmill_runtime::supervisor::deployment::ModuleStatus;
use logmill_state::database::peers::PeerRequest;
use logmill_state::internal::TokenRecord;
use logmill_state::limits::CATALOG_TRIES_MAX;
use logmill_state::seed::random_bytes;
use logmill_state::views::catalog::CatalogCopy;
use logmill_wasm::Module;
use logmill_wire::CronEntry;

use crate::executor::{ApplyError, Executor, Request};
use crate::{CatalogError, Error, RuntimeError, StateError};

/// The facts of a request that took time to gather.
#[derive(Default)]
pub(super) struct Known {
    measures: BTreeMap<Measure, u64>,
    /// None if it was not uploaded. Holding one keeps it compiled.
    modules: HashMap<ModuleDigest, Option<Module>>,
    /// The instances whose `init` has succeeded.
    tried: Vec<Trial>,
}

impl Known {
    pub(super) fn untried<'a>(&self, step: &'a Step) -> Option<&'a Trial> {
        step.trial.as_ref().filter(|trial| !self.tried.contains(trial))
    }
}

/// The facts that a plan has lacked.
#[derive(Default)]
pub(super) struct Missing {
    measures: BTreeSet<Measure>,
    modules: HashSet<ModuleDigest>,
}

impl Missing {
    pub(super) fn is_empty(&self) -> bool {
        self.measures.is_empty() && self.modules.is_empty()
    }
}

impl Executor {
    /// The catalog that a request is planned against.
    pub(super) fn catalog_for(
        &self,
        catalog: &Catalog,
        commands: &[Command],
        shards: Option<u16>,
    ) -> Catalog {
        shards.map_or_else(
            || catalog.clone(),
            |shards| planner::in_cluster(catalog, commands, shards, self.options.create_topics),
        )
    }

    /// Plans the commands at these positions. The result is valid only if no fact is missing.
    pub(super) fn plan(
        &self,
        request: &Request,
        part: &[usize],
        catalog: &CatalogCopy,
    ) -> (Result<Plan, ApplyError>, Missing) {
        let environment = Environment {
            now: self.db.clock.now(),
            next_id: catalog.end().0,
            shard_count: request.shards.unwrap_or_else(|| self.db.directory.shard_count()),
            memory_bytes: *MEMORY_BYTES,
            create_topics: self.options.create_topics,
            reader_namings: self.options.reader_namings,
            queue_policy_parser: self.options.queue_policy_parser,
            partitions_on_demand: self
                .options
                .topics_on_demand
                .then_some(self.options.default_partitions),
        };
        let catalog = self.catalog_for(catalog, &request.commands, request.shards);
        let facts = Observer { executor: self, request, missing: RefCell::default() };
        let commands = Vec::from_iter(part.iter().map(|index| &request.commands[*index]));
        let mut plan = planner::plan(
            &catalog,
            environment,
            &facts,
            &request.principal,
            &commands,
            &request.mode,
        );
        for step in plan.iter_mut().flat_map(|plan| &mut plan.steps) {
            step.index = part[step.index];
        }
        (
            plan.map_err(|(index, error)| ApplyError { index: Some(part[index]), ..error.into() }),
            facts.missing.into_inner(),
        )
    }

    /// Plans until no fact is missing. Then tries the modules, and checks that the impacts are accepted.
    pub(super) async fn prepare(
        &self,
        request: &mut Request,
        part: &[usize],
    ) -> Result<Plan, ApplyError> {
        for _ in 0..CATALOG_TRIES_MAX {
            let (plan, missing) = self.plan(request, part, &self.db.views.catalog());
            if !missing.is_empty() {
                Box::pin(self.gather(missing, &mut request.known)).await?;
                continue;
            }
            let plan = plan?;
            for step in &plan.steps {
                let Some(trial) = request.known.untried(step) else { continue };
                let tried = Box::pin(self.try_init(trial)).await;
                tried.map_err(|error| ApplyError { index: Some(step.index), ..error.into() })?;
                request.known.tried.push(trial.clone());
            }
            CatalogError::unless_accepted(&request.mode, plan.impacts())?;
            return Ok(plan);
        }
        Err(CatalogError::Conflict.into())
    }

    /// Repeats the measures of deployments that have been stopped, and may have made progress until then.
    pub(super) async fn measure_again(
        &self,
        stopped: &BTreeSet<DeploymentName>,
        known: &mut Known,
    ) -> Result<(), Error> {
        let is_stale = |measure: &&Measure| matches!(measure, Measure::Deployment(name, _) if stopped.contains(name));
        let measures = known.measures.keys().filter(is_stale).cloned().collect();
        Box::pin(self.gather(Missing { measures, ..Missing::default() }, known)).await
    }

    async fn gather(&self, missing: Missing, known: &mut Known) -> Result<(), Error> {
        for digest in missing.modules {
            let module = match self.supervisor.modules.get(digest).await {
                Err(RuntimeError::Catalog(CatalogError::UnknownModule(_))) => None,
                module => Some(module?),
            };
            known.modules.insert(digest, module);
        }
        let mut by_shard = BTreeMap::<ShardId, Vec<Measure>>::new();
        for measure in missing.measures {
            for shard in measure.shards(&self.db.views.catalog()) {
                by_shard.entry(shard).or_default().push(measure.clone());
            }
            known.measures.insert(measure, 0);
        }
        for (shard, measures) in by_shard {
            let parts = match shard == self.db.directory.shard {
                true => self.measure(&measures, |_| false).await?,
                false => self.db.peers.call(shard, PeerRequest::measure(measures.clone())).await?,
            };
            for (measure, part) in measures.into_iter().zip(parts) {
                *known.measures.entry(measure).or_default() += part;
            }
        }
        Ok(())
    }

    /// Creates one instance, so that a module whose `init` fails is rejected at deploy time. Uses a
    /// dedicated thread, since all workers may be busy with other modules.
    async fn try_init(&self, trial: &Trial) -> Result<(), Error> {
        let guest = Guest {
            seed_key: SeedKey::FIXED,
            module: self.supervisor.modules.get(trial.digest).await?,
            world: trial.world,
            limits: trial.limits,
            config: trial.config.clone().into(),
            log: Arc::default(),
            cancel: self.supervisor.stopping.clone(),
        };
        let now = self.db.clock.now();
        let _permit =
            self.supervisor.inits.acquire().await.map_err(|_| StateError::ShuttingDown)?;
        match self
            .supervisor
            .workers
            .pool
            .run(None, move || guest.logged_instance(now).map(drop))
            .await?
        {
            Ok(()) => Ok(()),
            Err(_) if self.supervisor.stopping.is_canceled() => {
                Err(StateError::ShuttingDown.into())
            }
            Err(failure) => Err(CatalogError::DeploymentRejected(format!(
                "the module's init failed: {failure}"
            ))
            .into()),
        }
    }

    fn groups_of(&self, topic: &TopicName) -> Vec<GroupName> {
        self.groups
            .names()
            .into_iter()
            .filter(|group| self.groups.topics_of(group).contains(topic))
            .collect()
    }
}

static MEMORY_BYTES: LazyLock<u64> = LazyLock::new(|| logmill_platform::current().memory_bytes());

/// Answers the planner from memory.
struct Observer<'a> {
    executor: &'a Executor,
    request: &'a Request,
    missing: RefCell<Missing>,
}

impl Facts for Observer<'_> {
    fn measure(&self, measure: Measure) -> u64 {
        let known = self.request.known.measures.get(&measure).copied();
        self.missing.borrow_mut().measures.extend(known.is_none().then_some(measure));
        known.unwrap_or(0)
    }

    fn module(&self, digest: ModuleDigest) -> Option<&ModuleDescription> {
        let known = self.request.known.modules.get(&digest);
        self.missing.borrow_mut().modules.extend(known.is_none().then_some(digest));
        known?.as_ref().map(Module::description)
    }

    fn is_replayed_to(&self, topic: &TopicName) -> bool {
        self.executor.reconciler.replays.writes_to(topic)
    }

    fn groups(&self, topic: &TopicName) -> Vec<Option<GroupName>> {
        let principal = &self.request.principal;
        let is_visible = |group: &GroupName| {
            principal.allows_name(Right::Consume, ResourceKind::Group, group.as_str())
                && self.executor.groups.authorize(principal, group).is_ok()
        };
        self.executor
            .groups_of(topic)
            .into_iter()
            .map(|group| Some(group).filter(is_visible))
            .collect()
    }

    fn is_empty(&self, name: &TopicName) -> bool {
        let Ok(topic) = self.executor.db.topics.get(name) else { return false };
        let has_records = !topic.policy.route_only
            && topic.local_partitions().any(|id| !self.executor.db.log.ends(id).is_empty());
        let schedules = self.executor.db.views.schedules();
        topic.is_local()
            && !has_records
            && schedules.count(topic.id) == 0
            && schedules.crons().values().all(|cron| cron.entry.topic != *name)
    }

    fn offsets(&self, partition: PartitionId) -> (Offset, Offset) {
        let log = &self.executor.db.log;
        (log.start_offset(partition), log.end_offset(partition))
    }

    fn is_connected(&self, connection: u64) -> bool {
        self.executor.supervisor.connections.is_live(connection)
    }

    fn failure(&self, name: &DeploymentName) -> Option<String> {
        match self.executor.supervisor.get(name)?.module_status() {
            ModuleStatus::Failed(why) => Some(why),
            _ => None,
        }
    }

    fn check_requests(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), String> {
        let outbox = &self.executor.supervisor.lane_services().outbox;
        if !settings.http().is_empty() {
            ModuleRequests::new(settings.http(), logmill_model::HttpLimits::default(), outbox)
                .map_err(|error| error.to_string())?;
        }
        match settings.webhook().map(|webhook| Webhook::new(name, settings, webhook, outbox)) {
            Some(Err(SetupError::Decrypt(_, why))) => {
                Err(format!("cannot read the secrets of that version of {name}: {why}"))
            }
            Some(Err(error)) => Err(error.to_string()),
            _ => Ok(()),
        }
    }

    fn check_url(&self, url: &str, allow_private: bool) -> Result<(), String> {
        self.executor
            .supervisor
            .lane_services()
            .outbox
            .check_url(url, allow_private)
            .map_err(|error| error.to_string())
    }

    fn seal(&self, purpose: &str, secret: &Secret) -> Result<SealedSecret, CatalogError> {
        self.executor.secrets.seal(purpose, secret).map_err(|error| no_fact(error.into()))
    }

    fn unseal(&self, purpose: &str, secret: &SealedSecret) -> Option<Secret> {
        self.executor.secrets.unseal(purpose, secret).ok()
    }

    fn random(&self) -> Result<[u8; 32], CatalogError> {
        random_bytes().map_err(no_fact)
    }

    fn crons(&self) -> BTreeMap<CronName, CronEntry> {
        let schedules = self.executor.db.views.schedules();
        schedules.crons().iter().map(|(name, cron)| (name.clone(), cron.entry.clone())).collect()
    }

    fn tokens(&self) -> BTreeMap<TokenName, Arc<TokenRecord>> {
        self.executor.db.views.tokens().by_name.clone()
    }
}

fn no_fact(error: StateError) -> CatalogError {
    CatalogError::NoFact(Box::new(error.into()))
}
