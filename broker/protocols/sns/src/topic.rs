//! SNS topics. Their names, attributes and tags are the labels of a topic, prefixed with `sns.`. Pure.

use std::collections::BTreeMap;

use logmill_model::{TopicLabels, TopicPolicy};
use logmill_sqs::{ACCOUNT, DEDUPE_WINDOW_MS};

use crate::access_policy;
use crate::arn::TopicArn;
use crate::delivery_policy::TopicDelivery;
use crate::form::{excerpt, is_empty_object, parse_bool};
use crate::{Error, Kind};

/// The start of the names of all SNS topics.
pub(crate) const NAME_PREFIX: &str = "topic..";
const NAME: &str = "sns.name";
const ATTRIBUTE: &str = "sns.attribute.";
const TAG: &str = "sns.tag.";
const TAGS_MAX: usize = 50;

pub(crate) const POLICY: &str = "Policy";
pub(crate) const DELIVERY_POLICY: &str = "DeliveryPolicy";
const DISPLAY_NAME: &str = "DisplayName";
const SIGNATURE_VERSION: &str = "SignatureVersion";
const CONTENT_BASED: &str = "ContentBasedDeduplication";
const THROUGHPUT_SCOPE: &str = "FifoThroughputScope";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Topic {
    pub(crate) arn: TopicArn,
    /// All labels of the topic, including those that were not set through SNS.
    pub(crate) labels: TopicLabels,
}

impl Topic {
    /// A topic without attributes or tags.
    pub(crate) fn new(arn: TopicArn) -> Self {
        let labels = TopicLabels(BTreeMap::from([(NAME.to_owned(), arn.name.clone())]));
        Self { arn, labels }
    }

    /// None unless these are the labels of the SNS topic that is stored under `name`.
    pub(crate) fn from_labels(region: &str, name: &str, labels: &TopicLabels) -> Option<Self> {
        let arn = TopicArn::new(region, labels.0.get(NAME)?).ok()?;
        (arn.topic().as_str() == name).then(|| Self { arn, labels: labels.clone() })
    }

    /// A FIFO topic stores its records for as long as it detects their duplicates.
    pub(crate) fn storage(&self) -> TopicPolicy {
        let window = self.arn.is_fifo().then_some(DEDUPE_WINDOW_MS);
        TopicPolicy {
            route_only: window.is_none(),
            retention_time_ms: window,
            dedupe_window_ms: window,
            ..TopicPolicy::default()
        }
    }

    fn attribute(&self, name: &str) -> Option<&str> {
        self.labels.0.get(&format!("{ATTRIBUTE}{name}")).map(String::as_str)
    }

