//! Decides which steps bring a broker to the declared state, and checks what involves several resources.
//! Pure.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};
use logmill_engine::dependencies::{needs_topic, route_only_conflict};
use logmill_model::internal::needs_controller;
use logmill_model::{
    DeploymentName, ForeignName, Offset, StartPosition, Timestamp, TopicName, World,
};
use logmill_wire::{
    DeploymentDescription, DeploymentStatus, Plan, ReplayDescription, TopicDescription,
};

use super::order;
use super::resources::{Desired, Kind, Live, Request, Resource};
use crate::Result;
use crate::losses::{Affected, TopicFacts};
use crate::quantity::{counted, format_time};

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Options {
    /// Whether to delete owned resources that are not declared.
    pub(super) prune: bool,
    /// Whether to upload new components, so that the broker checks them.
    pub(super) uploads: bool,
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
    pub(super) plan: Plan,
    /// Whether a new topic without the key `spread` is created in one shard.
    pub(super) needs_one_shard: bool,
    /// The state that the deployment is resumed from, if it is.
    pub(super) resume: Option<DeploymentStatus>,
    /// Whether a filter that the file pauses is deployed running, and paused by a later step.
    pub(super) defers_pause: bool,
    /// The dry run of a changed consumer.
    pub(super) replay: Option<ReplayDescription>,
}

impl<'a> Step<'a> {
    pub(super) fn new(
        kind: Kind,
        name: String,
        resource: Option<&'a Resource>,
        plan: Plan,
    ) -> Self {
        Self {
            kind,
            name,
            resource,
            plan,
            needs_one_shard: false,
            resume: None,
            defers_pause: false,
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
        self.plan
            .confirmation
            .iter()
            .cloned()
            .chain(outcomes)
            .chain(failures)
            .chain(unchecked)
            .collect()
    }
}

/// A valid plan for a project.
pub(super) struct Changes<'a> {
    /// In the order of execution.
    pub(super) steps: Vec<Step<'a>>,
    /// The number of declared resources without a step.
    pub(super) unchanged: usize,
    /// The owned resources that are neither declared nor deleted.
    pub(super) undeclared: Vec<(Kind, String)>,
    /// Findings that cause no step.
    pub(super) notes: Vec<String>,
}

/// Combines the broker's `plans`, one for each declared resource.
pub(super) fn decide<'a>(
    desired: &'a Desired,
    plans: Vec<Plan>,
    live: &Live,
    options: Options,
    now: Timestamp,
) -> Result<Changes<'a>> {
    let mut steps = Vec::new();
    let mut notes = Vec::new();
    let unspread = unspread_topics(desired, live);
    let mut shared = BTreeMap::<String, u64>::new();
    for (resource, plan) in desired.resources.iter().zip(plans) {
        let resume = resume(resource, &plan, live, options);
        notes.extend(note(resource, live, now).filter(|_| resume.is_none()));
        let other_owner = desired.other_owner(resource, live);
        if plan.is_unchanged() && resume.is_none() {
            if let Some(owner) = other_owner {
                *shared.entry(owner.to_string()).or_default() += 1;
            }
            continue;
        }
        if let Some(owner) = other_owner {
            bail!(
                "{resource}: it differs, and belongs to {owner}; change it in that project and environment, or use another name"
            );
        }
        check(resource, &plan, desired, live).with_context(|| resource.to_string())?;
        let step = Step::new(resource.kind, resource.name.clone(), Some(resource), plan);
        let needs_one_shard =
            matches!(&resource.request, Request::Topic(new) if unspread.contains(&new.topic));
        steps.push(Step { needs_one_shard, resume, ..step });
    }
    notes.extend(shared.iter().map(|(owner, count)| {
        let resources = counted(*count, "declared resource");
        format!("{owner} owns {resources}, which this project and environment cannot change")
    }));
    let unchanged = desired.resources.len() - steps.len();
    let mut undeclared: Vec<_> = live
        .resources()
        .filter(|(_, _, owner)| owner.is_some() && *owner == desired.owner.as_ref())
        .filter(|(kind, name, _)| !desired.declares(*kind, name))
        .map(|(kind, name, _)| (kind, name.to_owned()))
        .collect();
    let pruned = if options.prune { std::mem::take(&mut undeclared) } else { Vec::new() };
    notes.extend(undeclared.iter().map(|(kind, name)| {
        format!("{kind} {name} is no longer declared; `logmill apply --prune` deletes it")
    }));
    let facts = |topic: &TopicName| topic_facts(topic, desired, live, &pruned);
    let deletions =
        pruned.iter().map(|(kind, name)| deletion(*kind, name.clone(), live, facts)).collect();
    let steps = order::sort(steps, deletions, live, &undeclared)?;
    Ok(Changes { steps, unchanged, undeclared, notes })
}

