//! The limits and intervals of the engine's features.
//!
//! A *reader record* is the stored note that a consumer group reads a topic, which keeps that topic
//! from removing records that the group has not processed.

use std::time::Duration;

/// How long a response may wait for confirmation that no other broker owns the log.
pub(crate) const CONFIRM_MAX: Duration = Duration::from_secs(30);
/// The memory limit for all transactional IDs, divided by this number, is the quota of a token that
/// is restricted to some topics. So one tenant cannot lock out the others.
pub(crate) const TOKEN_QUOTA_DIVISOR: usize = 8;
/// Maximum number of members of a consumer group.
pub(crate) const GROUP_MEMBERS_MAX: usize = 2000;
/// Maximum size of a Kafka group member's metadata, and of its assignment, in bytes. The member's
/// stored record has both, and must fit into a batch.
pub(crate) const MEMBER_BYTES_MAX: usize = 1000 * 1024;
/// Maximum length of the member ID, and of the client name, of a Logmill client in a consumer
/// group, in bytes.
pub(crate) const MEMBER_NAME_BYTES_MAX: usize = 1024;
/// Maximum total number of partitions in the topics that a Logmill client subscribes to in a
/// consumer group. The member's stored record must fit into a batch.
pub(crate) const MEMBER_PARTITIONS_MAX: u64 = 65_536;
/// Maximum number of a consumer group's reader records in one commit. Each retains the records of
/// one topic for the group.
pub(crate) const GROUP_READERS_MAX: usize = 1000;
/// How often the reader records of a consumer group with members are renewed, in milliseconds, so
/// that the group does not count as idle.
pub(crate) const GROUP_READER_RENEWAL_MS: u64 = 24 * 3600 * 1000;
/// How long a consumer group without members may go without committing an offset or storing a
/// reader record before it counts as idle, in milliseconds. No group expires sooner.
pub const GROUP_IDLE_MS: u64 = 30 * 24 * 3600 * 1000;
/// Maximum memory of all idle consumer groups, in bytes. Beyond it, some are deleted although their
/// offsets still matter.
pub(crate) const IDLE_GROUPS_BYTES_MAX: usize = 32 << 20;
/// Maximum number of idle consumer groups that one check deletes.
pub(crate) const GROUPS_EXPIRED_MAX: usize = 1000;
/// How many bytes of a lane's oldest records are read to decide, by their TTLs, whether its queue
/// only delays records.
pub(crate) const QUEUE_DELAY_SAMPLE_BYTES: usize = 64 << 10;
/// Minimum time between a shard's warnings that a queue's oldest records cannot be read to measure
/// its lag.
pub(crate) const LAG_WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of records that one queue session keeps from expiring. A record is delivered
/// despite its TTL if a session was ready to receive it when it arrived. Without a limit, no record
/// would expire ahead of a slow consumer that accepts any number of records.
pub(crate) const QUEUE_FREE_CREDIT_MAX: u32 = 40_000;
/// Maximum number of records that a queue session receives at once. It gets no more until their
/// leases are durable.
pub(crate) const QUEUE_SESSION_RECORDS_MAX: u32 = 256;
/// For how long the status reports that retention has removed records of a queue, in milliseconds.
pub(crate) const QUEUE_REMOVAL_REPORTED_MS: u64 = 24 * 60 * 60 * 1000;
/// How long a partition without new records may keep event-time timers from firing before that is
/// reported as a problem, in milliseconds.
pub(crate) const WATERMARK_HELD_REPORTED_MS: u64 = 15 * 60 * 1000;
/// How long a worker's request waits for a queue that is restarting after a change.
pub(crate) const QUEUE_RESTART_WAIT: Duration = Duration::from_secs(5);
/// The longest time between two checks for queues whose lifetime has ended.
pub(crate) const QUEUE_LIFETIME_CHECK: Duration = Duration::from_secs(1);

/// Maximum number of pending requests of lanes to pause a deployment whose module keeps failing.
pub(crate) const PAUSE_REQUESTS_MAX: usize = 64;

