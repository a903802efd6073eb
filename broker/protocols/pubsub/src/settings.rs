//! Converts the settings of a Pub/Sub subscription to those of its deployment, which is a queue for
//! pull and a webhook for push.
//!
//! The conversion loses details. So the deployment also has an annotation with the whole
//! `Subscription` message, as clients see it.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use logmill_model::{
    Backoff, DeadLetterRoute, DeliverySpec, DeploymentPatch, DeploymentSpec, FailureAction, Order,
    RecordSelection, RouteTarget, StartPosition, Update, WebhookSettings, format_duration,
};
use logmill_wire::DeployRequest;
use prost::Message as _;

use crate::api::{self, Subscription};
use crate::error::{ALLOW_PRIVATE, Error, Result};
use crate::message::{to_duration, to_ms};
use crate::names::{DeliveryType, Name};
use crate::{filter, limits};

/// The name of the deployment's annotation with the encoded `Subscription` message, in Base64.
const ANNOTATION: &str = "pubsub-subscription";
/// The name of the format in which the webhooks of push subscriptions render their requests.
pub(crate) const PUSH_FORMAT_NAME: &str = "pubsub";

/// Returns the subscription in a deployment's annotation, or `None` if the deployment has no valid
/// one.
pub(crate) fn from_spec(spec: &DeploymentSpec) -> Option<Subscription> {
    let encoded = BASE64_STANDARD.decode(spec.annotations.get(ANNOTATION)?).ok()?;
    Subscription::decode(encoded.as_slice()).ok()
}

/// Returns the push configuration of a subscription, or `None` if it is a pull subscription.
pub(crate) fn push_config(subscription: &Subscription) -> Option<&api::PushConfig> {
    subscription.push_config.as_ref().filter(|config| !config.push_endpoint.is_empty())
}

/// Validates `subscription` and fills in its defaults. Returns the request that creates its
/// deployment, or replaces all settings of the existing one.
pub(crate) fn to_deploy(subscription: &mut Subscription) -> Result<DeployRequest> {
    Error::reject_unsupported([
        (subscription.bigquery_config.is_some(), "BigQuery subscriptions"),
        (subscription.cloud_storage_config.is_some(), "Cloud Storage subscriptions"),
        (subscription.bigtable_config.is_some(), "Bigtable subscriptions"),
        (subscription.detached, "detached subscriptions"),
        (!subscription.message_transforms.is_empty(), "message transforms; use a module"),
        (!subscription.tags.is_empty(), "tags; use labels"),
    ])?;

    fill_defaults(subscription);
    let name = Name::subscription(&subscription.name)?;
    let topic = Name::topic(&subscription.topic)?.to_topic();
    let lease_ms = ack_deadline_ms("ack_deadline_seconds", subscription.ack_deadline_seconds)?;
    let retention_ms = retention_ms(subscription)?;
    let ttl = subscription.expiration_policy.and_then(|policy| policy.ttl);
    let expires_ms =
        ttl.map(|ttl| to_ms("expiration_policy.ttl", ttl, limits::EXPIRATION_MS)).transpose()?;
    let expression = match subscription.filter.as_str() {
        "" => None,
        text => Some(filter::to_cel(text)?),
    };
    let backoff = subscription.retry_policy.map(to_backoff).transpose()?;

    let mut patch = DeploymentPatch {
        on: Some(vec![topic.clone()]),
        from: Some(StartPosition::Latest),
        order: Some(if subscription.enable_message_ordering { Order::Key } else { Order::None }),
        ..DeploymentPatch::default()
    };
    let encoded = BASE64_STANDARD.encode(subscription.encode_to_vec());
    patch.annotations.insert(ANNOTATION.to_owned(), Some(encoded));

    if let Some(config) = push_config(subscription) {
        Error::reject_unsupported([
            (config.authentication_method.is_some(), "OIDC tokens"),
            (subscription.dead_letter_policy.is_some(), "a dead-letter policy with push"),
            (subscription.enable_exactly_once_delivery, "exactly-once delivery with push"),
            (expires_ms.is_some(), "an expiration policy with push"),
            (retention_ms < limits::RETENTION_MS_DEFAULT, "a retention below 7 days with push"),
            (
                subscription.ack_deadline_seconds > limits::PUSH_DEADLINE_SECONDS,
                "an acknowledgment deadline above 30 seconds with push",
            ),
        ])?;
        // At the longest default backoff, these attempts last for the default retention.
        patch.max_attempts = Some(DeliverySpec::ATTEMPTS_MAX);
        patch.backoff = backoff.or(Some(Backoff::Exponential { first_ms: 100, max_ms: 60_000 }));
        let target = WebhookSettings { expression, ..to_target(config)? };
        let request = DeployRequest::webhook(name.to_deployment(DeliveryType::Push), target, patch);
        return Ok(DeployRequest { complete: true, ..request });
    }

    if subscription.push_config != Some(api::PushConfig::default()) {
        return Err(Error::invalid("push_config must have a push_endpoint, or be empty"));
    }
    patch.backoff = backoff.or(Some(Backoff::Fixed(0)));
    patch.selection = Some(RecordSelection { expression, filter: None });
    patch.ttl_ms = Some(Update::Set(retention_ms));
    patch.expires_ms = Some(expires_ms.into());
    if let Some(policy) = &subscription.dead_letter_policy {
        let target = Name::topic(&policy.dead_letter_topic)?.to_topic();
        if target == topic || !limits::DELIVERY_ATTEMPTS.contains(&policy.max_delivery_attempts) {
            let text = "a dead-letter policy needs another topic than the subscription's, and 5 to 100 attempts";
            return Err(Error::invalid(text));
        }
        let queue_alias = Some(name.to_string());
        let route =
            DeadLetterRoute { queue_alias, ..DeadLetterRoute::new(RouteTarget::Topic(target)) };
        patch.route = Some(Update::Set(Box::new(route)));
        patch.max_attempts = Some(policy.max_delivery_attempts.unsigned_abs());
        patch.drop_expired = Some(true);
    } else {
        patch.on_failure = Some(FailureAction::Drop);
        patch.max_attempts = Some(DeliverySpec::UNLIMITED);
    }
    let request =
        DeployRequest::queue(name.to_deployment(DeliveryType::Pull), Some(lease_ms), patch);
    Ok(DeployRequest { complete: true, ..request })
}

