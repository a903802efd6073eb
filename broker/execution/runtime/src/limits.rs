//! The limits of lanes, queues, modules and outgoing HTTP requests.
//!
//! - A *run* is a sequence of records that a module's lane handles on one thread, and commits
//!   together.
//! - An *invocation* passes one record or timer to a module, and an *HTTP call* is a request whose
//!   response the module waits for.
//! - A *job* is a piece of work on one of the *worker* threads that run modules.
//! - A *sender* delivers the HTTP requests of a webhook or a module. A *probe* is a single request
//!   that tests a failing host.
//! - An *entry* is a named value in a stream module's state. It can have a due time, at which it
//!   fires as a timer or expires.
//! - In the limits of queues, a *worker* is instead a client that receives the queue's records.

use std::time::Duration;

use logmill_model::limits::{
    CALL_OUTPUT_BYTES_MAX, COMMIT_BYTES, COMMIT_BYTES_MAX, RECORD_BYTES_MAX, STATE_KEY_BYTES_MAX,
    STATE_VALUE_BYTES_MAX, VALUE_BYTES_MAX,
};
use logmill_model::{HttpCall, HttpLimits};

/// The maximum number of module instances that are cached between jobs. Each uses about four of the
/// process's 65,530 memory mappings, and 4 GiB of its 128 TiB of addresses.
pub(crate) const INSTANCES_MAX: u64 = 4096;
/// Cached module instances use at most the machine's memory divided by this number.
pub(crate) const INSTANCES_MEMORY_PART: u64 = 4;
/// The maximum number of different modules that are loaded. Each uses a few memory mappings and a
/// file descriptor.
pub(crate) const LOADED_MODULES_MAX: u64 = 4096;
/// The code of the loaded modules uses at most the machine's memory divided by this number.
pub(crate) const CODE_MEMORY_PART: u64 = 4;
/// The instances of consumer modules may together grow, during their jobs, by the machine's memory
/// divided by this number.
pub(crate) const CONSUMER_GROWTH_MEMORY_PART: u64 = 4;
/// The instances of routers and filters may together grow, during their jobs, by the machine's
/// memory divided by this number.
pub(crate) const FRONT_GROWTH_MEMORY_PART: u64 = 8;
/// Half of the memory for the growth of module instances is reserved for jobs that grow by at most
/// this many bytes, which is a module's default memory limit.
pub(crate) const GROWTH_ORDINARY_BYTES: u64 = 64 << 20;
/// The number of bytes by which a job's instances may grow without ever waiting for memory. The
/// number of workers bounds the total.
pub(crate) const GROWTH_FREE_BYTES: u64 = 4 << 20;

