//! The *active file*: the journal file to which new entries are appended.
//!
//! Entries are written into space that was allocated beforehand, so that a write never finds the
//! disk full. Besides commits, a file holds *control entries*, which have no batches and prove that
//! everything before them is durable: checkpoints, the completion record of a recovery, and the
//! *seal* that ends the file.
//!
//! The file is append-only. It must not be written again after a method fails, since only recovery
//! can determine what it then holds.

use std::io::IoSlice;
use std::sync::Arc;

use logmill_model::Csn;

use super::preallocate::PreallocatedFile;
use super::preallocate::spare::SPARE_BYTES;
use crate::error::IoContext as _;
use crate::format::{
    CommitInfo, ENTRY_HEADER_BYTES, FILE_HEADER_BYTES, FOLDER, FileHeader, FileKind, FileName,
    Kind, Salt, SealReason, StartIdentity, control_entry,
};
use crate::storage::{Storage, StorageFile, SyncSite};
use crate::{Error, Settings};

/// The bytes that stay reserved after the last commit, so that a final checkpoint and the seal need
/// no new space.
const TRAILER_BYTES: u64 = 2 * ENTRY_HEADER_BYTES as u64;
/// The unit in which file space is allocated, in bytes.
const PAGE_BYTES: u64 = 4096;
/// The number of bytes that one call of [`ActiveFile::prewrite`] fills with zeros.
const PREWRITE_BYTES: u64 = 256 * 1024;
/// The largest write, in bytes, that counts as small. After many small writes,
/// [`ActiveFile::prewrite`] fills the space ahead with zeros to speed up syncs. Larger writes are
/// limited by the disk's bandwidth, which that would halve.
const SMALL_WRITE_BYTES: u64 = 32 * 1024;
/// The number of consecutive small writes after which [`ActiveFile::prewrite`] expects more of
/// them, and begins to fill the space ahead with zeros, which speeds up their syncs.
const SMALL_WRITES_MIN: u64 = 32;

/// The write handle of the active file.
#[derive(Debug)]
pub(crate) struct ActiveFile {
    path: String,
    file: Arc<dyn StorageFile>,
    header: FileHeader,
    /// The file position at which the next entry begins.
    position: u64,
    /// The file position at which the allocated space ends.
    allocated: u64,
    /// The file position up to which [`prewrite`](Self::prewrite) has written zeros.
    prewritten: u64,
    /// The number of consecutive writes of at most [`SMALL_WRITE_BYTES`].
    small_writes: u64,
    /// Whether any commit was written to the file, as opposed to only control entries.
    has_commits: bool,
}

/// The place of a new journal file in the sequence of commits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FileStart {
    /// The commit sequence number (CSN) of the file's first commit.
    pub(crate) first: Csn,
    /// The CSN from which this file replaces the entries of all older files. Only the file that a
    /// recovery creates has one.
    pub(crate) supersedes: Option<Csn>,
}

impl ActiveFile {
    /// The smallest size in bytes of a file that holds `entries_bytes` of commits and one control
    /// entry, plus the header and the reserve for sealing it.
    pub(crate) fn bytes_min(entries_bytes: u64) -> u64 {
        let control_entry_bytes = ENTRY_HEADER_BYTES as u64;
        let bytes = FILE_HEADER_BYTES as u64 + entries_bytes + control_entry_bytes + TRAILER_BYTES;
        bytes.next_multiple_of(PAGE_BYTES)
    }

