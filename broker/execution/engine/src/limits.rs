//! The limits of the features of the engine.

use std::time::Duration;

/// How long a response may wait for confirmation that no other broker owns the log.
pub(crate) const CONFIRM_MAX: Duration = Duration::from_secs(30);
/// Divides the memory for transactional IDs into the quota of a token that is restricted to some topics, so that it
/// cannot lock out other tenants.
pub(crate) const TOKEN_QUOTA_DIVISOR: usize = 8;
/// Maximum number of members of a group.
pub(crate) const GROUP_MEMBERS_MAX: usize = 2000;
/// Maximum size of a Kafka member's metadata, and of its assignment. Its record, which has both, must fit a batch.
pub(crate) const MEMBER_BYTES_MAX: usize = 1000 * 1024;
/// Maximum length of a polling member's ID, and of its client's name, in bytes.
pub(crate) const MEMBER_NAME_BYTES_MAX: usize = 1024;
/// Maximum number of partitions in the topics of a polling member. Its record must fit a batch.
pub(crate) const MEMBER_PARTITIONS_MAX: u64 = 65_536;
/// Maximum number of reader records of a group in one commit.
pub(crate) const GROUP_READERS_MAX: usize = 1000;
/// How often the reader records of a group with members are renewed, so that it does not count as idle.
pub(crate) const GROUP_READER_RENEWAL_MS: u64 = 24 * 3600 * 1000;
/// A group without members is deleted after this time without a commit or a reader record.
pub const GROUP_IDLE_MS: u64 = 30 * 24 * 3600 * 1000;
/// Maximum number of such groups that are deleted at once.
pub(crate) const GROUPS_EXPIRED_MAX: usize = 1000;
/// The bytes of a lane's oldest records whose TTLs decide whether its queue only delays records.
pub(crate) const QUEUE_DELAY_SAMPLE_BYTES: usize = 64 << 10;
/// Minimum time between a shard's warnings that those records cannot be read.
pub(crate) const LAG_WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum credit of a consumer that keeps records from expiring. Otherwise none would expire ahead of a slow
/// consumer with unlimited credit.
pub(crate) const QUEUE_FREE_CREDIT_MAX: u32 = 40_000;
/// Maximum records that a session receives at once. It gets no more until their lease is durable.
pub(crate) const QUEUE_SESSION_RECORDS_MAX: u32 = 256;
/// How long the status reports that retention has removed records of a queue, in milliseconds.
pub(crate) const QUEUE_REMOVAL_REPORTED_MS: u64 = 24 * 60 * 60 * 1000;
/// How long a worker's request waits for a queue that is being changed.
pub(crate) const QUEUE_RESTART_WAIT: Duration = Duration::from_secs(5);
/// The longest time between two checks for queues whose lifetime has ended.
pub(crate) const QUEUE_LIFETIME_CHECK: Duration = Duration::from_secs(1);

/// Requests to pause such a deployment that may wait.
pub(crate) const PAUSE_REQUESTS_MAX: usize = 64;

/// Bytes of keys and values in a page of module state, without the last one.
pub(crate) const STATE_PAGE_BYTES_MAX: usize = 1 << 20;
/// Pages of module state, each on a blocking thread, and outcomes of awaited records that a shard reads at once.
pub(crate) const STATE_QUERIES_MAX: usize = 8;
/// How long a query waits for module state that is being loaded or rebuilt.
pub(crate) const STATE_READY_WAIT: Duration = Duration::from_secs(3);

/// How long a shutdown waits for a deploy in progress.
pub(crate) const CONTROL_WAIT_MAX: Duration = Duration::from_secs(2);
/// Bytes of matching batches that a filter collects before they are served; a single batch may be larger.
pub(crate) const FILTER_BYTES_MAX: usize = 1 << 20;
/// Matches on one page of a search.
pub(crate) const SEARCH_MATCHES_MAX: usize = 50;
/// Records that a search scans for one page.
pub(crate) const SEARCH_RECORDS_MAX: u64 = 200_000;
/// Time after which a search starts no more reads for a page.
pub(crate) const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);
/// Interval between scans for unused modules.
pub(crate) const UNUSED_MODULES_EVERY: Duration = Duration::from_secs(15);

