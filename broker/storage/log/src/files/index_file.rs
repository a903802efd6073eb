//! Reads and writes index files. **Nothing here fails**: a corrupt index is rebuilt, and one that
//! cannot be written is treated as missing.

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

/// The summary of the sealed file at `path`; `None` unless it is intact and matches the file's
/// salt, size and seal.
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

/// The summary of the file at `path` as it was when sealed, whatever the file holds now.
pub(crate) fn read_as_sealed(
    storage: &dyn Storage,
    path: &str,
    header: &FileHeader,
) -> Option<Summary> {
    let summary = read_whole(storage, &index_path(path))?;
    ((summary.salt, summary.first) == (header.salt, header.first)).then_some(summary)
}

/// The last commit of the missing journal file that the index at `path` belongs to.
pub(crate) fn last_csn_of_missing_file(storage: &dyn Storage, path: &str) -> Option<Csn> {
    let stem = file_name(path).strip_suffix(INDEX_SUFFIX)?;
    let name: FileName = format!("{stem}{SUFFIX}").parse().ok()?;
    let summary = read_whole(storage, path)?;
    (summary.first == name.first).then_some(summary.seal.newest.csn)
}

/// The summary of the index at `path`, if it is intact.
fn read_whole(storage: &dyn Storage, path: &str) -> Option<Summary> {
    let index = storage.open(path).ok()?;
    let begin = read_exactly(&*index, 0, SUMMARY_HEADER_BYTES)?;
    let index_bytes = index.bytes().ok()?;
    let length = summary_bytes(begin.first_chunk()?).filter(|length| *length <= index_bytes)?;
    let bytes = read_exactly(&*index, 0, usize::try_from(length).ok()?)?;
    decode_summary(&bytes).filter(|summary| summary.index_bytes() == index_bytes)
}

/// Whether the file ends with the seal of the summary.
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

/// A partition's points in the sealed file at `path`; `None` unless they are intact.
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

/// The first corrupt position in the index of the file at `path`; `None` if the index is intact,
/// missing, or belongs to a corrupt file.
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

/// Erases the summary from the index of a corrupt file. Its points stay usable, but every recovery
/// must scan the file and find the corruption again.
pub(crate) fn hide_summary(index: &mut [u8]) {
    index[..SUMMARY_HEADER_BYTES].fill(0);
}

/// Writes the index of the sealed file at `path` without syncing. Returns whether it succeeded, and
/// logs failures.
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

pub(crate) fn remove(storage: &dyn Storage, path: &str) {
    // Best effort: startup removes leftovers.
    let _ = storage.remove(&index_path(path));
}
