//! SQS queue names, URLs and attributes, and how they map to Logmill's settings.
//!
//! An SQS queue is a queue deployment and the topic that it reads. Most attributes correspond to a
//! setting of one of the two. The other attributes and the tags are stored as *annotations* of the
//! deployment, which are named texts that the engine does not read.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use logmill_model::{
    DedupeScope, DeliverySpec, DeploymentName, DeploymentPatch, DeploymentSpec, Order, TopicName,
    TopicPolicy,
};
use logmill_service::Queue as Handle;
use serde::Deserialize;

use crate::access_policy::parse_queue_policy;
use crate::{Error, Kind};

/// The AWS account ID. A broker has a single account.
pub const ACCOUNT: &str = "000000000000";
/// The name suffix of FIFO queues and topics.
pub const FIFO: &str = ".fifo";
/// How long a FIFO queue or topic remembers deduplication IDs, in milliseconds.
pub const DEDUPE_WINDOW_MS: u64 = 5 * 60 * 1000;
/// The prefix of the annotations that store attributes and tags.
const PREFIX: &str = "sqs.";
/// The prefix that distinguishes a tag from an attribute, in [`Attributes`] and after [`PREFIX`] in
/// annotations.
const TAG: &str = "tag.";
/// The maximum number of tags of a queue, as in SQS.
const TAGS_MAX: usize = 50;

// The names of queue attributes.
const VISIBILITY: &str = "VisibilityTimeout";
pub(crate) const REDRIVE: &str = "RedrivePolicy";
const DELAY: &str = "DelaySeconds";
const REDRIVE_ALLOW: &str = "RedriveAllowPolicy";
const MESSAGE_SIZE: &str = "MaximumMessageSize";
const DEDUPE_SCOPE: &str = "DeduplicationScope";
const POLICY: &str = "Policy";
pub(crate) const RETENTION: &str = "MessageRetentionPeriod";
/// The value of `DeduplicationScope` with which a deduplication ID is unique only within its
/// message group.
const PER_GROUP: &str = "messageGroup";

/// The retention periods that SQS can express, in seconds.
const RETENTION_RANGE: RangeInclusive<u64> = 60..=1_209_600;

/// The numeric queue attributes, each as its name, its valid range and its default.
const NUMBERS: [(&str, RangeInclusive<u64>, u64); 6] = [
    (DELAY, 0..=900, 0),
    (MESSAGE_SIZE, 1024..=1_048_576, 1_048_576),
    (RETENTION, RETENTION_RANGE, 345_600),
    ("ReceiveMessageWaitTimeSeconds", 0..=20, 0),
    (VISIBILITY, 0..=43_200, 30),
    ("KmsDataKeyReusePeriodSeconds", 60..=86_400, 300),
];
/// The enumerated attributes of FIFO queues, each as its name and its valid values. The first value
/// is the default.
const CHOICES: [(&str, &[&str]); 3] = [
    ("ContentBasedDeduplication", &["false", "true"]),
    (DEDUPE_SCOPE, &["queue", PER_GROUP]),
    ("FifoThroughputLimit", &["perQueue", "perMessageGroupId"]),
];

/// The queue attributes whose values are `true` or `false`, in any letter case.
const BOOLEANS: [&str; 3] = ["FifoQueue", "ContentBasedDeduplication", "SqsManagedSseEnabled"];

/// The attributes of a queue that are set explicitly, by their SQS names, and its tags, whose names
/// have the prefix [`TAG`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Attributes(BTreeMap<String, String>);

/// A queue as SQS clients see it: the settings of its deployment, and the attributes that derive
/// from them.
#[derive(Debug, Clone)]
pub(crate) struct Queue {
    pub(crate) name: DeploymentName,
    pub(crate) settings: DeploymentSpec,
    pub(crate) attributes: Attributes,
}

/// The attribute `RedrivePolicy`: when a message is dead-lettered, and to which queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RedrivePolicy {
    /// The ARN of the dead-letter queue.
    pub(crate) target: String,
    /// The `maxReceiveCount`: how often a message is received before it is dead-lettered.
    pub(crate) receives_max: u32,
}

