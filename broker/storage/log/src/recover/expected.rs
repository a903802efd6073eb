//! The facts that a snapshot or a backup's manifest gives about a directory's log. Recovery uses
//! them to detect missing or modified files. A *snapshot* is the engine's saved copy of its views,
//! and a *manifest* lists the files of a backup and its last commit.

use crate::error::IoContext as _;
use logmill_model::internal::CatalogRecord;
use logmill_model::{ClusterId, Csn};

use crate::Error;
use crate::storage::Storage;

/// The facts about a log that are known from outside its files. The default expects nothing.
#[derive(Debug, Clone, Default)]
pub struct ExpectedState {
    /// The definitions of topics and deployments from a snapshot, in case the log has lost some of
    /// its catalog records.
    pub catalog: Vec<CatalogRecord>,
    /// An entry that is known to have been durable, so that the log must reach at least that far.
    pub entry: Option<ExpectedEntry>,
    /// The name of a file, such as a module or a snapshot, whose presence proves that the directory
    /// once had a journal.
    pub journal_proof: Option<String>,
    /// The paths of a backup's files and their sizes in bytes. Empty if the directory is not a
    /// backup.
    pub files: Vec<(String, u64)>,
}

/// An entry that is known to have been durable. A log that ends before it has lost data.
#[derive(Debug, Clone)]
pub struct ExpectedEntry {
    /// The cluster that the entry belongs to. The expectation is ignored for the log of another
    /// cluster.
    pub cluster: ClusterId,
    pub csn: Csn,
    /// The reason why the entry is known. Error messages print it after the word "though".
    pub evidence: String,
}

impl ExpectedState {
    /// Lists the files of a backup whose size has changed: the path, the actual size and the
    /// expected size, in bytes. A missing file has the size 0.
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

    /// Fails if any file of a backup does not have its expected size.
    pub(crate) fn reject_changed_files(&self, storage: &dyn Storage) -> Result<(), Error> {
        match self.changed_files(storage)?.first() {
            Some(&(path, bytes, expected)) => {
                Err(Error::ChangedBackup { path: path.to_owned(), bytes, expected })
            }
            None => Ok(()),
        }
    }
}

/// The newest entry that is known to have existed, from evidence outside the log's entries. Its CSN
/// is 0 if there is no such evidence.
#[derive(Debug, Clone, Default)]
pub(crate) struct LastExpected {
    pub(crate) csn: Csn,
    /// The reason why the entry is known. Error messages print it after the word "though".
    pub(crate) evidence: String,
}

impl From<&ExpectedEntry> for LastExpected {
    fn from(known: &ExpectedEntry) -> Self {
        Self { csn: known.csn, evidence: known.evidence.clone() }
    }
}
