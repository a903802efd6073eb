//! The topics that a deploy creates implicitly or takes over, and their [lifetimes](TopicLifetime):
//! the conditions under which the broker deletes them by itself.
//!
//! A *declared* topic is one whose policy and lifetime a protocol such as AMQP or SNS predefines. A
//! *client's queue* was declared through such a protocol, and reads the topic of its own name. That
//! topic is *vacant* while the queue does not exist. A topic's *shard offset* selects the shard of
//! its partition 0.

use std::collections::BTreeSet;

use logmill_model::internal::TopicRecord;
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, ForeignName, Placement, RouteTarget,
    TopicLifetime, TopicName, TopicPolicy,
};
use logmill_wire::DeployRequest;

use crate::Error;
use crate::cascade::own_topics;
use crate::limits::SUBSCRIBER_DEAD_LETTER_RETENTION_MS;
use crate::planner::Planner;
use crate::planner::declarations::{DeclaredTopics, is_vacant};
use crate::settings::{placement, rejected, route_only};

/// The placement of the topics that clients declare: entirely in the controller shard.
const DECLARED: Placement = Placement { shard_offset: 0, spread: false };

/// Returns the topic to which `spec` routes failed records, unless the `active` version does so too.
/// The topic of an existing route is missing only if somebody has deleted it on purpose.
fn new_route_topic<'a>(
    spec: &'a DeploymentSpec,
    active: Option<&DeploymentSpec>,
) -> Option<&'a TopicName> {
    let target = &spec.dead_letter_route()?.target;
    let before = active.and_then(DeploymentSpec::dead_letter_route).map(|route| &route.target);
    match target {
        RouteTarget::Topic(topic) if before != Some(target) => Some(topic),
        _ => None,
    }
}

