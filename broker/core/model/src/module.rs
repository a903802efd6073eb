//! The values that pass between the broker and a WebAssembly module, and the reasons why an attempt
//! fails.
//!
//! A consumer module returns a *verdict* for each record. An *attempt* is one try to process a
//! record. A *replay* runs a module again on past records, and a *repair* is a replay whose result
//! is applied.

use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Header, ModuleDigest, Offset, Record, RecordParts, RecordView, Timestamp, TopicName,
    UnknownName, find_by_name, is_default, named_enum,
};

named_enum! {
    /// The kind of a deployment. The first three are WIT worlds of modules: a component may export
    /// several, and a deployment uses one. The other kinds need no module.
    World {
        /// A module that processes each record and returns a verdict.
        Consumer = "consumer",
        /// A module that routes produced records to additional topics.
        Router = "router",
        /// A module that selects the records that a subscriber gets.
        Filter = "filter",
        /// A work queue, which leases records to workers outside the broker.
        Queue = "queue",
        /// A binding, which copies records to additional topics by their keys, headers and values.
        Binding = "binding",
        /// An outgoing webhook, which sends records to a URL.
        Webhook = "webhook",
    }
}

/// Parses the world of a module: `consumer`, `router` or `filter`.
impl FromStr for World {
    type Err = UnknownName;

    fn from_str(text: &str) -> Result<Self, UnknownName> {
        let found = find_by_name("world", &Self::MODULE_WORLDS, Self::as_str, text);
        match found {
            // Users try this because it is the name of a project template and of a WIT world.
            Err(error) if text == "stream" => {
                let advice =
                    "consumer or omit the world: a stream module is deployed as a consumer";
                Err(error.with_advice(advice))
            }
            other => other,
        }
    }
}

impl World {
    /// The worlds that a module can export.
    pub const MODULE_WORLDS: [Self; 3] = [Self::Consumer, Self::Router, Self::Filter];

    /// Returns whether a deployment of this kind runs a module.
    pub fn has_module(self) -> bool {
        Self::MODULE_WORLDS.contains(&self)
    }

    /// Returns whether a deployment of this kind gives each record of its sources an outcome. It
    /// then has a cursor for each partition.
    pub fn has_lanes(self) -> bool {
        matches!(self, Self::Consumer | Self::Queue | Self::Webhook)
    }
}

/// A record as the broker passes it to a module, with its position and its attempt number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The topic that the record is in, or is being produced to.
    pub topic: TopicName,
    /// The partition of the record.
    pub partition: u32,
    /// The offset of the record, or `None` for a router, which is called before the record has an
    /// offset.
    pub offset: Option<Offset>,
    /// The key, value, headers and create time of the record.
    pub record: Record,
    /// When the record was appended, or `None` for a router, which is called before that.
    pub append_ts: Option<Timestamp>,
    /// The number of this attempt to process the record, starting at 1.
    pub attempt: u32,
    /// When the first attempt failed, or `None` during the first attempt.
    pub first_failed_ts: Option<Timestamp>,
}

/// A record that a module produces.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Output {
    /// The alias or the name of the topic to write to, or `None` for the deployment's only output
    /// topic.
    pub topic: Option<String>,
    /// The key of the output record, if any.
    pub key: Option<Bytes>,
    /// The value of the output record, or `None` for a tombstone.
    pub value: Option<Bytes>,
    /// The headers of the output record. A header that has the name of a [control
    /// header](Header::CONTROLS) is plain data here, and has no effect.
    pub headers: Vec<Header>,
    /// The options that control the output's delivery, or `None` if the module has set none, as for
    /// most outputs.
    pub options: Option<Box<OutputOptions>>,
}

/// The options with which a module controls the delivery of an output record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OutputOptions {
    /// The create time of the output. `None` means the output's `deliver_at` if it is delayed, and
    /// otherwise the time of the record that the module is handling.
    pub create_ts: Option<Timestamp>,
    /// The time until which the output is delayed, or `None` to deliver it at once.
    pub deliver_at: Option<Timestamp>,
    /// The time to live of the output record in milliseconds, if it has its own.
    pub ttl_ms: Option<u64>,
    /// The idempotency key by which a topic with a dedupe window recognizes duplicates of the
    /// output.
    pub idempotency_key: Option<Bytes>,
}

