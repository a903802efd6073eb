//! The errors of the SNS API, in the format that AWS SDKs expect.

use std::fmt::Display;

use logmill_service::Fault;

use crate::form::excerpt;
use crate::xml::{NAMESPACE, Xml};

/// The kind of an error. SDKs map most kinds to an exception.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A parameter is missing, unknown, invalid or not supported.
    BadParameter,
    /// A message attribute is invalid.
    BadAttribute,
    /// A message attribute has no data type.
    Validation,
    /// There is no such topic or subscription.
    NotFound,
    /// There is no such topic, in an operation on tags.
    NoResource,
    /// A topic would have too many tags.
    ManyTags,
    /// A batch is empty.
    EmptyBatch,
    /// A batch has too many entries.
    ManyEntries,
    /// A batch entry ID is invalid.
    BadId,
    /// Two entries of a batch have the same ID.
    SameIds,
    /// The total size of a batch is too large.
    LongBatch,
    /// The operation does not exist, or is not supported.
    NoOperation,
    /// The client lacks a right.
    Denied,
    /// The token has reached its quota of deployments.
    OverLimit,
    /// The access key is unknown or was revoked.
    NoKey,
    /// The signature does not match the request.
    BadSignature,
    /// The clock skew between client and broker is too large.
    Expired,
    /// The request failed temporarily, and the client may retry it.
    Unavailable,
    /// An internal broker error.
    Internal,
}

impl Kind {
    /// Returns the error code and the HTTP status.
    fn describe(self) -> (&'static str, u16) {
        match self {
            Self::BadParameter => ("InvalidParameter", 400),
            Self::BadAttribute => ("ParameterValueInvalid", 400),
            Self::Validation => ("ValidationError", 400),
            Self::NotFound => ("NotFound", 404),
            Self::NoResource => ("ResourceNotFound", 404),
            Self::ManyTags => ("TagLimitExceeded", 400),
            Self::EmptyBatch => ("EmptyBatchRequest", 400),
            Self::ManyEntries => ("TooManyEntriesInBatchRequest", 400),
            Self::BadId => ("InvalidBatchEntryId", 400),
            Self::SameIds => ("BatchEntryIdsNotDistinct", 400),
            Self::LongBatch => ("BatchRequestTooLong", 400),
            Self::NoOperation => ("InvalidAction", 400),
            Self::Denied => ("AuthorizationError", 403),
            Self::OverLimit => ("SubscriptionLimitExceeded", 403),
            Self::NoKey => ("InvalidClientTokenId", 403),
            Self::BadSignature => ("SignatureDoesNotMatch", 403),
            Self::Expired => ("RequestExpired", 403),
            Self::Unavailable => ("ServiceUnavailable", 503),
            Self::Internal => ("InternalError", 500),
        }
    }
}

/// The error of a request.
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

    /// The error for an invalid parameter. Its text starts as in AWS, because some clients match on
    /// that.
    pub(crate) fn parameter(name: &str, reason: impl Display) -> Self {
        Self::new(Kind::BadParameter, format!("Invalid parameter: {name}: {reason}"))
    }

    /// The error for an attribute that is unknown or read-only.
    pub(crate) fn unknown_attribute(name: &str) -> Self {
        let reason = format!("{:?} is not an attribute that can be set", excerpt(name));
        Self::parameter("AttributeName", reason)
    }

    /// The error for the parameter `name`, whose value is not the expected JSON.
    pub(crate) fn json(name: &str, error: &serde_json::Error) -> Self {
        Self::parameter(name, format_args!("failed to parse JSON. {error}"))
    }

    /// Returns the HTTP status.
    #[must_use]
    pub fn status(&self) -> u16 {
        let (_code, status) = self.kind.describe();
        status
    }

    /// Returns the XML body of the error response.
    #[must_use]
    pub fn to_xml(&self, request_id: &str) -> String {
        let (code, status) = self.kind.describe();
        let error = Xml::default()
            .text("Type", if status < 500 { "Sender" } else { "Receiver" })
            .text("Code", code)
            .text("Message", &self.text);
        let body = Xml::default().child("Error", &error).text("RequestId", request_id);
        format!(r#"<ErrorResponse xmlns="{NAMESPACE}">{body}</ErrorResponse>"#)
    }
}

impl From<logmill_sqs::Error> for Error {
    fn from(error: logmill_sqs::Error) -> Self {
        use logmill_sqs::Kind as Sqs;
        let kind = match error.kind {
            Sqs::NoQueue | Sqs::NoTask => Kind::NotFound,
            Sqs::QueueExists
            | Sqs::BadHandle
            | Sqs::NotInFlight
            | Sqs::BadContents
            | Sqs::BadAttributeName
            | Sqs::BadAttribute
            | Sqs::BadParameter
            | Sqs::NoParameter
            | Sqs::BadJson => Kind::BadParameter,
            Sqs::SameIds => Kind::SameIds,
            Sqs::LongBatch => Kind::LongBatch,
            Sqs::EmptyBatch => Kind::EmptyBatch,
            Sqs::BadId => Kind::BadId,
            Sqs::ManyEntries => Kind::ManyEntries,
            Sqs::Unsupported | Sqs::NoOperation => Kind::NoOperation,
            Sqs::Denied => Kind::Denied,
            Sqs::OverLimit => Kind::OverLimit,
            Sqs::NoKey => Kind::NoKey,
            Sqs::BadSignature => Kind::BadSignature,
            Sqs::Expired => Kind::Expired,
            Sqs::Unavailable => Kind::Unavailable,
            Sqs::Internal => Kind::Internal,
        };
        Self::new(kind, error.text)
    }
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        logmill_sqs::Error::from(fault).into()
    }
}
