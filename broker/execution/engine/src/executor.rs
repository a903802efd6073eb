//! Executes requests that change definitions: topics, deployments, cron entries and tokens.
//!
//! A *request* is a list of *commands*. The [planner](logmill_catalog::planner), a pure function,
//! validates them and returns a *plan* with one *step* per command. The executor gathers the
//! *facts* that the planner needs, such as a module's exports, commits the plan, and has the
//! reconciler restart the affected lanes.
//!
//! A request is planned twice. The first time takes no lock, so that slow facts delay no other
//! request and a rejection interrupts no lane. The second time holds the lock of the catalog.
//! **Only the second plan is committed**, so concurrent requests are serializable.

pub(crate) mod binding_dlqs;
pub(crate) mod breaker;
mod facts;
pub(crate) mod lifetimes;
mod measure;
mod private;
mod registry;

use std::collections::BTreeSet;
mod release;
mod secrets;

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
use crate::executor::facts::GatheredFacts;
use crate::groups::Groups;
use crate::limits::INLINE_COMMANDS_MAX;
use crate::reconciler::transition::Transition;
use crate::reconciler::{Reconciler, Starts, run_to_completion};
use crate::{CatalogError, Error, Options, Principal, StateError};

/// Creates, changes and deletes topics, deployments, cron entries and tokens. Clones share their
/// state.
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

/// The failure of a request to change definitions.
#[derive(Debug)]
pub struct ApplyError {
    /// The index of the rejected command in the request, or `None` if no single command caused the
    /// failure.
    pub index: Option<usize>,
    /// Why the request has failed.
    pub error: Box<Error>,
    /// Whether some of the request's changes were committed before the failure. A large request
    /// takes several commits.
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

/// A request that is being executed, with its progress so far.
struct Request {
    principal: Principal,
    commands: Vec<Command>,
    mode: Mode,
    /// The number of shards that a dry run assumes, or `None` to use the actual cluster.
    shards: Option<u16>,
    facts: GatheredFacts,
    /// The outcome of each command, by its index. Holds the default until the command is done.
    outcomes: Vec<Outcome>,
    /// Whether any change of the request has been committed.
    has_committed: bool,
}

impl Request {
    /// Splits a plan that exceeds one commit after its first `count` steps. Returns the indexes of
    /// the commands as `[later, earlier]`, which is the order for pushing them onto a stack.
    ///
    /// A deletion that an earlier command already implies is in neither list. Its outcome is stored
    /// right away.
    fn split(&mut self, mut plan: Plan, count: usize) -> [Vec<usize>; 2] {
        [plan.steps.split_off(count), plan.steps].map(|mut steps| {
            for step in steps.extract_if(.., |step| step.is_implied) {
                self.outcomes[step.index] = step.outcome;
            }
            steps.iter().map(|step| step.index).collect()
        })
    }
}

/// Returns whether a deployment of this kind must be stopped before it is changed. Only a binding
/// need not be: it takes effect with its commit.
fn must_stop(world: World) -> bool {
    world != World::Binding
}

impl Executor {
    /// Executes the commands of one request. Returns their outcomes, in the same order, once the
    /// changes are durable and this shard's lanes have applied them. The request completes even if
    /// the caller is canceled.
    ///
    /// # Errors
    /// Any error with which the planner rejects a command; [`CatalogError::ConfirmationRequired`]
    /// if `mode` does not accept an impact; [`StateError::OtherShard`] outside the controller
    /// shard.
    pub async fn apply(
        &self,
        principal: &Principal,
        commands: Vec<Command>,
        mode: Mode,
    ) -> Result<Vec<Outcome>, ApplyError> {
        self.spawn(principal, commands, mode, None).await
    }

