//! The engine's limits.

use std::time::Duration;

pub(crate) use logmill_model::limits::PARKED_RECORDS_MAX;
use logmill_model::limits::{COMMIT_BYTES_MAX, STATE_KEY_BYTES_MAX, STATE_VALUE_BYTES_MAX};

/// How long a response may wait for confirmation that no other broker owns the log.
pub(crate) const CONFIRM_MAX: Duration = Duration::from_secs(30);
/// Instances that lanes cache between runs, and their memory in MiB. Each uses about four of the
/// process's 65,530 memory mappings.
pub(crate) const INSTANCES_MAX: usize = 4096;
/// Maximum number of groups with members.
pub(crate) const GROUPS_MAX: usize = 10_000;
/// Maximum size of the metadata of all members, in KiB.
pub(crate) const MEMBERS_KIB_MAX: usize = 64 * 1024;
/// Divides a shared memory budget into the quota of a token that is restricted to some topics, so that it
/// cannot lock out other tenants.
pub(crate) const TOKEN_QUOTA_DIVISOR: usize = 8;
/// Maximum number of members of a group.
pub(crate) const GROUP_MEMBERS_MAX: usize = 2000;
/// Maximum number of reader records of a group in one commit.
pub(crate) const GROUP_READERS_MAX: usize = 1000;
/// How often the reader records of a group with members are renewed, so that it does not count as idle.
pub(crate) const GROUP_READER_RENEWAL_MS: u64 = 24 * 3600 * 1000;
/// A group without members is deleted after this time without a commit or a reader record.
pub const GROUP_IDLE_MS: u64 = 30 * 24 * 3600 * 1000;
/// Maximum number of such groups that are deleted at once.
pub(crate) const GROUPS_EXPIRED_MAX: usize = 1000;
/// Maximum number of deployments per shard that a token may manage, unless it is an administrator or has a
/// quota of its own.
pub(crate) const TOKEN_DEPLOYMENTS_DEFAULT: u64 = if cfg!(test) { 100 } else { 20_000 };
/// Maximum number of tokens.
pub(crate) const TOKENS_MAX: usize = 1000;
/// Cached instances use at most 1/N of the machine's memory.
pub(crate) const INSTANCES_MEMORY_PART: u64 = 4;
/// A queue with records but no workers is reported after this time, in milliseconds.
pub(crate) const QUEUE_ABANDONED_AFTER_MS: u64 = 60_000;
/// The bytes of a lane's oldest records whose TTLs decide whether its queue only delays records.
pub(crate) const QUEUE_DELAY_SAMPLE_BYTES: usize = 64 << 10;
/// Minimum time between a shard's warnings that those records cannot be read.
pub(crate) const LAG_WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// Records and acks that a queue's lane handles for one commit: their changes must fit one batch.
pub(crate) const QUEUE_STEP_MAX: usize = 2000;
/// New records that a queue scans per receive. Those whose key is leased elsewhere are parked.
pub(crate) const QUEUE_SCAN_MAX: usize = 2000;
/// To complete a key run, a queue parks records of other keys only while fewer are parked or leased.
pub(crate) const QUEUE_PASSED_OVER_MAX: u64 = 1000;
/// Minimum and maximum time between two checks of a backlog for expired and removed records, in
/// milliseconds.
pub(crate) const QUEUE_SWEEP_MS: (u64, u64) = (50, 1000);
/// Records that one such check reads to learn when they expire, in bytes. One batch may exceed it.
pub(crate) const QUEUE_SWEEP_BYTES: usize = 4 << 20;
/// Maximum credit of a consumer that keeps records from expiring. Otherwise none would expire ahead of a slow
/// consumer with unlimited credit.
pub(crate) const QUEUE_FREE_CREDIT_MAX: u32 = 40_000;
/// Maximum records that a session receives at once. It gets no more until their lease is durable.
pub(crate) const QUEUE_SESSION_RECORDS_MAX: u32 = 256;
/// How long dispatch waits for the next request of a session that has received records and has credit left.
pub(crate) const QUEUE_DISPATCH_WAIT: Duration = Duration::from_millis(50);
/// How long the status reports that retention has removed records of a queue, in milliseconds.
pub(crate) const QUEUE_REMOVAL_REPORTED_MS: u64 = 24 * 60 * 60 * 1000;
/// Requests that wait for a queue's lane.
pub(crate) const QUEUE_REQUESTS_MAX: usize = 256;
/// How long a failed record that its route cannot take stays in its queue until it is due again, in milliseconds.
pub(crate) const QUEUE_UNROUTABLE_MS: u64 = 60_000;
/// Dead letters and replies of a queue that may wait for its next commit, in bytes.
pub(crate) const QUEUE_WRITES_BYTES: usize = 2 << 20;
/// How long a worker's request waits for a queue that is being changed.
pub(crate) const QUEUE_RESTART_WAIT: Duration = Duration::from_secs(5);
/// The longest time between two checks for queues whose lifetime has ended.
pub(crate) const QUEUE_LIFETIME_CHECK: Duration = Duration::from_secs(1);
/// How long the dead letters of an SNS subscription without a redrive policy are kept: 14 days, the maximum of SQS.
pub(crate) const SUBSCRIBER_DEAD_LETTER_RETENTION_MS: u64 = 14 * 24 * 3_600_000;
/// Valid lease durations, in milliseconds.
pub(crate) const LEASE_MS_RANGE: std::ops::RangeInclusive<u64> = 1_000..=12 * 3_600_000;

