//! The rows of an entry's table. Each names the partition of one batch, and holds its [`Envelope`].
//!
//! Under live traffic, most batches have one small record, so a row of fixed size would be as large as its batch. A row
//! therefore leaves out each field that has its usual value, and stores numbers as *varints* (unsigned LEB128). It usually
//! takes 12 to 25 bytes.
//!
//! # Layout
//!
//! | field | encoding | present if this flag is set |
//! |---|---|---|
//! | flags | varint | |
//! | topic, partition, base offset, records, bytes of the batch | a varint each | |
//! | CRC-32C of the batch | 4 bytes, little-endian | |
//! | bytes of the [packed](super::packing) batch | varint | 1 |
//! | hops | varint | 2 |
//! | producer: ID, epoch, first sequence | a varint each | 4 |
//! | watermark | varint | 8 |
//! | compression | varint | 16 |
//! | the entry's CSN and time, minus those of the batch, wrapping | a varint each | 32 |
//! | last offset delta, which is otherwise one less than the records | varint | 64 |
//! | role in a transaction | varint | 128 |
//!
//! Three flags have no field: 256 is [`Envelope::rewritten`], 512 is [`Envelope::awaits_routing`], and 1024 is
//! [`Envelope::has_lineage`]. A row with any other flag is invalid.

use bytes::Buf as _;
use logmill_model::{
    Compression, Csn, Envelope, Offset, PartitionId, ProducerStamp, Timestamp, TopicId,
    TransactionRole, varint,
};

use crate::OffsetRange;

/// The size of the smallest row: six varints of one byte, and the CRC.
pub(crate) const ROW_BYTES_MIN: usize = 10;
/// The size of the largest row, which has every field at its highest value.
pub(crate) const ROW_BYTES_MAX: usize = 110;

const IS_PACKED: u64 = 1;
const HAS_HOPS: u64 = 2;
const HAS_PRODUCER: u64 = 4;
const HAS_WATERMARK: u64 = 8;
const IS_COMPRESSED: u64 = 16;
const HAS_OWN_COMMIT: u64 = 32;
const HAS_LAST_DELTA: u64 = 64;
const HAS_TRANSACTION: u64 = 128;
const IS_REWRITTEN: u64 = 256;
const AWAITS_ROUTING: u64 = 512;
const HAS_LINEAGE: u64 = 1024;
const ALL_FLAGS: u64 = 2047;

/// The CSN and the time in the header of an entry. A row stores its own only if they differ, as they do in a segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryStamp {
    pub(crate) csn: Csn,
    pub(crate) time: Timestamp,
}

/// A row of the table of appends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) partition: PartitionId,
    pub(crate) envelope: Envelope,
    /// The size in bytes of the batch in the entry if it is [packed](super::packing), that is,
    /// stored without its zero bytes; `None` if it is stored as it is.
    pub(crate) packed_bytes: Option<u16>,
}

impl Row {
    pub(crate) fn offsets(&self) -> OffsetRange {
        let from = self.envelope.base_offset;
        let to = self.envelope.end_offset();
        OffsetRange { partition: self.partition, from, to }
    }

