//! Values passed between the broker and a module, and the reasons why a call fails.

use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Header, ModuleDigest, Offset, Record, RecordParts, RecordView, Timestamp, TopicName,
    UnknownName, find_by_name, is_default, named_enum,
};

named_enum! {
    /// The kind of a deployment. A component may export several of the first three worlds; a
    /// deployment uses one. The others need no module.
    World {
        /// Returns a verdict for each record.
        Consumer = "consumer",
        /// Routes produced records to additional topics.
        Router = "router",
        /// Selects the records that a subscriber gets.
        Filter = "filter",
        /// Leases records to workers outside the broker.
        Queue = "queue",
        /// Copies records to additional topics, by their keys, headers and values.
        Binding = "binding",
        /// Sends records to a URL.
        Webhook = "webhook",
    }
}

/// Parses the world of a module.
impl FromStr for World {
    type Err = UnknownName;

    fn from_str(text: &str) -> Result<Self, UnknownName> {
        find_by_name("world", &Self::MODULE_WORLDS, Self::as_str, text).map_err(
            |error| match text {
                // The name of a template and of a WIT world.
                "stream" => error.with_advice(
                    "consumer or omit the world: a stream module is deployed as a consumer",
                ),
                _ => error,
            },
        )
    }
}

impl World {
    /// The worlds that a module can export.
    pub const MODULE_WORLDS: [Self; 3] = [Self::Consumer, Self::Router, Self::Filter];

    /// Whether a deployment of this world runs a module.
    pub fn has_module(self) -> bool {
        Self::MODULE_WORLDS.contains(&self)
    }

    /// Whether a deployment of this world gives each record of its sources an outcome. It has a
    /// cursor for each partition then, and dead letters.
    pub fn has_lanes(self) -> bool {
        matches!(self, Self::Consumer | Self::Queue | Self::Webhook)
    }
}

/// A record as passed to a module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Its topic.
    pub topic: TopicName,
    /// Its partition.
    pub partition: u32,
    /// None for a router, which is called before the record has an offset.
    pub offset: Option<Offset>,
    /// The record.
    pub record: Record,
    /// None for a router.
    pub append_ts: Option<Timestamp>,
    /// 1 for the first attempt.
    pub attempt: u32,
    /// When the first attempt failed; None in the first.
    pub first_failed_ts: Option<Timestamp>,
}

/// A record that a module produces.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Output {
    /// The alias or topic to write to; None for the deployment's only output.
    pub topic: Option<String>,
    /// The record's key.
    pub key: Option<Bytes>,
    /// The record's value.
    pub value: Option<Bytes>,
    /// The record's headers. Those that are named like a [control](Header::CONTROLS) are data.
    pub headers: Vec<Header>,
    /// `None` if the module has set no option, as for most outputs.
    pub options: Option<Box<OutputOptions>>,
}

/// The fields of an output that control its delivery.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OutputOptions {
    /// The create time. The default is `deliver_at`, or else the time of the input.
    pub create_ts: Option<Timestamp>,
    /// The time until which the output is delayed.
    pub deliver_at: Option<Timestamp>,
    /// The time to live, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// The key by which a topic with a dedupe window recognizes duplicates.
    pub idempotency_key: Option<Bytes>,
}

impl OutputOptions {
    /// The value of [`Output::options`].
    pub fn boxed(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }
}

/// A borrowed [`Output`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputRef<'a> {
    /// See [`Output::topic`].
    pub topic: Option<&'a str>,
    /// Its create time is not set yet.
    pub record: RecordParts<'a>,
    /// See [`Output::options`].
    pub options: Option<Box<OutputOptions>>,
}

impl Output {
    /// Borrows its parts.
    pub fn borrowed(&self) -> OutputRef<'_> {
        let record = RecordParts {
            key: self.key.as_deref(),
            value: self.value.as_deref(),
            headers: self.headers.iter().map(Header::borrowed).collect(),
            create_ts: Timestamp::ZERO,
        };
        OutputRef { topic: self.topic.as_deref(), record, options: self.options.clone() }
    }
}

impl OutputRef<'_> {
    /// Copies its parts.
    pub fn to_output(&self) -> Output {
        let Record { key, value, headers, .. } = self.record.to_owned_record();
        let options = self.options.clone();
        Output { topic: self.topic.map(str::to_owned), key, value, headers, options }
    }
}

/// A consumer's decision on a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict<O = Output> {
    /// Handled; produces these outputs.
    Done(Vec<O>),
    /// Try again later.
    Retry(RetryRequest),
    /// Cannot be processed; the reason.
    DeadLetter(String),
    /// Dropped; the reason.
    Drop(String),
}

/// A verdict whose outputs are borrowed from the module.
pub type VerdictRef<'a> = Verdict<OutputRef<'a>>;

