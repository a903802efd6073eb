//! Orders steps so that the broker accepts each one. Pure.
//!
//! The broker checks a request against the deployments that exist now. To find an order, and to reject a
//! project that has none before anything changes, this follows the deployments through the steps.

use std::collections::BTreeMap;

use anyhow::bail;
use logmill_engine::dependencies::{bypassed_topic, keeps_selection, unfiltered_topic};
use logmill_model::{DeploymentSpec, TopicName, World};
use logmill_wire::{DeploymentStatus, Plan, SettingChange};

use super::resources::{Kind, Live, Request};
use super::steps::Step;
use crate::Result;

/// Returns topics, deployments, cron entries, tokens, then deletions. `changes` and `deletions` are in that
/// order, and keep it where possible. A deployment that blocks a change is deleted before it.
pub(super) fn sort<'a>(
    mut changes: Vec<Step<'a>>,
    mut deletions: Vec<Step<'a>>,
    live: &Live,
    undeclared: &[(Kind, String)],
) -> Result<Vec<Step<'a>>> {
    let mut deployments = Deployments::new(live);
    let pauses = defer_pauses(&mut changes, &deployments);
    for step in changes.iter().filter(|step| deployments.obstacle(step).is_none()) {
        // No step resolves it: the cause is a replay, or a deployment that the client may not see.
        if let (Some(resource), Some(conflict)) = (step.resource, &step.plan.conflict) {
            bail!("{resource}: {conflict}");
        }
    }
    let mut sorted = Vec::with_capacity(changes.len() + deletions.len());
    while let Some(first) = changes.first() {
        let Some(obstacle) = deployments.obstacle(first) else {
            sorted.push(deployments.apply(changes.remove(0)));
            continue;
        };
        let is_obstacle = |kind: Kind, name: &str| {
            kind.is_deployment() && obstacle.deployment.as_deref() == Some(name)
        };
        let is_ready =
            |step: &Step<'_>| step.kind.is_deployment() && deployments.obstacle(step).is_none();
        let step = if let Some(at) = changes.iter().position(is_ready) {
            changes.remove(at)
        } else if let Some(at) = deletions.iter().position(|step| {
            let mut obstacles = changes.iter().filter_map(|change| deployments.obstacle(change));
            step.kind.is_deployment()
                && obstacles.any(|found| found.deployment.as_ref() == Some(&step.name))
        }) {
            deletions.remove(at)
        } else {
            let can_prune = undeclared.iter().any(|(kind, name)| is_obstacle(*kind, name));
            let hint = if can_prune { "; it is no longer declared, so add --prune" } else { "" };
            let resource = first.resource.map(ToString::to_string).unwrap_or_default();
            bail!("{resource}: {}{hint}", obstacle.why);
        };
        sorted.push(deployments.apply(step));
    }
    let end = sorted.iter().rposition(|step| step.kind.is_deployment()).map_or(0, |at| at + 1);
    sorted.splice(end..end, pauses);
    let is_filter =
        |name: &str| live.deployment(name).is_some_and(|found| found.world == World::Filter);
    deletions.sort_by_key(|step| match step.kind {
        Kind::Module if is_filter(&step.name) => 1,
        Kind::Topic => 2,
        Kind::Token => 3,
        _ => 0,
    });
    for step in deletions {
        let user = match step.kind {
            Kind::Topic => {
                deployments.topic_user(&step.name).or_else(|| cron_on(&step.name, live, &sorted))
            }
            Kind::Module => {
                deployments.filter_user(&step.name, &[]).map(|(user, _)| user.to_owned())
            }
            _ => None,
        };
        if let Some(user) = user {
            let Step { kind, name, .. } = step;
            bail!("cannot prune {kind} {name}, because {user} still uses it; declare it again");
        }
        sorted.push(deployments.apply(step));
    }
    Ok(sorted)
}

/// Takes the pause out of the step of each filter that another step uses, since a filter must run when it
/// gets a user. Returns the pauses as steps of their own.
fn defer_pauses<'a>(changes: &mut Vec<Step<'a>>, deployments: &Deployments) -> Vec<Step<'a>> {
    let used: Vec<_> = changes
        .iter()
        .filter_map(|step| step.resource?.settings.as_ref()?.selection().filter)
        .collect();
    let mut pauses = Vec::new();
    changes.retain_mut(|step| {
        step.defers_pause = step.kind == Kind::Module
            && step.resource.is_some_and(|resource| resource.paused == Some(true))
            && used.iter().any(|filter| filter.as_str() == step.name)
            && deployments.0.get(&step.name).is_none_or(|before| before.is_running);
        if !step.defers_pause {
            return true;
        }
        let pause = SettingChange {
            setting: "state".into(),
            before: Some("running".into()),
            after: Some("paused".into()),
        };
        let plan = Plan { exists: true, changed: vec![pause], ..Plan::default() };
        pauses.push(Step::new(step.kind, step.name.clone(), step.resource, plan));
        step.plan.changed.retain(|change| change.setting != "state");
        !step.plan.is_unchanged()
    });
    pauses
}