/// Concurrent requests to one host, across all deployments.
pub(crate) const HOST_REQUESTS_MAX: usize = 64;
/// Records of one lane that a sender holds at once.
pub(crate) const SENDS_MAX: usize = 2 * HOST_REQUESTS_MAX;
/// Bytes of records that a sender takes at once; a single one may have more.
pub(crate) const SENDING_BYTES_MAX: usize = 1 << 20;
/// The size of all records that are being sent, in KiB.
pub(crate) const SENDING_KIB_MAX: u32 = 64 << 10;
/// One sender's quota of that total, so that a slow receiver cannot starve others.
pub(crate) const SENDER_KIB_MAX: u32 = SENDING_KIB_MAX / 8;
/// Timeout of a request, including its response.
pub(crate) const SEND_TIME_MAX: Duration = Duration::from_secs(30);
/// Bytes of a response that are read to explain a failure.
pub(crate) const RESPONSE_QUOTED_BYTES_MAX: usize = 1024;
/// Bytes of a response that are kept as a record.
pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// Failed attempts until a request of a module is dead-lettered: after five hours.
pub(crate) const REQUEST_ATTEMPTS_MAX: u32 = 16;
/// Initial and maximum backoff for a module's failed request, in milliseconds.
pub(crate) const REQUEST_BACKOFF_MS: (u64, u64) = (1_000, 3_600_000);
/// A sender's lease duration, in milliseconds. Exceeds a request's time, including queueing.
pub(crate) const SEND_LEASE_MS: u64 = 600_000;
/// Consecutive failures that open a host's circuit breaker.
pub(crate) const BREAKER_FAILURES: u32 = 5;
/// Initial and maximum time that the circuit breaker stays open, in milliseconds.
pub(crate) const BREAKER_MS: std::ops::RangeInclusive<u64> = 1_000..=60_000;
/// Initial wait of an untried record after a probe that its own record may have failed, in milliseconds.
pub(crate) const BREAKER_UNTRIED_MS: u64 = 250;
/// That wait doubles each time that this many untried records have failed as probes.
pub(crate) const BREAKER_UNTRIED_PROBES: u32 = 16;
/// How long requests are signed with a replaced secret too, in milliseconds.
pub(crate) const WEBHOOK_KEY_MS: u64 = 24 * 3_600_000;

/// Records that a lane handles before it commits: its decisions have to fit a batch.
pub(crate) const RUN_RECORDS_MAX: usize = 16_384;
/// Results of claims and positions of redriven dead letters that a lane records before it commits, for
/// the same reason.
pub(crate) const RUN_DETAILS_MAX: usize = 8192;
/// Results of claims that are recorded for one call. Replays and rebuilds recompute further ones.
pub(crate) const CLAIMS_RECORDED_MAX: usize = 1024;
/// Records of a lane that are marked in flight at once. After a crash, they are retried one by one.
pub(crate) const IN_FLIGHT_RECORDS_MAX: usize = 256;
/// Commits of a lane that are in flight at once.
pub(crate) const COMMITS_AHEAD_MAX: usize = 4;
/// Parked records that a lane fetches in one run.
pub(crate) const DUE_RECORDS_MAX: usize = 1024;
/// Batches that a lane reads for them. Each is a read of its own, which the next run may have to repeat.
pub(crate) const DUE_BATCHES_MAX: usize = 64;
/// Redrive requests that wait for a lane.
pub(crate) const REDRIVES_MAX: usize = 4;
/// How long a lane handles records before it commits.
pub(crate) const RUN_TIME_MAX: Duration = Duration::from_millis(20);
/// The same limit while workers are contended. Long enough to amortize the commit.
pub(crate) const SHARED_RUN_TIME_MAX: Duration = Duration::from_millis(2);
/// Bytes of outputs, dead letters, module state and claims that a lane collects before it commits.
pub(crate) const RUN_BYTES_MAX: usize = 2 << 20;
/// Batches of outputs and dead letters that a lane collects before it commits.
pub(crate) const RUN_BATCHES_MAX: usize = 1000;
/// Consecutive records that a deployment's module may fail on before the deployment is paused.
pub(crate) const BROKEN_RECORDS_MAX: u32 = 20;
/// Requests to pause such a deployment that may wait.
pub(crate) const ALARMS_MAX: usize = 64;
/// Bytes that a lane reads at once.
pub(crate) const READ_BYTES_MAX: usize = 1 << 20;

