//! The encoding of keys and values in a shard's database. Performs no I/O.
//!
//! Integers are big-endian, so that keys sort numerically. Each key starts with its 4-byte *slice*.
//! The database stores each slice separately, and deletes it as a whole once it is unused. An
//! *entry* is one commit, numbered by its commit sequence number (CSN). A *chunk* describes a run
//! of one partition's batches in one slice.
//!
//! | slice | rest of the key | value |
//! |---|---|---|
//! | 0 | `e`, CSN (8) | the envelopes of an entry's batches that have a producer: partition (12) and envelope of each |
//! | 0 | `n` | the newest entry: CSN (8), time (8) |
//! | 0 | `o` | number of times the log was opened (8) |
//! | 0 | `p`, partition (12), first offset (8) | a chunk: end (8), slice (4), bytes (8), time of its first batch (8), CSN (8) and time (8) of its last one |
//! | 0 | `t` | empty; never read |
//! | 1 | partition (12), last offset (8) | a batch of a partition that is compacted by key: envelope and batch |
//! | 2 and up | partition (12), last offset (8) | the same for other partitions, in time order |
//!
//! A partition is its topic (8) and index (4). An [`Envelope`], the metadata of a batch, has 64
//! bytes, or 72 with a watermark. Batches are keyed by their *last* offset, so a seek finds the
//! batch that contains an offset.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use logmill_log::StoredBatch;
use logmill_model::{
    Csn, ENVELOPE_BYTES, Envelope, Error, Offset, PartitionId, Timestamp, TopicId,
};

/// A separately stored part of the database, identified by the first 4 bytes of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Slice(pub(crate) u32);

impl Slice {
    /// The slice for the log's metadata, such as its chunks. It has no records.
    pub(crate) const INDEX: Self = Self(0);
    /// The slice for the batches of all partitions that are compacted by key.
    pub(crate) const COMPACTED: Self = Self(1);
    /// The first slice for non-compacted partitions.
    pub(crate) const FIRST: Self = Self(2);
    /// The length of the slice prefix of a key.
    pub(crate) const BYTES: usize = 4;

    /// The bytes with which all keys of the slice begin.
    pub(crate) fn prefix(self) -> [u8; Self::BYTES] {
        self.0.to_be_bytes()
    }

    pub(crate) fn from_key(key: &[u8]) -> Option<Self> {
        key.first_chunk().map(|bytes| Self(u32::from_be_bytes(*bytes)))
    }
}

/// Key of the latest entry's CSN and time.
pub(crate) const NEWEST: &[u8] = b"\0\0\0\0n";
/// The key of the log's epoch: the number of times that it was opened.
pub(crate) const OPENED: &[u8] = b"\0\0\0\0o";
/// Key prefix of chunks.
pub(crate) const CHUNKS: &[u8] = b"\0\0\0\0p";
/// The first key after all chunks.
pub(crate) const CHUNKS_END: &[u8] = b"\0\0\0\0q";
/// The key of a dummy row, which is written so that the next flush of the database's memtable
/// creates a table file even if the log is idle.
pub(crate) const TOUCHED: &[u8] = b"\0\0\0\0t";
/// The key prefix of the rows that hold, for each entry, the envelopes of its batches that have a
/// producer.
const ENVELOPES: &[u8] = b"\0\0\0\0e";
const PARTITION_BYTES: usize = 12;
const CHUNK_BYTES: usize = 44;

/// Consecutive batches of one partition in one slice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Chunk {
    /// The base offset of the chunk's first batch.
    pub(crate) first: Offset,
    /// The offset after the chunk's last batch.
    pub(crate) end: Offset,
    pub(crate) slice: Slice,
    /// The size of the chunk's batches when they were appended, as counted by
    /// [`StoredBatch::bytes`].
    pub(crate) bytes: u64,
    /// When the chunk's first batch was appended.
    pub(crate) since: Timestamp,
    /// The CSN of the chunk's last batch.
    pub(crate) last_csn: Csn,
    /// When the chunk's last batch was appended.
    pub(crate) last_time: Timestamp,
}

impl Chunk {
    /// A chunk without batches. It is stored to record the `end` offset of a partition that has no
    /// other chunk.
    pub(crate) fn empty(end: Offset) -> Self {
        Self {
            first: end,
            end,
            slice: Slice::INDEX,
            bytes: 0,
            since: Timestamp::ZERO,
            last_csn: Csn::ZERO,
            last_time: Timestamp::ZERO,
        }
    }
}

fn put_partition(key: &mut BytesMut, partition: PartitionId) {
    key.put_u64(partition.topic.0);
    key.put_u32(partition.index);
}

fn get_partition(bytes: &mut impl Buf) -> PartitionId {
    let topic = TopicId(bytes.get_u64());
    PartitionId::new(topic, bytes.get_u32())
}

/// Fails unless `bytes` has the `expected` length. `noun` names the value in the error.
fn expect(noun: &'static str, bytes: &[u8], expected: usize) -> Result<(), Error> {
    if bytes.len() == expected {
        return Ok(());
    }
    Err(Error::Layout { noun, what: format!("expected {expected} bytes, got {}", bytes.len()) })
}

/// The key of the batch whose last offset is `last`.
pub(crate) fn batch_key(slice: Slice, partition: PartitionId, last: Offset) -> Bytes {
    let mut key = BytesMut::with_capacity(Slice::BYTES + PARTITION_BYTES + 8);
    key.put_u32(slice.0);
    put_partition(&mut key, partition);
    key.put_u64(last.0);
    key.freeze()
}

