//! Encodes records as batches, whose layout `batch.rs` documents.
//!
//! A record's *offset delta* is its offset relative to the first offset of its batch.

use bytes::BufMut as _;

use super::{
    HAS_KEY, HAS_VALUE, HEADER_BYTES, HEADER_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, RecordBatch,
    VERSION, malformed,
};
use crate::{Compression, Error, RecordRef, RecordView, limits};

/// Builds an uncompressed [`RecordBatch`], one record at a time.
#[derive(Debug, Default)]
pub struct BatchBuilder {
    /// The encoded batch so far. It is empty at first, and begins with space for the header once a
    /// record is added.
    bytes: Vec<u8>,
    /// The number of records added so far.
    records: u32,
    /// The offset delta of the last offset that the batch covers.
    pub(super) last_delta: u32,
}

impl BatchBuilder {
    /// Creates a builder whose buffer holds a batch of this size, in bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), ..Self::default() }
    }

    /// Returns how many bytes a record takes in a batch.
    #[inline]
    pub fn encoded_bytes(record: &impl RecordView) -> usize {
        let headers = record
            .header_refs()
            .map(|header| HEADER_OVERHEAD_BYTES + header.stored_name_bytes() + header.value.len());
        RECORD_OVERHEAD_BYTES
            + record.key().map_or(0, <[u8]>::len)
            + record.value().map_or(0, <[u8]>::len)
            + headers.sum::<usize>()
    }

    /// Returns how many bytes a record takes in a batch, not counting its value.
    #[inline]
    pub fn metadata_bytes(record: &impl RecordView) -> usize {
        Self::encoded_bytes(record) - record.value().map_or(0, <[u8]>::len)
    }

    /// Adds a record at the next offset delta.
    ///
    /// # Errors
    /// [`Error::BatchTooLarge`] if the record does not fit, and [`Error::Batch`] if there are too
    /// many records or headers, or a header's name is too long. The batch is then unchanged.
    #[inline]
    pub fn push(&mut self, record: &impl RecordView) -> Result<(), Error> {
        let length = Self::encoded_bytes(record);
        let bytes = self.encoded_len() + length;
        let max = limits::batch_bytes_max(self.records + 1);
        if bytes > max {
            return Err(Error::BatchTooLarge { bytes, max });
        }
        if self.records as usize >= limits::BATCH_RECORDS_MAX {
            return Err(malformed("too many records"));
        }
        if record.header_refs().count() > limits::HEADERS_MAX {
            return Err(malformed("a record has too many headers"));
        }
        if record.header_refs().any(|header| header.stored_name_bytes() > usize::from(u16::MAX)) {
            return Err(malformed("a header's name is longer than 65,535 bytes"));
        }

        let delta = self.records;
        self.reserve(length);
        encode(record, delta, length, &mut self.bytes);
        self.records += 1;
        self.last_delta = delta;
        Ok(())
    }

    /// Adds a record of another batch, and keeps its offset delta. That delta must exceed the
    /// previous record's. The caller must limit the size of the batch.
    #[inline]
    pub fn copy(&mut self, record: &RecordRef<'_>) {
        self.push_encoded(record.encoded);
        self.last_delta = record.offset_delta;
    }

    /// Adds a record at `offset_delta`, which must exceed the previous record's. The caller must
    /// limit the size of the batch.
    pub fn copy_to(&mut self, record: &impl RecordView, offset_delta: u32) {
        let length = Self::encoded_bytes(record);
        self.reserve(length);
        encode(record, offset_delta, length, &mut self.bytes);
        self.records += 1;
        self.last_delta = offset_delta;
    }

    /// Adds a record that is already encoded. The caller must set `last_delta`.
    pub(super) fn push_encoded(&mut self, record: &[u8]) {
        self.reserve(record.len());
        self.bytes.put_slice(record);
        self.records += 1;
    }

    /// Reserves room for `length` more bytes of records, and adds the space for the header if it is
    /// missing.
    #[inline]
    fn reserve(&mut self, length: usize) {
        if self.bytes.is_empty() {
            self.bytes.reserve(HEADER_BYTES + length);
            self.bytes.put_bytes(0, HEADER_BYTES);
        }
        self.bytes.reserve(length);
    }

    /// Returns the current size of the batch, including its header, in bytes.
    pub fn encoded_len(&self) -> usize {
        self.bytes.len().max(HEADER_BYTES)
    }

    /// Returns the number of records added so far.
    pub fn record_count(&self) -> u32 {
        self.records
    }

    /// Returns whether no record has been added yet.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Writes the header, computes the checksum, and returns the finished batch.
    pub fn seal(mut self) -> RecordBatch {
        self.reserve(0);
        let records_bytes = wire_len(self.bytes.len() - HEADER_BYTES);
        let mut header = &mut self.bytes[..HEADER_BYTES];
        header.put_u8(VERSION);
        header.put_u8(Compression::None.code());
        header.put_u16_le(0);
        header.put_u32_le(self.records);
        header.put_u32_le(self.last_delta);
        header.put_u32_le(records_bytes);

        let crc = crc32c::crc32c(&self.bytes);
        RecordBatch { bytes: self.bytes.into(), crc }
    }
}

