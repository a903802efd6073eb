//! Orders steps so that the broker accepts each one. Pure.
//!
//! The broker checks a request against the deployments that exist now. To find an order, and to reject a
//! project that has none before anything changes, this follows the deployments through the steps.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use logmill_engine::dependencies::{
    bypassed_topic, keeps_selection, needs_topic, unfiltered_topic, upstream_cycle,
};
use logmill_model::{DeploymentName, DeploymentSpec, TopicName, World};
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
    let mut deployments = Deployments::new(live, &changes);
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
    // Other deployments may use a filter, or read a timers topic.
    let may_be_used = |name: &str| {
        live.deployment(name)
            .is_some_and(|found| found.world == World::Filter || found.settings.stream().is_some())
    };
    deletions.sort_by_key(|step| match step.kind {
        Kind::Module if may_be_used(&step.name) => 1,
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
                let user = deployments.filter_user(&step.name, &[]).map(|(user, _)| user);
                user.or_else(|| deployments.timers_user(&step.name)).map(str::to_owned)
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
            && deployments.by_name.get(&step.name).is_none_or(|before| before.is_running);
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

/// The deployments after some steps.
struct Deployments {
    by_name: BTreeMap<String, Deployment>,
    /// The partition counts of the topics that exist or were declared.
    partitions: BTreeMap<TopicName, u32>,
    /// The modules that a later step creates.
    pending: BTreeSet<String>,
}

impl Deployments {
    fn new(live: &Live, changes: &[Step<'_>]) -> Self {
        let all = live.deployments.iter().map(|found| {
            let is_running =
                matches!(found.state, DeploymentStatus::Running | DeploymentStatus::Compiling);
            (found.name.to_string(), Deployment { settings: found.settings.clone(), is_running })
        });
        let topics = live.topics.iter();
        let partitions = topics.map(|topic| (topic.name.clone(), topic.partitions.len() as u32));
        let created = changes.iter().filter(|step| step.kind == Kind::Module && !step.plan.exists);
        let pending = created.map(|step| step.name.clone()).collect();
        Self { by_name: all.collect(), partitions: partitions.collect(), pending }
    }

    /// Records the effect of a step, and returns it.
    fn apply<'a>(&mut self, step: Step<'a>) -> Step<'a> {
        if let Some(Request::Topic(topic)) = step.resource.map(|resource| &resource.request) {
            self.partitions.insert(topic.topic.clone(), topic.partitions);
        }
        if !step.kind.is_deployment() {
            return step;
        }
        self.pending.remove(&step.name);
        let before = self.by_name.remove(&step.name);
        if let Some(resource) = step.resource
            && let Some(settings) = resource.settings.clone()
        {
            let is_running = (resource.paused != Some(true) || step.defers_pause)
                && (step.resume.is_some() || before.is_none_or(|before| before.is_running));
            self.by_name.insert(step.name.clone(), Deployment { settings, is_running });
        }
        step
    }

    fn all(&self) -> impl Iterator<Item = (&str, &DeploymentSpec)> {
        self.by_name.iter().map(|(name, deployment)| (name.as_str(), &deployment.settings))
    }

    fn obstacle(&self, step: &Step<'_>) -> Option<Obstacle> {
        let name = step.name.as_str();
        let after = step.resource?.settings.as_ref()?;
        let before = self.by_name.get(name).map(|deployment| &deployment.settings);
        for (other, settings) in
            self.all().filter(|(other, _)| *other != name).chain([(name, after)])
        {
            if let Some(topic) = bypassed_topic(after, settings) {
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
        if let Some(why) = self.stream_obstacle(name, before, after) {
            return Some(Obstacle { deployment: None, why });
        }
        let filter = after.selection().filter.filter(|_| !keeps_selection(before, after))?;
        let is_usable = match self.by_name.get(filter.as_str()) {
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

    /// Why the rules of stream modules reject a change now.
    fn stream_obstacle(
        &self,
        name: &str,
        before: Option<&DeploymentSpec>,
        after: &DeploymentSpec,
    ) -> Option<String> {
        let stream = before.and_then(DeploymentSpec::stream).or_else(|| after.stream());
        // A new module without a number of lanes gets one that fits.
        if let Some(lanes) = stream.map(|stream| stream.lanes).filter(|lanes| *lanes > 0) {
            let mut counts =
                after.on.iter().filter_map(|topic| self.partitions.get_key_value(topic));
            if let Some((topic, count)) = counts.find(|(_, count)| !count.is_multiple_of(lanes)) {
                return Some(format!(
                    "the partition count of topic {topic} must be a multiple of its {lanes} lanes, but would be {count}"
                ));
            }
        }
        let others = self.all().filter(|(other, _)| *other != name).map(|(_, other)| other);
        if let Some(topic) = upstream_cycle(after, others) {
            return Some(format!("its watermark would depend on itself through topic {topic}"));
        }
        let missing = after.on.iter().chain(after.tables());
        let missing = missing.filter(|topic| !self.partitions.contains_key(*topic));
        let mut modules = missing.filter_map(DeploymentName::from_timers_topic);
        let module = modules
            .find(|module| module.as_str() != name && self.pending.contains(module.as_str()))?;
        Some(format!("it reads the timers of {module}, which cannot be deployed before it"))
    }

    /// Another deployment that reads the timers topic of a stream module.
    fn timers_user(&self, module: &str) -> Option<&str> {
        let timers = self.by_name.get(module)?.settings.timers()?;
        let mut others = self.all().filter(|(name, _)| *name != module);
        others.find(|(_, user)| user.topics().any(|used| used == timers)).map(|(name, _)| name)
    }

    /// A queue or webhook that needs this filter on a topic that is not `kept`.
    fn filter_user(&self, filter: &str, kept: &[TopicName]) -> Option<(&str, &TopicName)> {
        let active = &self.by_name.get(filter)?.settings;
        self.all()
            .find_map(|(name, user)| Some((name, unfiltered_topic(filter, active, kept, user)?)))
    }

    fn topic_user(&self, topic: &str) -> Option<String> {
        let topic: TopicName = topic.parse().ok()?;
        let (user, settings) = self.all().find(|(_, settings)| needs_topic(settings, &topic))?;
        Some(format!("{} {user}", Kind::from(settings.world())))
    }
}
