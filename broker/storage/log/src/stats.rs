//! Log statistics.

/// The statistics of a log. `journal_files` and `journal_bytes` are gauges; the other fields count
/// since the log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// The number of syncs that made entries durable. One sync covers a group of entries.
    pub syncs: u64,
    /// The number of checkpoints: empty entries that an idle journal writes to prove its last
    /// entries durable.
    pub checkpoints: u64,
    /// The number of entries (commits) that became durable.
    pub entries: u64,
    /// The total size of the entries that became durable, in bytes.
    pub bytes: u64,
    /// The number of files in the log.
    pub journal_files: u64,
    /// The total size of the log's files in bytes, without preallocated space.
    pub journal_bytes: u64,
}