    /// Turns a preallocated file into the next journal file. Its header and name are durable when
    /// this returns.
    pub(crate) fn begin(
        storage: &dyn Storage,
        preallocated: PreallocatedFile,
        identity: StartIdentity,
        start: FileStart,
    ) -> Result<Self, Error> {
        let StartIdentity { cluster, shard, epoch } = identity;
        let FileStart { first, supersedes } = start;
        let path = FileName { epoch, first }.path();
        let salt = Salt::random(&path)?;
        let kind = FileKind::Journal;
        let format = crate::FORMAT_VERSION;
        let header = FileHeader { format, kind, shard, cluster, salt, first, epoch, supersedes };

        let PreallocatedFile { path: old_path, file, bytes: allocated } = preallocated;
        let mut active = Self {
            path,
            file,
            header,
            position: 0,
            allocated,
            prewritten: 0,
            small_writes: 0,
            has_commits: false,
        };

        active.write(&[IoSlice::new(&header.encode())], FILE_HEADER_BYTES as u64)?;
        active.sync(SyncSite::HEADER)?;
        storage.rename(&old_path, &active.path).context("rename", &old_path)?;
        storage.sync_names(FOLDER, SyncSite::JOURNAL_FOLDER)?;
        Ok(active)
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn header(&self) -> &FileHeader {
        &self.header
    }

    pub(crate) fn salt(&self) -> Salt {
        self.header.salt
    }

    /// The file position at which the next entry begins.
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    pub(crate) fn has_commits(&self) -> bool {
        self.has_commits
    }

    /// Whether the allocated space suffices for an entry of `entry_bytes` at `position`, and for
    /// sealing the file after it.
    pub(crate) fn has_room(&self, position: u64, entry_bytes: u64) -> bool {
        position + entry_bytes + TRAILER_BYTES <= self.allocated
    }

    /// Extends the allocated space so that another `entries_bytes` of entries fit. Returns `false`
    /// if the disk is full, or if a file that already has commits would exceed the largest size
    /// that an index can address.
    pub(crate) fn grow(&mut self, entries_bytes: u64) -> Result<bool, Error> {
        let end = self.position + entries_bytes + TRAILER_BYTES;
        let end = end.next_multiple_of(PAGE_BYTES);
        if self.has_commits && end > Settings::JOURNAL_FILE_BYTES_MAX {
            return Ok(false);
        }
        match self.file.preallocate(end) {
            Ok(()) => {
                self.allocated = self.allocated.max(end);
                Ok(true)
            }
            Err(error) => {
                let error = Error::io("allocate space for", &self.path, error);
                if error.is_disk_full() { Ok(false) } else { Err(error) }
            }
        }
    }

    /// Appends encoded commits, without syncing them. `bytes` is the total length of `parts`.
    pub(crate) fn write_commits(&mut self, parts: &[IoSlice<'_>], bytes: u64) -> Result<(), Error> {
        self.write(parts, bytes)?;
        self.has_commits = true;
        self.small_writes = if bytes <= SMALL_WRITE_BYTES { self.small_writes + 1 } else { 0 };
        Ok(())
    }

    /// Fills the space after the last entry with zeros, if recent writes were small. This changes
    /// no content.
    ///
    /// The first sync of a block that is allocated but was never written also writes the file
    /// system's metadata, and so takes about twice as long. After prewriting, one sync pays that
    /// cost for many later ones.
    pub(crate) fn prewrite(&mut self) -> Result<(), Error> {
        if self.position <= self.prewritten || self.small_writes < SMALL_WRITES_MIN {
            return Ok(());
        }

        self.prewritten = self.position.next_multiple_of(PAGE_BYTES);
        let end = self.allocated.min(self.prewritten + PREWRITE_BYTES);
        // The zeros are written page by page. One large write would get a large unit of the page
        // cache, all of which each later small write would make dirty.
        let page = [IoSlice::new(&[0; PAGE_BYTES as usize])];
        while self.prewritten + PAGE_BYTES <= end {
            self.file.write_at(&page, self.prewritten).context("write", &self.path)?;
            self.prewritten += PAGE_BYTES;
        }
        Ok(())
    }

    /// Appends `parts`, whose total length is `bytes`. Panics if they exceed the allocated space.
    fn write(&mut self, parts: &[IoSlice<'_>], bytes: u64) -> Result<(), Error> {
        let end = self.position + bytes;
        assert!(end <= self.allocated, "a write fits into the allocated space");
        self.file.write_at(parts, self.position).context("write", &self.path)?;
        self.position = end;
        Ok(())
    }

    /// Makes everything written so far durable. `site` identifies this sync in errors and for fault
    /// injection.
    pub(crate) fn sync(&self, site: SyncSite) -> Result<(), Error> {
        self.file.sync_as(&self.path, site)
    }

    /// Appends and syncs a control entry of the given `kind` after the commit `newest`. Everything
    /// before it must already be durable. A seal also releases the file's unused space.
    pub(crate) fn write_control_entry(
        &mut self,
        kind: Kind,
        newest: CommitInfo,
        durable_csn: Csn,
        site: SyncSite,
    ) -> Result<(), Error> {
        let bytes = control_entry(kind, newest, durable_csn, &self.header);
        self.write(&[IoSlice::new(&bytes)], bytes.len() as u64)?;
        if matches!(kind, Kind::Seal(_)) {
            // A file without commits keeps enough space to become a spare file at the next startup,
            // so that other processes cannot take that space.
            let spare = if self.has_commits { 0 } else { self.allocated.min(SPARE_BYTES) };
            self.file.truncate(self.position.max(spare)).context("truncate", &self.path)?;
        }
        self.sync(site)
    }
}

/// Seals a file from an earlier start of the broker after the commit `newest`, whose entry ends at
/// `position`. The rest of the file is cut off, so any commits in it must be durable in a newer
/// file.
pub(crate) fn seal_superseded(
    storage: &dyn Storage,
    path: &str,
    header: &FileHeader,
    newest: CommitInfo,
    position: u64,
) -> Result<(), Error> {
    let file = storage.open(path).context("open", path)?;
    let bytes = control_entry(Kind::Seal(SealReason::Superseded), newest, newest.csn, header);
    file.truncate(position).context("truncate", path)?;
    file.write_at(&[IoSlice::new(&bytes)], position).context("write", path)?;
    file.sync_as(path, SyncSite::SEAL)
}
