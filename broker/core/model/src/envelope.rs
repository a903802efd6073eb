//! The *envelope* of a batch: the broker's metadata, which is stored and sent next to the batch.
//!
//! A record's *offset delta* is its offset relative to the first offset of its batch. In a cluster, a batch for
//! another shard waits in a local *forwarding queue* until that shard has appended it.
//!
//! # Layout (little-endian)
//!
//! An encoded envelope has 64 bytes, or 72 if the batch has a watermark.
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 8 | base offset |
//! | 8 | 8 | append time, ms since the Unix epoch |
//! | 16 | 8 | commit sequence number |
//! | 24 | 8 | producer id, 0 for none |
//! | 32 | 8 | first sequence of the producer in this batch |
//! | 40 | 4 | producer epoch |
//! | 44 | 4 | last offset delta |
//! | 48 | 4 | records |
//! | 52 | 4 | bytes of the batch |
//! | 56 | 4 | CRC-32C of the batch |
//! | 60 | 1 | flags: bit 0 rewritten (not the bytes its producer sent), bit 1 awaits routing, bit 2 has a watermark, bit 3 has a lineage (the last three never on the wire); others 0 |
//! | 61 | 1 | compression: 0 none, 1 lz4, 2 zstd |
//! | 62 | 1 | hops: how many modules, bindings and dead-letterings the records have passed |
//! | 63 | 1 | [`TransactionRole`]: 0 none, 1 records, 2 copies, 3 commit, 4 abort. Always 0 on the wire |
//! | 64 | 8 | watermark, ms since the Unix epoch. Present only if bit 2 of the flags is set |

use bytes::{BufMut, Bytes};

use crate::{Compression, Csn, Error, Offset, RecordBatch, Timestamp, TransactionRole};

/// The size of an encoded envelope without a watermark, in bytes. Size limits and statistics count
/// this size for every batch.
pub const ENVELOPE_BYTES: usize = 64;
/// The size of the optional watermark at the end of an encoded envelope.
const WATERMARK_BYTES: usize = 8;
/// The bit of an envelope's flags for [`Envelope::rewritten`].
const REWRITTEN: u8 = 1;
/// The bit of an envelope's flags for [`Envelope::awaits_routing`].
const AWAITS_ROUTING: u8 = 2;
/// The bit of an envelope's flags that is set if a watermark follows the fixed fields.
const HAS_WATERMARK: u8 = 4;
/// The bit of an envelope's flags for [`Envelope::has_lineage`].
const HAS_LINEAGE: u8 = 8;

/// Identifies the idempotent producer of a batch, and the batch's position in that producer's
/// sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerStamp {
    /// The ID of the producer. It is never 0.
    pub id: u64,
    /// The producer's epoch. A higher epoch fences earlier holders of the same ID.
    pub epoch: u32,
    /// The sequence number of the batch's first record. Records are numbered per producer and
    /// partition.
    pub first_sequence: u64,
}

/// The metadata that the broker stores with a batch when it appends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Envelope {
    /// The first offset that the batch covers. The offset deltas of its records are relative to it.
    pub base_offset: Offset,
    /// When the broker sequenced the commit that appended the batch. Append times never decrease
    /// along the log.
    pub append_ts: Timestamp,
    /// The sequence number of the commit that appended the batch.
    pub csn: Csn,
    /// The producer of the batch, if it has a producer ID.
    pub producer: Option<ProducerStamp>,
    /// The offset delta of the last offset that the batch covers.
    pub last_delta: u32,
    /// The number of records in the batch.
    pub records: u32,
    /// The size of the encoded batch, in bytes.
    pub bytes: u32,
    /// The CRC-32C of the encoded batch.
    pub crc: u32,
    /// Whether the broker changed the bytes that the producer sent.
    pub rewritten: bool,
    /// Whether the batch is in a forwarding queue, and the shard that receives it must apply the topic's bindings.
    pub awaits_routing: bool,
    /// Whether the records have a [`Lineage`](crate::Lineage), as all do that were appended in format
    /// 33 or later. The HTTP requests for any other record keep the idempotency keys that an earlier
    /// broker gave them. Clients never receive it.
    pub has_lineage: bool,
    /// The event time before which the stream modules that write to the topic had written all their
    /// outputs, as of just before this batch's commit: the lowest of their output watermarks.
    /// `None` if the batch was written without one. Clients never receive it.
    pub watermark: Option<Timestamp>,
    /// How the batch's records are compressed.
    pub compression: Compression,
    /// The records' hop count: how many modules, bindings and dead-letterings they have passed
    /// through.
    pub hops: u8,
    /// The role of the batch in a transaction of its producer, or `None` outside of transactions.
    pub transaction: Option<TransactionRole>,
}

