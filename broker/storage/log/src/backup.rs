//! Online backup: copies the log as of one entry (commit) while writes continue.
//!
//! [`JournalLog::pin`](crate::JournalLog::pin) *pins* the files that hold all durable entries. The
//! cleaner may replace them meanwhile, but they stay on disk until the [`PinnedLog`] is dropped.
//! [`PinnedLog::copy_to`] copies them to the *target* directory, and verifies every entry. The copy
//! of the active file ends with the last pinned entry and a *seal*, the entry that closes a file,
//! so a broker opens the copy like its own directory after a shutdown.
//!
//! While a backup is in progress, the target either contains the file [`INCOMPLETE`], which
//! prevents opening a log there, or the previous backup. **A target is always a complete backup or
//! flagged as incomplete.** Identical files that already exist are not copied again, so an
//! interrupted backup resumes and a later one is incremental. **A backup replaces only an earlier
//! state of the same log** (`previous.rs`).
//!
//! A backup contains the log and the objects, such as modules, that its entries reference. It omits
//! what a broker regenerates: its certificate, tokens, compiled code and snapshots of its views.

mod copy;
mod directory;
mod history;
mod manifest;
mod previous;
mod shards;
mod source;
mod target;

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use logmill_model::{BackupReport, ClusterId, Csn, Timestamp, as_ms};

use crate::files::{FileSnapshot, LogFile, index_file};
use crate::format::index_path;
use crate::read::VisibleLog;
use crate::{Error, JournalLog};

use crate::error::IoContext as _;
pub use crate::format::{INCOMPLETE, MANIFEST};
use crate::storage::{Storage, SyncSite};
pub use crate::traits::{BackupRequest, Checkpoint};
use history::BackupHistory;
use manifest::Manifest;
pub use shards::ClusterBackup;
pub use target::Target;

/// The maximum number of attempts to pin the log's files while the set of them keeps changing.
const ATTEMPTS_MAX: u32 = 100;

/// The files of a log up to one commit. They are not removed while this value exists.
#[derive(Debug)]
pub struct PinnedLog {
    visible: Arc<VisibleLog>,
    files: FileSnapshot,
    csn: Csn,
}

/// The files that a backup consists of.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Copied {
    /// The path of each file, and its size in bytes.
    pub files: Vec<(String, u64)>,
    /// The bytes that had to be copied, because the target did not already have them.
    pub copied_bytes: u64,
}

impl JournalLog {
    /// Copies everything that is durable now to the directory that `request` names, and verifies
    /// the copy. This is the blocking form of [`Log::back_up`](crate::Log::back_up).
    ///
    /// # Errors
    /// Same as the trait method.
    pub fn back_up(&self, request: &BackupRequest) -> Result<BackupReport, Error> {
        let started = Instant::now();
        let storage = self.visible.files.storage();
        let BackupRequest { to, objects, created, on_progress, .. } = request;
        let directory = directory::open(to, Path::new(&storage.place()))?;
        let log = self.pin().ok_or_else(|| {
            directory::rejected("log files are changing too fast; try again".to_owned())
        })?;

        let target = Target::begin(Arc::new(directory), log.cluster(), &[objects])?;
        let mut copied = log.copy_to(&target, &mut |done| on_progress(done, log.bytes()))?;
        // Copied after pinning the log, so that all objects referenced by its entries exist.
        copy::objects(storage, &target, request, &mut copied)?;

        let manifest = log.manifest(&copied, *created);
        let paths: Vec<String> = copied.files.iter().map(|(path, _)| path.clone()).collect();
        target.finish(&paths, &[objects], &manifest)?;
        Ok(BackupReport {
            to: to.display().to_string(),
            csn: log.csn(),
            files: copied.files.len() as u64,
            bytes: copied.files.iter().map(|(_, bytes)| bytes).sum(),
            copied_bytes: copied.copied_bytes,
            all_shards: false,
            elapsed_ms: as_ms(started.elapsed()),
            warning: None,
        })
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

    /// Copies the log's files to `target`. After each sealed file, `on_progress` receives the bytes
    /// done so far, including those that the target already had, and returns `false` to cancel.
    ///
    /// # Errors
    /// [`Error::BackupRejected`] if the target holds a backup that this log is not proven to
    /// continue.
    /// [`Error::NotAccepted`] for corruption whose loss was not accepted; accepted corruption is
    /// copied verbatim. [`Error::Interrupted`], or [`Error::Io`] and [`Error::Sync`] from the
    /// target, after which the backup can be retried.
    pub fn copy_to(
        &self,
        target: &Target,
        on_progress: &mut dyn FnMut(u64) -> bool,
    ) -> Result<Copied, Error> {
        if let Some(corruption) = self.visible.unaccepted_corruptions().into_iter().next() {
            return Err(corruption.not_accepted());
        }
        previous::require_prefix(self, target)?;

        let mut copied = Copied::default();
        let storage = self.visible.files.storage();
        for path in &self.files.headerless {
            copy::headerless(storage, path, target, &mut copied)?;
        }

        let mut done = 0;
        // Pending segments go first: once one is committed, its source files are not enough.
        for file in self.files.pending.iter().chain(&self.files.sealed) {
            let bytes = copy::sealed(&self.visible, file, target, &mut copied)?;
            self.copy_index(file, target)?;
            done += bytes;
            if !on_progress(done) {
                return Err(Error::Interrupted);
            }
        }

        let before = self.files.sealed.last().and_then(|file| file.seal());
        let newest = before.map(|seal| seal.newest).unwrap_or_default();
        let last =
            copy::active(&self.visible, &self.files.active, newest, self.csn, target, &mut copied)?;
        BackupHistory::record(storage, target, last)?;
        Ok(copied)
    }

    /// Encodes the manifest that lists the `copied` files, for [`Target::finish`].
    #[must_use]
    pub fn manifest(&self, copied: &Copied, created: Timestamp) -> Vec<u8> {
        Manifest::new(self, copied, created).encode()
    }

    /// Copies the index of a log file if it is intact, which saves a scan when the backup is first
    /// opened. The copy keeps a temporary name for as long as that of the log file does, since
    /// recovery takes an index without a log file as proof that the file is missing.
    fn copy_index(&self, file: &Arc<LogFile>, target: &Target) -> Result<(), Error> {
        let files = &self.visible.files;
        let path = index_path(&file.path);
        let opened = files.open(file)?;
        index_file::remove(target.storage(), &file.path);
        if index_file::first_bad(files.storage(), &file.path, &file.header, &*opened).is_none() {
            match copy::verbatim(files.storage(), target.storage(), &path) {
                Ok(()) => target.add(&path)?,
                Err(error) => tracing::debug!(%error, path, "failed to copy index"),
            }
        }
        Ok(())
    }
}

/// Writes and syncs a small file, but not its directory entry.
fn put(storage: &dyn Storage, path: &str, bytes: &[u8]) -> Result<(), Error> {
    let file = storage.replace(path).context("create", path)?;
    file.write_at(&[IoSlice::new(bytes)], 0).context("write", path)?;
    file.sync_as(path, SyncSite::BACKUP)
}
