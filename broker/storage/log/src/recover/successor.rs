//! The second phase of recovery: creates the journal file for this start of the broker, and seals
//! the previous one, the *tail*.
//!
//! A commit is *proven* if something written later shows that it was durable. After an unclean
//! shutdown, the unproven commits at the end of the tail may exist only in the page cache, so they
//! are copied to the new file. A crash after any step recovers the same entries:
//!
//! 1. Any *torn* bytes, which follow the tail's last intact entry, are durably saved in a `.torn`
//!    file.
//! 2. A new file declares that it supersedes everything after the proven commits, and durably gets
//!    copies of the unproven ones. The old file still counts as their source.
//! 3. A *completion record* follows the copies. Once it is durable, the new file is the source. The
//!    record does not prove the copies before it, since it may itself have been only in the page
//!    cache: if nothing follows it, the next recovery copies them again.
//! 4. Only then is the old file sealed after its proven commits, and empty files are removed.

use std::io::IoSlice;

use bytes::Bytes;
use logmill_model::{ClusterId, Epoch};

use super::directory::{JournalFile, SHARD};
use super::history::{History, Tail};
use super::scanned_commit::ScannedCommit;
use crate::error::IoContext as _;
use crate::files::{EntryLocation, ReadBuffer, index_file};
use crate::format::{
    ENTRY_HEADER_BYTES, EntryHeader, FOLDER, Kind, Row, SUFFIX, StartIdentity, TORN_SUFFIX,
    array_at, random_bytes,
};
use crate::journal::preallocate::spare;
use crate::journal::{ActiveFile, CurrentFile, FileStart, PreallocatedFile, seal_superseded};
use crate::read::VisibleLog;
use crate::storage::{Storage, SyncSite};
use crate::{Error, Settings};

/// The minimum size in bytes of each read that copies data into a `.torn` file.
const CHUNK_BYTES: usize = 1024 * 1024;

/// Cuts the preallocated zeros off the end of the tail, since recovery needs some space even on a
/// full disk.
fn free_unused_space(storage: &dyn Storage, tail: &Tail) -> Result<(), Error> {
    if tail.stopped {
        return Ok(());
    }
    let path = &tail.file.path;
    let end = tail.file.buffer()?.zeros_from(tail.whole_end)?;
    let file = storage.open(path).context("open", path)?;
    let bytes = file.bytes().context("stat", path)?;
    if end < bytes {
        file.truncate(end).context("truncate", path)?;
    }
    Ok(())
}

/// Saves the bytes after the tail's last intact entry in a `.torn` file, and returns their number.
pub(super) fn save_torn(storage: &dyn Storage, tail: &Tail) -> Result<u64, Error> {
    if tail.stopped {
        return Ok(0);
    }
    let save = || save_beside(storage, &tail.file.path, tail.file.buffer()?, tail.whole_end);
    match save() {
        Err(error) if error.is_disk_full() => {
            free_unused_space(storage, tail)?;
            save()
        }
        saved => saved,
    }
}

/// Saves the content of the `blank` journal files, which have no valid header, in `.torn` files
/// before they are removed. It is usually left over from a power failure, but may be another
/// program's data.
pub(super) fn save_headerless(storage: &dyn Storage, blank: &[String]) -> Result<(), Error> {
    for path in blank.iter().filter(|path| path.ends_with(SUFFIX)) {
        let file = storage.open(path).context("open", path)?;
        let bytes = save_beside(storage, path, ReadBuffer::new(path, file), 0)?;
        if bytes > 0 {
            let kept = torn_path(path);
            tracing::warn!(
                path,
                bytes,
                kept,
                "a file is named like a journal file but has no header: a power cut interrupted its creation, or another program wrote it; its content is kept in a .torn file"
            );
        }
    }
    Ok(())
}

/// The path of the file that keeps the bytes which recovery removes from the file at `path`.
fn torn_path(path: &str) -> String {
    format!("{path}{TORN_SUFFIX}")
}

/// Durably copies the file at `path`, from the position `from` on and without the zeros at its end,
/// to a `.torn` file. Returns the number of bytes. Creates no file if there are none.
fn save_beside(
    storage: &dyn Storage,
    path: &str,
    mut buffer: ReadBuffer,
    from: u64,
) -> Result<u64, Error> {
    let end = buffer.zeros_from(from)?;
    if end == from {
        return Ok(0);
    }

    let path = torn_path(path);
    // If the file exists, an interrupted recovery has saved the same bytes in it.
    let file = storage.replace(&path).context("create", &path)?;
    let mut position = from;
    while position < end {
        let bytes = buffer.at(position, CHUNK_BYTES)?;
        let rest = usize::try_from(end - position).unwrap_or(usize::MAX);
        let bytes = bytes.slice(..bytes.len().min(rest));
        file.write_at(&[IoSlice::new(&bytes)], position - from).context("write", &path)?;
        position += bytes.len() as u64;
    }
    // The name becomes durable with the new journal file's, before anything is truncated.
    file.sync_as(&path, SyncSite::TORN)?;
    Ok(end - from)
}

