//! The entry point of the fuzz target in `tests/fuzz`. Not a stable interface.

use bytes::Bytes;

use super::{DecodedHead, ENTRY_HEADER_BYTES, Head, Salt, header_crc, u32_at};
use crate::StoredBatch;

const SALT: Salt = Salt([0; 16]);

/// Decodes an entry, after fixing the checksums of its header and table, which a fuzzer can't guess.
/// Returns `None` if the entry is invalid.
///
/// # Panics
/// If a valid header doesn't survive a round trip.
#[must_use]
pub fn decode_entry(input: &[u8]) -> Option<Vec<StoredBatch>> {
    let mut entry = input.to_vec();
    if let Some((header, rest)) = entry.split_first_chunk_mut::<ENTRY_HEADER_BYTES>() {
        let table_bytes = (u32_at(header, 20) as usize).min(rest.len());
        header[60..].copy_from_slice(&crc32c::crc32c(&rest[..table_bytes]).to_le_bytes());
        let crc = header_crc(SALT, header);
        header[8..12].copy_from_slice(&crc.to_le_bytes());
    }
    let DecodedHead::Head(head) = Head::decode(&entry, SALT) else { return None };
    assert_eq!(head.header.encode(SALT).0, entry[..ENTRY_HEADER_BYTES]);
    let entry = Bytes::copy_from_slice(entry.get(..head.header.length as usize)?);
    let corrupt = head.bad_batches(&entry);
    let batches = head.batches(&entry).ok()?;
    assert!(corrupt.is_empty());
    Some(batches)
}