impl Queue {
    pub(crate) fn new(name: DeploymentName, settings: DeploymentSpec) -> Self {
        let attributes = Attributes::from_settings(&name, &settings);
        Self { name, settings, attributes }
    }

    pub(crate) fn is_fifo(&self) -> bool {
        is_fifo(&self.name)
    }

    /// Returns the topic that stores the queue's messages.
    pub(crate) fn topic(&self) -> Result<&TopicName, Error> {
        let missing = || Error::new(Kind::Internal, format!("queue {} has no topic", self.name));
        self.settings.on.first().ok_or_else(missing)
    }

    /// Updates the attribute `RedrivePolicy` to name the queue that actually gets the dead letters,
    /// since another interface may have redirected them. Removes the attribute if no such queue
    /// exists.
    ///
    /// The result depends on the caller's rights, so it must not be stored.
    pub(crate) fn resolve_redrive_policy(&mut self, handle: &Handle, region: &str) {
        let (Some(dlq), Some(delivery)) = (self.settings.dlq(), self.settings.delivery()) else {
            self.attributes.0.remove(REDRIVE);
            return;
        };

        let policy = self.attributes.redrive_policy();
        let stored = policy.and_then(|policy| parse_queue_name(&policy.target).ok());
        if stored.is_none() && *dlq == self.name.dead_letter_topic() {
            return;
        }

        // As in SQS, a policy outlasts the deletion of its target.
        let actual = handle
            .dead_letter_queue(stored.as_ref())
            .or_else(|| stored.clone().filter(|name| name.as_str() == dlq.as_str()));
        match actual {
            None => {
                self.attributes.0.remove(REDRIVE);
            }
            Some(name) if Some(&name) == stored.as_ref() => {}
            Some(name) => {
                let target = arn(region, name.as_str());
                self.attributes.set_redrive_policy(&target, delivery.max_attempts);
            }
        }
    }

    /// Adds the delivery delay of a standard queue's deployment, which can be set only outside the
    /// SQS API, to the attribute `DelaySeconds`. A message waits for both in turn. The result must
    /// not be stored.
    pub(crate) fn resolve_delay(&mut self) {
        let seconds = self.settings.queue().map_or(0, |queue| queue.delay_ms.div_ceil(1000));
        if !self.is_fifo() && seconds > 0 {
            let total = self.attributes.number(DELAY).saturating_add(seconds);
            self.attributes.0.insert(DELAY.to_owned(), total.to_string());
        }
    }
}

/// Whether the queue of this name is a FIFO queue.
#[must_use]
pub fn is_fifo(name: &DeploymentName) -> bool {
    name.as_str().ends_with(FIFO)
}

/// Returns the retention and deduplication policy of the topic of a queue without attributes.
#[must_use]
pub fn default_queue_storage(queue: &DeploymentName) -> TopicPolicy {
    Attributes::default().policy(queue)
}

/// Returns the ARN of a queue.
pub(crate) fn arn(region: &str, queue: &str) -> String {
    format!("arn:aws:sqs:{region}:{ACCOUNT}:{queue}")
}

/// Extracts the queue name from the end of an ARN or URL.
pub(crate) fn parse_queue_name(address: &str) -> Result<DeploymentName, Error> {
    let name = address.rsplit(['/', ':']).next().unwrap_or_default();
    name.parse().map_err(|_| {
        let hint = "the name must be 1 to 100 characters from A-Z a-z 0-9 . _ - and start with a letter or digit";
        Error::parameter("queue", format!("{address:?}"), hint)
    })
}

