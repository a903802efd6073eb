//! Append frames, with which a client writes batches atomically, and ack frames, with which the
//! broker confirms a batch.
//!
//! A batch can have two preconditions. Its *sequence* is the producer's number for its first
//! record, by which the broker detects a batch that is sent twice. Its *expected end* is the offset
//! at which the partition must end, for optimistic concurrency control.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use logmill_model::{Csn, DuplicateRecord, Epoch, Offset, RecordBatch, ShardId, Timestamp};

use super::{LayoutError, at_least};
use crate::frame_type::{
    ACK_BYTES, APPEND_BATCH_HEAD_BYTES, APPEND_HEAD_BYTES, DUPLICATE_RECORD_BYTES,
};
use crate::limits::APPEND_BATCHES_MAX;

/// The flag of a batch that has an [`AppendBatch::first_sequence`].
const HAS_SEQUENCE: u32 = 1;
/// The flag of a batch that has an [`AppendBatch::expected_end`].
const HAS_EXPECTED_END: u32 = 2;
/// The bit of an ack's flags that is set if the producer had already appended the batch.
const IS_DUPLICATE: u16 = 1;

/// A frame with batches to append atomically.
///
/// The body has the request ID (u64), the number of batches (u32) and a zero (u32), then a head of
/// 32 bytes for each batch, and then the batches, one after another. Decoding the frame validates
/// neither the batches nor their checksums.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    /// Request ID chosen by the client, starting at 1; echoed in the responses.
    pub request: u64,
    /// The batches: from 1 to [`APPEND_BATCHES_MAX`], and at most one per partition.
    pub batches: Vec<AppendBatch>,
}

/// One batch of an [`Append`].
///
/// Its head has the partition, checksum, length and flags (u32 each), then the first sequence and
/// the expected end (u64 each). Bits 0 and 1 of the flags are set if these two are present.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendBatch {
    /// The partition of the stream's topic to append to.
    pub partition: u32,
    /// The CRC-32C of the batch.
    pub crc: u32,
    /// The sequence number of the batch's first record, if the stream was opened with a producer.
    pub first_sequence: Option<u64>,
    /// The offset at which the partition must end, or else the broker rejects the frame. `None`
    /// appends at any offset.
    pub expected_end: Option<Offset>,
    /// The encoded record batch, as it is stored on disk.
    pub batch: Bytes,
}

impl AppendBatch {
    /// Creates a batch without sequence or expected end.
    pub fn new(partition: u32, batch: &RecordBatch) -> Self {
        let crc = batch.crc();
        let batch = batch.bytes().clone();
        Self { partition, crc, first_sequence: None, expected_end: None, batch }
    }
}

impl Append {
    /// Returns the size of the frame's body before the first batch, in bytes.
    pub(super) fn head_bytes(&self) -> usize {
        APPEND_HEAD_BYTES + self.batches.len() * APPEND_BATCH_HEAD_BYTES
    }

    /// Returns the batches, concatenated. A single batch is not copied.
    pub(super) fn payload(&self) -> Bytes {
        if let [only] = &self.batches[..] {
            return only.batch.clone();
        }
        let total_bytes = self.batches.iter().map(|part| part.batch.len()).sum();
        let mut bytes = BytesMut::with_capacity(total_bytes);
        for part in &self.batches {
            bytes.extend_from_slice(&part.batch);
        }
        bytes.freeze()
    }

    pub(super) fn encode_head(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.request);
        out.put_u32_le(saturating_u32(self.batches.len()));
        out.put_u32_le(0);
        for batch in &self.batches {
            let mut flags = 0;
            if batch.first_sequence.is_some() {
                flags |= HAS_SEQUENCE;
            }
            if batch.expected_end.is_some() {
                flags |= HAS_EXPECTED_END;
            }

            out.put_u32_le(batch.partition);
            out.put_u32_le(batch.crc);
            out.put_u32_le(saturating_u32(batch.batch.len()));
            out.put_u32_le(flags);
            out.put_u64_le(batch.first_sequence.unwrap_or(0));
            out.put_u64_le(batch.expected_end.map_or(0, |end| end.0));
        }
    }

    pub(super) fn decode(body: Bytes) -> Result<Self, LayoutError> {
        let mut body = at_least(body, APPEND_HEAD_BYTES)?;
        let request = body.get_u64_le();
        let count = body.get_u32_le() as usize;
        if body.get_u32_le() != 0 {
            return Err(LayoutError::Reserved);
        }
        if !(1..=APPEND_BATCHES_MAX).contains(&count) {
            return Err(LayoutError::BatchCount(count));
        }

        let heads_bytes = count * APPEND_BATCH_HEAD_BYTES;
        let mut heads = at_least(body, heads_bytes)?;
        let mut payload = heads.split_off(heads_bytes);
        let mut batches = Vec::with_capacity(count);
        for _ in 0..count {
            let partition = heads.get_u32_le();
            let crc = heads.get_u32_le();
            let length = heads.get_u32_le() as usize;
            let flags = heads.get_u32_le();
            let sequence = heads.get_u64_le();
            let end = heads.get_u64_le();

            let first_sequence = optional_field(sequence, flags, HAS_SEQUENCE)?;
            let expected_end = optional_field(end, flags, HAS_EXPECTED_END)?.map(Offset);
            if flags & !(HAS_SEQUENCE | HAS_EXPECTED_END) != 0 {
                return Err(LayoutError::UnknownFlags);
            }
            if length > payload.len() {
                return Err(LayoutError::BatchLength);
            }
            let batch = payload.split_to(length);
            batches.push(AppendBatch { partition, crc, first_sequence, expected_end, batch });
        }

        if !payload.is_empty() {
            return Err(LayoutError::BatchLength);
        }
        Ok(Self { request, batches })
    }
}

