//! The trace of a record: where it came from, and what each deployment did with it. Field names are
//! those of the CLI's JSON.
//!
//! A *consumer* is a deployment that processes records: a module, queue or webhook. Each time that
//! it tries a record is an *attempt*, whose logged outcome is a *decision*. A *binding* is a
//! deployment that copies matching records to other topics. To *redrive* a dead letter is to send
//! it back to its consumer. A *shard* is a part of a cluster's log.

use logmill_model::{
    DeploymentName, FailureReason, Offset, ShardId, StartPosition, Timestamp, TopicName, named_enum,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::DeadLetterStatus;

/// The lineage of a record, the attempts to process it, and the consumers that have yet to handle
/// it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The chain of records that the traced record was derived from, nearest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<TracedSource>,
    /// The attempts of all consumers at the record, grouped by deployment, oldest first.
    pub attempts: Vec<TracedAttempt>,
    /// The copies of the record that its topic's bindings made. A copy that cannot be attributed
    /// with certainty is left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<TracedCopy>,
    /// The consumers that have yet to handle the record.
    pub waiting: Vec<Waiting>,
    /// The record's status as a dead letter, if it is one in the dead-letter topic of a deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dead_letter: Option<DeadLetterStatus>,
    /// Whether the trace is complete: it covers all decisions since the record was appended, and
    /// has found the related records in other shards.
    pub is_whole: bool,
}

/// A copy that a binding made of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedCopy {
    /// The binding that made the copy.
    pub deployment: DeploymentName,
    /// The topic of the copy.
    pub topic: TopicName,
    /// The partition of the copy.
    pub partition: u32,
    /// The offset of the copy.
    pub offset: Offset,
}

/// An ancestor of the traced record: one from which a module derived another, or that a binding
/// copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedSource {
    /// The consumer or binding that read this record and wrote the next one of the chain.
    pub deployment: DeploymentName,
    /// The deployment's version at that time. For a binding, it is inferred from creation times,
    /// and may be wrong after a rollback.
    pub version: u32,
    /// Whether the deployment is a binding, which copied the record.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copied: bool,
    /// The topic of the source record.
    pub topic: String,
    /// The partition of the source record.
    pub partition: u32,
    /// The offset of the source record.
    pub offset: Offset,
}

/// A query for the decisions of a deployment.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DecisionQuery {
    /// The deployment whose decisions to list.
    pub name: DeploymentName,
    /// The only version whose decisions to list. `None` selects all.
    pub version: Option<u32>,
    /// Restricts the result to attempts that failed for this reason.
    pub reason: Option<FailureReason>,
    /// The time from which to list decisions: the earliest, a timestamp, or a duration ago.
    pub from: StartPosition,
    /// The [`next`](DecisionsPage::next) of the previous page, or `None` for the first page.
    pub next: Option<Offset>,
    /// The only shard whose decisions to list. To follow new decisions of a deployment that runs in
    /// several shards, keep one query for each.
    pub shard: Option<ShardId>,
}

/// A page of a deployment's decisions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DecisionsPage {
    /// The decisions in the order in which they were made, one shard after another.
    pub decisions: Vec<TracedDecision>,
    /// The position at which the next page begins, or `None` if this is the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Offset>,
}

/// The outcome of an attempt, with the position of its record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedDecision {
    /// The topic of the record, or the topic's ID if it was deleted.
    pub topic: String,
    /// The partition of the record.
    pub partition: u32,
    /// The offset of the record.
    pub offset: Offset,
    /// The version of the deployment that made the attempt.
    pub version: u32,
    /// Number of the attempt, from 1. It is 0 ([`TracedAttempt::LATE_ACK`]) for an ack that arrived
    /// after its lease had expired.
    pub attempt: u32,
    /// Whether the record was redriven from its dead letter. A redrive numbers its attempts from 1 again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub redriven: bool,
    /// The attempt's outcome.
    pub verdict: TracedVerdict,
    /// The reason why the attempt failed, or why the record was dropped without calling the module.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<FailureReason>,
    /// When the outcome was committed.
    pub ts: Timestamp,
}

/// An attempt of a consumer at a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedAttempt {
    /// The consumer that made the attempt.
    pub deployment: DeploymentName,
    /// The version of the consumer that made the attempt.
    pub version: u32,
    /// Number of the attempt, from 1. It is 0 ([`TracedAttempt::LATE_ACK`]) for an ack that arrived
    /// after its lease had expired.
    pub attempt: u32,
    /// Whether the record was redriven from its dead letter. A redrive numbers its attempts from 1 again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub redriven: bool,
    /// The attempt's outcome.
    pub verdict: TracedVerdict,
    /// The reason why the attempt failed, or why the record was dropped without calling the module.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<FailureReason>,
    /// When the outcome was committed.
    pub ts: Timestamp,
    /// The records that the attempt wrote: the module's outputs, or the dead letter.
    pub outputs: Vec<TracedOutput>,
    /// The result of the HTTP call that the attempt had waited for, if the attempt continues here.
    /// A trace lists an attempt once more after each of its calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub call_result: Option<TracedCallResult>,
    /// The HTTP call that the module made in this step, and whose result the attempt waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub call: Option<TracedCall>,
}