/// Bytes of module state that one call may change: keys, values, and 128 for each.
pub(crate) const STATE_CALL_BYTES_MAX: usize = 2 << 20;
/// Reads of the state's disk cache per call. Their time does not count towards the call's deadline.
pub(crate) const STATE_CALL_DISK_READS_MAX: u64 = 20_000;
/// Bytes of entries after which a module's scan ends.
pub(crate) const SCAN_PAGE_BYTES: usize = 1 << 20;
/// Bytes of the index by due time that a lane keeps in memory for each clock.
pub(crate) const DUE_WINDOW_BYTES: usize = 1 << 20;
/// Bytes of the index that a lane keeps for due entries whose keys are parked. Then new records wait.
pub(crate) const DUE_HELD_BYTES: usize = 4 << 20;
/// Timers in a row that may each set the next to a time that has already passed.
pub(crate) const TIMER_DEPTH_MAX: u32 = 65_536;
/// Such timers are not counted if, at their interval, they would reach the clock within this many steps.
pub(crate) const TIMER_CATCH_UP_MAX: u64 = 1 << 24;
/// An event time that is further ahead of its append time moves no watermark, in milliseconds.
pub(crate) const EVENT_TIME_AHEAD_MS: u64 = 60_000;
/// How often a lane checks for idle partitions and upstream watermarks, and for new table records.
pub(crate) const WATERMARK_CHECK: Duration = Duration::from_millis(100);
pub(crate) const TABLE_CHECK: Duration = Duration::from_secs(1);
/// While all partitions are idle, the steps in which a watermark is committed for downstream lanes, in
/// milliseconds.
pub(crate) const IDLE_WATERMARK_STEP_MS: u64 = 1000;
/// Upstream watermarks that a lane keeps for each partition until it has read up to them.
pub(crate) const UPSTREAM_MARKS_MAX: usize = 256;
/// Records, and their approximate bytes, that one batch call passes to a module.
pub(crate) const BATCH_CALL_RECORDS_MAX: usize = 64;
pub(crate) const BATCH_CALL_BYTES: usize = 32 << 10;
/// Keys that a deployment may have claimed within its window, with those of records in flight: 236 MB.
pub(crate) const CLAIMS_MAX: usize = 10_800_000;
/// Keys that one call may claim, in bytes, with 64 for each.
pub(crate) const CLAIMS_CALL_BYTES_MAX: usize = 1 << 20;
/// Claims read from disk per record, to report the holder of a key to the module.
pub(crate) const CLAIMS_READ_MAX: usize = 16 << 10;
/// Claims that expire at once.
pub(crate) const EXPIRE_MAX: usize = 4096;
/// How often an idle lane removes expired claims.
pub(crate) const EXPIRE_EVERY: Duration = Duration::from_secs(60);
/// Bytes of keys and values in a page of module state, without the last one.
pub(crate) const STATE_PAGE_BYTES_MAX: usize = 1 << 20;
/// Pages of module state, each on a blocking thread, and outcomes of awaited records that a shard reads at once.
pub(crate) const STATE_QUERIES_MAX: usize = 8;
/// How long a query waits for module state that is being loaded or rebuilt.
pub(crate) const STATE_READY_WAIT: Duration = Duration::from_secs(3);
/// Requests that may wait for one deployment to process a record.
pub(crate) const STATE_WAITERS_MAX: usize = 1024;