/// The state that a deployment must be resumed from. A pause stays unless the file ends it.
fn resume(
    resource: &Resource,
    plan: &Plan,
    live: &Live,
    options: Options,
) -> Option<DeploymentStatus> {
    let state = live.deployment(&resource.name).filter(|_| resource.kind.is_deployment())?.state;
    let is_new_version = resource.kind == Kind::Module && !plan.changed.is_empty();
    let resumes = match (state, resource.paused) {
        (DeploymentStatus::Running | DeploymentStatus::Compiling, _) | (_, Some(true)) => false,
        (DeploymentStatus::Failed, _) | (DeploymentStatus::Paused, Some(false)) => true,
        (DeploymentStatus::Paused, None) => options.resumes_changed_modules && is_new_version,
    };
    resumes.then_some(state)
}

/// Points out a resource that matches its declaration, but does not work.
fn note(resource: &Resource, live: &Live, now: Timestamp) -> Option<String> {
    let Resource { kind, name, .. } = resource;
    if *kind == Kind::Token {
        let token = live.tokens.iter().find(|token| token.name.as_str() == name)?;
        let expired = format_time(token.expires_ts.filter(|expires| *expires <= now)?);
        return Some(format!(
            "token {name} expired at {expired}; for a new one, run `logmill token revoke {name}` and apply again"
        ));
    }
    let deployment = live.deployment(name).filter(|_| kind.is_deployment())?;
    let reason = deployment.reason.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
    (deployment.state == DeploymentStatus::Paused && resource.paused.is_none())
        .then(|| format!("{kind} {name} stays paused{reason}; `paused = false` resumes it"))
}

/// Checks that the topics of a resource will exist, store the records that it needs, and have its start offset.
fn check(resource: &Resource, plan: &Plan, desired: &Desired, live: &Live) -> Result<()> {
    let is_cron = resource.kind == Kind::Cron;
    let deployments = || desired.resources.iter().filter_map(|other| other.settings.as_ref());
    let will_exist = |topic: &TopicName| {
        let module = DeploymentName::from_timers_topic(topic);
        desired.declares(Kind::Topic, topic.as_str())
            || module.is_some_and(|module| desired.declares(Kind::Module, module.as_str()))
            || (is_cron && deployments().any(|other| needs_topic(other, topic)))
    };
    if let Some(topic) = plan.required_topics.iter().find(|topic| !will_exist(topic)) {
        let hint = if ForeignName::needs_declaration(topic) {
            " with `route_only = true` and the labels of an AMQP exchange or SNS topic, as `logmill export` writes them, or create it through that protocol first"
        } else {
            ""
        };
        bail!("topic {topic} does not exist; declare it in a [[topic]] table{hint}");
    }
    let is_route_only =
        |topic: &TopicName| desired.topic(topic).is_some_and(|declared| declared.policy.route_only);
    if let Some(settings) = &resource.settings
        && let Some(why) = route_only_conflict(settings, is_route_only)
    {
        bail!("{why}");
    }
    // The broker has checked the partitions that exist now.
    let grows = |topic: &&TopicName| {
        let both = desired.topic(topic).zip(live.topic(topic.as_str()));
        both.is_some_and(|(declared, found)| declared.partitions as usize > found.partitions.len())
    };
    if let Some(settings) = resource.settings.as_ref().filter(|_| !plan.exists)
        && let Some(StartPosition::Offset(from)) = settings.delivery().map(|delivery| delivery.from)
        && from != Offset::ZERO
        && let Some(topic) = settings.on.iter().find(grows)
    {
        bail!(
            "offset {from} is out of range in the partitions that this plan adds to topic {topic}; start from a time, or add them in a later run"
        );
    }
    Ok(())
}

