//! Decides what a request changes, without performing any IO.
//!
//! A request consists of *commands*, such as creating a topic. [`plan`] applies each command to a
//! copy of the catalog: it resolves patches, authorizes the result, places topics in shards and
//! lists the *impacts*, the destructive effects that the client must accept. The result for one
//! command is a *step*. Finally, the resulting catalog is validated as a whole. **Every change of a
//! definition passes here**, so the CLI, a project, a gateway and a dry run follow the same rules.

mod binding_dlq;
mod choices;
mod command;
pub mod corrections;
pub mod crons;
pub mod declarations;
mod deletions;
mod deployments;
pub mod erasure;
mod exchanges;
pub mod expiry;
mod impacts;
mod observed;
pub mod private;
pub mod secrets;
mod shards;
pub mod split;
pub mod tokens;
pub mod topics;
mod validation;
pub(crate) mod webhooks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use logmill_model::internal::{
    CatalogRecord, DeploymentRecord, ResourceName, TokenRecord, TopicRecord, VersionRecord,
};
use logmill_model::{
    BatchBuilder, CommitClass, CronName, DeploymentName, ModuleDigest, ModuleLimits, StartPosition,
    TokenName, TopicName, World,
};
use logmill_wire::{ChangeReport, CronEntry, Impact, Mode};

use crate::cascade::Removal;
use crate::limits::COMMIT_BYTES;
use crate::planner::declarations::{QueueState, RemoveIf};
use crate::{
    Catalog, DeploymentMeasure, Environment, Error, Facts, Measure, Principal, TopicMeasure,
};

pub use command::{Command, Maintenance};
pub use deletions::processed_losses;
pub use deployments::difference;
pub use observed::{Endpoints, Observed};
pub use shards::{choose_spread, in_cluster};

/// The maximum number of times that a command is tried. It limits the length of a chain of commands
/// in which each depends on a later one.
const PASSES_MAX: usize = 16;
/// The estimated size of one lane's cursor in a commit, in bytes.
const CURSOR_BYTES: usize = 256;

/// The changes that one request makes.
pub struct Plan {
    /// The catalog after all steps.
    pub catalog: Catalog,
    /// One step for each command, in the order in which they take effect.
    pub steps: Vec<Step>,
    /// If the steps are too large for one commit, the number of leading steps that fill a commit
    /// and leave a valid catalog. `None` if all steps go into one commit.
    pub first_commit: Option<usize>,
}

/// The changes that one command makes.
#[derive(Default)]
pub struct Step {
    /// The position of the command in its request.
    pub index: usize,
    pub outcome: Outcome,
    /// The topics and deployments that the command creates, changes or deletes.
    pub changed: BTreeSet<ResourceName>,
    /// The deployments that must restart or stop, each with its kind.
    pub(crate) restarts: BTreeMap<DeploymentName, World>,
    /// The deployment of which the command activates a version, its source topics, and the position
    /// at which its new lanes begin in them. Any other new lanes begin at offset 0.
    pub start: Option<(DeploymentName, Vec<TopicName>, StartPosition)>,
    /// Whether the command asks to delete a resource that an earlier step has already deleted
    /// together with another, so that nothing is left to do.
    pub is_implied: bool,
    /// The conditions that must still hold when the step is committed.
    pub conditions: Vec<Condition>,
    /// The module that must be instantiated successfully before the commit, if any.
    pub trial: Option<Trial>,
    /// The commit class that the step needs, which decides when a full disk rejects it. With
    /// `None`, the step is allowed on a full disk, so that an operator can free space.
    pub class: Option<CommitClass>,
    /// The cron entry that the command stores, or deletes if the entry is `None`.
    pub cron: Option<(CronName, Option<CronEntry>)>,
    /// The token that the command stores, or revokes if the record is `None`.
    pub token: Option<(TokenName, Option<TokenRecord>)>,
}

/// The result of a command.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// The part of the result that the client may see.
    pub report: ChangeReport,
    /// The resources that the command has deleted besides the one that it names.
    pub removal: Removal,
    /// For a queue that a client has removed, the number of records that had neither an outcome nor
    /// a lease. It is filled in at the commit.
    pub ready: u64,
    /// The queue that the command has created for an AMQP or SQS client, if any. Its count of
    /// waiting records, `ready`, is always 0.
    pub queue: Option<Box<QueueState>>,
}

/// A condition that cannot be checked against the catalog, and must hold when a step is committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    /// The topic has no records.
    TopicIsEmpty(TopicName),
    /// The queue is unused or empty, as far as the client that removes it requires.
    QueueIs(DeploymentName, RemoveIf),
    /// The queue is due for automatic deletion: its connection has closed, its last session has
    /// ended, or it was unused for too long.
    QueueHasEnded(DeploymentName),
}

/// A trial instance of a module, whose `init` function must succeed before the step is committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trial {
    pub digest: ModuleDigest,
    pub world: World,
    pub config: Vec<(String, String)>,
    pub limits: ModuleLimits,
}