impl Attributes {
    /// Reads the attributes and tags of `queue` from its annotations, and from the settings that
    /// implement attributes.
    fn from_settings(queue: &DeploymentName, settings: &DeploymentSpec) -> Self {
        let mut attributes = Self::default();
        for (annotation, value) in &settings.annotations {
            if let Some(name) = annotation.strip_prefix(PREFIX) {
                attributes.0.insert(name.to_owned(), value.clone());
            }
        }

        let Some(spec) = settings.queue() else { return attributes };
        if spec.lease_ms != attributes.lease_ms() {
            attributes.0.insert(VISIBILITY.to_owned(), (spec.lease_ms / 1000).to_string());
        }
        let delay_ms = if is_fifo(queue) { spec.delay_ms } else { spec.default_delay_ms };
        for (name, value) in [
            (DELAY, Some(delay_ms.div_ceil(1000).to_string())),
            (POLICY, spec.policy.clone()),
            (MESSAGE_SIZE, spec.max_message_bytes.map(|bytes| bytes.to_string())),
            (DEDUPE_SCOPE, (spec.dedupe_scope == DedupeScope::Key).then(|| PER_GROUP.to_owned())),
        ] {
            match value {
                Some(value) => attributes.0.insert(name.to_owned(), value),
                None => attributes.0.remove(name),
            };
        }

        // `logmill queue create` or `logmill apply` may have changed the attempts.
        if let Some(delivery) = settings.delivery()
            && let Some(policy) = attributes.redrive_policy()
            && policy.receives_max != delivery.max_attempts
        {
            attributes.set_redrive_policy(&policy.target, delivery.max_attempts);
        }
        attributes
    }

    fn set_redrive_policy(&mut self, target: &str, receives_max: u32) {
        let policy =
            serde_json::json!({"deadLetterTargetArn": target, "maxReceiveCount": receives_max});
        self.0.insert(REDRIVE.to_owned(), policy.to_string());
    }

    /// Sets the attribute `MessageRetentionPeriod` to the value nearest to `ms` milliseconds that
    /// SQS can express.
    pub(crate) fn set_retention_ms(&mut self, ms: u64) {
        let seconds = (ms / 1000).clamp(*RETENTION_RANGE.start(), *RETENTION_RANGE.end());
        self.0.insert(RETENTION.to_owned(), seconds.to_string());
    }