/// Packs records into as few batches as possible, in order.
#[derive(Debug, Default)]
pub struct BatchPacker {
    sealed: Vec<RecordBatch>,
    open: BatchBuilder,
}

impl BatchPacker {
    /// Adds a record to the current batch, or to a new one if it does not fit.
    ///
    /// # Errors
    /// If the record does not fit in a batch of its own.
    pub fn push(&mut self, record: &impl RecordView) -> Result<(), Error> {
        match self.open.push(record) {
            Err(_) if !self.open.is_empty() => {
                self.sealed.push(std::mem::take(&mut self.open).seal());
                self.open.push(record)
            }
            pushed => pushed,
        }
    }

    /// Returns the batches, none of which is empty.
    pub fn finish(mut self) -> Vec<RecordBatch> {
        if !self.open.is_empty() {
            self.sealed.push(self.open.seal());
        }
        self.sealed
    }
}

/// Appends `record` with the offset delta `delta` to `out`. `length` must be its [encoded
/// size](BatchBuilder::encoded_bytes).
#[inline]
pub(super) fn encode(record: &impl RecordView, delta: u32, length: usize, out: &mut Vec<u8>) {
    let u16_bytes =
        |length: usize| u16::try_from(length).expect("the headers fit a batch").to_le_bytes();
    let key = record.key();
    let value = record.value();

    let mut fixed = [0; RECORD_OVERHEAD_BYTES];
    fixed[..4].copy_from_slice(&wire_len(length - 4).to_le_bytes());
    fixed[4..8].copy_from_slice(&delta.to_le_bytes());
    fixed[8..16].copy_from_slice(&record.create_ts().0.to_le_bytes());
    fixed[16] = key.map_or(0, |_| HAS_KEY) | value.map_or(0, |_| HAS_VALUE);
    fixed[18..20].copy_from_slice(&u16_bytes(record.header_refs().count()));
    fixed[20..24].copy_from_slice(&wire_len(key.map_or(0, <[u8]>::len)).to_le_bytes());
    fixed[24..].copy_from_slice(&wire_len(value.map_or(0, <[u8]>::len)).to_le_bytes());
    out.extend_from_slice(&fixed);

    if let Some(key) = key {
        out.extend_from_slice(key);
    }
    if let Some(value) = value {
        out.extend_from_slice(value);
    }
    for header in record.header_refs() {
        out.extend_from_slice(&u16_bytes(header.stored_name_bytes()));
        out.extend_from_slice(&wire_len(header.value.len()).to_le_bytes());
        out.extend_from_slice(header.role.prefix().as_bytes());
        out.extend_from_slice(header.name.as_bytes());
        out.extend_from_slice(header.value);
    }
}

/// Converts a length within a batch to the `u32` in which the layout stores it.
#[inline]
fn wire_len(length: usize) -> u32 {
    u32::try_from(length).expect("bounded by BATCH_BYTES_MAX")
}
