//! Sequential reader of a file's entries.

use std::ops::Range;

use bytes::Bytes;

use super::read_buffer::ReadBuffer;
use super::resync::next_entry;
use crate::Error;
use crate::format::{EntryError, Head, Salt};

/// The entries in a byte range of a file. The range starts at an entry boundary.
pub(crate) struct Entries<'a> {
    pub(crate) buffer: &'a mut ReadBuffer,
    salt: Salt,
    /// The position of the entry that was read last, or failed to be read.
    pub(crate) position: u64,
    next: u64,
    end: u64,
}

/// The next item, or why it is unreadable; `None` at the end.
type Next<T> = Result<Option<Result<T, EntryError>>, Error>;

impl ReadBuffer {
    /// The entries in this range of a file with this salt.
    pub(crate) fn entries(&mut self, salt: Salt, Range { start, end }: Range<u64>) -> Entries<'_> {
        Entries { buffer: self, salt, position: start, next: start, end }
    }
}

impl Entries<'_> {
    /// The header and table of the next entry, or why there is none. After the latter,
    /// [`skip`](Self::skip) continues.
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

    /// Like [`next_head`](Self::next_head), with all bytes of the entry.
    pub(crate) fn next_entry(&mut self) -> Next<(Head, Bytes)> {
        let Some(head) = self.next_head()? else { return Ok(None) };
        let Ok(head) = head else { return Ok(Some(head.map(|head| (head, Bytes::new())))) };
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