    /// Executes a request with a single command.
    ///
    /// # Errors
    /// The same as for [`apply`](Self::apply).
    pub async fn apply_one(
        &self,
        principal: &Principal,
        command: impl Into<Command>,
        mode: Mode,
    ) -> Result<Outcome, Error> {
        let applied = self.apply(principal, vec![command.into()], mode).await;
        Ok(applied.map_err(|failure| *failure.error)?.swap_remove(0))
    }

    /// Does a dry run of `commands` as if they were the first request in a cluster with `shards`
    /// shards. Changes nothing.
    ///
    /// # Errors
    /// The same as for a dry run of [`apply`](Self::apply).
    pub async fn check_in_cluster(
        &self,
        principal: &Principal,
        commands: Vec<Command>,
        shards: NonZeroU16,
    ) -> Result<Vec<Outcome>, ApplyError> {
        self.spawn(principal, commands, Mode::DryRun, Some(shards.get())).await
    }

    /// Applies a change that the broker itself makes to a deployment, with an operator's rights.
    /// Returns whether that paused or deleted the deployment.
    pub(crate) async fn maintain(
        &self,
        name: &DeploymentName,
        maintenance: Maintenance,
    ) -> Result<bool, Error> {
        let command = Command::Maintain(name.clone(), maintenance);
        let outcome = self.apply_one(&Principal::Operator, command, Mode::Force).await?;
        Ok(outcome.report.exists)
    }

