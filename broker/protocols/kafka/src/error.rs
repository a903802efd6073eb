//! Kafka's error codes, and the mapping to them from Logmill's errors.

use logmill_model::Error as ModelError;
use logmill_service::{ErrorCode, Fault, MemberError, metrics};

use crate::records::BadBatch;

pub(crate) const NONE: i16 = 0;
pub(crate) const UNKNOWN: i16 = -1;
pub(crate) const OFFSET_OUT_OF_RANGE: i16 = 1;
pub(crate) const CORRUPT_MESSAGE: i16 = 2;
pub(crate) const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
pub(crate) const LEADER_NOT_AVAILABLE: i16 = 5;
pub(crate) const NOT_LEADER_OR_FOLLOWER: i16 = 6;
pub(crate) const REQUEST_TIMED_OUT: i16 = 7;
pub(crate) const MESSAGE_TOO_LARGE: i16 = 10;
pub(crate) const OFFSET_METADATA_TOO_LARGE: i16 = 12;
pub(crate) const COORDINATOR_NOT_AVAILABLE: i16 = 15;
pub(crate) const NOT_COORDINATOR: i16 = 16;
pub(crate) const INVALID_TOPIC: i16 = 17;
pub(crate) const INVALID_REQUIRED_ACKS: i16 = 21;
const ILLEGAL_GENERATION: i16 = 22;
const INCONSISTENT_GROUP_PROTOCOL: i16 = 23;
pub(crate) const INVALID_GROUP_ID: i16 = 24;
const UNKNOWN_MEMBER_ID: i16 = 25;
const INVALID_SESSION_TIMEOUT: i16 = 26;
const REBALANCE_IN_PROGRESS: i16 = 27;
pub(crate) const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
pub(crate) const GROUP_AUTHORIZATION_FAILED: i16 = 30;
pub(crate) const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
pub(crate) const INVALID_TIMESTAMP: i16 = 32;
pub(crate) const UNSUPPORTED_SASL_MECHANISM: i16 = 33;
pub(crate) const UNSUPPORTED_VERSION: i16 = 35;
pub(crate) const TOPIC_ALREADY_EXISTS: i16 = 36;
pub(crate) const INVALID_PARTITIONS: i16 = 37;
pub(crate) const INVALID_REPLICATION_FACTOR: i16 = 38;
pub(crate) const INVALID_REPLICA_ASSIGNMENT: i16 = 39;
pub(crate) const INVALID_CONFIG: i16 = 40;
pub(crate) const INVALID_REQUEST: i16 = 42;
pub(crate) const UNSUPPORTED_FOR_MESSAGE_FORMAT: i16 = 43;
pub(crate) const POLICY_VIOLATION: i16 = 44;
pub(crate) const OUT_OF_ORDER_SEQUENCE: i16 = 45;
const DUPLICATE_SEQUENCE: i16 = 46;
const INVALID_PRODUCER_EPOCH: i16 = 47;
const INVALID_TXN_STATE: i16 = 48;
pub(crate) const INVALID_PRODUCER_ID_MAPPING: i16 = 49;
pub(crate) const INVALID_TRANSACTION_TIMEOUT: i16 = 50;
const CONCURRENT_TRANSACTIONS: i16 = 51;
pub(crate) const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
pub(crate) const OPERATION_NOT_ATTEMPTED: i16 = 55;
const STORAGE_ERROR: i16 = 56;
pub(crate) const SASL_AUTHENTICATION_FAILED: i16 = 58;
const UNKNOWN_PRODUCER_ID: i16 = 59;
const NON_EMPTY_GROUP: i16 = 68;
const GROUP_ID_NOT_FOUND: i16 = 69;
const MEMBER_ID_REQUIRED: i16 = 79;
const GROUP_MAX_SIZE_REACHED: i16 = 81;
pub(crate) const FENCED_INSTANCE_ID: i16 = 82;
pub(crate) const GROUP_SUBSCRIBED_TO_TOPIC: i16 = 86;
pub(crate) const INVALID_RECORD: i16 = 87;
pub(crate) const UNSTABLE_OFFSET_COMMIT: i16 = 88;
const PRODUCER_FENCED: i16 = 90;
pub(crate) const UNKNOWN_TOPIC_ID: i16 = 100;
pub(crate) const TRANSACTIONAL_ID_NOT_FOUND: i16 = 105;

/// Counts a fault in the metrics, and maps it to the Kafka error code for a topic request.
pub(crate) fn code(fault: Fault) -> i16 {
    metrics::fault(fault.code);
    topic_error_code(fault.code)
}

