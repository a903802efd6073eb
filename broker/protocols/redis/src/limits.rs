//! The limits of Redis connections. Sizes are in bytes.
//!
//! An *entry* is a record of a Redis stream, and a *consumer* is a named reader in one of its
//! groups.

use std::time::Duration;

pub(crate) use logmill_service::limits::*;

/// Maximum size of a request, and of the requests of a transaction.
pub(crate) const REQUEST_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum arguments of a request.
pub(crate) const ARGUMENTS_MAX: usize = 65_536;
/// Maximum size of an inline request, which is a plain line of words. Redis has the same limit.
pub(crate) const INLINE_BYTES_MAX: usize = 64 * 1024;
/// How much memory a connection may use for requests without reserving it from the budget. This is
/// also the maximum size of an `XREAD` or `XREADGROUP` request with `BLOCK`.
pub(crate) const UNRESERVED_BYTES: usize = 128 * 1024;
/// The number of consecutive requests without authentication after which a connection is closed.
pub(crate) const UNAUTHENTICATED_REQUESTS_MAX: u32 = 64;
/// Maximum size of the name of a stream, a group or a connection, and of a pattern.
pub(crate) const NAME_BYTES_MAX: usize = 1024;
/// Pipelined writes are committed without waiting for more once they have this many bytes.
pub(crate) const PIPELINE_BYTES: usize = 1024 * 1024;
/// The size of a read from the log, and the step in which a reply reserves memory.
pub(crate) const READ_BYTES: usize = 1024 * 1024;
/// A reply gets no further entries once it has this many bytes.
pub(crate) const REPLY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// How far the time of an explicit entry ID may be ahead of the broker's clock, in milliseconds.
/// Its `XADD` waits until that time has passed.
pub(crate) const CLOCK_SKEW_MS: u64 = 1000;
/// The maximum number of attempts at appending an entry with an explicit ID. An attempt fails if
/// another client has just added an entry.
pub(crate) const APPEND_TRIES_MAX: u32 = 64;
/// How often a blocked read checks whether another protocol has created its stream.
pub(crate) const MISSING_STREAM_POLL: Duration = Duration::from_secs(1);
/// The maximum number of consumers whose activity is remembered, in all groups. Beyond it, the
/// least recently seen are forgotten, and are then listed only if they have pending entries.
pub(crate) const IDLE_CONSUMERS_MAX: usize = 65_536;