/// A queue that has records is reported as abandoned if no worker has polled it for this long, in
/// milliseconds.
pub(crate) const QUEUE_ABANDONED_AFTER_MS: u64 = 60_000;
/// The maximum number of requests, records and acks that a queue's lane handles for one commit, so
/// that their changes fit in one batch.
pub(crate) const QUEUE_STEP_MAX: usize = 2000;
/// The maximum number of new records that a queue's lane examines for one receive. It parks those
/// whose key is leased to another worker.
pub(crate) const QUEUE_SCAN_MAX: usize = 2000;
/// To lease consecutive records of one key together, a queue parks the records of other keys in
/// between only while fewer than this many records are parked or leased.
pub(crate) const QUEUE_PASSED_OVER_MAX: u64 = 1000;
/// The maximum number of new records that go ahead of a record that is retried at
/// [`BehindNext`](crate::queues::RetryPosition::BehindNext).
pub(crate) const QUEUE_RECORDS_BEFORE_RETRY_MAX: u64 = 100;
/// When a queue leases consecutive records of a key together, the maximum number of such groups of
/// new records that go ahead of a due retry because they have waited longer.
pub(crate) const QUEUE_RUNS_BEFORE_RETRY_MAX: u32 = 10;
/// The minimum time between two *sweeps*, in which a queue's lane searches its backlog for expired
/// and removed records, in milliseconds.
pub(crate) const QUEUE_SWEEP_MS_MIN: u64 = 50;
/// The maximum time between two searches of a queue's backlog for expired and removed records while
/// the lane has work left, in milliseconds.
pub(crate) const QUEUE_SWEEP_MS_MAX: u64 = 1000;
/// The bytes of records that one search of a queue's backlog for expired records reads, to learn
/// when they expire. One batch may exceed it.
pub const QUEUE_SWEEP_BYTES: usize = 4 << 20;
/// How long a queue's lane waits for the next request of a session that has just received fewer
/// records than it requested, before it dispatches records to other sessions.
pub(crate) const QUEUE_DISPATCH_WAIT: Duration = Duration::from_millis(50);
/// The maximum number of tracing spans that a queue's lane keeps open for leased records. Beyond
/// that, the spans of the oldest records are dropped.
pub(crate) const QUEUE_SPANS_MAX: usize = 16_384;
/// The maximum number of workers' requests that wait for a queue's lane.
pub(crate) const QUEUE_REQUESTS_MAX: usize = 256;
/// How long a failed record stays in its queue before it is due again if the queue's route, which
/// replaces its dead-letter topic, cannot take that record. In milliseconds.
pub(crate) const QUEUE_UNROUTABLE_MS: u64 = 60_000;
/// The bytes of dead letters, including their copies, after which a queue's lane commits.
pub(crate) const QUEUE_WRITES_BYTES: usize = 2 << 20;

/// The maximum number of concurrent HTTP requests to one host, across all deployments.
pub(crate) const HOST_REQUESTS_MAX: usize = HttpLimits::CONCURRENCY_MAX as usize;
/// The maximum number of records of one lane that a sender holds at once.
pub(crate) const SENDS_MAX: usize = 2 * HOST_REQUESTS_MAX;
/// The maximum bytes of records that a sender leases at once. A single record may be larger.
pub(crate) const SENDING_BYTES_MAX: usize = 1 << 20;
/// The maximum size of all records that all senders are sending, in KiB.
pub(crate) const SENDING_KIB_MAX: u32 = 64 << 10;
/// The maximum size of the records that one lane's sender is sending, in KiB, so that a slow
/// receiver cannot starve others. A larger record takes this whole quota.
pub(crate) const SENDER_KIB_MAX: u32 = SENDING_KIB_MAX / 8;
/// How long a probe of a host may go without a result before another is sent, in milliseconds.
pub(crate) const PROBE_MS_MAX: u64 = HttpLimits::TIMEOUT_MS_DEFAULT;
/// The timeout of an HTTP request grows by one second for each multiple of this many bytes in its
/// body, so a link of 1 Mbit/s suffices for any record. A lower rate would let slow receivers hold
/// the senders' shared memory and permits for longer.
pub(crate) const SEND_BYTES_PER_SECOND_MIN: usize = 128 << 10;
/// The maximum number of bytes of a response's body that are read to explain a failure.
pub(crate) const RESPONSE_QUOTED_BYTES_MAX: usize = 1024;
/// The size of the largest HTTP response whose secrets are masked in an async task, in bytes.
pub(crate) const RESPONSE_INLINE_BYTES_MAX: usize = 16 << 10;
/// The most bytes of state changes that a lane copies into a commit, and from there into its state,
/// on an async thread.
pub(crate) const STATE_INLINE_BYTES_MAX: usize = 2 << 20;
/// The maximum number of HTTP responses that a shard decompresses or masks on blocking threads at
/// once.
pub(crate) const RESPONSE_CLEANERS_MAX: usize = 4;
/// How long a shutdown waits for the HTTP requests in flight, and for the commits of their results.
pub const REQUESTS_FINISH_MAX: Duration = Duration::from_secs(5);
/// The backoff after the first failure of a module's HTTP request, in milliseconds.
pub(crate) const REQUEST_BACKOFF_MS_FIRST: u64 = 1_000;
/// The maximum backoff after a failure of a module's HTTP request, in milliseconds.
pub(crate) const REQUEST_BACKOFF_MS_MAX: u64 = 3_600_000;
/// The milliseconds that a sender's lease of a record lasts beyond the timeout of its HTTP request.
/// That leaves time to wait for the host's limit on concurrent requests, and to upload the body.
pub(crate) const SEND_LEASE_MARGIN_MS: u64 = 570_000;
/// The number of consecutive failures that open a host's circuit breaker.
pub(crate) const BREAKER_FAILURES: u32 = 5;
/// The initial and the maximum time for which a host's circuit breaker stays open, in milliseconds.
pub(crate) const BREAKER_MS: std::ops::RangeInclusive<u64> = 1_000..=60_000;
/// The initial time for which records that were never tried wait after a failed probe, if the
/// probe's own record may have caused the failure, in milliseconds.
pub(crate) const BREAKER_UNTRIED_MS: u64 = 250;
/// The time for which records that were never tried wait after a failed probe starts at
/// [`BREAKER_UNTRIED_MS`]. It doubles each time that this many records have failed as probes in
/// their first attempt.
pub(crate) const BREAKER_UNTRIED_PROBES: u32 = 16;

