//! Record batches: the unit of produce, storage and fetch, with the same bytes in all three.
//!
//! A record's *offset delta* is its offset relative to the first offset of its batch. The *span* of a batch is the
//! number of offsets that it covers. A *plain* batch is one that is not compressed.
//!
//! # Layout, version 1 (little-endian)
//!
//! | at | bytes | batch |
//! |---:|---:|---|
//! | 0 | 1 | version, 1 |
//! | 1 | 1 | compression of what follows the header: 0 none, 1 lz4 block, 2 zstd frame (`compression.rs`) |
//! | 2 | 2 | 0 |
//! | 4 | 4 | records |
//! | 8 | 4 | last offset delta: the batch spans `last delta + 1` offsets |
//! | 12 | 4 | bytes of the records, uncompressed; with the header, at most [`limits::batch_bytes_max`] |
//! | 16 | | records, in a compressed batch their compressed form |
//!
//! | at | bytes | record |
//! |---:|---:|---|
//! | 0 | 4 | length of what follows this field |
//! | 4 | 4 | offset delta, above that of the record before |
//! | 8 | 8 | create time, ms since the Unix epoch |
//! | 16 | 1 | attributes: bit 0 has a key, bit 1 has a value; others 0 |
//! | 17 | 1 | 0 |
//! | 18 | 2 | headers |
//! | 20 | 4 | key bytes, 0 without a key |
//! | 24 | 4 | value bytes, 0 without a value |
//! | 28 | | key, value, then each header: u16 name bytes, u32 value bytes, name (UTF-8), value |
//!
//! A prefix of a header's name may encode its [role](crate::HeaderRole).
//!
//! Each record has its own offset delta, and the batch has the last one, so compaction can drop
//! records without changing the offsets of others.
//!
//! A compressed batch holds at least one record, has the same size limit once decompressed as a
//! plain batch, and is stored and served as it was sent. The log only needs its header; reading its
//! records takes an explicit step, [`RecordBatch::decompressed`].
//!
//! The batch's CRC-32C (Castagnoli, RFC 3720) covers the bytes as they were sent, compressed or
//! not. It is stored in the envelope.

mod builder;
mod plain;

use std::borrow::Borrow;

use bytes::{BufMut, Bytes, BytesMut};

use crate::{Compression, Error, KafkaCodec, Offset, Record, limits};

pub use builder::{BatchBuilder, BatchPacker};
pub(crate) use plain::split_header;
pub use plain::{EncodedRecord, PlainBatch, Records};

/// The version of the batch layout, which is the first byte of a batch.
const VERSION: u8 = 1;
/// The size of a batch's header, in bytes.
const HEADER_BYTES: usize = 16;
/// The bytes that a record takes in a batch in addition to its key, value and headers.
pub const RECORD_OVERHEAD_BYTES: usize = 28;
/// The bytes that a record's header takes in addition to its name and value: the lengths of both.
const HEADER_OVERHEAD_BYTES: usize = 6;
/// The bit in a record's attributes that is set if the record has a key.
const HAS_KEY: u8 = 1;
/// The bit in a record's attributes that is set if the record has a value.
const HAS_VALUE: u8 = 2;

/// Returns the error for a batch that violates the layout in the way that `what` describes.
fn malformed(what: &'static str) -> Error {
    Error::Batch { what }
}

/// Reads the little-endian `u16` at the byte position `at`. Panics if `bytes` is too short.
#[inline]
fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

/// Reads the little-endian `u32` at the byte position `at`. Panics if `bytes` is too short.
#[inline]
fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Returns the same bytes, with `guard` attached so that it is dropped only after the last slice of
/// them.
fn attach<G: Send + 'static>(bytes: Bytes, guard: G) -> Bytes {
    struct Guarded<G> {
        bytes: Bytes,
        _guard: G,
    }

    impl<G> AsRef<[u8]> for Guarded<G> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Guarded { bytes, _guard: guard })
}

/// A batch of records, in the encoding in which it is sent, stored and served. Its checksum and
/// header are valid, and so are its records unless they are compressed.
/// [`decompressed`](Self::decompressed) returns the records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordBatch {
    bytes: Bytes,
    crc: u32,
}

