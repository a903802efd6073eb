//! Finds the intact entries after an unreadable region of a log file, by searching for their
//! headers.
//!
//! Record contents cannot forge a header, since its checksum includes the file's secret *salt*. A
//! valid header therefore proves that an entry was written there.

use std::ops::ControlFlow;

use super::read_buffer::{ReadBuffer, leading_zero_pages};
use crate::Error;
use crate::format::{ALIGNMENT, ENTRY_HEADER_BYTES, EntryHeader, MAGIC, Salt, array_at};

/// Searches the file from `position` on, and calls `visit` with each valid entry header and its
/// position. Returns the value with which `visit` breaks, or `None` at the end of the file.
pub(crate) fn find_headers<B>(
    buffer: &mut ReadBuffer,
    salt: Salt,
    mut position: u64,
    mut visit: impl FnMut(u64, &EntryHeader) -> ControlFlow<B>,
) -> Result<Option<B>, Error> {
    loop {
        let bytes = buffer.at(position, ENTRY_HEADER_BYTES)?;
        if bytes.len() < ENTRY_HEADER_BYTES {
            return Ok(None);
        }

        // Advance to the next aligned magic number, or past all bytes that are buffered.
        let zeros = leading_zero_pages(&bytes);
        position += zeros as u64;
        let bytes = &bytes[zeros..];
        let words = bytes.len() / ALIGNMENT;
        let found = bytes.chunks_exact(ALIGNMENT).position(|word| word[..MAGIC.len()] == MAGIC);
        position += (found.unwrap_or(words) * ALIGNMENT) as u64;
        if found.is_none() {
            continue;
        }

        let bytes = buffer.at(position, ENTRY_HEADER_BYTES)?;
        if bytes.len() < ENTRY_HEADER_BYTES {
            return Ok(None);
        }
        if let Ok((header, _)) = EntryHeader::decode(&array_at(&bytes, 0), salt)
            && let ControlFlow::Break(value) = visit(position, &header)
        {
            return Ok(Some(value));
        }
        position += ALIGNMENT as u64;
    }
}

/// The position of the first valid entry header after `bad_at` and before `end`, if there is one.
pub(crate) fn next_entry(
    buffer: &mut ReadBuffer,
    salt: Salt,
    bad_at: u64,
    end: u64,
) -> Result<Option<u64>, Error> {
    let from = bad_at + ALIGNMENT as u64;
    let found = find_headers(buffer, salt, from, |position, _| ControlFlow::Break(position))?;
    Ok(found.filter(|position| *position < end))
}
