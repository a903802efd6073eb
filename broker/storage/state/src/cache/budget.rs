//! The memory that module state may use in a process, and the thresholds at which the changes of a
//! state are *flushed* from memory to its files on disk.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use logmill_platform::MemoryUse;
use tokio::sync::watch;

use super::hot::Hot;

/// The memory up to which the changes of a state are never flushed just to free memory, in bytes.
/// If 1/128 of the budget is less, that is the threshold instead.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// The limits for the module state of all shards in a process.
///
/// Five eighths of the memory are for changes that are not flushed yet; flushing begins at three
/// eighths. One eighth is for recently read entries, and a quarter for the cached blocks of the
/// files.
#[derive(derive_more::Debug)]
#[debug("StateBudget({memory_bytes})")]
pub struct StateBudget {
    memory_bytes: u64,
    /// The least size of a deployment's changes after which another checkpoint is written, in
    /// bytes.
    pub(crate) checkpoint_bytes: u64,
    /// The memory of the changes of all states that are not flushed yet, in bytes.
    changed: AtomicU64,
    pub(super) hot: Hot,
    /// A configuration that is kept only for its block cache, whose type fjall does not export.
    pub(super) blocks: fjall::Config,
    /// Notified when a state needs a flush, to wake the task that flushes.
    pub(crate) wanted: watch::Sender<()>,
    /// Notified when states were flushed, to wake the lanes that wait for memory.
    pub(crate) flushed: watch::Sender<()>,
}

impl StateBudget {
    /// The default for the `checkpoint_bytes` of [`new`](Self::new).
    pub const CHECKPOINT_BYTES: u64 = 64 << 20;

    /// Returns the default for the `memory_bytes` of [`new`](Self::new), which depends on this
    /// machine's memory.
    pub fn default_memory_bytes() -> u64 {
        MemoryUse::ModuleState.default_bytes()
    }

    /// Creates a budget. Module state beyond `memory_bytes` is written to disk. A deployment's
    /// checkpoint is written when its changes since the last one exceed both the size of its state
    /// and `checkpoint_bytes`.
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

    /// Returns after how many bytes of changes a state is flushed even if memory is plentiful, if
    /// it already has files and its size is `state_bytes`. This is a compromise: a restart has to
    /// read those changes from the log, but each flush of a large state leads to a long compaction
    /// of its files.
    pub(super) fn tail_bytes(&self, state_bytes: u64) -> u64 {
        (state_bytes / 8).clamp(self.checkpoint_bytes / 2, self.checkpoint_bytes.saturating_mul(2))
    }

    /// Notes that the unflushed changes of one state now use `after` bytes instead of `before`.
    pub(super) fn account(&self, before: u64, after: u64) {
        self.changed.fetch_add(after.wrapping_sub(before), Relaxed);
    }

    /// Whether a state whose unflushed changes use `own` bytes must be flushed to free memory.
    pub(super) fn is_tight(&self, own: u64) -> bool {
        self.is_beyond(3, own)
    }

    /// Whether the lanes of a state whose unflushed changes use `own` bytes must wait for a flush.
    pub(super) fn is_exhausted(&self, own: u64) -> bool {
        self.is_beyond(5, own)
    }

    /// Whether a private (temporary) state whose unflushed changes use `own` bytes should flush
    /// itself even if memory is plentiful, since no task flushes it later.
    pub(super) fn is_large(&self, own: u64) -> bool {
        own > self.memory_bytes / 8
    }

    /// Whether the unflushed changes of all states exceed this many `eighths` of the budget. A
    /// state whose `own` changes are small is exempt: its files and their thread would cost more
    /// than a flush frees.
    fn is_beyond(&self, eighths: u64, own: u64) -> bool {
        own > (self.memory_bytes / 128).min(SMALL_BYTES_MAX)
            && self.changed.load(Relaxed) > self.memory_bytes / 8 * eighths
    }
}
