//! Reads and validates the uncompressed records of a batch, whose layout `batch.rs` documents.
//!
//! A record's *offset delta* is its offset relative to the first offset of its batch. The *span* of
//! a batch is the number of offsets that it covers, which stays the same when compaction removes
//! records.

use bytes::Bytes;

use super::{
    BatchBuilder, HAS_KEY, HAS_VALUE, HEADER_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, RecordBatch,
    malformed, u16_at, u32_at,
};
use crate::{
    Error, HeaderRef, Lineage, Record, RecordParts, RecordRef, RecordView, Timestamp, header,
    limits,
};

/// The decompressed and checked records of a batch, from [`RecordBatch::decompressed`]. Cheap to
/// clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlainBatch {
    /// The encoded records, one after another.
    pub(super) records: Bytes,
    pub(super) record_count: u32,
    pub(super) last_delta: u32,
}

impl PlainBatch {
    /// Checks the additional rules for a batch from a producer: it has at least one record, its
    /// offset deltas count up from 0 without gaps, its keys and headers are within their limits,
    /// and no header is reserved or has an invalid control value. The limit on values depends on
    /// the topic; [`check_values`](Self::check_values) applies it.
    ///
    /// Returns whether any record has an idempotency key, so that a batch without any is not
    /// searched for them again.
    ///
    /// # Errors
    /// [`Error::Batch`], [`Error::MetadataTooLarge`], [`Error::TooManyHeaders`],
    /// [`Error::ReservedHeader`] or [`Error::ControlHeader`], for the first violation.
    pub fn check_produced(&self) -> Result<bool, Error> {
        if self.record_count == 0 {
            return Err(malformed("it has no records"));
        }
        if self.last_delta != self.record_count - 1 {
            return Err(malformed("the last offset delta must be the record count minus one"));
        }

        let mut has_keys = false;
        for record in self.iter() {
            let index = record.offset_delta;
            let bytes = record.encoded().len() - record.value.map_or(0, <[u8]>::len);
            if bytes > limits::METADATA_BYTES_MAX {
                return Err(Error::MetadataTooLarge { index, bytes });
            }
            let headers = usize::from(record.header_count);
            if headers > limits::PRODUCED_HEADERS_MAX {
                return Err(Error::TooManyHeaders { index, headers });
            }
            for (role, name, value) in record.headers_with_roles() {
                header::check_produced(index, role, name, value)?;
                has_keys |= role == crate::HeaderRole::Native && name == crate::Idempotency::HEADER;
            }
        }
        Ok(has_keys)
    }

    /// Checks that no record has a value of more than `max` bytes.
    ///
    /// # Errors
    /// [`Error::RecordTooLarge`] for the first record that does.
    pub fn check_values(&self, max: usize) -> Result<(), Error> {
        for record in self.iter() {
            let bytes = record.value.map_or(0, <[u8]>::len);
            if bytes > max {
                return Err(Error::RecordTooLarge { index: record.offset_delta, bytes, max });
            }
        }
        Ok(())
    }

    /// Returns the buffer with the encoded records, which [`RecordRef::to_record`] needs in order
    /// to share it.
    pub fn bytes(&self) -> &Bytes {
        &self.records
    }

    /// Returns the number of records, which is 0 if compaction has removed all of them.
    pub fn record_count(&self) -> u32 {
        self.record_count
    }

