//! The ranges of settings, and the limits of shutdown and outgoing requests.

use std::time::Duration;

use bytesize::ByteSize;
pub(crate) use logmill_service::limits::*;

/// Minimum and maximum size of a journal file.
pub(crate) const JOURNAL_FILE_BYTES: (ByteSize, ByteSize) = (ByteSize::mib(1), ByteSize::gib(1));
/// Minimum and maximum disk space to keep free. Commits in flight may need the minimum.
pub(crate) const RESERVE_BYTES: (ByteSize, ByteSize) = (ByteSize::mib(64), ByteSize::tib(1));
/// Minimum and maximum size of a segment.
pub(crate) const SEGMENT_BYTES: (ByteSize, ByteSize) = (ByteSize::mib(1), ByteSize::gib(1));
/// Minimum and maximum bytes per second of the cleaner.
pub(crate) const CLEANER_PACE: (ByteSize, ByteSize) = (ByteSize::mib(1), ByteSize::tib(1));
/// Minimum and maximum bytes per second of the scrubber, unless it is off.
pub(crate) const SCRUBBER_PACE: (ByteSize, ByteSize) = (ByteSize::kib(64), ByteSize::tib(1));
/// Minimum and maximum of the memory for module state, and of its changes between checkpoints.
pub(crate) const STATE_BYTES: (ByteSize, ByteSize) = (ByteSize::kib(1), ByteSize::tib(1));
/// The smallest memory budget.
pub(crate) const BUDGET_BYTES_MIN: ByteSize = ByteSize::kib(1);

/// Time limit of a shutdown.
pub(crate) const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(10);
/// The part of the shutdown time limit for finishing running work.
pub(crate) const SETTLE_DEADLINE: Duration = Duration::from_secs(7);
/// Maximum spans queued for the trace collector, and maximum spans per request.
pub(crate) const SPANS_MAX: usize = 8192;
pub(crate) const SPANS_SENT_MAX: usize = 1024;
/// Maximum size of token files, PEM files and the like, in bytes.
pub(crate) const SMALL_FILE_BYTES_MAX: u64 = 1024 * 1024;

const _: () = assert!(
    SETTLE_DEADLINE.as_secs() + 2 * GOODBYE_DEADLINE.as_secs() < SHUTDOWN_DEADLINE.as_secs()
);
/// Connect timeout of outgoing requests.
pub(crate) const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum idle connections per host, and their idle timeout.
pub(crate) const IDLE_CONNECTIONS_MAX: usize = 64;
pub(crate) const IDLE_CONNECTION_TIME: Duration = Duration::from_secs(60);
