//! Decides what a request changes. Pure.
//!
//! [`plan`] applies each command to a copy of the catalog: it resolves patches, authorizes the result, places topics
//! and lists the impacts. It then validates the resulting catalog. **Every change of a definition passes here**, so a
//! command, a project, a gateway and a dry run follow the same rules.

mod command;
pub mod corrections;
pub mod crons;
pub mod declarations;
mod deletions;
mod deployments;
mod exchanges;
pub mod expiry;
mod impacts;
mod observed;
pub mod private;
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

/// How often a command is tried, which bounds the length of a chain of dependencies in reverse order.
const PASSES_MAX: usize = 16;
/// An estimate for a cursor.
const CURSOR_BYTES: usize = 256;

/// What a request changes.
pub struct Plan {
    /// The resulting catalog.
    pub catalog: Catalog,
    /// One for each command, in the order in which they take effect.
    pub steps: Vec<Step>,
    /// If they exceed one commit, the number of the first steps that fill one and leave a valid catalog.
    pub first_commit: Option<usize>,
}

/// What one command changes.
#[derive(Default)]
pub struct Step {
    /// The position of the command in its request.
    pub index: usize,
    pub outcome: Outcome,
    /// The topics and deployments that it creates, changes or deletes.
    pub changed: BTreeSet<ResourceName>,
    /// The deployments that must restart or end, each with its kind.
    pub(crate) restarts: BTreeMap<DeploymentName, World>,
    /// Where the new lanes of a deployment begin in these sources. Any others begin at offset 0.
    pub start: Option<(DeploymentName, Vec<TopicName>, StartPosition)>,
    /// Whether it is the deletion of what an earlier step has deleted.
    pub is_implied: bool,
    pub conditions: Vec<Condition>,
    pub trial: Option<Trial>,
    /// The disk space that it needs. Without any, it is allowed on a full disk, so that an operator can free space.
    pub class: Option<CommitClass>,
    /// The cron entry that it stores or deletes.
    pub cron: Option<(CronName, Option<CronEntry>)>,
    /// The token that it stores or revokes.
    pub token: Option<(TokenName, Option<TokenRecord>)>,
}

/// The result of a command.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// The part that its client may see.
    pub report: ChangeReport,
    /// What it has deleted besides its own resource.
    pub removal: Removal,
    /// The number of ready records of a queue that its client has removed.
    pub ready: u64,
    /// The queue that a declaration has created. Its records are not counted.
    pub queue: Option<Box<QueueState>>,
}

/// What must hold at the commit, although the catalog does not show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    /// The topic has no records.
    TopicIsEmpty(TopicName),
    /// The queue is as its client requires.
    QueueIs(DeploymentName, RemoveIf),
    /// The lifetime of the queue is over.
    QueueHasEnded(DeploymentName),
}

/// An instance whose `init` must succeed before the commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trial {
    pub digest: ModuleDigest,
    pub world: World,
    pub config: Vec<(String, String)>,
    pub limits: ModuleLimits,
}

/// Plans the commands of one request. A command that fails is tried again after the others, so their order matters
/// only where several orders are valid.
///
/// # Errors
/// The position and the error of the first command that is rejected.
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
    // A precondition belongs to the first commit, and its failure explains any other.
    pending.sort_by_key(|index| !matches!(commands[*index], Command::Expect(_)));
    for pass in 1..=PASSES_MAX {
        let done = steps.len();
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
                    bytes -= COMMIT_BYTES / 4;
                    first_commit = planner.validate(&steps).is_ok().then_some(steps.len());
                }
            }
        }
        // Report why a topic was not created, rather than that another command lacks it.
        let failure = failures.into_iter().min_by_key(|(_, error)| matches!(error, Error::UnknownTopic(topic) if planner.expected.contains(topic)));
        match failure {
            Some(failure) if steps.len() == done || pass == PASSES_MAX => return Err(failure),
            Some(_) => {}
            None => break,
        }
    }
    planner.validate(&steps)?;
    Ok(Plan { catalog: planner.catalog, steps, first_commit })
}

impl Plan {
    /// The impacts of all steps.
    pub fn impacts(&self) -> Vec<Impact> {
        self.steps.iter().flat_map(|step| step.outcome.report.impacts.iter().cloned()).collect()
    }