    /// Iterates over the records in order, without copying.
    pub fn iter(&self) -> Records<'_> {
        Records { rest: &self.records }
    }

    /// Iterates over the records from the byte position `bytes`, which is the sum of the
    /// [encoded](RecordRef::encoded) sizes of the records to skip.
    ///
    /// # Panics
    /// May panic if no record begins at that position.
    #[inline]
    pub fn iter_after(&self, bytes: usize) -> Records<'_> {
        Records { rest: &self.records[bytes..] }
    }

    /// Returns an owned handle to a record of this batch, which shares the batch's buffer. Nothing
    /// is copied or decoded.
    ///
    /// # Panics
    /// If the record belongs to another batch.
    #[inline]
    pub fn share(&self, record: &RecordRef<'_>) -> EncodedRecord {
        EncodedRecord(self.records.slice_ref(record.encoded))
    }

    /// Iterates over the offset deltas and records in order. The records share the batch's buffer.
    pub fn to_records(&self) -> impl Iterator<Item = (u32, Record)> + '_ {
        self.iter().map(|record| (record.offset_delta, record.to_record(&self.records)))
    }

    /// Returns an uncompressed batch with the records for which `keep` returns true. The records
    /// keep their offsets, and the batch keeps its span.
    #[must_use]
    pub fn retain(&self, keep: impl FnMut(&RecordRef<'_>) -> bool) -> RecordBatch {
        self.retain_up_to(self.last_delta, keep)
    }

    /// Like [`retain`](Self::retain), but the span of the new batch ends at the offset delta
    /// `last_delta`. `keep` must reject all later records.
    #[must_use]
    pub fn retain_up_to(
        &self,
        last_delta: u32,
        mut keep: impl FnMut(&RecordRef<'_>) -> bool,
    ) -> RecordBatch {
        let mut builder = BatchBuilder::default();
        for record in self.iter() {
            if keep(&record) {
                builder.push_encoded(record.encoded());
            }
        }
        builder.last_delta = last_delta;
        builder.seal()
    }

    /// Returns an uncompressed batch in which no record has the control header `name`, or `None` if
    /// that already holds. The records keep their offsets, and the batch keeps its span.
    #[must_use]
    pub fn without_control(&self, name: &str) -> Option<RecordBatch> {
        self.iter().find(|record| record.control(name).is_some())?;
        let mut builder = BatchBuilder::with_capacity(self.records.len());
        for record in self {
            builder.copy_to(&without_control(&record, name), record.offset_delta);
        }
        builder.last_delta = self.last_delta;
        Some(builder.seal())
    }

    /// Returns an uncompressed batch without the records at these `indices`, which must be
    /// ascending offset deltas. The other records are renumbered from 0. Returns `None` if no
    /// record is left.
    #[must_use]
    pub fn without(&self, indices: impl IntoIterator<Item = u32>) -> Option<RecordBatch> {
        let mut excluded = indices.into_iter().peekable();
        let mut builder = BatchBuilder::default();
        for (index, record) in self.to_records() {
            if excluded.next_if_eq(&index).is_none() {
                builder.push(&record).expect("it fit in a larger batch");
            }
        }
        (!builder.is_empty()).then(|| builder.seal())
    }
}

/// Returns the parts of a record, except for its control header `name`.
fn without_control<'a>(record: &RecordRef<'a>, name: &str) -> RecordParts<'a> {
    let headers =
        record.headers_with_roles().map(|(role, name, value)| HeaderRef { name, value, role });
    RecordParts {
        key: record.key,
        value: record.value,
        headers: headers.filter(|header| !header.is_control(name)).collect(),
        create_ts: record.create_ts,
    }
}

impl<'a> IntoIterator for &'a PlainBatch {
    type Item = RecordRef<'a>;
    type IntoIter = Records<'a>;

    fn into_iter(self) -> Records<'a> {
        self.iter()
    }
}

/// An iterator over the records of an uncompressed batch, which borrows their bytes.
#[derive(Debug, Clone)]
pub struct Records<'a> {
    /// The encoded records that have not been returned yet.
    pub(super) rest: &'a [u8],
}

impl<'a> Iterator for Records<'a> {
    type Item = RecordRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<RecordRef<'a>> {
        let length = u32::from_le_bytes(*self.rest.first_chunk()?);
        self.rest.split_off(..4 + length as usize).map(parse)
    }
}

/// An owned record in the encoding of a batch, which is read without decoding it first. It may
/// share the buffer of its batch.
#[derive(Debug, Clone)]
pub struct EncodedRecord(Bytes);

impl EncodedRecord {
    /// Encodes a copy of a record.
    ///
    /// # Panics
    /// If the record has more than 65,535 headers, or a header name of more than 65,535 bytes.
    pub fn new(record: &impl RecordView) -> Self {
        let length = BatchBuilder::encoded_bytes(record);
        let mut encoded = Vec::with_capacity(length);
        super::builder::encode(record, 0, length, &mut encoded);
        Self(encoded.into())
    }

    /// Returns the encoded bytes of the record.
    pub fn into_bytes(self) -> Bytes {
        self.0
    }

    /// Restores a record from the result of [`into_bytes`](Self::into_bytes). The bytes are not
    /// validated, so they must not come from another process.
    pub fn from_own_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Removes the [header of the record's lineage](Lineage::HEADER), and returns that lineage, if
    /// it has one.
    #[inline]
    pub fn take_lineage(&mut self) -> Option<Lineage> {
        if u16_at(&self.0, 18) == 0 {
            return None;
        }
        let record = parse(&self.0);
        let lineage = Lineage::decode(record.control(Lineage::HEADER)?);
        *self = Self::new(&without_control(&record, Lineage::HEADER));
        lineage
    }

    /// Decodes the record. Its key, value and header values share this buffer.
    pub fn to_record(&self) -> Record {
        parse(&self.0).to_record(&self.0)
    }
}

impl RecordView for EncodedRecord {
    #[inline]
    fn key(&self) -> Option<&[u8]> {
        parse(&self.0).key
    }

    #[inline]
    fn value(&self) -> Option<&[u8]> {
        parse(&self.0).value
    }

