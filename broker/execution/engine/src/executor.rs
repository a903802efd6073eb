//! Carries out what the [planner](logmill_catalog::planner) decides: gathers its facts, commits its plan, and has the lanes follow.
//!
//! It validates no definition. A request is planned once without locks, so that slow facts delay no other request and
//! a rejection interrupts no lane, and again under the lock of the catalog. **Only that plan is committed**, so
//! concurrent requests equal some serial order.

pub(crate) mod breaker;
mod facts;
pub(crate) mod lifetimes;
mod measure;
mod private;
mod registry;

use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use itertools::Itertools as _;
use logmill_catalog::Catalog;
use logmill_catalog::planner::{self, Command, Condition, Maintenance, Outcome, Plan};
use logmill_model::{DeploymentName, PartitionId, World};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::Precondition;
use logmill_state::database::{CatalogChange, Database};
use logmill_state::limits::CATALOG_TRIES_MAX;
use logmill_state::secrets_key::Secrets;
use logmill_state::views::catalog::CatalogCopy;
use logmill_wire::{Deployed, Mode};

use crate::components::Components;
use crate::dead_letters::DeadLetters;
use crate::executor::facts::Known;
use crate::groups::Groups;
use crate::reconciler::transition::Transition;
use crate::reconciler::{Reconciler, Starts, run_to_completion};
use crate::{CatalogError, Error, Options, Principal, StateError};

/// Changes definitions. All clones share one state.
#[derive(Clone)]
pub struct Executor {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) reconciler: Reconciler,
    pub(crate) components: Components,
    pub(crate) dead_letters: DeadLetters,
    pub(crate) groups: Arc<Groups>,
    pub(crate) secrets: Secrets,
    pub(crate) options: Arc<Options>,
    /// Serializes the changes of cron entries and tokens.
    pub(crate) registry: Arc<tokio::sync::Mutex<()>>,
}

/// The failure of a request.
#[derive(Debug)]
pub struct ApplyError {
    /// The position of the command that was rejected, if one was.
    pub index: Option<usize>,
    /// The cause.
    pub error: Box<Error>,
    /// Whether the request needed several commits, of which some were made.
    pub is_partial: bool,
}

impl<E> From<E> for ApplyError
where
    Error: From<E>,
{
    fn from(error: E) -> Self {
        let error = Error::from(error);
        Self { index: None, error: Box::new(error), is_partial: false }
    }
}

/// A request in progress.
struct Request {
    principal: Principal,
    commands: Vec<Command>,
    mode: Mode,
    /// The size of the cluster that a dry run assumes.
    shards: Option<u16>,
    known: Known,
    outcomes: Vec<Outcome>,
    has_committed: bool,
}

impl Request {
    /// Divides a plan that exceeds one commit after `count` steps. Returns the positions of the later commands, and
    /// then those of the earlier ones. A deletion that an earlier command implies is in neither: it has its outcome.
    fn split(&mut self, mut plan: Plan, count: usize) -> [Vec<usize>; 2] {
        [plan.steps.split_off(count), plan.steps].map(|mut steps| {
            for step in steps.extract_if(.., |step| step.is_implied) {
                self.outcomes[step.index] = step.outcome;
            }
            steps.iter().map(|step| step.index).collect()
        })
    }
}

/// Whether a change must stop a deployment of this kind first. A binding takes effect with its commit.
fn must_stop(world: World) -> bool {
    world != World::Binding
}

impl Executor {
    /// Runs the commands of one request, and returns their outcomes once they are durable and this shard's lanes
    /// follow them. It completes even if the caller is canceled.
    ///
    /// # Errors
    /// Those of the planner; [`CatalogError::ConfirmationRequired`]; [`StateError::OtherShard`] outside the controller shard.
    pub async fn apply(
        &self,
        principal: &Principal,
        commands: Vec<Command>,
        mode: Mode,
    ) -> Result<Vec<Outcome>, ApplyError> {
        self.spawn(principal, commands, mode, None).await
    }

    /// Like [`apply`](Self::apply), for one command.
    ///
    /// # Errors
    /// As `apply`.
    pub async fn apply_one(
        &self,
        principal: &Principal,
        command: impl Into<Command>,
        mode: Mode,
    ) -> Result<Outcome, Error> {
        let applied = self.apply(principal, vec![command.into()], mode).await;
        Ok(applied.map_err(|failure| *failure.error)?.swap_remove(0))
    }

    /// Checks commands as if they were the first in a cluster of this many shards. Changes nothing.
    ///
    /// # Errors
    /// As a dry run.
    pub async fn check_in_cluster(
        &self,
        principal: &Principal,
        commands: Vec<Command>,
        shards: NonZeroU16,
    ) -> Result<Vec<Outcome>, ApplyError> {
        self.spawn(principal, commands, Mode::DryRun, Some(shards.get())).await
    }

