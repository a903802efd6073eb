//! Creates and changes topics. An `owner` in a request is the project that sends it, if any.

pub(super) mod placement;
mod retention;

use std::collections::BTreeMap;

use logmill_model::internal::{CatalogRecord, TopicLayout, TopicRecord, WebhookRecord};
use logmill_model::limits::PARTITIONS_MAX;
use logmill_model::{
    DeploymentName, GatewayTopic, KafkaSettings, Owner, Placement, PolicyChange, Secret, ShardId,
    TopicId, TopicLabels, TopicLifetime, TopicName, TopicPolicy, WebhookScheme,
};
use logmill_wire::{ChangeReport, ImpactKind, Mode, SettingChange, TopicSpec, ops};

use crate::planner::Planner;
use crate::settings::previous::{changes, present};
use crate::settings::{check_owner, route_only, stream};
use crate::{Error, Role};

/// Returns the context in which the secret for a topic's incoming webhooks is encrypted. It
/// decrypts only in the same context.
pub fn topic_secret_purpose(topic: &TopicName) -> String {
    format!("webhook/{topic}")
}

impl Planner<'_> {
    /// Returns the definition of a new topic, with a fresh ID. It is not stored yet.
    pub(super) fn new_topic(
        &mut self,
        partitions: u32,
        policy: TopicPolicy,
        placement: Placement,
    ) -> TopicRecord {
        let id = TopicId(TopicId::FIRST_USER + self.new_id());
        let layout = TopicLayout {
            placement,
            shard_count: self.environment.shard_count,
            here: ShardId::CONTROLLER,
        };
        TopicRecord { policy, layout, ..TopicRecord::new(id, partitions, self.environment.now) }
    }

    /// Stores a topic's definition in the planned catalog, without updating its readers.
    pub(super) fn put_topic(&mut self, name: &TopicName, topic: TopicRecord) {
        self.put(&CatalogRecord::Topic(name.clone(), Some(topic)));
    }

    /// Validates and creates a topic. Fails with [`Error::TopicExists`] if the name is taken.
    pub(super) fn create_topic(&mut self, request: &ops::TopicCreate) -> Result<(), Error> {
        let name = &request.topic;
        let policy = request.policy.check()?;
        let policy = if request.gateway.is_some() { policy.or_dropping() } else { policy };
        check_count(request.partitions)?;
        let placement =
            placement::choose(name, &policy, request.placement, self.environment.shard_count)?;
        let topic = TopicRecord {
            owner: request.owner.clone(),
            kafka_settings: KafkaSettings::default().changed(&request.kafka_settings)?,
            labels: TopicLabels::default().changed(&request.labels.clone().into_change())?,
            gateway: checked_gateway(request.gateway.as_ref())?,
            exchange: request.exchange.clone(),
            ..self.new_topic(request.partitions, policy, placement)
        };

        if self.catalog.topic(name).is_some() {
            return Err(Error::TopicExists(name.clone()));
        }
        logmill_model::PartitionId::keys_of_topic(topic.id)
            .ok_or_else(|| crate::settings::rejected("topic ids are exhausted"))?;
        super::exchanges::check(
            &self.catalog,
            self.principal,
            name,
            &policy,
            topic.exchange.as_ref(),
        )?;
        placement::check(name, &topic)?;
        self.put_topic(name, topic);
        Ok(())
    }

    /// Returns a copy of a topic that the request may change, and reports that it exists. Fails if
    /// it belongs to a project other than `owner`, or holds the timers of a stream module.
    fn changeable_topic(
        &mut self,
        name: &TopicName,
        owner: Option<&Owner>,
    ) -> Result<TopicRecord, Error> {
        let topic = self.topic(name)?;
        check_owner(format_args!("topic {name}"), topic.owner.as_ref(), owner)?;
        self.catalog.require_no_timers(name)?;
        self.report().exists = true;
        Ok(topic)
    }

    /// Changes the settings or the partition count of an existing topic, and reports the changes
    /// and their impacts.
    pub(super) fn alter_topic(&mut self, request: &ops::TopicAlter) -> Result<(), Error> {
        let name = &request.topic;
        let before = self.changeable_topic(name, request.owner.as_ref())?;
        let mut after = TopicRecord {
            policy: before.policy.changed(&request.change)?,
            kafka_settings: before.kafka_settings.changed(&request.kafka_settings)?,
            labels: before.labels.changed(&request.labels)?,
            gateway: checked_gateway(request.gateway.as_ref().or(before.gateway.as_ref()))?,
            exchange: request.exchange.clone().or_else(|| before.exchange.clone()),
            webhook_key: match request.webhook_key.clone() {
                Some(update) => Option::from(update),
                None => before.webhook_key.clone(),
            },
            ..before.clone()
        };
        super::exchanges::check(
            &self.catalog,
            self.principal,
            name,
            &after.policy,
            request.exchange.as_ref(),
        )?;
        if after.policy.route_only && !before.policy.route_only {
            route_only::check_unread(&self.catalog, name)?;
            if !self.facts.groups(name).is_empty() {
                return Err(Error::InvalidChange(format!(
                    "topic {name} cannot become route-only while a consumer group has offsets or retains records in it; delete the group first"
                )));
            }
        }

        // The broker neither deletes nor resets what an operator has configured.
        let is_configured = if before.lifetime.is_for_queue() {
            request.change.sets_retention()
        } else {
            after != before
        };
        if is_configured {
            after.lifetime = TopicLifetime::Independent;
        }

        // The broker may have added partitions for dead letters. Any count from the last requested
        // one to the actual one is no change.
        let unchanged =
            before.requested_partitions.unwrap_or(before.partitions)..=before.partitions;
        if let Some(partitions) = request.partitions
            && !unchanged.contains(&partitions)
        {
            if partitions < before.partitions {
                return Err(Error::InvalidChange(format!(
                    "cannot remove partitions from topic {name}; partition count must be at least {}",
                    before.partitions
                )));
            }
            check_count(partitions)?;
            stream::check_growth(&self.catalog, name, partitions)?;
            after.partitions = partitions;
            after.requested_partitions = None;
        }

        placement::check(name, &after)?;
        after.confirmed_starts = self.confirmed_starts(name, &before, &after.policy);
        self.report().changed = changes(&by_name(&before), &by_name(&after));
        self.assess_topic(name, &before, &after);
        self.replace_topic(name, after)
    }

    /// Sets the retention time of the topic `name` on behalf of `queue`, where `None` means no
    /// limit. Fails if that would change a topic that is not the queue's own. Unlike an operator's
    /// change, this keeps the topic's lifetime.
    pub(super) fn retain_for_queue(
        &mut self,
        queue: &DeploymentName,
        name: &TopicName,
        time_ms: Option<u64>,
    ) -> Result<(), Error> {
        let (record, active) = self.managed(queue)?;
        let topic = self.changeable_topic(name, None)?;
        let policy = TopicPolicy { retention_time_ms: time_ms, ..topic.policy };
        if policy == topic.policy {
            return Ok(());
        }

        // The export of a client's queue becomes a queue and a topic of one project.
        let is_exported = || {
            topic.owner.is_some()
                && topic.owner == record.owner
                && self.catalog.readers_of(name).all(|(reader, _)| reader == queue)
                && !self.catalog.has_user(name, Role::Table)
                && self.facts.groups(name).is_empty()
        };
        let is_own = name.as_str() == queue.as_str()
            && active.settings.on.len() == 1
            && (topic.lifetime == TopicLifetime::Queue || is_exported());
        if !is_own {
            return Err(Error::InvalidChange(format!(
                "the retention period of a queue does not apply to the existing topic {name}; use `logmill topic alter {name} --retention-time`"
            )));
        }

        let change = PolicyChange {
            retention_time_ms: policy.as_change().retention_time_ms,
            ..PolicyChange::default()
        };
        let policy = topic.policy.changed(&change)?.or_dropping();
        self.replace_topic(name, TopicRecord { policy, ..topic })
    }

    /// Creates a topic with the complete specification from a project file, or changes the existing
    /// topic to match it.
    pub(super) fn define_topic(&mut self, spec: &TopicSpec) -> Result<(), Error> {
        let TopicSpec {
            topic,
            partitions,
            policy,
            kafka_settings,
            labels,
            gateway,
            exchange,
            placement,
            webhook,
            webhook_key,
            owner,
        } = spec.clone();
        let Some(before) = self.catalog.topic(&topic) else {
            self.create_topic(&ops::TopicCreate {
                topic,
                partitions,
                policy,
                kafka_settings,
                labels: labels.set,
                gateway,
                exchange,
                placement,
                owner,
            })?;
            self.replace_topic(
                &spec.topic,
                TopicRecord { webhook_key, ..self.topic(&spec.topic)? },
            )?;
            self.set_topic_secret(&spec.topic, webhook.as_ref(), None)?;
            // These steps are all part of the creation, so they are not reported as changes.
            *self.report() = ChangeReport::default();
            return Ok(());
        };

        if placement.or(before.layout.placement) != before.layout.placement {
            return Err(Error::InvalidChange(format!(
                "topic {topic} has another shard offset or spread, and those cannot change; use another topic"
            )));
        }

        let mut change = policy.check()?.as_change();
        // Any of these in a change clears the cleanup policy that a Kafka client has set.
        let cleanup = |policy: &TopicPolicy| {
            (policy.compact, policy.retention_time_ms, policy.retention_bytes)
        };
        if cleanup(&policy) == cleanup(&before.policy) {
            change.compact = None;
            change.retention_time_ms = None;
            change.retention_bytes = None;
        }
        if before.policy.changed(&change)? == before.policy {
            change = PolicyChange::default();
        }

        let partitions = Some(partitions);
        self.alter_topic(&ops::TopicAlter {
            topic,
            change,
            kafka_settings,
            labels,
            gateway,
            exchange,
            partitions,
            webhook_key: Some(webhook_key.into()),
            mode: Mode::default(),
            owner,
        })?;
        self.set_topic_secret(&spec.topic, webhook.as_ref(), None)
    }

    /// Sets the scheme and the secret that verify a topic's incoming webhooks, or removes them if
    /// `wanted` is `None`.
    pub(super) fn set_topic_secret(
        &mut self,
        name: &TopicName,
        wanted: Option<&(WebhookScheme, Secret)>,
        owner: Option<&Owner>,
    ) -> Result<(), Error> {
        let topic = self.changeable_topic(name, owner)?;
        let purpose = topic_secret_purpose(name);
        let stored = topic
            .webhook
            .as_ref()
            .map(|stored| (stored.scheme, self.facts.unseal(&purpose, &stored.secret)));
        if stored == wanted.map(|(scheme, secret)| (*scheme, Some(secret.clone()))) {
            return Ok(());
        }

        let mut webhook = None;
        if let Some((scheme, secret)) = wanted {
            scheme.key(secret)?;
            webhook =
                Some(WebhookRecord { scheme: *scheme, secret: self.facts.seal(&purpose, secret)? });
        }

        if stored.is_some() {
            self.impact(ImpactKind::ReplacesSecret, name, format!("discard the webhook secret of topic {name} and reject deliveries signed with it"));
        }
        self.report().changed.push(SettingChange {
            setting: "webhook_secret".to_owned(),
            before: stored.map(|(scheme, _)| scheme.to_string()),
            after: wanted.map(|(scheme, _)| format!("{scheme} (new secret)")),
        });
        self.put_topic(name, TopicRecord { webhook, ..topic });
        Ok(())
    }
}