    #[inline]
    fn create_ts(&self) -> Timestamp {
        parse(&self.0).create_ts
    }

    #[inline]
    fn header_refs(&self) -> impl Iterator<Item = HeaderRef<'_>> + Clone {
        parse(&self.0).headers_with_roles().map(|(role, name, value)| HeaderRef {
            name,
            value,
            role,
        })
    }
}

/// Splits an encoded record into its parts. Its lengths must have been validated.
#[inline]
fn parse(encoded: &[u8]) -> RecordRef<'_> {
    let (fixed, body) = encoded.split_at(RECORD_OVERHEAD_BYTES);
    let (key, body) = body.split_at(u32_at(fixed, 20) as usize);
    let (value, header_bytes) = body.split_at(u32_at(fixed, 24) as usize);
    RecordRef {
        offset_delta: u32_at(fixed, 4),
        create_ts: Timestamp(u64::from_le_bytes(
            fixed[8..16].try_into().expect("slice has 8 bytes"),
        )),
        key: (fixed[16] & HAS_KEY != 0).then_some(key),
        value: (fixed[16] & HAS_VALUE != 0).then_some(value),
        header_count: u16_at(fixed, 18),
        header_bytes,
        encoded,
    }
}

/// Checks that `bytes` holds exactly `record_count` valid records, whose offset deltas ascend and
/// do not exceed `last_delta`.
pub(super) fn check_records(
    mut bytes: &[u8],
    record_count: u32,
    last_delta: u32,
) -> Result<(), Error> {
    let mut previous = None;
    for _ in 0..record_count {
        let (delta, rest) = check_record(bytes)?;
        if previous.is_some_and(|previous| delta <= previous) {
            return Err(malformed("offset deltas must be ascending"));
        }
        previous = Some(delta);
        bytes = rest;
    }

    if !bytes.is_empty() {
        return Err(malformed("trailing bytes after the records"));
    }
    if previous.is_some_and(|last| last > last_delta) {
        return Err(malformed("a record is beyond the last offset delta"));
    }
    Ok(())
}

/// Validates the first record in `bytes`. Returns its offset delta and the bytes after the record.
fn check_record(bytes: &[u8]) -> Result<(u32, &[u8]), Error> {
    if bytes.len() < RECORD_OVERHEAD_BYTES {
        return Err(malformed("truncated record"));
    }
    let length = u32_at(bytes, 0) as usize;
    if length < RECORD_OVERHEAD_BYTES - 4 || length > bytes.len() - 4 {
        return Err(malformed("invalid record length"));
    }
    let (encoded, rest) = bytes.split_at(4 + length);

    let attributes = encoded[16];
    let key_bytes = u32_at(encoded, 20) as usize;
    let value_bytes = u32_at(encoded, 24) as usize;
    if attributes & !(HAS_KEY | HAS_VALUE) != 0 || encoded[17] != 0 {
        return Err(malformed("a record has unknown attributes"));
    }
    if (attributes & HAS_KEY == 0 && key_bytes != 0)
        || (attributes & HAS_VALUE == 0 && value_bytes != 0)
    {
        return Err(malformed("a record has a key or value that its attributes exclude"));
    }

    let body = &encoded[RECORD_OVERHEAD_BYTES..];
    let body = body.get(key_bytes..).ok_or_else(|| malformed("invalid key length"))?;
    let mut tail = body.get(value_bytes..).ok_or_else(|| malformed("invalid value length"))?;
    let header_count = u16_at(encoded, 18);
    if usize::from(header_count) > limits::HEADERS_MAX {
        return Err(malformed("a record has too many headers"));
    }
    for _ in 0..header_count {
        (_, _, tail) = split_header(tail)?;
    }
    if !tail.is_empty() {
        return Err(malformed("trailing bytes in a record"));
    }
    Ok((u32_at(encoded, 4), rest))
}

/// Splits the first encoded header off `bytes`. Returns its stored name, its value and the
/// remaining bytes.
pub(crate) fn split_header(bytes: &[u8]) -> Result<(&str, &[u8], &[u8]), Error> {
    if bytes.len() < HEADER_OVERHEAD_BYTES {
        return Err(malformed("truncated header"));
    }
    let name_bytes = usize::from(u16_at(bytes, 0));
    let value_bytes = u32_at(bytes, 2) as usize;

    let body = &bytes[HEADER_OVERHEAD_BYTES..];
    let (name, body) =
        body.split_at_checked(name_bytes).ok_or_else(|| malformed("invalid header length"))?;
    let (value, rest) =
        body.split_at_checked(value_bytes).ok_or_else(|| malformed("invalid header length"))?;
    let name = std::str::from_utf8(name).map_err(|_| malformed("a header's name is not UTF-8"))?;
    Ok((name, value, rest))
}
