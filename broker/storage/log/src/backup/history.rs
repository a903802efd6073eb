//! The *backup history*: the last commit of each backup that was made of a log.
//!
//! It proves that the log continues such a backup, even after the cleaner has removed that commit.
//! Each backup has a copy of the history, so a restored log inherits it up to its own backup, and
//! nothing later. Recovery does not use the file, and losing it only loses that proof.

use logmill_model::Csn;
use serde::{Deserialize, Serialize};

use super::{Target, put};
use crate::Error;
use crate::error::IoContext as _;
use crate::format::{CommitInfo, PART_SUFFIX};
use crate::storage::{Storage, SyncSite};

const PATH: &str = "backup-history.json";
/// The maximum number of backups in the history. Older ones are forgotten.
const BACKUPS_MAX: usize = 50_000;
/// The maximum size of the history file. A larger one is considered damaged, and is not read.
const BYTES_MAX: usize = 4 << 20;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct BackupHistory {
    /// The sequence number and checksum of each backup's last commit, oldest first. A commit's
    /// checksum also covers all earlier commits.
    commits: Vec<(u64, u32)>,
}

impl BackupHistory {
    /// Reads the history from a log's directory. Returns an empty one if the file does not exist.
    pub(super) fn read(storage: &dyn Storage) -> Result<Self, Error> {
        let Some(bytes) = storage.read_whole(PATH, BYTES_MAX).context("read", PATH)? else {
            return Ok(Self::default());
        };
        serde_json::from_slice(&bytes)
            .map_err(|error| Error::io("decode", PATH, std::io::Error::other(error)))
    }

    pub(super) fn contains(&self, commit: CommitInfo) -> bool {
        commit.is_chained() && self.commits.contains(&(commit.csn.0, commit.entry_crc))
    }

    /// Adds the last commit of a new backup to the histories of the log and of that backup.
    ///
    /// A failure in the log's storage is only logged: a backup must succeed when that disk is full.
    pub(super) fn record(
        log: &dyn Storage,
        target: &Target,
        last: CommitInfo,
    ) -> Result<(), Error> {
        let mut history = Self::read(log).unwrap_or_else(|error| {
            tracing::warn!(%error, "the backup history is unreadable; starting a new one");
            Self::default()
        });
        history.add(last);
        let bytes = serde_json::to_vec(&history).expect("numbers are JSON");
        if let Err(error) = replace(log, &bytes) {
            tracing::warn!(%error, "failed to update the backup history; the next backup may need an empty directory");
        }
        target.put(&format!("{PATH}{PART_SUFFIX}"), &bytes)?;
        target.add(PATH)
    }

    /// Adds the `last` commit of a new backup, in place of any commits that are not older.
    fn add(&mut self, last: CommitInfo) {
        self.commits.retain(|(csn, _)| Csn(*csn) < last.csn);
        self.commits.push((last.csn.0, last.entry_crc));
        let excess = self.commits.len().saturating_sub(BACKUPS_MAX);
        self.commits.drain(..excess);
    }
}

/// Atomically and durably replaces the history file in `storage`.
fn replace(storage: &dyn Storage, bytes: &[u8]) -> Result<(), Error> {
    let part = format!("{PATH}{PART_SUFFIX}");
    put(storage, &part, bytes)?;
    storage.rename(&part, PATH).context("rename", PATH)?;
    storage.sync_names("", SyncSite::BACKUP_FOLDER)
}
