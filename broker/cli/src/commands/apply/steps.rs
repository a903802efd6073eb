//! Turns a project into changes, and the broker's reports on them into steps. Pure.

use std::collections::{BTreeMap, HashMap, HashSet};

use anyhow::bail;
use logmill_client::{Error, ErrorCode};
use logmill_model::{Owner, RouteTarget, Timestamp, Update};
use logmill_wire::{
    Change, ChangeReport, DeploymentDescription, DeploymentStatus, Impact, ReplayDescription, ops,
};

use super::resources::{Desired, Kind, Live, Resource};
use crate::Result;
use crate::confirm::with_new_impacts;
use crate::quantity::{counted, format_time};

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Options {
    /// Whether to delete owned resources that are not declared.
    pub(super) prune: bool,
    /// Whether to upload new components, so that the broker checks them.
    pub(super) uploads: bool,
    /// The size of a cluster in which the project must be valid too.
    pub(super) shards: Option<u16>,
    /// The period on which changed consumers are replayed.
    pub(super) check_last_ms: Option<u64>,
    /// Whether a new version resumes a paused module, unless the file pauses it.
    pub(super) resumes_changed_modules: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Change,
    Delete,
}

/// The creation, change or deletion of one resource.
pub(super) struct Step<'a> {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// None for a deletion.
    pub(super) resource: Option<&'a Resource>,
    pub(super) change: Change,
    /// The result of its dry run.
    pub(super) plan: ChangeReport,
    /// Whether its module differs from the deployed one.
    pub(super) has_new_component: bool,
    /// The state that the deployment is resumed from, if it is.
    pub(super) resume: Option<(DeploymentStatus, ops::ModuleResume)>,
    /// The owner of a declared resource, if that is another project or environment.
    other_owner: Option<Owner>,
    note: Option<String>,
    /// The dry run of a changed consumer.
    pub(super) replay: Option<ReplayDescription>,
}

impl<'a> Step<'a> {
    fn new(kind: Kind, name: &str, change: Change) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            resource: None,
            change,
            plan: ChangeReport::default(),
            has_new_component: false,
            resume: None,
            other_owner: None,
            note: None,
            replay: None,
        }
    }

    pub(super) fn action(&self) -> Action {
        match (self.resource, self.plan.exists) {
            (None, _) => Action::Delete,
            (Some(_), false) => Action::Create,
            (Some(_), true) => Action::Change,
        }
    }

    /// The effects that need confirmation, as phrases that start with a verb.
    pub(super) fn consequences(&self) -> Vec<String> {
        let counts = self.replay.as_ref().map(|replay| &replay.counts);
        let differences = counts.map(|counts| counts.differences - counts.state_failures);
        let outcomes = differences.filter(|count| *count > 0).map(|count| {
            let records = counted(count, "replayed record");
            format!("deploy a version of {} that handles {records} differently", self.name)
        });
        let failures = counts
            .filter(|counts| counts.state_failures > 0)
            .map(|_| format!("deploy a version of {} that fails on the current state", self.name));
        let unchecked = self.replay.as_ref().filter(|replay| replay.is_all_removed()).map(|_| {
            format!(
                "deploy a version of {} unchecked, because retention removed the latest records",
                self.name
            )
        });
        let impacts = Some(Impact::join(&self.plan.impacts)).filter(|text| !text.is_empty());
        impacts.into_iter().chain(outcomes).chain(failures).chain(unchecked).collect()
    }
}

/// A valid plan for a project.
pub(super) struct Changes<'a> {
    pub(super) steps: Vec<Step<'a>>,
    /// The number of declared resources without a step.
    pub(super) unchanged: usize,
    /// The owned resources that are neither declared nor deleted.
    pub(super) undeclared: Vec<(Kind, String)>,
    /// Findings that cause no step.
    pub(super) notes: Vec<String>,
}

