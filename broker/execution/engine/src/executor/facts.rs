//! Gathers the *facts* that the planner needs: everything about the broker that is not in the
//! catalog.
//!
//! The planner is synchronous, but two kinds of facts take time: compiled modules, and *measures*,
//! which are quantities such as a topic's record count, summed over all shards. When the planner
//! requests one that has not been gathered, it gets a placeholder and the request is noted. The
//! executor then gathers the missing facts and plans again, until none is missing.
//!
//! A *trial* creates one instance of a module, to check that its `init` succeeds before the module
//! is deployed.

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

/// The slow facts that have been gathered for one request.
#[derive(Default)]
pub(super) struct GatheredFacts {
    /// The value of each measure, summed over all shards.
    measures: BTreeMap<Measure, u64>,
    /// The requested modules; `None` for one that was never uploaded. Holding a module keeps it
    /// compiled.
    modules: HashMap<ModuleDigest, Option<Module>>,
    /// The trials in which the module's `init` has succeeded.
    passed_trials: Vec<Trial>,
}

impl GatheredFacts {
    /// Returns the trial that `step` requires, unless it has already passed.
    pub(super) fn pending_trial<'a>(&self, step: &'a Step) -> Option<&'a Trial> {
        step.trial.as_ref().filter(|trial| !self.passed_trials.contains(trial))
    }
}

/// The slow facts that the planner has requested, but that were not gathered yet.
#[derive(Default)]
pub(super) struct MissingFacts {
    measures: BTreeSet<Measure>,
    modules: HashSet<ModuleDigest>,
}

impl MissingFacts {
    pub(super) fn is_empty(&self) -> bool {
        self.measures.is_empty() && self.modules.is_empty()
    }
}

impl Executor {
    /// Returns the catalog to plan `commands` against: a copy of `catalog`, or, if `shards` is set,
    /// its equivalent in a cluster of that size.
    pub(super) fn catalog_for(
        &self,
        catalog: &Catalog,
        commands: &[Command],
        shards: Option<u16>,
    ) -> Catalog {
        match shards {
            Some(shards) => {
                planner::in_cluster(catalog, commands, shards, self.options.create_topics)
            }
            None => catalog.clone(),
        }
    }

    /// Runs the planner once on the commands whose indexes are in `part`. The plan, or its error,
    /// is valid only if no fact is missing.
    pub(super) fn plan(
        &self,
        request: &Request,
        part: &[usize],
        catalog: &CatalogCopy,
    ) -> (Result<Plan, ApplyError>, MissingFacts) {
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
        let facts = RequestFacts { executor: self, request, missing: RefCell::default() };
        let commands = Vec::from_iter(part.iter().map(|index| &request.commands[*index]));
        let mut plan = planner::plan(
            &catalog,
            environment,
            &facts,
            &request.principal,
            &commands,
            &request.mode,
        );

        // The planner's indexes refer to `part`. Translate them to indexes in the request.
        for step in plan.iter_mut().flat_map(|plan| &mut plan.steps) {
            step.index = part[step.index];
        }
        let plan =
            plan.map_err(|(index, error)| ApplyError { index: Some(part[index]), ..error.into() });
        (plan, facts.missing.into_inner())
    }

    /// Plans the commands whose indexes are in `part`, gathering facts until none is missing. Then
    /// runs the plan's trials, and checks that the request's mode accepts its impacts.
    pub(super) async fn prepare(
        &self,
        request: &mut Request,
        part: &[usize],
    ) -> Result<Plan, ApplyError> {
        for _ in 0..CATALOG_TRIES_MAX {
            let (plan, missing) = self.plan(request, part, &self.db.views.catalog());
            if !missing.is_empty() {
                Box::pin(self.gather(missing, &mut request.facts)).await?;
                continue;
            }

            let plan = plan?;
            for step in &plan.steps {
                let Some(trial) = request.facts.pending_trial(step) else { continue };
                let tried = Box::pin(self.try_init(trial)).await;
                tried.map_err(|error| ApplyError { index: Some(step.index), ..error.into() })?;
                request.facts.passed_trials.push(trial.clone());
            }
            CatalogError::unless_accepted(&request.mode, plan.impacts())?;
            return Ok(plan);
        }
        Err(CatalogError::Conflict.into())
    }

