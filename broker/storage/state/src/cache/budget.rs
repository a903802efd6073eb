//! The memory that module state may use in a process, and when state is written to disk.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use logmill_platform::MemoryUse;
use tokio::sync::watch;

use super::hot::Hot;

/// The most memory that a state may use without ever being flushed.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// The limits of module state. All engines of a process share one.
///
/// Five eighths of the memory are for changes, which are flushed from three eighths on. One eighth
/// is for recently read entries, and a quarter for blocks of the files.
#[derive(derive_more::Debug)]
#[debug("StateBudget({memory_bytes})")]
pub struct StateBudget {
    memory_bytes: u64,
    pub(crate) checkpoint_bytes: u64,
    /// The memory of all changes that are not flushed yet.
    changed: AtomicU64,
    pub(super) hot: Hot,
    /// Holds the block cache, whose type fjall does not export.
    pub(super) blocks: fjall::Config,
    /// Notified when a state needs a flush.
    pub(crate) wanted: watch::Sender<()>,
    /// Notified when states were flushed.
    pub(crate) flushed: watch::Sender<()>,
}

impl StateBudget {
    /// The default of `checkpoint_bytes`.
    pub const CHECKPOINT_BYTES: u64 = 64 << 20;

    /// The default of `memory_bytes` on this machine.
    pub fn default_memory_bytes() -> u64 {
        MemoryUse::ModuleState.default_bytes()
    }

    /// State beyond `memory_bytes` is written to disk. A deployment's checkpoint is written when its
    /// changes exceed both its size and `checkpoint_bytes`.
    #[must_use]
    pub fn new(memory_bytes: u64, checkpoint_bytes: u64) -> Arc<Self> {
        let blocks = fjall::Database::builder(Path::new("/")).cache_size(memory_bytes / 4);
        Arc::new(Self {
            memory_bytes,
            checkpoint_bytes,
            changed: AtomicU64::new(0),
            hot: Hot::new(memory_bytes / 8),
            blocks: blocks.into_config(),
            wanted: watch::Sender::new(()),
            flushed: watch::Sender::new(()),
        })
    }

    /// The cost of the changes after which the files of a state of this size are updated. A restart
    /// reads these changes, but each flush of a large state leads to a long compaction.
    pub(super) fn tail_bytes(&self, state_bytes: u64) -> u64 {
        (state_bytes / 8).clamp(self.checkpoint_bytes / 2, self.checkpoint_bytes.saturating_mul(2))
    }

    /// Records that the changes of one state use `after` bytes instead of `before`.
    pub(super) fn account(&self, before: u64, after: u64) {
        self.changed.fetch_add(after.wrapping_sub(before), Relaxed);
    }

    /// Whether a state whose changes use `own` bytes must be flushed to free memory.
    pub(super) fn is_tight(&self, own: u64) -> bool {
        self.is_beyond(3, own)
    }

    /// Whether the lanes of such a state must wait for a flush.
    pub(super) fn is_exhausted(&self, own: u64) -> bool {
        self.is_beyond(5, own)
    }

    /// Whether a private state should flush anyway, since no task flushes it.
    pub(super) fn is_large(&self, own: u64) -> bool {
        own > self.memory_bytes / 8
    }

    /// A small state is exempt: files and a thread would cost more than it frees.
    fn is_beyond(&self, eighths: u64, own: u64) -> bool {
        own > (self.memory_bytes / 128).min(SMALL_BYTES_MAX)
            && self.changed.load(Relaxed) > self.memory_bytes / 8 * eighths
    }
}