    /// Returns the patch that stores the attributes in `names` in the deployment of `queue`, and
    /// leaves its other settings unchanged.
    ///
    /// The caller must also set the dead-letter topic for a `RedrivePolicy`, and the topic's
    /// retention for a `MessageRetentionPeriod`.
    pub(crate) fn patch<'a>(
        &self,
        queue: &DeploymentName,
        names: impl Iterator<Item = &'a String>,
    ) -> DeploymentPatch {
        let mut patch = DeploymentPatch::default();
        for name in names {
            let value = self.0.get(name).cloned();
            let number = self.number(name);
            match name.as_str() {
                VISIBILITY => {
                    patch.lease_ms = Some(self.lease_ms());
                    // A lease lasts at least a second, so only an annotation can record a timeout
                    // of 0.
                    let annotation = if number == 0 { value } else { None };
                    patch.annotations.insert(format!("{PREFIX}{name}"), annotation);
                }
                // The messages of a FIFO queue cannot choose their own delay.
                DELAY => {
                    patch.delay_ms = Some(if is_fifo(queue) { number * 1000 } else { 0 });
                    patch.default_delay_ms = Some(if is_fifo(queue) { 0 } else { number * 1000 });
                }
                // The topic of a FIFO queue keeps messages for its whole dedupe window, so the
                // queue must expire them.
                RETENTION if is_fifo(queue) => {
                    let retention_ms = number * 1000;
                    let ttl_ms = (retention_ms < DEDUPE_WINDOW_MS).then_some(retention_ms);
                    patch.ttl_ms = Some(ttl_ms.into());
                    patch.annotations.insert(format!("{PREFIX}{name}"), value);
                }
                POLICY => patch.policy = Some(value.into()),
                MESSAGE_SIZE => patch.max_message_bytes = Some(number),
                DEDUPE_SCOPE if value.as_deref() == Some(PER_GROUP) => {
                    patch.dedupe_scope = Some(DedupeScope::Key)
                }
                DEDUPE_SCOPE => patch.dedupe_scope = Some(DedupeScope::Queue),
                _ => {
                    patch.annotations.insert(format!("{PREFIX}{name}"), value);
                }
            }
        }
        patch
    }

    /// Returns the names of the attributes and tags that are set.
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// Returns the lease duration that implements the visibility timeout, in milliseconds. The
    /// engine's minimum is one second.
    pub(crate) fn lease_ms(&self) -> u64 {
        self.number(VISIBILITY).max(1) * 1000
    }

    /// Returns the value of the numeric attribute `name`, or its default if it is not set. An
    /// unknown attribute has the default 0.
    pub(crate) fn number(&self, name: &str) -> u64 {
        let found = NUMBERS.iter().find(|(key, ..)| *key == name);
        let default = found.map_or(0, |(_, _, default)| *default);
        self.0.get(name).and_then(|value| value.parse().ok()).unwrap_or(default)
    }

    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(crate) fn is_true(&self, name: &str) -> bool {
        self.text(name) == Some("true")
    }

    /// Validates and sets the attribute `name` of `queue`. The empty value removes a policy.
    pub(crate) fn set(
        &mut self,
        queue: &DeploymentName,
        name: &str,
        value: &str,
    ) -> Result<(), Error> {
        let bad = |reason: &str| {
            let text = format!("invalid value {value:?} for {name}: {reason}");
            Err(Error::new(Kind::BadAttribute, text))
        };
        let canonical = canonical(name, value);
        let value = canonical.as_str();

        if let Some((_, range, _)) = NUMBERS.iter().find(|(key, ..)| *key == name) {
            if !value.parse().is_ok_and(|number| range.contains(&number)) {
                return bad(&format!("must be between {} and {}", range.start(), range.end()));
            }
        } else if let Some((_, choices)) = CHOICES.iter().find(|(key, _)| *key == name) {
            if !choices.contains(&value) {
                return bad(&format!("must be {}", choices.join(" or ")));
            }
            if !is_fifo(queue) && value != choices[0] {
                return bad("applies only to queues whose names end with .fifo");
            }
        } else {
            match name {
                "FifoQueue" if value == "true" && is_fifo(queue) => {}
                "FifoQueue" => {
                    return bad(
                        "must be true for queues whose names end with .fifo, and absent otherwise",
                    );
                }
                REDRIVE | REDRIVE_ALLOW | POLICY if value.is_empty() => {
                    self.0.remove(name);
                    return Ok(());
                }
                REDRIVE => drop(RedrivePolicy::parse(value)?),
                REDRIVE_ALLOW => drop(AllowPolicy::parse(value)?),
                "KmsMasterKeyId" if value.is_empty() => return Ok(()),
                POLICY => {
                    if let Err(error) = parse_queue_policy(value, queue.as_str()) {
                        return bad(&error.to_string());
                    }
                }
                "KmsMasterKeyId" | "SqsManagedSseEnabled" if value != "false" => {
                    return bad("the broker does not encrypt messages; encrypt its disk");
                }
                "SqsManagedSseEnabled" => {}
                _ => {
                    let text = format!("{name} is not an attribute that can be set");
                    return Err(Error::new(Kind::BadAttributeName, text));
                }
            }
        }

        self.0.insert(name.to_owned(), value.to_owned());
        Ok(())
    }

    /// Whether the attribute `name` already has `value`, however that is spelled or formatted.
    /// Fails if the value is invalid.
    pub(crate) fn has(
        &self,
        queue: &DeploymentName,
        name: &str,
        value: &str,
    ) -> Result<bool, Error> {
        let mut changed = self.clone();
        changed.set(queue, name, value)?;

        let choices = CHOICES.iter().find(|(key, _)| *key == name);
        let allow_policy = |attributes: &Self| {
            attributes.text(name).and_then(|text| AllowPolicy::parse(text).ok())
        };
        let json = |attributes: &Self| attributes.text(name)?.parse::<serde_json::Value>().ok();
        Ok(match (name, choices) {
            (POLICY, _) => json(&changed) == json(self),
            (REDRIVE, _) => changed.redrive_policy() == self.redrive_policy(),
            (REDRIVE_ALLOW, _) => allow_policy(&changed) == allow_policy(self),
            (_, Some((_, values))) => changed.text(name) == self.text(name).or(Some(values[0])),
            // The others are numbers, or have only one valid value.
            _ => changed.number(name) == self.number(name),
        })
    }

    /// Returns the client-visible attributes, including defaults.
    pub(crate) fn shown(&self, queue: &DeploymentName) -> BTreeMap<String, String> {
        let numbers = NUMBERS.iter().filter(|(name, ..)| !name.starts_with("Kms"));
        let mut shown: BTreeMap<String, String> =
            numbers.map(|(name, ..)| ((*name).to_owned(), self.number(name).to_string())).collect();
        shown.insert("SqsManagedSseEnabled".to_owned(), "false".to_owned());
        if is_fifo(queue) {
            shown.insert("FifoQueue".to_owned(), "true".to_owned());
            shown.extend(CHOICES.map(|(name, choices)| (name.to_owned(), choices[0].to_owned())));
        }
        let set = self.0.iter().filter(|(name, _)| !name.starts_with(TAG));
        shown.extend(set.map(|(name, value)| (name.clone(), value.clone())));
        shown
    }

    pub(crate) fn tags(&self) -> BTreeMap<&str, &str> {
        let tags = self.0.iter().filter_map(|(name, value)| Some((name.strip_prefix(TAG)?, value)));
        tags.map(|(name, value)| (name, value.as_str())).collect()
    }

    /// Adds tags, and replaces those with the same keys. Fails for an invalid tag, or more than
    /// [`TAGS_MAX`] in total.
    pub(crate) fn set_tags(&mut self, tags: BTreeMap<String, String>) -> Result<(), Error> {
        if tags.iter().any(|(name, value)| !(1..=128).contains(&name.len()) || value.len() > 256) {
            let text = "a tag key must be 1 to 128 bytes, and its value at most 256";
            return Err(Error::new(Kind::BadParameter, text));
        }
        self.0.extend(tags.into_iter().map(|(name, value)| (format!("{TAG}{name}"), value)));
        if self.tags().len() > TAGS_MAX {
            let text = format!("a queue must have at most {TAGS_MAX} tags");
            return Err(Error::new(Kind::BadParameter, text));
        }
        Ok(())
    }

    pub(crate) fn redrive_policy(&self) -> Option<RedrivePolicy> {
        RedrivePolicy::decode(self.text(REDRIVE)?)
    }

    /// Whether the `RedriveAllowPolicy` among these attributes lets `queue` use their queue for its
    /// dead letters. True without such a policy.
    pub(crate) fn allows_dead_letters_from(&self, queue: &DeploymentName) -> bool {
        let policy = self.text(REDRIVE_ALLOW).and_then(|text| AllowPolicy::parse(text).ok());
        policy.is_none_or(|policy| match policy.permission.as_str() {
            "allowAll" => true,
            "byQueue" => {
                policy.sources.iter().any(|arn| parse_queue_name(arn).as_ref() == Ok(queue))
            }
            _ => false,
        })
    }

    /// Returns the retention and deduplication policy of the queue's topic.
    pub(crate) fn policy(&self, queue: &DeploymentName) -> TopicPolicy {
        let retention_ms = self.number(RETENTION) * 1000;
        if is_fifo(queue) {
            TopicPolicy {
                retention_time_ms: Some(retention_ms.max(DEDUPE_WINDOW_MS)),
                dedupe_window_ms: Some(DEDUPE_WINDOW_MS),
                ..TopicPolicy::default()
            }
        } else {
            TopicPolicy { retention_time_ms: Some(retention_ms), ..TopicPolicy::default() }
        }
    }

    /// Returns the number of receives before a message is dead-lettered, which is unlimited without
    /// a redrive policy.
    pub(crate) fn attempts_max(&self) -> u32 {
        self.redrive_policy().map_or(DeliverySpec::UNLIMITED, |policy| policy.receives_max)
    }
}

