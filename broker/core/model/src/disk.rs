//! Free disk space, and which commits are accepted.
//!
//! | level | records, outputs, dead letters | cursors, retries, drops | commits that free space |
//! |---|---|---|---|
//! | `Normal` | yes | yes | yes |
//! | `Full` | no | yes | yes |
//! | `Critical` | no | no | yes |

use serde::{Deserialize, Serialize};

use crate::{Csn, named_enum};

/// The purpose of a commit, which decides when a full disk rejects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum CommitClass {
    /// Adds records: from producers, or outputs and dead letters of modules.
    #[default]
    Produce,
    /// Records progress on existing records: cursors, failed attempts, drops. Small.
    Progress,
    /// Frees space, or lets an operator free some.
    Housekeeping,
}

named_enum! {
    /// How much free space the disk has.
    #[derive(Default)]
    DiskLevel {
        /// Enough for everything.
        #[default]
        Normal = "normal",
        /// New records are rejected; existing ones are still processed.
        Full = "full",
        /// Only commits that free space are accepted.
        Critical = "critical",
    }
}

impl DiskLevel {
    /// Whether a commit of this class is accepted.
    pub fn admits(self, class: CommitClass) -> bool {
        match class {
            CommitClass::Produce => self == Self::Normal,
            CommitClass::Progress => self != Self::Critical,
            CommitClass::Housekeeping => true,
        }
    }
}

/// Disk usage of a data directory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DiskUsage {
    /// Size of all files, as `du` reports it.
    pub used_bytes: u64,
    /// Preallocated space of the journal.
    pub preallocated_bytes: u64,
    /// Records in the journal that are no longer needed and not yet removed by the cleaner.
    pub cleanable_bytes: u64,
    /// Space reserved for the cleaner and for commits that free space.
    pub reserved_bytes: u64,
}

/// A finished backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    /// Its directory, on the broker's machine.
    pub to: String,
    /// The newest commit in the backup.
    pub csn: Csn,
    /// Number of files.
    pub files: u64,
    /// Total size in bytes.
    pub bytes: u64,
    /// Bytes that were copied by this backup.
    pub copied_bytes: u64,
    /// Whether it has several shards, each in a subdirectory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_shards: bool,
    /// How long it took, in milliseconds.
    pub elapsed_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_rejects_one_more_class() {
        use CommitClass::{Housekeeping, Produce, Progress};
        let admitted =
            |level: DiskLevel| [Produce, Progress, Housekeeping].map(|class| level.admits(class));
        assert_eq!(admitted(DiskLevel::Normal), [true, true, true]);
        assert_eq!(admitted(DiskLevel::Full), [false, true, true]);
        assert_eq!(admitted(DiskLevel::Critical), [false, false, true]);
    }
}