/// The maximum number of records in one run, so that its decisions fit in a batch.
pub const RUN_RECORDS_MAX: usize = 16_384;
/// The size of the details in its decisions after which a run ends, so that the decisions fit in a
/// batch. The unit is about 40 bytes: a claim result or the position of a dead letter counts as
/// one, and the details of HTTP calls, delayed outputs and output hashes count by their sizes.
pub(crate) const RUN_DETAILS_MAX: usize = 8192;
/// The maximum number of claim results that are recorded for one invocation. A replay recomputes
/// further ones.
pub(crate) const CLAIMS_RECORDED_MAX: usize = 1024;
/// The number of new records that a run lists at once in the file of the records that are being
/// handled. If the process crashes, the listed records are retried one by one.
pub(crate) const IN_FLIGHT_RECORDS_MAX: usize = 256;
/// The maximum number of a lane's commits that are in flight at once.
pub(crate) const COMMITS_AHEAD_MAX: usize = 4;
/// The maximum number of parked records that a lane fetches for one run.
pub(crate) const DUE_RECORDS_MAX: usize = 1024;
/// The maximum number of batches that a lane reads for the parked records of one run. Each is a
/// read of its own, which the next run may have to repeat.
pub(crate) const DUE_BATCHES_MAX: usize = 64;
/// The maximum number of redrive requests that wait for a lane.
pub(crate) const REDRIVES_MAX: usize = 4;
/// The time after which a run ends, so that its lane commits.
pub(crate) const RUN_TIME_MAX: Duration = Duration::from_millis(20);
/// The time after which a run ends while another deployment, or a lane without a backlog, waits for
/// a worker thread.
pub(crate) const SHARED_RUN_TIME_MAX: Duration = Duration::from_millis(2);
/// The bytes of outputs, dead letters, module state and claims after which a run ends.
pub const RUN_BYTES_MAX: usize = 2 << 20;
/// The usual size of a full batch of a run's outputs, in bytes.
pub(crate) const RUN_BATCH_BYTES: usize = 64 << 10;
/// The number of batches of outputs and dead letters, including their copies, after which a lane
/// commits.
pub(crate) const RUN_BATCHES_MAX: usize = 1000;
/// The number of consecutive new records on which a module fails by its own fault, after which its
/// deployment is paused.
pub(crate) const BROKEN_RECORDS_MAX: usize = 20;
/// The number of failing records that a circuit breaker follows. There can be more than
/// [`BROKEN_RECORDS_MAX`], since parked records still get their attempts while new ones wait.
pub(crate) const FOLLOWED_RECORDS_MAX: usize = 1024;
/// The number of bytes that a lane reads from the log at once.
pub const READ_BYTES_MAX: usize = 1 << 20;

