//! Reads a log file for a backup. Verifies each entry, passes corruption that an operator has
//! accepted through unchanged, and fails for any other.
//!
//! An entry's *table* follows its header, and lists its batches. The *seal* is the entry that ends
//! a sealed file.

use std::sync::Arc;

use crate::damage::{EntryRead, read_entry};
use crate::error::IoContext as _;
use crate::files::{CHUNK_BYTES, LogFile, ReadBuffer};
use crate::format::{FILE_HEADER_BYTES, Head, Kind};
use crate::read::VisibleLog;
use crate::{Corruption, Error};

/// A callback that receives the next bytes of the file, and returns `false` to stop the reading.
pub(super) type Take<'a> = &'a mut dyn FnMut(&[u8]) -> Result<bool, Error>;

/// Sequential reader of a log file.
pub(super) struct EntryReader<'a> {
    visible: &'a VisibleLog,
    file: &'a LogFile,
    buffer: ReadBuffer,
    /// The size of the file, in bytes.
    bytes: u64,
    position: u64,
    /// The file position at which the content ends and only zeros follow; `u64::MAX` if that is not
    /// known.
    end: u64,
}

/// The result of one step of an [`EntryReader`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// An intact entry was read, other than the seal.
    Entry,
    /// The seal was read, which is the last entry of a file.
    Seal,
    /// A region of accepted corruption was passed through.
    Corruption,
    /// The callback has stopped the reading, or there is nothing more to read.
    Enough,
}

impl<'a> EntryReader<'a> {
    pub(super) fn open(visible: &'a VisibleLog, file: &'a Arc<LogFile>) -> Result<Self, Error> {
        let opened = visible.files.open(file)?;
        let bytes = opened.bytes().context("read", &file.path)?;
        let buffer = file.buffer(opened);
        Ok(Self { visible, file, buffer, bytes, position: FILE_HEADER_BYTES as u64, end: u64::MAX })
    }

    /// Returns the file's header, encoded anew. The backup thus gets both of its redundant copies
    /// intact, even if one is corrupt here.
    pub(super) fn header(&mut self) -> Result<Vec<u8>, Error> {
        let header = self.file.header.encode();
        if self.buffer.at(0, FILE_HEADER_BYTES)?.get(..FILE_HEADER_BYTES) != Some(&header[..]) {
            let path = &self.file.path;
            tracing::warn!(path, "a copy of a file's header is corrupt; the backup will have both");
        }
        Ok(header.to_vec())
    }

    /// Passes all of a sealed file to `take`, and returns the last step.
    pub(super) fn all(&mut self, take: Take<'_>) -> Result<Step, Error> {
        if !take(&self.header()?)? {
            return Ok(Step::Enough);
        }
        self.end = self.buffer.zeros_from_end()?;
        let mut last = Step::Entry;
        while self.position < self.end && matches!(last, Step::Entry | Step::Corruption) {
            last = self.step(take)?;
        }
        match last {
            Step::Entry => {
                self.accepted(Corruption::at(
                    &self.file.path,
                    self.position,
                    0,
                    "its seal is missing",
                ))?;
            }
            // Zeros may follow.
            Step::Corruption if !self.take_raw(self.bytes, take)? => return Ok(Step::Enough),
            _ => {}
        }
        Ok(last)
    }

    /// Passes the next entry, or the next region of accepted corruption, to `take`.
    pub(super) fn step(&mut self, take: Take<'_>) -> Result<Step, Error> {
        let LogFile { path, header, .. } = self.file;
        let mut entries = self.buffer.entries(header.salt, self.position..self.end);
        let corruption = match read_entry(&mut entries, path)? {
            None => return Ok(Step::Enough),
            Some(Ok(EntryRead { head, entry, damage: None })) => {
                self.position += entry.len() as u64;
                let is_seal = matches!(head.header.kind, Kind::Seal(_));
                let step = if is_seal { Step::Seal } else { Step::Entry };
                return Ok(if take(&entry)? { step } else { Step::Enough });
            }
            Some(Ok(EntryRead { damage: Some(corruption), .. }) | Err(corruption)) => corruption,
        };
        let end = corruption.position + corruption.bytes;
        self.accepted(corruption)?;
        Ok(if self.take_raw(end, take)? { Step::Corruption } else { Step::Enough })
    }

    /// Passes the bytes up to the position `end` to `take`, without verifying them. Returns `false`
    /// if `take` stops, or if the file ends earlier.
    fn take_raw(&mut self, end: u64, take: Take<'_>) -> Result<bool, Error> {
        while self.position < end {
            let wanted = usize::try_from(end - self.position).unwrap_or(usize::MAX);
            let wanted = wanted.min(CHUNK_BYTES);
            let bytes = self.buffer.at(self.position, wanted)?;
            let bytes = &bytes[..bytes.len().min(wanted)];
            if bytes.is_empty() || !take(bytes)? {
                return Ok(false);
            }
            self.position += bytes.len() as u64;
        }
        Ok(true)
    }

    /// Fails unless this corruption was accepted. New corruption is also recorded in the log.
    fn accepted(&self, corruption: Corruption) -> Result<(), Error> {
        if self.visible.is_accepted(&corruption) {
            return Ok(());
        }
        self.visible.found(corruption.clone());
        Err(corruption.not_accepted())
    }

    /// Reads the header and table of the next entry, without advancing. If there is no valid entry,
    /// returns `None` if the file `may_end` here, and otherwise fails.
    pub(super) fn peek(&mut self, may_end: bool) -> Result<Option<Head>, Error> {
        match self.buffer.head(self.position, self.file.header.salt)? {
            Ok(head) => Ok(Some(head)),
            Err(_) if may_end => Ok(None),
            Err(what) => {
                Err(Corruption::at(&self.file.path, self.position, 0, what).not_accepted())
            }
        }
    }
}
