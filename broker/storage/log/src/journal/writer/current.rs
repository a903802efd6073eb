//! The active file, with its index.

use std::sync::Arc;

use crate::files::{IndexBuilder, LogFile, Seal, index_file};
use crate::format::{FileHeader, Newest, SealReason};
use crate::journal::active_file::ActiveFile;
use crate::read::VisibleLog;
use crate::storage::Storage;

#[derive(Debug)]
pub(crate) struct Current {
    pub(crate) file: ActiveFile,
    /// The read-side handle to the same file.
    pub(crate) log_file: Arc<LogFile>,
    /// The batches of its durable entries.
    pub(crate) index: IndexBuilder,
    /// The commit before its first.
    before: Newest,
}

impl Current {
    /// A new file for the commits after `before`.
    pub(crate) fn new(file: ActiveFile, before: Newest, visible: &VisibleLog) -> Self {
        let log_file = visible.files.add(file.path(), *file.header());
        visible.sealed.set_active(&log_file);
        Self { file, log_file, index: IndexBuilder::default(), before }
    }

    /// Writes the index and switches readers to it. The seal must be durable.
    pub(crate) fn end(
        &mut self,
        reason: SealReason,
        newest: Newest,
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