/// Sets the absent fields of `subscription` to the defaults of Pub/Sub, and resets those that a
/// client cannot set.
fn fill_defaults(subscription: &mut Subscription) {
    if subscription.ack_deadline_seconds == 0 {
        subscription.ack_deadline_seconds =
            if subscription.enable_exactly_once_delivery { 60 } else { 10 };
    }
    let ttl =
        push_config(subscription).is_none().then(|| to_duration(limits::EXPIRATION_MS_DEFAULT));
    subscription.expiration_policy.get_or_insert(api::ExpirationPolicy { ttl });
    subscription.push_config.get_or_insert_default();
    subscription
        .message_retention_duration
        .get_or_insert_with(|| to_duration(limits::RETENTION_MS_DEFAULT));

    if let Some(policy) = &mut subscription.retry_policy {
        policy.minimum_backoff.get_or_insert_with(|| to_duration(10_000));
        policy.maximum_backoff.get_or_insert_with(|| to_duration(*limits::BACKOFF_MS.end()));
    }
    subscription.dead_letter_policy.take_if(|policy| *policy == api::DeadLetterPolicy::default());
    if let Some(policy) = &mut subscription.dead_letter_policy
        && policy.max_delivery_attempts == 0
    {
        policy.max_delivery_attempts = *limits::DELIVERY_ATTEMPTS.start();
    }

    // Only the broker sets these.
    subscription.state = api::subscription::State::Active.into();
    subscription.topic_message_retention_duration = None;
    subscription.analytics_hub_subscription_info = None;
}

/// Validates a subscription's retry policy, and converts it to the delays between deliveries.
fn to_backoff(policy: api::RetryPolicy) -> Result<Backoff> {
    let ms =
        |field, duration: Option<_>| to_ms(field, duration.unwrap_or_default(), limits::BACKOFF_MS);
    let min_ms = ms("minimum_backoff", policy.minimum_backoff)?;
    let max_ms = ms("maximum_backoff", policy.maximum_backoff)?;
    if min_ms > max_ms {
        return Err(Error::invalid("minimum_backoff exceeds maximum_backoff"));
    }
    if min_ms == max_ms {
        return Ok(Backoff::Fixed(min_ms));
    }
    // An exponential backoff would never grow from a first delay of 0.
    Ok(Backoff::Exponential { first_ms: min_ms.max(100).min(max_ms), max_ms })
}

/// Converts a push configuration to the settings of a webhook. Fails for a push attribute that is
/// not supported.
fn to_target(config: &api::PushConfig) -> Result<WebhookSettings> {
    let mut target = WebhookSettings {
        url: config.push_endpoint.clone(),
        format: Some(PUSH_FORMAT_NAME.to_owned()),
        ..WebhookSettings::default()
    };
    for (name, value) in &config.attributes {
        match (name.as_str(), value.as_str()) {
            (ALLOW_PRIVATE, "true") => target.allow_private = true,
            (ALLOW_PRIVATE, "false") | ("x-goog-version", "v1" | "v1beta2") => {}
            _ => {
                return Err(Error::unsupported(&format!(
                    "the push attribute {name:.100}={value:.100}"
                )));
            }
        }
    }
    Ok(target)
}

/// Validates an acknowledgment deadline of `seconds`, and returns it in milliseconds. An error
/// names `field`.
pub(crate) fn ack_deadline_ms(field: &str, seconds: i32) -> Result<u64> {
    if !limits::ACK_DEADLINE_SECONDS.contains(&seconds) {
        return Err(Error::invalid(format!("{field} must be between 10 and 600, got {seconds}")));
    }
    Ok(u64::from(seconds.unsigned_abs()) * 1000)
}