/// A step for each declared resource, and the deletion of each owned one that is not declared.
pub(super) fn propose<'a>(
    desired: &'a Desired,
    live: &Live,
    options: Options,
    now: Timestamp,
) -> Result<(Vec<Step<'a>>, Vec<Step<'a>>)> {
    let own = desired.owner.as_ref();
    let owners: HashMap<_, _> =
        live.resources().filter_map(|(kind, name, owner)| Some(((kind, name), owner?))).collect();
    let deployments: HashMap<_, _> = live
        .deployments
        .iter()
        .map(|found| ((Kind::from(found.world), found.name.as_str()), found))
        .collect();
    let new = desired
        .resources
        .iter()
        .filter(|resource| resource.kind == Kind::Topic)
        .map(|topic| topic.name.as_str());
    let topics = live.topics.iter().map(|topic| topic.name.as_str()).chain(new).collect();
    let mut declared = HashSet::new();
    let mut steps = Vec::new();
    for resource in &desired.resources {
        let key = (resource.kind, resource.name.as_str());
        declared.insert(key);
        let deployed = deployments.get(&key).copied();
        let other_owner =
            owners.get(&key).copied().filter(|owner| own.is_some_and(|own| own != *owner));
        // Without an owner, the broker also compares a resource of another project.
        let owner = own.filter(|_| other_owner.is_none()).cloned();
        let change = resource.change(owner.clone());
        let resume =
            deployed.filter(|found| may_resume(resource, found.state, options)).map(|found| {
                (
                    found.state,
                    ops::ModuleResume { name: found.name.clone(), skip_lost: false, owner },
                )
            });
        steps.push(Step {
            resource: Some(resource),
            other_owner: other_owner.cloned(),
            has_new_component: resource.deploy().and_then(|request| request.digest)
                != deployed.and_then(|found| found.digest),
            resume,
            note: missing_route(resource, &topics)
                .or_else(|| note(resource, deployed, live, now))
                .or_else(|| confinement(resource, desired, deployed, live, options)),
            ..Step::new(resource.kind, &resource.name, change)
        });
    }
    let undeclared = live.resources().filter(|(kind, name, owner)| {
        own.is_some() && *owner == own && !declared.contains(&(*kind, *name))
    });
    let deletions = undeclared.map(|(kind, name, owner)| deletion(kind, name, owner.cloned()));
    Ok((steps, deletions.collect::<Result<_>>()?))
}

/// The broker checks the owner, since the resource may be replaced after the plan.
fn deletion<'a>(kind: Kind, name: &str, owner: Option<Owner>) -> Result<Step<'a>> {
    let change = match kind {
        Kind::Topic => ops::TopicDelete { topic: name.parse()?, owner }.into(),
        Kind::Module | Kind::Queue | Kind::Binding | Kind::Webhook => {
            ops::ModuleDelete { name: name.parse()?, owner, discards_messages: false }.into()
        }
        Kind::Cron => ops::CronDelete { name: name.parse()?, owner }.into(),
        Kind::Token => ops::TokenRevoke { name: name.parse()?, owner }.into(),
    };
    Ok(Step::new(kind, name, change))
}

/// The change of each step, and then their resumes.
pub(super) fn changes(steps: &[Step<'_>]) -> Vec<Change> {
    let resumes = steps.iter().filter_map(|step| Some(step.resume.clone()?.1.into()));
    steps.iter().map(|step| step.change.clone()).chain(resumes).collect()
}

/// Adds the responsible step to the rejection of their [`changes`].
pub(super) fn locate(steps: &[Step<'_>], error: Error) -> anyhow::Error {
    let mut all = steps.iter().chain(steps.iter().filter(|step| step.resume.is_some()));
    let step = match error {
        Error::Rejected { code, index: Some(index), .. } if code != ErrorCode::OtherShard => {
            all.nth(index as usize)
        }
        _ => None,
    };
    let Some(step) = step else { return with_new_impacts(error) };
    let context = match (step.resource, &step.other_owner) {
        (None, _) => format!("cannot prune {} {}", step.kind, step.name),
        (Some(resource), Some(other)) => format!("{resource}, which belongs to {other}"),
        (Some(resource), None) if error.code() == Some(ErrorCode::UnknownTopic) => {
            format!("{resource} needs a topic that no [[topic]] table declares")
        }
        (Some(resource), None) => resource.to_string(),
    };
    anyhow::Error::new(error).context(context)
}

/// Keeps the steps that change anything, given the dry run of their [`changes`].
pub(super) fn decide<'a>(
    proposed: Vec<Step<'a>>,
    reports: Vec<ChangeReport>,
    undeclared: Vec<Step<'_>>,
) -> Result<Changes<'a>> {
    let total = proposed.len();
    let mut steps = Vec::new();
    let mut notes = Vec::new();
    let mut shared = BTreeMap::<String, u64>::new();
    for (step, plan) in proposed.into_iter().zip(reports) {
        let mut step = Step { plan, ..step };
        let Some(resource) = step.resource else {
            steps.push(step);
            continue;
        };
        let is_unchanged = step.plan.is_unchanged();
        step.resume.take_if(|(state, _)| {
            is_unchanged && *state == DeploymentStatus::Paused && resource.paused.is_none()
        });
        notes.extend(step.note.take().filter(|_| step.resume.is_none()));
        match (&step.other_owner, is_unchanged && step.resume.is_none()) {
            (Some(owner), true) => *shared.entry(owner.to_string()).or_default() += 1,
            (Some(owner), false) => bail!(
                "{resource}: it differs, and belongs to {owner}; change it in that project and environment, or use another name"
            ),
            (None, true) => {}
            (None, false) => steps.push(step),
        }
    }
    notes.extend(shared.iter().map(|(owner, count)| {
        let resources = counted(*count, "declared resource");
        format!("{owner} owns {resources}, which this project and environment cannot change")
    }));
    let undeclared = Vec::from_iter(undeclared.into_iter().map(|step| (step.kind, step.name)));
    notes.extend(undeclared.iter().map(|(kind, name)| {
        format!("{kind} {name} is no longer declared; `logmill apply --prune` deletes it")
    }));
    Ok(Changes { unchanged: total - steps.len(), steps, undeclared, notes })
}

