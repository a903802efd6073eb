//! The trace of a record. Field names are those of the CLI's JSON.

use logmill_model::{
    DeploymentName, FailureReason, Offset, ShardId, StartPosition, Timestamp, TopicName, named_enum,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::DeadLetterStatus;

/// The attempts at a record, and the consumers that have yet to handle it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The records that it was derived from, nearest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<TracedSource>,
    /// Each attempt of each consumer, by deployment, oldest first.
    pub attempts: Vec<TracedAttempt>,
    /// The copies that the bindings of its topic made. A copy that cannot be attributed is left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<TracedCopy>,
    /// The consumers that have yet to handle it.
    pub waiting: Vec<Waiting>,
    /// Its status, if it is a dead letter in the dead-letter topic of a deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dead_letter: Option<DeadLetterStatus>,
    /// Whether the trace covers all decisions since the record was appended, and all links to other shards.
    pub is_whole: bool,
}

/// A copy that a binding made of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedCopy {
    /// The binding.
    pub deployment: DeploymentName,
    /// The topic of the copy.
    pub topic: TopicName,
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: Offset,
}

/// A record from which a module derived another, or that a binding copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedSource {
    /// The consumer or binding.
    pub deployment: DeploymentName,
    /// Its version. That of a binding is inferred from creation times, and may be off after a rollback.
    pub version: u32,
    /// Whether the deployment is a binding, which copied the record.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copied: bool,
    /// The topic of the record.
    pub topic: String,
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: Offset,
}

/// A query for the decisions of a deployment.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DecisionQuery {
    /// The deployment.
    pub name: DeploymentName,
    /// Only those of this version.
    pub version: Option<u32>,
    /// Only attempts that failed for this reason.
    pub reason: Option<FailureReason>,
    /// The time of the first decision: earliest, a time, or a duration ago.
    pub from: StartPosition,
    /// The continuation offset from the previous page.
    pub next: Option<Offset>,
    /// Only those made in this shard. To follow a spread deployment, keep one query for each of its shards.
    pub shard: Option<ShardId>,
}

/// A page of a deployment's decisions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DecisionsPage {
    /// In the order in which they were made; for a spread deployment, one shard after another.
    pub decisions: Vec<TracedDecision>,
    /// Where the next page begins; None at the end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Offset>,
}

/// The outcome of an attempt, and its record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedDecision {
    /// The topic of the record, or its id if it was deleted.
    pub topic: String,
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: Offset,
    /// The version of the deployment.
    pub version: u32,
    /// Number of the attempt, from 1, or [`TracedAttempt::LATE_ACK`].
    pub attempt: u32,
    /// Whether the record was redriven from its dead letter. A redrive numbers its attempts from 1 again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub redriven: bool,
    /// Its outcome.
    pub verdict: TracedVerdict,
    /// Why it failed, or was dropped without a call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<FailureReason>,
    /// When the outcome was committed.
    pub ts: Timestamp,
}

/// An attempt of a consumer at a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedAttempt {
    /// The consumer.
    pub deployment: DeploymentName,
    /// Its version.
    pub version: u32,
    /// Number of the attempt, from 1, or [`TracedAttempt::LATE_ACK`].
    pub attempt: u32,
    /// Whether the record was redriven from its dead letter. A redrive numbers its attempts from 1 again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub redriven: bool,
    /// Its outcome.
    pub verdict: TracedVerdict,
    /// Why it failed, or was dropped without a call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<FailureReason>,
    /// When the outcome was committed.
    pub ts: Timestamp,
    /// Its outputs, or the dead letter.
    pub outputs: Vec<TracedOutput>,
    /// The result of the HTTP call with which the attempt continued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub call_result: Option<TracedCallResult>,
    /// The HTTP call that the attempt then began to wait for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub call: Option<TracedCall>,
}

/// An HTTP call that a module has made.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedCall {
    /// The name that the module has given it.
    pub name: String,
    /// Its receiver as `HOST:PORT`, if the client may manage the deployment.
    pub host: Option<String>,
}

/// How an HTTP call has ended.
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedCallResult {
    /// The status of its response, or of its last try if it has failed.
    pub status: Option<u16>,
    /// Whether it has ended without a response.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
}

impl TracedAttempt {
    /// The number of an ack that arrived after its lease had ended, and so is not another attempt.
    pub const LATE_ACK: u32 = 0;

    /// Whether it is an ack that arrived after its lease had ended.
    #[must_use]
    pub fn is_late_ack(&self) -> bool {
        self.attempt == Self::LATE_ACK
    }

    /// Describes the call result with which it continued, and the call that it made.
    #[must_use]
    pub fn call_lines(&self) -> Vec<String> {
        let result = self.call_result.map(|result| match (result.failed, result.status) {
            (false, Some(status)) => format!("the call returned {status}"),
            (true, Some(status)) => format!("the call failed, last with the status {status}"),
            (_, None) => "the call failed without a response".to_owned(),
        });
        let call = self.call.as_ref().map(|TracedCall { name, host }| match host {
            Some(host) => format!("made the call {name:?} to {host}"),
            None => format!("made the call {name:?}"),
        });
        result.into_iter().chain(call).collect()
    }
}

