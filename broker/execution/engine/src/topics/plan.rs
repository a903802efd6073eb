//! Compares a topic with its specification without changing it.

use std::collections::BTreeMap;

use logmill_model::{
    DeploymentName, KafkaSettings, OnExpired, OnFull, TopicLabels, TopicName, TopicPolicy,
};
use logmill_wire::ops::TopicPlan;
use logmill_wire::{Plan, SettingChange};

use crate::Error;
use crate::settings::previous::{changes, present};
use crate::settings::{check_owner, stream};
use crate::topics::{Topics, check_settings};

impl Topics {
    /// Reports what it takes to bring a topic to a specification. Names only the consumers that are `visible`.
    ///
    /// # Errors
    /// As [`create_as`](Self::create_as) and [`set_webhook`](Self::set_webhook); [`Error::FewerPartitions`];
    /// [`Error::InvalidParameter`] if the topic has another placement or owner.
    pub async fn plan(
        &self,
        request: &TopicPlan,
        visible: impl Fn(&DeploymentName) -> bool,
    ) -> Result<Plan, Error> {
        let TopicPlan {
            exchange,
            topic: name,
            partitions,
            policy,
            kafka_settings,
            labels,
            placement,
            webhook,
            owner,
        } = request;
        check_settings(*partitions, *policy)?;
        KafkaSettings::default().changed(kafka_settings)?;
        TopicLabels::default().changed(labels)?;
        self.seal_webhook(name, webhook.as_ref())?;
        let topic = match self.db.topic(name) {
            Err(Error::UnknownTopic(_)) => {
                super::placement::choose(name, policy, *placement)?;
                return Ok(Plan::default());
            }
            topic => topic?,
        };
        check_owner(format_args!("topic {name}"), topic.owner.as_ref(), owner.as_ref())?;
        if placement.or(topic.layout.placement) != topic.layout.placement {
            return Err(Error::InvalidParameter(format!(
                "topic {name} has another shard offset or spread, and those cannot change; use another topic"
            )));
        }
        let partitions = &crate::settings::placement::partitions_for(
            &self.db.views.catalog(),
            name,
            *partitions,
        );
        super::placement::check(
            name,
            &logmill_model::internal::TopicRecord {
                partitions: *partitions,
                policy: *policy,
                ..(*topic).clone()
            },
        )?;
        if *partitions < topic.partitions {
            return Err(Error::FewerPartitions { topic: name.clone(), has: topic.partitions });
        }
        self.db.views.catalog().require_ordinary(name)?;
        stream::check_growth(&self.db.views.catalog(), name, *partitions)?;
        let mut effects = losses(name, policy, &topic.policy);
        match self.check_policy_change(name, &policy.as_change(), false).await {
            Ok(()) => {}
            Err(Error::ConfirmationRequired { consequence, .. }) => {
                if !effects.contains(&consequence) {
                    effects.push(consequence);
                }
            }
            Err(error) => return Err(error),
        }
        if policy.on_expired == OnExpired::DeadLetter
            && policy.ttl_ms.unwrap_or(u64::MAX) < topic.policy.ttl_ms.unwrap_or(u64::MAX)
        {
            effects.push(format!("dead-letter the unprocessed records of topic {name} that are older than the new ttl"));
        }
        // A deployment that relies on the order of the existing records may still be added.
        let moves_keys =
            *partitions > topic.partitions && self.db.describe(name, &topic).records() > 0;
        let remapping = self.remapping(name, *partitions, visible);
        effects.extend(remapping.or_else(|| moves_keys.then(|| key_remapping(name))));
        let kafka_settings = topic.kafka_settings.changed(kafka_settings)?;
        effects.extend(kafka_loss(name, &kafka_settings, &topic.kafka_settings));
        let labels = topic.labels.changed(labels)?;
        effects.extend(label_loss(name, &labels, &topic.labels));
        let mut changed = changes(
            &by_name(topic.partitions, &topic.policy, &topic.kafka_settings, &topic.labels),
            &by_name(*partitions, policy, &kafka_settings, &labels),
        );
        if exchange.is_some() && *exchange != topic.exchange {
            let [before, after] =
                [&topic.exchange, exchange].map(|it| it.as_ref().map(ToString::to_string));
            effects.extend(before.is_some().then(|| {
                format!("replace the settings of exchange {name}, which its clients must declare")
            }));
            changed.push(SettingChange { setting: "exchange".to_owned(), before, after });
        }
        let loss = self.webhook_loss(name, &topic, webhook.as_ref());
        if loss.is_some() || (topic.webhook.is_none() && webhook.is_some()) {
            changed.push(SettingChange {
                setting: "webhook_secret".to_owned(),
                before: topic.webhook.as_ref().map(|stored| stored.scheme.to_string()),
                after: webhook.as_ref().map(|(scheme, _)| format!("{scheme} (new secret)")),
            });
        }
        effects.extend(loss);
        let confirmation = (!effects.is_empty()).then(|| effects.join(", and "));
        Ok(Plan { exists: true, changed, confirmation, ..Plan::default() })
    }
}