/// Whether a deployment is resumed if it changes. A pause stays unless the file ends it.
fn may_resume(resource: &Resource, state: DeploymentStatus, options: Options) -> bool {
    match (state, resource.paused) {
        (DeploymentStatus::Running | DeploymentStatus::Compiling, _) | (_, Some(true)) => false,
        (DeploymentStatus::Failed, _) | (DeploymentStatus::Paused, Some(false)) => true,
        (DeploymentStatus::Paused, None) => {
            options.resumes_changed_modules && resource.kind == Kind::Module
        }
    }
}

/// Points out a resource that matches its declaration, but does not work.
fn note(
    resource: &Resource,
    deployed: Option<&DeploymentDescription>,
    live: &Live,
    now: Timestamp,
) -> Option<String> {
    let Resource { kind, name, .. } = resource;
    if *kind == Kind::Token {
        let token = live.tokens.iter().find(|token| token.name.as_str() == name)?;
        let expired = format_time(token.expires_ts.filter(|expires| *expires <= now)?);
        return Some(format!(
            "token {name} expired at {expired}; for a new one, run `logmill token revoke {name}` and apply again"
        ));
    }
    let deployment = deployed?;
    let reason = deployment.reason.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
    (deployment.state == DeploymentStatus::Paused && resource.paused.is_none())
        .then(|| format!("{kind} {name} stays paused{reason}; `paused = false` resumes it"))
}

/// Points out a new topic or module that a cluster cannot spread, because it deduplicates across record keys.
fn confinement(
    resource: &Resource,
    desired: &Desired,
    deployed: Option<&DeploymentDescription>,
    live: &Live,
    options: Options,
) -> Option<String> {
    let Resource { kind, name, .. } = resource;
    let exists = || {
        deployed.is_some()
            || (*kind == Kind::Topic && live.topics.iter().any(|topic| topic.name.as_str() == name))
    };
    let is_unspread = |source: &logmill_model::TopicName| {
        let mut named = desired.resources.iter().filter(|other| other.name == source.as_str());
        named.any(|other| match other.change(None) {
            Change::TopicDefine(spec) => spec.placement.spread == Some(false),
            _ => false,
        })
    };
    let key = match resource.change(None) {
        Change::TopicDefine(spec)
            if spec.policy.dedupes_topic_wide() && spec.placement.spread.is_none() =>
        {
            "dedupe_scope"
        }
        Change::ModuleDeploy(deploy)
            if deploy.0.patch.claims_topic_wide(&deploy.0.name)
                && !deploy.0.patch.on.iter().flatten().any(is_unspread) =>
        {
            "idempotency_scope"
        }
        _ => return None,
    };
    let applies =
        options.shards.map_or_else(|| live.has_several_shards && !exists(), |count| count > 1);
    applies.then(|| format!("{kind} {name} deduplicates across all keys, which confines it to one broker; if duplicates have the same record key, set `{key} = \"key\"`"))
}

/// Points out a route to a topic that is not among these.
fn missing_route(queue: &Resource, topics: &HashSet<&str>) -> Option<String> {
    let Update::Set(route) = queue.deploy()?.patch.route.as_ref()? else { return None };
    let RouteTarget::Topic(topic) = &route.target else { return None };
    (!topics.contains(topic.as_str())).then(|| format!("queue {} drops its failed records while topic {topic} does not exist; declare it in a [[topic]] table", queue.name))
}
