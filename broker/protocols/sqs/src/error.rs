//! The errors of the SQS API, in the format that AWS SDKs expect.

use std::fmt::Display;

use logmill_service::{Fault, metrics};
use serde_json::json;

/// Defines [`Kind`] from rows of `Variant = JSON type name, error code, HTTP status;`. The error
/// code is the one of AWS's older query protocol.
macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal, $code:literal, $status:literal;)*) => {
        /// The kind of an error. SDKs map most kinds to an exception.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Kind {
            $($(#[$doc])* $kind,)*
        }

        impl Kind {
            /// Returns the names and the HTTP status by which clients recognize this kind of error.
            fn describe(self) -> Description {
                match self {
                    $(Self::$kind => Description { type_name: $name, code: $code, status: $status },)*
                }
            }
        }
    };
}

/// How a response identifies a [`Kind`] of error.
struct Description {
    /// The name in the field `__type` of a JSON response.
    type_name: &'static str,
    /// The error code in batch results and in the header `x-amzn-query-error`.
    code: &'static str,
    /// The HTTP status code.
    status: u16,
}

kinds! {
    /// There is no such queue.
    NoQueue = "QueueDoesNotExist", "AWS.SimpleQueueService.NonExistentQueue", 400;
    /// The queue exists with different attributes.
    QueueExists = "QueueNameExists", "QueueAlreadyExists", 400;
    /// The receipt handle is invalid.
    BadHandle = "ReceiptHandleIsInvalid", "ReceiptHandleIsInvalid", 400;
    /// The message is no longer leased to the client.
    NotInFlight = "MessageNotInflight", "AWS.SimpleQueueService.MessageNotInflight", 400;
    /// A message has characters that are not allowed.
    BadContents = "InvalidMessageContents", "InvalidMessageContents", 400;
    /// Two entries of a batch have the same ID.
    SameIds = "BatchEntryIdsNotDistinct", "AWS.SimpleQueueService.BatchEntryIdsNotDistinct", 400;
    /// The total size of a batch is too large.
    LongBatch = "BatchRequestTooLong", "AWS.SimpleQueueService.BatchRequestTooLong", 400;
    /// A batch is empty.
    EmptyBatch = "EmptyBatchRequest", "AWS.SimpleQueueService.EmptyBatchRequest", 400;
    /// A batch entry ID is invalid.
    BadId = "InvalidBatchEntryId", "AWS.SimpleQueueService.InvalidBatchEntryId", 400;
    /// A batch has too many entries.
    ManyEntries = "TooManyEntriesInBatchRequest", "AWS.SimpleQueueService.TooManyEntriesInBatchRequest", 400;
    /// The named queue attribute does not exist, or cannot be set.
    BadAttributeName = "InvalidAttributeName", "InvalidAttributeName", 400;
    /// The value of a queue attribute is invalid.
    BadAttribute = "InvalidAttributeValue", "InvalidAttributeValue", 400;
    /// There is no such message move task, or its source queue does not exist.
    NoTask = "ResourceNotFoundException", "ResourceNotFoundException", 404;
    /// The operation is not supported.
    Unsupported = "UnsupportedOperation", "AWS.SimpleQueueService.UnsupportedOperation", 400;
    /// A parameter value is invalid.
    BadParameter = "InvalidParameterValueException", "InvalidParameterValue", 400;
    /// A parameter is missing.
    NoParameter = "MissingRequiredParameterException", "MissingParameter", 400;
    /// The request body is malformed.
    BadJson = "SerializationException", "MalformedInput", 400;
    /// There is no such operation.
    NoOperation = "UnknownOperationException", "InvalidAction", 404;
    /// The client lacks a right.
    Denied = "AccessDeniedException", "AccessDenied", 403;
    /// A quota is exceeded.
    OverLimit = "OverLimit", "OverLimit", 403;
    /// The access key is unknown or was revoked.
    NoKey = "InvalidClientTokenId", "InvalidClientTokenId", 403;
    /// The signature does not match the request.
    BadSignature = "SignatureDoesNotMatch", "SignatureDoesNotMatch", 403;
    /// The clock skew between client and broker is too large.
    Expired = "RequestExpired", "RequestExpired", 403;
    /// The request failed temporarily, and the client may retry it.
    Unavailable = "ServiceUnavailable", "ServiceUnavailable", 503;
    /// An internal broker error.
    Internal = "InternalFailure", "InternalFailure", 500;
}

