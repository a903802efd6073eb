//! The rules between the settings of two deployments. Pure.
//!
//! A deploy checks them against the catalog, and `logmill apply` orders its steps by them.

use logmill_model::internal::TopicRecord;
use logmill_model::{
    DeadLetterRoute, DeploymentKind, DeploymentName, DeploymentSpec, ForeignName, RecordConditions,
    TopicName, Unrouted, World,
};
use logmill_state::views::catalog::Catalog;

/// The topics that a deployment writes to: those of its outputs or copies, and of its dead letters.
pub(crate) fn written_topics(settings: &DeploymentSpec) -> impl Iterator<Item = &TopicName> {
    settings.outputs().chain(settings.dlq())
}

/// The topics that a deployment routes.
pub(crate) fn routed_topics(settings: &DeploymentSpec) -> &[TopicName] {
    if settings.world() == World::Router { &settings.on } else { &[] }
}

/// The topic that a queue routes its failed records to, unless it depends on their keys.
#[must_use]
pub fn route_topic(settings: &DeploymentSpec) -> Option<TopicName> {
    settings.dead_letter_route()?.topic(None)
}

pub(crate) fn writes(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    written_topics(settings).any(|written| written == topic)
        || route_topic(settings).as_ref() == Some(topic)
}

pub(crate) fn routes(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    routed_topics(settings).contains(topic)
}

/// Whether these are the settings of a binding that has no purpose without this destination.
pub(crate) fn leads_only_to(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    settings.world() == World::Binding
        // Without it, its sources would accept the records that it rejects.
        && settings.unrouted() != Some(&Unrouted::Refuse)
        && settings.outputs().all(|output| output == topic)
}

/// Conditions that no record meets.
pub(crate) fn never() -> RecordConditions {
    RecordConditions { expression: Some("false".to_owned()), ..RecordConditions::default() }
}

/// Whether these are the settings of an [alternate](crate::Binding::alternate).
#[must_use]
pub fn is_alternate(settings: &DeploymentSpec) -> bool {
    settings.unrouted().and_then(Unrouted::alternate).is_some()
        && matches!(&settings.kind, DeploymentKind::Binding { conditions, .. } if *conditions == never())
}

/// Whether these are the settings of an alternate that names this exchange, but does not need it to exist. It
/// is neither a reason to create the topic, nor deleted with it, and has no effect while the exchange is missing.
pub(crate) fn outlives(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    is_alternate(settings)
        && leads_only_to(settings, topic)
        && !settings.on.contains(topic)
        && (ForeignName::is_custom_exchange(topic)
            || settings.config_entry(DeploymentSpec::BINDING_EXCHANGE).is_some())
}

/// The topic other than its output that an alternate may lead to.
pub(crate) fn second_topic(settings: &DeploymentSpec) -> Option<TopicName> {
    let entry = settings.config_entry(DeploymentSpec::BINDING_SECOND_TOPIC);
    entry.filter(|_| is_alternate(settings))?.parse().ok()
}

/// Whether a binding names no exchange, or is an alternate that has only topics of that exchange.
pub(crate) fn has_valid_exchange(settings: &DeploymentSpec) -> bool {
    let second = settings.config_entry(DeploymentSpec::BINDING_SECOND_TOPIC);
    let Some(name) = settings.config_entry(DeploymentSpec::BINDING_EXCHANGE) else {
        return second.is_none();
    };
    DeadLetterRoute::exchange_topics(name).is_some_and(|own| {
        own.iter().any(|topic| outlives(settings, topic))
            && second.is_none_or(|second| own.iter().any(|topic| topic.as_str() == second))
    })
}

/// Whether a client's queue or subscription has created `topic`, which has the name of this queue.
pub(crate) fn is_made_for(catalog: &Catalog, name: &DeploymentName, topic: &TopicRecord) -> bool {
    let Some(version) = catalog.active_version(name) else { return false };
    let settings = &version.settings;
    // A declaration marks a topic that it has not created as independent.
    let is_declared = settings.is_declared_queue()
        && topic.policy.remove_processed
        && !topic.is_independent
        && topic.owner.is_none();
    let is_source = settings.on.iter().any(|source| source.as_str() == name.as_str());
    settings.queue_own_topic_id() == Some(topic.identity())
        || (is_source && (is_declared || topic.exists_for_queue()))
}

/// Whether any shard has the topic that a client's declaration of this plain name creates.
pub(crate) fn is_declared_exchange(catalog: &Catalog, exchange: &str) -> bool {
    DeadLetterRoute::exchange_topics(exchange)
        .is_some_and(|[declared, _]| catalog.topic(&declared).is_some())
}

/// The topic that now gets the dead letters and unroutable records for the exchange of this plain name. It may not
/// exist. While no exchange of that name is declared, a topic keeps getting them after a queue of its name is added.
pub(crate) fn exchange_topic(catalog: &Catalog, exchange: &str) -> Option<TopicName> {
    let [declared, plain] = DeadLetterRoute::exchange_topics(exchange)?;
    let declared_ts = catalog.topic(&declared).map(|topic| topic.created_ts);
    let is_declared = is_declared_exchange(catalog, exchange);
    let belongs_to_queue = |topic: &TopicRecord| {
        exchange.parse::<DeploymentName>().is_ok_and(|name| {
            catalog.deployment(&name).is_some_and(|record| record.world == World::Queue)
                && (is_declared || is_made_for(catalog, &name, topic))
        })
    };
    let is_plain = match catalog.topic(&plain) {
        Some(topic) => topic.acts_as_exchange(declared_ts, || belongs_to_queue(topic)),
        None => !is_declared,
    };
    Some(if is_plain { plain } else { declared })
}