impl OutputOptions {
    /// Converts the options to the value of [`Output::options`], which is `None` if no option is
    /// set.
    pub fn boxed(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }
}

/// An [`Output`] whose topic, key, value and headers are borrowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputRef<'a> {
    /// The alias or the name of the topic to write to, or `None` for the deployment's only output
    /// topic.
    pub topic: Option<&'a str>,
    /// The key, value and headers of the output. The create time is not set yet.
    pub record: RecordParts<'a>,
    /// The options that control the output's delivery, or `None` if the module has set none.
    pub options: Option<Box<OutputOptions>>,
}

impl Output {
    /// Returns a view of the output that borrows its topic, key, value and headers.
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
    /// Copies the borrowed parts into an owned [`Output`].
    pub fn to_output(&self) -> Output {
        let Record { key, value, headers, .. } = self.record.to_owned_record();
        let options = self.options.clone();
        Output { topic: self.topic.map(str::to_owned), key, value, headers, options }
    }
}

/// A consumer module's decision on a record. `O` is the type of its outputs, which may be owned or
/// borrowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict<O = Output> {
    /// The record is processed, and produces these outputs.
    Done(Vec<O>),
    /// The attempt failed, and the record should be tried again later.
    Retry(RetryRequest),
    /// The record cannot be processed for this reason, and becomes a dead letter.
    DeadLetter(String),
    /// The record is dropped for this reason.
    Drop(String),
}

/// A verdict whose outputs are borrowed from the module.
pub type VerdictRef<'a> = Verdict<OutputRef<'a>>;

impl<O> Verdict<O> {
    /// Returns a copy of the verdict in which each output is converted, for example from owned to
    /// borrowed.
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
    /// How long to wait before the next attempt, in milliseconds. `None` uses the deployment's
    /// backoff.
    pub after_ms: Option<u64>,
    /// Why the module wants another attempt.
    pub reason: String,
}

