//! Reads the entries of a log file sequentially. An entry's *head* is its header and its table of
//! batches.

use std::ops::Range;

use bytes::Bytes;

use super::read_buffer::ReadBuffer;
use super::resync::next_entry;
use crate::Error;
use crate::format::{EntryError, Head, Salt};

/// A cursor over the entries in a byte range of a file. The range must start where an entry does.
pub(crate) struct Entries<'a> {
    pub(crate) buffer: &'a mut ReadBuffer,
    salt: Salt,
    /// The position of the entry that was read last, or failed to be read.
    pub(crate) position: u64,
    /// The file position of the next entry.
    next: u64,
    end: u64,
}

/// The result of reading the next entry. The outer error is an I/O failure, `None` is the end of
/// the range, and the inner error says why the entry is unreadable.
type Next<T> = Result<Option<Result<T, EntryError>>, Error>;

impl ReadBuffer {
    /// Returns a cursor over the entries in this byte range of the file. `salt` is the random value
    /// in the file's header that is part of the checksum of each entry's header.
    pub(crate) fn entries(&mut self, salt: Salt, Range { start, end }: Range<u64>) -> Entries<'_> {
        Entries { buffer: self, salt, position: start, next: start, end }
    }
}

impl Entries<'_> {
    /// Reads the header and table of the next entry. If the entry is unreadable, the cursor stays
    /// there until [`skip`](Self::skip) is called.
    pub(crate) fn next_head(&mut self) -> Next<Head> {
        self.position = self.next;
        if self.position >= self.end {
            return Ok(None);
        }
        let head = self.buffer.head(self.position, self.salt)?;
        if let Ok(head) = &head {
            self.next += u64::from(head.header.length);
        }
        Ok(Some(head))
    }

    /// Like [`next_head`](Self::next_head), but also returns all bytes of the entry.
    pub(crate) fn next_entry(&mut self) -> Next<(Head, Bytes)> {
        let head = match self.next_head()? {
            None => return Ok(None),
            Some(Err(error)) => return Ok(Some(Err(error))),
            Some(Ok(head)) => head,
        };
        let Some(bytes) = self.buffer.entry(self.position, &head)? else {
            self.next = self.position;
            return Ok(Some(Err(EntryError::Truncated)));
        };
        Ok(Some(Ok((head, bytes))))
    }

    /// Skips an unreadable region, up to the next valid header or the end. Returns the number of
    /// bytes skipped.
    pub(crate) fn skip(&mut self) -> Result<u64, Error> {
        let next = next_entry(self.buffer, self.salt, self.position, self.end)?;
        self.next = next.unwrap_or(self.end);
        Ok(self.next - self.position)
    }
}