fn saturating_u32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

/// Decodes a field that is present only if `flags` includes `flag`. An absent field must be zero.
fn optional_field(value: u64, flags: u32, flag: u32) -> Result<Option<u64>, LayoutError> {
    if flags & flag != 0 {
        Ok(Some(value))
    } else if value == 0 {
        Ok(None)
    } else {
        Err(LayoutError::UnsetField)
    }
}

/// A frame that confirms that a batch is durable and readable.
///
/// The body has the request ID, base offset, append time, CSN and epoch (u64 each), the partition
/// (u32), the shard (u16) and flags (u16, with `is_duplicate` in bit 0). Each of the `duplicates`
/// follows as its index (u32), partition (u32) and offset (u64).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    /// The request ID of the frame that carried the batch.
    pub request: u64,
    /// The offset of the batch's first record.
    pub base_offset: Offset,
    /// The time at which the broker appended the batch.
    pub append_ts: Timestamp,
    /// The commit sequence number: the position of the batch's commit in its shard's log.
    pub csn: Csn,
    /// The broker's epoch, which increases with each start.
    pub epoch: Epoch,
    /// The batch's partition.
    pub partition: u32,
    /// The batch's shard.
    pub shard: ShardId,
    /// Whether the producer had already appended this batch. The ack then has the original
    /// position.
    pub is_duplicate: bool,
    /// The batch's records that were not stored because their idempotency keys already exist, by
    /// ascending index. The other records follow the base offset without gaps.
    pub duplicates: Vec<DuplicateRecord>,
}

impl Ack {
    /// Returns the size of the frame's body, in bytes.
    pub(super) fn bytes(&self) -> usize {
        ACK_BYTES + self.duplicates.len() * DUPLICATE_RECORD_BYTES
    }

    pub(super) fn encode(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.request);
        out.put_u64_le(self.base_offset.0);
        out.put_u64_le(self.append_ts.0);
        out.put_u64_le(self.csn.0);
        out.put_u64_le(self.epoch.0);
        out.put_u32_le(self.partition);
        out.put_u16_le(self.shard.0);
        out.put_u16_le(if self.is_duplicate { IS_DUPLICATE } else { 0 });
        for DuplicateRecord { index, partition, offset } in &self.duplicates {
            out.put_u32_le(*index);
            out.put_u32_le(*partition);
            out.put_u64_le(offset.0);
        }
    }

    pub(super) fn decode(body: Bytes) -> Result<Self, LayoutError> {
        let mut body = at_least(body, ACK_BYTES)?;
        let mut ack = Self {
            request: body.get_u64_le(),
            base_offset: Offset(body.get_u64_le()),
            append_ts: Timestamp(body.get_u64_le()),
            csn: Csn(body.get_u64_le()),
            epoch: Epoch(body.get_u64_le()),
            partition: body.get_u32_le(),
            shard: ShardId(body.get_u16_le()),
            is_duplicate: false,
            duplicates: Vec::new(),
        };
        let flags = body.get_u16_le();
        if flags & !IS_DUPLICATE != 0 {
            return Err(LayoutError::UnknownFlags);
        }
        ack.is_duplicate = flags & IS_DUPLICATE != 0;

        if !body.len().is_multiple_of(DUPLICATE_RECORD_BYTES) {
            return Err(LayoutError::TruncatedDuplicate);
        }
        while body.has_remaining() {
            let index = body.get_u32_le();
            let partition = body.get_u32_le();
            let offset = Offset(body.get_u64_le());
            if ack.duplicates.last().is_some_and(|last| last.index >= index) {
                return Err(LayoutError::DuplicateOrder);
            }
            ack.duplicates.push(DuplicateRecord { index, partition, offset });
        }
        Ok(ack)
    }
}
