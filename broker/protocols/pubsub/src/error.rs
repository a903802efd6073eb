//! The errors of Pub/Sub calls, as gRPC statuses.

use logmill_model::WebhookSettings;
use logmill_service::{Fault, metrics};
use tonic::{Code, Status};

/// The attribute of a push configuration that allows a private or loopback address, like
/// `--allow-private`.
pub(crate) const ALLOW_PRIVATE: &str = "x-logmill-allow-private";

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The gRPC status of a call that has failed.
#[derive(Debug)]
pub(crate) struct Error(pub(crate) Status);

impl Error {
    pub(crate) fn new(code: Code, text: impl Into<String>) -> Self {
        Self(Status::new(code, text))
    }

    /// Creates an `INVALID_ARGUMENT` error.
    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Self::new(Code::InvalidArgument, text)
    }

    /// Creates a `FAILED_PRECONDITION` error.
    pub(crate) fn precondition(text: impl Into<String>) -> Self {
        Self::new(Code::FailedPrecondition, text)
    }

    /// The error for a feature of Pub/Sub that Logmill does not implement.
    pub(crate) fn unsupported(feature: &str) -> Self {
        Self::new(Code::Unimplemented, format!("Logmill does not support {feature}"))
    }

    /// Rejects a request that uses an unsupported feature. Each element of `features` is whether
    /// the request uses a feature, and that feature's name. The error names the first one in use.
    pub(crate) fn reject_unsupported<const N: usize>(features: [(bool, &str); N]) -> Result<()> {
        for (is_used, feature) in features {
            if is_used {
                return Err(Self::unsupported(feature));
            }
        }
        Ok(())
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        use logmill_service::ErrorCode as E;
        metrics::fault(fault.code);
        let code = match fault.code {
            E::Unauthenticated => Code::Unauthenticated,
            E::Forbidden => Code::PermissionDenied,
            E::UnknownTopic
            | E::UnknownDeployment
            | E::UnknownPartition
            | E::UnknownModule
            | E::UnknownProducer
            | E::UnknownKey
            | E::UnknownGroup
            | E::TopicReplaced => Code::NotFound,
            E::TopicExists => Code::AlreadyExists,
            E::QuotaExceeded | E::TopicFull | E::DiskFull => Code::ResourceExhausted,
            // Clients retry these. Delivery is at least once, so that is also right for an unknown
            // outcome.
            E::RightsChanged
            | E::ShuttingDown
            | E::NotOwner
            | E::Overloaded
            | E::Unavailable
            | E::NotProcessed
            | E::RouterNotReady
            | E::FilterNotReady
            | E::Unknown => Code::Unavailable,
            E::BadRequest
            | E::BadName
            | E::UnsupportedVersion
            | E::OffsetOutOfRange
            | E::MalformedBatch
            | E::Checksum
            | E::BatchTooLarge
            | E::RecordTooLarge
            | E::ReservedHeader
            | E::RouterRejected
            | E::ModuleRejected
            | E::DeploymentRejected => Code::InvalidArgument,
            E::TopicInUse
            | E::OtherShard
            | E::ConsumerConflict
            | E::QueueLocked
            | E::EndMoved
            | E::Fenced
            | E::TransactionState
            | E::SequenceGap
            | E::Duplicate
            | E::NotMember
            | E::LeaseLost
            | E::RecordFailed
            | E::IdempotencyKeyReused
            | E::GroupInUse
            | E::ConfirmationRequired => Code::FailedPrecondition,
            E::Internal | E::Corrupt | E::FilterFailed | E::Unlisted(_) => Code::Internal,
        };
        let remedy = format!("an administrator to set the push attribute {ALLOW_PRIVATE}=true");
        Self::new(code, fault.text.replace(WebhookSettings::PRIVATE_GRANT, &remedy))
    }
}
