//! The Amazon Resource Names (ARNs) of topics, subscriptions and queues.
//!
//! A broker has one account and no regions. So an ARN in a response names the client's region, and
//! any account in a request is read as the broker's.

use std::fmt;

use logmill_model::{DeploymentName, FanOutSubscriber, ForeignName, TopicName};
use logmill_sqs::{ACCOUNT, FIFO};

use crate::Error;
use crate::form::excerpt;

/// The maximum length of a topic name or a subscription ID, in bytes.
const NAME_BYTES_MAX: usize = 256;
/// The maximum length of a region name, in bytes.
const REGION_BYTES_MAX: usize = 64;

/// The ARN of an SNS topic: `arn:aws:sns:REGION:ACCOUNT:NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TopicArn {
    pub(crate) region: String,
    pub(crate) name: String,
}

/// The ARN of a subscription: the ARN of its topic, a colon and its ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SubscriptionArn {
    pub(crate) topic: TopicArn,
    pub(crate) id: String,
}

impl TopicArn {
    /// Validates a region and an SNS topic name, and combines them.
    pub(crate) fn new(region: &str, name: &str) -> Result<Self, Error> {
        if name.len() > NAME_BYTES_MAX || !is_word(name.strip_suffix(FIFO).unwrap_or(name)) {
            let reason = format!(
                "must be 1 to {NAME_BYTES_MAX} characters from A-Z a-z 0-9 _ -, with .fifo for a FIFO topic, got {:?}",
                excerpt(name)
            );
            return Err(Error::parameter("Topic Name", reason));
        }
        if region.len() > REGION_BYTES_MAX || !is_word(region) {
            return Err(Error::parameter("the region", "must be a name such as us-east-1"));
        }
        Ok(Self { region: region.to_owned(), name: name.to_owned() })
    }

    /// Parses `text` as the ARN of a topic. `parameter` is the request parameter to name in an
    /// error.
    pub(crate) fn parse(parameter: &str, text: &str) -> Result<Self, Error> {
        let (region, name) = split(text, "sns").ok_or_else(|| {
            let reason =
                format!("must be arn:aws:sns:REGION:ACCOUNT:NAME, got {:?}", excerpt(text));
            Error::parameter(parameter, reason)
        })?;
        Self::new(region, name)
    }

    /// Rejects the ARN unless it names `region`, which is the client's region. AWS does the same.
    pub(crate) fn require_region(&self, region: &str) -> Result<(), Error> {
        if self.region == region {
            return Ok(());
        }
        let reason =
            format!("it names region {}, but the request is for {}", self.region, excerpt(region));
        Err(Error::parameter("TopicArn", reason))
    }

    pub(crate) fn is_fifo(&self) -> bool {
        self.name.ends_with(FIFO)
    }

    /// Returns the name of the Logmill topic that implements the SNS topic.
    pub(crate) fn topic(&self) -> TopicName {
        ForeignName::Topic(&self.name).topic("")
    }
}

impl SubscriptionArn {
    /// Parses the value of the parameter `SubscriptionArn`.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let parts = text.rsplit_once(':').filter(|(topic, id)| {
            split(topic, "sns").is_some() && id.len() <= NAME_BYTES_MAX && is_word(id)
        });
        let (topic, id) = parts.ok_or_else(|| {
            let reason =
                format!("must be arn:aws:sns:REGION:ACCOUNT:TOPIC:ID, got {:?}", excerpt(text));
            Error::parameter("SubscriptionArn", reason)
        })?;
        Ok(Self { topic: TopicArn::parse("SubscriptionArn", topic)?, id: id.to_owned() })
    }

    /// Returns the name of the binding that stores the subscription.
    pub(crate) fn binding(&self) -> DeploymentName {
        FanOutSubscriber::binding_name(&self.topic.name, &self.id)
    }
}

impl fmt::Display for TopicArn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "arn:aws:sns:{}:{ACCOUNT}:{}", self.region, self.name)
    }
}

impl fmt::Display for SubscriptionArn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.topic, self.id)
    }
}

/// Parses `text` as the ARN of an SQS queue, and returns the queue's name. `parameter` is the
/// request parameter to name in an error.
pub(crate) fn parse_queue(parameter: &str, text: &str) -> Result<DeploymentName, Error> {
    split(text, "sqs").and_then(|(_, name)| name.parse().ok()).ok_or_else(|| {
        let reason = format!("must be arn:aws:sqs:REGION:ACCOUNT:QUEUE, got {:?}", excerpt(text));
        Error::parameter(parameter, reason)
    })
}

/// Returns the region and the resource name in `arn`, or `None` unless it is an ARN of `service`.
fn split<'a>(arn: &'a str, service: &str) -> Option<(&'a str, &'a str)> {
    match arn.splitn(6, ':').collect::<Vec<_>>()[..] {
        ["arn", _, found, region, _, resource] if found == service => Some((region, resource)),
        _ => None,
    }
}

/// Whether `text` is not empty, and has only ASCII letters, digits, `_` and `-`.
fn is_word(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_arn_names_a_topic_whatever_its_account() {
        let arn =
            SubscriptionArn::parse("arn:aws:sns:eu-west-1:123456789012:a_b.fifo:1-2").unwrap();
        assert_eq!(arn.to_string(), "arn:aws:sns:eu-west-1:000000000000:a_b.fifo:1-2");
        assert_eq!(arn.topic.topic().as_str(), "topic..a_5fb.fifo");
        assert!(arn.topic.is_fifo() && arn.topic.require_region("us-east-1").is_err());
    }

    #[test]
    fn malformed_arns_are_rejected() {
        for bad in [
            "",
            "t",
            "arn:aws:sns:r:t",
            "arn:aws:sqs:r:0:t",
            "arn:aws:sns:r:0:a.b",
            "arn:aws:sns:r r:0:t",
        ] {
            assert!(TopicArn::parse("TopicArn", bad).is_err(), "{bad}");
        }
        assert!(SubscriptionArn::parse("arn:aws:sns:r:0:t").is_err());
        assert!(parse_queue("Endpoint", "http://localhost/sqs/0/q").is_err());
    }
}