    fn labels_with<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let labels = self.labels.0.iter();
        labels.filter_map(move |(name, value)| Some((name.strip_prefix(prefix)?, value.as_str())))
    }

    /// Validates and sets an attribute. The empty value restores its default.
    pub(crate) fn set(&mut self, name: &str, value: &str) -> Result<(), Error> {
        let choose = |choices: &[&str]| match choices.contains(&value) {
            true => Ok(value.to_owned()),
            false => Err(Error::parameter(name, format!("must be {}", choices.join(" or ")))),
        };
        let is_unsupported = ["KmsMasterKeyId", "ArchivePolicy"].contains(&name)
            || name.ends_with("FeedbackRoleArn")
            || name.ends_with("FeedbackSampleRate");
        // Terraform sends these although nothing is configured.
        let is_disabled = value.is_empty()
            || (name.ends_with("FeedbackSampleRate") && value == "0")
            || (name == "ArchivePolicy" && is_empty_object(value));
        let stored = match name {
            THROUGHPUT_SCOPE | "TracingConfig" if value.is_empty() => None,
            CONTENT_BASED | THROUGHPUT_SCOPE if !self.arn.is_fifo() => {
                if name == CONTENT_BASED && !parse_bool(name, value)? {
                    return Ok(());
                }
                return Err(Error::parameter(name, "it applies only to FIFO topics"));
            }
            CONTENT_BASED => parse_bool(name, value)?.then(|| "true".to_owned()),
            THROUGHPUT_SCOPE => Some(choose(&["Topic", "MessageGroup"])?),
            SIGNATURE_VERSION => Some(choose(&["1", "2"])?),
            "TracingConfig" => Some(choose(&["PassThrough"])?),
            DISPLAY_NAME | POLICY | DELIVERY_POLICY if value.is_empty() => None,
            DISPLAY_NAME if value.chars().count() > 100 || value.contains(char::is_control) => {
                return Err(Error::parameter(name, "must be at most 100 printable characters"));
            }
            DISPLAY_NAME => Some(value.to_owned()),
            POLICY => {
                access_policy::check(value)?;
                Some(value.to_owned())
            }
            DELIVERY_POLICY => Some(TopicDelivery::parse(value)?.to_json().to_string()),
            _ if is_unsupported && is_disabled => None,
            _ if is_unsupported => {
                let reason = "encryption, archives and delivery status logging are not supported";
                return Err(Error::parameter(excerpt(name), reason));
            }
            _ => return Err(Error::unknown_attribute(name)),
        };
        let label = format!("{ATTRIBUTE}{name}");
        match stored {
            Some(stored) => self.labels.0.insert(label, stored),
            None => self.labels.0.remove(&label),
        };
        Ok(())
    }

    /// Its attributes with their defaults, except for the counts of subscriptions.
    pub(crate) fn effective_attributes(&self) -> Result<BTreeMap<String, String>, Error> {
        let mut all = vec![
            ("TopicArn", self.arn.to_string()),
            ("Owner", ACCOUNT.to_owned()),
            (DISPLAY_NAME, String::new()),
            (POLICY, self.policy()),
            ("EffectiveDeliveryPolicy", self.delivery()?.effective().to_json().to_string()),
        ];
        if self.arn.is_fifo() {
            all.extend([("FifoTopic", "true".to_owned()), (CONTENT_BASED, "false".to_owned())]);
        }
        // The stored attributes come last, and so replace their defaults.
        all.extend(self.labels_with(ATTRIBUTE).map(|(name, value)| (name, value.to_owned())));
        let mut attributes = BTreeMap::new();
        for (name, value) in all {
            attributes.insert(name.to_owned(), value);
        }
        Ok(attributes)
    }

    pub(crate) fn policy(&self) -> String {
        self.attribute(POLICY)
            .map_or_else(|| access_policy::default_policy(&self.arn), str::to_owned)
    }

    pub(crate) fn delivery(&self) -> Result<TopicDelivery, Error> {
        self.attribute(DELIVERY_POLICY)
            .map_or_else(|| Ok(TopicDelivery::default()), TopicDelivery::parse)
    }

    pub(crate) fn signs_with_sha256(&self) -> bool {
        self.attribute(SIGNATURE_VERSION) == Some("2")
    }

    pub(crate) fn deduplicates_by_content(&self) -> bool {
        self.attribute(CONTENT_BASED) == Some("true")
    }

    pub(crate) fn deduplicates_per_group(&self) -> bool {
        self.attribute(THROUGHPUT_SCOPE) == Some("MessageGroup")
    }

    pub(crate) fn tags(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels_with(TAG)
    }

    pub(crate) fn add_tags(&mut self, tags: &BTreeMap<String, String>) -> Result<(), Error> {
        for (key, value) in tags {
            if !(1..=128).contains(&key.chars().count()) || value.chars().count() > 256 {
                let reason = "a key must have 1 to 128 characters, and a value at most 256";
                return Err(Error::parameter("Tags", reason));
            }
            self.labels.0.insert(format!("{TAG}{key}"), value.clone());
        }
        if self.tags().count() > TAGS_MAX {
            return Err(Error::new(
                Kind::ManyTags,
                format!("a topic must have at most {TAGS_MAX} tags"),
            ));
        }
        Ok(())
    }

    pub(crate) fn remove_tag(&mut self, key: &str) {
        self.labels.0.remove(&format!("{TAG}{key}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(name: &str) -> Topic {
        Topic::new(TopicArn::new("r", name).unwrap())
    }

    #[test]
    fn attributes_and_tags_have_stable_labels() {
        let mut topic = topic("t.fifo");
        topic.set(CONTENT_BASED, "True").unwrap();
        topic.add_tags(&BTreeMap::from([("k".to_owned(), "v".to_owned())])).unwrap();
        let expected = serde_json::json!({"sns.name": "t.fifo", "sns.attribute.ContentBasedDeduplication": "true", "sns.tag.k": "v"});
        assert_eq!(serde_json::json!(topic.labels), expected);
        assert_eq!(topic.effective_attributes().unwrap()[CONTENT_BASED], "true");
        assert_eq!(Topic::from_labels("r", "topic..t.fifo", &topic.labels).as_ref(), Some(&topic));
        assert_eq!(Topic::from_labels("r", "topic..other", &topic.labels), None);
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
