//! The settings of a file-backed log.
//!
//! The log writes entries to *journal files*. The *cleaner* reclaims space by copying the records
//! that are still needed into *segments*. The *scrubber* reads all files in the background to
//! detect corruption.

use std::sync::Arc;
use std::time::Duration;

use logmill_platform::MemoryUse;

use crate::Error;

/// A callback that runs once, with the failure that stopped the log.
pub type OnFatal = Arc<dyn Fn(&Error) + Send + Sync>;

/// Log settings. The defaults suit a broker; tests use small files.
#[derive(Clone, derive_more::Debug)]
#[debug("Settings")]
pub struct Settings {
    /// The size in bytes at which a new journal file begins, at most
    /// [`Settings::JOURNAL_FILE_BYTES_MAX`]. The journal preallocates two more files, so it takes
    /// at least three times this space. An entry that is larger gets a file of its own.
    pub journal_file_bytes: u64,
    /// The disk space in bytes that is kept free for the cleaner. The disk counts as full if less
    /// than this plus one journal file is free. It should suffice for one segment and all entries
    /// in flight.
    pub reserve_bytes: u64,
    /// The size in bytes of the in-memory cache of the newest batches, which serves readers that
    /// have no lag.
    pub tail_bytes: usize,
    /// Size of the index cache for sealed files, in bytes. With a smaller cache, lagging readers
    /// read more of the index from disk.
    pub points_cache_bytes: usize,
    /// The target size of a segment in bytes, at most [`Settings::JOURNAL_FILE_BYTES_MAX`]. Larger
    /// segments mean fewer files.
    pub segment_bytes: u64,
    /// The cleaner's base I/O rate in bytes per second, which grows with its backlog. A lower rate
    /// leaves more disk bandwidth to producers and readers.
    pub cleaner_bytes_per_second: u64,
    /// The memory in bytes that the cleaner uses for the keys of compacted partitions. If the keys
    /// do not fit, compaction needs more passes. The default is 1/32 of the machine's memory,
    /// clamped to between 16 MiB and 2 GiB.
    pub compaction_bytes: usize,
    /// How long tombstones are retained, so that readers see them.
    pub tombstones_kept: Duration,
    /// The scrubber's read rate in bytes per second; 0 disables it.
    pub scrub_bytes_per_second: u64,
    /// How long the journal is idle before it writes a checkpoint, an empty entry that proves the
    /// previous entries durable. Until then, recovery cannot distinguish corruption in those
    /// entries from a write that a power failure tore.
    pub checkpoint_after: Duration,
    /// Whether a log of an earlier format may be opened, after which earlier brokers reject it.
    pub upgrades_format: bool,
    /// The callback that runs once if a write or a sync fails. Nothing is acknowledged after that,
    /// and the process should exit.
    pub on_fatal: OnFatal,
}

impl Settings {
    /// The largest size of a journal file, in bytes. It is limited because an index stores file
    /// positions in 32 bits.
    pub const JOURNAL_FILE_BYTES_MAX: u64 = 1 << 30;

    /// The smallest journal file, in bytes.
    const JOURNAL_FILE_BYTES_MIN: u64 = 8 * 1024;

    /// The size of a journal file in bytes: the configured size, clamped to the supported range.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.journal_file_bytes.clamp(Self::JOURNAL_FILE_BYTES_MIN, Self::JOURNAL_FILE_BYTES_MAX)
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            journal_file_bytes: 128 * 1024 * 1024,
            reserve_bytes: 128 * 1024 * 1024,
            tail_bytes: MemoryUse::NewestBatches.default_bytes().min(64 << 20) as usize,
            points_cache_bytes: 16 * 1024 * 1024,
            segment_bytes: 512 * 1024 * 1024,
            cleaner_bytes_per_second: 64 * 1024 * 1024,
            compaction_bytes: MemoryUse::Compaction.default_bytes() as usize,
            tombstones_kept: Duration::from_secs(24 * 3600),
            scrub_bytes_per_second: 8 * 1024 * 1024,
            checkpoint_after: Duration::from_millis(25),
            upgrades_format: false,
            on_fatal: Arc::new(|_| {}),
        }
    }
}
