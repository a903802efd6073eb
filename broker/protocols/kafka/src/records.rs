//! Translates record batches, between Kafka's format (version 2 of KIP-98) and Logmill's.
//!
//! | at | bytes | batch (big-endian) |
//! |---:|---:|---|
//! | 0 | 8 | base offset |
//! | 8 | 4 | length of all that follows |
//! | 12 | 4 | leader epoch |
//! | 16 | 1 | version, 2 |
//! | 17 | 4 | CRC-32C of all that follows |
//! | 21 | 2 | attributes: compression in the lowest 3 bits, 0x08 append time, 0x10 transactional, 0x20 control |
//! | 23 | 4 | last offset delta |
//! | 27 | 16 | first and last timestamp |
//! | 43 | 14 | producer: id, epoch, first sequence |
//! | 57 | 4 | number of records |
//! | 61 | | records: varints, zigzag |
//!
//! A *control batch* holds a transaction marker instead of data. Repeated record headers keep their
//! order. Only the header `idempotency-key` controls the broker; all others are data.

mod compression;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use logmill_model::limits::{
    BATCH_BYTES_MAX, BATCH_RECORDS_MAX, HEADERS_MAX, KAFKA_EPOCHS, SHARED_BATCH_BYTES_MAX,
};
use logmill_model::{
    BatchBuilder, Envelope, Error, Header, HeaderRole, Idempotency, KafkaCodec, PlainBatch,
    ProducerStamp, Record, RecordBatch, Timestamp, TransactionRole,
};

use compression::{compress, decompress};

const HEADER_BYTES: usize = 61;
/// The position in a Kafka batch of the first byte that the checksum covers.
const CHECKED_FROM: usize = 21;
/// The bits of a batch's attributes that select the compression codec.
const COMPRESSION: i16 = 7;
const HAS_APPEND_TIME: i16 = 0x08;
const IS_CONTROL: i16 = 0x20;
const IS_TRANSACTIONAL: i16 = 0x10;
/// The leader epoch of every fetched batch. The log is never truncated, so one epoch suffices. With
/// −1, the franz-go client would order every record before its initial commit position, and never
/// commit.
const LEADER_EPOCH: i32 = 0;
/// The length of a null key, value or header value: −1 as a zigzag varint.
const NULL_LENGTH: u8 = 1;

