//! The limits of lanes, queues, modules and outgoing requests.

use std::time::Duration;

use logmill_model::limits::{
    CALL_OUTPUT_BYTES_MAX, COMMIT_BYTES, COMMIT_BYTES_MAX, RECORD_BYTES_MAX, STATE_KEY_BYTES_MAX,
    STATE_VALUE_BYTES_MAX, VALUE_BYTES_MAX,
};
use logmill_model::{HttpCall, HttpLimits};

/// Instances that are cached between calls. Each uses about four of the process's 65,530 memory
/// mappings, and 4 GiB of its 128 TiB of addresses.
pub(crate) const INSTANCES_MAX: u64 = 4096;
/// Cached instances use at most 1/N of the machine's memory.
pub(crate) const INSTANCES_MEMORY_PART: u64 = 4;
/// Different modules that are loaded. Each uses a few memory mappings and a file descriptor.
pub(crate) const LOADED_MODULES_MAX: u64 = 4096;
/// Their code uses at most 1/N of the machine's memory.
pub(crate) const CODE_MEMORY_PART: u64 = 4;
/// Running jobs share 1/N of the machine's memory for the growth of their instances: those of
/// consumers, and those of routers and filters.
pub(crate) const GROWTH_MEMORY_PARTS: [u64; 2] = [4, 8];
/// Half of that is reserved for jobs that grow by at most this many bytes, which is the default
/// limit.
pub(crate) const GROWTH_ORDINARY_BYTES: u64 = 64 << 20;
/// The growth for which a job never waits, in bytes. The number of workers bounds the total.
pub(crate) const GROWTH_FREE_BYTES: u64 = 4 << 20;
/// A queue with records but no workers is reported after this time, in milliseconds.
pub(crate) const QUEUE_ABANDONED_AFTER_MS: u64 = 60_000;
/// Records and acks that a queue's lane handles for one commit: their changes must fit one batch.
pub(crate) const QUEUE_STEP_MAX: usize = 2000;
/// New records that a queue scans per receive. Those whose key is leased elsewhere are parked.
pub(crate) const QUEUE_SCAN_MAX: usize = 2000;
/// To complete a key run, a queue parks records of other keys only while fewer are parked or
/// leased.
pub(crate) const QUEUE_PASSED_OVER_MAX: u64 = 1000;
/// The new records that precede a retry at
/// [`BehindNext`](crate::queues::RetryPosition::BehindNext).
pub(crate) const QUEUE_RECORDS_BEFORE_RETRY_MAX: u64 = 100;
/// The key runs of new records that may precede a retry, if they were waiting before it was due.
pub(crate) const QUEUE_RUNS_BEFORE_RETRY_MAX: u32 = 10;
/// The minimum time between two sweeps of a queue's backlog for expired and removed records, in
/// milliseconds.
pub(crate) const QUEUE_SWEEP_MS_MIN: u64 = 50;
/// The maximum time between two sweeps of a queue's backlog while the lane has work left, in
/// milliseconds.
pub(crate) const QUEUE_SWEEP_MS_MAX: u64 = 1000;
/// Records that one such check reads to learn when they expire, in bytes. One batch may exceed it.
pub const QUEUE_SWEEP_BYTES: usize = 4 << 20;
/// How long dispatch waits for the next request of a session that has received records and has
/// credit left.
pub(crate) const QUEUE_DISPATCH_WAIT: Duration = Duration::from_millis(50);
/// Spans that a queue's lane keeps open for leased records. Beyond that, those of the oldest
/// records are dropped.
pub(crate) const QUEUE_SPANS_MAX: usize = 16_384;
/// Requests that wait for a queue's lane.
pub(crate) const QUEUE_REQUESTS_MAX: usize = 256;
/// How long a failed record that its route cannot take stays in its queue until it is due again, in
/// milliseconds.
pub(crate) const QUEUE_UNROUTABLE_MS: u64 = 60_000;
/// Dead letters of a queue that may wait for its next commit, in bytes.
pub(crate) const QUEUE_WRITES_BYTES: usize = 2 << 20;

