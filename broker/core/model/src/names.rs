//! The validated names that users choose for topics, deployments, tokens and other resources.
//! Cloning a name is cheap, since clones share their text.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::{Error, HttpOutput, TopicId, limits};

/// Returns whether `text` has 1 to `bytes_max` characters from `A-Z a-z 0-9 . _ -`.
fn is_name(text: &str, bytes_max: usize) -> bool {
    (1..=bytes_max).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}

/// Defines a name type, given the variant of [`Error`] for an invalid name and the condition that a
/// valid one meets.
macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $error:ident, |$text:ident| $valid:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(SerializeDisplay, DeserializeFromStr)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Returns the name as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = Error;

            fn from_str($text: &str) -> Result<Self, Error> {
                if $valid { Ok(Self($text.into())) } else { Err(Error::$error($text.to_owned())) }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

    };
}

name! {
    /// The name of a user's topic: 1 to 200 characters from `A-Z a-z 0-9 . _ -`. It cannot be `.`,
    /// `..`, or the name of an internal topic such as `_catalog`.
    TopicName, TopicName,
    |text| is_name(text, limits::TOPIC_NAME_BYTES_MAX) && !TopicId::INTERNAL_NAMES.contains(&text) && text != "." && text != ".."
}

name! {
    /// The name of a deployment: 1 to 100 characters from `A-Z a-z 0-9 . _ -`, beginning with a
    /// letter or digit.
    DeploymentName, DeploymentName,
    |text| is_name(text, limits::DEPLOYMENT_NAME_BYTES_MAX)
        && text.as_bytes().first().is_some_and(u8::is_ascii_alphanumeric)
}

name! {
    /// The stable name of a producer: 1 to 200 characters from `A-Z a-z 0-9 . _ -`.
    ProducerName, ProducerName,
    |text| is_name(text, limits::PRODUCER_NAME_BYTES_MAX)
}

name! {
    /// The name of a consumer group: 1 to 249 bytes of text without control characters.
    GroupName, GroupName,
    |text| (1..=limits::GROUP_NAME_BYTES_MAX).contains(&text.len()) && !text.chars().any(char::is_control)
}

name! {
    /// The `transactional.id` of a Kafka producer: 1 to 512 bytes of text without control characters.
    TransactionalId, TransactionalId,
    |text| (1..=limits::TRANSACTIONAL_ID_BYTES_MAX).contains(&text.len()) && !text.chars().any(char::is_control)
}

name! {
    /// The name of an access token: 1 to 100 characters from `A-Z a-z 0-9 . _ -`.
    TokenName, TokenName,
    |text| is_name(text, limits::TOKEN_NAME_BYTES_MAX)
}

name! {
    /// The name of a cron entry: 1 to 100 characters from `A-Z a-z 0-9 . _ -`.
    CronName, CronName,
    |text| is_name(text, limits::CRON_NAME_BYTES_MAX)
}

name! {
    /// The name of a project: 1 to 100 characters from `A-Z a-z 0-9 . _ -`.
    ProjectName, ProjectName,
    |text| is_name(text, limits::OWNER_NAME_BYTES_MAX)
}

name! {
    /// The name of a project's environment: 1 to 100 characters from `A-Z a-z 0-9 . _ -`.
    EnvironmentName, EnvironmentName,
    |text| is_name(text, limits::OWNER_NAME_BYTES_MAX)
}

name! {
    /// A pattern for the names of topics or other resources, in which `*` matches any text.
    TopicPattern, TopicPattern,
    |text| is_name(&text.replace('*', "-"), limits::TOPIC_NAME_BYTES_MAX)
}

impl TopicName {
    /// Returns the name `_requests`, under which a module's HTTP requests are outputs to its
    /// partition of that internal topic.
    pub fn requests() -> Self {
        Self(HttpOutput::TOPIC.into())
    }
}

impl TokenName {
    /// Returns the name of the token whose rights apply to unauthenticated clients.
    pub fn anonymous() -> Self {
        Self("anonymous".into())
    }
}

impl TopicPattern {
    /// Returns the pattern `*`, which matches every name.
    pub fn all() -> Self {
        Self("*".into())
    }

    /// Returns whether `name` matches the pattern.
    pub fn matches(&self, name: &str) -> bool {
        matches_wildcards(&self.0, name)
    }
}