impl Envelope {
    /// Creates the envelope for records that no commit has appended, such as those that a repair
    /// has added. It describes an empty batch; [`for_batch`](Self::for_batch) fills in the real
    /// one.
    pub fn without_batch(base_offset: Offset, append_ts: Timestamp) -> Self {
        Self {
            base_offset,
            append_ts,
            csn: Csn::ZERO,
            producer: None,
            last_delta: 0,
            records: 0,
            bytes: 0,
            crc: 0,
            rewritten: true,
            awaits_routing: false,
            has_lineage: false,
            watermark: None,
            compression: Compression::None,
            hops: 0,
            transaction: None,
        }
    }

    /// Returns the first offset after the batch.
    #[inline]
    pub fn end_offset(&self) -> Offset {
        Offset(self.base_offset.0.saturating_add(u64::from(self.last_delta) + 1))
    }

    /// Returns the last offset that the batch covers.
    pub fn last_offset(&self) -> Offset {
        RecordBatch::offset_at(self.base_offset, self.last_delta)
    }

    /// Returns the producer if it has given the batch sequence numbers. Returns `None` for a batch
    /// without a producer, for the marker that ends a transaction, and for records that routers or
    /// bindings derived from a transaction's records.
    pub fn sequenced_by(&self) -> Option<ProducerStamp> {
        match self.transaction {
            None | Some(TransactionRole::Records) => self.producer,
            Some(_) => None,
        }
    }

    /// Returns this envelope, updated to describe `batch`, which the broker has derived from the
    /// original batch. The result is flagged as [`rewritten`](Self::rewritten).
    pub fn for_batch(&self, batch: &RecordBatch) -> Self {
        Self {
            last_delta: batch.last_delta(),
            records: batch.record_count(),
            bytes: u32::try_from(batch.bytes().len()).expect("bounded by BATCH_BYTES_MAX"),
            crc: batch.crc(),
            rewritten: true,
            compression: batch.compression(),
            ..*self
        }
    }

    /// Validates the bytes of the batch that was read together with this envelope, and returns the
    /// batch.
    ///
    /// # Errors
    /// The errors of [`RecordBatch::check`], and [`Error::Layout`] if the batch and the envelope
    /// disagree.
    pub fn check_batch(&self, bytes: Bytes) -> Result<RecordBatch, Error> {
        let batch = RecordBatch::check(bytes, self.crc)?;
        let facts = (batch.record_count(), batch.last_delta(), batch.compression());
        if facts != (self.records, self.last_delta, self.compression) {
            return Err(layout("does not match its batch"));
        }
        Ok(batch)
    }

    /// The number of bytes that [`encode`](Self::encode) writes and [`decode`](Self::decode) reads
    /// for this envelope.
    #[inline]
    pub fn encoded_bytes(&self) -> usize {
        match self.watermark {
            Some(_) => ENVELOPE_BYTES + WATERMARK_BYTES,
            None => ENVELOPE_BYTES,
        }
    }

