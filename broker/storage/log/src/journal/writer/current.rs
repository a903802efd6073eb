//! The journal file that is being written, together with the index that the writer builds for it.

use std::sync::Arc;

use crate::files::{IndexBuilder, LogFile, Seal, index_file};
use crate::format::{CommitInfo, FileHeader, SealReason};
use crate::journal::active_file::ActiveFile;
use crate::read::VisibleLog;
use crate::storage::Storage;

/// The active journal file, with its read handle and its index.
#[derive(Debug)]
pub(crate) struct CurrentFile {
    pub(crate) file: ActiveFile,
    /// The handle through which readers access the same file.
    pub(crate) log_file: Arc<LogFile>,
    /// The index of the batches in the file's durable entries.
    pub(crate) index: IndexBuilder,
    /// The last commit before this file.
    before: CommitInfo,
}

impl CurrentFile {
    /// Registers a new `file` with readers as the active file. `before` is the last commit before
    /// it.
    pub(crate) fn new(file: ActiveFile, before: CommitInfo, visible: &VisibleLog) -> Self {
        let log_file = visible.files.add(file.path(), *file.header());
        visible.sealed.set_active(&log_file);
        Self { file, log_file, index: IndexBuilder::default(), before }
    }

    /// Writes the index of the file, and switches readers to that index. The seal, which ends the
    /// file after the commit `newest`, must already be durable.
    pub(crate) fn end(
        &mut self,
        reason: SealReason,
        newest: CommitInfo,
        storage: &dyn Storage,
        visible: &VisibleLog,
    ) {
        let FileHeader { salt, first, .. } = self.log_file.header;
        let prev_crc = self.before.entry_crc;
        let end = self.file.position();
        let seal = Seal { reason, prev_crc, newest, end };

        let (summary, bytes) = std::mem::take(&mut self.index).finish(salt, first, seal);
        index_file::write(storage, &self.log_file.path, &bytes);
        self.log_file.set_seal(seal);
        visible.seal_file(&self.log_file, &summary);
    }
}
