//! SNS topics, with their attributes and tags. This module performs no IO.
//!
//! An SNS topic is a Logmill topic whose [`GatewayTopic`] holds its SNS name and its [`Settings`].

use std::collections::BTreeMap;

use logmill_model::internal::TopicRecord;
use logmill_model::{GatewayTopic, TopicName, TopicPolicy, is_default};
use logmill_sqs::{ACCOUNT, DEDUPE_WINDOW_MS};
use serde::{Deserialize, Serialize};

use crate::access_policy;
use crate::arn::TopicArn;
use crate::delivery_policy::TopicDelivery;
use crate::form::{excerpt, is_empty_object, parse_bool};
use crate::{Error, Kind};

/// The prefix of the names of the Logmill topics that store SNS topics.
pub(crate) const NAME_PREFIX: &str = "topic..";
/// The maximum number of tags of a topic, as in AWS.
const TAGS_MAX: usize = 50;

// The names of the attributes that a client can set.
pub(crate) const POLICY: &str = "Policy";
pub(crate) const DELIVERY_POLICY: &str = "DeliveryPolicy";
const DISPLAY_NAME: &str = "DisplayName";
const SIGNATURE_VERSION: &str = "SignatureVersion";
const CONTENT_BASED: &str = "ContentBasedDeduplication";
const THROUGHPUT_SCOPE: &str = "FifoThroughputScope";
const TRACING: &str = "TracingConfig";

/// An SNS topic, as a client in the region of its ARN sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Topic {
    pub(crate) arn: TopicArn,
    settings: Settings,
}

/// The attributes and tags of an SNS topic. An attribute is `None` unless a client has set it.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Settings {
    display_name: Option<String>,
    /// The JSON of the attribute `Policy`, as the client has written it.
    policy: Option<String>,
    /// The normalized JSON of the attribute `DeliveryPolicy`.
    delivery_policy: Option<String>,
    signature_version: Option<SignatureVersion>,
    /// Whether a FIFO topic uses the hash of a message as its deduplication ID, if the publisher
    /// provides none.
    #[serde(skip_serializing_if = "is_default")]
    content_based_deduplication: bool,
    throughput_scope: Option<ThroughputScope>,
    /// Whether a client has set the attribute `TracingConfig` to `PassThrough`, its only supported
    /// value.
    #[serde(skip_serializing_if = "is_default")]
    tracing_pass_through: bool,
    #[serde(skip_serializing_if = "is_default")]
    tags: BTreeMap<String, String>,
}

/// The attribute `SignatureVersion` of a topic: the hash function with which its messages are
/// signed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum SignatureVersion {
    /// Version 1, the default.
    Sha1,
    /// Version 2.
    Sha256,
}

/// The attribute `FifoThroughputScope` of a topic: the messages among which a deduplication ID is
/// unique.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum ThroughputScope {
    /// All messages of the topic, which is the default.
    Topic,
    /// The messages with the same group ID.
    MessageGroup,
}

impl Topic {
    /// Creates a topic without attributes or tags.
    pub(crate) fn new(arn: TopicArn) -> Self {
        Self { arn, settings: Settings::default() }
    }

    /// Reads the Logmill topic `name` for a client in `region`. Returns `None` if it is not an SNS
    /// topic, and fails if its stored settings are invalid.
    pub(crate) fn from_record(
        region: &str,
        name: &TopicName,
        record: &TopicRecord,
    ) -> Result<Option<Self>, Error> {
        let Some(stored) = &record.gateway else { return Ok(None) };
        Self::from_stored(region, name.as_str(), stored)
    }

