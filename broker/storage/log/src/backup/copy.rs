//! Passes single files of the log to a backup.
//!
//! The *active* file is the one that the log is still writing, and all others are *sealed*.

use std::sync::Arc;

use logmill_model::Csn;

use super::BackupSink;
use super::source::EntryReader;
use crate::Error;
use crate::error::IoContext as _;
use crate::files::{CHUNK_BYTES, LogFile, ReadBuffer};
use crate::format::{CommitInfo, EntryHeader, Kind, SealReason, control_entry};
use crate::objects::OBJECT_BYTES_MAX;
use crate::read::VisibleLog;
use crate::storage::Storage;
use crate::traits::BackupRequest;

/// Copies and verifies a sealed file, unless the sink already has it. Returns its size.
pub(super) fn sealed(
    visible: &VisibleLog,
    file: &Arc<LogFile>,
    sink: &mut dyn BackupSink,
) -> Result<u64, Error> {
    // A sealed file never changes, and its random salt tells it from any other of the same name.
    let salt = u128::from_le_bytes(file.header.salt.0);
    let version = file.seal().map(|seal| format!("{salt:032x}-{}", seal.end));
    if let Some(bytes) = version.as_ref().and_then(|version| sink.reuse(&file.path, version)) {
        return Ok(bytes);
    }

    let mut copy = FileCopy::begin(sink, &file.path, version.as_deref())?;
    EntryReader::open(visible, file)?.all(&mut |bytes| copy.write(bytes).map(|()| true))?;
    copy.end()
}

/// Copies the active file up to the commit `until`, and seals the copy there. `newest` is the last
/// commit of the earlier files. Returns the size of the copy.
pub(super) fn active(
    visible: &VisibleLog,
    file: &Arc<LogFile>,
    mut newest: CommitInfo,
    until: Csn,
    sink: &mut dyn BackupSink,
) -> Result<u64, Error> {
    let mut source = EntryReader::open(visible, file)?;
    let mut copy = FileCopy::begin(sink, &file.path, None)?;
    copy.write(&source.header()?)?;
    while let Some(head) = source.peek(newest.csn >= until)? {
        let EntryHeader { kind, csn, prev_crc, time, .. } = head.header;
        newest = match kind {
            Kind::Commit if csn > until => break,
            Kind::Commit => CommitInfo { csn, entry_crc: head.entry_crc, time },
            Kind::Seal(_) => break,
            // A control entry repeats the previous commit.
            _ => CommitInfo { csn, entry_crc: prev_crc, time },
        };
        source.step(&mut |bytes| copy.write(bytes).map(|()| true))?;
    }
    copy.write(&control_entry(Kind::Seal(SealReason::Stopped), newest, newest.csn, &file.header))?;
    copy.end()
}

/// Copies a file byte for byte, without verifying it. Returns its size.
pub(super) fn verbatim(
    from: &dyn Storage,
    path: &str,
    sink: &mut dyn BackupSink,
) -> Result<u64, Error> {
    let mut buffer = ReadBuffer::new(path, from.open(path).context("open", path)?);
    let mut copy = FileCopy::begin(sink, path, None)?;
    loop {
        let bytes = buffer.at(copy.bytes, CHUNK_BYTES)?;
        if bytes.is_empty() {
            return copy.end();
        }
        copy.write(&bytes)?;
    }
}

/// Copies the objects that the `request` selects, such as modules, and verifies each. Returns their
/// paths and sizes.
pub(super) fn objects(
    from: &dyn Storage,
    request: &BackupRequest,
    sink: &mut dyn BackupSink,
) -> Result<Vec<(String, u64)>, Error> {
    let dir = request.objects;
    let mut copied = Vec::new();
    for name in from.names(dir)?.iter().filter(|name| (request.has_object)(name)) {
        let path = format!("{dir}/{name}");
        let read = from.read_whole(&path, OBJECT_BYTES_MAX).context("read", &path)?;
        let Some(bytes) = read else { continue };
        if !(request.is_intact)(name, &bytes) {
            return Err(Error::ObjectDamaged { name: path });
        }
        sink.add_file(&path, &bytes)?;
        copied.push((path, bytes.len() as u64));
    }
    Ok(copied)
}

/// A file that is being passed to a sink.
struct FileCopy<'a> {
    sink: &'a mut dyn BackupSink,
    /// The bytes passed so far.
    bytes: u64,
}

impl<'a> FileCopy<'a> {
    fn begin(
        sink: &'a mut dyn BackupSink,
        path: &str,
        version: Option<&str>,
    ) -> Result<Self, Error> {
        sink.begin_file(path, version)?;
        Ok(Self { sink, bytes: 0 })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.bytes += bytes.len() as u64;
        self.sink.write(bytes)
    }

    /// Ends the file, and returns its size.
    fn end(self) -> Result<u64, Error> {
        self.sink.end_file()?;
        Ok(self.bytes)
    }
}
