//! The errors that close a channel or a connection.

use std::fmt;

use amq_protocol::protocol::{AMQPClass, channel, connection};
use amq_protocol::types::ShortString;
use logmill_service::{Fault, metrics};

use crate::short_string::short;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// A reply code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Code {
    ConnectionForced,
    AccessRefused,
    NotFound,
    ResourceLocked,
    PreconditionFailed,
    BadFrame,
    CommandInvalid,
    BadChannel,
    UnexpectedFrame,
    OutOfResources,
    NotAllowed,
    NotImplemented,
    Internal,
}

impl Code {
    /// Returns the number and the name of the code, and whether it closes the connection.
    fn describe(self) -> (u16, &'static str, bool) {
        match self {
            Self::ConnectionForced => (320, "CONNECTION_FORCED", true),
            Self::AccessRefused => (403, "ACCESS_REFUSED", false),
            Self::NotFound => (404, "NOT_FOUND", false),
            Self::ResourceLocked => (405, "RESOURCE_LOCKED", false),
            Self::PreconditionFailed => (406, "PRECONDITION_FAILED", false),
            Self::BadFrame => (501, "FRAME_ERROR", true),
            Self::CommandInvalid => (503, "COMMAND_INVALID", true),
            Self::BadChannel => (504, "CHANNEL_ERROR", true),
            Self::UnexpectedFrame => (505, "UNEXPECTED_FRAME", true),
            Self::OutOfResources => (506, "RESOURCE_ERROR", true),
            Self::NotAllowed => (530, "NOT_ALLOWED", true),
            Self::NotImplemented => (540, "NOT_IMPLEMENTED", false),
            Self::Internal => (541, "INTERNAL_ERROR", true),
        }
    }

    pub(crate) fn error(self, text: impl Into<String>) -> Error {
        Error { code: self, text: text.into(), method: (0, 0), is_fatal: self.describe().2 }
    }

    pub(crate) fn from_fault(fault: &Fault) -> Self {
        use logmill_service::ErrorCode as E;
        match fault.code {
            E::Unauthenticated | E::RightsChanged | E::ShuttingDown | E::NotOwner => {
                Self::ConnectionForced
            }
            E::Forbidden | E::ConsumerConflict => Self::AccessRefused,
            E::QueueLocked => Self::ResourceLocked,
            E::UnknownDeployment | E::UnknownTopic | E::UnknownPartition | E::TopicReplaced => {
                Self::NotFound
            }
            E::BadRequest
            | E::BadName
            | E::UnsupportedVersion
            | E::QuotaExceeded
            | E::TopicExists
            | E::TopicInUse
            | E::TopicFull
            | E::OtherShard
            | E::OffsetOutOfRange
            | E::EndMoved
            | E::MalformedBatch
            | E::Checksum
            | E::BatchTooLarge
            | E::RecordTooLarge
            | E::ReservedHeader
            | E::RouterRejected
            | E::RouterNotReady
            | E::FilterNotReady
            | E::UnknownModule
            | E::ModuleRejected
            | E::DeploymentRejected
            | E::Fenced
            | E::UnknownProducer
            | E::TransactionState
            | E::SequenceGap
            | E::Duplicate
            | E::NotMember
            | E::LeaseLost
            | E::UnknownKey
            | E::RecordFailed
            | E::IdempotencyKeyReused
            | E::UnknownGroup
            | E::GroupInUse
            | E::ConfirmationRequired => Self::PreconditionFailed,
            E::Overloaded | E::Unavailable | E::NotProcessed | E::DiskFull => Self::OutOfResources,
            E::Internal | E::Unknown | E::Corrupt | E::FilterFailed | E::Unlisted(_) => {
                Self::Internal
            }
        }
    }
}

/// The reason for closing a channel or a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Error {
    pub(crate) code: Code,
    pub(crate) text: String,
    /// The class ID and method ID of the method that caused the error, or zeros.
    method: (u16, u16),
    /// Whether the error closes the connection, and not only a channel.
    pub(crate) is_fatal: bool,
}

impl Error {
    /// The error for a feature of AMQP or RabbitMQ that Logmill does not implement.
    pub(crate) fn unsupported(feature: &str) -> Self {
        Code::NotImplemented.error(format!("Logmill does not support {feature}"))
    }

    /// The broker no longer serves the controller shard, or no longer reaches its owner.
    pub(crate) fn moved() -> Self {
        let text = "the broker is shutting down, or a failover is in progress; reconnect";
        Code::ConnectionForced.error(text)
    }

    pub(crate) fn fatal(self) -> Self {
        Self { is_fatal: true, ..self }
    }

    pub(crate) fn caused_by(self, method: (u16, u16)) -> Self {
        Self { method, ..self }
    }

    pub(crate) fn close_channel(&self) -> AMQPClass {
        let (reply_code, reply_text) = self.reply();
        let (class_id, method_id) = self.method;
        let close = channel::Close { reply_code, reply_text, class_id, method_id };
        AMQPClass::Channel(channel::AMQPMethod::Close(close))
    }

    pub(crate) fn close_connection(&self) -> AMQPClass {
        let (reply_code, reply_text) = self.reply();
        let (class_id, method_id) = self.method;
        let close = connection::Close { reply_code, reply_text, class_id, method_id };
        AMQPClass::Connection(connection::AMQPMethod::Close(close))
    }

    fn reply(&self) -> (u16, ShortString) {
        (self.code.describe().0, short(&self.to_string()))
    }
}

/// RabbitMQ's form, which some clients parse.
impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} - {}", self.code.describe().1, self.text)
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        metrics::fault(fault.code);
        Code::from_fault(&fault).error(fault.text)
    }
}