/// A cron entry that produces to a topic after these steps.
fn cron_on(topic: &str, live: &Live, steps: &[Step<'_>]) -> Option<String> {
    let has_step =
        |name: &str| steps.iter().any(|step| step.kind == Kind::Cron && step.name == name);
    let kept = live.crons.iter().filter(|entry| !has_step(entry.name.as_str()));
    let declared = steps.iter().filter_map(|step| match &step.resource?.request {
        Request::Cron(entry) => Some(&**entry),
        _ => None,
    });
    let entry = kept.chain(declared).find(|entry| entry.topic.as_str() == topic)?;
    Some(format!("cron entry {}", entry.name))
}

/// Why the broker would reject a step now.
struct Obstacle {
    /// The deployment whose deletion would resolve it.
    deployment: Option<String>,
    why: String,
}

struct Deployment {
    settings: DeploymentSpec,
    is_running: bool,
}

/// The deployments after some steps, by name.
struct Deployments(BTreeMap<String, Deployment>);

impl Deployments {
    fn new(live: &Live) -> Self {
        let all = live.deployments.iter().map(|found| {
            let is_running =
                matches!(found.state, DeploymentStatus::Running | DeploymentStatus::Compiling);
            (found.name.to_string(), Deployment { settings: found.settings.clone(), is_running })
        });
        Self(all.collect())
    }

    /// Records the effect of a step, and returns it.
    fn apply<'a>(&mut self, step: Step<'a>) -> Step<'a> {
        if !step.kind.is_deployment() {
            return step;
        }
        let before = self.0.remove(&step.name);
        if let Some(resource) = step.resource
            && let Some(settings) = resource.settings.clone()
        {
            let is_running = (resource.paused != Some(true) || step.defers_pause)
                && (step.resume.is_some() || before.is_none_or(|before| before.is_running));
            self.0.insert(step.name.clone(), Deployment { settings, is_running });
        }
        step
    }

    fn all(&self) -> impl Iterator<Item = (&str, &DeploymentSpec)> {
        self.0.iter().map(|(name, deployment)| (name.as_str(), &deployment.settings))
    }

    fn obstacle(&self, step: &Step<'_>) -> Option<Obstacle> {
        let name = step.name.as_str();
        let after = step.resource?.settings.as_ref()?;
        let before = self.0.get(name).map(|deployment| &deployment.settings);
        for (other, settings) in
            self.all().filter(|(other, _)| *other != name).chain([(name, after)])
        {
            if let Some(topic) = bypassed_topic(before, after, settings) {
                let why = format!(
                    "no deployment may write to a topic with a router, so on topic {topic} it conflicts with {other}"
                );
                return Some(Obstacle { deployment: Some(other.to_owned()), why });
            }
        }
        if let Some((user, topic)) = self.filter_user(name, &after.on) {
            let why =
                format!("it must stay on topic {topic} as long as it is the filter of {user}");
            return Some(Obstacle { deployment: Some(user.to_owned()), why });
        }
        let filter = after.selection().filter.filter(|_| !keeps_selection(before, after))?;
        let is_usable = match self.0.get(filter.as_str()) {
            Some(Deployment { settings, is_running }) => {
                *is_running
                    && settings.world() == World::Filter
                    && after.on.iter().all(|topic| settings.on.contains(topic))
            }
            // The client may use a filter that it may not see.
            None => step.plan.conflict.is_none(),
        };
        let why = format!("{filter} must be a filter module that runs on all of its sources");
        (!is_usable).then_some(Obstacle { deployment: None, why })
    }

    /// A queue or webhook that needs this filter on a topic that is not `kept`.
    fn filter_user(&self, filter: &str, kept: &[TopicName]) -> Option<(&str, &TopicName)> {
        let active = &self.0.get(filter)?.settings;
        self.all()
            .find_map(|(name, user)| Some((name, unfiltered_topic(filter, active, kept, user)?)))
    }

    fn topic_user(&self, topic: &str) -> Option<String> {
        let (user, settings) = self
            .all()
            .find(|(_, settings)| settings.topics().any(|used| used.as_str() == topic))?;
        Some(format!("{} {user}", Kind::from(settings.world())))
    }
}