/// Bytes of outputs of all routers and copies of all bindings for one batch.
pub(crate) const ROUTE_BYTES_MAX: usize = 4 << 20;
/// Bytes of a record that is alone in its commit, with its copies. The rest of the commit is left for its
/// table, the headers of its batches, and cursors.
pub(crate) const LONE_RECORD_BYTES_MAX: usize = COMMIT_BYTES_MAX - (1 << 20);
/// Copies of one record. Each may be an append, and the rest are left for cursors, module state and decisions.
pub(crate) const RECORD_COPIES_MAX: usize = logmill_model::limits::APPENDS_MAX - 96;
/// Bindings in a row that a record may pass in one commit. Celery's delayed delivery chains 28 exchanges.
pub(crate) const ROUTE_DEPTH_MAX: u8 = 32;
/// Time that all routers together may take for one batch.
pub(crate) const ROUTE_TIME_MAX: Duration = Duration::from_secs(10);
/// Modules that a record may have passed through for another one to handle it.
pub(crate) const HOPS_MAX: u8 = logmill_state::limits::HOPS_MAX;
/// Idle instances that a router keeps.
pub(crate) const ROUTER_INSTANCES_MAX: usize = 8;

/// Worker threads of a pool, beyond one per core: guests that are paused within a call.
pub(crate) const WORKERS_MAX: usize = 1024;
/// A job that has computed for longer continues with a lower priority.
pub(crate) const SLOW_JOB: Duration = Duration::from_millis(50);
/// The niceness of consumers, which are less latency-sensitive than acks.
pub(crate) const CONSUMER_NICENESS: i32 = 5;

/// Bytes of log lines kept for each deployment.
pub(crate) const MODULE_LOG_BYTES_MAX: usize = 1 << 20;
/// Bytes of the texts of failed attempts kept for each deployment.
pub(crate) const RECENT_FAILURES_BYTES_MAX: usize = 256 << 10;

/// Concurrent runs of one deployment, over all its lanes.
pub(crate) const RUNS_MAX: usize = 8;
/// How long a shutdown waits for lanes to settle the records in flight.
pub(crate) const LANES_SETTLE_MAX: Duration = Duration::from_secs(4);
/// How long a shutdown waits for a deploy in progress.
pub(crate) const CONTROL_WAIT_MAX: Duration = Duration::from_secs(2);
/// Batches at once that one router handles, or that are read from disk for one filter.
pub(crate) const BATCHES_MAX: usize = 4;
/// How long a filter may occupy a worker before it yields.
pub(crate) const FILTER_TIME_MAX: Duration = Duration::from_millis(20);
/// Bytes of matching batches that a filter collects before they are served; a single batch may be larger.
pub(crate) const FILTER_BYTES_MAX: usize = 1 << 20;
/// Matches on one page of a search.
pub(crate) const SEARCH_MATCHES_MAX: usize = 50;
/// Records that a search scans for one page.
pub(crate) const SEARCH_RECORDS_MAX: u64 = 200_000;
/// Bytes of keys, values and headers that a search scans for one page.
pub(crate) const SEARCH_BYTES_MAX: u64 = 64 << 20;
/// Time after which a search starts no more reads for a page.
pub(crate) const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);
/// Size of an expression, in bytes. The whole subscribe request is limited to 4 KiB.
pub(crate) const EXPRESSION_BYTES_MAX: usize = 3 << 10;
/// How deeply an expression may be nested.
pub(crate) const EXPRESSION_DEPTH_MAX: usize = 48;
/// CPU time that an expression may take for one record.
pub(crate) const EXPRESSION_TIME_MAX: Duration = Duration::from_millis(5);
/// Modules whose `init` is tried at once.
pub(crate) const INITS_MAX: usize = 32;
/// Versions that are kept of a deployment, with the active one.
pub(crate) const VERSIONS_MAX: usize = 20;
/// How long an uploaded module is kept without being deployed.
pub(crate) const UPLOAD_KEPT: Duration = Duration::from_secs(3600);
/// The same for a module found at the start, whose client the restart may have interrupted.
pub(crate) const FOUND_KEPT: Duration = Duration::from_secs(60);
/// Unused compiled modules that stay in memory, and how long.
pub(crate) const COMPILED_MODULES_MAX: usize = 8;
pub(crate) const COMPILED_KEPT: Duration = Duration::from_secs(30);
/// Interval between scans for unused modules.
pub(crate) const UNUSED_MODULES_EVERY: Duration = Duration::from_secs(15);