named_enum! {
    /// The level of a line in a module's log.
    LogLevel as "level" {
        /// The most detailed level, for following each step.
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

crate::open_enum! {
    /// Why an attempt to process a record failed. The reason of the last attempt becomes the header
    /// `dlq-reason` of a dead letter.
    ///
    /// Add new variants only at the end: the internal topic `_decisions` stores a reason by its
    /// index.
    FailureReason as "reason" {
        /// The module returned the verdict `dead-letter`, a worker rejected the record, or an HTTP
        /// receiver rejected the request with a 4xx status that is not retried.
        Rejected = "rejected",
        /// The module or worker requested a retry, the worker's session ended, or an HTTP request
        /// failed in a way that is retried. A dead letter has this reason once the attempts are
        /// exhausted.
        Retry = "retry",
        /// The module returned an error.
        Error = "error",
        /// The module trapped.
        Trap = "trap",
        /// The module exceeded its deadline, a worker's lease expired, or an HTTP request timed
        /// out.
        Deadline = "deadline",
        /// The module exceeded its memory limit.
        Memory = "memory",
        /// The module's outputs exceeded their size limit.
        OutputLimit = "output-limit",
        /// The module used a topic, table, host or secret that the deployment was not granted.
        NotGranted = "not-granted",
        /// The module returned an invalid output or HTTP request, such as a record that has a
        /// reserved header or is too large.
        InvalidOutput = "invalid-output",
        /// The module exceeded a limit on its use of state, such as the size of a key or value, or
        /// the changes in one invocation.
        StateLimit = "state-limit",
        /// The record has no idempotency key although its deployment declares one, the module
        /// claimed an empty key, or a stream module used entries for a record without a key.
        MissingKey = "missing-key",
        /// The record has reached the limit of 16 hops, which suggests a loop.
        Hops = "hops",
        /// The broker's process repeatedly crashed while handling the record.
        Crash = "crash",
        /// The module cannot decode the record, or the record breaks a rule of its deployment: for
        /// example, it has no event time, or an idempotency key above 1 KiB.
        InvalidRecord = "invalid-record",
        /// The record's TTL expired before its deployment could handle it.
        Expired = "expired",
        /// The record was evicted because its queue exceeded its maximum length.
        Overflow = "overflow",
        /// A repair has found that this HTTP request should have been made, but has not sent it.
        Unsent = "unsent",
        /// A repair has found that this HTTP request should have been made, but has not sent it,
        /// and an earlier request that it replaces may have succeeded.
        Conflicting = "conflicting",
        /// A repair has found that this HTTP request was wrong, and it may have arrived.
        Retracted = "retracted",
        /// Processing the record again would probably duplicate an effect. A repair has found that
        /// another record with the same idempotency key took effect, outside the idempotency
        /// window. Or the record itself took effect before a repair made it fail.
        ProbableDuplicate = "probable-duplicate",
        /// The module did not repeat an HTTP call that it had already sent for this record, and
        /// that may have had an effect.
        CallChanged = "call-changed",
        /// An HTTP call may have had an effect, and its host would not recognize it if it were sent
        /// again.
        CallUncertain = "call-uncertain",
        /// The module made an HTTP call that is malformed, or that breaks a rule of `http.fetch`.
        InvalidCall = "invalid-call",
        /// In a replay, the module made an HTTP call that has no recorded result.
        UnrecordedCall = "unrecorded-call",
        /// The condition of a queue, webhook or binding is neither true nor false for the record,
        /// for example because a field has the wrong type.
        Undecidable = "undecidable",
    }
}

impl FailureReason {
    /// Returns whether another attempt could not succeed, so that the record becomes a dead letter
    /// at once.
    pub fn is_permanent(self) -> bool {
        self.is_undelivered()
            || self.is_malformed()
            || matches!(
                self,
                Self::Rejected
                    | Self::Crash
                    | Self::Hops
                    | Self::CallChanged
                    | Self::CallUncertain
                    | Self::UnrecordedCall
                    | Self::Undecidable
            )
    }

    /// Returns whether the record itself is at fault: it cannot be decoded, or lacks something that
    /// its deployment requires, such as a key or an event time.
    pub fn is_malformed(self) -> bool {
        matches!(self, Self::InvalidRecord | Self::MissingKey)
    }

    /// Returns whether the failure is not the result of an attempt: the record expired or
    /// overflowed its queue, or a repair made the HTTP request a dead letter. No module, worker or
    /// HTTP receiver has failed on it.
    pub fn is_undelivered(self) -> bool {
        matches!(
            self,
            Self::Expired | Self::Overflow | Self::Unsent | Self::Conflicting | Self::Retracted
        )
    }
}

/// A failed call of a module.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
#[error("{reason}: {detail}")]
pub struct Failure {
    /// Why the call failed, as metrics and dead letters report it, such as `error`, `trap`,
    /// `deadline`, `memory`, `output-limit`, `state-limit`, `missing-key` or `invalid-output`.
    pub reason: FailureReason,
    /// A description of the failure for users, of at most 1 KiB.
    pub detail: String,
    /// Whether the module instance can no longer be used. That is so after a trap or at a limit,
    /// but not if the module returned an error. Every further call on such an instance fails as a
    /// trap.
    pub instance_lost: bool,
}

impl Failure {
    /// The beginning of the text of a verdict `dead-letter` by which a module reports that it cannot
    /// decode the record. The WIT types are frozen, so there is no verdict of its own for that.
    const INVALID_RECORD_PREFIX: &str = "invalid-record: ";

    /// Converts the text of a module's verdict `dead-letter`. The reason is
    /// [`InvalidRecord`](FailureReason::InvalidRecord) if the text begins with `invalid-record: `,
    /// and otherwise [`Rejected`](FailureReason::Rejected).
    pub fn from_dead_letter_verdict(text: String) -> Self {
        let (reason, detail) = match text.strip_prefix(Self::INVALID_RECORD_PREFIX) {
            Some(detail) => (FailureReason::InvalidRecord, detail.to_owned()),
            None => (FailureReason::Rejected, text),
        };
        Self { reason, detail, instance_lost: false }
    }
}

/// The properties of a WebAssembly module that was uploaded to the broker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleDescription {
    /// The SHA-256 that identifies the module.
    pub digest: ModuleDigest,
    /// The size of the module, in bytes.
    pub bytes: u64,
    /// The WIT worlds that the module exports.
    pub worlds: Vec<World>,
    /// Whether the module is a stream module: a consumer that also exports `timers`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_stream: bool,
    /// The names of the WIT interfaces that the module imports.
    pub imports: Vec<String>,
    /// How long compiling the module took, in milliseconds, or 0 if the compiled code was cached.
    pub compile_ms: u64,
}
