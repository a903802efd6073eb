//! The limits of searches, traces, timelines, replays and repairs.
//!
//! A *trace* shows what deployments did with one record, and a *timeline* shows the events of one
//! key. Both read *decisions*: the attempts and outcomes that each commit of a lane records.

use std::time::Duration;

/// The maximum bytes of keys, values and headers that a search of a topic scans for one page of
/// results.
pub const SEARCH_BYTES_MAX: u64 = 64 << 20;

/// The maximum bytes that one search of a trace reads, such as the search of one deployment's
/// decisions. That is a few million decisions.
pub const TRACE_BYTES_MAX: usize = 64 << 20;
/// The size of each read of the log in a trace, in bytes.
pub const TRACE_READ_BYTES: usize = 1 << 20;
/// The maximum size of the decisions that are searched for the first records of a version, in bytes.
pub(crate) const VERSION_START_BYTES_MAX: usize = 16 << 20;
/// The size of each read in that search, in bytes. Other tasks run between the reads.
pub(crate) const VERSION_START_READ_BYTES: usize = 32 << 10;
/// The maximum number of commits and attempts that the search examines after the version's first one.
pub(crate) const VERSION_START_STEPS_MAX: usize = 100_000;
/// The maximum number of requests that one trace sends to other shards.
pub(crate) const TRACE_REQUESTS_MAX: usize = 256;
/// The maximum number of records from one commit that a trace considers when it looks for a
/// record's original or copy: identical records in another shard, or records that have failed in a
/// queue.
pub(crate) const TRACE_EQUAL_MAX: u64 = 1000;
/// The maximum number of partitions that a trace searches to find the time of a commit.
pub(crate) const TRACE_PARTITIONS_MAX: usize = 256;
/// How long a trace assumes that forwarding a record to another shard took, in milliseconds, if it
/// cannot find the time of the commit that wrote the record.
pub(crate) const TRACE_FORWARD_DELAY_MS: u64 = 10_000;
/// How long before its commit a trace begins to look for a forwarded record, in milliseconds. This
/// allows for the clock skew between shards.
pub(crate) const TRACE_CLOCK_SKEW_MS: u64 = 1000;

/// The maximum bytes of uncompressed batches that one timeline request scans.
pub(crate) const TIMELINE_BYTES_MAX: usize = 256 << 20;
/// The maximum time that one timeline request scans for events.
pub(crate) const TIMELINE_TIME_MAX: Duration = Duration::from_secs(10);
/// The size of the first read with which a timeline looks up the key of a record, in bytes.
pub(crate) const TIMELINE_READ_BYTES: usize = 64 << 10;
/// The maximum number of events that a timeline request keeps in memory. A page includes all events
/// of its oldest millisecond, up to this number.
pub(crate) const TIMELINE_EVENTS_HELD_MAX: usize = 4000;
/// The maximum number of records with the requested key that a timeline request remembers. Once it
/// has that many, the page ends at the next record whose key would have to be looked up.
pub(crate) const TIMELINE_KEYED_RECORDS_MAX: usize = 500_000;
/// The maximum bytes of older state changes that a timeline scans to find the values that its
/// events replaced.
pub(crate) const TIMELINE_EARLIER_BYTES_MAX: usize = 32 << 20;
/// The time limit for each of the two lookups that complete a page of a timeline: one finds the
/// values that its state changes have replaced, and the other finds the deployments that wrote its
/// records.
pub(crate) const TIMELINE_LOOKUP_TIME_MAX: Duration = Duration::from_secs(3);

/// The size of each read of `TOPIC.corrections`, in bytes.
pub(crate) const CORRECTIONS_READ_BYTES: usize = 1 << 20;
/// The number of indexes of a partition's corrections that stay cached for further reads of
/// corrected views. Their memory counts toward the cache for module state, which moves them to disk
/// if necessary.
pub(crate) const CORRECTION_INDEXES_KEPT: usize = 16;
/// The maximum number of correction indexes that are built concurrently.
pub(crate) const CORRECTION_INDEX_BUILDS_MAX: usize = 2;