/// Plans the commands of one request on behalf of `principal`. A command that fails is tried again
/// after the others, so their order matters only where several orders are valid.
///
/// # Errors
/// The position in `commands` and the error of the first command that is rejected.
pub fn plan(
    catalog: &Catalog,
    environment: Environment,
    facts: &dyn Facts,
    principal: &Principal,
    commands: &[&Command],
    mode: &Mode,
) -> Result<Plan, (usize, Error)> {
    let mut planner = Planner {
        before: catalog,
        environment,
        facts,
        principal,
        mode,
        catalog: catalog.clone(),
        next_id: environment.next_id,
        step: Step::default(),
        assesses: false,
        expected: commands.iter().filter_map(|command| command.defined_topic()).collect(),
        crons: None,
        tokens: None,
    };

    let mut steps = Vec::with_capacity(commands.len());
    let mut first_commit = None;
    let mut bytes = 0;
    let mut pending = Vec::from_iter(0..commands.len());
    // Preconditions come first: they belong to the first commit, and their failure explains any other.
    pending.sort_by_key(|index| !matches!(commands[*index], Command::Expect(_)));
    for pass in 1..=PASSES_MAX {
        let steps_before = steps.len();
        let mut failures = Vec::new();
        for index in std::mem::take(&mut pending) {
            match planner.try_command(index, commands[index]) {
                Ok(step) => steps.push(step),
                Err(error) => {
                    failures.push((index, error));
                    pending.push(index);
                    continue;
                }
            }

            if first_commit.is_none() && steps.len() < commands.len() {
                bytes += steps.last().map_or(0, |step| planner.commit_bytes(step));
                if bytes >= COMMIT_BYTES {
                    // If the catalog is not valid here, try again after another quarter of a commit.
                    bytes -= COMMIT_BYTES / 4;
                    first_commit = planner.validate(&steps).is_ok().then_some(steps.len());
                }
            }
        }

        // Report why a topic was not created, rather than that another command lacks it.
        let lacks_expected_topic = |error: &Error| match error {
            Error::UnknownTopic(topic) => planner.expected.contains(topic),
            _ => false,
        };
        let failure = failures.into_iter().min_by_key(|(_, error)| lacks_expected_topic(error));
        let Some(failure) = failure else { break };
        if steps.len() == steps_before || pass == PASSES_MAX {
            return Err(failure);
        }
    }

    planner.validate(&steps)?;
    Ok(Plan { catalog: planner.catalog, steps, first_commit })
}

impl Plan {
    /// Returns the impacts of all steps.
    pub fn impacts(&self) -> Vec<Impact> {
        self.steps.iter().flat_map(|step| step.outcome.report.impacts.iter().cloned()).collect()
    }

    /// Returns the deployments that must restart or stop, limited to the kinds for which `select`
    /// returns `true`.
    pub fn restarts(&self, select: impl Fn(World) -> bool) -> BTreeSet<DeploymentName> {
        let all = self.steps.iter().flat_map(|step| &step.restarts);
        all.filter(|(_, world)| select(**world)).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the class of the plan's commit: of the classes that its steps need, the one that a
    /// full disk rejects first.
    pub fn class(&self) -> CommitClass {
        let is_needed =
            |class: &CommitClass| self.steps.iter().any(|step| step.class == Some(*class));
        [CommitClass::Produce, CommitClass::Progress]
            .into_iter()
            .find(is_needed)
            .unwrap_or(CommitClass::Housekeeping)
    }
}

/// The state of planning one request. The submodules add a method for each kind of command.
struct Planner<'a> {
    /// The catalog before the request.
    before: &'a Catalog,
    environment: Environment,
    facts: &'a dyn Facts,
    principal: &'a Principal,
    mode: &'a Mode,
    /// The catalog after the changes so far.
    catalog: Catalog,
    /// The number for the ID of the next new topic or deployment.
    next_id: u64,
    /// The step of the current command, as far as it is built.
    step: Step,
    /// Whether the impacts of the current command are collected. They are not needed if the command
    /// or the request accepts all of them.
    assesses: bool,
    /// The topics that pending commands may create with settings of their own. Until then, no other
    /// command creates them implicitly.
    expected: BTreeSet<TopicName>,
    /// All cron entries after the changes so far, or `None` until their first use. They are not
    /// restored after a failure, so a command changes them only once it cannot fail.
    crons: Option<BTreeMap<CronName, CronEntry>>,
    /// All tokens after the changes so far, or `None` until their first use. They are not restored
    /// after a failure, so a command changes them only once it cannot fail.
    tokens: Option<BTreeMap<TokenName, Arc<TokenRecord>>>,
}

