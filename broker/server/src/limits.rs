//! The ranges of settings, and the limits of shutdown and outgoing requests.

use std::time::Duration;

use bytesize::ByteSize;
pub(crate) use logmill_service::limits::*;

/// The inclusive range of a setting that is a size, or a rate in bytes per second.
#[derive(Clone, Copy)]
pub(crate) struct SizeRange {
    pub(crate) min: ByteSize,
    pub(crate) max: ByteSize,
}

impl SizeRange {
    const fn new(min: ByteSize, max: ByteSize) -> Self {
        Self { min, max }
    }
}

/// The allowed sizes of a journal file, to which the log appends commits.
pub(crate) const JOURNAL_FILE_BYTES: SizeRange = SizeRange::new(ByteSize::mib(1), ByteSize::gib(1));
/// The allowed amounts of disk space to keep free. The lower bound leaves room to write the commits
/// that are already in flight when the disk fills up.
pub(crate) const RESERVE_BYTES: SizeRange = SizeRange::new(ByteSize::mib(64), ByteSize::tib(1));
/// The allowed sizes of a segment, which the log cleaner creates from journal files.
pub(crate) const SEGMENT_BYTES: SizeRange = SizeRange::new(ByteSize::mib(1), ByteSize::gib(1));
/// The allowed I/O rates of the log cleaner, in bytes per second.
pub(crate) const CLEANER_PACE: SizeRange = SizeRange::new(ByteSize::mib(1), ByteSize::tib(1));
/// The allowed rates at which the scrubber checks files for corruption, in bytes per second, unless it is off.
pub(crate) const SCRUBBER_PACE: SizeRange = SizeRange::new(ByteSize::kib(64), ByteSize::tib(1));
/// The allowed sizes of the memory for module state, and of the changes between two checkpoints of that state.
pub(crate) const STATE_BYTES: SizeRange = SizeRange::new(ByteSize::kib(1), ByteSize::tib(1));
/// The smallest allowed size of a memory budget.
pub(crate) const BUDGET_BYTES_MIN: ByteSize = ByteSize::kib(1);

/// The longest time that a shutdown may take.
pub(crate) const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(15);
/// The part of a shutdown's time in which running work may finish, after the outgoing HTTP requests.
pub(crate) const SETTLE_DEADLINE: Duration = Duration::from_secs(7);
/// Maximum spans that wait to be sent to the trace collector.
pub(crate) const SPANS_MAX: usize = 8192;
/// Maximum spans in one request to the trace collector.
pub(crate) const SPANS_SENT_MAX: usize = 1024;
/// Maximum size of token files, PEM files and the like, in bytes.
pub(crate) const SMALL_FILE_BYTES_MAX: u64 = 1024 * 1024;

const _: () = assert!(
    logmill_engine::REQUESTS_FINISH_MAX.as_secs()
        + SETTLE_DEADLINE.as_secs()
        + 2 * GOODBYE_DEADLINE.as_secs()
        < SHUTDOWN_DEADLINE.as_secs()
);

/// How long an outgoing HTTP request may take to connect.
pub(crate) const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// The most bytes of a response's body that are collected on an async thread.
pub(crate) const BODY_INLINE_BYTES_MAX: usize = 1 << 20;
/// Maximum idle connections that outgoing HTTP requests keep to one host.
pub(crate) const IDLE_CONNECTIONS_MAX: usize = 64;
/// How long an idle connection of outgoing HTTP requests is kept.
pub(crate) const IDLE_CONNECTION_TIME: Duration = Duration::from_secs(60);
