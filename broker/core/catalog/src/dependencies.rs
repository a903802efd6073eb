//! The rules that relate the settings of a deployment to other deployments and to its topics.
//!
//! A router *routes* its source topics: it is called for each record that a client produces to
//! them. Records that a deployment writes would *bypass* it. A *route-only* topic stores no
//! records.

use logmill_model::{DeploymentName, DeploymentSpec, TopicName, World};

use crate::{Catalog, Error};

/// Iterates over the topics that a deployment writes to: its outputs or copies, and its dead-letter
/// topic.
pub fn written_topics(settings: &DeploymentSpec) -> impl Iterator<Item = &TopicName> {
    settings.outputs().chain(settings.dlq())
}

/// Returns the source topics of a router. Other deployments route no topics.
pub(crate) fn routed_topics(settings: &DeploymentSpec) -> &[TopicName] {
    if settings.world() == World::Router { &settings.on } else { &[] }
}

/// Returns the topic that a queue routes its failed records to, unless it has no route or the topic
/// depends on their keys.
#[must_use]
pub(crate) fn route_topic(settings: &DeploymentSpec) -> Option<TopicName> {
    settings.dead_letter_route()?.topic(None)
}

/// Returns whether a deployment writes to `topic`, including along a queue's route for failed
/// records.
pub(crate) fn writes(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    written_topics(settings).any(|written| written == topic)
        || route_topic(settings).as_ref() == Some(topic)
}

/// Returns whether a deployment is a router on `topic`.
pub(crate) fn routes(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    routed_topics(settings).contains(topic)
}

/// Iterates over the topics that must store records for a deployment, each with a phrase for its
/// use, such as "a source".
pub(crate) fn needed_topics(
    settings: &DeploymentSpec,
) -> impl Iterator<Item = (&TopicName, &'static str)> {
    // Routers and bindings get records as they are produced, and do not read them.
    let reads_sources = !matches!(settings.world(), World::Router | World::Binding);
    let sources = reads_sources.then(|| settings.inputs()).into_iter().flatten();
    let sources = sources.map(|topic| (topic, "a source"));
    let tables = settings.tables().iter().map(|topic| (topic, "a table"));
    sources.chain(tables).chain(settings.dlq().map(|topic| (topic, "a dead-letter topic")))
}

/// Returns an error message if a deployment with these `settings` needs the stored records of a
/// route-only topic.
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

/// Returns whether `binding` is deleted with `queue`: a client has bound that queue with it, and no
/// project owns it.
pub fn is_deleted_with_queue(
    catalog: &Catalog,
    binding: &DeploymentName,
    queue: &DeploymentName,
) -> bool {
    let has_no_project = catalog.deployment(binding).is_some_and(|record| record.owner.is_none());
    let Some(binding_settings) = catalog.settings(binding) else { return false };
    let Some(queue_settings) = catalog.settings(queue) else { return false };
    has_no_project
        && binding_settings.owner().as_ref() == Some(queue)
        && queue_settings.queue().is_some()
        && binding_settings.outputs().all(|topic| queue_settings.on.contains(topic))
}

/// Returns a topic on which records would bypass a router: the deployment with `settings` writes to
/// it and `other` routes it, or the reverse. `other` may be the same deployment.
#[must_use]
pub(crate) fn bypassed_topic<'a>(
    settings: &'a DeploymentSpec,
    other: &DeploymentSpec,
) -> Option<&'a TopicName> {
    let written = written_topics(settings).find(|topic| routes(other, topic));
    written.or_else(|| routed_topics(settings).iter().find(|topic| writes(other, topic)))
}

/// Returns a source topic through which the watermark of the deployment `after` would depend on
/// itself. That happens in a cycle of stream modules that each take their watermark from the
/// writers of their sources.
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

/// Returns whether a deployment is a stream module that takes its watermark from the writers of its
/// sources.
pub fn follows_upstream(settings: &DeploymentSpec) -> bool {
    settings.stream().is_some_and(|stream| stream.event_time == logmill_model::EventTime::Upstream)
}

/// Checks that the deployment `name` is a filter that is deployed on `topic`.
///
/// # Errors
/// [`Error::UnknownDeployment`] if it does not exist, and otherwise [`Error::FilterUnusable`].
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