impl Planner<'_> {
    /// Plans the command at position `index` of the request, and returns its step. If the command
    /// fails, the catalog stays as it was.
    fn try_command(&mut self, index: usize, command: &Command) -> Result<Step, Error> {
        let own_mode = command.own_mode();
        if own_mode == Some(&Mode::DryRun) {
            return Err(Error::InvalidChange(
                "the mode of a single change cannot be dry_run; send the change in a catalog.apply with that mode"
                    .to_owned(),
            ));
        }

        let saved = (self.catalog.clone(), self.next_id);
        let defined = command.defined_topic().filter(|topic| self.expected.remove(topic));
        self.step = Step { index, ..Step::default() };
        self.assesses = match self.mode {
            Mode::DryRun => true,
            Mode::Apply { .. } => own_mode != Some(&Mode::Force),
            Mode::Force => false,
        };
        let planned = self.run(command).and_then(|()| self.align_corrections());
        if let Err(error) = planned.and_then(|()| self.require_retention_choice(command, &saved.0))
        {
            (self.catalog, self.next_id) = saved;
            self.expected.extend(defined);
            return Err(error);
        }

        self.assess_key_scopes(&saved.0);

        // A dry run reports every impact. Otherwise, the request must accept those that the command has not.
        if *self.mode != Mode::DryRun
            && let Some(own_mode) = own_mode
        {
            self.report().impacts.retain(|impact| !own_mode.accepts(impact));
        }
        Ok(std::mem::take(&mut self.step))
    }

    /// Applies a record to the planned catalog, and notes its resource as changed by the current
    /// step.
    fn put(&mut self, record: &CatalogRecord) {
        self.step.changed.insert(record.resource());
        self.catalog.apply(record);
    }

    /// Stores the record of a deployment, unless it is unchanged.
    fn put_deployment(&mut self, name: &DeploymentName, record: DeploymentRecord) {
        if self.catalog.deployment(name).is_none_or(|known| **known != record) {
            self.put(&CatalogRecord::Deployment(name.clone(), Some(record)));
        }
    }

    /// Notes that a deployment must restart, or stop if it is then deleted. Does nothing if there
    /// is no such deployment.
    fn restart(&mut self, name: &DeploymentName) {
        if let Some(record) = self.catalog.deployment(name) {
            self.step.restarts.insert(name.clone(), record.world);
        }
    }

    /// Returns the number for the ID of a new topic or deployment. No other resource ever gets it,
    /// because each new resource adds a record to the catalog, whose end offset is the next number.
    fn new_id(&mut self) -> u64 {
        self.step.class = Some(CommitClass::Produce);
        self.next_id += 1;
        self.next_id - 1
    }

    /// Returns a quantity of a topic, or 0 if the topic did not exist before the request.
    fn measure_topic(&self, name: &TopicName, measure: TopicMeasure) -> u64 {
        if self.before.topic(name).is_none() {
            return 0;
        }
        self.facts.measure(Measure::Topic(name.clone(), measure))
    }

    /// Returns a quantity of a deployment, or 0 if the deployment did not exist before the request.
    fn measure_deployment(&self, name: &DeploymentName, measure: DeploymentMeasure) -> u64 {
        if self.before.deployment(name).is_none() {
            return 0;
        }
        self.facts.measure(Measure::Deployment(name.clone(), measure))
    }

    /// Returns the report that the client gets for the current command.
    fn report(&mut self) -> &mut ChangeReport {
        &mut self.step.outcome.report
    }

    /// Returns a copy of a topic's planned definition, or [`Error::UnknownTopic`].
    fn topic(&self, name: &TopicName) -> Result<TopicRecord, Error> {
        let topic = self.catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
        Ok(TopicRecord::clone(topic))
    }

    /// Estimates the bytes that a step adds to a commit. It counts each changed resource both as it
    /// was before the request and as it is now.
    fn commit_bytes(&self, step: &Step) -> usize {
        step.changed
            .iter()
            .flat_map(|name| [stored_bytes(self.before, name), stored_bytes(&self.catalog, name)])
            .flatten()
            .sum()
    }
}

/// Estimates the bytes that a resource takes in a commit: the definition of a topic, or the active
/// version and the cursors of a deployment. Returns `None` if the catalog has no such resource.
fn stored_bytes(catalog: &Catalog, name: &ResourceName) -> Option<usize> {
    let encoded_bytes = |record: CatalogRecord| BatchBuilder::encoded_bytes(&record.encode());
    match name {
        ResourceName::Topic(name) => {
            let topic = TopicRecord::clone(catalog.topic(name)?);
            Some(encoded_bytes(CatalogRecord::Topic(name.clone(), Some(topic))))
        }
        ResourceName::Deployment(name) => {
            let version = VersionRecord::clone(catalog.active_version(name)?);
            let id = catalog.deployment(name)?.id;
            let lanes = catalog.lanes(id, version.settings.inputs()).len();
            let record = CatalogRecord::Version(name.clone(), 0, Some(version));
            Some(lanes * CURSOR_BYTES + encoded_bytes(record))
        }
    }
}

#[cfg(test)]
mod tests;