/// An HTTP call that a module has made.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedCall {
    /// The name that the module has given the call.
    pub name: String,
    /// The server that was called, as `HOST:PORT`. `None` unless the client may manage the
    /// deployment.
    pub host: Option<String>,
}

/// How an HTTP call has ended.
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracedCallResult {
    /// The HTTP status of the call's response, or of its last try if the call has failed. `None` if
    /// there was no status.
    pub status: Option<u16>,
    /// Whether the call has ended without a response for the module.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
}

impl TracedAttempt {
    /// The attempt number of an ack that arrived after its lease had expired, and so is not another
    /// attempt.
    pub const LATE_ACK: u32 = 0;

    /// Whether this entry is an ack that arrived after its lease had expired.
    #[must_use]
    pub fn is_late_ack(&self) -> bool {
        self.attempt == Self::LATE_ACK
    }

    /// Returns up to two lines for the user: the result of the HTTP call that the attempt had
    /// waited for, and the next call that it made.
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

logmill_model::open_enum! {
    /// The outcome of an attempt.
    TracedVerdict {
        /// The consumer processed the record.
        Done = "done",
        /// The record was dropped.
        Drop = "drop",
        /// The attempt failed, and the record will be retried.
        Retry = "retry",
        /// The record became a dead letter.
        DeadLetter = "dead-letter",
        /// The consumer had already processed a record with the same idempotency key, so the module
        /// was not called. For a binding, the destination's dedupe window dropped the copy.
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
    /// Whether the output is an HTTP request, which has no topic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub http: bool,
    /// Whether the dedupe window of its topic dropped the output. The partition and offset are then
    /// those of the record that had its idempotency key first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub duplicate: bool,
    /// The method and URL of an output that is an HTTP request, if the broker still has it and the
    /// client may manage the deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// The output's topic, or `None` if that was deleted or the output is an HTTP request.
    pub topic: Option<TopicName>,
    /// The output's partition.
    pub partition: u32,
    /// The output's offset; `None` if the record was removed, or if it is for another shard and was
    /// not found there (see `forwarding`).
    pub offset: Option<Offset>,
    /// The reason why an output for a partition of another shard has no offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarding: Option<TracedForwarding>,
}

named_enum! {
    /// Why an output for another shard has no offset.
    TracedForwarding {
        /// The output has not arrived in the other shard yet.
        Pending = "pending",
        /// The output could not be located in the other shard.
        Unknown = "unknown",
    }
}

/// A consumer that has yet to handle a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    /// The name of the consumer.
    pub deployment: DeploymentName,
    /// The number of the consumer's failed attempts at the record.
    pub attempts: u32,
    /// When the next attempt is due; None if no time is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Timestamp>,
    /// When the record's lease expires, if a queue has leased it to a worker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leased_until: Option<Timestamp>,
    /// Whether the consumer is a queue or webhook that will drop the record on reaching it, because
    /// the record does not match its filter expression. Only a [`Trace`] determines this.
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

/// The outcome of an attempt, as the broker stores it. It is encoded as two bytes: its kind and its
/// failure reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "(u8, u8)", try_from = "(u8, u8)")]
pub enum Decision {
    /// The consumer processed the record.
    Done,
    /// The module returned the verdict `drop`, or a queue or webhook dropped the record, for
    /// example because it does not match the filter.
    Dropped,
    /// The attempt failed, and the record will be retried.
    Retried(FailureReason),
    /// The attempt failed, and the record became a dead letter.
    DeadLettered(FailureReason),
    /// The consumer had already processed a record with the same idempotency key, so the module was
    /// not called.
    Duplicate,
    /// The record was dropped without calling the module, because it is already the dead letter of
    /// a record that had reached the limit of 16 hops. This ends a loop.
    TooManyHops,
    /// The record was dropped without calling the module, because its time to live had expired.
    Expired,
    /// The module made an HTTP call. The same attempt continues once the result has arrived.
    Waiting,
}

impl Decision {
    /// Whether the module runs again for the same record: the attempt has failed and was not the
    /// last, or it waits for an HTTP call.
    pub fn runs_again(self) -> bool {
        matches!(self, Self::Retried(_) | Self::Waiting)
    }

    /// Returns the reason why the attempt failed, or why the record was dropped without calling the
    /// module.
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
        let reason = match FailureReason::ALL.get(usize::from(reason)) {
            Some(reason) => *reason,
            None if logmill_model::newer::is_tolerant() => FailureReason::Unlisted,
            None => return Err("unknown failure reason"),
        };
        Ok(match (kind, reason) {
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
