//! The errors that close an AMQP channel or connection.

use std::fmt;

use amq_protocol::protocol::{AMQPClass, channel, connection};
use amq_protocol::types::ShortString;
use logmill_service::{Fault, metrics};

use crate::short_string::short;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The AMQP reply code of an error.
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

/// What the protocol defines for a reply [`Code`].
struct Description {
    number: u16,
    /// The name with which the reply text starts.
    name: &'static str,
    /// Whether an error with this code closes the connection, and not only its channel.
    is_fatal: bool,
}

impl Code {
    fn describe(self) -> Description {
        let channel = |number, name| Description { number, name, is_fatal: false };
        let connection = |number, name| Description { number, name, is_fatal: true };
        match self {
            Self::ConnectionForced => connection(320, "CONNECTION_FORCED"),
            Self::AccessRefused => channel(403, "ACCESS_REFUSED"),
            Self::NotFound => channel(404, "NOT_FOUND"),
            Self::ResourceLocked => channel(405, "RESOURCE_LOCKED"),
            Self::PreconditionFailed => channel(406, "PRECONDITION_FAILED"),
            Self::BadFrame => connection(501, "FRAME_ERROR"),
            Self::CommandInvalid => connection(503, "COMMAND_INVALID"),
            Self::BadChannel => connection(504, "CHANNEL_ERROR"),
            Self::UnexpectedFrame => connection(505, "UNEXPECTED_FRAME"),
            Self::OutOfResources => connection(506, "RESOURCE_ERROR"),
            Self::NotAllowed => connection(530, "NOT_ALLOWED"),
            Self::NotImplemented => channel(540, "NOT_IMPLEMENTED"),
            Self::Internal => connection(541, "INTERNAL_ERROR"),
        }
    }

    /// Creates an error with this code. The code determines whether it closes the channel or the
    /// connection.
    pub(crate) fn error(self, text: impl Into<String>) -> Error {
        Error { code: self, text: text.into(), method: (0, 0), is_fatal: self.describe().is_fatal }
    }

    /// Returns the reply code for an error of the service layer.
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

    /// The error that closes a connection because the broker no longer serves the controller shard,
    /// or no longer reaches its owner.
    pub(crate) fn moved() -> Self {
        let text = "the broker is shutting down, or a failover is in progress; reconnect";
        Code::ConnectionForced.error(text)
    }

    /// Makes the error close the connection, whatever its code.
    pub(crate) fn fatal(self) -> Self {
        Self { is_fatal: true, ..self }
    }

    /// Records the class ID and method ID of the `method` that has caused the error.
    pub(crate) fn caused_by(self, method: (u16, u16)) -> Self {
        Self { method, ..self }
    }

    /// Returns the `channel.close` that reports the error.
    pub(crate) fn close_channel(&self) -> AMQPClass {
        let (reply_code, reply_text) = self.reply();
        let (class_id, method_id) = self.method;
        let close = channel::Close { reply_code, reply_text, class_id, method_id };
        AMQPClass::Channel(channel::AMQPMethod::Close(close))
    }

    /// Returns the `connection.close` that reports the error.
    pub(crate) fn close_connection(&self) -> AMQPClass {
        let (reply_code, reply_text) = self.reply();
        let (class_id, method_id) = self.method;
        let close = connection::Close { reply_code, reply_text, class_id, method_id };
        AMQPClass::Connection(connection::AMQPMethod::Close(close))
    }

    /// Returns the reply code and the reply text for a `close` method.
    fn reply(&self) -> (u16, ShortString) {
        (self.code.describe().number, short(&self.to_string()))
    }
}

/// Formats the error as RabbitMQ does, `CODE_NAME - text`, which some clients parse.
impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} - {}", self.code.describe().name, self.text)
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        metrics::fault(fault.code);
        Code::from_fault(&fault).error(fault.text)
    }
}
