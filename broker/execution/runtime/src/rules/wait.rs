//! The reason why a writer, such as a lane or a replay, waits.
//!
//! Bindings lead records to topics that the reader of a reason may have no right to see. So a
//! reason records which binding, topic or deployment its text names, and the service can hide it.

use logmill_model::{DeploymentName, TopicName};
use logmill_state::Rejection;
use logmill_state::corrupt::without_location;

use crate::{Error, StateError};

/// Why a lane or a replay waits, or why a lease cannot be settled now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct WaitReason {
    /// The full text, for the broker's own log.
    text: String,
    /// The text without the paths of files and the URLs of buckets, for clients.
    redacted: String,
    blocked_by: Option<BlockedBy>,
}

/// The resource that a [`WaitReason`] names: a binding or topic that accepts no records now, or a
/// deployment that holds back a watermark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlockedBy {
    /// The reason names this binding, and possibly its topics.
    Binding(DeploymentName),
    /// The reason names this topic.
    Topic(TopicName),
    /// The reason names this deployment, whose watermark a stream module waits for.
    Writer(DeploymentName),
}

/// Whether the outputs themselves caused a rejection, so that a retry cannot succeed. After any
/// other rejection, a lane or a replay waits.
pub fn is_permanent(rejection: &Rejection) -> bool {
    matches!(
        rejection,
        Rejection::TooLarge { .. } | Rejection::TooManyAppends { .. } | Rejection::Unroutable(_)
    )
}

/// Formats a wait reason for a client, and hides the names that this client may not see.
pub type FormatReason<'a> = &'a (dyn Fn(&WaitReason) -> String + Sync);

impl WaitReason {
    /// Creates a reason whose `text` names this `topic`.
    pub(crate) fn for_topic(topic: &TopicName, text: String) -> Self {
        Self { blocked_by: Some(BlockedBy::Topic(topic.clone())), ..Self::from(text) }
    }

    /// Creates a reason whose `text` names `writer`, a deployment that writes a source of the
    /// waiting one.
    pub fn for_writer(writer: DeploymentName, text: String) -> Self {
        Self { blocked_by: Some(BlockedBy::Writer(writer)), ..Self::from(text) }
    }

    /// Prefixes the text with the action that failed.
    pub(crate) fn context(self, action: &str) -> Self {
        let redacted = format!("{action}: {}", self.redacted);
        Self { text: format!("{action}: {}", self.text), redacted, ..self }
    }

    /// Returns the text without the paths of files and the URLs of buckets.
    #[must_use]
    pub fn redacted(&self) -> String {
        self.redacted.clone()
    }

    /// Returns the binding, topic or deployment that the text names; `None` if it names only the
    /// waiting deployment's own settings.
    #[must_use]
    pub fn blocked_by(&self) -> Option<&BlockedBy> {
        self.blocked_by.as_ref()
    }
}

/// Creates a reason from a text that names only the waiting deployment's own settings. Convert an
/// [`Error`] itself rather than its message, which may name other resources.
impl From<String> for WaitReason {
    fn from(text: String) -> Self {
        Self { redacted: without_location(&text), text, blocked_by: None }
    }
}

impl From<Error> for WaitReason {
    fn from(error: Error) -> Self {
        Self::from(&error)
    }
}

impl From<StateError> for WaitReason {
    fn from(error: StateError) -> Self {
        Error::from(error).into()
    }
}

impl From<&Error> for WaitReason {
    fn from(error: &Error) -> Self {
        let blocked_by = match error {
            Error::State(StateError::Rejected(Rejection::BindingNotReady { binding, .. })) => {
                Some(BlockedBy::Binding(binding.clone()))
            }
            Error::RouterNotReady { deployment, .. } => {
                Some(BlockedBy::Binding(deployment.clone()))
            }
            Error::State(
                StateError::TopicFull { topic, .. } | StateError::QueueFull { topic, .. },
            ) => Some(BlockedBy::Topic(topic.clone())),
            _ => None,
        };
        Self { text: error.to_string(), redacted: error.redacted(), blocked_by }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_text_names_the_bucket() {
        let error = Error::from(logmill_log::Error::Fenced { place: "s3://bucket".to_owned() });
        let reason = WaitReason::from(error).context("cannot read");
        assert!(reason.to_string().contains("s3://bucket"), "{reason}");
        let expected = "cannot read: the broker's storage is unavailable; see the broker's log";
        assert_eq!(reason.redacted(), expected);
    }
}
