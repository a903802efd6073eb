//! Log statistics.

/// Counters since the log was opened. `journal_files` and `journal_bytes` are gauges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Syncs of groups of entries.
    pub syncs: u64,
    /// Checkpoints of the idle journal.
    pub checkpoints: u64,
    /// Durable entries.
    pub entries: u64,
    /// The size of these entries.
    pub bytes: u64,
    pub journal_files: u64,
    /// The size of all journal files, without preallocated space.
    pub journal_bytes: u64,
}
