//! Error replies, and the reasons to close a connection.

use std::fmt::Display;
use std::io;

use logmill_service::tcp::AdmissionError;
use logmill_service::{Fault, metrics};

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// An error reply. Clients choose an exception by its code, which is the first word.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code} {text}")]
pub(crate) struct Error {
    pub(crate) code: &'static str,
    text: String,
}

impl Error {
    /// Creates an error with `code`, such as `NOGROUP`. Line breaks in `text` become spaces, since
    /// the reply is one line.
    pub(crate) fn with_code(code: &'static str, text: impl Display) -> Self {
        Self { code, text: text.to_string().replace(['\r', '\n'], " ") }
    }

    /// Creates an error with the generic code `ERR`.
    pub(crate) fn new(text: impl Display) -> Self {
        Self::with_code("ERR", text)
    }

    pub(crate) fn syntax() -> Self {
        Self::new("syntax error")
    }

    /// The error for a feature of Redis that Logmill does not implement.
    pub(crate) fn unsupported(feature: &str) -> Self {
        Self::new(format_args!("Logmill does not support {feature}"))
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        use logmill_service::ErrorCode as E;
        metrics::fault(fault.code);
        let code = match fault.code {
            E::Unauthenticated | E::RightsChanged => "NOAUTH",
            E::Forbidden => "NOPERM",
            E::UnknownDeployment => "NOGROUP",
            E::OtherShard => "WRONGTYPE",
            E::TopicFull | E::DiskFull => "OOM",
            E::ShuttingDown
            | E::NotOwner
            | E::Overloaded
            | E::Unavailable
            | E::EndMoved
            | E::RouterNotReady
            | E::FilterNotReady => "TRYAGAIN",
            E::BadRequest
            | E::BadName
            | E::UnsupportedVersion
            | E::QuotaExceeded
            | E::ConsumerConflict
            | E::QueueLocked
            | E::UnknownTopic
            | E::UnknownPartition
            | E::TopicReplaced
            | E::TopicExists
            | E::TopicInUse
            | E::OffsetOutOfRange
            | E::MalformedBatch
            | E::Checksum
            | E::BatchTooLarge
            | E::RecordTooLarge
            | E::ReservedHeader
            | E::RouterRejected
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
            | E::ConfirmationRequired
            | E::NotProcessed
            | E::Internal
            | E::Unknown
            | E::Corrupt
            | E::FilterFailed
            | E::Unlisted(_) => "ERR",
        };
        Self::with_code(code, fault.text)
    }
}

/// Why the broker closed a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Closed {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    NotAdmitted(#[from] AdmissionError),
    /// A request was rejected, and the client gets this error as its last reply.
    #[error(transparent)]
    Rejected(#[from] Error),
    #[error("the client did not complete its request in time")]
    Incomplete,
    /// The shard is stopping, or the client's rights have changed.
    #[error("{}", .0.text)]
    Interrupted(Fault),
}