/// The error of a request or batch entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// The machine-readable kind.
    pub kind: Kind,
    /// The human-readable message.
    pub text: String,
}

impl Error {
    /// Creates an error.
    #[must_use]
    pub fn new(kind: Kind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into() }
    }

    /// Creates a [`Kind::BadParameter`] error with the message "invalid `name` `value`: `hint`".
    pub(crate) fn parameter(name: &str, value: impl Display, hint: &str) -> Self {
        Self::new(Kind::BadParameter, format!("invalid {name} {value}: {hint}"))
    }

    /// Returns the HTTP status.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.kind.describe().status
    }

    /// Returns the error code, as used in batch results.
    pub(crate) fn code(&self) -> &'static str {
        self.kind.describe().code
    }

    /// Whether the client caused the error.
    pub(crate) fn is_sender_fault(&self) -> bool {
        self.status() < 500
    }

    /// Returns the value of the response header `x-amzn-query-error`, from which SDKs take the
    /// error code.
    #[must_use]
    pub fn query_error(&self) -> String {
        let side = if self.is_sender_fault() { "Sender" } else { "Receiver" };
        format!("{};{side}", self.code())
    }

    /// Returns the JSON body of the error response.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        let name = format!("com.amazonaws.sqs#{}", self.kind.describe().type_name);
        json!({"__type": name, "message": self.text}).to_string().into_bytes()
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        use logmill_service::ErrorCode as E;
        metrics::fault(fault.code);
        let kind = match fault.code {
            E::Unauthenticated => Kind::NoKey,
            E::Forbidden => Kind::Denied,
            E::QuotaExceeded => Kind::OverLimit,
            E::UnknownDeployment | E::UnknownTopic | E::UnknownPartition | E::TopicReplaced => {
                Kind::NoQueue
            }
            E::TopicExists => Kind::QueueExists,
            E::RouterRejected => Kind::BadContents,
            E::BadRequest
            | E::BadName
            | E::UnsupportedVersion
            | E::TopicInUse
            | E::OffsetOutOfRange
            | E::EndMoved
            | E::MalformedBatch
            | E::Checksum
            | E::BatchTooLarge
            | E::RecordTooLarge
            | E::ReservedHeader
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
            | E::QueueLocked
            | E::ConsumerConflict
            | E::UnknownKey
            | E::RecordFailed
            | E::IdempotencyKeyReused
            | E::UnknownGroup
            | E::GroupInUse
            | E::ConfirmationRequired => Kind::BadParameter,
            E::Overloaded
            | E::ShuttingDown
            | E::RightsChanged
            | E::Unavailable
            | E::NotProcessed
            | E::DiskFull
            | E::TopicFull
            | E::RouterNotReady
            | E::FilterNotReady
            | E::NotOwner
            | E::OtherShard => Kind::Unavailable,
            E::Internal | E::Unknown | E::Corrupt | E::FilterFailed | E::Unlisted(_) => {
                Kind::Internal
            }
        };
        Self::new(kind, fault.text)
    }
}

impl From<logmill_model::Error> for Error {
    fn from(error: logmill_model::Error) -> Self {
        Fault::from(error).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_the_type_and_the_code_that_sdks_look_for() {
        let error = Error::new(Kind::NoQueue, "queue q does not exist");
        let json = String::from_utf8(error.to_json()).unwrap();
        assert_eq!(
            json,
            r#"{"__type":"com.amazonaws.sqs#QueueDoesNotExist","message":"queue q does not exist"}"#
        );
        assert_eq!(error.query_error(), "AWS.SimpleQueueService.NonExistentQueue;Sender");
        let stopping = Error::from(Fault::shutting_down());
        assert_eq!(
            (stopping.status(), stopping.query_error().as_str()),
            (503, "ServiceUnavailable;Receiver")
        );
    }
}
