//! The error for invalid values that reach the broker from outside, such as names, settings and
//! record batches.

use crate::limits;

/// Why bytes or text are not a valid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A topic name is not 1 to 200 characters from `A-Z a-z 0-9 . _ -`, or is `.`, `..` or the
    /// name of an internal topic.
    #[error(
        "invalid topic name {0:?}; must be 1 to {max} characters from A-Z a-z 0-9 . _ -, and not the name of an internal topic",
        max = limits::TOPIC_NAME_BYTES_MAX
    )]
    TopicName(String),
    /// A deployment name is not 1 to 100 characters from `A-Z a-z 0-9 . _ -`, or does not begin
    /// with a letter or digit.
    #[error(
        "invalid deployment name {0:?}; must be 1 to {max} characters from A-Z a-z 0-9 . _ - and start with a letter or digit",
        max = limits::DEPLOYMENT_NAME_BYTES_MAX
    )]
    DeploymentName(String),
    /// An output topic is written as `=TOPIC`, with an empty alias.
    #[error("invalid output {0:?}; use [ALIAS=]TOPIC")]
    OutputGrant(String),
    /// A text is not a valid [`Rate`](crate::Rate), such as `100/m`.
    #[error("invalid rate {0:?}; use a positive whole number per s, m, h or d, as in 100/m")]
    Rate(String),
    /// A text is not a valid [`RepeatRule`](crate::RepeatRule).
    #[error("invalid rule {0:?}; use {choices}", choices = crate::RepeatRule::CHOICES)]
    RepeatRule(String),
    /// A producer's name is not 1 to 200 bytes of `A-Z a-z 0-9 . _ -`.
    #[error("invalid producer name {0:?}; must be 1 to {max} characters from A-Z a-z 0-9 . _ -", max = limits::PRODUCER_NAME_BYTES_MAX)]
    ProducerName(String),
    /// The name of a consumer group is empty, too long, or has control characters.
    #[error("invalid group name {0:?}; must be 1 to {max} bytes without control characters", max = limits::GROUP_NAME_BYTES_MAX)]
    GroupName(String),
    /// A transactional ID is empty, too long, or has control characters.
    #[error("invalid transactional ID {0:?}; must be 1 to {max} bytes without control characters", max = limits::TRANSACTIONAL_ID_BYTES_MAX)]
    TransactionalId(String),
    /// A token's name is not 1 to 100 bytes of `A-Z a-z 0-9 . _ -`.
    #[error("invalid token name {0:?}; must be 1 to {max} characters from A-Z a-z 0-9 . _ -", max = limits::TOKEN_NAME_BYTES_MAX)]
    TokenName(String),
    /// The name of a cron entry is not 1 to 100 bytes of `A-Z a-z 0-9 . _ -`.
    #[error("invalid cron name {0:?}; must be 1 to {max} characters from A-Z a-z 0-9 . _ -", max = limits::CRON_NAME_BYTES_MAX)]
    CronName(String),
    /// The name of a project is not 1 to 100 bytes of `A-Z a-z 0-9 . _ -`.
    #[error("invalid project name {0:?}; must be 1 to {max} characters from A-Z a-z 0-9 . _ -", max = limits::OWNER_NAME_BYTES_MAX)]
    ProjectName(String),
    /// The name of an environment is not 1 to 100 bytes of `A-Z a-z 0-9 . _ -`.
    #[error("invalid environment name {0:?}; must be 1 to {max} characters from A-Z a-z 0-9 . _ -", max = limits::OWNER_NAME_BYTES_MAX)]
    EnvironmentName(String),
    /// The ID of a delayed record is not two hexadecimal numbers joined by a hyphen.
    #[error("invalid schedule id {0:?}; use one that `logmill schedule ls` shows, such as 7-41")]
    ScheduleId(String),
    /// A record is delayed for more than 365 days.
    #[error("delay must be at most 365 days; choose an earlier time")]
    DelayTooLong,
    /// A topic pattern has characters other than `*` and those of topic names.
    #[error("invalid topic pattern {0:?}; use the characters of topic names, and * for any text")]
    TopicPattern(String),
    /// A grant of a token is not a valid `RIGHT:KIND:PATTERN`. The text quotes it and names the
    /// problem.
    #[error("invalid grant {0}")]
    Grant(String),
    /// A cluster ID is not 32 hexadecimal digits.
    #[error("invalid cluster id {0:?}; must be 32 hexadecimal digits")]
    ClusterId(String),
    /// The digest of a module is not 64 hexadecimal digits.
    #[error("invalid module digest {0:?}; must be 64 hexadecimal digits")]
    ModuleDigest(String),
    /// A start position has none of the supported forms.
    #[error(
        "invalid position {0:?}; use earliest, latest, an offset, a time with its zone such as @2026-07-01T12:00:00Z, or a duration before now such as -15m"
    )]
    Position(String),
    /// A topic's policy or Kafka settings have an invalid value, or contradict each other.
    #[error("invalid topic policy: {0}")]
    TopicPolicy(String),
    /// The labels of a topic have an invalid name or exceed a limit.
    #[error("invalid topic labels: {0}")]
    TopicLabels(String),
    /// The name and the settings that a gateway stores with a topic exceed their size limit.
    #[error("the name, attributes and tags of a topic must have at most {max} bytes, got {bytes}")]
    GatewayTopicSize {
        /// The size of the name and the settings, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The settings that a gateway stores with a topic are not JSON of the form that it expects.
    /// Has the parser's message.
    #[error("the JSON in the topic's `gateway.settings` is invalid: {0}")]
    GatewaySettings(String),
    /// A backoff has none of the supported forms.
    #[error("invalid backoff {0:?}; use fixed:1s, exp:100ms..30s or list:1s,10s,1m")]
    Backoff(String),
    /// The source of a consumer's idempotency keys has none of the supported forms.
    #[error("invalid idempotency {0:?}; use header:NAME, key, json:/pointer or none")]
    Idempotency(String),
    /// The ID of a lease on a queue's record is malformed.
    #[error("invalid lease {0:?}; use the id that came with the record")]
    LeaseId(String),
    /// A JSON pointer is not empty and does not start with `/`.
    #[error("invalid JSON pointer {0:?}; must start with /, as in /payload/id")]
    PointerStart(String),
    /// A JSON pointer has an unknown escape.
    #[error("invalid JSON pointer {0:?}; ~ must be followed by 0 (for ~) or 1 (for /)")]
    PointerEscape(String),
    /// The baseline that a replay is compared with is neither `recorded` nor a version.
    #[error("invalid comparison {0:?}; use recorded or a version")]
    ReplayBaseline(String),
    /// The record that stores a module's HTTP request has an invalid value in the header with this
    /// name.
    #[error("invalid {0}")]
    RequestHeader(String),
    /// A record batch has an invalid layout.
    #[error("malformed record batch: {what}")]
    Batch {
        /// The rule of the layout that the batch violates.
        what: &'static str,
    },
    /// The bytes of a batch do not match the checksum that was sent with them.
    #[error("record batch has checksum {actual:08x}, expected {expected:08x}; send it again")]
    Checksum {
        /// The CRC-32C that was sent with the batch.
        expected: u32,
        /// The CRC-32C of the received bytes.
        actual: u32,
    },
    /// The value of a record exceeds the limit of its topic, or that of all topics.
    #[error("record {index} has {bytes} bytes, at most {max} are allowed{}", size_advice(*max))]
    RecordTooLarge {
        /// The index of the record in its batch.
        index: u32,
        /// The size of the record's value, in bytes.
        bytes: usize,
        /// The largest allowed value, in bytes.
        max: usize,
    },
    /// The key and headers of a record exceed their limit.
    #[error("record {index} has {bytes} bytes besides its value, at most {max} are allowed", max = limits::METADATA_BYTES_MAX)]
    MetadataTooLarge {
        /// The index of the record in its batch.
        index: u32,
        /// The encoded size of the record without its value, in bytes.
        bytes: usize,
    },
    /// A record has more headers than clients and modules may set.
    #[error("record {index} has {headers} headers, at most {max} are allowed", max = limits::PRODUCED_HEADERS_MAX)]
    TooManyHeaders {
        /// The index of the record in its batch.
        index: u32,
        /// The number of headers that the record has.
        headers: usize,
    },
    /// A batch exceeds the size limit, as sent or decompressed.
    #[error(
        "record batch has {bytes} bytes, at most {max} are allowed; send fewer records at once"
    )]
    BatchTooLarge {
        /// The larger of the batch's sizes as sent and when decompressed, in bytes.
        bytes: usize,
        /// The largest allowed size of the batch, in bytes.
        max: usize,
    },
    /// A client sent a header with a reserved name.
    #[error(
        "record {index} has the header {name:?}; names that begin with dlq- or logmill- are reserved for the broker"
    )]
    ReservedHeader {
        /// The index of the record in its batch.
        index: u32,
        /// The reserved name of the header.
        name: String,
    },
    /// A client sent a header that the broker interprets, such as `ttl`, with an invalid value or
    /// where it would have no effect.
    #[error("record {index} has an invalid header: {problem}")]
    ControlHeader {
        /// The index of the record in its batch.
        index: u32,
        /// What is wrong with the header, and how to fix it.
        problem: &'static str,
    },
    /// A record has an idempotency key but no record key, and its topic deduplicates per record key.
    #[error("record {index} has no key, but the topic deduplicates per key; produce it with one")]
    MissingRecordKey {
        /// The index of the record in its batch.
        index: u32,
    },
    /// A record with an idempotency key is not in the partition of its record key, and its topic deduplicates per
    /// record key.
    #[error(
        "record {index} belongs in partition {expected}, because the topic deduplicates per key; partition by the murmur2 hash of the key (in librdkafka: partitioner=murmur2_random), and reconnect if partitions were added"
    )]
    MisplacedRecord {
        /// The index of the record in its batch.
        index: u32,
        /// The partition that the record's key belongs to.
        expected: u32,
    },
    /// A record has an explicit idempotency key but no record key, and is for a shard in which a repetition would not
    /// look for it.
    #[error(
        "record {index} has an idempotency key but no key, so it belongs in partition {expected}: each shard of a spread topic recognizes only its own duplicates; give the record a key, or let a current client choose the partition"
    )]
    MisplacedKeylessRecord {
        /// The index of the record in its batch.
        index: u32,
        /// The partition that the record's idempotency key hashes to.
        expected: u32,
    },
    /// A record has an empty idempotency key.
    #[error(
        "record {index} has an empty idempotency-key header; set a unique key, or omit the header"
    )]
    EmptyIdempotencyKey {
        /// The index of the record in its batch.
        index: u32,
    },
    /// The secret of an incoming webhook is invalid for its signature scheme.
    #[error("invalid webhook secret: {0}; copy it from the sender's settings")]
    WebhookSecret(&'static str),
    /// The stored metadata of a batch, or a record of an internal topic, has an invalid layout.
    #[error("malformed {noun}: {what}")]
    Layout {
        /// The kind of value that was being decoded, such as `envelope`.
        noun: &'static str,
        /// What is wrong with the value.
        what: String,
    },
}

/// Returns the advice that ends the message for a value above the limit `max`. It is empty if no topic could allow more.
fn size_advice(max: usize) -> &'static str {
    if max < limits::VALUE_BYTES_MAX {
        "; raise the topic's max-record-size, up to 16 MiB"
    } else {
        ""
    }
}