/// Decodes a batch key into its partition and last offset.
pub(crate) fn decode_batch_key(key: &[u8]) -> Result<(PartitionId, Offset), Error> {
    expect("key of a batch", key, Slice::BYTES + PARTITION_BYTES + 8)?;
    let mut rest = &key[Slice::BYTES..];
    Ok((get_partition(&mut rest), Offset(rest.get_u64())))
}

pub(crate) fn encode_batch(stored: &StoredBatch) -> Bytes {
    let bytes = stored.envelope.encoded_bytes() + stored.batch.bytes().len();
    let mut value = BytesMut::with_capacity(bytes);
    stored.envelope.encode(&mut value);
    value.put_slice(stored.batch.bytes());
    value.freeze()
}

/// Decodes only the envelope from the value of a batch's row.
pub(crate) fn decode_envelope(value: &[u8]) -> Result<Envelope, Error> {
    if value.len() < ENVELOPE_BYTES {
        let what = format!("truncated to {} bytes", value.len());
        return Err(Error::Layout { noun: "stored batch", what });
    }
    Envelope::decode(value)
}

/// Decodes the value of a batch's row, and verifies its checksum.
///
/// # Errors
/// If the batch is corrupt.
pub(crate) fn decode_batch(partition: PartitionId, value: &Bytes) -> Result<StoredBatch, Error> {
    let envelope = decode_envelope(value)?;
    let batch = envelope.check_batch(value.slice(envelope.encoded_bytes()..))?;
    Ok(StoredBatch { partition, envelope, batch })
}

pub(crate) fn chunk_key(partition: PartitionId, first: Offset) -> Bytes {
    let mut key = BytesMut::with_capacity(CHUNKS.len() + PARTITION_BYTES + 8);
    key.put_slice(CHUNKS);
    put_partition(&mut key, partition);
    key.put_u64(first.0);
    key.freeze()
}

pub(crate) fn encode_chunk(chunk: &Chunk) -> Bytes {
    let mut value = BytesMut::with_capacity(CHUNK_BYTES);
    value.put_u64(chunk.end.0);
    value.put_u32(chunk.slice.0);
    value.put_u64(chunk.bytes);
    value.put_u64(chunk.since.0);
    value.put_u64(chunk.last_csn.0);
    value.put_u64(chunk.last_time.0);
    value.freeze()
}

pub(crate) fn decode_chunk(key: &[u8], mut value: &[u8]) -> Result<(PartitionId, Chunk), Error> {
    expect("key of a chunk", key, CHUNKS.len() + PARTITION_BYTES + 8)?;
    expect("chunk", value, CHUNK_BYTES)?;
    let mut rest = &key[CHUNKS.len()..];
    let partition = get_partition(&mut rest);
    let first = Offset(rest.get_u64());
    let end = Offset(value.get_u64());
    let slice = Slice(value.get_u32());
    let bytes = value.get_u64();
    let since = Timestamp(value.get_u64());
    let last_csn = Csn(value.get_u64());
    let last_time = Timestamp(value.get_u64());
    Ok((partition, Chunk { first, end, slice, bytes, since, last_csn, last_time }))
}

pub(crate) fn encode_newest(csn: Csn, time: Timestamp) -> Bytes {
    let mut value = BytesMut::with_capacity(16);
    value.put_u64(csn.0);
    value.put_u64(time.0);
    value.freeze()
}

pub(crate) fn decode_newest(mut value: &[u8]) -> Result<(Csn, Timestamp), Error> {
    expect("newest entry", value, 16)?;
    Ok((Csn(value.get_u64()), Timestamp(value.get_u64())))
}

/// The key range of the envelope rows of the `entries` with these CSNs.
pub(crate) fn envelopes_of(entries: Range<Csn>) -> Range<Bytes> {
    envelopes_key(entries.start)..envelopes_key(entries.end)
}

pub(crate) fn envelopes_key(csn: Csn) -> Bytes {
    let mut key = BytesMut::with_capacity(ENVELOPES.len() + 8);
    key.put_slice(ENVELOPES);
    key.put_u64(csn.0);
    key.freeze()
}

/// The CSN in the key of an envelope row; `None` for the key of any other row.
pub(crate) fn entry_of_envelopes(key: &[u8]) -> Option<Csn> {
    let csn = key.strip_prefix(ENVELOPES)?;
    Some(Csn(u64::from_be_bytes(csn.try_into().ok()?)))
}

/// Encodes the value of an entry's envelope row, from those of its `appends` that have a producer.
/// Returns `None` if none has.
pub(crate) fn encode_envelopes<'a>(
    appends: impl Iterator<Item = (PartitionId, &'a Envelope)>,
) -> Option<Bytes> {
    let mut value = BytesMut::new();
    for (partition, envelope) in appends.filter(|(_, envelope)| envelope.producer.is_some()) {
        put_partition(&mut value, partition);
        envelope.encode(&mut value);
    }
    (!value.is_empty()).then(|| value.freeze())
}

pub(crate) fn decode_envelopes(mut value: &[u8]) -> Result<Vec<(PartitionId, Envelope)>, Error> {
    let mut found = Vec::new();
    while value.len() >= PARTITION_BYTES + ENVELOPE_BYTES {
        let partition = get_partition(&mut value);
        let envelope = Envelope::decode(value)?;
        value.advance(envelope.encoded_bytes());
        found.push((partition, envelope));
    }
    expect("list of envelopes", value, 0)?;
    Ok(found)
}
