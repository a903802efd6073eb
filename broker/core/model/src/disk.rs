//! Disk usage, backup reports, and the commits that a broker accepts as its disk fills up.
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
    /// The commit adds records: from producers, or the outputs and dead letters of modules.
    #[default]
    Produce,
    /// The commit is small, and records progress on existing records: cursors, failed attempts or
    /// drops.
    Progress,
    /// The commit frees space, or lets an operator free some.
    Housekeeping,
}

named_enum! {
    /// How much free space the disk has.
    #[derive(Default)]
    DiskLevel {
        /// The disk has enough space for all commits.
        #[default]
        Normal = "normal",
        /// New records are rejected; existing ones are still processed.
        Full = "full",
        /// Only commits that free space are accepted.
        Critical = "critical",
    }
}

impl DiskLevel {
    /// Returns whether a commit of this class is accepted at this level.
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
    /// The size of all files in the data directory, as `du` reports it.
    pub used_bytes: u64,
    /// The space that is preallocated for the journal, and not yet written.
    pub preallocated_bytes: u64,
    /// The size of the records in the journal that are no longer needed, but that the log cleaner
    /// has not removed yet.
    pub cleanable_bytes: u64,
    /// The space that is reserved for the log cleaner and for commits that free space.
    pub reserved_bytes: u64,
}

/// The result of a completed backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    /// The directory of the backup, on the broker's machine.
    pub to: String,
    /// The sequence number of the newest commit in the backup.
    pub csn: Csn,
    /// The number of files in the backup.
    pub files: u64,
    /// The total size of the backup, in bytes.
    pub bytes: u64,
    /// The number of bytes that had to be copied, because the backup's directory did not have them
    /// yet.
    pub copied_bytes: u64,
    /// Whether the backup has several shards, each in a subdirectory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_shards: bool,
    /// How long the backup took, in milliseconds.
    pub elapsed_ms: u64,
    /// Why the backup may still contain records of deleted topics, if it may. It can be restored
    /// nevertheless.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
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