/// Returns whether all of `name` matches `pattern`, in which `*` matches any text.
pub fn matches_wildcards(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = parts.next().and_then(|first| name.strip_prefix(first)) else {
        return false;
    };
    let Some(last) = parts.next_back() else { return rest.is_empty() };

    // Matching each part at its first occurrence leaves the most text for the rest.
    for part in parts {
        match rest.split_once(part) {
            Some((_, after)) => rest = after,
            None => return false,
        }
    }
    rest.ends_with(last)
}

impl DeploymentName {
    /// Returns the default dead-letter topic of the deployment with this name: `NAME.dlq`.
    pub fn dead_letter_topic(&self) -> TopicName {
        TopicName(format!("{}.dlq", self.0).into())
    }

    /// Returns the topic in which the stream module with this name records the timers that it
    /// fires: `NAME.timers`.
    pub fn timers_topic(&self) -> TopicName {
        TopicName(format!("{}.timers", self.0).into())
    }

    /// Returns the topic in which repairs record the missing or wrong HTTP requests of this
    /// deployment: `NAME.requests.corrections`.
    pub fn request_corrections_topic(&self) -> TopicName {
        TopicName(format!("{}.requests{}", self.0, TopicName::CORRECTIONS_SUFFIX).into())
    }
}

impl TopicName {
    /// The suffix of the topics in which repairs record corrections of another topic's records.
    /// Names that end with it are reserved.
    pub const CORRECTIONS_SUFFIX: &str = ".corrections";

    /// Returns the topic with the corrections of this topic's records, `TOPIC.corrections`, or
    /// `None` if that name would be too long.
    pub fn corrections_topic(&self) -> Option<Self> {
        format!("{}{}", self.0, Self::CORRECTIONS_SUFFIX).parse().ok()
    }

    /// Returns the name of the *shadow topic* to which the replay with this ID writes the outputs
    /// that are meant for this topic.
    ///
    /// # Errors
    /// If that name is too long.
    pub fn shadow_topic(&self, replay: u64) -> Result<Self, Error> {
        format!("{self}.replay-{replay}").parse()
    }

    /// Returns the topic that this one is a [shadow topic](Self::shadow_topic) of, judging by its
    /// name.
    pub fn shadowed_topic(&self) -> Option<Self> {
        let (original, replay) = self.as_str().rsplit_once(".replay-")?;
        replay.parse::<u64>().ok()?;
        original.parse().ok()
    }

    /// Returns `TOPIC` if this name is `TOPIC.corrections`.
    pub fn corrected_topic(&self) -> Option<Self> {
        self.0.strip_suffix(Self::CORRECTIONS_SUFFIX)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_the_whole_name() {
        for (pattern, matching, other) in [
            ("orders", "orders", "orders.eu"),
            ("orders.*", "orders.eu", "orders"),
            ("*.dlq", "a.dlq", "a.dlq.b"),
            ("a*b*c", "a.b.b.c", "a.c"),
            ("a*a", "aa", "a"),
            ("*", "x", "_"),
        ] {
            let pattern: TopicPattern = pattern.parse().unwrap();
            assert!(pattern.matches(matching), "{pattern}");
            assert!(!pattern.matches(other) || other == "_", "{pattern}");
        }
        assert!("".parse::<TopicPattern>().is_err() && "a b".parse::<TopicPattern>().is_err());
    }

    #[test]
    fn parsing_validates_names() {
        for good in ["a", "github.events", "A-b_9", &"x".repeat(200)] {
            assert!(good.parse::<TopicName>().is_ok(), "{good}");
        }
        for bad in ["", ".", "..", "_catalog", "a b", "a/b", "é", &"x".repeat(201)] {
            assert_eq!(bad.parse::<TopicName>(), Err(Error::TopicName(bad.to_owned())));
        }
        for bad in ["", "-x", ".x", "_x", &"x".repeat(101)] {
            assert_eq!(bad.parse::<DeploymentName>(), Err(Error::DeploymentName(bad.to_owned())));
        }
    }

    #[test]
    fn a_deployment_names_its_dead_letter_topic() {
        let name: DeploymentName = "triage".parse().unwrap();
        assert_eq!(name.dead_letter_topic().as_str(), "triage.dlq");
    }
}
