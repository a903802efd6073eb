//! Reads the entries of a file in order, and checks that each continues the one before.

use std::fmt::Display;

use logmill_model::Csn;

use super::directory::JournalFile;
use super::placed::Placed;
use crate::files::ReadBuffer;
use crate::format::{BatchError, EntryError, EntryHeader, FILE_HEADER_BYTES, Head, Kind, Newest};
use crate::{Error, OffsetRange};

pub(super) struct Scan<'a> {
    file: &'a JournalFile,
    buffer: ReadBuffer,
    position: u64,
    /// The last commit of the earlier files.
    before: Newest,
    newest: Newest,
    durable_csn: Csn,
    /// Whether everything that the file supersedes has been read.
    recovered: bool,
}

pub(super) enum Next {
    Commit(Placed),
    /// The header and table are valid, but these batches are corrupt.
    Damaged(Placed, Vec<OffsetRange>, BatchError),
    Mark(Kind),
    /// There is no intact entry at the position.
    Bad(EntryError),
}

impl<'a> Scan<'a> {
    /// Begins after the file's header. `newest` is the last commit of the earlier files.
    pub(super) fn new(file: &'a JournalFile, newest: Newest) -> Result<Self, Error> {
        Ok(Self {
            before: newest,
            file,
            buffer: file.buffer()?,
            position: FILE_HEADER_BYTES as u64,
            newest,
            durable_csn: Csn(file.header.first.0.saturating_sub(1)),
            recovered: file.header.supersedes.is_none(),
        })
    }

    pub(super) fn position(&self) -> u64 {
        self.position
    }

    pub(super) fn newest(&self) -> Newest {
        self.newest
    }

    /// The newest commit that the entries read so far prove durable.
    pub(super) fn durable_csn(&self) -> Csn {
        self.durable_csn
    }

    /// Reads the next entry. An intact entry that does not belong here is an error.
    pub(super) fn next(&mut self) -> Result<Next, Error> {
        let head = match self.head()? {
            Ok(head) => head,
            Err(what) => return Ok(Next::Bad(what)),
        };
        if matches!(head.header.kind, Kind::Block | Kind::Coverage) {
            return Err(self.corrupt("a journal file must not contain segment entries"));
        }
        if head.header.kind != Kind::Commit {
            self.check_mark(&head)?;
            self.accept(&head);
            return Ok(Next::Mark(head.header.kind));
        }
        self.check_commit(&head)?;
        let Some(entry) = self.buffer.entry(self.position, &head)? else {
            return Ok(Next::Bad(EntryError::Truncated));
        };
        let damage = head.batches(&entry).err().map(|what| (head.bad_batches(&entry), what));
        let position = self.position;
        self.accept(&head);
        let placed = Placed::new(position, head);
        self.newest = placed.newest;
        Ok(match damage {
            None => Next::Commit(placed),
            Some((lost, what)) => Next::Damaged(placed, lost, what),
        })
    }

    /// Resumes at a valid header after an unreadable region.
    pub(super) fn resume_at(&mut self, position: u64, header: &EntryHeader) {
        let before = match header.kind {
            Kind::Commit => Csn(header.csn.0.saturating_sub(1)),
            _ => header.csn,
        };
        self.newest = Newest { csn: before, entry_crc: header.prev_crc, time: self.newest.time };
        self.recovered |= header.epoch == self.file.header.epoch;
        self.position = position;
    }

    /// Skips the unreadable end of `bytes` bytes, in which the entries up to `last` are lost.
    pub(super) fn skip_rest(&mut self, last: Csn, bytes: u64) {
        if last > self.newest.csn {
            (self.newest.csn, self.newest.entry_crc) = (last, 0);
        }
        self.position += bytes;
    }

    /// The rest belongs to a newer file: `last` is the last entry of this one.
    pub(super) fn end_at(&mut self, last: Csn) {
        if last < self.newest.csn {
            (self.newest.csn, self.newest.entry_crc) = (last, 0);
        }
    }

    /// The commit before the file's first.
    pub(super) fn before(&self) -> Newest {
        self.before
    }

    /// Undoes the last step, since that entry may be torn.
    pub(super) fn step_back(&mut self, position: u64, newest: Newest) {
        (self.position, self.newest) = (position, newest);
    }

    /// The size of the unreadable end.
    pub(super) fn rest(&mut self) -> Result<u64, Error> {
        Ok(self.buffer.zeros_from(self.position)? - self.position)
    }

    /// The kind of the entry at the position, if it is intact.
    pub(super) fn peek(&mut self) -> Result<Option<Kind>, Error> {
        Ok(self.head()?.ok().map(|head| head.header.kind))
    }

    fn head(&mut self) -> Result<Result<Head, EntryError>, Error> {
        self.buffer.head(self.position, self.file.header.salt)
    }

    fn accept(&mut self, head: &Head) {
        self.durable_csn = self.durable_csn.max(head.header.durable_csn);
        self.recovered |= head.header.kind == Kind::Recovered;
        self.position += u64::from(head.header.length);
    }

    /// Takes the previous commit's entry CRC from the first entry, if it is otherwise unknown.
    fn chain(&mut self, header: &EntryHeader) {
        if !self.newest.is_chained() {
            self.newest.entry_crc = header.prev_crc;
            if self.before.csn == self.newest.csn {
                self.before.entry_crc = header.prev_crc;
            }
        }
    }

    fn check_commit(&mut self, head: &Head) -> Result<(), Error> {
        self.chain(&head.header);
        let expected = self.newest.csn.next();
        if head.header.csn != expected {
            return Err(
                self.corrupt(format!("expected entry {expected}, found {}", head.header.csn))
            );
        }
        if head.header.prev_crc != self.newest.entry_crc {
            return Err(self.corrupt(format!("entry {expected} belongs to a different history")));
        }
        let is_same_epoch = head.header.epoch == self.file.header.epoch;
        if is_same_epoch != self.recovered || head.header.epoch > self.file.header.epoch {
            return Err(self.corrupt(format!("entry {expected} has the wrong epoch")));
        }
        Ok(())
    }

    fn check_mark(&mut self, head: &Head) -> Result<(), Error> {
        let header = &head.header;
        self.chain(header);
        if (header.csn, header.prev_crc) != (self.newest.csn, self.newest.entry_crc) {
            return Err(self.corrupt(format!(
                "it must follow entry {}, but follows {}",
                header.csn, self.newest.csn
            )));
        }
        Ok(())
    }

    pub(super) fn corrupt(&self, what: impl Display) -> Error {
        Error::corrupt(&self.file.path, self.position, what)
    }
}