    /// The bytes that the batch takes in its entry.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.packed_bytes.map_or(self.envelope.bytes as usize, usize::from)
    }

    fn flags(&self, entry: EntryStamp) -> u64 {
        let envelope = &self.envelope;
        let flags = [
            (IS_PACKED, self.packed_bytes.is_some()),
            (HAS_HOPS, envelope.hops > 0),
            (HAS_PRODUCER, envelope.producer.is_some()),
            (HAS_WATERMARK, envelope.watermark.is_some()),
            (IS_COMPRESSED, envelope.compression != Compression::None),
            (HAS_OWN_COMMIT, envelope.csn != entry.csn || envelope.append_ts != entry.time),
            (HAS_LAST_DELTA, envelope.last_delta != envelope.records.wrapping_sub(1)),
            (HAS_TRANSACTION, envelope.transaction.is_some()),
            (IS_REWRITTEN, envelope.rewritten),
            (AWAITS_ROUTING, envelope.awaits_routing),
            (HAS_LINEAGE, envelope.has_lineage),
        ];
        flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).sum()
    }

    /// Appends the row to the table of an entry.
    pub(crate) fn encode(&self, entry: EntryStamp, table: &mut Vec<u8>) {
        let Self { partition, envelope, packed_bytes } = self;
        let flags = self.flags(entry);
        varint::put(table, flags);
        varint::put(table, partition.topic.0);
        varint::put(table, partition.index);
        varint::put(table, envelope.base_offset.0);
        varint::put(table, envelope.records);
        varint::put(table, envelope.bytes);
        table.extend(envelope.crc.to_le_bytes());

        if let Some(packed_bytes) = *packed_bytes {
            varint::put(table, packed_bytes);
        }
        if flags & HAS_HOPS != 0 {
            varint::put(table, envelope.hops);
        }
        if let Some(producer) = envelope.producer {
            varint::put(table, producer.id);
            varint::put(table, producer.epoch);
            varint::put(table, producer.first_sequence);
        }
        if let Some(watermark) = envelope.watermark {
            varint::put(table, watermark.0);
        }
        if flags & IS_COMPRESSED != 0 {
            varint::put(table, envelope.compression.code());
        }
        if flags & HAS_OWN_COMMIT != 0 {
            varint::put(table, entry.csn.0.wrapping_sub(envelope.csn.0));
            varint::put(table, entry.time.0.wrapping_sub(envelope.append_ts.0));
        }
        if flags & HAS_LAST_DELTA != 0 {
            varint::put(table, envelope.last_delta);
        }
        if let Some(role) = envelope.transaction {
            varint::put(table, role as u8);
        }
    }

    /// Reads the row at the start of `table`, and advances past it. Returns `None` if it is truncated or invalid.
    pub(crate) fn decode(entry: EntryStamp, table: &mut &[u8]) -> Option<Self> {
        let flags: u64 = varint::get(table)?;
        if flags & !ALL_FLAGS != 0 {
            return None;
        }
        let partition = PartitionId::new(TopicId(varint::get(table)?), varint::get(table)?);
        let base_offset = Offset(varint::get(table)?);
        let records: u32 = varint::get(table)?;
        let mut envelope = Envelope {
            base_offset,
            append_ts: entry.time,
            csn: entry.csn,
            last_delta: records.wrapping_sub(1),
            records,
            bytes: varint::get(table)?,
            crc: table.try_get_u32_le().ok()?,
            rewritten: flags & IS_REWRITTEN != 0,
            awaits_routing: flags & AWAITS_ROUTING != 0,
            has_lineage: flags & HAS_LINEAGE != 0,
            ..Envelope::default()
        };

        let mut packed_bytes = None;
        if flags & IS_PACKED != 0 {
            packed_bytes = Some(varint::get(table)?);
        }
        if flags & HAS_HOPS != 0 {
            envelope.hops = varint::get(table)?;
        }
        if flags & HAS_PRODUCER != 0 {
            envelope.producer = Some(ProducerStamp {
                id: varint::get(table)?,
                epoch: varint::get(table)?,
                first_sequence: varint::get(table)?,
            });
        }
        if flags & HAS_WATERMARK != 0 {
            envelope.watermark = Some(Timestamp(varint::get(table)?));
        }
        if flags & IS_COMPRESSED != 0 {
            envelope.compression = Compression::from_code(varint::get(table)?)?;
        }
        if flags & HAS_OWN_COMMIT != 0 {
            envelope.csn = Csn(entry.csn.0.wrapping_sub(varint::get(table)?));
            envelope.append_ts = Timestamp(entry.time.0.wrapping_sub(varint::get(table)?));
        }
        if flags & HAS_LAST_DELTA != 0 {
            envelope.last_delta = varint::get(table)?;
        }
        if flags & HAS_TRANSACTION != 0 {
            envelope.transaction = Some(TransactionRole::from_code(varint::get(table)?)?);
        }
        Some(Self { partition, envelope, packed_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY: EntryStamp = EntryStamp { csn: Csn(0), time: Timestamp(0) };

    fn smallest() -> Row {
        let envelope = Envelope { records: 1, ..Envelope::default() };
        Row { partition: PartitionId::new(TopicId(0), 0), envelope, packed_bytes: None }
    }

    fn largest() -> Row {
        let envelope = Envelope {
            base_offset: Offset(u64::MAX),
            append_ts: Timestamp(1),
            csn: Csn(1),
            producer: Some(ProducerStamp {
                id: u64::MAX,
                epoch: u32::MAX,
                first_sequence: u64::MAX,
            }),
            last_delta: u32::MAX,
            records: u32::MAX,
            bytes: u32::MAX,
            crc: u32::MAX,
            rewritten: true,
            awaits_routing: true,
            has_lineage: true,
            watermark: Some(Timestamp(u64::MAX)),
            compression: Compression::Zstd,
            hops: u8::MAX,
            transaction: TransactionRole::from_code(4),
        };
        let partition = PartitionId::new(TopicId(u64::MAX), u32::MAX);
        Row { partition, envelope, packed_bytes: Some(u16::MAX) }
    }

    fn encode(row: Row) -> Vec<u8> {
        let mut table = Vec::new();
        row.encode(ENTRY, &mut table);
        table
    }

    #[test]
    fn the_smallest_and_the_largest_row_are_within_the_bounds_and_decode_as_encoded() {
        assert_eq!(encode(smallest()).len(), ROW_BYTES_MIN);
        assert!(encode(largest()).len() <= ROW_BYTES_MAX);
        for row in [smallest(), largest()] {
            assert_eq!(Row::decode(ENTRY, &mut &encode(row)[..]), Some(row));
        }
    }

    #[test]
    fn a_truncated_row_or_an_unknown_flag_is_invalid() {
        let whole = encode(largest());
        for length in 0..whole.len() {
            assert_eq!(Row::decode(ENTRY, &mut &whole[..length]), None, "{length} bytes");
        }

        let mut unknown = Vec::new();
        varint::put(&mut unknown, ALL_FLAGS + 1);
        unknown.extend(&encode(smallest())[1..]);
        assert_eq!(Row::decode(ENTRY, &mut &unknown[..]), None);
    }
}
