//! Maps errors of the broker to those that clients get.

use logmill_engine::{Error as EngineError, MemberError};
use logmill_model::internal::PlacedName;
use logmill_model::{Error as ModelError, Refusal};
use logmill_wire::{Error as WireError, ErrorCode, Fault, FrameType};

use crate::stream::{FrameReader, FrameWriter, ReadEnd};

/// Why a stream fails.
pub(crate) enum StreamError {
    /// The client must be told why.
    Fault(Fault),
    /// The client has disconnected.
    Disconnected,
}

impl StreamError {
    /// Ends the stream, with the reason if the client is still connected.
    pub(crate) async fn end(self, reader: &mut FrameReader, writer: FrameWriter) {
        if let Self::Fault(fault) = self {
            reader.stop(fault.code);
            writer.refuse(fault).await;
        }
    }
}

impl From<Fault> for StreamError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<EngineError> for StreamError {
    fn from(error: EngineError) -> Self {
        Self::Fault(of_engine(&error))
    }
}

impl From<WireError> for StreamError {
    fn from(error: WireError) -> Self {
        Self::Fault(of_wire(&error))
    }
}

impl From<ReadEnd> for StreamError {
    fn from(end: ReadEnd) -> Self {
        let code = match end {
            ReadEnd::Disconnected(_) => return Self::Disconnected,
            ReadEnd::Malformed(WireError::TooLong { frame: FrameType::Produce, .. }) => {
                ErrorCode::BatchTooLarge
            }
            ReadEnd::Malformed(_) | ReadEnd::Cut | ReadEnd::Slow => ErrorCode::BadRequest,
            ReadEnd::GivenUp => ErrorCode::Overloaded,
        };
        Self::Fault(Fault::new(code, end.to_string()))
    }
}

/// The fault for an error of the engine.
pub(crate) fn of_engine(error: &EngineError) -> Fault {
    let code = match error {
        EngineError::Invalid(error) => return of_model(error),
        EngineError::OtherShard { .. } => ErrorCode::OtherShard,
        EngineError::NameTaken { name: PlacedName::Topic(_), .. } => ErrorCode::TopicExists,
        EngineError::NameTaken { .. } => ErrorCode::DeploymentRefused,
        EngineError::NoFirstShard | EngineError::NoAnswer(_) => ErrorCode::NotOwner,
        EngineError::UnknownTopic(_) => ErrorCode::UnknownTopic,
        EngineError::TopicExists(_) => ErrorCode::TopicExists,
        EngineError::TopicInUse { .. } | EngineError::KeysMove { .. } => ErrorCode::TopicInUse,
        EngineError::PartitionCount { .. }
        | EngineError::FewerPartitions { .. }
        | EngineError::ShardNumber { .. } => ErrorCode::BadRequest,
        EngineError::UnknownPartition { .. } => ErrorCode::UnknownPartition,
        EngineError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        EngineError::TopicFull { .. } => ErrorCode::TopicFull,
        EngineError::UnknownDeployment(_) => ErrorCode::UnknownDeployment,
        EngineError::UnknownModule(_) => ErrorCode::UnknownModule,
        EngineError::ModuleRefused(_) => ErrorCode::ModuleRefused,
        EngineError::DeploymentRefused(_) | EngineError::FilterUnusable { .. } => {
            ErrorCode::DeploymentRefused
        }
        EngineError::Member(MemberError::OtherProtocol | MemberError::Full) => {
            ErrorCode::BadRequest
        }
        EngineError::Member(_) => ErrorCode::NotMember,
        EngineError::Forbidden { .. } => ErrorCode::Forbidden,
        EngineError::ConfirmationRequired { .. } => ErrorCode::ConfirmationRequired,
        EngineError::UnknownGroup(_) => ErrorCode::UnknownGroup,
        EngineError::GroupInUse(_)
        | EngineError::OffsetOfMany { .. }
        | EngineError::BadExpression(_)
        | EngineError::TokenRefused(_)
        | EngineError::Secret(_)
        | EngineError::Backup(_)
        | EngineError::NoCluster
        | EngineError::QueueRefused(_)
        | EngineError::ReplayRefused(_)
        | EngineError::ScheduleRefused(_)
        | EngineError::ResetRefused { .. }
        | EngineError::MoveRefused { .. }
        | EngineError::LettersRefused(_) => ErrorCode::BadRequest,
        EngineError::LettersFull => ErrorCode::Overloaded,
        EngineError::RouterNotReady { .. } => ErrorCode::RouterNotReady,
        EngineError::RouterRefused { .. } => ErrorCode::RouterRefused,
        EngineError::FilterFailed { .. } | EngineError::TooSlow { .. } => ErrorCode::FilterFailed,
        EngineError::FilterNotReady { .. } => ErrorCode::FilterNotReady,
        EngineError::Refused(refusal) => of_refusal(refusal),
        EngineError::DiskFull => ErrorCode::DiskFull,
        EngineError::CorruptRange(_)
        | EngineError::Corrupt(_)
        | EngineError::Unreadable { .. }
        | EngineError::Quarantined(_) => ErrorCode::Corrupt,
        EngineError::Unknown | EngineError::NoStore => ErrorCode::Unknown,
        EngineError::ShuttingDown => ErrorCode::ShuttingDown,
        EngineError::Log(_)
        | EngineError::UnreadableState { .. }
        | EngineError::Wasm(_)
        | EngineError::Io { .. }
        | EngineError::Panicked(_) => {
            tracing::warn!(%error, "a request failed with an internal error");
            ErrorCode::Internal
        }
    };
    let index = match error {
        EngineError::RouterRefused { index, .. } => Some(*index),
        EngineError::OtherShard { shard, .. } => Some(shard.0.into()),
        _ => None,
    };
    Fault {
        retryable: error.is_retryable(),
        no_side_effects: error.has_no_side_effects(),
        ..Fault::new(code, error.to_string()).at_record(index)
    }
}