/// The reason why a produced batch is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadBatch {
    #[error("corrupt record batch: {0}")]
    Corrupt(&'static str),
    #[error("{0}")]
    Unsupported(&'static str),
    #[error("the batch has more than {BATCH_BYTES_MAX} bytes; send fewer records at once")]
    TooLarge,
    #[error(transparent)]
    Invalid(#[from] Error),
}

const TRUNCATED: BadBatch = BadBatch::Corrupt("unexpected end of input");

/// A Kafka batch from a producer, translated to Logmill's format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Produced {
    /// The records, in one batch, or in several if the Kafka batch is large.
    pub(crate) batches: Vec<RecordBatch>,
    /// The ID, epoch and first sequence number of an idempotent producer. `None` for other
    /// producers.
    pub(crate) producer: Option<ProducerStamp>,
    pub(crate) is_transactional: bool,
}

/// Whether the batch's attributes specify a compression codec.
pub(crate) fn is_compressed(batch: &[u8]) -> bool {
    batch.get(CHECKED_FROM + 1).is_some_and(|low| i16::from(*low) & COMPRESSION != 0)
}

/// Validates a producer's batch, and translates it to Logmill's format. Records without a timestamp
/// get `now`.
pub(crate) fn read_batch(bytes: &Bytes, now: Timestamp) -> Result<Produced, BadBatch> {
    if bytes.get(16).is_some_and(|version| *version != 2) {
        return Err(BadBatch::Unsupported("only version 2 of record batches is supported"));
    }
    let mut head = bytes.get(..HEADER_BYTES).ok_or(TRUNCATED)?;
    head.advance(8); // base offset
    if usize::try_from(head.get_i32()) != Ok(bytes.len() - 12) {
        return Err(BadBatch::Corrupt("wrong length, or more than one batch"));
    }
    head.advance(5); // leader epoch and version
    if head.get_u32() != crc32c::crc32c(&bytes[CHECKED_FROM..]) {
        return Err(BadBatch::Corrupt("checksum mismatch"));
    }
    let attributes = head.get_i16();
    if attributes & IS_CONTROL != 0 {
        return Err(Error::Batch { what: "clients cannot write control batches" }.into());
    }

    head.advance(4); // last offset delta
    let base_time = head.get_i64();
    head.advance(8); // last timestamp
    let id = head.get_i64();
    let epoch = head.get_i16();
    let first = head.get_i32();
    let producer = match (u64::try_from(id), u32::try_from(epoch), u64::try_from(first)) {
        (Ok(id), Ok(epoch), Ok(first_sequence)) => {
            Some(ProducerStamp { id, epoch, first_sequence })
        }
        // As in Kafka, any negative id means that the producer is not idempotent.
        (Err(_), ..) => None,
        _ => return Err(Error::Batch { what: "the producer epoch or sequence is negative" }.into()),
    };
    let count = usize::try_from(head.get_i32()).map_err(|_| BadBatch::Corrupt("negative count"))?;

    let body = decompress(attributes & COMPRESSION, bytes.slice(HEADER_BYTES..), BATCH_BYTES_MAX)?;
    let mut records = Records { bytes: body, base_time, now };
    let mut batches = Vec::new();
    let mut batch = BatchBuilder::default();
    for _ in 0..count {
        let record = records.read()?;
        let bytes = batch.encoded_len() + BatchBuilder::encoded_bytes(&record);
        let is_full =
            bytes > SHARED_BATCH_BYTES_MAX || batch.record_count() as usize == BATCH_RECORDS_MAX;
        if is_full && !batch.is_empty() {
            batches.push(std::mem::take(&mut batch).seal());
            // Empty records are four times as large in this format.
            if batches.iter().map(RecordBatch::records_bytes).sum::<usize>() > 2 * BATCH_BYTES_MAX {
                return Err(BadBatch::TooLarge);
            }
        }
        batch.push(&record).map_err(|error| match error {
            Error::BatchTooLarge { .. } => BadBatch::TooLarge,
            error => error.into(),
        })?;
    }
    if !records.bytes.is_empty() {
        return Err(BadBatch::Corrupt("more records than its header declares"));
    }
    batches.push(batch.seal());

    let codec = compression::codec(attributes & COMPRESSION);
    for batch in &mut batches {
        batch.decompressed()?.check_produced()?;
        *batch = batch.compress_as(codec);
    }
    Ok(Produced { batches, producer, is_transactional: attributes & IS_TRANSACTIONAL != 0 })
}

/// A decoder for the uncompressed records of a Kafka batch.
struct Records {
    bytes: Bytes,
    /// The timestamp to which each record's timestamp delta is added.
    base_time: i64,
    /// The timestamp for records that have none.
    now: Timestamp,
}

impl Records {
    /// Reads a zigzag varint.
    fn varint(&mut self) -> Result<i64, BadBatch> {
        let mut value = 0_u64;
        let mut shift = 0;
        loop {
            let byte = self.bytes.try_get_u8().map_err(|_| TRUNCATED)?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok((value >> 1).cast_signed() ^ -(value & 1).cast_signed());
            }
            shift += 7;
            if shift > 63 {
                return Err(BadBatch::Corrupt("varint is too long"));
            }
        }
    }

    /// Reads a length-prefixed byte string. Returns `None` for null.
    fn optional(&mut self) -> Result<Option<Bytes>, BadBatch> {
        let length = self.varint()?;
        if length < 0 {
            return Ok(None);
        }
        let length = usize::try_from(length).ok().filter(|length| *length <= self.bytes.len());
        Ok(Some(self.bytes.split_to(length.ok_or(TRUNCATED)?)))
    }

    fn read(&mut self) -> Result<Record, BadBatch> {
        let length = usize::try_from(self.varint()?).map_err(|_| TRUNCATED)?;
        let end = self.bytes.len().checked_sub(length).ok_or(TRUNCATED)?;
        let _attributes = self.bytes.try_get_i8().map_err(|_| TRUNCATED)?;
        let time = self.base_time.saturating_add(self.varint()?);
        let _offset_delta = self.varint()?;
        let key = self.optional()?;
        let value = self.optional()?;

        let mut headers = Vec::new();
        for _ in 0..self.varint()? {
            if headers.len() == HEADERS_MAX {
                return Err(Error::Batch { what: "a record has too many headers" }.into());
            }
            let name = self.optional()?.unwrap_or_default();
            let name = String::from_utf8(name.into());
            let name = name.map_err(|_| BadBatch::Corrupt("header name is not valid UTF-8"))?;
            headers.push(match self.optional()? {
                Some(key) if name == Idempotency::HEADER => Header::new(name, key),
                Some(value) => Header::data(name, value),
                None => Header::null(name),
            });
        }

        if self.bytes.len() != end {
            return Err(BadBatch::Corrupt("record length mismatch"));
        }
        let create_ts = u64::try_from(time).map_or(self.now, Timestamp);
        Ok(Record { key, value, headers, create_ts })
    }
}