named_enum! {
    /// The outcome of an attempt.
    TracedVerdict {
        /// The module handled it.
        Done = "done",
        /// It was dropped.
        Drop = "drop",
        /// It will be retried.
        Retry = "retry",
        /// It became a dead letter.
        DeadLetter = "dead-letter",
        /// Another record had claimed its idempotency key: the module was not called. For a binding, a
        /// dedupe window dropped its copy.
        Duplicate = "duplicate",
        /// The module made an HTTP call. The same attempt continues once the result has arrived.
        Waiting = "waiting",
    }
}

/// A record that an attempt wrote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedOutput {
    /// Whether the record was delayed, in which case its position is unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delayed: bool,
    /// Whether it is an HTTP request, which has no topic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub http: bool,
    /// Whether the dedupe window of its topic dropped it. The partition and offset are then those of the
    /// record that had its idempotency key first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub duplicate: bool,
    /// The method and URL of the request, if it is still kept and the client may manage its deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// The topic; None when it was deleted.
    pub topic: Option<TopicName>,
    /// The partition.
    pub partition: u32,
    /// The offset; None if the record was removed, or if `forwarding` is set.
    pub offset: Option<Offset>,
    /// Why a record for a partition of another shard has no offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarding: Option<TracedForwarding>,
}

named_enum! {
    /// Why an output for another shard has no offset.
    TracedForwarding {
        /// It has not arrived there yet.
        Pending = "pending",
        /// It could not be located there.
        Unknown = "unknown",
    }
}

/// A consumer that has yet to handle a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    /// The consumer.
    pub deployment: DeploymentName,
    /// Number of failed attempts.
    pub attempts: u32,
    /// When the next attempt is due; None if no time is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Timestamp>,
    /// When its lease expires, if it is leased.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leased_until: Option<Timestamp>,
    /// Whether it is a queue or webhook that will drop the record when it reaches it, because the
    /// record does not match its expression. Only a [`Trace`] determines this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unselected: bool,
    /// Whether the record waits for the result of an HTTP call.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub calling: bool,
}

impl From<Decision> for TracedVerdict {
    fn from(decision: Decision) -> Self {
        match decision {
            Decision::Done => Self::Done,
            Decision::Dropped | Decision::TooManyHops | Decision::Expired => Self::Drop,
            Decision::Retried(_) => Self::Retry,
            Decision::DeadLettered(_) => Self::DeadLetter,
            Decision::Duplicate => Self::Duplicate,
            Decision::Waiting => Self::Waiting,
        }
    }
}

/// The outcome of an attempt. Encoded as its kind and its reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "(u8, u8)", try_from = "(u8, u8)")]
pub enum Decision {
    /// The module handled it.
    Done,
    /// The module dropped it.
    Dropped,
    /// It failed and will be retried.
    Retried(FailureReason),
    /// It failed and became a dead letter.
    DeadLettered(FailureReason),
    /// Another record had claimed its idempotency key: the module was not called.
    Duplicate,
    /// It is the dead letter of a record that had passed through too many modules: it was dropped, and the module was not
    /// called.
    TooManyHops,
    /// Its TTL had expired: it was dropped, and the module was not called.
    Expired,
    /// The module made an HTTP call. The same attempt continues once the result has arrived.
    Waiting,
}

impl Decision {
    /// Whether the module runs again at the record: the attempt has failed and was not the last, or it waits for an HTTP call.
    pub fn runs_again(self) -> bool {
        matches!(self, Self::Retried(_) | Self::Waiting)
    }

    /// Why it failed, or was dropped without a call.
    pub fn reason(self) -> Option<FailureReason> {
        match self {
            Self::Retried(reason) | Self::DeadLettered(reason) => Some(reason),
            Self::TooManyHops => Some(FailureReason::Hops),
            Self::Expired => Some(FailureReason::Expired),
            Self::Done | Self::Dropped | Self::Duplicate | Self::Waiting => None,
        }
    }
}

impl From<Decision> for (u8, u8) {
    fn from(decision: Decision) -> Self {
        match decision {
            Decision::Done => (0, 0),
            Decision::Dropped => (1, 0),
            Decision::Retried(reason) => (2, reason as u8),
            Decision::DeadLettered(reason) => (3, reason as u8),
            Decision::Duplicate => (4, 0),
            Decision::Waiting => (5, 0),
            Decision::TooManyHops => (1, FailureReason::Hops as u8),
            Decision::Expired => (1, FailureReason::Expired as u8),
        }
    }
}

impl TryFrom<(u8, u8)> for Decision {
    type Error = &'static str;

    fn try_from((kind, reason): (u8, u8)) -> Result<Self, Self::Error> {
        let reason = FailureReason::ALL.get(usize::from(reason)).ok_or("unknown failure reason")?;
        Ok(match (kind, *reason) {
            (0, _) => Self::Done,
            (1, FailureReason::Hops) => Self::TooManyHops,
            (1, FailureReason::Expired) => Self::Expired,
            (1, _) => Self::Dropped,
            (2, reason) => Self::Retried(reason),
            (3, reason) => Self::DeadLettered(reason),
            (4, _) => Self::Duplicate,
            (5, _) => Self::Waiting,
            _ => return Err("unknown kind of decision"),
        })
    }
}