/// Concurrent requests to one host, across all deployments.
pub(crate) const HOST_REQUESTS_MAX: usize = HttpLimits::CONCURRENCY_MAX as usize;
/// Records of one lane that a sender holds at once.
pub(crate) const SENDS_MAX: usize = 2 * HOST_REQUESTS_MAX;
/// Bytes of records that a sender takes at once; a single one may have more.
pub(crate) const SENDING_BYTES_MAX: usize = 1 << 20;
/// The size of all records that are being sent, in KiB.
pub(crate) const SENDING_KIB_MAX: u32 = 64 << 10;
/// One sender's quota of that total, so that a slow receiver cannot starve others. A larger record
/// takes all of it.
pub(crate) const SENDER_KIB_MAX: u32 = SENDING_KIB_MAX / 8;
/// How long a probe of a host may go without a result before another is sent, in milliseconds.
pub(crate) const PROBE_MS_MAX: u64 = HttpLimits::TIMEOUT_MS_DEFAULT;
/// A request's timeout grows by one second for each multiple of this in its body, so a link of 1
/// Mbit/s suffices for any record. A lower rate would let slow receivers hold the senders' shared
/// memory and permits for longer.
pub(crate) const SEND_BYTES_PER_SECOND_MIN: usize = 128 << 10;
/// Bytes of a response that are read to explain a failure.
pub(crate) const RESPONSE_QUOTED_BYTES_MAX: usize = 1024;
/// Initial and maximum backoff for a module's failed request, in milliseconds.
pub(crate) const REQUEST_BACKOFF_MS: (u64, u64) = (1_000, 3_600_000);
/// A sender's lease lasts for the timeout of a request and this many milliseconds, in which the
/// request waits for the permits of its host and uploads its body.
pub(crate) const SEND_LEASE_MARGIN_MS: u64 = 570_000;
/// Consecutive failures that open a host's circuit breaker.
pub(crate) const BREAKER_FAILURES: u32 = 5;
/// Initial and maximum time that the circuit breaker stays open, in milliseconds.
pub(crate) const BREAKER_MS: std::ops::RangeInclusive<u64> = 1_000..=60_000;
/// Initial wait of an untried record after a probe that its own record may have failed, in
/// milliseconds.
pub(crate) const BREAKER_UNTRIED_MS: u64 = 250;
/// That wait doubles each time that this many untried records have failed as probes.
pub(crate) const BREAKER_UNTRIED_PROBES: u32 = 16;

/// Records that a lane handles before it commits: its decisions have to fit a batch.
pub const RUN_RECORDS_MAX: usize = 16_384;
/// Results of claims, positions of dead letters and details of outputs that a lane records before
/// it commits, for the same reason.
pub(crate) const RUN_DETAILS_MAX: usize = 8192;
/// Results of claims that are recorded for one call. Replays recompute further ones.
pub(crate) const CLAIMS_RECORDED_MAX: usize = 1024;
/// Records of a lane that are marked in flight at once. After a crash, they are retried one by one.
pub(crate) const IN_FLIGHT_RECORDS_MAX: usize = 256;
/// Commits of a lane that are in flight at once.
pub(crate) const COMMITS_AHEAD_MAX: usize = 4;
/// Parked records that a lane fetches in one run.
pub(crate) const DUE_RECORDS_MAX: usize = 1024;
/// Batches that a lane reads for them. Each is a read of its own, which the next run may have to
/// repeat.
pub(crate) const DUE_BATCHES_MAX: usize = 64;
/// Redrive requests that wait for a lane.
pub(crate) const REDRIVES_MAX: usize = 4;
/// How long a lane handles records before it commits.
pub(crate) const RUN_TIME_MAX: Duration = Duration::from_millis(20);
/// The same limit while another deployment, or a lane without a backlog, waits for a worker.
pub(crate) const SHARED_RUN_TIME_MAX: Duration = Duration::from_millis(2);
/// Bytes of outputs, dead letters, module state and claims that a lane collects before it commits.
pub const RUN_BYTES_MAX: usize = 2 << 20;
/// The usual size of a full batch of those outputs.
pub(crate) const RUN_BATCH_BYTES: usize = 64 << 10;
/// Batches of outputs and dead letters that a lane collects before it commits.
pub(crate) const RUN_BATCHES_MAX: usize = 1000;
/// Consecutive records that a deployment's module may fail on before the deployment is paused.
pub(crate) const BROKEN_RECORDS_MAX: u32 = 20;
/// Bytes that a lane reads at once.
pub const READ_BYTES_MAX: usize = 1 << 20;

