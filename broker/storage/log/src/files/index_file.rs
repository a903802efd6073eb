//! Reads and writes the *index file* that is stored next to each sealed (finished) log file.
//!
//! An index begins with a *summary* of the file and its partitions, followed by each partition's
//! *points*, which locate its batches. **Nothing here fails**: a corrupt index is rebuilt, and one
//! that cannot be written is treated as missing.

use std::io::{self, IoSlice};

use logmill_model::Csn;

use super::index::{
    IndexEntry, IndexRange, SUMMARY_HEADER_BYTES, Summary, decode_points, decode_summary,
    summary_bytes,
};
use crate::format::{
    ENTRY_HEADER_BYTES, EntryHeader, FileHeader, FileName, INDEX_SUFFIX, Kind, SUFFIX, file_name,
    index_path,
};
use crate::storage::{Storage, StorageFile};

/// Reads the summary for the sealed log file at `path`. Returns `None` unless it is intact and
/// matches that file's header, size and seal.
pub(crate) fn read_summary(
    storage: &dyn Storage,
    path: &str,
    header: &FileHeader,
    file: &dyn StorageFile,
) -> Option<Summary> {
    let summary = read_as_sealed(storage, path, header)?;
    let is_of_file = file.bytes().ok()? == summary.seal.end && has_seal(file, header, &summary)?;
    is_of_file.then_some(summary)
}

/// Reads the summary for the log file at `path`, which describes that file as it was sealed,
/// whatever it holds now. Returns `None` unless it is intact and matches the file's header.
pub(crate) fn read_as_sealed(
    storage: &dyn Storage,
    path: &str,
    header: &FileHeader,
) -> Option<Summary> {
    let summary = read_whole(storage, &index_path(path))?;
    ((summary.salt, summary.first) == (header.salt, header.first)).then_some(summary)
}

/// Reads the last commit of a missing journal file from that file's index, which is at `path`.
pub(crate) fn last_csn_of_missing_file(storage: &dyn Storage, path: &str) -> Option<Csn> {
    let stem = file_name(path).strip_suffix(INDEX_SUFFIX)?;
    let name: FileName = format!("{stem}{SUFFIX}").parse().ok()?;
    let summary = read_whole(storage, path)?;
    (summary.first == name.first).then_some(summary.seal.newest.csn)
}

/// Reads the summary from the index file at `path`. Returns `None` unless it is intact and the
/// index has its full size.
fn read_whole(storage: &dyn Storage, path: &str) -> Option<Summary> {
    let index = storage.open(path).ok()?;
    let begin = read_exactly(&*index, 0, SUMMARY_HEADER_BYTES)?;
    let index_bytes = index.bytes().ok()?;
    let length = summary_bytes(begin.first_chunk()?).filter(|length| *length <= index_bytes)?;
    let bytes = read_exactly(&*index, 0, usize::try_from(length).ok()?)?;
    decode_summary(&bytes).filter(|summary| summary.index_bytes() == index_bytes)
}

/// Whether a log file ends with the seal that the summary describes. Returns `None` if its last
/// entry is unreadable.
fn has_seal(
    file: &dyn StorageFile,
    header: &FileHeader,
    Summary { seal, .. }: &Summary,
) -> Option<bool> {
    let begin = seal.end.checked_sub(ENTRY_HEADER_BYTES as u64)?;
    let bytes = read_exactly(file, begin, ENTRY_HEADER_BYTES)?;
    let (last_entry, _) = EntryHeader::decode(bytes.first_chunk()?, header.salt).ok()?;
    let newest = &seal.newest;
    Some(
        last_entry.kind == Kind::Seal(seal.reason)
            && (last_entry.csn, last_entry.prev_crc, last_entry.time)
                == (newest.csn, newest.entry_crc, newest.time),
    )
}

/// Reads one partition's points from the index of the log file at `path`. Returns `None` unless
/// they are intact.
pub(crate) fn read_points(
    storage: &dyn Storage,
    path: &str,
    range: IndexRange,
) -> Option<Vec<IndexEntry>> {
    let index = storage.open(&index_path(path)).ok()?;
    let end = u64::from(range.position) + range.bytes() as u64;
    if end > index.bytes().ok()? {
        return None;
    }
    let bytes = read_exactly(&*index, u64::from(range.position), range.bytes())?;
    decode_points(&bytes, range)
}

fn read_exactly(file: &dyn StorageFile, position: u64, length: usize) -> Option<Vec<u8>> {
    file.read_at(position, length).ok().filter(|bytes| bytes.len() == length)
}

/// Verifies the index of the log file at `path`, and returns the position of its first corrupt
/// part. Returns `None` if the index is intact or missing, or if its summary was
/// [erased](hide_summary) on purpose because the log file is corrupt.
pub(crate) fn first_bad(
    storage: &dyn Storage,
    path: &str,
    header: &FileHeader,
    file: &dyn StorageFile,
) -> Option<u64> {
    let index = storage.open(&index_path(path)).ok()?;
    let begin = read_exactly(&*index, 0, SUMMARY_HEADER_BYTES);
    if begin.is_some_and(|begin| begin.iter().all(|byte| *byte == 0)) {
        return None;
    }
    let Some(summary) = read_summary(storage, path, header, file) else { return Some(0) };
    let ranges = summary.partitions.iter().map(|row| row.points);
    let bad = ranges.into_iter().find(|range| read_points(storage, path, *range).is_none());
    bad.map(|range| u64::from(range.position))
}

/// Erases the summary from the encoded index of a corrupt log file. The points stay usable, but
/// every recovery must scan the file, and so finds the corruption again.
pub(crate) fn hide_summary(index: &mut [u8]) {
    index[..SUMMARY_HEADER_BYTES].fill(0);
}

/// Writes the index for the sealed log file at `path`, without syncing it. Returns whether that
/// succeeded, and logs a failure.
pub(crate) fn write(storage: &dyn Storage, path: &str, bytes: &[u8]) -> bool {
    let path = index_path(path);
    let written = storage.replace(&path).and_then(|file| file.write_at(&[IoSlice::new(bytes)], 0));
    match written {
        Ok(()) => true,
        // Inspection is read-only.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => false,
        Err(error) => {
            // A partial index is useless.
            let _ = storage.remove(&path);
            tracing::warn!(path, %error, "failed to write index; it will be rebuilt on restart");
            false
        }
    }
}

/// Removes the index of the log file at `path`, if there is one.
pub(crate) fn remove(storage: &dyn Storage, path: &str) {
    // Best effort: startup removes leftovers.
    let _ = storage.remove(&index_path(path));
}
