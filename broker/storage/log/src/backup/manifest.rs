//! The *manifest*, `backup.json`, which lists the files of a complete backup and its last commit.
//!
//! It is synced before a restore is complete, and durably removed before a broker writes to the
//! directory. So neither a crash nor a restored broker leaves a damaged one, and **a damaged
//! manifest is an error**: nothing else proves where the backup ends.

use std::fmt::Display;
use std::io::ErrorKind;

use logmill_model::{Csn, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Copied, MANIFEST, PinnedLog};
use crate::error::IoContext as _;
use crate::storage::Storage;
use crate::{Error, ExpectedEntry, ExpectedState};

/// The maximum size of a manifest. A larger one is considered damaged, and is not read.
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

    /// Reads the manifest of a directory. Returns `None` if it has none.
    fn read(storage: &dyn Storage) -> Result<Option<Self>, Error> {
        let bytes = match storage.read_whole(MANIFEST, BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::FileTooLarge => return Err(damaged(error)),
            bytes => bytes.context("read", MANIFEST)?,
        };
        bytes.map(|bytes| serde_json::from_slice(&bytes).map_err(damaged)).transpose()
    }

    /// The backup's last commit, as an expectation for recovery.
    fn newest(&self) -> Result<ExpectedEntry, Error> {
        let evidence = format!("{MANIFEST} says that it ends with entry {}", self.csn);
        let cluster = self.cluster.parse().map_err(|_| damaged("the cluster ID is invalid"))?;
        Ok(ExpectedEntry { cluster, csn: Csn(self.csn), evidence })
    }
}

fn damaged(what: impl Display) -> Error {
    Error::DamagedManifest { what: what.to_string() }
}

impl ExpectedState {
    /// Adds what the manifest says about the last commit and the files to these expectations, if
    /// the directory is a backup.
    ///
    /// # Errors
    /// [`Error::DamagedManifest`], [`Error::Io`].
    pub(crate) fn with_backup(mut self, storage: &dyn Storage) -> Result<Self, Error> {
        let Some(manifest) = Manifest::read(storage)? else { return Ok(self) };
        let entries = [self.entry.take(), Some(manifest.newest()?)];
        self.entry = entries.into_iter().flatten().max_by_key(|entry| entry.csn);
        self.files = manifest.files.into_iter().map(|file| (file.path, file.bytes)).collect();
        Ok(self)
    }
}