/// Validates a subscription's `message_retention_duration`, and returns it in milliseconds.
fn retention_ms(subscription: &Subscription) -> Result<u64> {
    let retention = subscription.message_retention_duration.unwrap_or_default();
    to_ms("message_retention_duration", retention, limits::RETENTION_MS)
}

/// Fails unless a topic that keeps messages for `topic_ms` milliseconds keeps them as long as
/// `subscription` promises. `None` is an unlimited retention.
pub(crate) fn check_retention(subscription: &Subscription, topic_ms: Option<u64>) -> Result<()> {
    let promised_ms = retention_ms(subscription)?;
    match topic_ms.filter(|ms| *ms < promised_ms) {
        None => Ok(()),
        Some(ms) => Err(Error::precondition(format!(
            "the message_retention_duration of {} must not exceed that of its topic, {}",
            subscription.name,
            format_duration(ms)
        ))),
    }
}

/// Returns the names of the fields in the `update_mask` of a request. Fails if it names none.
pub(crate) fn paths(mask: Option<prost_types::FieldMask>) -> Result<BTreeSet<String>> {
    let paths = mask.map(|mask| BTreeSet::from_iter(mask.paths)).filter(|paths| !paths.is_empty());
    paths.ok_or_else(|| Error::invalid("update_mask must name at least one field"))
}

/// Returns the error for an `update_mask` that names the field `path`, which cannot be changed.
pub(crate) fn immutable(path: &str) -> Error {
    Error::invalid(format!("Invalid update_mask: the field {path:.100} cannot be changed"))
}

/// Copies the field that `path` names from the subscription `new` to `old`. Fails if that field
/// cannot be changed.
pub(crate) fn change(old: &mut Subscription, path: &str, new: &Subscription) -> Result<()> {
    match path {
        "ack_deadline_seconds" => old.ack_deadline_seconds = new.ack_deadline_seconds,
        "dead_letter_policy" => old.dead_letter_policy.clone_from(&new.dead_letter_policy),
        "enable_exactly_once_delivery" => {
            old.enable_exactly_once_delivery = new.enable_exactly_once_delivery
        }
        "expiration_policy" => old.expiration_policy = new.expiration_policy,
        "labels" => old.labels.clone_from(&new.labels),
        "message_retention_duration" => {
            old.message_retention_duration = new.message_retention_duration
        }
        "push_config" if push_config(old).is_some() != push_config(new).is_some() => {
            return Err(Error::unsupported(
                "switching between push and pull; create another subscription",
            ));
        }
        "push_config" => old.push_config.clone_from(&new.push_config),
        "retain_acked_messages" => old.retain_acked_messages = new.retain_acked_messages,
        "retry_policy" => old.retry_policy = new.retry_policy,
        _ => return Err(immutable(path)),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subscription() -> Subscription {
        let (name, topic) = ("projects/p/subscriptions/sub".into(), "projects/p/topics/top".into());
        Subscription { name, topic, ..Subscription::default() }
    }

    #[test]
    fn a_described_subscription_has_the_same_settings() {
        let mut requested =
            Subscription { retry_policy: Some(Default::default()), ..subscription() };
        let first = to_deploy(&mut requested).unwrap();
        assert_eq!(
            first.patch.backoff,
            Some(Backoff::Exponential { first_ms: 10_000, max_ms: 600_000 })
        );
        assert_eq!((first.name.as_str(), first.patch.lease_ms), ("pull..p..sub", Some(10_000)));
        assert_eq!(to_deploy(&mut requested).unwrap(), first);
    }

    #[test]
    fn a_setting_that_would_have_no_effect_is_rejected() {
        fn push(changed: &mut Subscription) -> &mut Subscription {
            changed.push_config.get_or_insert_default().push_endpoint =
                "https://example.com".into();
            changed
        }
        let changes: [fn(&mut Subscription); 8] = [
            |changed| changed.ack_deadline_seconds = 5,
            |changed| changed.detached = true,
            |changed| changed.bigquery_config = Some(Default::default()),
            |changed| changed.message_retention_duration = Some(to_duration(1)),
            |changed| {
                changed.dead_letter_policy.get_or_insert_default().dead_letter_topic =
                    changed.topic.clone()
            },
            |changed| {
                drop(
                    changed
                        .push_config
                        .get_or_insert_default()
                        .attributes
                        .insert("a".into(), "b".into()),
                )
            },
            |changed| push(changed).enable_exactly_once_delivery = true,
            |changed| push(changed).ack_deadline_seconds = 60,
        ];
        assert!(to_deploy(push(&mut subscription())).is_ok());
        for (index, change) in changes.into_iter().enumerate() {
            let mut requested = subscription();
            change(&mut requested);
            assert!(to_deploy(&mut requested).is_err(), "{index}");
        }
    }
}
