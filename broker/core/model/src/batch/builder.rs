//! Builds a batch record by record.

use bytes::BufMut as _;

use super::{
    HAS_KEY, HAS_VALUE, HEADER_BYTES, HEADER_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, RecordBatch,
    VERSION, malformed,
};
use crate::{Compression, Error, RecordRef, RecordView, limits};

/// Builds a batch record by record.
#[derive(Debug, Default)]
pub struct BatchBuilder {
    /// Starts with space for the header, once there is a record.
    bytes: Vec<u8>,
    records: u32,
    pub(super) last_delta: u32,
}

impl BatchBuilder {
    /// Creates a builder whose buffer holds a batch of this size, in bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), ..Self::default() }
    }

    /// The encoded size of a record, in bytes.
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

    /// The encoded size of a record without its value, in bytes.
    #[inline]
    pub fn metadata_bytes(record: &impl RecordView) -> usize {
        Self::encoded_bytes(record) - record.value().map_or(0, <[u8]>::len)
    }

    /// Adds a record at the next offset delta.
    ///
    /// # Errors
    /// [`Error::BatchTooLarge`] or [`Error::Batch`] if it does not fit; the batch is unchanged.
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

    /// Adds a record of another batch with its offset delta, which must be above that of the previous record. The caller
    /// limits the size of the batch.
    #[inline]
    pub fn copy(&mut self, record: &RecordRef<'_>) {
        self.push_encoded(record.encoded);
        self.last_delta = record.offset_delta;
    }

    /// Like [`copy`](Self::copy), but gives the record this offset delta.
    pub fn copy_to(&mut self, record: &impl RecordView, offset_delta: u32) {
        let length = Self::encoded_bytes(record);
        self.reserve(length);
        encode(record, offset_delta, length, &mut self.bytes);
        self.records += 1;
        self.last_delta = offset_delta;
    }

    pub(super) fn push_encoded(&mut self, record: &[u8]) {
        self.reserve(record.len());
        self.bytes.put_slice(record);
        self.records += 1;
    }

    #[inline]
    fn reserve(&mut self, length: usize) {
        if self.bytes.is_empty() {
            self.bytes.reserve(HEADER_BYTES + length);
            self.bytes.put_bytes(0, HEADER_BYTES);
        }
        self.bytes.reserve(length);
    }

    /// Current size of the batch, in bytes.
    pub fn encoded_len(&self) -> usize {
        self.bytes.len().max(HEADER_BYTES)
    }

    /// Number of records so far.
    pub fn record_count(&self) -> u32 {
        self.records
    }

    /// Whether it has no records yet.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Finishes the batch.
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
    /// Adds a record.
    ///
    /// # Errors
    /// If it does not fit in a batch of its own.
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
        self.sealed.extend((!self.open.is_empty()).then(|| self.open.seal()));
        self.sealed
    }
}

/// Appends a record whose [encoded size](BatchBuilder::encoded_bytes) is `length`.
#[inline]
pub(super) fn encode(record: &impl RecordView, delta: u32, length: usize, out: &mut Vec<u8>) {
    let short =
        |length: usize| u16::try_from(length).expect("the headers fit a batch").to_le_bytes();
    let (key, value) = (record.key(), record.value());
    let mut fixed = [0; RECORD_OVERHEAD_BYTES];
    fixed[..4].copy_from_slice(&wire_len(length - 4).to_le_bytes());
    fixed[4..8].copy_from_slice(&delta.to_le_bytes());
    fixed[8..16].copy_from_slice(&record.create_ts().0.to_le_bytes());
    fixed[16] = key.map_or(0, |_| HAS_KEY) | value.map_or(0, |_| HAS_VALUE);
    fixed[18..20].copy_from_slice(&short(record.header_refs().count()));
    fixed[20..24].copy_from_slice(&wire_len(key.map_or(0, <[u8]>::len)).to_le_bytes());
    fixed[24..].copy_from_slice(&wire_len(value.map_or(0, <[u8]>::len)).to_le_bytes());
    out.extend_from_slice(&fixed);
    key.into_iter().chain(value).for_each(|part| out.extend_from_slice(part));
    for header in record.header_refs() {
        out.extend_from_slice(&short(header.stored_name_bytes()));
        out.extend_from_slice(&wire_len(header.value.len()).to_le_bytes());
        out.extend_from_slice(header.role.prefix().as_bytes());
        out.extend_from_slice(header.name.as_bytes());
        out.extend_from_slice(header.value);
    }
}

#[inline]
fn wire_len(length: usize) -> u32 {
    u32::try_from(length).expect("bounded by BATCH_BYTES_MAX")
}