impl<O> Verdict<O> {
    /// Borrows or copies the outputs.
    pub fn map<'a, T>(&'a self, convert: impl FnMut(&'a O) -> T) -> Verdict<T> {
        match self {
            Self::Done(outputs) => Verdict::Done(outputs.iter().map(convert).collect()),
            Self::Retry(request) => Verdict::Retry(request.clone()),
            Self::DeadLetter(reason) => Verdict::DeadLetter(reason.clone()),
            Self::Drop(reason) => Verdict::Drop(reason.clone()),
        }
    }
}

/// A module's request for another attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryRequest {
    /// Milliseconds to wait; None uses the deployment's backoff.
    pub after_ms: Option<u64>,
    /// The reason.
    pub reason: String,
}

named_enum! {
    /// The level of a line in a module's log.
    LogLevel as "level" {
        /// Each step.
        Trace = "trace",
        /// Details for debugging.
        Debug = "debug",
        /// Normal events.
        Info = "info",
        /// Unexpected, but handled.
        Warn = "warn",
        /// A failure.
        Error = "error",
    }
}

named_enum! {
    /// Why an attempt failed. The last one is the `dlq-reason` of a dead letter.
    ///
    /// Append new ones: records of `_decisions` have the index of a reason.
    FailureReason as "reason" {
        /// The module returned `dead-letter`.
        Rejected = "rejected",
        /// The module requested retries until the attempts were exhausted.
        Retry = "retry",
        /// The module returned an error.
        Error = "error",
        /// The module trapped.
        Trap = "trap",
        /// The call exceeded its deadline.
        Deadline = "deadline",
        /// The module exceeded its memory limit.
        Memory = "memory",
        /// The outputs exceeded their size limit.
        OutputLimit = "output-limit",
        /// An output goes to a topic that is not granted.
        NotGranted = "not-granted",
        /// An output is invalid: it has a reserved header, or is too large.
        InvalidOutput = "invalid-output",
        /// The module exceeded its state limit.
        StateLimit = "state-limit",
        /// The record has no idempotency key although its deployment declares one, or the module
        /// claimed an empty key.
        MissingKey = "missing-key",
        /// The record has passed through too many modules, which suggests a loop.
        Hops = "hops",
        /// The broker's process repeatedly crashed while handling the record.
        Crash = "crash",
        /// The record breaks a rule of its deployment, such as an idempotency key above 1 KiB.
        InvalidRecord = "invalid-record",
        /// The record's TTL expired before the module could handle it.
        Expired = "expired",
        /// The record's queue had more than its maximum length.
        Overflow = "overflow",
        /// A repair has found that this HTTP request was missing, and has not sent it.
        Unsent = "unsent",
        /// Like [`Unsent`](Self::Unsent), but an earlier request that it replaces may have succeeded.
        Conflicting = "conflicting",
        /// A repair has found that this HTTP request was wrong, and it may have arrived.
        Retracted = "retracted",
        /// A repair has found that another record took effect with this record's idempotency key, outside the window.
        /// Or the record itself took effect, before a repair made it fail.
        ProbableDuplicate = "probable-duplicate",
        /// The module did not repeat a call that the record had sent and that may have had an effect.
        CallChanged = "call-changed",
        /// The module made a call that is malformed, or that breaks a rule of `http.fetch`.
        InvalidCall = "invalid-call",
        /// In a replay, the module made a call that has no recorded result.
        UnrecordedCall = "unrecorded-call",
    }
}

impl FailureReason {
    /// Whether another attempt could not succeed, so that the record becomes a dead letter at once.
    pub fn is_permanent(self) -> bool {
        self.is_undelivered()
            || matches!(
                self,
                Self::Rejected
                    | Self::Crash
                    | Self::Hops
                    | Self::CallChanged
                    | Self::UnrecordedCall
            )
    }

    /// Whether the broker has given the record up without passing it to a module, worker or receiver.
    pub fn is_undelivered(self) -> bool {
        matches!(
            self,
            Self::Expired | Self::Overflow | Self::Unsent | Self::Conflicting | Self::Retracted
        )
    }
}

/// A failed attempt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[error("{reason}: {detail}")]
pub struct Failure {
    /// The reason, as counted and dead-lettered: `error`, `trap`, `deadline`, `memory`,
    /// `output-limit`, `state-limit`, `missing-key` or `invalid-output`.
    pub reason: FailureReason,
    /// A human-readable description of at most 1 KiB.
    pub detail: String,
    /// Whether the instance is lost: after a trap or at a limit, but not after an `err`. Each
    /// further call on it fails as a trap.
    pub instance_lost: bool,
}

/// A module that was uploaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleDescription {
    /// Its digest.
    pub digest: ModuleDigest,
    /// Its size in bytes.
    pub bytes: u64,
    /// The worlds that it exports.
    pub worlds: Vec<World>,
    /// Whether its consumer is a stream module: it also exports `timers`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_stream: bool,
    /// The interfaces it imports.
    pub imports: Vec<String>,
    /// Compile time in milliseconds; 0 if the compiled code was cached.
    pub compile_ms: u64,
}
