//! Reads the entries of a journal file in order during recovery, and checks that each continues the
//! one before.
//!
//! Commits form a chain: each has the next commit sequence number (CSN), and repeats the checksum
//! (*entry CRC*) of the previous commit. An entry CRC of 0 means that it is unknown, because that
//! commit is lost. A *control entry* has no batches, and repeats the CSN and entry CRC of the
//! commit before it. An *epoch* is one run of the broker. An entry's *table* follows its header,
//! and lists its batches.

use std::fmt::Display;

use logmill_model::Csn;

use super::directory::JournalFile;
use super::scanned_commit::ScannedCommit;
use crate::files::ReadBuffer;
use crate::format::{
    BatchError, CommitInfo, EntryError, EntryHeader, FILE_HEADER_BYTES, Head, Kind,
};
use crate::{Error, OffsetRange};

/// A cursor over the entries of one journal file.
pub(super) struct Scan<'a> {
    file: &'a JournalFile,
    buffer: ReadBuffer,
    /// The file position of the next entry.
    position: u64,
    /// The last commit of the earlier files.
    before: CommitInfo,
    /// The last commit that was read or skipped. Until there is one, the last commit before the
    /// file.
    newest: CommitInfo,
    /// The newest commit that the entries read so far prove durable.
    durable_csn: Csn,
    /// Whether the scan is past the commits that a recovery copied to the start of this file. Those
    /// have an earlier epoch than the file; all later commits must have the file's.
    recovered: bool,
}

/// The result of reading one entry.
pub(super) enum Next {
    Commit(ScannedCommit),
    /// A commit whose header and table are valid, but that has corrupt batches. Holds their offsets
    /// and the error.
    Damaged(ScannedCommit, Vec<OffsetRange>, BatchError),
    /// A control entry of this kind.
    Control(Kind),
    /// There is no intact entry at the scan's position, for this reason.
    Bad(EntryError),
}

impl<'a> Scan<'a> {
    /// Starts a scan after the file's header. `newest` is the last commit of the earlier files.
    pub(super) fn new(file: &'a JournalFile, newest: CommitInfo) -> Result<Self, Error> {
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

    pub(super) fn newest(&self) -> CommitInfo {
        self.newest
    }

    /// The newest commit that the entries read so far prove durable.
    pub(super) fn durable_csn(&self) -> Csn {
        self.durable_csn
    }

    /// Reads the next entry and advances past it, unless it is unreadable. Fails if the entry is
    /// intact but does not continue the previous one.
    pub(super) fn next(&mut self) -> Result<Next, Error> {
        let head = match self.head()? {
            Ok(head) => head,
            Err(what) => return Ok(Next::Bad(what)),
        };
        if matches!(head.header.kind, Kind::Block | Kind::Coverage) {
            return Err(self.corrupt("a journal file must not contain segment entries"));
        }
        if head.header.kind != Kind::Commit {
            self.check_control_entry(&head)?;
            self.accept(&head);
            return Ok(Next::Control(head.header.kind));
        }

        self.check_commit(&head)?;
        let Some(entry) = self.buffer.entry(self.position, &head)? else {
            return Ok(Next::Bad(EntryError::Truncated));
        };
        let damage = head.batches(&entry).err().map(|what| (head.bad_batches(&entry), what));
        let position = self.position;
        self.accept(&head);
        let commit = ScannedCommit::new(position, head);
        self.newest = commit.newest;
        Ok(match damage {
            None => Next::Commit(commit),
            Some((lost, what)) => Next::Damaged(commit, lost, what),
        })
    }

    /// Continues the scan after an unreadable region, at the entry with this `header` at
    /// `position`. The commits in between count as skipped.
    pub(super) fn resume_at(&mut self, position: u64, header: &EntryHeader) {
        let before = match header.kind {
            Kind::Commit => Csn(header.csn.0.saturating_sub(1)),
            _ => header.csn,
        };
        self.newest =
            CommitInfo { csn: before, entry_crc: header.prev_crc, time: self.newest.time };
        self.recovered |= header.epoch == self.file.header.epoch;
        self.position = position;
    }

    /// Skips the unreadable last `bytes` bytes of the file, in which the commits up to the CSN
    /// `last` are lost.
    pub(super) fn skip_rest(&mut self, last: Csn, bytes: u64) {
        if last > self.newest.csn {
            self.newest = CommitInfo { csn: last, entry_crc: 0, ..self.newest };
        }
        self.position += bytes;
    }

    /// Lowers the newest commit to the CSN `last` if the scan has skipped past it, because a newer
    /// file replaces the later commits.
    pub(super) fn end_at(&mut self, last: Csn) {
        if last < self.newest.csn {
            self.newest = CommitInfo { csn: last, entry_crc: 0, ..self.newest };
        }
    }

    /// The last commit before this file.
    pub(super) fn before(&self) -> CommitInfo {
        self.before
    }

    /// Resets the scan to the `position` and the `newest` commit before the last entry, because
    /// that entry may be a torn write.
    pub(super) fn step_back(&mut self, position: u64, newest: CommitInfo) {
        self.position = position;
        self.newest = newest;
    }

    /// The number of bytes from the scan's position to the end of the file, not counting the zeros
    /// at its end.
    pub(super) fn rest(&mut self) -> Result<u64, Error> {
        Ok(self.buffer.zeros_from(self.position)? - self.position)
    }

    /// The kind of the next entry, without advancing. Returns `None` if its header or table is
    /// unreadable.
    pub(super) fn peek(&mut self) -> Result<Option<Kind>, Error> {
        Ok(self.head()?.ok().map(|head| head.header.kind))
    }

    /// Reads the header and table of the next entry. The outer error is an I/O failure; the inner
    /// one says why the entry is invalid.
    fn head(&mut self) -> Result<Result<Head, EntryError>, Error> {
        self.buffer.head(self.position, self.file.header.salt)
    }

    /// Advances past an entry that was verified, and notes which commits it proves durable.
    fn accept(&mut self, head: &Head) {
        self.durable_csn = self.durable_csn.max(head.header.durable_csn);
        self.recovered |= head.header.kind == Kind::Recovered;
        self.position += u64::from(head.header.length);
    }

    /// If the entry CRC of the previous commit is unknown, adopts the value that this entry's
    /// `header` states for it.
    fn chain(&mut self, header: &EntryHeader) {
        if !self.newest.is_chained() {
            self.newest.entry_crc = header.prev_crc;
            if self.before.csn == self.newest.csn {
                self.before.entry_crc = header.prev_crc;
            }
        }
    }

    /// Fails unless a commit has the next CSN, the previous commit's entry CRC, and an epoch that
    /// fits its place in the file.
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

    /// Fails unless a control entry repeats the CSN and entry CRC of the newest commit.
    fn check_control_entry(&mut self, head: &Head) -> Result<(), Error> {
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

    /// Builds the error for corruption at the scan's position.
    pub(super) fn corrupt(&self, what: impl Display) -> Error {
        Error::corrupt(&self.file.path, self.position, what)
    }
}