/// Returns the patch that sets each of a queue's `tags` to its value, or removes the tag if the
/// value is `None`.
pub(crate) fn tag_patch(tags: impl Iterator<Item = (String, Option<String>)>) -> DeploymentPatch {
    let annotations = tags.map(|(name, value)| (format!("{PREFIX}{TAG}{name}"), value)).collect();
    DeploymentPatch { annotations, ..DeploymentPatch::default() }
}

/// Returns the spelling in which `value` is stored for the attribute `name`: Booleans in lowercase,
/// and numbers without a sign or leading zeros.
pub(crate) fn canonical(name: &str, value: &str) -> String {
    if BOOLEANS.contains(&name) {
        return value.to_ascii_lowercase();
    }
    match value.parse::<u64>() {
        Ok(number) => number.to_string(),
        Err(_) => value.to_owned(),
    }
}

/// Returns the order in which `queue` delivers: by message group, which is the record key, only if
/// it is a FIFO queue.
pub(crate) fn delivery_order(queue: &DeploymentName) -> Order {
    if is_fifo(queue) { Order::Key } else { Order::None }
}

/// A JSON number that some clients send as a string.
#[derive(Deserialize)]
#[serde(untagged)]
enum Number {
    Number(u32),
    Text(String),
}

impl RedrivePolicy {
    /// Parses a `RedrivePolicy` from a request, whose `maxReceiveCount` must be 1 to 1,000.
    fn parse(text: &str) -> Result<Self, Error> {
        Self::decode(text).filter(|policy| (1..=1000).contains(&policy.receives_max)).ok_or_else(|| {
            let text = format!(
                r#"invalid RedrivePolicy {text}: use {{"deadLetterTargetArn": "…", "maxReceiveCount": 1 to 1000}}"#
            );
            Error::new(Kind::BadAttribute, text)
        })
    }