    /// Returns whether the deployment was paused or deleted.
    pub(crate) async fn maintain(
        &self,
        name: &DeploymentName,
        what: Maintenance,
    ) -> Result<bool, Error> {
        let outcome = self
            .apply_one(&Principal::Operator, Command::Maintain(name.clone(), what), Mode::Force)
            .await?;
        Ok(outcome.report.exists)
    }

    /// Boxed, since the revocation of a token makes requests of its own.
    fn spawn(
        &self,
        principal: &Principal,
        mut commands: Vec<Command>,
        mode: Mode,
        shards: Option<u16>,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, ApplyError>> {
        let catalog = self.catalog_for(&self.db.views.catalog(), &commands, shards);
        if shards.unwrap_or_else(|| self.db.directory.shard_count()) > 1 {
            planner::choose_spread(&catalog, &mut commands);
        }
        let outcomes = vec![Outcome::default(); commands.len()];
        let mut request = Request {
            principal: principal.clone(),
            commands,
            mode,
            shards,
            known: Known::default(),
            outcomes,
            has_committed: false,
        };
        let this = self.clone();
        Box::pin(run_to_completion(async move {
            match Box::pin(this.run(&mut request)).await {
                Ok(()) => Ok(request.outcomes),
                Err(failure) => Err(ApplyError { is_partial: request.has_committed, ..failure }),
            }
        }))
    }

    async fn run(&self, request: &mut Request) -> Result<(), ApplyError> {
        self.db.directory.require_controller()?;
        let quarantine = &self.db.quarantine;
        let damage = request.commands.iter().find_map(|command| match command.store() {
            PartitionId::TOKENS => quarantine.tokens(),
            PartitionId::SCHEDULES => quarantine.schedules(),
            _ => quarantine.everything(),
        });
        damage.map_or(Ok(()), |why| Err(Error::State(StateError::Quarantined(why.to_owned()))))?;

        let mut pending = vec![Vec::from_iter(0..request.commands.len())];
        let mut has_modules = false;
        while let Some(part) = pending.pop() {
            let plan = Box::pin(self.commit(request, &part)).await?;
            if let Some(count) = plan.first_commit.filter(|_| request.mode != Mode::DryRun) {
                pending.extend(request.split(plan, count));
                continue;
            }
            has_modules |= !plan.restarts(World::has_module).is_empty();
            let order = Vec::from_iter(plan.steps.iter().map(|step| step.index));
            for step in plan.steps {
                request.outcomes[step.index] = step.outcome;
            }
            if request.mode == Mode::DryRun {
                return Ok(());
            }
            Box::pin(self.commit_registry(request, order)).await?;
        }
        if has_modules {
            self.components.remove_unused().await;
        }
        Ok(())
    }

    /// Plans the commands at these positions. Commits their topics and deployments, unless this is a dry run or they
    /// exceed one commit.
    async fn commit(&self, request: &mut Request, part: &[usize]) -> Result<Plan, ApplyError> {
        let _change = self.supervisor.control.begin().await;
        let mut locked = BTreeSet::new();
        let mut locks = Vec::new();
        for _ in 0..CATALOG_TRIES_MAX {
            let revision = self.db.views.catalog().end();
            let plan = self.prepare(request, part).await?;
            if request.mode == Mode::DryRun || plan.first_commit.is_some() {
                return Ok(plan);
            }
            let stopped = plan.restarts(must_stop);
            if !stopped.is_subset(&locked) {
                locks.clear();
                locked.extend(stopped.iter().cloned());
                locks = self.reconciler.lock(&locked).await;
                if self.db.views.catalog().end() != revision {
                    continue;
                }
            }
            let has_changes = plan.steps.iter().any(|step| !step.changed.is_empty());
            let committed = match has_changes || !stopped.is_empty() {
                true => self.try_commit(request, part, &plan, &stopped).await,
                false => Ok(Some(plan)),
            };
            match committed {
                Ok(Some(mut plan)) => {
                    drop(locks);
                    request.has_committed |= has_changes;
                    self.finish(&mut plan).await;
                    return Ok(plan);
                }
                Err(error) if !matches!(&error, Error::State(error) if error.is_end_moved()) => {
                    return Err(error.into());
                }
                _ => {}
            }
        }
        Err(CatalogError::Conflict.into())
    }

    /// Stops the lanes, plans again and commits. Returns None, and changes nothing, if the new plan needs anything that
    /// was not prepared for the `expected` one.
    async fn try_commit(
        &self,
        request: &mut Request,
        part: &[usize],
        expected: &Plan,
        stopped: &BTreeSet<DeploymentName>,
    ) -> Result<Option<Plan>, Error> {
        let _ending = self.end_queues(expected)?;
        let wanted = Vec::from_iter(expected.steps.iter().filter_map(|step| step.start.clone()));
        let sources = Vec::from_iter(wanted.iter().flat_map(|(_, sources, _)| sources.clone()));
        let _hold = self.db.holds.hold_starts(sources).await;
        let mut starts = Starts::new();
        for (name, sources, from) in &wanted {
            self.reconciler
                .find_starts(&expected.catalog, name, sources, *from, &mut starts)
                .await?;
        }
        let is_prepared = |request: &Request, plan: &Plan| {
            plan.first_commit.is_none()
                && plan.restarts(must_stop).is_subset(stopped)
                && plan.steps.iter().filter_map(|step| step.start.as_ref()).eq(&wanted)
                && plan.steps.iter().all(|step| request.known.untried(step).is_none())
                && CatalogError::unless_accepted(&request.mode, plan.impacts()).is_ok()
        };
        let replan =
            |request: &Request, catalog: &CatalogCopy| match self.plan(request, part, catalog) {
                (Ok(mut plan), missing) if missing.is_empty() && is_prepared(request, &plan) => {
                    Ok((self.to_change(catalog, &mut plan, &starts)?, Some(plan)))
                }
                _ => Ok((CatalogChange::default(), None)),
            };
        let has_router = !expected.restarts(|world| world == World::Router).is_empty();
        let commit = async {
            self.measure_again(stopped, &mut request.known).await?;
            let _replays = self.reconciler.replays.lock_if(has_router).await;
            self.db.catalog_writer.change(|catalog| replan(request, catalog)).await
        };
        self.reconciler.while_stopped(stopped, &starts, Box::pin(commit)).await
    }

    /// The commit of a plan. Adds what only this shard's lanes show to its outcomes.
    fn to_change(
        &self,
        catalog: &Catalog,
        plan: &mut Plan,
        starts: &Starts,
    ) -> Result<CatalogChange, Error> {
        let mut transition = self.reconciler.transition(catalog, &plan.catalog, starts);
        for name in BTreeSet::from_iter(plan.steps.iter().flat_map(|step| &step.changed)) {
            transition.add(name)?;
        }
        let Transition { mut change, mut began, .. } = transition;
        change.class = plan.class();
        for step in &mut plan.steps {
            if let Some(deployed) = &mut step.outcome.report.deployed {
                deployed.start = began.remove(&deployed.name).unwrap_or_default();
            }
            for condition in &step.conditions {
                change.preconditions.extend(self.preconditions(catalog, condition)?);
                // After the preconditions, so that a record is either counted or rejects the commit.
                if let Condition::QueueIs(name, only) = condition {
                    step.outcome.ready = self.check_ready(name, *only)?;
                }
            }
        }
        Ok(change)
    }

    /// What the sequencer must check, so that a condition still holds at the commit.
    fn preconditions(
        &self,
        catalog: &Catalog,
        condition: &Condition,
    ) -> Result<Vec<Precondition>, Error> {
        let log = &self.db.log;
        let ends_at = |partition, end| Precondition::EndOffset { partition, end };
        Ok(match condition {
            Condition::TopicIsEmpty(name) => {
                let is_empty = |partition| ends_at(partition, log.start_offset(partition));
                self.db.topics.get(name)?.local_partitions().map(is_empty).collect()
            }
            Condition::QueueIs(name, only) if only.empty => {
                let lanes = self.db.views.lanes_of(catalog.existing(name)?.id).into_iter();
                lanes.map(|(lane, _)| ends_at(lane.source, log.end_offset(lane.source))).collect()
            }
            Condition::QueueIs(..) | Condition::QueueHasEnded(_) => Vec::new(),
        })
    }

    /// What follows a commit, without its locks.
    async fn finish(&self, plan: &mut Plan) {
        self.reconciler.refresh(plan.restarts(|world| !must_stop(world))).await;
        for step in &mut plan.steps {
            let Outcome { report, removal, .. } = &mut step.outcome;
            if !removal.topics.is_empty() {
                let (topics, bindings) =
                    (removal.topics.iter().join(","), removal.deployments.iter().join(","));
                tracing::info!(%topics, %bindings, "deleted topics with their bindings");
            }
            let Some(Deployed { name, version, digest, previous_version, start, .. }) =
                report.deployed.as_deref_mut()
            else {
                continue;
            };
            if *previous_version == Some(*version) {
                self.supervisor
                    .get(name)
                    .inspect(|running| running.sessions.touch(self.db.clock.now()));
                *start = self.reconciler.lane_starts(name);
            } else if let Some(digest) = digest {
                self.supervisor.modules.mark_deployed(*digest).await;
                tracing::info!(deployment = %name, version, %digest, "deployed");
            } else {
                tracing::debug!(deployment = %name, version, "deployed");
            }
        }
    }
}