    /// Appends the encoded envelope to `out`.
    pub fn encode(&self, out: &mut impl BufMut) {
        let producer =
            self.producer.unwrap_or(ProducerStamp { id: 0, epoch: 0, first_sequence: 0 });
        out.put_u64_le(self.base_offset.0);
        out.put_u64_le(self.append_ts.0);
        out.put_u64_le(self.csn.0);
        out.put_u64_le(producer.id);
        out.put_u64_le(producer.first_sequence);
        out.put_u32_le(producer.epoch);
        out.put_u32_le(self.last_delta);
        out.put_u32_le(self.records);
        out.put_u32_le(self.bytes);
        out.put_u32_le(self.crc);
        let flag = |bit: u8, is_set: bool| if is_set { bit } else { 0 };
        out.put_u8(
            flag(REWRITTEN, self.rewritten)
                | flag(AWAITS_ROUTING, self.awaits_routing)
                | flag(HAS_LINEAGE, self.has_lineage)
                | flag(HAS_WATERMARK, self.watermark.is_some()),
        );
        out.put_u8(self.compression.code());
        out.put_u8(self.hops);
        out.put_u8(self.transaction.map_or(0, |role| role as u8));
        if let Some(watermark) = self.watermark {
            out.put_u64_le(watermark.0);
        }
    }

    /// Decodes the envelope at the start of `encoded`. Ignores anything after its
    /// [`encoded_bytes`](Self::encoded_bytes).
    ///
    /// # Errors
    /// [`Error::Layout`] if the envelope is truncated, or has an unknown flag, transaction role or
    /// compression.
    #[inline]
    pub fn decode(encoded: &[u8]) -> Result<Self, Error> {
        let Some((bytes, rest)) = encoded.split_first_chunk::<ENVELOPE_BYTES>() else {
            return Err(layout("wrong size"));
        };
        let u64_at = |at: usize| {
            u64::from_le_bytes(bytes[at..at + 8].try_into().expect("slice has 8 bytes"))
        };
        let u32_at = |at: usize| {
            u32::from_le_bytes(bytes[at..at + 4].try_into().expect("slice has 4 bytes"))
        };
        let transaction = TransactionRole::from_code(bytes[63]);
        if bytes[60] & !(REWRITTEN | AWAITS_ROUTING | HAS_WATERMARK | HAS_LINEAGE) != 0
            || bytes[63] != 0 && transaction.is_none()
        {
            return Err(layout("unknown flags"));
        }

        let watermark = if bytes[60] & HAS_WATERMARK == 0 {
            None
        } else {
            let field = rest.first_chunk().ok_or_else(|| layout("wrong size"))?;
            Some(Timestamp(u64::from_le_bytes(*field)))
        };
        let id = u64_at(24);
        Ok(Self {
            base_offset: Offset(u64_at(0)),
            append_ts: Timestamp(u64_at(8)),
            csn: Csn(u64_at(16)),
            producer: (id != 0).then(|| ProducerStamp {
                id,
                epoch: u32_at(40),
                first_sequence: u64_at(32),
            }),
            last_delta: u32_at(44),
            records: u32_at(48),
            bytes: u32_at(52),
            crc: u32_at(56),
            rewritten: bytes[60] & REWRITTEN != 0,
            awaits_routing: bytes[60] & AWAITS_ROUTING != 0,
            has_lineage: bytes[60] & HAS_LINEAGE != 0,
            watermark,
            compression: Compression::from_code(bytes[61])
                .ok_or_else(|| layout("unknown compression"))?,
            hops: bytes[62],
            transaction,
        })
    }
}

/// Returns the error for an invalid envelope, with the problem that `what` describes.
fn layout(what: &str) -> Error {
    Error::Layout { noun: "envelope", what: what.to_owned() }
}