/// The total size of keys and values at which a page of module state ends, in bytes. The last value
/// may exceed it.
pub(crate) const STATE_PAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of concurrent queries of module state in a shard. A query reads a page on a
/// blocking thread, or looks up the outcome of an awaited record.
pub(crate) const STATE_QUERIES_MAX: usize = 8;
/// How long a query waits for module state that is being loaded or rebuilt.
pub(crate) const STATE_READY_WAIT: Duration = Duration::from_secs(3);

/// How long a shutdown waits for changes of deployments that are in progress.
pub(crate) const CONTROL_WAIT_MAX: Duration = Duration::from_secs(2);
/// The size of matching batches at which a subscription's filter stops and serves them, in bytes. A
/// single batch may be larger.
pub(crate) const FILTER_BYTES_MAX: usize = 1 << 20;
/// Maximum number of matches on one page of a topic search.
pub(crate) const SEARCH_MATCHES_MAX: usize = 50;
/// Maximum number of records that a topic search scans for one page.
pub(crate) const SEARCH_RECORDS_MAX: u64 = 200_000;
/// The time after which a topic search starts no more reads for a page.
pub(crate) const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);
/// Interval between scans for unused modules.
pub(crate) const UNUSED_MODULES_EVERY: Duration = Duration::from_secs(15);

/// The number of bytes after which one scan of a dead-letter topic stops. A scan lists a page of
/// dead letters, or finds out which deployment each belongs to in a topic that several share.
pub(crate) const SCAN_BYTES_MAX: usize = 4 << 20;
/// Maximum number of offset ranges in the index of dead-letter topics that several deployments
/// share. Each takes 16 to 256 bytes.
pub(crate) const SHARED_DLQ_RANGES_MAX: usize = 1 << 16;
/// Maximum number of delayed records that one response lists.
pub(crate) const SCHEDULES_PAGE_MAX: usize = 1000;
/// Maximum number of due delayed records that one commit delivers.
pub(crate) const SCHEDULE_GROUP_MAX: usize = 1024;
/// The size of due delayed records at which a commit takes no more, in bytes.
pub(crate) const SCHEDULE_GROUP_BYTES: usize = 1 << 20;
/// Maximum number of commits that deliver delayed records to one topic and are in flight at once.
pub(crate) const SCHEDULE_GROUPS_AHEAD: usize = 8;
/// Maximum number of topics to which delayed records are being delivered at once.
pub(crate) const SCHEDULE_TOPICS_AHEAD: usize = 128;
/// The size of one read of neighboring delayed records from `_schedules`, in bytes.
pub(crate) const SCHEDULE_READ_BYTES: usize = 256 << 10;
/// How long to wait after a temporary failure to deliver a topic's delayed records, or a cron
/// entry's record, in milliseconds.
pub(crate) const SCHEDULE_RETRY_MS: u64 = 1000;
/// How long a single delayed record or cron entry is skipped after it was rejected or unreadable,
/// in milliseconds.
pub(crate) const SCHEDULE_SKIP_MS: u64 = 60_000;

/// The size at which a request that forwards records to another shard takes no more batches, in
/// bytes.
pub(crate) const FORWARD_BYTES_MAX: usize = 2 << 20;
/// Maximum number of batches in a request that forwards records to another shard.
pub(crate) const FORWARD_BATCHES_MAX: usize = 1000;
/// Maximum number of a shard's concurrent forwarding requests that carry a record larger than an
/// ordinary batch.
pub(crate) const FORWARD_LARGE_MAX: usize = 4;

/// How long a shard waits before it retries a failed request to forward records or to replicate the
/// catalog.
pub(crate) const FORWARD_RETRY_WAIT: Duration = Duration::from_millis(200);

/// How often acknowledged records are removed from a forwarding queue, and an unchanged watermark
/// is sent again.
pub(crate) const FORWARD_UPDATE_EVERY: Duration = Duration::from_secs(1);

/// How long a change of a topic or deployment waits for the other shards that have a part of it to
/// apply the change.
pub(crate) const REPLICATION_WAIT: Duration = Duration::from_secs(20);

/// How long the controller shard holds another shard's poll for catalog changes if there are none.
pub(crate) const REPLICATION_POLL: Duration = Duration::from_secs(5);