/// The maximum bytes of module state that one invocation may change, counting keys, values, and 128
/// bytes for each key.
pub(crate) const STATE_CALL_BYTES_MAX: usize = 2 << 20;
/// The maximum bytes that a lane keeps for the layouts of a module's windows and other state, which
/// is enough for about a thousand names. Further names, as of a module that derives them from its
/// records, are not compared between versions.
pub(crate) const LAYOUTS_BYTES_MAX: usize = 256 << 10;
/// The maximum number of reads from the state's disk cache in one invocation. Their time does not
/// count toward the invocation's deadline.
pub(crate) const STATE_CALL_DISK_READS_MAX: u64 = 20_000;
/// The bytes by which a lane's in-memory cache of state keys grows before the keys with durable
/// values are evicted.
pub(crate) const STATE_TABLE_BYTES: usize = 12 << 20;
/// The size of the largest in-memory cache of state keys that a lane keeps while it has no run and
/// no commit in flight, in bytes.
pub(crate) const STATE_TABLE_IDLE_BYTES: usize = 256 << 10;
/// The bytes of entries after which one scan of a module's state ends.
pub(crate) const SCAN_PAGE_BYTES: usize = 1 << 20;
/// The bytes of the index of entries by due time that a lane keeps in memory for each clock.
pub(crate) const DUE_WINDOW_BYTES: usize = 1 << 20;
/// The bytes of due entries that one run may set aside because their keys have parked records. A
/// replay sets aside as many to find the entries of one key.
pub(crate) const DUE_HELD_BYTES: usize = 4 << 20;
/// The maximum number of timers in a row that may each set the next one to a time that has already
/// passed.
pub(crate) const TIMER_DEPTH_MAX: u32 = 65_536;
/// A timer that is set to a time that has passed does not count toward [`TIMER_DEPTH_MAX`] if, at
/// its interval, it would catch up with the clock within this many steps.
pub(crate) const TIMER_CATCH_UP_MAX: u64 = 1 << 24;
/// A record whose event time is more than this many milliseconds after its append time moves no
/// watermark.
pub(crate) const EVENT_TIME_AHEAD_MS: u64 = 60_000;
/// The minimum time between two checks of other lanes' watermarks by a waiting lane. They may
/// change with each commit.
pub const WATERMARK_DELAY: Duration = Duration::from_millis(100);
/// The minimum time for which a stream module's lane without other work waits before it copies new
/// table records into its state. Before it handles a record, it copies them at once.
pub const TABLE_DELAY: Duration = Duration::from_secs(1);
/// The smallest step, in milliseconds, in which a lane that receives no records commits its
/// watermark for the lanes that wait for it. That watermark advances with the wall clock.
pub(crate) const IDLE_WATERMARK_STEP_MS: u64 = 1000;
/// The maximum bytes of idempotency keys that one invocation may claim, counting 64 additional
/// bytes for each.
pub const CLAIMS_CALL_BYTES_MAX: usize = 1 << 20;
/// The maximum number of queries of a module's state that may wait for its deployment to process a
/// record.
pub(crate) const STATE_WAITERS_MAX: usize = 1024;

/// The maximum size in bytes of a commit that itself includes the copies that bindings make. Beyond
/// it, later commits write the copies. The rest of the usual commit size is left for the list of
/// its appends, the headers of its batches, cursors and decisions.
pub(crate) const ATOMIC_BYTES_MAX: usize = COMMIT_BYTES - (1 << 20);
/// The maximum number of appends of a commit that itself includes the copies that bindings make.
/// Beyond it, later commits write the copies.
pub(crate) const ATOMIC_APPENDS_MAX: usize = logmill_model::limits::APPENDS_MAX - 96;
/// Once bindings have made this many copies for one commit, they copy no further record of it. Each
/// copy may need 50 bytes until the commit is sequenced.
pub(crate) const COPIES_MAX: usize = 1 << 21;
/// The CPU time after which the routers, or the bindings, begin no further record of a batch.
pub(crate) const ROUTE_TIME_MAX: Duration = Duration::from_secs(10);
/// The maximum number of idle instances that one version of a router or a consumer module keeps.
pub(crate) const IDLE_INSTANCES_MAX: usize = RUNS_MAX;