    /// Reads an SNS topic from the name, attributes and tags that [`to_stored`](Self::to_stored)
    /// has returned, for a client in `region`. Returns `None` unless the stored SNS name maps to
    /// the Logmill topic `name`, and fails if the stored settings are invalid.
    fn from_stored(region: &str, name: &str, stored: &GatewayTopic) -> Result<Option<Self>, Error> {
        let Some(arn) = Self::stored_arn(region, name, stored) else { return Ok(None) };
        let settings = stored.decode_settings().map_err(|error| {
            Error::parameter(
                "TopicArn",
                format!("{error}; correct topic {name} in its project file"),
            )
        })?;
        Ok(Some(Self { arn, settings }))
    }

    /// Returns the ARN of the Logmill topic `name` in `region`, or `None` unless its stored SNS name
    /// maps to that topic.
    pub(crate) fn stored_arn(region: &str, name: &str, stored: &GatewayTopic) -> Option<TopicArn> {
        let arn = TopicArn::new(region, &stored.name).ok()?;
        (arn.topic().as_str() == name).then_some(arn)
    }

    /// Returns the SNS name, attributes and tags in the form in which the Logmill topic stores
    /// them.
    pub(crate) fn to_stored(&self) -> GatewayTopic {
        GatewayTopic::with_settings(&self.arn.name, &self.settings)
    }

    /// Returns the policy of the Logmill topic. A standard topic only routes its messages, and a
    /// FIFO topic stores them for as long as it detects their duplicates.
    pub(crate) fn storage(&self) -> TopicPolicy {
        let window = self.arn.is_fifo().then_some(DEDUPE_WINDOW_MS);
        TopicPolicy {
            route_only: window.is_none(),
            retention_time_ms: window,
            dedupe_window_ms: window,
            ..TopicPolicy::default()
        }
    }

    /// Validates and sets the attribute `name`. For most attributes, the empty value restores the
    /// default.
    pub(crate) fn set(&mut self, name: &str, value: &str) -> Result<(), Error> {
        let must_be = |choices: &str| Err(Error::parameter(name, format!("must be {choices}")));
        let settings = &mut self.settings;
        match (name, value) {
            (THROUGHPUT_SCOPE, "") => settings.throughput_scope = None,
            (CONTENT_BASED | THROUGHPUT_SCOPE, _) if !self.arn.is_fifo() => {
                let disables = name == CONTENT_BASED && !parse_bool(name, value)?;
                if !disables {
                    return Err(Error::parameter(name, "it applies only to FIFO topics"));
                }
            }
            (CONTENT_BASED, _) => settings.content_based_deduplication = parse_bool(name, value)?,
            (THROUGHPUT_SCOPE, "Topic") => settings.throughput_scope = Some(ThroughputScope::Topic),
            (THROUGHPUT_SCOPE, "MessageGroup") => {
                settings.throughput_scope = Some(ThroughputScope::MessageGroup)
            }
            (THROUGHPUT_SCOPE, _) => return must_be("Topic or MessageGroup"),
            (SIGNATURE_VERSION, "1") => settings.signature_version = Some(SignatureVersion::Sha1),
            (SIGNATURE_VERSION, "2") => settings.signature_version = Some(SignatureVersion::Sha256),
            (SIGNATURE_VERSION, _) => return must_be("1 or 2"),
            (TRACING, "") => settings.tracing_pass_through = false,
            (TRACING, "PassThrough") => settings.tracing_pass_through = true,
            (TRACING, _) => return must_be("PassThrough"),
            (DISPLAY_NAME, "") => settings.display_name = None,
            (DISPLAY_NAME, _) => {
                if value.chars().count() > 100 || value.contains(char::is_control) {
                    return must_be("at most 100 printable characters");
                }
                settings.display_name = Some(value.to_owned());
            }
            (POLICY, "") => settings.policy = None,
            (POLICY, _) => {
                access_policy::check(value)?;
                settings.policy = Some(value.to_owned());
            }
            (DELIVERY_POLICY, "") => settings.delivery_policy = None,
            (DELIVERY_POLICY, _) => {
                settings.delivery_policy = Some(TopicDelivery::parse(value)?.to_json().to_string());
            }
            _ => return check_unsupported_attribute(name, value),
        }
        Ok(())
    }