/// Maximum size of a transaction's partitions and pending offsets, in bytes.
pub(crate) const TRANSACTION_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of transactional producers without an open transaction that a shard remembers
/// after a cleanup.
pub(crate) const IDLE_PARTICIPANTS_MAX: usize = if cfg!(test) { 8 } else { 32_768 };
/// The bit that is set in the producer ID of every transactional ID, so that any shard can
/// recognize such a producer.
pub(crate) const TRANSACTIONAL_PRODUCER: u64 = 1 << 52;

/// How long a shard holds another shard's request to compile a module before it responds that it is
/// still compiling.
pub(crate) const COMPILE_POLL: Duration = Duration::from_secs(1);
/// How long the sender of a request to compile a module waits for the response.
pub(crate) const COMPILE_POLL_DEADLINE: Duration = Duration::from_secs(3);
/// How long an upload waits for other brokers to compile its module.
pub(crate) const COMPILE_WAIT_MAX: Duration = Duration::from_secs(120);

/// Maximum interval between checks for due records and cron entries, since the clock may be adjusted.
pub(crate) const SCHEDULE_CHECK: Duration = Duration::from_millis(500);

/// The size of records from another shard, including their copies, at which a shard stops appending
/// those of one request, in bytes.
pub(crate) const RECEIVED_BYTES_MAX: usize = 4 << 20;

/// How long a shard waits after a failed full pass before it tries again, in milliseconds. The wait
/// doubles with each further failure.
pub(crate) const PASS_RETRY_WAIT_MS: u64 = 60_000;

/// The longest wait after a failed full pass, in milliseconds.
pub(crate) const PASS_RETRY_WAIT_MS_MAX: u64 = 6 * 3600 * 1000;

/// By how much the number of a requested full pass may exceed the next one. It can be higher after
/// a restart, since a pass that fails early leaves no record.
pub(crate) const PASS_NUMBER_AHEAD_MAX: u64 = 10_000;

/// How often a full pass commits its progress, and so the most work that a restart repeats.
pub(crate) const PASS_PROGRESS_EVERY: Duration = Duration::from_secs(10);

/// The time between two checks whether a full pass can continue.
pub(crate) const PASS_POLL: Duration = Duration::from_millis(100);

/// How long a full pass waits for something before it fails. This exceeds the longest timeout of a
/// transaction.
pub(crate) const PASS_WAIT_MAX: Duration = Duration::from_secs(16 * 60);

/// How long the request for an erasure waits until all shards have hidden the keys.
pub(crate) const ERASURE_WAIT: Duration = Duration::from_secs(20);

/// How long the coordinator of an erasure waits after a failed step before it repeats the steps.
/// The wait doubles with each further failure.
pub(crate) const ERASURE_RETRY_WAIT: Duration = Duration::from_secs(1);

/// The longest wait after a failed step of an erasure.
pub(crate) const ERASURE_RETRY_WAIT_MAX: Duration = Duration::from_secs(30);

/// Maximum number of erasures that are still hiding their keys.
pub(crate) const ERASURES_OPEN_MAX: usize = 256;

/// Maximum number of erased keys whose records are not removed yet. Every shard keeps them in
/// memory.
pub(crate) const ERASED_KEYS_PENDING_MAX: u64 = 250_000;

/// Maximum total size of those keys, in bytes.
pub(crate) const ERASED_KEYS_PENDING_BYTES_MAX: u64 = 32 << 20;

/// Maximum number of erasures in one listing.
pub(crate) const ERASURES_LISTED_MAX: usize = 1000;

/// How long a shard holds a request to deliver its earlier records before it responds that it is
/// still waiting.
pub(crate) const DRAIN_WAIT: Duration = Duration::from_secs(3);

/// The time between two checks whether a shard has delivered its earlier records.
pub(crate) const DRAIN_POLL: Duration = Duration::from_millis(20);

/// The most commands of a request that are authorized and planned on an async thread. Each takes
/// about 60 µs, so a larger request uses a blocking thread.
pub const INLINE_COMMANDS_MAX: usize = 16;