/// How a batch is written for a consumer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Encoding {
    pub(crate) codec: KafkaCodec,
    /// Whether consumers are told to use the batch's append time as the timestamp of each record.
    pub(crate) uses_append_time: bool,
    /// Whether an empty, non-transactional batch is sent without any record, instead of with a
    /// placeholder control record.
    pub(crate) allows_empty: bool,
}

/// Appends a stored batch to `to` in Kafka's format, for a consumer.
///
/// A transaction marker becomes a control batch. So does any other batch without records, such as
/// an aborted or compacted one, because clients mishandle empty batches: librdkafka takes a
/// response that has only such batches for a record that is too large, and KafkaJS and older
/// versions of Sarama advance only past records. The control batch has a record, because aiokafka
/// rejects one without.
pub(crate) fn write_batch(
    to: &mut BytesMut,
    envelope: &Envelope,
    records: &PlainBatch,
    encoding: Encoding,
) {
    let flags = if envelope.transaction.is_some() { IS_TRANSACTIONAL } else { 0 };
    if records.record_count() > 0 {
        return write(to, envelope, records, encoding, flags);
    }

    let envelope = Envelope { base_offset: envelope.last_offset(), last_delta: 0, ..*envelope };
    // The key has a version and the type. The value has a version and the coordinator's epoch.
    let key = Bytes::from_static(match envelope.transaction {
        None if encoding.allows_empty => {
            return write(to, &envelope, records, encoding, IS_CONTROL);
        }
        // Clients ignore commit markers.
        None | Some(TransactionRole::Commit) => &[0, 0, 0, 1],
        Some(_) => &[0; 4],
    });
    let value = Some(Bytes::from_static(&[0; 6]));
    let marker =
        Record { key: Some(key), value, headers: Vec::new(), create_ts: envelope.append_ts };
    let marker = RecordBatch::from_records([&marker]).ok().and_then(|batch| batch.plain());
    let marker = marker.expect("a small record fits a batch");
    let encoding = Encoding { codec: KafkaCodec::Uncompressed, ..encoding };
    write(to, &envelope, &marker, encoding, flags | IS_CONTROL);
}

/// Appends one Kafka batch with these records to `to`. `flags` are added to the batch's attributes.
fn write(
    to: &mut BytesMut,
    envelope: &Envelope,
    records: &PlainBatch,
    encoding: Encoding,
    flags: i16,
) {
    let times = || records.iter().map(|record| record.create_ts.0);
    let first = times().next().unwrap_or_default();
    let (mut attributes, last) = if encoding.uses_append_time {
        // Consumers then ignore the times of the records.
        (HAS_APPEND_TIME, envelope.append_ts.0)
    } else {
        (0, times().max().unwrap_or_default())
    };

    // The header depends on the encoded records, so it is filled in afterwards.
    let start = to.len();
    let body = start + HEADER_BYTES;
    to.reserve(HEADER_BYTES + records.bytes().len());
    to.put_bytes(0, HEADER_BYTES);
    write_records(to, records, first);
    if records.record_count() > 0
        && let Some((method, compressed)) = compress(encoding.codec, &to[body..])
    {
        attributes |= method;
        to.truncate(body);
        to.put_slice(&compressed);
    }

    let length = u32::try_from(to.len() - start - 12).unwrap_or(u32::MAX);
    let mut head = &mut to[start..body];
    head.put_i64(signed(envelope.base_offset.0));
    head.put_u32(length);
    head.put_i32(LEADER_EPOCH);
    head.put_i8(2);
    head.put_u32(0);
    head.put_i16(attributes | flags);
    head.put_u32(envelope.last_delta);
    head.put_i64(signed(first));
    head.put_i64(signed(last));
    // Consumers need the producer only to track transactions.
    let producer = if envelope.transaction.is_some() { envelope.producer } else { None };
    head.put_i64(producer.map_or(-1, |stamp| signed(stamp.id)));
    head.put_i16(producer.map_or(-1, |stamp| client_epoch(stamp.epoch)));
    head.put_i32(-1); // first sequence
    head.put_u32(records.record_count());

    let crc = crc32c::crc32c(&to[start + CHECKED_FROM..]);
    to[start + 17..start + CHECKED_FROM].copy_from_slice(&crc.to_be_bytes());
}

