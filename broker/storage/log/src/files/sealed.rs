//! The list of the log's files, in the order of their entries, including those that no partition
//! needs any more.
//!
//! All files but the *active* one, which is being written, are *sealed*. A *segment* that the
//! cleaner has written is *pending* until the record that makes it part of the log is committed.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::{Csn, PartitionId};
use parking_lot::Mutex;

use super::index::Summary;
use super::log_file::LogFile;

/// A sealed file, with the size of its batches.
#[derive(Debug, Clone)]
pub(crate) struct SealedFile {
    pub(crate) file: Arc<LogFile>,
    /// The total size of the file's batches in bytes, needed or not, with a fixed size for the
    /// envelope of each, as [`StoredBatch::bytes`](crate::StoredBatch::bytes) counts it.
    pub(crate) data_bytes: u64,
    /// The partitions that have batches in the file, including deleted ones.
    pub(crate) partitions: Arc<[PartitionId]>,
}

/// The files of a log. The lock is held only for a lookup or an update, never for I/O.
#[derive(Debug, Default)]
pub(crate) struct SealedFiles(Mutex<All>);

#[derive(Debug, Default)]
struct All {
    /// The sealed files, by the sequence number of their first commit.
    sealed: BTreeMap<Csn, SealedFile>,
    active: Option<Arc<LogFile>>,
    /// The durable segments whose records are being committed.
    pending: Vec<Arc<LogFile>>,
    /// The paths of the files whose header is corrupt. They cannot be read, and are never changed.
    headerless: Vec<String>,
}

/// All files of the log at one moment.
#[derive(Debug, Clone)]
pub(crate) struct FileSnapshot {
    /// The sealed files in the order of their entries, without the active file.
    pub(crate) sealed: Vec<Arc<LogFile>>,
    pub(crate) active: Arc<LogFile>,
    /// The segments whose records are being committed, and that may replace some of the sealed
    /// files.
    pub(crate) pending: Vec<Arc<LogFile>>,
    /// The paths of the files whose header is corrupt.
    pub(crate) headerless: Vec<String>,
}

impl FileSnapshot {
    /// Whether another snapshot has the same files.
    pub(crate) fn has_same_files(&self, other: &Self) -> bool {
        let pointers = |files: &Self| -> Vec<_> {
            let all = files.sealed.iter().chain([&files.active]).chain(&files.pending);
            all.map(Arc::as_ptr).collect()
        };
        pointers(self) == pointers(other)
    }
}

impl SealedFiles {
    /// Adds a sealed file whose batches are visible to readers.
    pub(crate) fn add(&self, file: &Arc<LogFile>, summary: &Summary) {
        self.0.lock().add(file, summary);
    }

    /// Adds a segment whose records are about to be committed. It may become part of the log before
    /// the cleaner learns of that, so a backup must include it.
    pub(crate) fn add_pending(&self, segment: &Arc<LogFile>) {
        self.0.lock().pending.push(Arc::clone(segment));
    }

    pub(crate) fn remove_pending(&self, segment: &Arc<LogFile>) {
        self.0.lock().remove_pending(segment);
    }

    /// Replaces the `old` files with a segment whose records are committed.
    pub(crate) fn replace(&self, old: &[Arc<LogFile>], segment: &Arc<LogFile>, summary: &Summary) {
        let mut all = self.0.lock();
        all.remove(old);
        all.remove_pending(segment);
        all.add(segment, summary);
    }

    pub(crate) fn all(&self) -> Vec<SealedFile> {
        self.0.lock().sealed.values().cloned().collect()
    }

    /// The first sealed file that begins with the commit `csn` or a later one.
    pub(crate) fn first_from(&self, csn: Csn) -> Option<Arc<LogFile>> {
        self.0.lock().sealed.range(csn..).next().map(|(_, sealed)| Arc::clone(&sealed.file))
    }

    pub(crate) fn set_active(&self, file: &Arc<LogFile>) {
        self.0.lock().active = Some(Arc::clone(file));
    }

    pub(crate) fn set_headerless(&self, paths: Vec<String>) {
        self.0.lock().headerless = paths;
    }

    /// Returns all files at one moment, or `None` if the log has no active file, as when it is
    /// read-only.
    pub(crate) fn snapshot(&self) -> Option<FileSnapshot> {
        let all = self.0.lock();
        let active = Arc::clone(all.active.as_ref()?);
        let sealed = all.sealed.values().map(|sealed| &sealed.file);
        // While the journal rolls over, the active file may be sealed already.
        let sealed = sealed.filter(|file| !Arc::ptr_eq(file, &active)).cloned().collect();
        let pending = all.pending.clone();
        let headerless = all.headerless.clone();
        Some(FileSnapshot { sealed, active, pending, headerless })
    }

    pub(crate) fn remove(&self, files: &[Arc<LogFile>]) {
        self.0.lock().remove(files);
    }
}

impl All {
    fn add(&mut self, file: &Arc<LogFile>, summary: &Summary) {
        let data_bytes = summary.partitions.iter().map(|row| row.bytes).sum();
        let with_batches = summary.partitions.iter().filter(|row| row.bytes > 0);
        let partitions = with_batches.map(|row| row.partition).collect();
        let sealed = SealedFile { file: Arc::clone(file), data_bytes, partitions };
        self.sealed.insert(file.header.first, sealed);
    }

    fn remove(&mut self, files: &[Arc<LogFile>]) {
        for file in files {
            let first = file.header.first;
            if self.sealed.get(&first).is_some_and(|sealed| Arc::ptr_eq(&sealed.file, file)) {
                self.sealed.remove(&first);
            }
        }
    }

    fn remove_pending(&mut self, segment: &Arc<LogFile>) {
        self.pending.retain(|file| !Arc::ptr_eq(file, segment));
    }
}