/// The maximum number of worker threads in a pool, beyond one per core. These hold the jobs that
/// are paused in the middle of an invocation.
pub(crate) const WORKERS_MAX: usize = 1024;
/// The time after which a job continues with a lower thread priority.
pub(crate) const SLOW_JOB: Duration = Duration::from_millis(50);
/// The niceness that the threads of consumer modules add to that of the process, since they are
/// less sensitive to latency than acks.
pub(crate) const CONSUMER_NICENESS: i32 = 5;

/// The bytes of module log lines that are kept for each deployment.
pub(crate) const MODULE_LOG_BYTES_MAX: usize = 1 << 20;
/// The bytes of the texts of failed attempts that are kept for each deployment.
pub(crate) const RECENT_FAILURES_BYTES_MAX: usize = 256 << 10;
/// The number of records after which a new period begins in the measurement of a deployment's share
/// of malformed records.
pub(crate) const MALFORMED_PERIOD_RECORDS: u64 = 1000;

/// The maximum number of concurrent runs of one deployment, over all its lanes.
pub(crate) const RUNS_MAX: usize = 8;
/// How long a shutdown waits for lanes to settle the records in flight.
pub(crate) const LANES_SETTLE_MAX: Duration = Duration::from_secs(4);
/// How long a filter module may occupy a worker thread before it yields.
pub const FILTER_TIME_MAX: Duration = Duration::from_millis(20);
/// The maximum number of modules whose `init` is tried at once while they are being deployed.
pub(crate) const INITS_MAX: usize = 32;
/// How long an uploaded module is kept without being deployed.
pub(crate) const UPLOAD_KEPT: Duration = Duration::from_secs(3600);
/// How long a stored module that no version uses is kept after the broker starts. The restart may
/// have interrupted the client that was deploying it.
pub(crate) const FOUND_KEPT: Duration = Duration::from_secs(60);
/// The maximum number of compiled modules that stay in memory although they are not in use.
pub(crate) const COMPILED_MODULES_MAX: usize = 8;
/// How long a compiled module that is not in use stays in memory after it was last requested.
pub(crate) const COMPILED_KEPT: Duration = Duration::from_secs(30);

/// The longest time for which a lane sets its timer. A due time may be further away than a timer
/// can represent.
pub(crate) const SLEEP_MAX: Duration = Duration::from_secs(86_400);

/// How often the shards of a stream module tell each other which of their lanes are idle.
pub(crate) const LANE_REPORT_EVERY: Duration = Duration::from_millis(500);

/// How long a lane waits before it retries after an error outside of its module.
pub const LANE_RETRY_WAIT: Duration = Duration::from_millis(500);