    /// Decodes the JSON of a `RedrivePolicy`, or returns `None` if it is malformed. Accepts any
    /// count, since a queue may have more attempts than SQS can set.
    fn decode(text: &str) -> Option<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Json {
            dead_letter_target_arn: String,
            max_receive_count: Number,
        }
        let json: Json = serde_json::from_str(text).ok()?;
        let receives_max = match json.max_receive_count {
            Number::Number(number) => number,
            Number::Text(text) => text.parse().ok()?,
        };
        Some(Self { target: json.dead_letter_target_arn, receives_max })
    }
}

/// The attribute `RedriveAllowPolicy` of a queue: which other queues may use it as their
/// dead-letter queue.
#[derive(PartialEq, Eq, Deserialize)]
struct AllowPolicy {
    /// `allowAll`, `denyAll` or `byQueue`.
    #[serde(rename = "redrivePermission")]
    permission: String,
    /// The ARNs of the queues that `byQueue` allows.
    #[serde(rename = "sourceQueueArns", default)]
    sources: Vec<String>,
}

impl AllowPolicy {
    fn parse(text: &str) -> Result<Self, Error> {
        let parsed: Option<Self> = serde_json::from_str(text).ok();
        let known = ["allowAll", "denyAll", "byQueue"];
        parsed.filter(|policy| known.contains(&policy.permission.as_str())).ok_or_else(|| {
            let hint = r#"use {"redrivePermission": "allowAll", "denyAll" or "byQueue", "sourceQueueArns": […]}"#;
            Error::new(Kind::BadAttribute, format!("invalid RedriveAllowPolicy {text}: {hint}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_spellings_of_a_value_are_the_same_attribute() {
        let queue: DeploymentName = "q.fifo".parse().unwrap();
        let mut attributes = Attributes::default();
        let policy = r#"{"deadLetterTargetArn":"d.fifo","maxReceiveCount":5}"#;
        for (name, value) in [
            ("FifoQueue", "True"),
            ("ContentBasedDeduplication", "TRUE"),
            ("DelaySeconds", "05"),
            (REDRIVE, policy),
        ] {
            attributes.set(&queue, name, value).unwrap();
        }
        assert!(attributes.is_true("ContentBasedDeduplication"));
        assert_eq!(attributes.shown(&queue)["FifoQueue"], "true");
        for (name, value, is_same) in [
            ("FifoQueue", "TRUE", true),
            ("ContentBasedDeduplication", "True", true),
            ("ContentBasedDeduplication", "False", false),
            ("DeduplicationScope", "queue", true),
            ("SqsManagedSseEnabled", "False", true),
            ("DelaySeconds", "5", true),
            ("DelaySeconds", "0", false),
            ("KmsDataKeyReusePeriodSeconds", "300", true),
            ("Policy", "", true),
            (REDRIVE, r#"{"maxReceiveCount": "5", "deadLetterTargetArn": "d.fifo"}"#, true),
            (REDRIVE, "", false),
            (REDRIVE_ALLOW, "", true),
        ] {
            assert_eq!(attributes.has(&queue, name, value).unwrap(), is_same, "{name}={value}");
        }
    }

    #[test]
    fn a_redrive_policy_reports_the_attempts_of_the_queue() {
        let queue: DeploymentName = "q".parse().unwrap();
        let mut settings = DeploymentSpec::new(&queue, logmill_model::World::Queue);
        let stored = r#"{"deadLetterTargetArn":"d","maxReceiveCount":2}"#;
        settings.annotations.insert(format!("{PREFIX}{REDRIVE}"), stored.to_owned());
        for attempts in [7, 5000, 3] {
            settings.queue_mut().unwrap().delivery.max_attempts = attempts;
            let attributes = Attributes::from_settings(&queue, &settings);
            let shown = RedrivePolicy::decode(&attributes.shown(&queue)[REDRIVE]);
            assert_eq!(
                shown,
                Some(RedrivePolicy { target: "d".to_owned(), receives_max: attempts })
            );
            assert!(!attributes.has(&queue, REDRIVE, stored).unwrap());
        }
    }

    #[test]
    fn only_a_redrive_policy_limits_the_attempts() {
        let queue: DeploymentName = "q".parse().unwrap();
        let mut attributes = Attributes::default();
        let policy = r#"{"deadLetterTargetArn":"d","maxReceiveCount":2}"#;
        attributes.set(&queue, REDRIVE, policy).unwrap();
        assert_eq!(attributes.attempts_max(), 2);
        attributes.set(&queue, REDRIVE, "").unwrap();
        assert_eq!(attributes.attempts_max(), DeliverySpec::UNLIMITED);

        // A queue that was created natively may have a limit.
        let mut settings = DeploymentSpec::new(&queue, logmill_model::World::Queue);
        settings.queue_mut().unwrap().delivery.max_attempts = DeliverySpec::ATTEMPTS_MAX;
        assert_eq!(Attributes::from_settings(&queue, &settings).redrive_policy(), None);
    }

    #[test]
    fn the_delay_includes_that_of_the_deployment() {
        for (name, delay_ms, expected) in [
            ("q.fifo", "5000", 5),
            ("q.fifo", "9000", 9),
            ("q.fifo", "0", 0),
            ("q", "0", 5),
            ("q", "9000", 14),
        ] {
            let name: DeploymentName = name.parse().unwrap();
            let mut settings = DeploymentSpec::new(&name, logmill_model::World::Queue);
            settings.queue_mut().unwrap().default_delay_ms = 5000;
            settings.queue_mut().unwrap().delay_ms = delay_ms.parse().unwrap();
            let mut queue = Queue::new(name, settings);
            queue.resolve_delay();
            assert_eq!(queue.attributes.number(DELAY), expected, "{} {delay_ms}", queue.name);
        }
    }

    #[test]
    fn a_patch_has_only_the_named_attributes() {
        for (name, delays) in [("q", (0, 2000)), ("q.fifo", (2000, 0))] {
            let name: DeploymentName = name.parse().unwrap();
            let mut attributes = Attributes::default();
            attributes.set(&name, VISIBILITY, "5").unwrap();
            assert_eq!(attributes.patch(&name, attributes.names()).delay_ms, None);
            attributes.set(&name, DELAY, "2").unwrap();
            let expected = DeploymentPatch {
                delay_ms: Some(delays.0),
                default_delay_ms: Some(delays.1),
                ..DeploymentPatch::default()
            };
            assert_eq!(attributes.patch(&name, [DELAY.to_owned()].iter()), expected);
        }
    }

    #[test]
    fn a_queue_has_at_most_fifty_tags() {
        let tags = |count| (0..count).map(|tag: u32| (tag.to_string(), String::new())).collect();
        assert!(Attributes(BTreeMap::new()).set_tags(tags(50)).is_ok());
        assert!(Attributes(BTreeMap::new()).set_tags(tags(51)).is_err());
    }

    #[test]
    fn a_fifo_queue_expires_messages_that_its_topic_keeps_for_deduplication() {
        let queue = "q.fifo".parse().unwrap();
        for (seconds, ttl_ms) in [("60", Some(60_000_u64)), ("300", None)] {
            let mut attributes = Attributes::default();
            attributes.set(&queue, RETENTION, seconds).unwrap();
            assert_eq!(attributes.policy(&queue).retention_time_ms, Some(DEDUPE_WINDOW_MS));
            assert_eq!(attributes.patch(&queue, attributes.names()).ttl_ms, Some(ttl_ms.into()));
        }
    }
}
