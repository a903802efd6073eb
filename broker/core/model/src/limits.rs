//! Limits that hold everywhere, and the relations between them.
//!
//! Only the value of a record can be large. The formats admit the largest record. Batches, reads,
//! the runs of records that a lane processes together, and memory budgets are sized for ordinary
//! records, and a single record may always exceed them.
//!
//! A *commit* is one atomic write to the log, with an *append* for each batch. A *call* of a module
//! is one invocation of its handler.

/// Largest value of a record, in bytes: the most that a topic can allow.
pub const VALUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Largest value that a topic accepts from producers by default, in bytes.
pub const VALUE_BYTES_DEFAULT: usize = 1024 * 1024;
/// Largest encoded size of a produced record without its value, in bytes: its key and headers.
pub const METADATA_BYTES_MAX: usize = 1024 * 1024;
/// Largest encoded record that a client may produce, in bytes.
pub const RECORD_BYTES_MAX: usize = VALUE_BYTES_MAX + METADATA_BYTES_MAX;
/// Extra bytes that the broker's own records (outputs, dead letters) may have beyond
/// [`METADATA_BYTES_MAX`], for the headers that the broker adds, such as `dlq-reason`.
pub const BROKER_HEADER_BYTES_MAX: usize = 64 * 1024;
/// Largest encoded batch of several records, in bytes. A larger record has a batch of its own.
pub const SHARED_BATCH_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Largest encoded batch with a single record, in bytes. This limit and [`SHARED_BATCH_BYTES_MAX`]
/// apply to a batch both as it is sent and when it is decompressed, so reading a batch takes at
/// most twice this memory.
pub const BATCH_BYTES_MAX: usize = RECORD_BYTES_MAX + 1024 * 1024;
/// The size of a commit that its writers aim to stay below, in bytes. One large record, or the
/// outputs of one call of a module, may exceed it.
pub const COMMIT_BYTES: usize = 8 * 1024 * 1024;
/// Largest commit, in bytes: its batches, the table of its appends and its header. It has room for the
/// largest record and a copy of it.
pub const COMMIT_BYTES_MAX: usize = COMMIT_BYTES + 2 * (BATCH_BYTES_MAX - VALUE_BYTES_DEFAULT);
/// Largest encoded size of the outputs and HTTP requests of one call of a module, in bytes. A module can
/// write the largest record twice, or split it into parts that each gain a key and headers.
pub const CALL_OUTPUT_BYTES_MAX: usize = 2 * RECORD_BYTES_MAX;
/// Maximum number of outputs of one call of a module: one for each 64 bytes of the largest value. Its HTTP
/// requests have the same limit.
pub const CALL_OUTPUTS_MAX: usize = VALUE_BYTES_MAX / 64;
/// Maximum number of appends in one commit.
pub const APPENDS_MAX: usize = 4096;
/// Maximum number of records in one batch.
pub const BATCH_RECORDS_MAX: usize = 65_536;
/// Maximum number of headers on one record.
pub const HEADERS_MAX: usize = 1024;
/// How many of a record's [`HEADERS_MAX`] headers are reserved for the broker, which adds the
/// `dlq-*` headers that describe a dead letter's failures.
pub const BROKER_HEADERS_MAX: usize = 32;
/// Maximum number of headers on a record from a client or module.
pub const PRODUCED_HEADERS_MAX: usize = HEADERS_MAX - BROKER_HEADERS_MAX;
/// Longest topic name, in bytes.
pub const TOPIC_NAME_BYTES_MAX: usize = 200;
/// Longest deployment name, in bytes.
pub const DEPLOYMENT_NAME_BYTES_MAX: usize = 100;
/// Longest producer name, in bytes.
pub const PRODUCER_NAME_BYTES_MAX: usize = 200;
/// The number that the broker adds to the epoch of a Kafka producer. Epochs from here on thus
/// identify Kafka producers, which bump their epochs themselves.
pub const KAFKA_EPOCHS: u32 = 1 << 16;
/// Maximum length of a transactional ID, in bytes.
pub const TRANSACTIONAL_ID_BYTES_MAX: usize = 512;
/// The longest timeout of a transaction, in milliseconds: Kafka's default `transaction.max.timeout.ms`.
pub const TRANSACTION_TIMEOUT_MS_MAX: u64 = 15 * 60 * 1000;
/// Maximum length of a consumer group's name, in bytes.
pub const GROUP_NAME_BYTES_MAX: usize = 249;
/// Maximum length of a token's name, in bytes.
pub const TOKEN_NAME_BYTES_MAX: usize = 100;
/// Maximum length of a cron entry's name, in bytes.
pub const CRON_NAME_BYTES_MAX: usize = 100;
/// Maximum length of the name of a project or environment, in bytes.
pub const OWNER_NAME_BYTES_MAX: usize = 100;
/// The longest delay of a record, in milliseconds: 365 days.
pub const DELAY_MS_MAX: u64 = 365 * 24 * 3600 * 1000;
/// How many recent batches the broker remembers per producer and partition in order to detect
/// retries. It is therefore the most that a producer may have in flight.
pub const PRODUCER_BATCHES_MAX: usize = 16;
/// How long an idle producer stays registered, in milliseconds.
pub const PRODUCER_IDLE_MS: u64 = 7 * 24 * 3600 * 1000;
/// Maximum number of shards of a cluster.
pub const SHARDS_MAX: u16 = 64;
/// Maximum number of partitions of one topic.
pub const PARTITIONS_MAX: u32 = 4096;
/// Maximum number of *hops* of a record: the modules, dead-letterings and bindings that it has
/// passed through. The limit breaks loops.
pub const HOPS_MAX: u8 = 16;
/// Maximum length of the error message in a dead letter, in bytes.
pub const DETAIL_BYTES_MAX: usize = 1024;
/// Maximum number of dead letters that one request redrives or purges.
pub const DEAD_LETTERS_MAX: usize = 256;
/// Maximum number of dead letters in one page of a listing.
pub const DEAD_LETTERS_PAGE_MAX: usize = 1000;
/// Longest idempotency key, in bytes.
pub const CLAIM_KEY_BYTES_MAX: usize = 1024;
/// Longest key in a module's state, in bytes.
pub const STATE_KEY_BYTES_MAX: usize = 1024;
/// Longest record key under which a stream module can keep state entries, or that it can look up in
/// a table, in bytes.
pub const ENTRY_KEY_BYTES_MAX: usize = 4096;
/// Maximum number of state entries that one scan by a module returns.
pub const SCAN_ENTRIES_MAX: u32 = 1000;
/// Largest value in a module's state, in bytes.
pub const STATE_VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Largest uploaded module, in bytes.
pub const MODULE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Prefixes of header names that are reserved for the broker.
pub const RESERVED_HEADER_PREFIXES: [&str; 2] = ["dlq-", "logmill-"];

/// Returns the largest encoded size of a batch with this many records, in bytes.
pub const fn batch_bytes_max(records: u32) -> usize {
    if records == 1 { BATCH_BYTES_MAX } else { SHARED_BATCH_BYTES_MAX }
}

const _: () = assert!(RECORD_BYTES_MAX + BROKER_HEADER_BYTES_MAX < BATCH_BYTES_MAX);
const _: () = assert!(2 * ENTRY_KEY_BYTES_MAX + STATE_KEY_BYTES_MAX < METADATA_BYTES_MAX);
const _: () = assert!(STATE_VALUE_BYTES_MAX <= VALUE_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX * 2 < COMMIT_BYTES_MAX);
const _: () =
    assert!(DEPLOYMENT_NAME_BYTES_MAX + ".requests.corrections".len() <= TOPIC_NAME_BYTES_MAX);
