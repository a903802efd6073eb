//! Buffered reads of a file in large chunks.

use std::sync::Arc;

use bytes::Bytes;

use crate::Error;
use crate::format::{DecodedHead, ENTRY_HEADER_BYTES, EntryError, Head, Salt};
use crate::storage::StorageFile;

/// The default size of one read from a file, in bytes. The batches that are read share such
/// buffers.
pub(crate) const CHUNK_BYTES: usize = 1024 * 1024;

/// A page of zeros. Most of a preallocated file is zeros, and comparing whole pages skips them at
/// the speed of `memcmp`.
static ZERO_PAGE: [u8; 4096] = [0; 4096];

/// A reader of one file, which buffers the most recently read chunk.
pub(crate) struct ReadBuffer {
    path: String,
    file: Arc<dyn StorageFile>,
    chunk: Bytes,
    /// The file position of the first byte of `chunk`.
    chunk_at: u64,
    /// The number of bytes to read at once, unless more are requested.
    chunk_bytes: usize,
    /// The file position beyond which nothing is read; `None` for the end of the file.
    end: Option<u64>,
}

impl ReadBuffer {
    pub(crate) fn new(path: &str, file: Arc<dyn StorageFile>) -> Self {
        let path = path.to_owned();
        let chunk = Bytes::new();
        Self { path, file, chunk, chunk_at: 0, chunk_bytes: CHUNK_BYTES, end: None }
    }

    /// Sets the minimum size of each read.
    pub(crate) fn with_chunk_bytes(self, bytes: usize) -> Self {
        Self { chunk_bytes: bytes, ..self }
    }

    /// Sets the minimum size in bytes of each following read from the file.
    pub(crate) fn set_chunk_bytes(&mut self, bytes: usize) {
        self.chunk_bytes = bytes;
    }

    /// Limits all further reads to the bytes before the file position `end`.
    pub(crate) fn read_ahead_to(&mut self, end: u64) {
        self.end = Some(end);
    }

    /// Returns the file's bytes from `position` on: at least `length` of them unless the file ends
    /// earlier, and possibly more.
    pub(crate) fn at(&mut self, position: u64, length: usize) -> Result<Bytes, Error> {
        let skip = self.fill(position, length)?;
        Ok(self.chunk.slice(skip..))
    }

    /// Makes sure that `length` bytes from `position` are buffered, unless the file ends earlier.
    /// Returns their index in the chunk.
    fn fill(&mut self, position: u64, length: usize) -> Result<usize, Error> {
        let skip = position
            .checked_sub(self.chunk_at)
            .and_then(|skip| usize::try_from(skip).ok())
            .filter(|skip| skip + length <= self.chunk.len());
        if let Some(skip) = skip {
            return Ok(skip);
        }

        let failed = |error| Error::io("read", &self.path, error);
        let ahead = match self.end {
            Some(end) => end.saturating_sub(position),
            None => self.file.bytes().map_err(failed)?.saturating_sub(position),
        };
        let ahead = usize::try_from(ahead).unwrap_or(usize::MAX);
        let length = length.max(self.chunk_bytes).min(ahead);
        self.chunk = self.file.read_at(position, length).map_err(failed)?.into();
        self.chunk_at = position;
        Ok(0)
    }

    /// Reads the header of the log entry at `position`, and the table after it that lists its
    /// batches. The outer error is an I/O failure; the inner one says why there is no valid entry.
    pub(crate) fn head(
        &mut self,
        position: u64,
        salt: Salt,
    ) -> Result<Result<Head, EntryError>, Error> {
        let mut needs = ENTRY_HEADER_BYTES;
        loop {
            let skip = self.fill(position, needs)?;
            let bytes = &self.chunk[skip..];
            match Head::decode(bytes, salt) {
                DecodedHead::Head(head) => return Ok(Ok(head)),
                DecodedHead::Bad(what) => return Ok(Err(what)),
                DecodedHead::Needs(_) if bytes.len() < needs => {
                    return Ok(Err(EntryError::Truncated));
                }
                DecodedHead::Needs(more) => needs = more,
            }
        }
    }

    /// Reads all bytes of the entry at `position`, whose `head` was already read. Returns `None` if
    /// the file ends within the entry.
    pub(crate) fn entry(&mut self, position: u64, head: &Head) -> Result<Option<Bytes>, Error> {
        let length = head.header.length as usize;
        let bytes = self.at(position, length)?;
        Ok((bytes.len() >= length).then(|| bytes.slice(..length)))
    }

    /// Finds the position after the file's last byte that is not zero, by scanning backward from
    /// its end.
    pub(crate) fn zeros_from_end(&mut self) -> Result<u64, Error> {
        let failed = |error| Error::io("read", &self.path, error);
        let mut end = self.file.bytes().map_err(failed)?;
        while end > 0 {
            let begin = end.saturating_sub(CHUNK_BYTES as u64);
            let wanted = usize::try_from(end - begin).unwrap_or(CHUNK_BYTES);
            let bytes = self.at(begin, wanted)?;
            let length = bytes.len().min(wanted);
            if let Some(last) = last_nonzero(&bytes[..length]) {
                return Ok(begin + last as u64 + 1);
            }
            end = begin;
        }
        Ok(0)
    }

    /// Finds the position after the file's last byte that is not zero, by scanning forward from
    /// `position`. Returns `position` if only zeros follow it.
    pub(crate) fn zeros_from(&mut self, position: u64) -> Result<u64, Error> {
        let mut zeros_from = position;
        let mut at = position;
        loop {
            let bytes = self.at(at, CHUNK_BYTES)?;
            if bytes.is_empty() {
                return Ok(zeros_from);
            }
            if let Some(last) = last_nonzero(&bytes) {
                zeros_from = at + last as u64 + 1;
            }
            at += bytes.len() as u64;
        }
    }
}

/// The index of the last byte that is not zero.
fn last_nonzero(bytes: &[u8]) -> Option<usize> {
    let start = bytes.chunks(ZERO_PAGE.len()).rposition(|page| !is_zero(page))? * ZERO_PAGE.len();
    let end = bytes.len().min(start + ZERO_PAGE.len());
    bytes[..end].iter().rposition(|byte| *byte != 0)
}

/// The length of the pages at the start of `bytes` that contain only zeros.
pub(super) fn leading_zero_pages(bytes: &[u8]) -> usize {
    bytes.chunks_exact(ZERO_PAGE.len()).take_while(|page| is_zero(page)).count() * ZERO_PAGE.len()
}

fn is_zero(page: &[u8]) -> bool {
    *page == ZERO_PAGE[..page.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_byte_among_zeros_is_found_at_any_position() {
        let mut bytes = vec![0; 2 * 4096 + 100];
        assert_eq!((last_nonzero(&bytes), leading_zero_pages(&bytes)), (None, 2 * 4096));
        for index in 0..bytes.len() {
            bytes[index] = 1;
            assert_eq!(last_nonzero(&bytes), Some(index));
            assert_eq!(leading_zero_pages(&bytes), index / 4096 * 4096);
            bytes[index] = 0;
        }
    }
}
