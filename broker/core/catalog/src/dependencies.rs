//! The rules between the settings of two deployments. Pure.

use logmill_model::{DeploymentName, DeploymentSpec, TopicName, World};

use crate::{Catalog, Error};

/// The topics that a deployment writes to: those of its outputs or copies, and of its dead letters.
pub fn written_topics(settings: &DeploymentSpec) -> impl Iterator<Item = &TopicName> {
    settings.outputs().chain(settings.dlq())
}

/// The topics that a deployment routes.
pub(crate) fn routed_topics(settings: &DeploymentSpec) -> &[TopicName] {
    if settings.world() == World::Router { &settings.on } else { &[] }
}

/// The topic that a queue routes its failed records to, unless it depends on their keys.
#[must_use]
pub(crate) fn route_topic(settings: &DeploymentSpec) -> Option<TopicName> {
    settings.dead_letter_route()?.topic(None)
}

pub(crate) fn writes(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    written_topics(settings).any(|written| written == topic)
        || route_topic(settings).as_ref() == Some(topic)
}

pub(crate) fn routes(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    routed_topics(settings).contains(topic)
}

/// The topics whose stored records a deployment needs, each with its use.
pub(crate) fn needed_topics(
    settings: &DeploymentSpec,
) -> impl Iterator<Item = (&TopicName, &'static str)> {
    let reads = !matches!(settings.world(), World::Router | World::Binding);
    let sources = settings.inputs().filter(move |_| reads).map(|topic| (topic, "a source"));
    let tables = settings.tables().iter().map(|topic| (topic, "a table"));
    sources.chain(tables).chain(settings.dlq().map(|topic| (topic, "a dead-letter topic")))
}

/// Why a deployment cannot have these settings, if it needs the records of a route-only topic.
#[must_use]
pub(crate) fn route_only_conflict(
    settings: &DeploymentSpec,
    is_route_only: impl Fn(&TopicName) -> bool,
) -> Option<String> {
    let (topic, role) = needed_topics(settings).find(|(topic, _)| is_route_only(topic))?;
    Some(format!(
        "topic {topic} is route-only and stores no records, so it cannot be {role}; bind it to another topic, and use that one"
    ))
}

/// Whether a deployment is a binding that a client has made to this queue, and that no project owns.
pub fn is_deleted_with_queue(
    catalog: &Catalog,
    binding: &DeploymentName,
    queue: &DeploymentName,
) -> bool {
    catalog.deployment(binding).is_some_and(|record| record.owner.is_none())
        && catalog.settings(binding).zip(catalog.settings(queue)).is_some_and(|(binding, owner)| {
            binding.owner().as_ref() == Some(queue)
                && owner.queue().is_some()
                && binding.outputs().all(|topic| owner.on.contains(topic))
        })
}

/// A topic on which records would bypass a router: `settings` writes to it and `other` routes it, or the
/// reverse. `other` may be `settings` itself.
#[must_use]
pub(crate) fn bypassed_topic<'a>(
    settings: &'a DeploymentSpec,
    other: &DeploymentSpec,
) -> Option<&'a TopicName> {
    let written = written_topics(settings).find(|topic| routes(other, topic));
    written.or_else(|| routed_topics(settings).iter().find(|topic| writes(other, topic)))
}

/// A source through which the watermark of `after` would depend on itself: a cycle of stream modules that each
/// take the watermark of the one before.
pub(crate) fn upstream_cycle<'a, 'b>(
    after: &'a DeploymentSpec,
    others: impl Iterator<Item = &'b DeploymentSpec>,
) -> Option<&'a TopicName> {
    if !follows_upstream(after) {
        return None;
    }
    let mut followers: Vec<_> = others.filter(|other| follows_upstream(other)).collect();
    let mut reached: Vec<_> = after.outputs().cloned().collect();
    while let Some(topic) = reached.pop() {
        if let Some(source) = after.on.iter().find(|source| **source == topic) {
            return Some(source);
        }
        let readers = followers.extract_if(.., |other| other.on.contains(&topic));
        reached.extend(readers.flat_map(DeploymentSpec::outputs).cloned());
    }
    None
}

/// Whether a deployment takes its watermark from the writers of its sources.
pub fn follows_upstream(settings: &DeploymentSpec) -> bool {
    settings.stream().is_some_and(|stream| stream.event_time == logmill_model::EventTime::Upstream)
}

/// Checks that a deployment is a filter on a topic.
pub fn check_filter(
    catalog: &Catalog,
    name: &DeploymentName,
    topic: &TopicName,
) -> Result<(), Error> {
    let settings = catalog.settings(name).ok_or_else(|| Error::UnknownDeployment(name.clone()))?;
    let what = match settings.world() {
        World::Filter if settings.on.contains(topic) => return Ok(()),
        World::Filter => format!("it is not deployed on topic {topic}"),
        world => format!("it is a {world}, not a filter"),
    };
    Err(Error::FilterUnusable { deployment: name.clone(), what })
}
