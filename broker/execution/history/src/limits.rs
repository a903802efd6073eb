//! The limits of replays, repairs and traces.

use std::time::Duration;

/// Bytes of keys, values and headers that a search scans for one page.
pub const SEARCH_BYTES_MAX: u64 = 64 << 20;

/// Bytes of a deployment's decisions that a trace reads: some millions of decisions.
pub const TRACE_BYTES_MAX: usize = 64 << 20;
/// Bytes of decisions that it reads at once.
pub const TRACE_READ_BYTES: usize = 1 << 20;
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

/// Bytes of corrections that are read at once.
pub(crate) const CORRECTIONS_READ_BYTES: usize = 1 << 20;
/// The indexes of corrections that are kept for further reads. Each is in the state cache, which moves it to disk if necessary.
pub(crate) const CORRECTION_INDEXES_KEPT: usize = 16;
/// The indexes of corrections that are built at the same time.
pub(crate) const CORRECTION_INDEX_BUILDS_MAX: usize = 2;

/// Bytes that a replay reads ahead in each partition.
pub(crate) const REPLAY_READ_BYTES: usize = 256 << 10;
/// Bytes of decisions or state changes that a replay reads at once for all its lanes.
pub(crate) const REPLAY_BLOCK_BYTES: usize = 1 << 20;
/// Bytes of changes that a replay collects before it applies them to its copy of the state.
pub(crate) const REPLAY_CHANGES_BYTES: usize = 1 << 20;
/// How often a replay commits its progress.
pub(crate) const REPLAY_COMMIT_EVERY: Duration = Duration::from_secs(1);
/// Bytes of outputs that an example of a difference keeps, for each of its two outcomes.
pub(crate) const REPLAY_OUTPUTS_BYTES_MAX: usize = 32 << 10;
/// Finished replays that are retained.
pub(crate) const REPLAYS_KEPT: usize = 20;
/// Replays that run at once.
pub(crate) const REPLAYS_RUNNING_MAX: usize = 16;

/// Events that a replay passes to a module at once, and outcomes that it collects.
pub(crate) const REPLAY_STEPS_MAX: usize = 1024;
/// Milliseconds after which a replay ends a batch call to report the outcomes.
pub(crate) const REPLAY_CALL_MS: u32 = 100;
/// How often a replay repeats an interrupted read, and how often a repair starts over before it stops the lanes to succeed.
/// It then has as many tries again.
pub(crate) const REPLAY_TRIES_MAX: u32 = 3;
/// Milliseconds that an error adds to the earliest possible start, because retention continues while the user reads it.
pub(crate) const REPLAY_START_MARGIN_MS: u64 = 5 * 60_000;
/// The size at which a page of a repair ends.
pub(crate) const REPAIR_PAGE_BYTES: usize = 512 << 10;
/// How long the result of a repair awaits confirmation.
pub(crate) const REPAIR_CONFIRM_WAIT: Duration = Duration::from_secs(60 * 60);
/// How long an uncommitted repair may make no progress before it fails, which ends its hold on the history.
pub(crate) const REPAIR_STALL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// How often a confirmed repair catches up with the running lanes before it stops them, at most.
pub(crate) const REPAIR_ROUNDS_MAX: usize = 4;
/// A repair stops the lanes for its final round as soon as a round has had at most this many records, and has
/// logged at most one page per lane.
pub(crate) const REPAIR_LAST_ROUND_RECORDS: u64 = 1000;
/// How long a repair waits for a lane that has yet to read corrected records, and makes no progress.
pub(crate) const REPAIR_BACKLOG_WAIT: Duration = Duration::from_secs(30);
/// How long a confirmed repair waits for the HTTP calls of the records and timers whose content it changes.
pub(crate) const REPAIR_CALLS_WAIT: Duration = Duration::from_secs(15);
/// How long a repair waits for one of its own HTTP calls while the lanes are stopped.
pub(crate) const REPAIR_STOPPED_CALL_WAIT: Duration = Duration::from_secs(30);
/// How long a repair reuses the responses that an earlier one has got without being committed, in milliseconds.
pub(crate) const REPAIR_RESPONSE_AGE_MS_MAX: u64 = 24 * 60 * 60 * 1000;
/// How far the clocks of two shards are assumed to differ when a correction is applied, in milliseconds.
pub(crate) const CORRECTION_SKEW_MS: u64 = 1000;
/// The added, moved and late records that may wait behind parked records in one replayed lane.
pub(crate) const INSERTIONS_BLOCKED_MAX: usize = 1_000_000;
/// Bytes that are kept of each state value in the examples of a repair's preview.
pub(crate) const REPAIR_EXAMPLE_BYTES: usize = 1024;

const _: () = assert!(TIMELINE_EVENTS_HELD_MAX > logmill_wire::TimelineQuery::EVENTS_MAX as usize);