/// Bytes of dead letters that are read for one page.
pub(crate) const SCAN_BYTES_MAX: usize = 4 << 20;
/// Offset ranges in the index of shared dead-letter topics, at 16 to 256 bytes each.
pub(crate) const SHARED_DLQ_RANGES_MAX: usize = 1 << 16;
/// Delayed records that one response lists.
pub(crate) const SCHEDULES_PAGE_MAX: usize = 1000;
/// Delayed records that one commit delivers, and its soft limit in bytes.
pub(crate) const SCHEDULE_GROUP_MAX: usize = 1024;
pub(crate) const SCHEDULE_GROUP_BYTES: usize = 1 << 20;
/// Such commits of a topic that are in flight at once.
pub(crate) const SCHEDULE_GROUPS_AHEAD: usize = 8;
/// Topics with such commits in flight.
pub(crate) const SCHEDULE_TOPICS_AHEAD: usize = 128;
/// Bytes of delayed records that are read at once.
pub(crate) const SCHEDULE_READ_BYTES: usize = 256 << 10;
/// Retry delay for a topic that rejects delayed records, in milliseconds.
pub(crate) const SCHEDULE_RETRY_MS: u64 = 1000;
/// Retry delay for a single rejected or unreadable record, in milliseconds.
pub(crate) const SCHEDULE_SKIP_MS: u64 = 60_000;

/// Bytes and batches that a forwarder sends at once. One batch may exceed the bytes.
pub(crate) const FORWARD_BYTES_MAX: usize = 2 << 20;
pub(crate) const FORWARD_BATCHES_MAX: usize = 1000;
/// Requests of all forwarders of a shard that have a record larger than a batch.
pub(crate) const FORWARD_LARGE_MAX: usize = 4;

/// How long a forwarder waits after a failure.
pub(crate) const FORWARD_RETRY_WAIT: Duration = Duration::from_millis(200);

/// How often a forwarder removes acknowledged records, and repeats an unchanged watermark.
pub(crate) const FORWARD_UPDATE_EVERY: Duration = Duration::from_secs(1);

/// How long a change of a spread topic or deployment waits for the other shards.
pub(crate) const REPLICATION_WAIT: Duration = Duration::from_secs(20);

/// How long the controller shard holds a request for newer definitions.
pub(crate) const REPLICATION_POLL: Duration = Duration::from_secs(5);

/// Maximum size of a transaction's partitions and pending offsets, in bytes.
pub(crate) const TRANSACTION_BYTES_MAX: usize = 1024 * 1024;
/// The transactional producers without an open transaction that a shard remembers after a cleanup.
pub(crate) const IDLE_PARTICIPANTS_MAX: usize = if cfg!(test) { 8 } else { 32_768 };
/// The bit that marks the producer ID of a transactional ID, which every shard can thus recognize.
pub(crate) const TRANSACTIONAL_PRODUCER: u64 = 1 << 52;

/// How long a shard holds a request to compile a module, and how long its sender waits.
pub(crate) const COMPILE_POLL: Duration = Duration::from_secs(1);
pub(crate) const COMPILE_POLL_DEADLINE: Duration = Duration::from_secs(3);
/// How long an upload waits for other brokers to compile its module.
pub(crate) const COMPILE_WAIT_MAX: Duration = Duration::from_secs(120);

/// Maximum interval between checks for due records and cron entries, since the clock may be adjusted.
pub(crate) const SCHEDULE_CHECK: Duration = Duration::from_millis(500);

/// Records from another shard that one round of commits stores, with their copies, in bytes.
pub(crate) const RECEIVED_BYTES_MAX: usize = 4 << 20;