/// Bytes that a replay reads ahead in each partition.
pub(crate) const REPLAY_READ_BYTES: usize = 256 << 10;
/// The size of a block of decisions or state changes, which a replay reads once for all its lanes,
/// in bytes.
pub(crate) const REPLAY_BLOCK_BYTES: usize = 1 << 20;
/// The bytes of state changes that a replay buffers before it applies them to its copy of the
/// state. This also bounds the records and outputs that it holds for one batch of module calls.
pub(crate) const REPLAY_CHANGES_BYTES: usize = 1 << 20;
/// How often a replay commits its progress.
pub(crate) const REPLAY_COMMIT_EVERY: Duration = Duration::from_secs(1);
/// The maximum bytes of outputs that a replay stores when it keeps a difference as an example for
/// the user. The limit applies separately to the old and the new outcome.
pub(crate) const REPLAY_OUTPUTS_BYTES_MAX: usize = 32 << 10;
/// The number of finished replays whose results are retained.
pub(crate) const REPLAYS_KEPT: usize = 20;
/// The maximum number of replays that run concurrently in one shard.
pub(crate) const REPLAYS_RUNNING_MAX: usize = 16;

/// The maximum number of attempts and other events of a lane that a replay passes to a module at
/// once, and of outcomes that it buffers.
pub(crate) const REPLAY_STEPS_MAX: usize = 1024;
/// The time after which a replay ends a batch of module calls to report their outcomes, in
/// milliseconds.
pub(crate) const REPLAY_CALL_MS: u32 = 100;
/// How many times a replay retries an interrupted read.
///
/// This is also how many times a repair starts over because running lanes have outdated its result.
/// It then tries as many times again with the lanes stopped, and fails after that.
pub(crate) const REPLAY_TRIES_MAX: u32 = 3;
/// The margin that an error message adds to the earliest possible start, in milliseconds. Retention
/// keeps removing history while the user reads the message.
pub(crate) const REPLAY_START_MARGIN_MS: u64 = 5 * 60_000;
/// The size in bytes at which a repair ends one page of the changes that it logs in the internal
/// topic `_repairs`, and begins the next.
pub(crate) const REPAIR_PAGE_BYTES: usize = 512 << 10;
/// How long the result of a repair awaits confirmation.
pub(crate) const REPAIR_CONFIRM_WAIT: Duration = Duration::from_secs(60 * 60);
/// How long a repair that has not been applied yet may be paused or make no progress before it
/// fails. The time is limited because an unfinished repair keeps retention from removing the
/// history that it reads.
pub(crate) const REPAIR_STALL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum number of rounds in which a confirmed repair catches up with the running lanes
/// before it stops them.
pub(crate) const REPAIR_ROUNDS_MAX: usize = 4;
/// How often a repair replays its range again, because it has freed a claim only after that claim
/// had made a record a duplicate.
pub(crate) const REPAIR_RESTARTS_MAX: usize = 8;
/// The most records that a repair may have replayed in one round of catching up with the running
/// lanes, for it to stop the lanes and make its final round. The round must also have logged at
/// most one page of changes per lane.
pub(crate) const REPAIR_LAST_ROUND_RECORDS: u64 = 1000;
/// How long a repair waits without progress for a lane to read up to the last source record that
/// has a correction. The repair then fails.
pub(crate) const REPAIR_BACKLOG_WAIT: Duration = Duration::from_secs(30);
/// How long a confirmed repair delays stopping the lanes while records or timers whose content it
/// changes are waiting for HTTP responses.
pub(crate) const REPAIR_CALLS_WAIT: Duration = Duration::from_secs(15);
/// How long a repair waits for the response to an HTTP call of its own while the lanes are stopped.
/// The repair then fails.
pub(crate) const REPAIR_STOPPED_CALL_WAIT: Duration = Duration::from_secs(30);
/// The maximum age of an HTTP response that a repair reuses from an earlier, uncommitted repair, in
/// milliseconds.
pub(crate) const REPAIR_RESPONSE_AGE_MS_MAX: u64 = 24 * 60 * 60 * 1000;
/// How far the clocks of two shards are assumed to differ when a correction is applied, in milliseconds.
pub(crate) const CORRECTION_SKEW_MS: u64 = 1000;
/// The maximum number of added, moved and late records that may wait behind parked records in one
/// replayed lane.
pub(crate) const INSERTIONS_BLOCKED_MAX: usize = 1_000_000;
/// The length to which a state value is truncated in the examples of a repair's preview, in bytes.
pub(crate) const REPAIR_EXAMPLE_BYTES: usize = 1024;

const _: () = assert!(TIMELINE_EVENTS_HELD_MAX > logmill_wire::TimelineQuery::EVENTS_MAX as usize);
