//! The log's settings.

use std::sync::Arc;
use std::time::Duration;

use logmill_platform::MemoryUse;

use crate::Error;

/// Called once, with the failure that stopped the journal.
pub type OnFatal = Arc<dyn Fn(&Error) + Send + Sync>;

/// Log settings. The defaults suit a broker; tests use small files.
#[derive(Clone, derive_more::Debug)]
#[debug("Settings")]
pub struct Settings {
    /// The size at which a new journal file begins, in bytes, up to
    /// [`Settings::JOURNAL_FILE_BYTES_MAX`]. The journal preallocates two more files, so it takes
    /// at least three times this space. An entry that is larger gets a file of its own.
    pub journal_file_bytes: u64,
    /// How much of the disk stays free for the cleaner, in bytes. With less than this and one file,
    /// the disk counts as full. Allow for one segment and everything in flight.
    pub reserve_bytes: u64,
    /// Size of the in-memory cache for tail readers, in bytes.
    pub tail_bytes: usize,
    /// Size of the index cache for sealed files, in bytes. With a smaller cache, lagging readers
    /// read more of the index from disk.
    pub points_cache_bytes: usize,
    /// The target size of a segment, in bytes, up to [`Settings::JOURNAL_FILE_BYTES_MAX`]. More
    /// means fewer files.
    pub segment_bytes: u64,
    /// The cleaner's base I/O rate in bytes per second, which grows with its backlog. A lower rate
    /// leaves more disk bandwidth to producers and readers.
    pub cleaner_bytes_per_second: u64,
    /// How much memory the cleaner uses for keys of compacted partitions, in bytes. With less, many
    /// keys need more passes. By default, it is 1/32 of the memory, from 64 MiB to 2 GiB.
    pub compaction_bytes: usize,
    /// How long tombstones are retained, so that readers see them.
    pub tombstones_kept: Duration,
    /// The scrubber's read rate in bytes per second; 0 disables it.
    pub scrub_bytes_per_second: u64,
    /// How long the journal is idle before a checkpoint proves its last entries durable. Until
    /// then, corruption in them looks like a write torn by a power cut.
    pub checkpoint_after: Duration,
    /// Called once, when a write or a sync fails. Nothing is acknowledged after that; the process
    /// should exit.
    pub on_fatal: OnFatal,
}

impl Settings {
    /// The largest journal file, in bytes: positions in the index are 32 bits.
    pub const JOURNAL_FILE_BYTES_MAX: u64 = 1 << 30;

    /// The smallest journal file, in bytes.
    const JOURNAL_FILE_BYTES_MIN: u64 = 8 * 1024;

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
            on_fatal: Arc::new(|_| {}),
        }
    }
}