/// The maximum number of records of one lane that may wait for HTTP calls. Later records stay in
/// the log.
pub(crate) const CALLING_RECORDS_MAX: usize = 1000;
/// A lane that has reached [`CALLING_RECORDS_MAX`] reads new records again once only this many wait
/// for HTTP calls.
pub(crate) const CALLING_RECORDS_RESUME: usize = 750;
/// The number of bytes that a lane reads from its sources at once while records wait for HTTP
/// calls. It could not use a full read.
pub(crate) const CALLING_READ_BYTES_MAX: usize = READ_BYTES_MAX / 16;
/// The bytes of HTTP call results that may wait for the lanes of one deployment. Beyond that, only
/// the first call of each partition is sent.
pub(crate) const CALL_RESULTS_BYTES_MAX: usize = 32 << 20;
/// The maximum number of large responses, of more than 128 KiB, that the HTTP calls of one
/// deployment read at once.
pub(crate) const CALL_LARGE_BODIES_MAX: usize = 4;
/// The maximum number of due HTTP calls among which a sender looks for the best probe of a host
/// that is down.
pub(crate) const CALL_PROBE_CANDIDATES_MAX: usize = 256;
/// The longest `retry-after` that an HTTP call obeys, in milliseconds. The record's key or its
/// whole partition waits meanwhile.
pub(crate) const CALL_RETRY_AFTER_MS_MAX: u64 = 3_600_000;
/// The maximum number of bytes of an HTTP call's method and URL that are kept for operators.
pub(crate) const CALL_LINE_BYTES_MAX: usize = 200;
/// How long an idle lane keeps the HTTP call histories of finished records, in case a later run can
/// delete them without a commit of its own.
pub(crate) const OBSOLETE_HISTORIES_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of HTTP call histories of finished records that one run deletes. It exceeds
/// the number of such records that one run can finish, so deletion keeps up.
pub(crate) const OBSOLETE_HISTORIES_PER_RUN: usize = DUE_RECORDS_MAX + 1;
/// The minimum time between two searches for HTTP call histories that no record needs, such as
/// those of purged dead letters.
pub(crate) const CALL_SWEEP_EVERY: Duration = Duration::from_secs(60);
/// The number of HTTP call histories that a search for unneeded ones reads at once.
pub(crate) const CALL_SWEEP_PAGE: usize = 256;

const _: () = assert!(logmill_model::limits::BATCH_BYTES_MAX >> 10 < SENDING_KIB_MAX as usize);
const _: () = assert!(RUNS_MAX < WORKERS_MAX);
const _: () = assert!(RUN_BYTES_MAX * 2 < COMMIT_BYTES);
// A run of one record can hold all that its invocation may write and change.
const _: () = assert!(
    CALL_OUTPUT_BYTES_MAX + STATE_CALL_BYTES_MAX + CLAIMS_CALL_BYTES_MAX < COMMIT_BYTES_MAX
);
// Such a run can also hold the record's copy, the request of an HTTP call and the table rows that
// precede it.
const _: () = assert!(
    RECORD_BYTES_MAX
        + VALUE_BYTES_MAX
        + HttpCall::HEAD_BYTES_MAX
        + HttpCall::ROWS_BYTES_MAX
        + RUN_BYTES_MAX
        < COMMIT_BYTES_MAX
);
const _: () = assert!(STATE_VALUE_BYTES_MAX + STATE_KEY_BYTES_MAX + 128 < STATE_CALL_BYTES_MAX);

/// The maximum number of records in a batch that is decompressed and examined, for example for
/// idempotency keys, on the async thread instead of a blocking one.
pub(crate) const INLINE_RECORDS_MAX: u32 = 512;

/// The minimum time between two rounds in which a stream module asks other shards about the records
/// that they have yet to forward to it.
pub(crate) const TRANSIT_CHECK: Duration = Duration::from_millis(50);
/// How long a stream module delays its records while it waits for other shards to report the
/// records that they have yet to forward to it.
pub(crate) const TRANSIT_WAIT: Duration = Duration::from_secs(1);
/// The timeout after which a stream module asks another shard again about the records that the
/// other shard has yet to forward.
pub(crate) const TRANSIT_DEADLINE: Duration = Duration::from_secs(3);
/// A timer that has waited this many milliseconds for the records of another shard is reported in
/// its lane's status.
pub(crate) const TRANSIT_REPORTED_MS: u64 = 3000;

/// How often a lane looks for calls that are stored as started, but wait. Such a call is stored as
/// unstarted once it is this old, and its deployment has had no result for as long.
pub(crate) const CALL_START_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The age at which a waiting call is stored as unstarted even while other calls get results. Its
/// first try then costs a commit, which a queue that moves this slowly can afford.
pub(crate) const CALL_START_UNUSED_MAX: Duration = Duration::from_secs(30);
/// How long a try keeps its permits while it waits for its lane to store its start.
pub(crate) const CALL_START_WAIT_MAX: Duration = Duration::from_secs(10);
/// For how long after a handler's first call its credentials count as current, in milliseconds.
pub(crate) const CREDENTIALS_FRESH_MS: u64 = 10_000;
