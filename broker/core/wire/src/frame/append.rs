//! Append frames, whose batches can have sequences and expected ends, and acks.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use logmill_model::{Csn, DuplicateRecord, Epoch, Offset, RecordBatch, ShardId, Timestamp};

use super::{LayoutError, at_least};
use crate::frame_type::{
    ACK_BYTES, APPEND_BATCH_HEAD_BYTES, APPEND_HEAD_BYTES, DUPLICATE_RECORD_BYTES,
};
use crate::limits::APPEND_BATCHES_MAX;

const HAS_SEQUENCE: u32 = 1;
const HAS_EXPECTED_END: u32 = 2;
const IS_DUPLICATE: u16 = 1;

/// Batches to append atomically. Body, 16 bytes: request u64, batches u32, 0 u32; then 32 bytes
/// for each batch, and then the batches, one after another. They are not checked here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    /// Request ID chosen by the client, starting at 1; echoed in the responses.
    pub request: u64,
    /// At least one, at most [`APPEND_BATCHES_MAX`].
    pub batches: Vec<AppendBatch>,
}

/// One batch of an [`Append`]. Its 32 bytes: partition u32, CRC-32C u32, length u32, flags u32 (bit 0
/// has a sequence, bit 1 has an expected end), first sequence u64, expected end u64.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendBatch {
    /// The partition.
    pub partition: u32,
    /// The batch's checksum.
    pub crc: u32,
    /// The sequence of its first record, if the stream has a producer.
    pub first_sequence: Option<u64>,
    /// The offset at which the partition must end.
    pub expected_end: Option<Offset>,
    /// The batch as stored on disk.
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
    pub(super) fn head_bytes(&self) -> usize {
        APPEND_HEAD_BYTES + self.batches.len() * APPEND_BATCH_HEAD_BYTES
    }

    /// The joined batches; a single one is not copied.
    pub(super) fn payload(&self) -> Bytes {
        if let [only] = &self.batches[..] {
            return only.batch.clone();
        }
        let mut bytes =
            BytesMut::with_capacity(self.batches.iter().map(|part| part.batch.len()).sum());
        self.batches.iter().for_each(|part| bytes.extend_from_slice(&part.batch));
        bytes.freeze()
    }

    pub(super) fn encode_head(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.request);
        out.put_u32_le(length(self.batches.len()));
        out.put_u32_le(0);
        for batch in &self.batches {
            let flag = |has: bool, flag: u32| if has { flag } else { 0 };
            out.put_u32_le(batch.partition);
            out.put_u32_le(batch.crc);
            out.put_u32_le(length(batch.batch.len()));
            out.put_u32_le(
                flag(batch.first_sequence.is_some(), HAS_SEQUENCE)
                    | flag(batch.expected_end.is_some(), HAS_EXPECTED_END),
            );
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
        let heads = count * APPEND_BATCH_HEAD_BYTES;
        let mut body = at_least(body, heads)?;
        let mut rest = body.split_off(heads);
        let mut batches = Vec::with_capacity(count);
        for _ in 0..count {
            let partition = body.get_u32_le();
            let crc = body.get_u32_le();
            let length = body.get_u32_le() as usize;
            let flags = body.get_u32_le();
            let sequence = body.get_u64_le();
            let end = body.get_u64_le();
            let first_sequence = optional(flags & HAS_SEQUENCE != 0, sequence)?;
            let expected_end = optional(flags & HAS_EXPECTED_END != 0, end)?.map(Offset);
            if flags & !(HAS_SEQUENCE | HAS_EXPECTED_END) != 0 {
                return Err(LayoutError::UnknownFlags);
            }
            if length > rest.len() {
                return Err(LayoutError::BatchLength);
            }
            let batch = rest.split_to(length);
            batches.push(AppendBatch { partition, crc, first_sequence, expected_end, batch });
        }
        if rest.is_empty() { Ok(Self { request, batches }) } else { Err(LayoutError::BatchLength) }
    }
}

fn length(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

fn optional(is_present: bool, value: u64) -> Result<Option<u64>, LayoutError> {
    match (is_present, value) {
        (true, value) => Ok(Some(value)),
        (false, 0) => Ok(None),
        (false, _) => Err(LayoutError::UnsetField),
    }
}

/// A batch is durable and readable. Body, 48 bytes: request u64, base offset u64, append time u64,
/// CSN u64, epoch u64, partition u32, shard u16, flags u16 (bit 0: duplicate); then 16 bytes for
/// each record that was not stored: index u32, partition u32, offset u64.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    /// The request ID of the frame that carried the batch.
    pub request: u64,
    /// The offset of its first record.
    pub base_offset: Offset,
    /// When it was sequenced.
    pub append_ts: Timestamp,
    /// Its commit sequence number.
    pub csn: Csn,
    /// The epoch of the broker.
    pub epoch: Epoch,
    /// The batch's partition.
    pub partition: u32,
    /// The batch's shard.
    pub shard: ShardId,
    /// Whether the producer had already appended it: this is the original position.
    pub is_duplicate: bool,
    /// Its records that were not stored because their idempotency keys exist, by ascending index.
    /// The others follow the base offset without gaps.
    pub duplicates: Vec<DuplicateRecord>,
}

impl Ack {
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