    /// Returns the attributes for `GetTopicAttributes`, including defaults, but without the counts
    /// of subscriptions.
    pub(crate) fn effective_attributes(&self) -> Result<BTreeMap<String, String>, Error> {
        let settings = &self.settings;
        let mut attributes = BTreeMap::new();
        let mut add = |name: &str, value: &str| {
            attributes.insert(name.to_owned(), value.to_owned());
        };

        add("TopicArn", &self.arn.to_string());
        add("Owner", ACCOUNT);
        add(DISPLAY_NAME, settings.display_name.as_deref().unwrap_or_default());
        add(POLICY, &self.policy());
        add("EffectiveDeliveryPolicy", &self.delivery()?.effective().to_json().to_string());
        if self.arn.is_fifo() {
            add("FifoTopic", "true");
            add(CONTENT_BASED, &settings.content_based_deduplication.to_string());
        }

        // These attributes are listed only if a client has set them.
        if let Some(policy) = &settings.delivery_policy {
            add(DELIVERY_POLICY, policy);
        }
        match settings.signature_version {
            Some(SignatureVersion::Sha1) => add(SIGNATURE_VERSION, "1"),
            Some(SignatureVersion::Sha256) => add(SIGNATURE_VERSION, "2"),
            None => {}
        }
        match settings.throughput_scope {
            Some(ThroughputScope::Topic) => add(THROUGHPUT_SCOPE, "Topic"),
            Some(ThroughputScope::MessageGroup) => add(THROUGHPUT_SCOPE, "MessageGroup"),
            None => {}
        }
        if settings.tracing_pass_through {
            add(TRACING, "PassThrough");
        }
        Ok(attributes)
    }

    /// Returns the JSON of the topic's access policy, which is AWS's default policy unless a client
    /// has set one.
    pub(crate) fn policy(&self) -> String {
        self.settings.policy.clone().unwrap_or_else(|| access_policy::default_policy(&self.arn))
    }

    /// Returns the topic's `DeliveryPolicy`, which has the defaults for its HTTP subscriptions.
    pub(crate) fn delivery(&self) -> Result<TopicDelivery, Error> {
        match &self.settings.delivery_policy {
            Some(json) => TopicDelivery::parse(json),
            None => Ok(TopicDelivery::default()),
        }
    }

    pub(crate) fn signs_with_sha256(&self) -> bool {
        self.settings.signature_version == Some(SignatureVersion::Sha256)
    }

    pub(crate) fn deduplicates_by_content(&self) -> bool {
        self.settings.content_based_deduplication
    }

    pub(crate) fn deduplicates_per_group(&self) -> bool {
        self.settings.throughput_scope == Some(ThroughputScope::MessageGroup)
    }