/// The topics that must stay in one shard: those that are not spread, the sources of deployments with
/// idempotency, and all that are read together with one of them.
fn unspread_topics<'a>(desired: &'a Desired, live: &Live) -> BTreeSet<&'a TopicName> {
    let is_unspread = |topic: &TopicName| match live.topic(topic.as_str()) {
        Some(found) => !found.placement.spread,
        None => desired.topic(topic).is_some_and(|new| {
            new.placement.spread == Some(false)
                || new.policy.dedupe_window_ms.is_some()
                || needs_controller(topic, &new.policy)
        }),
    };
    let mut rest: Vec<_> =
        desired.resources.iter().filter_map(|resource| resource.settings.as_ref()).collect();
    let mut found = BTreeSet::new();
    while let Some(at) = rest.iter().position(|spec| {
        spec.uses_claims()
            || spec.on.iter().any(|topic| found.contains(topic) || is_unspread(topic))
    }) {
        found.extend(&rest.swap_remove(at).on);
    }
    found
}

/// The settings that a topic has when deployments are pruned, which is after the changes of topics.
fn topic_facts(
    topic: &TopicName,
    desired: &Desired,
    live: &Live,
    pruned: &[(Kind, String)],
) -> Option<TopicFacts> {
    // Its own step names what is lost.
    if pruned.iter().any(|(kind, name)| *kind == Kind::Topic && name == topic.as_str()) {
        return Some(TopicFacts::default());
    }
    let mut facts = TopicFacts::from(live.topic(topic.as_str())?);
    if let Some(declared) = desired.topic(topic) {
        facts.removes_processed = declared.policy.remove_processed;
    }
    Some(facts)
}

/// The auto-delete topics that may lose their last binding with a deployment, or with another such topic.
fn auto_delete_sources<'a>(
    deleted: &DeploymentDescription,
    live: &'a Live,
    facts: impl Fn(&TopicName) -> Option<TopicFacts>,
) -> BTreeSet<&'a TopicName> {
    let mut found = BTreeSet::new();
    loop {
        let is_deleted = |topic: &TopicName| {
            found.contains(topic)
                || (deleted.world == World::Queue && deleted.settings.on.contains(topic))
        };
        let sources: BTreeSet<&TopicName> = (live.deployments.iter())
            .filter(|other| other.world == World::Binding)
            .filter(|binding| {
                binding.name == deleted.name || binding.settings.outputs().any(is_deleted)
            })
            .flat_map(|binding| &binding.settings.on)
            .filter(|source| facts(source).is_some_and(|topic| topic.is_auto_delete))
            .collect();
        if sources == found {
            return found;
        }
        found = sources;
    }
}

fn deletion<'a>(
    kind: Kind,
    name: String,
    live: &Live,
    facts: impl Fn(&TopicName) -> Option<TopicFacts>,
) -> Step<'a> {
    let mut consequence = match kind {
        Kind::Topic => {
            let records = live.topic(&name).map_or(0, TopicDescription::records);
            format!("delete topic {name} and its {}", counted(records, "record"))
        }
        Kind::Module => {
            format!("delete module {name} and its cursors, state, idempotency keys and versions")
        }
        Kind::Queue | Kind::Webhook => {
            let lag = live.deployment(&name).map_or(0, |deployment| deployment.lag());
            match lag {
                0 => format!("delete {kind} {name}"),
                _ => format!(
                    "delete {kind} {name} and abandon {}",
                    counted(lag, "unprocessed record")
                ),
            }
        }
        Kind::Binding => format!("delete binding {name}"),
        Kind::Cron => format!("delete cron entry {name}"),
        Kind::Token => format!("revoke token {name} and disconnect its clients"),
    };
    if let Some(deployment) = live.deployment(&name).filter(|_| kind.is_deployment()) {
        // The broker reports the dependents of one deletion, but a prune has several. So this states a condition.
        for source in auto_delete_sources(deployment, live, &facts) {
            consequence.push_str(&format!(
                ", and auto-delete topic {source} with the bindings to it if no binding from it remains"
            ));
        }
        consequence.push_str(&Affected::by_reader(deployment, &[]).losses(facts));
    }
    let plan = Plan { exists: true, confirmation: Some(consequence), ..Plan::default() };
    Step::new(kind, name, None, plan)
}