/// Maps one of Logmill's error codes to the Kafka error code that a request about a topic reports.
#[must_use]
pub fn topic_error_code(code: ErrorCode) -> i16 {
    use ErrorCode as E;
    match code {
        E::Forbidden => TOPIC_AUTHORIZATION_FAILED,
        E::NotOwner | E::OtherShard => NOT_LEADER_OR_FOLLOWER,
        E::UnknownTopic | E::UnknownPartition | E::TopicReplaced => UNKNOWN_TOPIC_OR_PARTITION,
        E::BadName => INVALID_TOPIC,
        E::TopicExists => TOPIC_ALREADY_EXISTS,
        E::TopicInUse | E::QuotaExceeded | E::ConfirmationRequired => POLICY_VIOLATION,
        E::OffsetOutOfRange => OFFSET_OUT_OF_RANGE,
        E::UnknownGroup => GROUP_ID_NOT_FOUND,
        E::GroupInUse => NON_EMPTY_GROUP,
        E::NotMember => UNKNOWN_MEMBER_ID,
        E::Checksum => CORRUPT_MESSAGE,
        E::BatchTooLarge | E::RecordTooLarge => MESSAGE_TOO_LARGE,
        E::MalformedBatch | E::ReservedHeader | E::RouterRejected => INVALID_RECORD,
        E::SequenceGap => OUT_OF_ORDER_SEQUENCE,
        E::Duplicate => DUPLICATE_SEQUENCE,
        E::Fenced => INVALID_PRODUCER_EPOCH,
        E::TransactionState => INVALID_TXN_STATE,
        E::UnknownProducer => UNKNOWN_PRODUCER_ID,
        E::UnsupportedVersion => UNSUPPORTED_VERSION,
        // Clients retry these. After a token change, the client reconnects and reauthenticates.
        E::Unauthenticated
        | E::Overloaded
        | E::ShuttingDown
        | E::RightsChanged
        | E::Unavailable
        | E::NotProcessed
        | E::Unknown
        | E::DiskFull
        | E::TopicFull
        | E::RouterNotReady
        | E::FilterNotReady => REQUEST_TIMED_OUT,
        E::Corrupt => STORAGE_ERROR,
        E::BadRequest
        | E::EndMoved
        | E::LeaseLost
        | E::QueueLocked
        | E::ConsumerConflict
        | E::UnknownKey
        | E::RecordFailed
        | E::IdempotencyKeyReused
        | E::UnknownDeployment
        | E::UnknownModule
        | E::ModuleRejected
        | E::DeploymentRejected
        | E::FilterFailed => INVALID_REQUEST,
        E::Internal | E::Unlisted(_) => UNKNOWN,
    }
}

/// Maps a fault to the Kafka error code for a fetch or an offset lookup. A failover is reported as
/// `NOT_LEADER_OR_FOLLOWER`, so that consumers refresh their metadata; they would pass a timeout on
/// to the application.
pub(crate) fn read_code(fault: Fault) -> i16 {
    let is_failover =
        matches!(fault.code, ErrorCode::ShuttingDown | ErrorCode::Unavailable | ErrorCode::Unknown);
    let code = code(fault);
    if is_failover { NOT_LEADER_OR_FOLLOWER } else { code }
}

/// Maps a fault to the Kafka error code for a group coordinator request.
pub(crate) fn group_code(fault: Fault) -> i16 {
    match code(fault) {
        TOPIC_AUTHORIZATION_FAILED => GROUP_AUTHORIZATION_FAILED,
        NOT_LEADER_OR_FOLLOWER => NOT_COORDINATOR,
        STORAGE_ERROR | REQUEST_TIMED_OUT => COORDINATOR_NOT_AVAILABLE,
        UNKNOWN_PRODUCER_ID => INVALID_PRODUCER_ID_MAPPING,
        code => code,
    }
}

/// Maps a fault to the Kafka error code for a transaction coordinator request. `has_fenced` says
/// whether the request's version knows the code `PRODUCER_FENCED`.
pub(crate) fn transaction_code(fault: Fault, has_fenced: bool) -> i16 {
    match fault.code {
        // The previous transaction, a moving topic or another shard is not ready. Clients retry soon.
        ErrorCode::Overloaded | ErrorCode::NotOwner | ErrorCode::Unavailable => {
            CONCURRENT_TRANSACTIONS
        }
        ErrorCode::QuotaExceeded => {
            // These responses have no room for a message.
            tracing::warn!(error = %fault.text, "rejected a transaction");
            code(fault)
        }
        _ => match group_code(fault) {
            GROUP_AUTHORIZATION_FAILED => TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            INVALID_PRODUCER_EPOCH if has_fenced => PRODUCER_FENCED,
            code => code,
        },
    }
}

/// A Kafka error code and its message.
pub(crate) type ApiError = (i16, Option<String>);

/// Returns a function that converts a fault to a Kafka error with a message. It reports invalid
/// input with the code `invalid`, instead of `INVALID_REQUEST`.
pub(crate) fn reject(invalid: i16) -> impl Fn(Fault) -> ApiError {
    move |fault| match code(fault.clone()) {
        INVALID_REQUEST => (invalid, Some(fault.text)),
        code => (code, Some(fault.text)),
    }
}

pub(crate) fn member_code(error: &MemberError) -> i16 {
    match error {
        MemberError::Unknown => UNKNOWN_MEMBER_ID,
        MemberError::IdRequired(_) => MEMBER_ID_REQUIRED,
        MemberError::OldGeneration => ILLEGAL_GENERATION,
        MemberError::Rebalancing => REBALANCE_IN_PROGRESS,
        MemberError::OtherProtocol => INCONSISTENT_GROUP_PROTOCOL,
        MemberError::Fenced => FENCED_INSTANCE_ID,
        MemberError::Session => INVALID_SESSION_TIMEOUT,
        MemberError::Full | MemberError::Memory => GROUP_MAX_SIZE_REACHED,
    }
}

/// Maps an invalid batch to a Kafka error code.
pub(crate) fn batch_code(error: &BadBatch) -> i16 {
    match error {
        BadBatch::Corrupt(_) => CORRUPT_MESSAGE,
        BadBatch::Unsupported(_) => UNSUPPORTED_FOR_MESSAGE_FORMAT,
        BadBatch::TooLarge
        | BadBatch::Invalid(
            ModelError::BatchTooLarge { .. } | ModelError::MetadataTooLarge { .. },
        ) => MESSAGE_TOO_LARGE,
        BadBatch::Invalid(_) => INVALID_RECORD,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_is_sent_to_the_next_leader_during_a_failover() {
        assert_eq!(read_code(Fault::shutting_down()), NOT_LEADER_OR_FOLLOWER);
        assert_eq!(read_code(Fault::new(ErrorCode::Corrupt, "")), STORAGE_ERROR);
    }
}
