//! The manifest: the list of files in a complete backup.

use logmill_model::{Csn, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Copied, MANIFEST, PinnedLog};
use crate::storage::Storage;
use crate::{ExpectedEntry, ExpectedState};

/// A larger manifest is considered damaged and is not read.
const BYTES_MAX: usize = 256 << 20;

#[derive(Serialize, Deserialize)]
pub(super) struct Manifest {
    version: String,
    cluster: String,
    csn: u64,
    created_ts: Timestamp,
    files: Vec<File>,
}

#[derive(Serialize, Deserialize)]
struct File {
    path: String,
    bytes: u64,
}

impl Manifest {
    pub(super) fn new(log: &PinnedLog, copied: &Copied, created_ts: Timestamp) -> Self {
        let file = |(path, bytes): &(String, u64)| File { path: path.clone(), bytes: *bytes };
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: log.cluster().to_string(),
            csn: log.csn().0,
            created_ts,
            files: copied.files.iter().map(file).collect(),
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).expect("numbers and strings are JSON")
    }

    /// Returns `None` if the directory is not a backup or its manifest is damaged.
    fn read(storage: &dyn Storage) -> Option<Self> {
        let bytes = storage
            .read_whole(MANIFEST, BYTES_MAX)
            .inspect_err(|error| tracing::warn!(%error, "failed to read the backup manifest"))
            .ok()??;
        serde_json::from_slice(&bytes)
            .inspect_err(|error| tracing::warn!(%error, "the backup manifest is damaged"))
            .ok()
    }

    /// The CSN that a backup ends with; `None` without an intact manifest.
    pub(super) fn read_csn(storage: &dyn Storage) -> Option<Csn> {
        Self::read(storage).map(|manifest| Csn(manifest.csn))
    }

    /// The last entry of the backup.
    fn newest(&self) -> Option<ExpectedEntry> {
        let evidence = format!("{MANIFEST} says that it ends with entry {}", self.csn);
        Some(ExpectedEntry { cluster: self.cluster.parse().ok()?, csn: Csn(self.csn), evidence })
    }
}

impl ExpectedState {
    /// Adds the expectations from the manifest, if the directory is a backup.
    pub(crate) fn with_backup(mut self, storage: &dyn Storage) -> Self {
        let Some(manifest) = Manifest::read(storage) else { return self };
        let entries = [self.entry.take(), manifest.newest()];
        self.entry = entries.into_iter().flatten().max_by_key(|entry| entry.csn);
        self.files = manifest.files.into_iter().map(|file| (file.path, file.bytes)).collect();
        self
    }
}
