//! Copies single files of the log to a backup's *target* directory.
//!
//! Each file is first written as a *partial file*, with the suffix `.part`. The *active* file is
//! the one that the log is still writing, and all others are *sealed*.

use std::io::{self, IoSlice};
use std::sync::Arc;

use logmill_model::Csn;

use super::source::{EntryReader, Step};
use super::{Copied, Target};
use crate::Error;
use crate::error::IoContext as _;
use crate::files::{CHUNK_BYTES, LogFile, ReadBuffer};
use crate::format::{CommitInfo, EntryHeader, Kind, PART_SUFFIX, SealReason, control_entry};
use crate::objects::OBJECT_BYTES_MAX;
use crate::read::VisibleLog;
use crate::storage::{Storage, StorageFile, SyncSite};
use crate::traits::BackupRequest;

/// Copies and verifies a sealed file, unless the target already has an identical one. Returns its
/// size.
pub(super) fn sealed(
    visible: &VisibleLog,
    file: &Arc<LogFile>,
    target: &Target,
    copied: &mut Copied,
) -> Result<u64, Error> {
    let path = &file.path;
    let part = format!("{path}{PART_SUFFIX}");
    let length = if let Some(length) = existing_length(visible, file, target, path)? {
        length
    } else if let Some(length) = existing_length(visible, file, target, &part)? {
        // An interrupted backup copied it.
        target.add(path)?;
        length
    } else {
        let mut part = Part::create(target, path)?;
        EntryReader::open(visible, file)?.all(&mut |bytes| part.write(bytes).map(|()| true))?;
        let length = part.finish(target)?;
        copied.copied_bytes += length;
        length
    };
    copied.files.push((file.path.clone(), length));
    Ok(length)
}

/// Copies the active file up to the commit `until`, and seals the copy there. `newest` is the last
/// commit of the earlier files. Returns the last commit of the copy.
pub(super) fn active(
    visible: &VisibleLog,
    file: &Arc<LogFile>,
    mut newest: CommitInfo,
    until: Csn,
    target: &Target,
    copied: &mut Copied,
) -> Result<CommitInfo, Error> {
    let mut source = EntryReader::open(visible, file)?;
    let mut part = Part::create(target, &file.path)?;
    part.write(&source.header()?)?;
    while let Some(head) = source.peek(newest.csn >= until)? {
        let EntryHeader { kind, csn, prev_crc, time, .. } = head.header;
        newest = match kind {
            Kind::Commit if csn > until => break,
            Kind::Commit => CommitInfo { csn, entry_crc: head.entry_crc, time },
            Kind::Seal(_) => break,
            // A control entry repeats the previous commit.
            _ => CommitInfo { csn, entry_crc: prev_crc, time },
        };
        source.step(&mut |bytes| part.write(bytes).map(|()| true))?;
    }
    part.write(&control_entry(Kind::Seal(SealReason::Stopped), newest, newest.csn, &file.header))?;
    let length = part.finish(target)?;
    copied.copied_bytes += length;
    copied.files.push((file.path.clone(), length));
    Ok(newest)
}

/// Copies a file whose header is corrupt, byte for byte.
pub(super) fn headerless(
    from: &dyn Storage,
    path: &str,
    target: &Target,
    copied: &mut Copied,
) -> Result<(), Error> {
    let file = from.open(path).context("open", path)?;
    let mut buffer = ReadBuffer::new(path, file);
    let mut part = Part::create(target, path)?;
    let mut position = 0;
    loop {
        let bytes = buffer.at(position, CHUNK_BYTES)?;
        if bytes.is_empty() {
            break;
        }
        part.write(&bytes)?;
        position += bytes.len() as u64;
    }
    let length = part.finish(target)?;
    copied.copied_bytes += length;
    copied.files.push((path.to_owned(), length));
    Ok(())
}

/// Copies the objects that the `request` selects, such as modules, and verifies each. Skips those
/// that the target already has.
pub(super) fn objects(
    from: &dyn Storage,
    target: &Target,
    request: &BackupRequest,
    copied: &mut Copied,
) -> Result<(), Error> {
    let dir = request.objects;
    for name in from.names(dir)?.iter().filter(|name| (request.has_object)(name)) {
        let path = format!("{dir}/{name}");
        let read = |storage: &dyn Storage| storage.read_whole(&path, OBJECT_BYTES_MAX);
        let Some(bytes) = read(from).context("read", &path)? else { continue };
        if !(request.is_intact)(name, &bytes) {
            return Err(Error::ObjectDamaged { name: path });
        }
        let length = bytes.len() as u64;
        if read(target.storage()).ok().flatten() != Some(bytes.clone()) {
            target.put(&path, &bytes)?;
            copied.copied_bytes += length;
        }
        copied.files.push((path, length));
    }
    Ok(())
}

/// Copies the file at `path` to its partial file in `to`, without verifying or syncing it.
pub(super) fn verbatim(from: &dyn Storage, to: &dyn Storage, path: &str) -> io::Result<()> {
    let source = from.open(path)?;
    let mut position = 0;
    let length = source.bytes()?;
    let file = to.replace(&format!("{path}{PART_SUFFIX}"))?;
    while position < length {
        let bytes = source.read_at(position, CHUNK_BYTES)?;
        if bytes.is_empty() {
            break;
        }
        file.write_at(&[IoSlice::new(&bytes)], position)?;
        position += bytes.len() as u64;
    }
    Ok(())
}

/// Checks whether the target's file at `path` is identical to the log's `file`. If so, syncs it and
/// returns its size.
fn existing_length(
    visible: &VisibleLog,
    file: &Arc<LogFile>,
    target: &Target,
    path: &str,
) -> Result<Option<u64>, Error> {
    let Ok(existing) = target.storage().open(path) else { return Ok(None) };
    let Ok(length) = existing.bytes() else { return Ok(None) };
    let mut buffer = ReadBuffer::new(path, Arc::clone(&existing));
    let mut position = 0;
    let last = EntryReader::open(visible, file)?.all(&mut |bytes| {
        let found = buffer.at(position, bytes.len())?;
        position += bytes.len() as u64;
        Ok(found.get(..bytes.len()) == Some(bytes))
    })?;
    if last == Step::Enough || position != length {
        return Ok(None);
    }
    existing.sync_as(path, SyncSite::BACKUP)?;
    Ok(Some(length))
}

/// A buffered writer for a partial file in the target.
struct Part {
    /// The final path of the file, without the suffix of a partial file.
    path: String,
    file: Arc<dyn StorageFile>,
    position: u64,
    buffer: Vec<u8>,
}

impl Part {
    fn create(target: &Target, path: &str) -> Result<Self, Error> {
        let part = format!("{path}{PART_SUFFIX}");
        let file = target.storage().replace(&part).context("create", &part)?;
        Ok(Self { path: path.to_owned(), file, position: 0, buffer: Vec::new() })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), Error> {
        self.file
            .write_at(&[IoSlice::new(&self.buffer)], self.position)
            .context("write", &self.path)?;
        self.position += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Syncs the file, but not its directory entry, and has the target give it its final name.
    /// Returns its size.
    fn finish(mut self, target: &Target) -> Result<u64, Error> {
        self.flush()?;
        let path = &self.path;
        self.file.sync_as(path, SyncSite::BACKUP)?;
        target.add(path)?;
        Ok(self.position)
    }
}