    /// The deployments that must restart or end, if their kind is selected.
    pub fn restarts(&self, select: impl Fn(World) -> bool) -> BTreeSet<DeploymentName> {
        let all = self.steps.iter().flat_map(|step| &step.restarts);
        all.filter(|(_, world)| select(**world)).map(|(name, _)| name.clone()).collect()
    }

    /// The class of its commit.
    pub fn class(&self) -> CommitClass {
        let is_needed =
            |class: &CommitClass| self.steps.iter().any(|step| step.class == Some(*class));
        [CommitClass::Produce, CommitClass::Progress]
            .into_iter()
            .find(is_needed)
            .unwrap_or(CommitClass::Housekeeping)
    }
}

struct Planner<'a> {
    /// The catalog before the request.
    before: &'a Catalog,
    environment: Environment,
    facts: &'a dyn Facts,
    principal: &'a Principal,
    mode: &'a Mode,
    /// The catalog after the changes so far.
    catalog: Catalog,
    next_id: u64,
    /// That of the current command.
    step: Step,
    /// Whether the impacts of the current command are determined.
    assesses: bool,
    /// The topics that later commands may create, and that none creates implicitly until then.
    expected: BTreeSet<TopicName>,
    /// Loaded on first use. A command changes these two only once it cannot fail.
    crons: Option<BTreeMap<CronName, CronEntry>>,
    tokens: Option<BTreeMap<TokenName, Arc<TokenRecord>>>,
}

impl Planner<'_> {
    /// Changes nothing if it fails.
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
        if let Err(error) = self.run(command).and_then(|()| self.align_corrections()) {
            (self.catalog, self.next_id) = saved;
            self.expected.extend(defined);
            return Err(error);
        }

        // A dry run reports every impact. Otherwise, the request must accept those that the command has not.
        if *self.mode != Mode::DryRun
            && let Some(own_mode) = own_mode
        {
            self.report().impacts.retain(|impact| !own_mode.accepts(impact));
        }
        Ok(std::mem::take(&mut self.step))
    }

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

    fn restart(&mut self, name: &DeploymentName) {
        self.step
            .restarts
            .extend(self.catalog.deployment(name).map(|record| (name.clone(), record.world)));
    }

    /// A number that no other resource ever gets, because each new one adds a record to the catalog.
    fn new_id(&mut self) -> u64 {
        self.step.class = Some(CommitClass::Produce);
        self.next_id += 1;
        self.next_id - 1
    }

    fn of_topic(&self, name: &TopicName, what: TopicMeasure) -> u64 {
        self.before
            .topic(name)
            .map_or(0, |_| self.facts.measure(Measure::Topic(name.clone(), what)))
    }

    fn of_deployment(&self, name: &DeploymentName, what: DeploymentMeasure) -> u64 {
        self.before
            .deployment(name)
            .map_or(0, |_| self.facts.measure(Measure::Deployment(name.clone(), what)))
    }

    fn report(&mut self) -> &mut ChangeReport {
        &mut self.step.outcome.report
    }

    fn topic(&self, name: &TopicName) -> Result<TopicRecord, Error> {
        let topic = self.catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
        Ok(TopicRecord::clone(topic))
    }

    /// The size of what a step adds to a commit, roughly.
    fn commit_bytes(&self, step: &Step) -> usize {
        let bytes = |record: CatalogRecord| BatchBuilder::encoded_bytes(&record.encode());
        let of = |catalog: &Catalog, name: &ResourceName| match name {
            ResourceName::Topic(name) => Some(bytes(CatalogRecord::Topic(
                name.clone(),
                Some(TopicRecord::clone(catalog.topic(name)?)),
            ))),
            ResourceName::Deployment(name) => {
                let version = VersionRecord::clone(catalog.active_version(name)?);
                let lanes =
                    catalog.lanes(catalog.deployment(name)?.id, version.settings.inputs()).len();
                Some(
                    lanes * CURSOR_BYTES
                        + bytes(CatalogRecord::Version(name.clone(), 0, Some(version))),
                )
            }
        };
        step.changed
            .iter()
            .flat_map(|name| [of(self.before, name), of(&self.catalog, name)])
            .flatten()
            .sum()
    }
}

#[cfg(test)]
mod tests;