    /// Updates the gathered measures of the `stopped` deployments, which may have made progress
    /// between the first measurement and their stop.
    pub(super) async fn measure_again(
        &self,
        stopped: &BTreeSet<DeploymentName>,
        facts: &mut GatheredFacts,
    ) -> Result<(), Error> {
        let mut stale = MissingFacts::default();
        for measure in facts.measures.keys() {
            if let Measure::Deployment(name, _) = measure
                && stopped.contains(name)
            {
                stale.measures.insert(measure.clone());
            }
        }
        Box::pin(self.gather(stale, facts)).await
    }

    /// Loads the `missing` modules, collects the `missing` measures from their shards, and stores
    /// both in `facts`.
    async fn gather(&self, missing: MissingFacts, facts: &mut GatheredFacts) -> Result<(), Error> {
        for digest in missing.modules {
            let module = match self.supervisor.modules.get(digest).await {
                Err(RuntimeError::Catalog(CatalogError::UnknownModule(_))) => None,
                module => Some(module?),
            };
            facts.modules.insert(digest, module);
        }

        let mut by_shard = BTreeMap::<ShardId, Vec<Measure>>::new();
        for measure in missing.measures {
            for shard in measure.shards(&self.db.views.catalog()) {
                by_shard.entry(shard).or_default().push(measure.clone());
            }
            facts.measures.insert(measure, 0);
        }
        for (shard, measures) in by_shard {
            let parts = if shard == self.db.directory.shard {
                self.measure(&measures, |_| false).await?
            } else {
                self.db.peers.call(shard, PeerRequest::measure(measures.clone())).await?
            };
            for (measure, part) in measures.into_iter().zip(parts) {
                *facts.measures.entry(measure).or_default() += part;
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
        let instantiate = move || guest.logged_instance(now).map(drop);

        match self.supervisor.workers.pool.run(None, instantiate).await? {
            Ok(()) => Ok(()),
            Err(_) if self.supervisor.stopping.is_canceled() => {
                Err(StateError::ShuttingDown.into())
            }
            Err(failure) => {
                let why = format!("the module's init failed: {failure}");
                Err(CatalogError::DeploymentRejected(why).into())
            }
        }
    }

    /// Returns the consumer groups that read `topic`.
    fn groups_of(&self, topic: &TopicName) -> Vec<GroupName> {
        self.groups
            .names()
            .into_iter()
            .filter(|group| self.groups.topics_of(group).contains(topic))
            .collect()
    }
}

/// The memory that is available to this process, in bytes. It is read once.
static MEMORY_BYTES: LazyLock<u64> = LazyLock::new(|| logmill_platform::current().memory_bytes());

/// Provides the planner with facts for one request, from memory only.
struct RequestFacts<'a> {
    executor: &'a Executor,
    request: &'a Request,
    /// Collects the slow facts for which the planner got a placeholder.
    missing: RefCell<MissingFacts>,
}

impl Facts for RequestFacts<'_> {
    fn measure(&self, measure: Measure) -> u64 {
        if let Some(value) = self.request.facts.measures.get(&measure) {
            return *value;
        }
        self.missing.borrow_mut().measures.insert(measure);
        0
    }

    fn module(&self, digest: ModuleDigest) -> Option<&ModuleDescription> {
        if let Some(module) = self.request.facts.modules.get(&digest) {
            return module.as_ref().map(Module::description);
        }
        self.missing.borrow_mut().modules.insert(digest);
        None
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
        let groups = self.executor.groups_of(topic).into_iter();
        groups.map(|group| is_visible(&group).then_some(group)).collect()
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

        let Some(webhook) = settings.webhook() else { return Ok(()) };
        match Webhook::new(name, settings, webhook, outbox) {
            Ok(_) => Ok(()),
            Err(SetupError::Decrypt(_, why)) => {
                Err(format!("cannot read the secrets of that version of {name}: {why}"))
            }
            Err(error) => Err(error.to_string()),
        }
    }

    fn check_url(&self, url: &str, allow_private: bool) -> Result<(), String> {
        let outbox = &self.executor.supervisor.lane_services().outbox;
        outbox.check_url(url, allow_private).map_err(|error| error.to_string())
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

/// Converts the failure to obtain a fact into an error that the planner can return.
fn no_fact(error: StateError) -> CatalogError {
    CatalogError::NoFact(Box::new(error.into()))
}
