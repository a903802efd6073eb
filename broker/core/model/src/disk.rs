//! Disk usage, backup reports, and the commits that a broker accepts as its disk fills up.
//!
//! | level | records, outputs, dead letters | cursors, retries, drops | commits that free space |
//! |---|---|---|---|
//! | `Normal` | yes | yes | yes |
//! | `Full` | no | yes | yes |
//! | `Critical` | no | no | yes |

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};
use serde_with::SerializeDisplay;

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

/// How many of a log's backups are kept. Its text is a number, such as `30`, or a duration, such as
/// `14d`, which is the default. The newest backup is always kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, SerializeDisplay)]
pub enum BackupRetention {
    /// This many of the newest.
    Count(NonZeroU32),
    /// Those that are less than this many milliseconds older than the newest, and the one before them.
    AgeMs(u64),
}

impl Default for BackupRetention {
    fn default() -> Self {
        Self::AgeMs(14 * 24 * 3_600_000)
    }
}

impl fmt::Display for BackupRetention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => count.fmt(f),
            Self::AgeMs(age_ms) => f.write_str(&crate::format_duration(*age_ms)),
        }
    }
}

impl FromStr for BackupRetention {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = if text.bytes().all(|byte| byte.is_ascii_digit()) {
            text.parse().ok().map(Self::Count)
        } else {
            crate::parse_duration(text).filter(|age_ms| *age_ms > 0).map(Self::AgeMs)
        };
        parsed.ok_or("expected a number of backups such as 30, or a duration such as 14d")
    }
}

impl<'de> Deserialize<'de> for BackupRetention {
    /// Also accepts a count as a number, which is how a configuration file has it.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "a number of backups, or a duration such as \"14d\"")]
        enum Written {
            Count(u64),
            Text(String),
        }
        let text = match Written::deserialize(deserializer)? {
            Written::Count(count) => count.to_string(),
            Written::Text(text) => text,
        };
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// The result of a completed backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    /// The repository of the backup: a directory on the broker's machine, or a URL.
    pub to: String,
    /// The name of the new generation, with which it can be restored.
    pub generation: String,
    /// The retention that applies to the log's backups in this repository.
    pub keep: BackupRetention,
    /// The names of the earlier generations that the retention has removed.
    pub pruned: Vec<String>,
    /// The sequence number of the newest commit in the backup.
    pub csn: Csn,
    /// The number of files in the backup.
    pub files: u64,
    /// The total size of the backup, in bytes.
    pub bytes: u64,
    /// The number of bytes that had to be copied, because the repository did not have them yet.
    pub copied_bytes: u64,
    /// Whether the backup has several shards.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_shards: bool,
    /// How long the backup took, in milliseconds.
    pub elapsed_ms: u64,
    /// What went wrong although the backup is complete: it may contain records of deleted topics, or
    /// earlier generations were not pruned.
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
