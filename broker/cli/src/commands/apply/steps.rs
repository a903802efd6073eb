//! Decides the steps of `logmill apply`, without any I/O.
//!
//! A *step* creates, changes or deletes one resource. [`propose`] makes one for every declared
//! resource, the broker reports their effects in a dry run, and [`decide`] keeps those that change
//! anything. A resource's *owner* is the project and environment that created it. A *note* is a
//! hint for the user that causes no step.

use std::collections::{BTreeMap, HashMap, HashSet};

use anyhow::bail;
use logmill_client::{Error, ErrorCode};
use logmill_model::{Owner, RouteTarget, Timestamp, TopicName, Update, counted};
use logmill_wire::{
    Change, ChangeReport, DeploymentDescription, DeploymentStatus, Impact, ReplayDescription, ops,
};

use super::resources::{Desired, Kind, Live, Resource};
use crate::Result;
use crate::confirm::with_new_impacts;
use crate::quantity::format_time;

/// The options that determine how a project is planned.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Options {
    /// Whether to delete owned resources that are not declared.
    pub(super) prune: bool,
    /// Whether to upload the `.wasm` files of changed modules before the dry run, so that the
    /// broker checks them.
    pub(super) uploads: bool,
    /// The number of shards of an empty cluster in which the project must be valid too.
    pub(super) shards: Option<u16>,
    /// The period of recent records on which to replay each changed consumer, in milliseconds.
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
    /// The resource's declaration, or `None` for a deletion.
    pub(super) resource: Option<&'a Resource>,
    pub(super) change: Change,
    /// The broker's report on the step's dry run. It is the default until [`decide`] sets it.
    pub(super) plan: ChangeReport,
    /// Whether the resource's module differs from the deployed one.
    pub(super) has_new_component: bool,
    /// Set if the step also resumes its paused or failed deployment.
    pub(super) resume: Option<Resume>,
    /// The owner of a declared resource, if that is another project or environment.
    other_owner: Option<Owner>,
    note: Option<String>,
    /// The replay of recent records with the new version of a consumer, if `--check-last` requested
    /// one.
    pub(super) replay: Option<ReplayDescription>,
}

/// The resumption of a deployment, as part of a [`Step`].
pub(super) struct Resume {
    /// The deployment's status before the step: paused or failed.
    pub(super) from: DeploymentStatus,
    request: ops::ModuleResume,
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

    /// Returns the step's effects that need confirmation, as phrases that start with a verb.
    pub(super) fn consequences(&self) -> Vec<String> {
        let mut consequences = Vec::new();
        let impacts = Impact::join(&self.plan.impacts);
        if !impacts.is_empty() {
            consequences.push(impacts);
        }

        let Some(replay) = &self.replay else { return consequences };
        let name = &self.name;
        let differences = replay.counts.differences - replay.counts.state_failures;
        if differences > 0 {
            let records = counted(differences, "replayed record");
            consequences
                .push(format!("deploy a version of {name} that handles {records} differently"));
        }
        if replay.counts.state_failures > 0 {
            consequences
                .push(format!("deploy a version of {name} that fails on the current state"));
        }
        if replay.is_all_removed() {
            consequences.push(format!(
                "deploy a version of {name} unchecked, because retention removed the latest records"
            ));
        }
        consequences
    }
}

/// The plan for a project, which the broker has accepted in a dry run.
pub(super) struct Changes<'a> {
    pub(super) steps: Vec<Step<'a>>,
    /// The number of declared resources without a step.
    pub(super) unchanged: usize,
    /// The resources that the project owns and no longer declares, but that the plan keeps because
    /// `--prune` is absent.
    pub(super) undeclared: Vec<(Kind, String)>,
    /// The hints for the user that cause no step.
    pub(super) notes: Vec<String>,
}

/// The steps that a project may need, before the broker has reported their effects.
pub(super) struct Proposal<'a> {
    /// A step for each declared resource, whether or not it has changed.
    pub(super) declared: Vec<Step<'a>>,
    /// The deletion of each resource that the project owns but no longer declares.
    pub(super) deletions: Vec<Step<'a>>,
}

/// Proposes the steps that bring the `live` resources to the `desired` ones.
pub(super) fn propose<'a>(
    desired: &'a Desired,
    live: &Live,
    options: Options,
    now: Timestamp,
) -> Result<Proposal<'a>> {
    let project = desired.owner.as_ref();
    let owners: HashMap<_, _> =
        live.resources().filter_map(|(kind, name, owner)| Some(((kind, name), owner?))).collect();
    let deployments: HashMap<_, _> = live
        .deployments
        .iter()
        .map(|found| ((Kind::from(found.world), found.name.as_str()), found))
        .collect();
    let declared_topics = desired
        .resources
        .iter()
        .filter(|resource| resource.kind == Kind::Topic)
        .map(|topic| topic.name.as_str());
    let topics =
        live.topics.iter().map(|topic| topic.name.as_str()).chain(declared_topics).collect();

    let mut declared_keys = HashSet::new();
    let mut declared = Vec::new();
    for resource in &desired.resources {
        let key = (resource.kind, resource.name.as_str());
        declared_keys.insert(key);
        let deployed = deployments.get(&key).copied();
        let other_owner = match (owners.get(&key).copied(), project) {
            (Some(owner), Some(project)) if owner != project => Some(owner.clone()),
            _ => None,
        };

        // The broker compares a resource of another project only if the request names no owner.
        let owner = if other_owner.is_some() { None } else { project.cloned() };
        let change = resource.change(owner.clone());
        let resume = match deployed {
            Some(found) if may_resume(resource, found.state, options) => Some(Resume {
                from: found.state,
                request: ops::ModuleResume { name: found.name.clone(), skip_lost: false, owner },
            }),
            _ => None,
        };
        declared.push(Step {
            resource: Some(resource),
            other_owner,
            has_new_component: resource.deploy().and_then(|request| request.digest)
                != deployed.and_then(|found| found.digest),
            resume,
            note: missing_route_note(resource, deployed, &topics)
                .or_else(|| inactive_note(resource, deployed, live, now))
                .or_else(|| single_shard_note(resource, desired, deployed, live, options)),
            ..Step::new(resource.kind, &resource.name, change)
        });
    }

    let mut deletions = Vec::new();
    for (kind, name, owner) in live.resources() {
        if project.is_none() || owner != project || declared_keys.contains(&(kind, name)) {
            continue;
        }
        // The broker deletes a topic of corrections only with the topic or module that it corrects.
        if kind == Kind::Topic && name.parse::<TopicName>()?.corrected_topic().is_some() {
            continue;
        }
        deletions.push(deletion(kind, name, owner.cloned())?);
    }
    Ok(Proposal { declared, deletions })
}