impl RecordBatch {
    /// Creates a batch from bytes from a client or from disk, and validates them against their
    /// checksum `crc` and the layout. It does not allocate or decompress anything.
    ///
    /// # Errors
    /// [`Error::Checksum`] if `crc` does not match, [`Error::Batch`] if the layout is invalid, and
    /// [`Error::BatchTooLarge`].
    pub fn check(bytes: Bytes, crc: u32) -> Result<Self, Error> {
        if bytes.len() > limits::BATCH_BYTES_MAX {
            return Err(Error::BatchTooLarge { bytes: bytes.len(), max: limits::BATCH_BYTES_MAX });
        }
        let actual = crc32c::crc32c(&bytes);
        if actual != crc {
            return Err(Error::Checksum { expected: crc, actual });
        }

        let batch = Self { bytes, crc };
        batch.check_layout()?;
        Ok(batch)
    }

    /// Validates the header and the size of the batch, and its records unless they are compressed.
    fn check_layout(&self) -> Result<(), Error> {
        let bytes = &self.bytes[..];
        if bytes.len() < HEADER_BYTES {
            return Err(malformed("shorter than its header"));
        }
        if bytes[0] != VERSION {
            return Err(malformed("unknown version"));
        }
        Compression::from_code(bytes[1]).ok_or_else(|| malformed("unknown compression"))?;
        if u16_at(bytes, 2) != 0 {
            return Err(malformed("reserved bytes are not zero"));
        }
        if self.record_count() as usize > limits::BATCH_RECORDS_MAX {
            return Err(malformed("too many records"));
        }

        // The size limit also applies to a compressed batch once it is decompressed.
        let size = match self.compression() {
            Compression::None => bytes.len(),
            Compression::Lz4 | Compression::Zstd => {
                bytes.len().max(HEADER_BYTES + self.records_bytes())
            }
        };
        let max = limits::batch_bytes_max(self.record_count());
        if size > max {
            return Err(Error::BatchTooLarge { bytes: size, max });
        }

        match self.compression() {
            Compression::None => self.check_plain(),
            Compression::Lz4 | Compression::Zstd => self.check_compressed(),
        }
    }

    /// Validates the records of an uncompressed batch against its header.
    fn check_plain(&self) -> Result<(), Error> {
        let records = &self.bytes[HEADER_BYTES..];
        if self.records_bytes() != records.len() {
            return Err(malformed("the length of its records differs from its header"));
        }
        plain::check_records(records, self.record_count(), self.last_delta())
    }

    /// Checks that the numbers in the header of a compressed batch are consistent, without
    /// decompressing it.
    fn check_compressed(&self) -> Result<(), Error> {
        let Some(last_index) = self.record_count().checked_sub(1) else {
            return Err(malformed("a compressed batch has no records"));
        };
        if last_index > self.last_delta() {
            return Err(malformed("more records than its last offset delta allows"));
        }
        if self.record_count() as usize * RECORD_OVERHEAD_BYTES > self.records_bytes() {
            return Err(malformed("more records than its bytes can hold"));
        }
        Ok(())
    }

    /// Returns the records of the batch. A plain batch shares its bytes with the result. A
    /// compressed one is decompressed into new memory of the size in its header, which is at most
    /// [`limits::BATCH_BYTES_MAX`].
    ///
    /// # Errors
    /// [`Error::Batch`] if the bytes do not decompress to valid records that match the header.
    #[inline]
    pub fn decompressed(&self) -> Result<PlainBatch, Error> {
        if let Some(plain) = self.plain() {
            return Ok(plain);
        }

        let records = self
            .compression()
            .decompress(&self.bytes[HEADER_BYTES..], self.records_bytes())
            .ok_or_else(|| malformed("its records do not decompress to the size in its header"))?;
        plain::check_records(&records, self.record_count(), self.last_delta())?;

        if self.is_large() {
            // A guard of the batch, such as a memory reservation, must also cover its decompressed
            // record.
            return Ok(self.with_plain(attach(records.into(), self.bytes.clone())));
        }
        Ok(self.with_plain(records.into()))
    }

    /// Returns whether the records take more than [`limits::SHARED_BATCH_BYTES_MAX`] bytes when
    /// uncompressed. Such a batch has only one record.
    pub fn is_large(&self) -> bool {
        self.records_bytes() > limits::SHARED_BATCH_BYTES_MAX
    }

    /// Returns a clone that keeps `guard` alive for as long as any of its bytes are in use.
    #[must_use]
    pub fn with_guard(&self, guard: impl Send + 'static) -> Self {
        Self { bytes: attach(self.bytes.clone(), guard), crc: self.crc }
    }

    /// Returns the records of an uncompressed batch, or `None` if the batch is compressed.
    #[inline]
    pub fn plain(&self) -> Option<PlainBatch> {
        let is_plain = self.compression() == Compression::None;
        is_plain.then(|| self.with_plain(self.bytes.slice(HEADER_BYTES..)))
    }