/// The existing topic that deployments now route to by the name of the exchange whose topic would be `new`.
pub(crate) fn displaced_topic(catalog: &Catalog, new: &TopicName) -> Option<TopicName> {
    let name = ForeignName::strip_exchange_prefix(new)?;
    let topic = exchange_topic(catalog, name)
        .filter(|topic| topic != new && catalog.topic(topic).is_some())?;
    is_named_as_exchange(catalog, &topic).then_some(topic)
}

/// Whether these settings name a topic as an alternate or dead-letter exchange. The topic may not exist.
#[must_use]
pub fn names_as_exchange(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    outlives(settings, topic)
        || second_topic(settings).as_ref() == Some(topic)
        || (settings.dead_letter_route())
            .is_some_and(|route| route.exchange.is_some() && route.topics().contains(topic))
}

/// Whether any deployment [names a topic as an exchange](names_as_exchange).
pub(crate) fn is_named_as_exchange(catalog: &Catalog, topic: &TopicName) -> bool {
    catalog.targeting(topic).any(|(_, settings)| names_as_exchange(settings, topic))
}

/// Whether a deployment with these settings needs this topic to exist.
#[must_use]
pub fn needs_topic(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    settings.topics().any(|used| used == topic) && !outlives(settings, topic)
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
pub fn route_only_conflict(
    settings: &DeploymentSpec,
    is_route_only: impl Fn(&TopicName) -> bool,
) -> Option<String> {
    let (topic, role) = needed_topics(settings).find(|(topic, _)| is_route_only(topic))?;
    Some(format!(
        "topic {topic} is route-only and stores no records, so it cannot be {role}; bind it to another topic, and use that one"
    ))
}

/// The deployments that need a topic to exist, with their settings.
pub(crate) fn needed_by<'a>(
    catalog: &'a Catalog,
    topic: &TopicName,
) -> impl Iterator<Item = (&'a DeploymentName, &'a DeploymentSpec)> {
    catalog.referrers(topic).filter(|(_, settings)| needs_topic(settings, topic))
}

/// Whether a deployment is a binding that a client has made to this queue, and that no project owns.
pub(crate) fn is_deleted_with_queue(
    catalog: &Catalog,
    binding: &DeploymentName,
    queue: &DeploymentName,
) -> bool {
    let settings = catalog.active_version(queue).map(|version| &version.settings);
    let Some(settings) = settings.filter(|settings| settings.world() == World::Queue) else {
        return false;
    };
    // Several queues can read one topic, so the topic alone does not identify the destination.
    let declared_name =
        settings.config_entry(DeploymentSpec::QUEUE_DECLARED_NAME).unwrap_or(queue.as_str());
    let leads_to_queue = |binding: &DeploymentSpec| {
        binding.config_entry(DeploymentSpec::BINDING_DECLARED_DESTINATION) == Some(declared_name)
            && settings.on.iter().any(|topic| leads_only_to(binding, topic))
    };
    ForeignName::is_generated(binding)
        && catalog.deployment(binding).is_some_and(|record| record.owner.is_none())
        && catalog.active_version(binding).is_some_and(|active| leads_to_queue(&active.settings))
}

/// A topic on which records would bypass a router: `settings` writes to it and `other` routes it, or the
/// reverse. `other` may be `settings` itself.
#[must_use]
pub fn bypassed_topic<'a>(
    settings: &'a DeploymentSpec,
    other: &DeploymentSpec,
) -> Option<&'a TopicName> {
    let written = written_topics(settings).find(|topic| routes(other, topic));
    written.or_else(|| routed_topics(settings).iter().find(|topic| writes(other, topic)))
}

/// A topic on which `user` would lose its filter if the deployment `name`, whose settings are `filter`, ran only on
/// the topics `kept`.
#[must_use]
pub fn unfiltered_topic<'a>(
    name: &str,
    filter: &DeploymentSpec,
    kept: &[TopicName],
    user: &'a DeploymentSpec,
) -> Option<&'a TopicName> {
    let is_used = filter.world() == World::Filter
        && user.selection().filter.is_some_and(|used| used.as_str() == name);
    user.on.iter().find(|topic| is_used && filter.on.contains(topic) && !kept.contains(topic))
}

/// Whether a change keeps the sources and the selection. Its filter then need not run, so that a paused filter
/// does not prevent other changes.
#[must_use]
pub fn keeps_selection(before: Option<&DeploymentSpec>, after: &DeploymentSpec) -> bool {
    before.is_some_and(|before| before.on == after.on && before.selection() == after.selection())
}

/// A source through which the watermark of `after` would depend on itself: a cycle of stream modules that each
/// take the watermark of the one before.
pub fn upstream_cycle<'a, 'b>(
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
pub(crate) fn follows_upstream(settings: &DeploymentSpec) -> bool {
    settings.stream().is_some_and(|stream| stream.event_time == logmill_model::EventTime::Upstream)
}
