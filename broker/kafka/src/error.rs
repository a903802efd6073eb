//! The protocol's error numbers, and which one an error of the engine has.

use logmill_engine::{Error, MemberError};
use logmill_model::{Error as ModelError, Refusal};

use crate::records::BadBatch;

pub(crate) const NONE: i16 = 0;
pub(crate) const UNKNOWN: i16 = -1;
pub(crate) const OFFSET_OUT_OF_RANGE: i16 = 1;
pub(crate) const CORRUPT_MESSAGE: i16 = 2;
pub(crate) const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
pub(crate) const LEADER_NOT_AVAILABLE: i16 = 5;
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const REQUEST_TIMED_OUT: i16 = 7;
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
pub(crate) const UNSUPPORTED_SASL_MECHANISM: i16 = 33;
pub(crate) const UNSUPPORTED_VERSION: i16 = 35;
const TOPIC_ALREADY_EXISTS: i16 = 36;
const INVALID_PARTITIONS: i16 = 37;
pub(crate) const INVALID_CONFIG: i16 = 40;
pub(crate) const INVALID_REQUEST: i16 = 42;
pub(crate) const UNSUPPORTED_FOR_MESSAGE_FORMAT: i16 = 43;
const OUT_OF_ORDER_SEQUENCE: i16 = 45;
const DUPLICATE_SEQUENCE: i16 = 46;
const INVALID_PRODUCER_EPOCH: i16 = 47;
pub(crate) const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
const STORAGE_ERROR: i16 = 56;
pub(crate) const SASL_AUTHENTICATION_FAILED: i16 = 58;
const UNKNOWN_PRODUCER_ID: i16 = 59;
const NON_EMPTY_GROUP: i16 = 68;
const GROUP_ID_NOT_FOUND: i16 = 69;
const MEMBER_ID_REQUIRED: i16 = 79;
const GROUP_MAX_SIZE_REACHED: i16 = 81;
const FENCED_INSTANCE_ID: i16 = 82;
const INVALID_RECORD: i16 = 87;

/// The number for an error of the engine.
pub(crate) fn of_engine(error: &Error) -> i16 {
    match error {
        Error::Member(error) => of_member(error),
        Error::NoFirstShard => LEADER_NOT_AVAILABLE,
        Error::OtherShard { .. } => NOT_LEADER_OR_FOLLOWER,
        Error::UnknownTopic(_) | Error::UnknownPartition { .. } => UNKNOWN_TOPIC_OR_PARTITION,
        Error::TopicExists(_) | Error::NameTaken { .. } => TOPIC_ALREADY_EXISTS,
        Error::PartitionCount { .. } | Error::FewerPartitions { .. } | Error::KeysMove { .. } => {
            INVALID_PARTITIONS
        }
        Error::OffsetOutOfRange { .. } => OFFSET_OUT_OF_RANGE,
        Error::UnknownGroup(_) => GROUP_ID_NOT_FOUND,
        Error::GroupInUse(_) => NON_EMPTY_GROUP,
        Error::Invalid(ModelError::TopicPolicy(_)) => INVALID_CONFIG,
        Error::Invalid(error) => of_batch(&BadBatch::Invalid(error.clone())),
        Error::RouterRefused { .. } => INVALID_RECORD,
        Error::Refused(refusal) => of_refusal(refusal),
        // Clients try again.
        Error::TopicFull { .. }
        | Error::DiskFull
        | Error::RouterNotReady { .. }
        | Error::Unknown
        | Error::ShuttingDown => REQUEST_TIMED_OUT,
        Error::CorruptRange(_) | Error::Corrupt(_) | Error::Unreadable { .. } => STORAGE_ERROR,
        Error::Quarantined(_) => COORDINATOR_NOT_AVAILABLE,
        _ => {
            tracing::warn!(%error, "a request failed with an error that Kafka has no code for");
            UNKNOWN
        }
    }
}

fn of_member(error: &MemberError) -> i16 {
    match error {
        MemberError::Unknown => UNKNOWN_MEMBER_ID,
        MemberError::IdRequired(_) => MEMBER_ID_REQUIRED,
        MemberError::OldGeneration => ILLEGAL_GENERATION,
        MemberError::Rebalancing => REBALANCE_IN_PROGRESS,
        MemberError::OtherProtocol => INCONSISTENT_GROUP_PROTOCOL,
        MemberError::Fenced => FENCED_INSTANCE_ID,
        MemberError::Session => INVALID_SESSION_TIMEOUT,
        MemberError::Full => GROUP_MAX_SIZE_REACHED,
    }
}

fn of_refusal(refusal: &Refusal) -> i16 {
    match refusal {
        Refusal::NoSuchPartition(_) => UNKNOWN_TOPIC_OR_PARTITION,
        Refusal::Moving(_) => NOT_LEADER_OR_FOLLOWER,
        Refusal::SequenceGap { .. } => OUT_OF_ORDER_SEQUENCE,
        Refusal::ExpiredDuplicate { .. } => DUPLICATE_SEQUENCE,
        Refusal::Fenced { .. } => INVALID_PRODUCER_EPOCH,
        Refusal::UnknownProducer(_) => UNKNOWN_PRODUCER_ID,
        Refusal::TooLarge { .. } | Refusal::TooManyAppends { .. } => MESSAGE_TOO_LARGE,
        _ => REQUEST_TIMED_OUT,
    }
}

/// The number for a batch of a client.
pub(crate) fn of_batch(error: &BadBatch) -> i16 {
    match error {
        BadBatch::Corrupt(_) => CORRUPT_MESSAGE,
        BadBatch::Unsupported(_) => UNSUPPORTED_FOR_MESSAGE_FORMAT,
        BadBatch::TooLarge
        | BadBatch::Invalid(ModelError::BatchTooLarge { .. } | ModelError::RecordTooLarge { .. }) => {
            MESSAGE_TOO_LARGE
        }
        BadBatch::Invalid(_) => INVALID_RECORD,
    }
}