/// Bytes of module state that one call may change: keys, values, and 128 for each.
pub(crate) const STATE_CALL_BYTES_MAX: usize = 2 << 20;
/// Reads of the state's disk cache per call. Their time does not count towards the call's deadline.
pub(crate) const STATE_CALL_DISK_READS_MAX: u64 = 20_000;
/// Memory by which a lane's state table grows until the keys with durable values are evicted.
pub(crate) const STATE_TABLE_BYTES: usize = 12 << 20;
/// Memory of the largest state table that a lane keeps while it has no run and no commit in flight.
pub(crate) const STATE_TABLE_IDLE_BYTES: usize = 256 << 10;
/// Bytes of entries after which a module's scan ends.
pub(crate) const SCAN_PAGE_BYTES: usize = 1 << 20;
/// Bytes of the index by due time that a lane keeps in memory for each clock.
pub(crate) const DUE_WINDOW_BYTES: usize = 1 << 20;
/// Bytes of due entries that one run sets aside behind parked records, and that a replay does to
/// find those of one key.
pub(crate) const DUE_HELD_BYTES: usize = 4 << 20;
/// Timers in a row that may each set the next to a time that has already passed.
pub(crate) const TIMER_DEPTH_MAX: u32 = 65_536;
/// Such timers are not counted if, at their interval, they would reach the clock within this many
/// steps.
pub(crate) const TIMER_CATCH_UP_MAX: u64 = 1 << 24;
/// An event time that is further ahead of its append time moves no watermark, in milliseconds.
pub(crate) const EVENT_TIME_AHEAD_MS: u64 = 60_000;
/// The least time between two looks at the watermarks of other lanes, which may change with each of
/// their commits.
pub const WATERMARK_DELAY: Duration = Duration::from_millis(100);
/// The least time between two copies of table records, unless a record needs them.
pub const TABLE_DELAY: Duration = Duration::from_secs(1);
/// The least step in which an idle lane commits its watermark for lanes that wait for it, in
/// milliseconds.
pub(crate) const IDLE_WATERMARK_STEP_MS: u64 = 1000;
/// Keys that one call may claim, in bytes, with 64 for each.
pub const CLAIMS_CALL_BYTES_MAX: usize = 1 << 20;
/// Requests that may wait for one deployment to process a record.
pub(crate) const STATE_WAITERS_MAX: usize = 1024;

/// The most bytes and appends of a commit whose copies are not deferred. The rest of the commit is
/// left for its table, the headers of its batches, cursors and decisions.
pub(crate) const ATOMIC_BYTES_MAX: usize = COMMIT_BYTES - (1 << 20);
pub(crate) const ATOMIC_APPENDS_MAX: usize = logmill_model::limits::APPENDS_MAX - 96;
/// Copies after which a commit takes those of no further record. Each may need 50 bytes until it is
/// sequenced.
pub(crate) const COPIES_MAX: usize = 1 << 21;
/// CPU time after which the routers, or the bindings, begin no further record of a batch.
pub(crate) const ROUTE_TIME_MAX: Duration = Duration::from_secs(10);
/// Idle instances that a version of a router or a consumer keeps.
pub(crate) const IDLE_INSTANCES_MAX: usize = RUNS_MAX;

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
/// How long a filter may occupy a worker before it yields.
pub const FILTER_TIME_MAX: Duration = Duration::from_millis(20);
/// Modules whose `init` is tried at once.
pub(crate) const INITS_MAX: usize = 32;
/// How long an uploaded module is kept without being deployed.
pub(crate) const UPLOAD_KEPT: Duration = Duration::from_secs(3600);
/// The same for a module found at the start, whose client the restart may have interrupted.
pub(crate) const FOUND_KEPT: Duration = Duration::from_secs(60);
/// Unused compiled modules that stay in memory, and how long.
pub(crate) const COMPILED_MODULES_MAX: usize = 8;
pub(crate) const COMPILED_KEPT: Duration = Duration::from_secs(30);

