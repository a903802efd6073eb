//! The expected state of a directory's log, from a snapshot or a backup.

use crate::error::IoContext as _;
use logmill_model::internal::CatalogRecord;
use logmill_model::{ClusterId, Csn};

use crate::Error;
use crate::storage::Storage;

#[derive(Debug, Clone, Default)]
pub struct ExpectedState {
    /// Topics and deployments, in case the catalog has lost some.
    pub catalog: Vec<CatalogRecord>,
    /// An entry that was durable.
    pub entry: Option<ExpectedEntry>,
    /// An object that proves that a journal existed.
    pub journal_proof: Option<String>,
    /// The files of a backup and their sizes in bytes; empty for other directories.
    pub files: Vec<(String, u64)>,
}

/// An entry that was durable: a log that ends earlier has lost something.
#[derive(Debug, Clone)]
pub struct ExpectedEntry {
    pub cluster: ClusterId,
    pub csn: Csn,
    /// The evidence, printed after "though" in errors.
    pub evidence: String,
}

impl ExpectedState {
    /// The files of the backup that have changed, each with its actual and expected size.
    pub(crate) fn changed_files(
        &self,
        storage: &dyn Storage,
    ) -> Result<Vec<(&str, u64, u64)>, Error> {
        let mut changed = Vec::new();
        for (path, expected) in &self.files {
            let bytes = match storage.open(path).and_then(|file| file.bytes()) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
                found => found.context("stat", path)?,
            };
            if bytes != *expected {
                changed.push((path.as_str(), bytes, *expected));
            }
        }
        Ok(changed)
    }

    /// Rejects a modified copy of a backup.
    pub(crate) fn reject_changed_files(&self, storage: &dyn Storage) -> Result<(), Error> {
        match self.changed_files(storage)?.first() {
            Some(&(path, bytes, expected)) => {
                Err(Error::ChangedBackup { path: path.to_owned(), bytes, expected })
            }
            None => Ok(()),
        }
    }
}

/// The newest entry that is known to have existed.
#[derive(Debug, Clone, Default)]
pub(crate) struct LastExpected {
    pub(crate) csn: Csn,
    /// The evidence, printed after "though" in errors.
    pub(crate) evidence: String,
}

impl From<&ExpectedEntry> for LastExpected {
    fn from(known: &ExpectedEntry) -> Self {
        Self { csn: known.csn, evidence: known.evidence.clone() }
    }
}