/// Checks that what a gateway stores with a topic is within its size limit and that its settings
/// are JSON. Returns a copy for the topic's record.
fn checked_gateway(gateway: Option<&GatewayTopic>) -> Result<Option<GatewayTopic>, Error> {
    if let Some(gateway) = gateway {
        gateway.check()?;
    }
    Ok(gateway.cloned())
}

/// Checks that a topic may have this many partitions.
fn check_count(partitions: u32) -> Result<(), Error> {
    if (1..=PARTITIONS_MAX).contains(&partitions) {
        return Ok(());
    }
    Err(Error::InvalidChange(format!(
        "partition count must be between 1 and {PARTITIONS_MAX}, got {partitions}"
    )))
}

/// Returns the settings of a topic as text, by their JSON names, for comparing two definitions.
fn by_name(topic: &TopicRecord) -> BTreeMap<String, String> {
    // The pattern has no `..`, so that the compiler points here when a setting is added.
    let TopicPolicy {
        retention_time_ms,
        retention_bytes,
        compact,
        route_only,
        on_full,
        on_unprocessed,
        remove_processed,
        allow_discards,
        dedupe_window_ms,
        dedupe_scope,
        ttl_ms,
        on_expired,
        max_record_bytes,
        kafka_cleanup: _,
    } = topic.policy;
    let text = |limit: Option<u64>| limit.map(|limit| limit.to_string());
    let mut all = present([
        ("partitions", Some(topic.partitions.to_string())),
        ("exchange", topic.exchange.as_ref().map(ToString::to_string)),
        ("retention_time_ms", text(retention_time_ms)),
        ("retention_bytes", text(retention_bytes)),
        ("compact", Some(compact.to_string())),
        ("route_only", Some(route_only.to_string())),
        ("on_full", Some(on_full.as_str().to_owned())),
        ("on_unprocessed", on_unprocessed.map(|choice| choice.to_string())),
        ("remove_processed", Some(remove_processed.to_string())),
        ("allow_discards", Some(allow_discards.to_string())),
        ("dedupe_window_ms", text(dedupe_window_ms)),
        ("dedupe_scope", Some(dedupe_scope.to_string())),
        ("webhook_key", topic.webhook_key.as_ref().map(ToString::to_string)),
        ("max_record_bytes", text(max_record_bytes)),
        ("ttl_ms", text(ttl_ms)),
        ("on_expired", Some(on_expired.as_str().to_owned())),
    ]);

    for (name, value) in &topic.kafka_settings.0 {
        all.insert(format!("kafka_settings.{name}"), value.clone());
    }
    for (name, value) in &topic.labels.0 {
        all.insert(format!("labels.{name}"), value.clone());
    }
    if let Some(GatewayTopic { name, settings }) = &topic.gateway {
        all.insert("gateway.name".to_owned(), name.clone());
        if let Some(settings) = settings {
            all.insert("gateway.settings".to_owned(), settings.clone());
        }
    }
    all
}
