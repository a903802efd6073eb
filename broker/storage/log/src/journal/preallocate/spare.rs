//! *Spare files*: small preallocated files, which let a broker start on a disk that other processes
//! have filled completely.
//!
//! Recovery needs a new journal file before it can seal the last one. If the disk is full, it takes
//! a spare file. A last journal file without commits becomes a spare file instead of being removed,
//! since other processes would take the space. A broker therefore starts no matter how often it is
//! killed, and has space for commits that free more. Spare files are kept at shutdown.

use std::io::{self, IoSlice};
use std::sync::Arc;

use super::{AHEAD_PREFIX, PreallocatedFile};
use crate::error::IoContext as _;
use crate::format::FOLDER;
use crate::storage::{Storage, StorageFile, SyncSite};
use crate::{Error, Settings};

/// The number of spare files. A startup uses one up if the previous broker process committed
/// something and other processes have taken the remaining space, so this many such startups can
/// succeed in a row.
const SPARE_FILES: u8 = 8;
/// The size of a spare file in bytes. It holds enough commits to delete several hundred topics, or
/// one with thousands of partitions.
pub(crate) const SPARE_BYTES: u64 = 256 << 10;
/// The unit in which file space is allocated, in bytes.
const PAGE_BYTES: u64 = 4096;

/// The paths of all spare files, whether they exist or not.
fn paths() -> impl Iterator<Item = String> {
    (1..=SPARE_FILES).map(|number| format!("{FOLDER}/{AHEAD_PREFIX}spare-{number}"))
}

pub(crate) fn is_spare(path: &str) -> bool {
    paths().any(|spare| spare == path)
}

/// The allocated size of a file in bytes; 0 if it is missing or unreadable.
fn bytes_of(storage: &dyn Storage, path: &str) -> u64 {
    storage.open(path).and_then(|file| file.bytes()).unwrap_or(0)
}

/// Creates the missing spare files and extends those that are too small, as far as the disk has
/// space.
pub(crate) fn refill(storage: &dyn Storage, settings: &Settings) {
    // In tests with small journal files, spare files would exceed the journal.
    if settings.file_bytes() < SPARE_BYTES {
        return;
    }
    for path in paths() {
        if let Err(error) = extend(storage, &path) {
            tracing::debug!(path, %error, "the disk has no space for a spare file");
        }
    }
}

/// Creates or extends the spare file at `path` to [`SPARE_BYTES`], or to as many whole pages as the
/// disk has space for.
fn extend(storage: &dyn Storage, path: &str) -> io::Result<()> {
    let bytes = bytes_of(storage, path);
    let possible_bytes = SPARE_BYTES.min(bytes.saturating_add(storage.available()?));
    let target_bytes = possible_bytes / PAGE_BYTES * PAGE_BYTES;
    if target_bytes <= bytes {
        return Ok(());
    }
    storage.open(path).or_else(|_| storage.create(path))?.preallocate(target_bytes)
}

/// Fills the largest spare file with zeros and returns it, for the caller to rename. Returns `None`
/// if that file has fewer than `bytes_min` bytes.
pub(crate) fn take(
    storage: &dyn Storage,
    bytes_min: u64,
) -> Result<Option<PreallocatedFile>, Error> {
    let largest = paths().map(|path| (bytes_of(storage, &path).min(SPARE_BYTES), path)).max();
    let Some((bytes, path)) = largest.filter(|(bytes, _)| *bytes >= bytes_min) else {
        return Ok(None);
    };

    // The file may have been a journal file. A power failure must not bring back that name with
    // the new content.
    storage.sync_names(FOLDER, SyncSite::JOURNAL_FOLDER)?;
    let file = storage.open(&path).context("open", &path)?;
    let zeros = vec![0; usize::try_from(bytes).expect("at most SPARE_BYTES")];
    file.truncate(bytes)
        .and_then(|()| file.write_at(&[IoSlice::new(&zeros)], 0))
        .context("clear", &path)?;
    Ok(Some(PreallocatedFile { path, file, bytes }))
}

/// Creates a file at `path` to which the caller will write `bytes` bytes. If the disk is too full
/// for that, renames a spare file instead, so that a small write that frees a lot of space is not
/// blocked.
pub(crate) fn create(
    storage: &dyn Storage,
    path: &str,
    bytes: u64,
) -> Result<Arc<dyn StorageFile>, Error> {
    let is_full = storage.available().is_ok_and(|available| available < bytes);
    let spare = if is_full { take(storage, bytes)? } else { None };
    let created = match spare {
        Some(spare) => storage.rename(&spare.path, path).map(|()| spare.file),
        None => storage.create(path),
    };
    created.context("create", path)
}

/// Renames a journal file that is no longer needed to replace the smallest spare file, if that
/// gains space. Returns `false` if the file was not kept, so that the caller must remove it.
pub(crate) fn keep(storage: &dyn Storage, settings: &Settings, path: &str) -> bool {
    if settings.file_bytes() < SPARE_BYTES || !path.starts_with(FOLDER) {
        return false;
    }
    let bytes = bytes_of(storage, path);
    let smallest = paths().map(|spare| (bytes_of(storage, &spare), spare)).min();
    let Some((spare_bytes, spare)) = smallest else { return false };
    spare_bytes < bytes && bytes <= SPARE_BYTES && storage.rename(path, &spare).is_ok()
}