/// Each setting as text, by its JSON name.
fn by_name(
    partitions: u32,
    policy: &TopicPolicy,
    kafka: &KafkaSettings,
    labels: &TopicLabels,
) -> BTreeMap<String, String> {
    // Without `..`, so that a new setting does not compile here.
    let TopicPolicy {
        retention_time_ms,
        retention_bytes,
        compact,
        route_only,
        on_full,
        remove_processed,
        dedupe_window_ms,
        ttl_ms,
        on_expired,
        kafka_cleanup: _,
    } = *policy;
    let text = |limit: Option<u64>| limit.map(|limit| limit.to_string());
    let mut all = present([
        ("partitions", Some(partitions.to_string())),
        ("retention_time_ms", text(retention_time_ms)),
        ("retention_bytes", text(retention_bytes)),
        ("compact", Some(compact.to_string())),
        ("route_only", Some(route_only.to_string())),
        ("on_full", Some(on_full.as_str().to_owned())),
        ("remove_processed", Some(remove_processed.to_string())),
        ("dedupe_window_ms", text(dedupe_window_ms)),
        ("ttl_ms", text(ttl_ms)),
        ("on_expired", Some(on_expired.as_str().to_owned())),
    ]);
    for (name, value) in &kafka.0 {
        all.insert(format!("kafka_settings.{name}"), value.clone());
    }
    for (name, value) in &labels.0 {
        all.insert(format!("labels.{name}"), value.clone());
    }
    all
}

/// The consequence of removing labels, on which the client that set them may rely.
fn label_loss(name: &TopicName, labels: &TopicLabels, before: &TopicLabels) -> Option<String> {
    let removed = before.0.keys().filter(|label| !labels.0.contains_key(*label));
    let removed: Vec<&str> = removed.map(String::as_str).collect();
    (!removed.is_empty())
        .then(|| format!("remove {} from the labels of topic {name}", removed.join(", ")))
}

/// The consequence of resetting Kafka settings, on which the client that set them may rely.
fn kafka_loss(
    name: &TopicName,
    settings: &KafkaSettings,
    before: &KafkaSettings,
) -> Option<String> {
    let reset = before.0.keys().filter(|setting| !settings.0.contains_key(*setting));
    let reset: Vec<&str> = reset.map(String::as_str).collect();
    (!reset.is_empty()).then(|| format!("reset {} of topic {name}", reset.join(", ")))
}

/// Each way in which a policy discards records or idempotency keys sooner than the one `before` it.
fn losses(name: &TopicName, policy: &TopicPolicy, before: &TopicPolicy) -> Vec<String> {
    let is_lower = |limit: fn(&TopicPolicy) -> Option<u64>| {
        limit(policy).unwrap_or(u64::MAX) < limit(before).unwrap_or(u64::MAX)
    };
    let mut effects = Vec::new();
    if is_lower(|policy| policy.retention_time_ms) {
        effects.push(format!("shorten the retention time of topic {name}"));
    }
    if is_lower(|policy| policy.retention_bytes.filter(|_| policy.on_full == OnFull::DropOldest)) {
        effects.push(format!("retain fewer bytes of topic {name}"));
    }
    if policy.remove_processed && !before.remove_processed {
        effects.push(processed_loss(name));
    }
    if is_lower(|policy| policy.ttl_ms.filter(|_| policy.on_expired == OnExpired::Drop)) {
        effects.push(ttl_loss(name));
    }
    if policy.dedupe_window_ms < before.dedupe_window_ms {
        effects.push(dedupe_loss(name));
    }
    if policy.compact && !before.compact {
        effects.push(compaction_loss(name));
    }
    if policy.route_only && !before.route_only {
        effects.push(route_only_loss(name));
    }
    effects
}

/// The consequence of more partitions.
pub(super) fn key_remapping(name: &TopicName) -> String {
    format!("remap the keys of topic {name} to other partitions")
}

/// The consequence of enabling `remove_processed`.
pub(super) fn processed_loss(name: &TopicName) -> String {
    format!("delete the records of topic {name} that all its readers have processed")
}

/// The consequence of a shorter ttl that drops records.
pub(super) fn ttl_loss(name: &TopicName) -> String {
    format!("drop the unprocessed records of topic {name} that are older than the ttl")
}

/// The consequence of a shorter dedupe window.
pub(super) fn dedupe_loss(name: &TopicName) -> String {
    format!("shorten the dedupe window of topic {name} and forget its older keys")
}

/// The consequence of making a topic route-only.
pub(super) fn route_only_loss(name: &TopicName) -> String {
    format!("delete the records of topic {name} and store no new ones")
}

/// The consequence of enabling compaction.
pub(super) fn compaction_loss(name: &TopicName) -> String {
    format!("delete all but the latest record of each key in topic {name}")
}
