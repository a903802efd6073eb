//! Lists the entries in the files of a log, for `logmill inspect`. CSN stands for commit sequence
//! number.

use std::ops::ControlFlow;
use std::sync::Arc;

use logmill_model::{Csn, Envelope, Epoch, PartitionId, RecordBatch, Timestamp};

use super::{is_log_file, own, paths};
use crate::Error;
use crate::damage::file_check::FileCheck;
use crate::error::IoContext as _;
use crate::files::ReadBuffer;
use crate::format::{DecodedFileHeader, FILE_HEADER_BYTES, FileHeader, Head, Kind};
use crate::storage::Storage;

/// An entry of a log file whose header and list of batches are intact. The batches themselves may
/// be corrupt.
#[derive(Debug)]
pub struct DumpedEntry {
    pub path: String,
    pub position: u64,
    pub bytes: u32,
    /// The kind of entry: `commit`, `checkpoint`, `seal`, `recovered`, `block` or `coverage`.
    pub kind: &'static str,
    /// The entry's CSN if it is a commit, and otherwise the previous commit's.
    pub csn: Csn,
    /// The run of the broker in which the entry was first written.
    pub epoch: Epoch,
    pub time: Timestamp,
    /// The newest commit that was durable when the entry was written.
    pub durable_csn: Csn,
    pub batches: Vec<DumpedBatch>,
}

#[derive(Debug)]
pub struct DumpedBatch {
    pub partition: PartitionId,
    pub envelope: Envelope,
    /// The batch with its records; `None` if it is corrupt.
    pub batch: Option<RecordBatch>,
}

/// Visits all intact entries of all files, in order, until `visit` breaks. It skips corruption,
/// which [`verify`](super::verify) reports.
///
/// # Errors
/// [`Error::Locked`] while a broker has the directory open; [`Error::Io`].
pub fn dump(
    storage: &Arc<dyn Storage>,
    visit: &mut dyn FnMut(DumpedEntry) -> ControlFlow<()>,
) -> Result<(), Error> {
    let _lock = own(&**storage)?;
    for path in paths(&**storage)?.iter().filter(|path| is_log_file(path)) {
        let file = storage.open(path).context("open", path)?;
        let mut buffer = ReadBuffer::new(path, file);
        let Some(header) = read_header(&mut buffer)? else { continue };
        let checked = FileCheck::run(&mut buffer, path, &header, |position, head, bytes| {
            visit(dumped(path, position, head, bytes))
        })?;
        if checked.is_none() {
            return Ok(());
        }
    }
    Ok(())
}

/// Reads the header of a log file. Returns `None` if it is corrupt or has another format.
pub(super) fn read_header(buffer: &mut ReadBuffer) -> Result<Option<FileHeader>, Error> {
    let bytes = buffer.at(0, FILE_HEADER_BYTES)?;
    Ok(match FileHeader::decode(&bytes[..bytes.len().min(FILE_HEADER_BYTES)]) {
        DecodedFileHeader::Header(header) => Some(header),
        DecodedFileHeader::OtherFormat(_) | DecodedFileHeader::Bad => None,
    })
}

fn dumped(path: &str, position: u64, head: &Head, entry: &bytes::Bytes) -> DumpedEntry {
    let batches = head.checked(entry).map(|(row, batch)| DumpedBatch {
        partition: row.partition,
        envelope: row.envelope,
        batch: batch.ok(),
    });
    DumpedEntry {
        path: path.to_owned(),
        position,
        bytes: head.header.length,
        kind: name(head.header.kind),
        csn: head.header.csn,
        epoch: head.header.epoch,
        time: head.header.time,
        durable_csn: head.header.durable_csn,
        batches: batches.collect(),
    }
}

fn name(kind: Kind) -> &'static str {
    match kind {
        Kind::Commit => "commit",
        Kind::Checkpoint => "checkpoint",
        Kind::Seal(_) => "seal",
        Kind::Recovered => "recovered",
        Kind::Block => "block",
        Kind::Coverage => "coverage",
    }
}