/// The longest timer of a lane. A due time may be too far away for one.
pub(crate) const SLEEP_MAX: Duration = Duration::from_secs(86_400);

/// How often the shards of a stream module exchange the activity of their lanes.
pub(crate) const LANE_REPORT_EVERY: Duration = Duration::from_millis(500);

/// How long a lane waits before it retries after an error outside of its module.
pub const LANE_RETRY_WAIT: Duration = Duration::from_millis(500);

/// The records of one lane that may wait for HTTP calls. Later records stay in the log.
pub(crate) const CALLING_RECORDS_MAX: usize = 1000;
/// A lane that has reached that limit reads new records again once only this many wait.
pub(crate) const CALLING_RECORDS_RESUME: usize = 750;
/// How much a lane with waiting calls reads of its sources at once, in bytes. It could not use a
/// full read.
pub(crate) const CALLING_READ_BYTES_MAX: usize = READ_BYTES_MAX / 16;
/// The results of calls that may wait for the lanes of one deployment, in bytes. Beyond that, only
/// the first call of each partition is sent.
pub(crate) const CALL_RESULTS_BYTES_MAX: usize = 32 << 20;
/// The large responses that the calls of one deployment read at once.
pub(crate) const CALL_LARGE_BODIES_MAX: usize = 4;
/// The due calls among which a sender looks for the best probe of a host that is down.
pub(crate) const CALL_PROBE_CANDIDATES_MAX: usize = 256;
/// The longest `retry-after` that a call obeys, in milliseconds. Its key or its partition waits
/// meanwhile.
pub(crate) const CALL_RETRY_AFTER_MS_MAX: u64 = 3_600_000;
/// How much of a call's method and URL is kept for operators, in bytes.
pub(crate) const CALL_LINE_BYTES_MAX: usize = 200;
/// How long an idle lane keeps obsolete call histories, in case a later run can delete them without
/// a commit of its own.
pub(crate) const OBSOLETE_HISTORIES_DELAY: Duration = Duration::from_secs(1);
/// The obsolete call histories that one run deletes. It exceeds the records that one run can
/// finish, so deletion keeps up.
pub(crate) const OBSOLETE_HISTORIES_PER_RUN: usize = DUE_RECORDS_MAX + 1;
/// The least time between two searches for the call histories of closed dead letters.
pub(crate) const CALL_SWEEP_EVERY: Duration = Duration::from_secs(60);
/// The call histories that such a search reads at once.
pub(crate) const CALL_SWEEP_PAGE: usize = 256;

const _: () = assert!(logmill_model::limits::BATCH_BYTES_MAX >> 10 < SENDING_KIB_MAX as usize);
const _: () = assert!(RUNS_MAX < WORKERS_MAX);
const _: () = assert!(RUN_BYTES_MAX * 2 < COMMIT_BYTES);
// A run of one record can hold all that its call may write and change.
const _: () = assert!(
    CALL_OUTPUT_BYTES_MAX + STATE_CALL_BYTES_MAX + CLAIMS_CALL_BYTES_MAX < COMMIT_BYTES_MAX
);
// It can also hold the record's copy, the request of a call and the rows that precede it.
const _: () = assert!(
    RECORD_BYTES_MAX
        + VALUE_BYTES_MAX
        + HttpCall::HEAD_BYTES_MAX
        + HttpCall::ROWS_BYTES_MAX
        + RUN_BYTES_MAX
        < COMMIT_BYTES_MAX
);
const _: () = assert!(STATE_VALUE_BYTES_MAX + STATE_KEY_BYTES_MAX + 128 < STATE_CALL_BYTES_MAX);

/// Largest batch, in records, that is inspected inline instead of on another thread.
pub(crate) const INLINE_RECORDS_MAX: u32 = 512;

/// How often at most a stream module asks other shards for their records in transit.
pub(crate) const TRANSIT_CHECK: Duration = Duration::from_millis(50);
/// How long its records wait for their responses, and when a request is repeated.
pub(crate) const TRANSIT_WAIT: Duration = Duration::from_secs(1);
pub(crate) const TRANSIT_DEADLINE: Duration = Duration::from_secs(3);
/// A timer that has waited this long for another shard is reported, in milliseconds.
pub(crate) const TRANSIT_REPORTED_MS: u64 = 3000;