/// Creates the new journal file, with copies of the unproven commits and the completion record, and
/// then makes those commits visible.
pub(super) fn create_file(
    storage: &dyn Storage,
    settings: &Settings,
    identity: StartIdentity,
    history: &History,
    visible: &VisibleLog,
) -> Result<CurrentFile, Error> {
    let proven = history.proven();
    let first = proven.csn.next();
    let unproven = || history.tail.iter().flat_map(|tail| &tail.unproven);
    let copied_bytes = unproven().map(|commit| u64::from(commit.length)).sum();
    let bytes_min = ActiveFile::bytes_min(copied_bytes);
    let free_space = || match &history.tail {
        Some(tail) => free_unused_space(storage, tail),
        None => Ok(()),
    };
    let preallocated = PreallocatedFile::create_first(storage, settings, bytes_min, free_space)?;
    let start = FileStart { first, supersedes: Some(first) };
    let file = ActiveFile::begin(storage, preallocated, identity, start)?;
    let mut current = CurrentFile::new(file, proven, visible);

    let mut positions = Vec::new();
    if let Some(tail) = &history.tail {
        let mut from = tail.file.buffer()?;
        for commit in &tail.unproven {
            let file = &mut current.file;
            positions.push(file.position());
            let (header, bytes) = read_whole(&tail.file, &mut from, commit)?;
            let header = EntryHeader { durable_csn: proven.csn, ..header };
            let (head, _) = header.encode(file.salt());
            let parts = [IoSlice::new(&head), IoSlice::new(&bytes[ENTRY_HEADER_BYTES..])];
            file.write_commits(&parts, bytes.len() as u64)?;
        }
    }
    if !positions.is_empty() {
        current.file.sync(SyncSite::COPIES)?;
    }
    current.file.write_control_entry(
        Kind::Recovered,
        history.newest,
        proven.csn,
        SyncSite::COMPLETION,
    )?;

    for (commit, position) in unproven().zip(positions) {
        for Row { partition, envelope, .. } in &commit.rows {
            history.losses.find_gap(*partition, envelope.base_offset, visible);
        }
        publish_copy(&mut current, EntryLocation::new(position, commit.length), commit, visible)?;
    }
    Ok(current)
}

/// Makes the batches of a commit visible that was copied to `location` in the new file. Fails if
/// they overlap earlier batches.
fn publish_copy(
    current: &mut CurrentFile,
    location: EntryLocation,
    commit: &ScannedCommit,
    visible: &VisibleLog,
) -> Result<(), Error> {
    for Row { partition, envelope, .. } in &commit.rows {
        let state = visible.partition_or_new(*partition);
        let base = envelope.base_offset;
        let end = state.end();
        if base < end {
            let what = format!("{partition} ends at offset {end}, but a batch begins at {base}");
            return Err(Error::corrupt(&current.log_file.path, u64::from(location.position), what));
        }
        current.index.add(*partition, location, envelope);
        state.push_uncached(&current.log_file, location, envelope);
    }
    Ok(())
}

/// Reads the entry of a scanned commit again, and returns its header and all its bytes. Fails if
/// the entry has changed since the scan.
fn read_whole(
    file: &JournalFile,
    buffer: &mut ReadBuffer,
    commit: &ScannedCommit,
) -> Result<(EntryHeader, Bytes), Error> {
    let length = commit.length as usize;
    let bytes = buffer.at(commit.position, length)?;
    if bytes.len() >= length
        && let Ok((header, entry_crc)) = EntryHeader::decode(&array_at(&bytes, 0), file.header.salt)
        && entry_crc == commit.newest.entry_crc
    {
        return Ok((header, bytes.slice(..length)));
    }
    Err(Error::corrupt(&file.path, commit.position, "the entry changed while it was copied"))
}

/// Seals the old files that lack a seal, writes the rebuilt indexes, and removes the `dead` and
/// empty files and the `stray_indexes`. The new file must already be complete.
pub(super) fn end_old_files(
    storage: &dyn Storage,
    settings: &Settings,
    history: &History,
    dead: &[String],
    stray_indexes: &[String],
) -> Result<(), Error> {
    for old in &history.unsealed {
        seal_superseded(storage, &old.file.path, &old.file.header, old.newest, old.position)?;
    }
    if let Some(tail) = &history.tail
        && tail.has_proven
        && !tail.stopped
    {
        let JournalFile { path, header, .. } = &tail.file;
        seal_superseded(storage, path, header, tail.proven, tail.proven_end)?;
    }
    history.new_indexes.write(storage);

    for path in stray_indexes {
        // Best effort: the next startup retries.
        let _ = storage.remove(path);
    }
    // If a power failure brings one of these back, it is still dead, and the next startup removes
    // it.
    for path in dead.iter().chain(&history.empty) {
        index_file::remove(storage, path);
        if !spare::keep(storage, settings, path) {
            remove(storage, path)?;
        }
    }
    // Reserve the space before other processes take it.
    spare::refill(storage, settings);
    Ok(())
}

fn remove(storage: &dyn Storage, path: &str) -> Result<(), Error> {
    storage.remove(path).context("remove", path)
}

/// Returns the identity of this run: the `cluster` ID of the existing files or a new random one,
/// and the epoch (run number) after `newest_epoch`.
pub(super) fn identity(
    cluster: Option<ClusterId>,
    newest_epoch: Epoch,
) -> Result<StartIdentity, Error> {
    let cluster = match cluster {
        Some(cluster) => cluster,
        None => ClusterId(random_bytes(FOLDER)?),
    };
    Ok(StartIdentity { cluster, shard: SHARD, epoch: newest_epoch.next() })
}