/// Bytes of a deployment's decisions that a trace reads: some millions of decisions.
pub(crate) const TRACE_BYTES_MAX: usize = 64 << 20;
/// Bytes of decisions that it reads at once.
pub(crate) const TRACE_READ_BYTES: usize = 1 << 20;
/// How many requests a trace sends to other shards.
pub(crate) const TRACE_REQUESTS_MAX: usize = 256;
/// How many equal records of one commit a trace finds in another shard.
pub(crate) const TRACE_EQUAL_MAX: u64 = 1000;
/// How many partitions of topics a trace searches for the time of a commit.
pub(crate) const TRACE_PARTITIONS_MAX: usize = 256;
/// How long before the arrival of a record a trace looks for its commit, if it cannot find that time.
pub(crate) const TRACE_FORWARD_DELAY_MS: u64 = 10_000;
/// How long before its commit a trace begins to look for a forwarded record, since clocks differ.
pub(crate) const TRACE_CLOCK_SKEW_MS: u64 = 1000;

/// Bytes of uncompressed batches that one request for a timeline searches.
pub(crate) const TIMELINE_BYTES_MAX: usize = 256 << 20;
/// The time that it searches.
pub(crate) const TIMELINE_TIME_MAX: Duration = Duration::from_secs(10);
/// Bytes that it reads at once to look up the key of a record.
pub(crate) const TIMELINE_READ_BYTES: usize = 64 << 10;
/// Events that it holds. A page has all events of its oldest millisecond, up to this number.
pub(crate) const TIMELINE_EVENTS_HELD_MAX: usize = 4000;
/// Positions of records with the key after which it looks up no more records.
pub(crate) const TIMELINE_KEYED_RECORDS_MAX: usize = 500_000;
/// Bytes of earlier state that it then searches for replaced values.
pub(crate) const TIMELINE_EARLIER_BYTES_MAX: usize = 32 << 20;
/// The time for that, and again for looking up the writers of its records.
pub(crate) const TIMELINE_LOOKUP_TIME_MAX: Duration = Duration::from_secs(3);

const _: () = assert!(TIMELINE_EVENTS_HELD_MAX > logmill_wire::TimelineQuery::EVENTS_MAX as usize);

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
/// Bytes of delayed records that are read at once.
pub(crate) const SCHEDULE_READ_BYTES: usize = 256 << 10;
/// Maximum interval between clock checks, since the clock may be adjusted.
pub(crate) const SCHEDULE_CHECK: Duration = Duration::from_millis(500);
/// Retry delay for a topic that rejects delayed records, in milliseconds.
pub(crate) const SCHEDULE_RETRY_MS: u64 = 1000;
/// Retry delay for a single rejected or unreadable record, in milliseconds.
pub(crate) const SCHEDULE_SKIP_MS: u64 = 60_000;
/// Cron entries, and the bytes of the record of each.
pub(crate) const CRONS_MAX: usize = 1000;
pub(crate) const CRON_RECORD_BYTES_MAX: usize = 16 << 10;

/// Bytes and batches that a forwarder sends at once. One batch may exceed the bytes.
pub(crate) const FORWARD_BYTES_MAX: usize = 2 << 20;
pub(crate) const FORWARD_BATCHES_MAX: usize = 1000;

/// How long a forwarder waits after a failure.
pub(crate) const FORWARD_RETRY_WAIT: Duration = Duration::from_millis(200);

/// How often a forwarder removes acknowledged records, and repeats an unchanged watermark.
pub(crate) const FORWARD_UPDATE_EVERY: Duration = Duration::from_secs(1);

/// How long a change of a spread topic or deployment waits for the other shards.
pub(crate) const REPLICATION_WAIT: Duration = Duration::from_secs(20);

/// How long the controller shard holds a request for newer definitions.
pub(crate) const REPLICATION_POLL: Duration = Duration::from_secs(5);

/// How often the shards of a stream module exchange the activity of their lanes.
pub(crate) const LANE_REPORT_EVERY: Duration = Duration::from_millis(500);

/// How long a lane waits before it retries after an error outside of its module.
pub(crate) const LANE_RETRY_WAIT: Duration = Duration::from_millis(500);

const _: () = assert!(RUNS_MAX < WORKERS_MAX);
const _: () = assert!(RUN_BYTES_MAX * 2 < COMMIT_BYTES_MAX);
// A run of one record can hold all that its call may write and change.
const _: () = assert!(
    logmill_wasm::Limits::OUTPUT_BYTES as usize + STATE_CALL_BYTES_MAX + CLAIMS_CALL_BYTES_MAX
        < COMMIT_BYTES_MAX
);
const _: () = assert!(STATE_VALUE_BYTES_MAX + STATE_KEY_BYTES_MAX + 128 < STATE_CALL_BYTES_MAX);

