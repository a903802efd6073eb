//! Online backup: copies the log as of one entry (commit) while writes continue.
//!
//! [`JournalLog::pin`](crate::JournalLog::pin) *pins* the files that hold all durable entries. The
//! cleaner may replace them meanwhile, but they stay on disk until the [`PinnedLog`] is dropped.
//! [`PinnedLog::copy_to`] passes them to a [`BackupSink`], and verifies every entry. The copy
//! of the active file ends with the last pinned entry and a *seal*, the entry that closes a file,
//! so a broker opens the copy like its own directory after a shutdown.
//!
//! A backup contains the log and the objects, such as modules, that its entries reference. It omits
//! what a broker regenerates: its certificate, tokens, compiled code and snapshots of its views.
//!
//! The crate `logmill-backup` has the sink that stores backups. A restore passes the same files on
//! to a [`Target`], which writes them to a data directory.

mod copy;
mod manifest;
mod shards;
mod source;
mod target;

use std::sync::Arc;

use logmill_model::{ClusterId, Csn, Timestamp};

use crate::files::{FileSnapshot, LogFile, index_file};
use crate::format::index_path;
pub use crate::format::{INCOMPLETE, MANIFEST};
use crate::read::VisibleLog;
pub use crate::traits::{BackupRequest, Checkpoint};
use crate::{Error, JournalLog};
use manifest::Manifest;
pub use shards::ClusterBackup;
pub use target::Target;

/// The maximum number of attempts to pin the log's files while the set of them keeps changing.
const ATTEMPTS_MAX: u32 = 100;

/// The receiver of a backup's files, one after the other. Its methods may block, and their errors
/// end the backup.
pub trait BackupSink: Send {
    /// Takes a file from an earlier backup, if that has it with this `version`, and returns its size.
    /// Returns `None` if the file must be passed instead.
    fn reuse(&mut self, _path: &str, _version: &str) -> Option<u64> {
        None
    }

    /// Begins the file at `path` in the data directory. If it has a `version`, its content is the
    /// same whenever it has that version.
    fn begin_file(&mut self, path: &str, version: Option<&str>) -> Result<(), Error>;

    /// Appends to the current file.
    fn write(&mut self, bytes: &[u8]) -> Result<(), Error>;

    /// Completes the current file.
    fn end_file(&mut self) -> Result<(), Error>;

    /// Passes a whole file.
    fn add_file(&mut self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        self.begin_file(path, None)?;
        self.write(bytes)?;
        self.end_file()
    }
}

/// The files of a log up to one commit. They are not removed while this value exists.
#[derive(Debug)]
pub struct PinnedLog {
    visible: Arc<VisibleLog>,
    files: FileSnapshot,
    csn: Csn,
}

/// What a backup of one log consists of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copied {
    /// The sequence number of its newest commit.
    pub csn: Csn,
    /// The path and the size in bytes of each file that a broker needs to start on it.
    pub files: Vec<(String, u64)>,
}

impl Copied {
    /// Returns the total size of the files, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, bytes)| bytes).sum()
    }
}

impl JournalLog {
    /// Passes everything that is durable now to the sink of `request`. This is the blocking form of
    /// [`Log::back_up`](crate::Log::back_up).
    ///
    /// # Errors
    /// Same as the trait method.
    pub fn back_up(&self, request: &BackupRequest) -> Result<Copied, Error> {
        let log = self.pin().ok_or_else(|| {
            Error::BackupRejected("log files are changing too fast; try again".to_owned())
        })?;
        let sink = &mut *request.sink.lock();

        let mut copied = log.copy_to(sink, &mut |done| (request.on_progress)(done, log.bytes()))?;
        // Copied after pinning the log, so that all objects referenced by its entries exist.
        copied.files.extend(copy::objects(self.visible.files.storage(), request, sink)?);
        sink.add_file(MANIFEST, &log.manifest(&copied, request.created))?;
        Ok(copied)
    }

    /// Pins everything that is durable now for copying. Returns `None` if the files are changing
    /// too fast; the caller should retry.
    #[must_use]
    pub fn pin(&self) -> Option<PinnedLog> {
        PinnedLog::new(&self.visible)
    }
}

impl PinnedLog {
    pub(crate) fn new(visible: &Arc<VisibleLog>) -> Option<Self> {
        for _ in 0..ATTEMPTS_MAX {
            let files = visible.sealed.snapshot()?;
            // Every segment in the snapshot was committed by an entry that is durable by now.
            let csn = visible.durable_csn();
            if files.has_same_files(&visible.sealed.snapshot()?) {
                return Some(Self { visible: Arc::clone(visible), files, csn });
            }
        }
        None
    }

    /// The sequence number of the newest pinned commit.
    #[must_use]
    pub fn csn(&self) -> Csn {
        self.csn
    }

    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.files.active.header.cluster
    }

    /// The approximate size of a copy, in bytes. The active file is not counted.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files.sealed.iter().map(|file| file.sealed_bytes()).sum()
    }

    /// Passes the log's files to `sink`. After each sealed file, `on_progress` receives the bytes
    /// done so far, including those that the sink already had, and returns `false` to cancel.
    ///
    /// # Errors
    /// [`Error::NotAccepted`] for corruption whose loss was not accepted; accepted corruption is
    /// copied verbatim. [`Error::Interrupted`], [`Error::Io`], or an error of the sink.
    pub fn copy_to(
        &self,
        sink: &mut dyn BackupSink,
        on_progress: &mut dyn FnMut(u64) -> bool,
    ) -> Result<Copied, Error> {
        if let Some(corruption) = self.visible.unaccepted_corruptions().into_iter().next() {
            return Err(corruption.not_accepted());
        }

        let mut files = Vec::new();
        for path in &self.files.headerless {
            files.push((path.clone(), copy::verbatim(self.visible.files.storage(), path, sink)?));
        }

        let mut done = 0;
        // Pending segments go first: once one is committed, its source files are not enough.
        for file in self.files.pending.iter().chain(&self.files.sealed) {
            let bytes = copy::sealed(&self.visible, file, sink)?;
            files.push((file.path.clone(), bytes));
            self.copy_index(file, sink)?;
            done += bytes;
            if !on_progress(done) {
                return Err(Error::Interrupted);
            }
        }

        let before = self.files.sealed.last().and_then(|file| file.seal());
        let newest = before.map(|seal| seal.newest).unwrap_or_default();
        let active = &self.files.active;
        files.push((
            active.path.clone(),
            copy::active(&self.visible, active, newest, self.csn, sink)?,
        ));
        Ok(Copied { csn: self.csn, files })
    }

    /// Encodes the manifest that lists the `copied` files, which is the backup's file [`MANIFEST`].
    #[must_use]
    pub fn manifest(&self, copied: &Copied, created: Timestamp) -> Vec<u8> {
        Manifest::new(self, copied, created).encode()
    }

    /// Copies the index of a log file if it is intact, which saves a scan when the backup is first
    /// opened.
    fn copy_index(&self, file: &Arc<LogFile>, sink: &mut dyn BackupSink) -> Result<(), Error> {
        let files = &self.visible.files;
        let opened = files.open(file)?;
        if index_file::first_bad(files.storage(), &file.path, &file.header, &*opened).is_some() {
            return Ok(());
        }
        let path = index_path(&file.path);
        match files.storage().read_whole(&path, usize::MAX) {
            Ok(Some(index)) => sink.add_file(&path, &index),
            // The index is optional, and may be rewritten at any time.
            Ok(None) | Err(_) => Ok(()),
        }
    }
}