    /// Returns the key and the value of each tag, ordered by key.
    pub(crate) fn tags(&self) -> impl Iterator<Item = (&str, &str)> {
        self.settings.tags.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Adds `tags`, and replaces those with the same keys. Fails for an invalid tag, or more than
    /// [`TAGS_MAX`] in total.
    pub(crate) fn add_tags(&mut self, tags: &BTreeMap<String, String>) -> Result<(), Error> {
        for (key, value) in tags {
            if !(1..=128).contains(&key.chars().count()) || value.chars().count() > 256 {
                let reason = "a key must have 1 to 128 characters, and a value at most 256";
                return Err(Error::parameter("Tags", reason));
            }
            if key.contains(char::is_control) {
                return Err(Error::parameter("Tags", "a key must not have control characters"));
            }
            self.settings.tags.insert(key.clone(), value.clone());
        }
        if self.settings.tags.len() > TAGS_MAX {
            let text = format!("a topic must have at most {TAGS_MAX} tags");
            return Err(Error::new(Kind::ManyTags, text));
        }
        Ok(())
    }

    pub(crate) fn remove_tag(&mut self, key: &str) {
        self.settings.tags.remove(key);
    }
}

/// Rejects an attribute that the broker does not implement, unless AWS defines it and `value`
/// disables its feature. Terraform sends such values although nothing is configured.
fn check_unsupported_attribute(name: &str, value: &str) -> Result<(), Error> {
    let is_sample_rate = name.ends_with("FeedbackSampleRate");
    let is_known = ["KmsMasterKeyId", "ArchivePolicy"].contains(&name)
        || name.ends_with("FeedbackRoleArn")
        || is_sample_rate;
    if !is_known {
        return Err(Error::unknown_attribute(name));
    }

    let is_disabled = value.is_empty()
        || (is_sample_rate && value == "0")
        || (name == "ArchivePolicy" && is_empty_object(value));
    if is_disabled {
        return Ok(());
    }
    let reason = "encryption, archives and delivery status logging are not supported";
    Err(Error::parameter(excerpt(name), reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(name: &str) -> Topic {
        Topic::new(TopicArn::new("r", name).unwrap())
    }

    #[test]
    fn attributes_and_tags_have_a_stable_stored_form() {
        let mut topic = topic("t.fifo");
        topic.set(CONTENT_BASED, "True").unwrap();
        topic.add_tags(&BTreeMap::from([("k".to_owned(), "v".to_owned())])).unwrap();
        let settings = r#"{"content_based_deduplication":true,"tags":{"k":"v"}}"#;
        let stored = topic.to_stored();
        assert_eq!(
            serde_json::json!(stored),
            serde_json::json!({"name": "t.fifo", "settings": settings})
        );
        assert_eq!(topic.effective_attributes().unwrap()[CONTENT_BASED], "true");
        assert_eq!(Topic::from_stored("r", "topic..t.fifo", &stored).unwrap(), Some(topic));
        assert_eq!(Topic::from_stored("r", "topic..other", &stored).unwrap(), None);
    }

    #[test]
    fn a_mistake_in_the_stored_settings_is_reported_instead_of_resetting_them() {
        for json in [r#"{"content_based_deduplication":"true"}"#, r#"{"polcy":"{}"}"#] {
            let stored = GatewayTopic { name: "t.fifo".into(), settings: Some(json.into()) };
            assert!(Topic::from_stored("r", "topic..t.fifo", &stored).is_err(), "{json}");
        }
    }

    #[test]
    fn an_attribute_that_disables_a_feature_changes_nothing() {
        for (name, value) in [
            ("SQSSuccessFeedbackSampleRate", "0"),
            ("SQSSuccessFeedbackRoleArn", ""),
            ("ArchivePolicy", "{}"),
            ("TracingConfig", ""),
            (THROUGHPUT_SCOPE, ""),
        ] {
            let mut changed = topic("t");
            changed.set(name, value).unwrap();
            assert_eq!(changed, topic("t"), "{name}");
        }
        assert!(topic("t").set("SQSSuccessFeedbackSampleRate", "1").is_err());
    }

    #[test]
    fn the_limits_of_tags_count_characters() {
        let tags = |length: usize| BTreeMap::from([("é".repeat(100), "é".repeat(length))]);
        assert!(topic("t").add_tags(&tags(256)).is_ok());
        assert!(topic("t").add_tags(&tags(257)).is_err());
    }

    #[test]
    fn an_attribute_without_an_effect_is_rejected() {
        for (name, value) in [
            ("FifoTopic", "false"),
            (CONTENT_BASED, "true"),
            (SIGNATURE_VERSION, "3"),
            ("KmsMasterKeyId", "alias/aws/sns"),
            ("TracingConfig", "Active"),
            ("HTTPSuccessFeedbackRoleArn", "arn"),
            (POLICY, "{}"),
        ] {
            assert!(topic("t").set(name, value).is_err(), "{name}");
        }
    }
}