fn of_refusal(refusal: &Refusal) -> ErrorCode {
    match refusal {
        Refusal::NoSuchPartition(_) => ErrorCode::UnknownPartition,
        Refusal::Moving(_) => ErrorCode::NotOwner,
        Refusal::Full { .. } => ErrorCode::TopicFull,
        Refusal::EndMoved { partition, .. } if !partition.topic.is_internal() => {
            ErrorCode::EndMoved
        }
        Refusal::EndMoved { .. } | Refusal::StaleRevision(_) => ErrorCode::Overloaded,
        Refusal::TooLarge { .. } | Refusal::TooManyAppends { .. } => ErrorCode::BatchTooLarge,
        Refusal::DiskFull => ErrorCode::DiskFull,
        Refusal::Invalid { .. } => ErrorCode::BadRequest,
        Refusal::TooManyKeys(_) => ErrorCode::Overloaded,
        Refusal::DuplicateKeys { .. }
        | Refusal::Duplicate(_)
        | Refusal::ExpiredDuplicate { .. } => ErrorCode::Duplicate,
        Refusal::SequenceGap { .. } => ErrorCode::SequenceGap,
        Refusal::Fenced { .. } => ErrorCode::Fenced,
        Refusal::UnknownProducer(_) => ErrorCode::UnknownProducer,
    }
}

/// The fault for a bad value from the client.
pub(crate) fn of_model(error: &ModelError) -> Fault {
    let (code, index) = match error {
        ModelError::TopicName(_)
        | ModelError::DeploymentName(_)
        | ModelError::ProducerName(_)
        | ModelError::GroupName(_)
        | ModelError::TokenName(_)
        | ModelError::TopicPattern(_) => (ErrorCode::BadName, None),
        ModelError::Batch { .. } => (ErrorCode::MalformedBatch, None),
        ModelError::Checksum { .. } => (ErrorCode::Checksum, None),
        ModelError::BatchTooLarge { .. } => (ErrorCode::BatchTooLarge, None),
        ModelError::RecordTooLarge { index, .. } => (ErrorCode::RecordTooLarge, Some(*index)),
        ModelError::TooManyHeaders { index, .. } => (ErrorCode::MalformedBatch, Some(*index)),
        ModelError::ReservedHeader { index, .. } => (ErrorCode::ReservedHeader, Some(*index)),
        ModelError::EmptyIdempotencyKey { index } | ModelError::ControlHeader { index, .. } => {
            (ErrorCode::BadRequest, Some(*index))
        }
        ModelError::ClusterId(_)
        | ModelError::ModuleDigest(_)
        | ModelError::Position(_)
        | ModelError::TopicPolicy(_)
        | ModelError::Backoff(_)
        | ModelError::Idempotency(_)
        | ModelError::LeaseId(_)
        | ModelError::WebhookSecret(_)
        | ModelError::CronName(_)
        | ModelError::ScheduleId(_)
        | ModelError::DelayTooLong
        | ModelError::Layout { .. } => (ErrorCode::BadRequest, None),
    };
    Fault::new(code, error.to_string()).at_record(index)
}

/// The fault for a message that doesn't match its frame.
pub(crate) fn of_wire(error: &WireError) -> Fault {
    Fault::new(ErrorCode::BadRequest, error.to_string())
}

/// The fault when the broker stops.
pub(crate) fn shutting_down() -> Fault {
    Fault::new(ErrorCode::ShuttingDown, "the broker is shutting down; connect again later")
}

/// The fault when a client has no token that is accepted.
pub(crate) fn unknown_token() -> Fault {
    let text = "unknown token; use the one in the broker's connection.json, or ask its operator";
    Fault::new(ErrorCode::Unauthenticated, text)
}

/// The fault when a client's token was removed.
pub(crate) fn token_removed() -> Fault {
    Fault::new(
        ErrorCode::Unauthenticated,
        "this token has ended, or its rights have changed; connect again, or ask for another",
    )
}

#[cfg(test)]
mod tests {
    use logmill_model::limits;

    use super::*;

    #[test]
    fn each_fault_of_a_batch_has_its_code_and_names_its_record() {
        for (error, code, index) in [
            (ModelError::Batch { what: "x" }, 20, None),
            (ModelError::Checksum { expected: 1, actual: 2 }, 21, None),
            (ModelError::BatchTooLarge { bytes: 9, max: 8 }, 22, None),
            (
                ModelError::RecordTooLarge { index: 3, bytes: 9, max: limits::RECORD_BYTES_MAX },
                23,
                Some(3),
            ),
            (ModelError::TooManyHeaders { index: 2, headers: 993 }, 20, Some(2)),
            (ModelError::ReservedHeader { index: 4, name: "dlq-x".into() }, 24, Some(4)),
            (ModelError::EmptyIdempotencyKey { index: 5 }, 2, Some(5)),
            (ModelError::TopicName("_x".into()), 10, None),
        ] {
            let fault = of_engine(&EngineError::Invalid(error.clone()));
            assert_eq!((fault.code.number(), fault.index), (code, index), "{error}");
            assert!(fault.no_side_effects);
            assert_eq!(fault.text, error.to_string());
        }
    }

    #[test]
    fn a_fault_keeps_the_engines_hints_on_retries_and_side_effects() {
        for error in [EngineError::Unknown, EngineError::ShuttingDown] {
            let fault = of_engine(&error);
            assert_eq!(fault.retryable, error.is_retryable());
            assert_eq!(fault.no_side_effects, error.has_no_side_effects());
        }
    }
}