    /// Returns an iterator that borrows the records of an uncompressed batch, or `None` if the
    /// batch is compressed.
    pub fn plain_records(&self) -> Option<Records<'_>> {
        (self.compression() == Compression::None)
            .then(|| Records { rest: &self.bytes[HEADER_BYTES..] })
    }

    /// Combines this batch's header with its uncompressed `records`, which must already be
    /// validated.
    #[inline]
    fn with_plain(&self, records: Bytes) -> PlainBatch {
        PlainBatch { records, record_count: self.record_count(), last_delta: self.last_delta() }
    }

    /// Compresses the records. Returns the batch unchanged if compression would not make it
    /// smaller, if it is already compressed, or if it has no records.
    #[must_use]
    pub fn compress(&self, compression: Compression) -> Self {
        self.compress_as(compression.codec(&[]))
    }

    /// Returns the Kafka codec that the batch's producer chose. Batches sent with gzip or Snappy
    /// are stored with Zstandard, but remember their codec.
    pub fn codec(&self) -> KafkaCodec {
        self.compression().codec(&self.bytes[HEADER_BYTES..])
    }

    /// Compresses the records so that [`codec`](Self::codec) returns `codec`. Returns the batch
    /// unchanged in the same cases as [`compress`](Self::compress).
    #[must_use]
    pub fn compress_as(&self, codec: KafkaCodec) -> Self {
        if self.compression() != Compression::None || self.record_count() == 0 {
            return self.clone();
        }
        let Some((compression, records)) =
            Compression::compress_as(codec, &self.bytes[HEADER_BYTES..])
        else {
            return self.clone();
        };

        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + records.len());
        bytes.put_slice(&self.bytes[..HEADER_BYTES]);
        bytes[1] = compression.code();
        bytes.put_slice(&records);
        let crc = crc32c::crc32c(&bytes);
        Self { bytes: bytes.freeze(), crc }
    }

    /// Returns a copy with its own buffer, so that keeping it does not retain a larger read buffer.
    #[must_use]
    pub fn unshared(&self) -> Self {
        Self { bytes: Bytes::copy_from_slice(&self.bytes), crc: self.crc }
    }

    /// Returns the encoded batch, as it is stored on disk and sent on the wire.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the CRC-32C of the batch's [`bytes`](Self::bytes).
    pub fn crc(&self) -> u32 {
        self.crc
    }

    /// Returns the number of records, which is 0 if compaction has removed all of them.
    #[inline]
    pub fn record_count(&self) -> u32 {
        u32_at(&self.bytes, 4)
    }

    /// Returns the offset delta of the last offset that the batch covers. Compaction may have
    /// removed the record at that offset.
    #[inline]
    pub fn last_delta(&self) -> u32 {
        u32_at(&self.bytes, 8)
    }

    /// Returns the number of offsets that the batch covers.
    pub fn span(&self) -> u64 {
        u64::from(self.last_delta()) + 1
    }

    /// Returns the size of the batch's records when they are uncompressed, in bytes.
    pub fn records_bytes(&self) -> usize {
        u32_at(&self.bytes, 12) as usize
    }

    /// Returns how the batch's records are compressed.
    #[inline]
    pub fn compression(&self) -> Compression {
        Compression::from_code(self.bytes[1]).expect("checked when the batch was created")
    }

    /// Creates a batch without records that spans `last_delta + 1` offsets.
    pub fn empty(last_delta: u32) -> Self {
        let mut builder = BatchBuilder::default();
        builder.last_delta = last_delta;
        builder.seal()
    }

    /// Encodes these records as one uncompressed batch.
    ///
    /// # Errors
    /// The errors of [`BatchBuilder::push`], if the records do not fit in one batch.
    pub fn from_records<'a>(records: impl IntoIterator<Item = &'a Record>) -> Result<Self, Error> {
        let mut builder = BatchBuilder::default();
        for record in records {
            builder.push(record)?;
        }
        Ok(builder.seal())
    }

    /// Packs records into as few batches as possible, in order.
    ///
    /// # Errors
    /// If a record does not fit in a batch of its own.
    pub fn pack(
        records: impl IntoIterator<Item = impl Borrow<Record>>,
    ) -> Result<Vec<Self>, Error> {
        let mut packer = BatchPacker::default();
        for record in records {
            packer.push(record.borrow())?;
        }
        Ok(packer.finish())
    }

    /// Returns the offset of the record with this offset delta, in a batch whose first offset is
    /// `base`.
    pub fn offset_at(base: Offset, delta: u32) -> Offset {
        Offset(base.0.saturating_add(u64::from(delta)))
    }
}

#[cfg(test)]
mod tests;