    /// Returns a future that executes a request in a task of its own, so that it completes even if
    /// the future is dropped. `shards` is the cluster size that a dry run assumes.
    ///
    /// The future is boxed because it is recursive: revoking a token makes further requests.
    fn spawn(
        &self,
        principal: &Principal,
        commands: Vec<Command>,
        mode: Mode,
        shards: Option<u16>,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, ApplyError>> {
        let is_large = commands.len() > INLINE_COMMANDS_MAX;

        let outcomes = vec![Outcome::default(); commands.len()];
        let mut request = Request {
            principal: principal.clone(),
            commands,
            mode,
            shards,
            facts: GatheredFacts::default(),
            outcomes,
            has_committed: false,
        };

        let this = self.clone();
        let running = Box::pin(async move {
            let catalog = this.catalog_for(&this.db.views.catalog(), &request.commands, shards);
            if shards.unwrap_or_else(|| this.db.directory.shard_count()) > 1 {
                planner::choose_spread(&catalog, &mut request.commands);
            }
            drop(catalog);
            match Box::pin(this.run(&mut request)).await {
                Ok(()) => Ok(request.outcomes),
                Err(failure) => Err(ApplyError { is_partial: request.has_committed, ..failure }),
            }
        });
        Box::pin(run_to_completion(async move {
            logmill_task::offload_if(is_large, running).await.map_err(StateError::from)?
        }))
    }

    /// Executes a request, in several commits if it exceeds one, and stores the outcomes in
    /// `request`.
    async fn run(&self, request: &mut Request) -> Result<(), ApplyError> {
        self.db.directory.require_controller()?;
        let quarantine = &self.db.quarantine;
        let damage = request.commands.iter().find_map(|command| match command.store() {
            PartitionId::TOKENS => quarantine.tokens(),
            PartitionId::SCHEDULES => quarantine.schedules(),
            _ => quarantine.everything(),
        });
        if let Some(why) = damage {
            return Err(StateError::Quarantined(why.to_owned()).into());
        }

        // A stack of parts, each a list of command indexes. A part that is too large is split.
        let mut pending = vec![Vec::from_iter(0..request.commands.len())];
        let mut has_modules = false;
        while let Some(part) = pending.pop() {
            let plan = Box::pin(self.commit(request, &part)).await?;
            if let Some(count) = plan.first_commit
                && request.mode != Mode::DryRun
            {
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

    /// Plans the commands whose indexes are in `part`, commits their topics and deployments, and
    /// returns the plan. Commits nothing in a dry run, or if the plan exceeds one commit.
    ///
    /// Starts over if a concurrent change invalidates the plan, and fails with
    /// [`CatalogError::Conflict`] after [`CATALOG_TRIES_MAX`] tries.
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
                // Release all locks first, since they must be taken in the order of their names.
                locks.clear();
                locked.extend(stopped.iter().cloned());
                locks = self.reconciler.lock(&locked).await;
                if self.db.views.catalog().end() != revision {
                    continue;
                }
            }

            let has_changes = plan.steps.iter().any(|step| !step.changed.is_empty());
            let committed = if has_changes || !stopped.is_empty() {
                self.try_commit(request, part, &plan, &stopped).await
            } else {
                Ok(Some(plan))
            };
            match committed {
                Ok(Some(mut plan)) => {
                    drop(locks);
                    request.has_committed |= has_changes;
                    self.finish(&mut plan).await;
                    return Ok(plan);
                }
                // The plan is outdated, so try again.
                Ok(None) => {}
                Err(Error::State(error)) if error.is_end_moved() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(CatalogError::Conflict.into())
    }

    /// Stops the lanes of the deployments in `stopped`, plans again under the catalog's lock, and
    /// commits and returns that plan. The caller holds the locks of those deployments.
    ///
    /// Returns `None`, and commits nothing, if the new plan needs anything that was not prepared
    /// for the `expected` one, such as another fact or another stopped deployment.
    async fn try_commit(
        &self,
        request: &mut Request,
        part: &[usize],
        expected: &Plan,
        stopped: &BTreeSet<DeploymentName>,
    ) -> Result<Option<Plan>, Error> {
        let _ending = self.end_queues(expected)?;

        // Resolve where new lanes start. The hold keeps those records until the cursors are
        // committed.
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
                && plan.steps.iter().all(|step| request.facts.pending_trial(step).is_none())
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
            self.measure_again(stopped, &mut request.facts).await?;
            let _replays = self.reconciler.replays.lock_if(has_router).await;
            self.db.catalog_writer.change(|catalog| replan(request, catalog)).await
        };
        self.reconciler.while_stopped(stopped, &starts, Box::pin(commit)).await
    }

    /// Converts a plan into the commit that applies it to `catalog`. Also completes the plan's
    /// outcomes with what only this shard knows: where lanes start, and how many records a removed
    /// queue had ready.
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

        let Transition { mut change, mut start_offsets, .. } = transition;
        change.class = plan.class();
        for step in &mut plan.steps {
            if let Some(deployed) = &mut step.outcome.report.deployed {
                deployed.start = start_offsets.remove(&deployed.name).unwrap_or_default();
            }
            for condition in &step.conditions {
                change.preconditions.extend(self.preconditions(catalog, condition)?);
                // Count after the preconditions, so that a new record either is counted or fails
                // the commit.
                if let Condition::QueueIs(name, only) = condition {
                    step.outcome.ready = self.check_ready(name, *only)?;
                }
            }
        }
        Ok(change)
    }

    /// Returns the preconditions that the sequencer must check, so that a plan's `condition` still
    /// holds when it is committed.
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

    /// Does the work that follows the commit of a plan, after the locks are released: reloads the
    /// changed bindings, logs the changes, and reports the lane positions of deployments whose
    /// version is unchanged.
    async fn finish(&self, plan: &mut Plan) {
        self.reconciler.refresh(plan.restarts(|world| !must_stop(world))).await;
        for step in &mut plan.steps {
            let Outcome { report, removal, .. } = &mut step.outcome;
            if !removal.topics.is_empty() {
                let topics = removal.topics.iter().join(",");
                let bindings = removal.deployments.iter().join(",");
                tracing::info!(%topics, %bindings, "deleted topics with their bindings");
            }

            let Some(Deployed { name, version, digest, previous_version, start, .. }) =
                report.deployed.as_deref_mut()
            else {
                continue;
            };
            if *previous_version == Some(*version) {
                if let Some(running) = self.supervisor.get(name) {
                    running.sessions.touch(self.db.clock.now());
                }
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
