//! Reads a source file: verifies each entry, and passes accepted corruption through verbatim.

use std::sync::Arc;

use crate::damage::{EntryRead, read_entry};
use crate::error::IoContext as _;
use crate::files::{CHUNK_BYTES, LogFile, ReadBuffer};
use crate::format::{FILE_HEADER_BYTES, Head, Kind};
use crate::read::VisibleLog;
use crate::{Corruption, Error};

/// Consumes bytes; returns `false` to stop reading.
pub(super) type Take<'a> = &'a mut dyn FnMut(&[u8]) -> Result<bool, Error>;

/// Sequential reader of a log file.
pub(super) struct EntryReader<'a> {
    visible: &'a VisibleLog,
    file: &'a LogFile,
    buffer: ReadBuffer,
    /// The size of the file.
    bytes: u64,
    position: u64,
    /// The end of its content, if known.
    end: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Entry,
    /// The last entry of a file.
    Seal,
    /// Accepted corruption.
    Corruption,
    /// The consumer stopped reading.
    Enough,
}

impl<'a> EntryReader<'a> {
    pub(super) fn open(visible: &'a VisibleLog, file: &'a Arc<LogFile>) -> Result<Self, Error> {
        let opened = visible.files.open(file)?;
        let bytes = opened.bytes().context("read", &file.path)?;
        let buffer = file.buffer(opened);
        Ok(Self { visible, file, buffer, bytes, position: FILE_HEADER_BYTES as u64, end: u64::MAX })
    }

    /// The file's header. A backup gets both copies, even if one is corrupt here.
    pub(super) fn header(&mut self) -> Result<Vec<u8>, Error> {
        let header = self.file.header.encode();
        if self.buffer.at(0, FILE_HEADER_BYTES)?.get(..FILE_HEADER_BYTES) != Some(&header[..]) {
            let path = &self.file.path;
            tracing::warn!(path, "a copy of a file's header is corrupt; the backup will have both");
        }
        Ok(header.to_vec())
    }

    /// Reads all of a sealed file.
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

    /// Reads the next entry.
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

    /// Reads everything before `end`, unverified.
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

    /// Fails for corruption that was not accepted.
    fn accepted(&self, corruption: Corruption) -> Result<(), Error> {
        if self.visible.is_accepted(&corruption) {
            return Ok(());
        }
        self.visible.found(corruption.clone());
        Err(corruption.not_accepted())
    }

    /// The head of the next entry. If `may_end`, the active file may end here.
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