/// Where a batch was first committed, if another shard has forwarded it.
///
/// The origin is stored in the envelope's producer fields. It sets the highest bit of the ID, which
/// no real producer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchOrigin {
    /// The shard that first committed the batch.
    pub shard: crate::ShardId,
    /// The sequence number of the commit in that shard. It is zero in a backup, which renumbers
    /// commits.
    pub csn: Csn,
    /// The low 32 bits of the first record's offset in the forwarding queue. The batches of one commit
    /// and partition have consecutive offsets.
    pub queue_offset: u32,
}

/// The bit of a producer ID that is set if the producer fields hold a [`BatchOrigin`].
const FORWARDED: u64 = 1 << 63;

impl From<BatchOrigin> for ProducerStamp {
    fn from(BatchOrigin { shard, csn, queue_offset }: BatchOrigin) -> Self {
        Self { id: FORWARDED | u64::from(shard.0), epoch: queue_offset, first_sequence: csn.0 }
    }
}

impl Envelope {
    /// Returns where the batch was first committed, or `None` if it was not forwarded by another
    /// shard.
    pub fn origin(&self) -> Option<BatchOrigin> {
        let stamp = self.producer?;
        let shard = crate::ShardId(u16::try_from(stamp.id.checked_sub(FORWARDED)?).ok()?);
        Some(BatchOrigin { shard, csn: Csn(stamp.first_sequence), queue_offset: stamp.epoch })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_the_documented_one() {
        let envelope = Envelope {
            base_offset: Offset(0x11),
            append_ts: Timestamp(0x22),
            csn: Csn(0x33),
            producer: Some(ProducerStamp { id: 0x44, epoch: 0x55, first_sequence: 0x66 }),
            last_delta: 0x77,
            records: 0x88,
            bytes: 0x99,
            crc: 0xaa,
            awaits_routing: false,
            has_lineage: false,
            watermark: None,
            rewritten: true,
            compression: Compression::Zstd,
            hops: 3,
            transaction: None,
        };
        let mut bytes = Vec::new();
        envelope.encode(&mut bytes);
        #[rustfmt::skip]
        let golden = [
            0x11, 0, 0, 0, 0, 0, 0, 0,  0x22, 0, 0, 0, 0, 0, 0, 0,  0x33, 0, 0, 0, 0, 0, 0, 0,
            0x44, 0, 0, 0, 0, 0, 0, 0,  0x66, 0, 0, 0, 0, 0, 0, 0,  0x55, 0, 0, 0,  0x77, 0, 0, 0,
            0x88, 0, 0, 0,  0x99, 0, 0, 0,  0xaa, 0, 0, 0,  1, 2, 3, 0,
        ];
        assert_eq!(bytes, golden);
        assert_eq!(Envelope::decode(&golden), Ok(envelope));
        let mut unknown = golden;
        unknown[60] = 16;
        assert!(Envelope::decode(&unknown).is_err());
        let mut marker = golden;
        marker[63] = 4;
        assert_eq!(Envelope::decode(&marker).unwrap().transaction, Some(TransactionRole::Abort));
        marker[63] = 5;
        assert!(Envelope::decode(&marker).is_err());
    }

    #[test]
    fn a_watermark_never_changes_the_producer() {
        let origin = BatchOrigin { shard: crate::ShardId(u16::MAX), csn: Csn(7), queue_offset: 3 };
        let client = ProducerStamp { id: 1 << 20, epoch: 1, first_sequence: 2 };
        for (producer, time) in [(None, 5), (Some(origin.into()), u64::MAX), (Some(client), 5)] {
            let watermark = Some(Timestamp(time));
            let envelope = Envelope { producer, watermark, ..Envelope::default() };
            let mut bytes = Vec::new();
            envelope.encode(&mut bytes);

            assert_eq!(bytes.len(), envelope.encoded_bytes());
            assert_eq!(bytes[ENVELOPE_BYTES..], time.to_le_bytes());
            assert_eq!(Envelope::decode(&bytes), Ok(envelope));
            assert!(Envelope::decode(&bytes[..bytes.len() - 1]).is_err());
        }
    }
}
