//! The error for malformed frames and messages, and the conversion of errors to the [`Fault`] that
//! a client receives.

use logmill_model::Error as ModelError;

use crate::{ErrorCode, Fault, FrameType};

/// The reason why bytes are not a valid frame or message. The receiver returns `bad request` and
/// closes the stream, because the start of the next frame is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A frame's header has a wrong magic number, an unknown type or nonzero reserved bytes. Holds
    /// its first four bytes.
    #[error("malformed frame: it begins with {0:02x?}; is this the protocol logmill/1?")]
    Header([u8; 4]),
    /// This stream does not accept frames of this type.
    #[error("unexpected {0} frame on this stream")]
    Unexpected(FrameType),
    /// A frame's length exceeds the limit of its type.
    #[error("a {frame} frame of {bytes} bytes, at most {max} are allowed")]
    TooLong {
        /// The frame's type.
        frame: FrameType,
        /// The length of the frame's body, in bytes.
        bytes: u32,
        /// The maximum length of a body of this type, in bytes.
        max: usize,
    },
    /// A frame's body has an invalid layout.
    #[error("malformed {frame} frame: {what}")]
    Layout {
        /// The frame's type.
        frame: FrameType,
        /// A description of the defect in the body.
        what: String,
    },
    /// A message is not valid CBOR, or not the expected map.
    #[error("malformed {message}: {what}")]
    Message {
        /// The message's name, such as `request`.
        message: &'static str,
        /// A description of the defect in the message.
        what: String,
    },
    /// A message exceeds the limit of its kind.
    #[error("a {message} of {bytes} bytes, at most {max} are allowed")]
    MessageTooLong {
        /// The message's name, such as `request`.
        message: &'static str,
        /// The size of the encoded message, in bytes.
        bytes: usize,
        /// The maximum size of such a message, in bytes.
        max: usize,
    },
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self::bad_request(error.to_string())
    }
}

impl From<ModelError> for Fault {
    fn from(error: ModelError) -> Self {
        let (code, index) = match &error {
            ModelError::TopicName(_)
            | ModelError::DeploymentName(_)
            | ModelError::ProducerName(_)
            | ModelError::GroupName(_)
            | ModelError::TransactionalId(_)
            | ModelError::TokenName(_)
            | ModelError::TopicPattern(_) => (ErrorCode::BadName, None),
            ModelError::Batch { .. } => (ErrorCode::MalformedBatch, None),
            ModelError::Checksum { .. } => (ErrorCode::Checksum, None),
            ModelError::BatchTooLarge { .. } => (ErrorCode::BatchTooLarge, None),
            ModelError::RecordTooLarge { index, .. }
            | ModelError::MetadataTooLarge { index, .. } => {
                (ErrorCode::RecordTooLarge, Some(*index))
            }
            ModelError::TooManyHeaders { index, .. } => (ErrorCode::MalformedBatch, Some(*index)),
            ModelError::ReservedHeader { index, .. } => (ErrorCode::ReservedHeader, Some(*index)),
            ModelError::EmptyIdempotencyKey { index }
            | ModelError::MissingRecordKey { index }
            | ModelError::MisplacedRecord { index, .. }
            | ModelError::MisplacedKeylessRecord { index, .. }
            | ModelError::ControlHeader { index, .. } => (ErrorCode::BadRequest, Some(*index)),
            ModelError::ClusterId(_)
            | ModelError::ModuleDigest(_)
            | ModelError::Position(_)
            | ModelError::TopicPolicy(_)
            | ModelError::TopicLabels(_)
            | ModelError::GatewayTopicSize { .. }
            | ModelError::GatewaySettings(_)
            | ModelError::Backoff(_)
            | ModelError::Rate(_)
            | ModelError::RepeatRule(_)
            | ModelError::OutputGrant(_)
            | ModelError::Idempotency(_)
            | ModelError::LeaseId(_)
            | ModelError::PointerStart(_)
            | ModelError::PointerEscape(_)
            | ModelError::ReplayBaseline(_)
            | ModelError::RequestHeader(_)
            | ModelError::WebhookSecret(_)
            | ModelError::CronName(_)
            | ModelError::ProjectName(_)
            | ModelError::EnvironmentName(_)
            | ModelError::ScheduleId(_)
            | ModelError::Grant(_)
            | ModelError::DelayTooLong
            | ModelError::Layout { .. } => (ErrorCode::BadRequest, None),
        };
        Self::new(code, error.to_string()).at_record(index)
    }
}
