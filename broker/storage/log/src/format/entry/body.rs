//! Encodes what follows the header of a commit's entry, or of a segment's entry with batches: its
//! *table*, which lists the batches, and the batches themselves. A small batch may be *packed*:
//! stored without its zero bytes.

use bytes::Bytes;

use super::row::{EntryStamp, Row};
use super::{ALIGNMENT, ENTRY_HEADER_BYTES, packing};
use crate::StoredBatch;

/// The table and the batches of an entry, as they are written.
#[derive(Debug)]
pub(crate) struct EntryBody {
    pub(crate) table: Vec<u8>,
    pub(crate) table_crc: u32,
    /// The stored form of each batch. A batch that is not packed shares its memory with the
    /// original.
    pub(crate) batches: Vec<Bytes>,
    /// The size of the entry without its padding.
    unpadded_bytes: usize,
}

impl EntryBody {
    /// Encodes the table and the batches for an entry with this sequence number and time. Small
    /// batches are packed.
    pub(crate) fn new(entry: EntryStamp, appends: &[StoredBatch]) -> Self {
        let mut packed = Vec::new();
        let packed_sizes: Vec<_> =
            appends.iter().map(|append| packing::pack(append.batch.bytes(), &mut packed)).collect();
        let mut packed = Bytes::from(packed);

        let mut table = Vec::with_capacity(appends.len() * 32);
        let mut batches = Vec::with_capacity(appends.len());
        for (append, packed_bytes) in appends.iter().zip(packed_sizes) {
            let row = Row { partition: append.partition, envelope: append.envelope, packed_bytes };
            row.encode(entry, &mut table);
            batches.push(match packed_bytes {
                Some(bytes) => packed.split_to(bytes.into()),
                None => append.batch.bytes().clone(),
            });
        }

        let batch_bytes: usize = batches.iter().map(Bytes::len).sum();
        let unpadded_bytes = ENTRY_HEADER_BYTES + table.len() + batch_bytes;
        Self { table_crc: crc32c::crc32c(&table), table, batches, unpadded_bytes }
    }

    /// The size of the whole entry, with its header and padding.
    pub(crate) fn entry_bytes(&self) -> usize {
        self.unpadded_bytes.next_multiple_of(ALIGNMENT)
    }

    /// The zeros that follow the last batch.
    pub(crate) fn padding(&self) -> &'static [u8] {
        &[0; ALIGNMENT][..self.entry_bytes() - self.unpadded_bytes]
    }
}