/// Returns the step that deletes a resource. The request names its `owner` for the broker to check,
/// since the resource may be replaced after the plan.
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

/// Returns the changes to send for these steps: the change of each, in order, followed by those
/// that resume deployments.
pub(super) fn changes(steps: &[Step<'_>]) -> Vec<Change> {
    let resumes = steps.iter().filter_map(|step| step.resume.as_ref());
    let resumes = resumes.map(|resume| resume.request.clone().into());
    steps.iter().map(|step| step.change.clone()).chain(resumes).collect()
}

/// Converts the broker's rejection of the [`changes`] of these steps to an error that names the
/// responsible step.
pub(super) fn locate(steps: &[Step<'_>], error: Error) -> anyhow::Error {
    // The error's index refers to the order of `changes`.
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

/// Keeps the proposed steps that change anything, given the `reports` from a dry run of their
/// [`changes`]. `undeclared` are the deletions that the plan omits. Fails if a step would change a
/// resource of another owner.
pub(super) fn decide<'a>(
    proposed: Vec<Step<'a>>,
    reports: Vec<ChangeReport>,
    undeclared: Vec<Step<'_>>,
) -> Result<Changes<'a>> {
    let total = proposed.len();
    let mut steps = Vec::new();
    let mut notes = Vec::new();
    // The number of unchanged declared resources that belong to each other owner.
    let mut shared = BTreeMap::<String, u64>::new();
    for (step, plan) in proposed.into_iter().zip(reports) {
        let mut step = Step { plan, ..step };
        let Some(resource) = step.resource else {
            steps.push(step);
            continue;
        };

        // Unless the file requests it, only a new version resumes a paused deployment.
        let is_unchanged = step.plan.is_unchanged();
        step.resume.take_if(|resume| {
            is_unchanged && resume.from == DeploymentStatus::Paused && resource.paused.is_none()
        });
        if let Some(note) = step.note.take()
            && step.resume.is_none()
        {
            notes.push(note);
        }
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

/// Whether applying `resource` may resume its deployment, which has the status `state`. A failed
/// one is resumed unless the file pauses it. A paused one stays paused unless the file or `options`
/// end the pause.
fn may_resume(resource: &Resource, state: DeploymentStatus, options: Options) -> bool {
    match (state, resource.paused) {
        (
            DeploymentStatus::Running | DeploymentStatus::Compiling | DeploymentStatus::Unlisted,
            _,
        )
        | (_, Some(true)) => false,
        (DeploymentStatus::Failed, _) | (DeploymentStatus::Paused, Some(false)) => true,
        (DeploymentStatus::Paused, None) => {
            options.resumes_changed_modules && resource.kind == Kind::Module
        }
    }
}

/// Returns a note if the resource stays inactive although it matches its declaration: a token has
/// expired, or a deployment is paused.
fn inactive_note(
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
    if deployment.state != DeploymentStatus::Paused || resource.paused.is_some() {
        return None;
    }
    let reason = deployment.reason.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
    Some(format!("{kind} {name} stays paused{reason}; `paused = false` resumes it"))
}

/// Returns a note if a cluster cannot spread a new topic or module over its shards, because it
/// deduplicates across record keys.
fn single_shard_note(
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
    let is_unspread = |source: &TopicName| {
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

    let is_new_in_cluster = match options.shards {
        Some(count) => count > 1,
        None => live.has_several_shards && !exists(),
    };
    if !is_new_in_cluster {
        return None;
    }
    Some(format!(
        "{kind} {name} deduplicates across all keys, which confines it to one broker; if duplicates have the same record key, set `{key} = \"key\"`"
    ))
}

/// Returns a note if `queue` keeps its route for failed records, whose topic was deleted and so is
/// not among `topics`. The broker creates the topic of a new route.
fn missing_route_note(
    queue: &Resource,
    deployed: Option<&DeploymentDescription>,
    topics: &HashSet<&str>,
) -> Option<String> {
    let Update::Set(route) = queue.deploy()?.patch.route.as_ref()? else { return None };
    let RouteTarget::Topic(topic) = &route.target else { return None };
    if deployed?.settings.dead_letter_route()?.target != route.target
        || topics.contains(topic.as_str())
    {
        return None;
    }
    Some(format!(
        "queue {} drops its failed records while topic {topic} does not exist; declare it in a [[topic]] table",
        queue.name
    ))
}
