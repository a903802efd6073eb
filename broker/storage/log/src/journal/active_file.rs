//! The journal file that is being written.
//!
//! The file is append-only. It must not be written again after a method fails: recovery determines
//! what it holds.

use std::io::IoSlice;
use std::sync::Arc;

use logmill_model::Csn;

use super::preallocate::PreallocatedFile;
use super::preallocate::spare::SPARE_BYTES;
use crate::error::IoContext as _;
use crate::format::{
    ENTRY_HEADER_BYTES, FILE_HEADER_BYTES, FOLDER, FileHeader, FileKind, FileName, Kind, Newest,
    Salt, SealReason, StartIdentity, mark,
};
use crate::storage::{Storage, StorageFile, SyncSite};
use crate::{Error, Settings};

/// Space reserved after the entries, for a last checkpoint and the seal, which must not need more.
const MARKS_BYTES: u64 = 2 * ENTRY_HEADER_BYTES as u64;
/// Space is allocated in whole pages.
const PAGE_BYTES: u64 = 4096;
/// How far the file is [prewritten](ActiveFile::prewrite) at once, in bytes.
const PREWRITE_BYTES: u64 = 256 * 1024;
/// The largest write that prewriting is for, in bytes. Larger ones are limited by the disk's bandwidth, which it would halve.
const SMALL_WRITE_BYTES: u64 = 32 * 1024;
/// How many consecutive small writes suggest that more will follow.
const SMALL_WRITES_MIN: u64 = 32;

#[derive(Debug)]
pub(crate) struct ActiveFile {
    path: String,
    file: Arc<dyn StorageFile>,
    header: FileHeader,
    position: u64,
    /// Where the allocated space ends.
    allocated: u64,
    /// Where the prewritten space ends.
    prewritten: u64,
    /// The number of small writes since the last large one.
    small_writes: u64,
    has_commits: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Beginning {
    pub(crate) first: Csn,
    pub(crate) supersedes: Option<Csn>,
}

impl ActiveFile {
    /// The smallest size of a file for `entries_bytes` of entries and one mark, in bytes.
    pub(crate) fn least_bytes(entries_bytes: u64) -> u64 {
        let mark = ENTRY_HEADER_BYTES as u64;
        (FILE_HEADER_BYTES as u64 + entries_bytes + mark + MARKS_BYTES).next_multiple_of(PAGE_BYTES)
    }

    /// Turns a preallocated file into the next journal file. Its header and name are durable when
    /// this returns.
    pub(crate) fn begin(
        storage: &dyn Storage,
        preallocated: PreallocatedFile,
        identity: StartIdentity,
        beginning: Beginning,
    ) -> Result<Self, Error> {
        let StartIdentity { cluster, shard, epoch } = identity;
        let Beginning { first, supersedes } = beginning;
        let path = FileName { epoch, first }.path();
        let salt = Salt::random(&path)?;
        let kind = FileKind::Journal;
        let header = FileHeader { kind, shard, cluster, salt, first, epoch, supersedes };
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

    /// Where the next entry begins.
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    pub(crate) fn has_commits(&self) -> bool {
        self.has_commits
    }

    /// Whether there is space for an entry at `position` and the marks after it.
    pub(crate) fn has_room(&self, position: u64, entry_bytes: u64) -> bool {
        position + entry_bytes + MARKS_BYTES <= self.allocated
    }

    /// Allocates space for more entries. Returns `false` if the disk is full or the file would
    /// exceed the range of index positions.
    pub(crate) fn grow(&mut self, entries_bytes: u64) -> Result<bool, Error> {
        let end = self.position + entries_bytes + MARKS_BYTES;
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

    /// Writes entries at the end, which are not durable yet.
    pub(crate) fn write_commits(&mut self, parts: &[IoSlice<'_>], bytes: u64) -> Result<(), Error> {
        self.write(parts, bytes)?;
        self.has_commits = true;
        self.small_writes = if bytes <= SMALL_WRITE_BYTES { self.small_writes + 1 } else { 0 };
        Ok(())
    }

    /// Writes zeros after the entries while writes are small, which changes no content.
    ///
    /// The first sync of a block that is only allocated also writes the file system's metadata, and so takes about twice as long.
    /// This way, one sync does that for many.
    pub(crate) fn prewrite(&mut self) -> Result<(), Error> {
        if self.position <= self.prewritten || self.small_writes < SMALL_WRITES_MIN {
            return Ok(());
        }
        self.prewritten = self.position.next_multiple_of(PAGE_BYTES);
        let end = self.allocated.min(self.prewritten + PREWRITE_BYTES);
        // One large write would get a large unit of the page cache, all of which each small write would mark as dirty.
        let page = [IoSlice::new(&[0; PAGE_BYTES as usize])];
        while self.prewritten + PAGE_BYTES <= end {
            self.file.write_at(&page, self.prewritten).context("write", &self.path)?;
            self.prewritten += PAGE_BYTES;
        }
        Ok(())
    }

    /// Writes into allocated space.
    fn write(&mut self, parts: &[IoSlice<'_>], bytes: u64) -> Result<(), Error> {
        let end = self.position + bytes;
        assert!(end <= self.allocated, "a write fits into the allocated space");
        self.file.write_at(parts, self.position).context("write", &self.path)?;
        self.position = end;
        Ok(())
    }

    pub(crate) fn sync(&self, site: SyncSite) -> Result<(), Error> {
        self.file.sync_as(&self.path, site)
    }

    /// Writes a mark durably. Everything before it must be durable.
    pub(crate) fn write_mark(
        &mut self,
        kind: Kind,
        newest: Newest,
        durable_csn: Csn,
        site: SyncSite,
    ) -> Result<(), Error> {
        let bytes = mark(kind, newest, durable_csn, &self.header);
        self.write(&[IoSlice::new(&bytes)], bytes.len() as u64)?;
        if matches!(kind, Kind::Seal(_)) {
            // Release the preallocated space. An empty file keeps what the next startup needs, so
            // that other processes cannot take it.
            let spare = if self.has_commits { 0 } else { self.allocated.min(SPARE_BYTES) };
            self.file.truncate(self.position.max(spare)).context("truncate", &self.path)?;
        }
        self.sync(site)
    }
}

/// Seals an older file after `newest`, whose entry ends at `position`, and truncates the rest,
/// which must be durable in a newer file.
pub(crate) fn seal_superseded(
    storage: &dyn Storage,
    path: &str,
    header: &FileHeader,
    newest: Newest,
    position: u64,
) -> Result<(), Error> {
    let file = storage.open(path).context("open", path)?;
    let bytes = mark(Kind::Seal(SealReason::Superseded), newest, newest.csn, header);
    file.truncate(position).context("truncate", path)?;
    file.write_at(&[IoSlice::new(&bytes)], position).context("write", path)?;
    file.sync_as(path, SyncSite::SEAL)
}
