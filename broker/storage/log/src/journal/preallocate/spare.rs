//! Spare files, which let a broker start on a disk that other processes have filled completely.
//!
//! Recovery needs a new journal file before it can seal the last one. If the disk is full, it takes
//! a spare file. An empty last journal file becomes a spare file instead of being removed, since
//! other processes would take the space. A broker therefore starts no matter how often it is
//! killed, and has space for commits that free more. Spare files are kept at shutdown.

use std::io::{self, IoSlice};
use std::sync::Arc;

use super::{AHEAD_PREFIX, PreallocatedFile};
use crate::error::IoContext as _;
use crate::format::FOLDER;
use crate::storage::{Storage, StorageFile, SyncSite};
use crate::{Error, Settings};

/// Startup consumes one if the previous run committed something and other processes have taken the
/// remaining space. This is the maximum number of such consecutive runs.
const SPARE_FILES: u8 = 8;
/// The size of each: enough to delete several hundred topics, or one with thousands of partitions.
pub(crate) const SPARE_BYTES: u64 = 256 << 10;
/// Space is allocated in whole pages.
const PAGE_BYTES: u64 = 4096;

fn paths() -> impl Iterator<Item = String> {
    (1..=SPARE_FILES).map(|number| format!("{FOLDER}/{AHEAD_PREFIX}spare-{number}"))
}

pub(crate) fn is_spare(path: &str) -> bool {
    paths().any(|spare| spare == path)
}

/// The allocated size of a file; 0 when it is missing.
fn bytes_of(storage: &dyn Storage, path: &str) -> u64 {
    storage.open(path).and_then(|file| file.bytes()).unwrap_or(0)
}

/// Creates missing spare files, as far as the disk has space.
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

fn extend(storage: &dyn Storage, path: &str) -> io::Result<()> {
    let bytes = bytes_of(storage, path);
    let most = SPARE_BYTES.min(bytes.saturating_add(storage.available()?));
    let most = most / PAGE_BYTES * PAGE_BYTES;
    if most <= bytes {
        return Ok(());
    }
    storage.open(path).or_else(|_| storage.create(path))?.preallocate(most)
}

/// The largest spare file, filled with zeros, if it has space for `least` bytes.
pub(crate) fn take(storage: &dyn Storage, least: u64) -> Result<Option<PreallocatedFile>, Error> {
    let largest = paths().map(|path| (bytes_of(storage, &path).min(SPARE_BYTES), path)).max();
    let Some((bytes, path)) = largest.filter(|(bytes, _)| *bytes >= least) else {
        return Ok(None);
    };
    // A power cut must not bring back its earlier name with its new content.
    let site = SyncSite::JOURNAL_FOLDER;
    storage.sync_names(FOLDER, site)?;
    let file = storage.open(&path).context("open", &path)?;
    let zeros = vec![0; usize::try_from(bytes).expect("at most SPARE_BYTES")];
    file.truncate(bytes)
        .and_then(|()| file.write_at(&[IoSlice::new(&zeros)], 0))
        .context("clear", &path)?;
    Ok(Some(PreallocatedFile { path, file, bytes }))
}

/// Creates a file for this many bytes. Uses a spare file if the disk is full, so that a small write
/// that frees a lot of space is not blocked.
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

/// Keeps an empty journal file as a spare file if one is missing; returns `false` when it must be
/// removed.
pub(crate) fn keep(storage: &dyn Storage, settings: &Settings, path: &str) -> bool {
    let bytes = bytes_of(storage, path);
    let smallest = paths().map(|path| (bytes_of(storage, &path), path)).min();
    let is_wanted = |(missing, _): &(u64, String)| *missing < bytes && bytes <= SPARE_BYTES;
    settings.file_bytes() >= SPARE_BYTES
        && path.starts_with(FOLDER)
        && smallest.filter(is_wanted).is_some_and(|(_, spare)| storage.rename(path, &spare).is_ok())
}