impl Planner<'_> {
    /// Creates the missing topics of a new version of the deployment `id`, and sets their
    /// lifetimes. Returns the names of the created topics, except for those in `declared` and the
    /// topic of a client's queue.
    pub(super) fn create_topics_for(
        &mut self,
        request: &DeployRequest,
        id: DeploymentId,
        settings: &DeploymentSpec,
        declared: &DeclaredTopics,
    ) -> Result<Vec<TopicName>, Error> {
        let name = &request.name;
        let new = BTreeSet::from_iter(
            settings.topics().filter(|topic| self.catalog.topic(topic).is_none()),
        );
        for (topic, (policy, lifetime)) in declared.iter().filter(|(topic, _)| new.contains(topic))
        {
            let record = TopicRecord {
                lifetime: *lifetime,
                ..self.new_topic(1, policy.or_dropping(), DECLARED)
            };
            self.put_topic(topic, record);
        }
        if let Some(policy) = &request.queue_topic {
            self.create_queue_topic(&name.as_str().parse()?, policy.check()?)?;
        }
        let created = self.create_missing(name, settings, request.shard_offset)?;

        let owned = TopicLifetime::OwnedBy(id);
        let is_owner = settings.queue_lifetime().is_limited()
            || settings.webhook_subscriber().is_some()
            || (settings.subscription().is_some() && !settings.needs_queue());
        if is_owner || request.queue_topic.is_some() {
            let lifetime = if is_owner { owned } else { TopicLifetime::WhileReferenced };
            self.change_lifetimes(new, TopicLifetime::Independent, lifetime)?;
        }
        if !is_owner {
            self.change_lifetimes(
                &own_topics(&self.catalog, name),
                owned,
                TopicLifetime::Independent,
            )?;
        }
        Ok(created)
    }

    /// Sets the lifetime of those `topics` that have the lifetime `from` to `to`.
    fn change_lifetimes<'t>(
        &mut self,
        topics: impl IntoIterator<Item = &'t TopicName>,
        from: TopicLifetime,
        to: TopicLifetime,
    ) -> Result<(), Error> {
        for name in topics {
            let topic = self.topic(name)?;
            if topic.lifetime == from {
                self.put_topic(name, TopicRecord { lifetime: to, ..topic });
            }
        }
        Ok(())
    }

    /// Creates the topic of a client's new queue with the `wanted` policy. If the topic exists, is
    /// vacant and has no readers, the queue takes it over: it gets the queue's retention, and the
    /// queue's record size limit unless it has one. Any other existing topic stays as it is.
    fn create_queue_topic(&mut self, name: &TopicName, wanted: TopicPolicy) -> Result<(), Error> {
        let topic = match self.topic(name) {
            Err(_) if wanted.route_only || ForeignName::needs_declaration(name) => {
                return Err(rejected(
                    "the topic of a queue cannot be route-only, an exchange or an SNS topic",
                ));
            }
            Err(_) => self.new_topic(1, wanted.or_dropping(), DECLARED),
            Ok(vacant) if is_vacant(&self.catalog, name) && !self.facts.is_held(name) => {
                let policy = TopicPolicy {
                    retention_time_ms: wanted.retention_time_ms,
                    on_unprocessed: wanted.on_unprocessed,
                    remove_processed: wanted.remove_processed
                        && vacant.policy.dedupe_window_ms.is_none(),
                    max_record_bytes: vacant.policy.max_record_bytes.or(wanted.max_record_bytes),
                    ..vacant.policy
                };
                TopicRecord { policy: policy.check()?.or_dropping(), ..vacant }
            }
            Ok(_) => return Ok(()),
        };
        self.put_topic(name, TopicRecord { lifetime: TopicLifetime::Queue, ..topic });
        Ok(())
    }

    /// Creates the missing topics of a version, and returns their names.
    ///
    /// - An output topic gets as many partitions as the largest source.
    /// - A dead-letter topic gets one partition. Its records are then in the order in which they
    ///   failed, a redrive keeps the order of records without a key, and an offset alone identifies
    ///   a dead letter. So does the topic to which a queue starts to route its failed records.
    /// - A stream module's sources get one partition per lane, and so does its timers topic, which
    ///   is created even if the broker does not create topics on deploy.
    ///
    /// All of them get the shard offset of the version's sources, or `shard_offset` if no source
    /// exists yet.
    pub(super) fn create_missing(
        &mut self,
        name: &DeploymentName,
        spec: &DeploymentSpec,
        shard_offset: Option<u16>,
    ) -> Result<Vec<TopicName>, Error> {
        let new = Placement {
            shard_offset: shard_offset.unwrap_or(0),
            spread: self.environment.shard_count == 1 || !spec.claims_topic_wide(),
        };
        let input = placement::widest_source(&self.catalog, spec)
            .map_or(new, |source| source.layout.placement);
        let lanes = spec.stream().map_or(1, |stream| stream.lanes);
        let sources = spec.on.iter().filter_map(|source| self.catalog.topic(source));
        let output_partitions = sources.map(|source| source.partitions).max().unwrap_or(lanes);

        let needed = spec.topics().chain(new_route_topic(spec, self.catalog.settings(name)));
        let missing = BTreeSet::from_iter(
            needed.filter(|topic| self.catalog.topic(topic).is_none()).cloned(),
        );
        for topic in &missing {
            self.check_creatable(name, spec, topic)?;
            let record = if spec.webhook_subscriber().is_some() {
                let policy = TopicPolicy {
                    retention_time_ms: Some(SUBSCRIBER_DEAD_LETTER_RETENTION_MS),
                    ..TopicPolicy::default()
                };
                self.new_topic(1, policy.or_dropping(), input)
            } else if ForeignName::needs_declaration(topic) {
                TopicRecord {
                    lifetime: TopicLifetime::WhileReferenced,
                    ..self.new_topic(1, TopicPolicy::for_exchange(), DECLARED)
                }
            } else {
                let is_input = spec.inputs().any(|input| input == topic);
                let partitions = if spec.outputs().any(|output| output == topic) {
                    output_partitions
                } else if is_input {
                    lanes
                } else {
                    1
                };
                let placement = Placement { spread: input.spread || !is_input, ..input };
                self.new_topic(partitions, TopicPolicy::default(), placement)
            };
            self.put_topic(topic, record);
        }
        Ok(Vec::from_iter(missing))
    }

    /// Checks that a deploy may create this missing topic of a version.
    fn check_creatable(
        &self,
        name: &DeploymentName,
        spec: &DeploymentSpec,
        topic: &TopicName,
    ) -> Result<(), Error> {
        let is_subscription = spec.webhook_subscriber().is_some();
        // This topic is a part of the subscription, and must not be created without its webhook.
        if is_subscription && *topic == name.dead_letter_topic() {
            return Ok(());
        }
        // The topic of a redrive queue must be declared, or it would outlive the subscription.
        if is_subscription
            || self.expected.contains(topic)
            || (!self.environment.create_topics && spec.timers() != Some(topic))
        {
            return Err(Error::UnknownTopic(topic.clone()));
        }
        if ForeignName::needs_declaration(topic)
            && (!ForeignName::is_predeclared(topic) || route_only::needs_records(spec, topic))
        {
            return Err(rejected(format!(
                "topic {topic} does not exist, and its name is that of an AMQP exchange or SNS topic; declare it through that protocol or in a [[topic]] table with `route_only = true`, and read it through a binding"
            )));
        }
        Ok(())
    }
}