/// Converts a stored producer epoch to the one that Kafka clients see. Logmill stores the epochs of
/// Kafka producers with `KAFKA_EPOCHS` added, to keep them apart from those of its own producers.
pub(crate) fn client_epoch(epoch: u32) -> i16 {
    i16::try_from(epoch.saturating_sub(KAFKA_EPOCHS)).unwrap_or(i16::MAX)
}

/// Appends records in Kafka's format, with timestamps relative to `first`.
fn write_records(to: &mut BytesMut, records: &PlainBatch, first: u64) {
    for record in records {
        let mut head = [0; 24];
        let mut head = Varints { bytes: &mut head, length: 0 };
        head.put(signed(record.create_ts.0) - signed(first));
        head.put(i64::from(record.offset_delta));

        let parts = [record.key, record.value];
        let headers: usize = record
            .headers()
            .map(|(name, value)| {
                varint_bytes(name.len()) + name.len() + varint_bytes(value.len()) + value.len()
            })
            .sum();
        let parts_bytes: usize = parts
            .iter()
            .map(|part| part.map_or(1, |bytes| varint_bytes(bytes.len()) + bytes.len()))
            .sum();
        let count = record.headers().count();
        let length = 1 + head.length + parts_bytes + varint_bytes(count) + headers;

        put_varint(to, length);
        to.put_u8(0); // attributes
        to.put_slice(&head.bytes[..head.length]);
        for part in parts {
            match part {
                Some(part) => put_part(to, part),
                None => to.put_u8(NULL_LENGTH),
            }
        }
        put_varint(to, count);
        for (role, name, value) in record.headers_with_roles() {
            put_part(to, name.as_bytes());
            match (role, value) {
                (HeaderRole::Null, []) => to.put_u8(NULL_LENGTH),
                _ => put_part(to, value),
            }
        }
    }
}

/// Converts to Kafka's signed 64-bit integer, saturating at `i64::MAX`.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// A stack buffer into which a few zigzag varints are encoded.
struct Varints<'a> {
    bytes: &'a mut [u8; 24],
    length: usize,
}

impl Varints<'_> {
    fn put(&mut self, value: i64) {
        let mut value = ((value << 1) ^ (value >> 63)).cast_unsigned();
        while value >= 0x80 {
            self.bytes[self.length] = 0x80 | (value & 0x7f) as u8;
            self.length += 1;
            value >>= 7;
        }
        self.bytes[self.length] = value as u8;
        self.length += 1;
    }
}

/// Returns the size of `length` as a zigzag varint.
fn varint_bytes(length: usize) -> usize {
    let bits = usize::BITS - (length << 1).leading_zeros();
    (bits.max(1) as usize).div_ceil(7)
}

fn put_varint(to: &mut BytesMut, length: usize) {
    let mut value = length << 1;
    while value >= 0x80 {
        to.put_u8(0x80 | (value & 0x7f) as u8);
        value >>= 7;
    }
    to.put_u8(value as u8);
}

/// Appends a key, a value, or a header's name or value, preceded by its length.
fn put_part(to: &mut BytesMut, part: &[u8]) {
    put_varint(to, part.len());
    to.put_slice(part);
}

#[cfg(test)]
mod tests;