/// Partitions of the sources, tables and timers topic of a stream module. Their cursors are created in one batch.
pub(crate) const STREAM_PARTITIONS_MAX: u32 = 10_000;

/// Largest batch, in records, that is inspected inline instead of on another thread.
pub(crate) const INLINE_RECORDS_MAX: u32 = 512;
/// Records whose recorded outcomes a replay has in memory: 2.6 MB.
pub(crate) const REPLAY_CHUNK: u64 = 1 << 16;
/// Bytes of other records' decisions that a replay reads before it considers an outcome lost.
pub(crate) const REPLAY_LOOK_AHEAD_BYTES: usize = 16 << 20;
/// Bytes that a replay reads ahead in each partition.
pub(crate) const REPLAY_READ_BYTES: usize = 256 << 10;
/// Bytes of changes that a replay collects before it applies them to its copy of the state.
pub(crate) const REPLAY_CHANGES_BYTES: usize = 1 << 20;
/// Redriven dead letters whose positions a replay has in memory: 6 MB.
pub(crate) const REPLAY_REDRIVEN_MAX: usize = 1 << 16;
/// Memory for the keys that a replayed version has changed in records whose retry or redrive is still to come.
pub(crate) const REPLAY_AHEAD_BYTES_MAX: usize = 64 << 20;
/// How often a replay commits its progress.
pub(crate) const REPLAY_COMMIT_EVERY: Duration = Duration::from_secs(1);
/// Differences that are kept of a replay.
pub(crate) const REPLAY_DIFFERENCES_MAX: usize = 1000;
/// Bytes of the outputs in them, of one replay.
pub(crate) const REPLAY_DIFFERENCES_BYTES_MAX: usize = 4 << 20;
/// Bytes of outputs that are kept of a record whose outcome differs, before and after each.
pub(crate) const REPLAY_OUTPUTS_BYTES_MAX: usize = 32 << 10;
/// Finished replays that are retained.
pub(crate) const REPLAYS_KEPT: usize = 20;
/// Replays that run at once.
pub(crate) const REPLAYS_RUNNING_MAX: usize = 16;

/// Rebuilds of a shard that run or await confirmation. Each has a thread and a copy of the state.
pub(crate) const REBUILDS_MAX: usize = 2;
/// Rebuilds that a shard remembers, including those that have ended.
pub(crate) const REBUILDS_KEPT: usize = 16;
/// How long the result of a rebuild awaits confirmation.
pub(crate) const REBUILD_CONFIRM_WAIT: Duration = Duration::from_secs(15 * 60);
/// How often a rebuild checks that its deployment is unchanged.
pub(crate) const REBUILD_CHECK_EVERY: Duration = Duration::from_secs(1);
/// How often a confirmed rebuild catches up with the running lanes before it stops them, at most.
pub(crate) const REBUILD_ROUNDS_MAX: usize = 4;
/// It stops them earlier after a round with at most this many records.
pub(crate) const REBUILD_LAST_ROUND_RECORDS: u64 = 1000;
/// Differences that are kept of a rebuild.
pub(crate) const REBUILD_EXAMPLES_MAX: usize = 20;
/// Bytes that are kept of each value in them.
pub(crate) const REBUILD_EXAMPLE_BYTES: usize = 1024;
/// Keys that are compared, staged or swapped at once.
pub(crate) const SWAP_PAGE_KEYS: usize = 1024;
/// The size at which such a page ends.
pub(crate) const SWAP_PAGE_BYTES: usize = 512 << 10;

/// Maximum size of a transaction's partitions and pending offsets, in bytes.
pub(crate) const TRANSACTION_BYTES_MAX: usize = 1024 * 1024;
/// Memory for all transactional IDs, in bytes.
pub(crate) const TRANSACTIONS_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The transactional producers without an open transaction that a shard remembers after a cleanup.
pub(crate) const IDLE_PARTICIPANTS_MAX: usize = if cfg!(test) { 8 } else { 32_768 };
/// Maximum aborted ranges of a shard. Each takes up to 64 bytes until its records are removed.
pub(crate) const ABORTED_RANGES_MAX: usize = if cfg!(test) { 8 } else { 1_000_000 };
/// The bit that marks the producer ID of a transactional ID, which every shard can thus recognize.
pub(crate) const TRANSACTIONAL_PRODUCER: u64 = 1 << 52;
