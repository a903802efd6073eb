//! A batch whose records can be read.

use bytes::Bytes;

use super::{
    BatchBuilder, HAS_KEY, HAS_VALUE, HEADER_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, RecordBatch,
    malformed, u16_at, u32_at,
};
use crate::{Error, HeaderRef, Record, RecordRef, RecordView, Timestamp, header, limits};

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
    /// Checks the additional rules for a client's batch: at least one record, dense deltas from 0,
    /// keys and headers within their limits, and no reserved or ineffective header. The limit of values
    /// [depends on the topic](Self::check_values).
    ///
    /// # Errors
    /// [`Error::Batch`], [`Error::MetadataTooLarge`], [`Error::TooManyHeaders`], [`Error::ReservedHeader`],
    /// [`Error::ControlHeader`].
    pub fn check_produced(&self) -> Result<(), Error> {
        if self.record_count == 0 {
            return Err(malformed("it has no records"));
        }
        if self.last_delta != self.record_count - 1 {
            return Err(malformed("the last offset delta must be the record count minus one"));
        }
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
            }
        }
        Ok(())
    }

    /// Checks that no value has more than `max` bytes.
    ///
    /// # Errors
    /// [`Error::RecordTooLarge`].
    pub fn check_values(&self, max: usize) -> Result<(), Error> {
        self.iter().try_for_each(|record| match record.value.map_or(0, <[u8]>::len) {
            bytes if bytes > max => {
                Err(Error::RecordTooLarge { index: record.offset_delta, bytes, max })
            }
            _ => Ok(()),
        })
    }

    /// The encoded records, one after another: [`RecordRef::to_record`] slices them.
    pub fn bytes(&self) -> &Bytes {
        &self.records
    }

    /// Number of records; 0 after compaction removed all of them.
    pub fn record_count(&self) -> u32 {
        self.record_count
    }

    /// Iterates over the records in order, without copying.
    pub fn iter(&self) -> Records<'_> {
        Records { rest: &self.records }
    }

    /// Like [`iter`](Self::iter), after the records whose [encoded](RecordRef::encoded) sizes add up to
    /// `bytes`.
    ///
    /// # Panics
    /// May panic if no record begins there.
    #[inline]
    pub fn iter_after(&self, bytes: usize) -> Records<'_> {
        Records { rest: &self.records[bytes..] }
    }

    /// Keeps one of its records without copying or decoding it.
    ///
    /// # Panics
    /// If the record is of another batch.
    #[inline]
    pub fn share(&self, record: &RecordRef<'_>) -> EncodedRecord {
        EncodedRecord(self.records.slice_ref(record.encoded))
    }

    /// Iterates over the records in order, as values that share the batch's bytes.
    pub fn to_records(&self) -> impl Iterator<Item = (u32, Record)> + '_ {
        self.iter().map(|record| (record.offset_delta, record.to_record(&self.records)))
    }

    /// Keeps the records for which `keep` returns true, at their offsets, in a plain batch with the
    /// same span. [`RecordBatch::compress`] compresses it again.
    #[must_use]
    pub fn retain(&self, keep: impl FnMut(&RecordRef<'_>) -> bool) -> RecordBatch {
        self.retain_up_to(self.last_delta, keep)
    }

    /// As [`retain`](Self::retain), but the batch's span ends at this offset delta; no later record
    /// may be kept.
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

    /// Removes the records at these ascending indices and renumbers the rest into a plain batch;
    /// None if none are left.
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

impl<'a> IntoIterator for &'a PlainBatch {
    type Item = RecordRef<'a>;
    type IntoIter = Records<'a>;

    fn into_iter(self) -> Records<'a> {
        self.iter()
    }
}

/// The records of a batch, in order.
#[derive(Debug, Clone)]
pub struct Records<'a> {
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

/// A record in the layout of a batch, whose buffer it may share. It is read in place.
#[derive(Debug, Clone)]
pub struct EncodedRecord(Bytes);

impl EncodedRecord {
    /// Encodes a copy of a record.
    ///
    /// # Panics
    /// If the number of its headers or the length of a name exceeds 65,535.
    pub fn new(record: &impl RecordView) -> Self {
        let length = BatchBuilder::encoded_bytes(record);
        let mut encoded = Vec::with_capacity(length);
        super::builder::encode(record, 0, length, &mut encoded);
        Self(encoded.into())
    }

    /// The encoded bytes.
    pub fn into_bytes(self) -> Bytes {
        self.0
    }

    /// Restores a record from [its bytes](Self::into_bytes). They are not checked, so they must not come from another process.
    pub fn from_own_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Decodes the record. Its parts share this buffer.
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

/// Reads a record whose lengths were checked.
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

/// Checks that the bytes hold this many records with ascending deltas within the span.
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

/// Checks the first record. Returns its offset delta and the bytes after it.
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
