//! Packs records into batches by partition, and finds each record's position in the acks of those
//! batches.
//!
//! The *input* is the list of records in the order in which the client sent them. Packing reorders
//! the records by partition, so each record's index in the input is kept, and results are reported
//! in that order. *Routers* and *bindings* copy a topic's records to other topics; a *route-only*
//! topic stores nothing itself. A *forwarding queue* holds records on their way to another shard.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use logmill_engine::{Ack, Produce, ProduceRequest};
use logmill_model::{
    BatchPacker, DeploymentName, Idempotency, Offset, Record, RecordBatch, ShardId, Timestamp,
    partition_of_key,
};
use logmill_wire::Fault;
use serde::{Deserialize, Serialize};

use crate::Result;

/// Validated records, packed into batches by partition, for [`TopicWriter::write`](crate::TopicWriter::write).
#[derive(Default)]
pub struct Batches {
    pub(crate) request: ProduceRequest,
    /// The index of each record in the input, in the order of the batches.
    input_indexes: Vec<usize>,
}

/// Who has sent records with explicit idempotency keys, and the layout of their topic.
#[derive(Debug, Clone, Copy)]
pub struct ExplicitKeys {
    /// Whether the records are a signed incoming webhook.
    pub is_webhook: bool,
    /// Whether the topic has partitions in several shards.
    pub is_spread: bool,
}

impl Batches {
    /// Assigns records to `partition`, or, if that is `None`, to one of the topic's `partitions` by
    /// key. Records without a key then share one partition, which rotates between requests.
    ///
    /// # Errors
    /// A record or batch is too large, or a record has a reserved header.
    pub fn new(records: &[Record], partition: Option<u32>, partitions: u32) -> Result<Self> {
        Self::pack(records, partition, partitions, None)
    }

    /// Like [`new`](Self::new), for records whose idempotency keys every topic honors. In a spread
    /// topic, the idempotency key of a record without a key chooses its partition, so that a
    /// repetition reaches the same shard.
    ///
    /// # Errors
    /// As `new`.
    pub fn with_explicit_keys(
        records: &[Record],
        partition: Option<u32>,
        partitions: u32,
        keys: ExplicitKeys,
    ) -> Result<Self> {
        Self::pack(records, partition, partitions, Some(keys))
    }

    fn pack(
        records: &[Record],
        partition: Option<u32>,
        partitions: u32,
        explicit: Option<ExplicitKeys>,
    ) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let keyless_partition = NEXT.fetch_add(1, Ordering::Relaxed) % partitions.max(1);

        let mut packers = BTreeMap::<u32, (BatchPacker, Vec<usize>)>::new();
        for (index, record) in records.iter().enumerate() {
            let partition = match (partition, &record.key) {
                (Some(partition), _) => partition,
                (None, Some(key)) => partition_of_key(key, partitions),
                (None, None) => explicit
                    .filter(|keys| keys.is_spread)
                    .and_then(|_| record.control(Idempotency::HEADER))
                    .map_or(keyless_partition, |key| partition_of_key(key, partitions)),
            };
            let (packer, indexes) = packers.entry(partition).or_default();
            packer.push(record)?;
            indexes.push(index);
        }

        let mut batches = Self::default();
        batches.request.is_webhook = explicit.is_some_and(|keys| keys.is_webhook);
        for (partition, (packer, indexes)) in packers {
            for batch in packer.finish() {
                let has_keys = batch.decompressed()?.check_produced()?;
                let has_explicit_keys = has_keys && explicit.is_some();
                let produce = Produce { has_explicit_keys, ..Produce::new(partition, batch) };
                batches.request.batches.push(produce);
            }
            batches.input_indexes.extend(indexes);
        }
        Ok(batches)
    }

    /// Makes the records skip bindings and routers. Use it only for records that were received
    /// before their writer [reported](crate::TopicWriter::sole_destination) that its topic belongs
    /// to a queue, and has neither.
    pub fn set_direct(&mut self) {
        self.request.is_direct = true;
    }

    /// Makes a queue that is at its maximum length go without the records, instead of failing the
    /// whole write; the result [reports](Stored::has_overflowed) them. The write can still fail
    /// because a topic is full, and the caller must then split it.
    pub fn skip_full_queues(&mut self) {
        self.request.skips_full_queues = true;
    }

    /// Makes the write fail with `EndMoved` unless the partition of the first batch ends at `end`.
    pub fn expect_end(&mut self, end: Offset) {
        if let Some(first) = self.request.batches.first_mut() {
            first.expected_end = Some(end);
        }
    }

    /// Exempts the records from the size limit of their topic. Use it only for records that the
    /// broker has read from another topic.
    pub fn set_moved(&mut self) {
        self.request.is_moved = true;
    }

    /// Iterates over the encoded batches, ordered by partition.
    pub fn iter(&self) -> impl Iterator<Item = &RecordBatch> {
        self.request.batches.iter().map(|produce| &produce.batch)
    }

    /// Makes routers and bindings handle the records in the order of the input, rather than batch
    /// by batch.
    pub(crate) fn keep_input_order(&mut self) {
        let mut input_indexes = self.input_indexes.iter().copied();
        for Produce { batch, indexes, .. } in &mut self.request.batches {
            *indexes = input_indexes.by_ref().take(batch.record_count() as usize).collect();
        }
    }

    /// Groups the batches by the shard of their partition. Every group keeps the request's options.
    pub(crate) fn split_by(mut self, shard_of: impl Fn(u32) -> ShardId) -> BTreeMap<ShardId, Self> {
        let batches = std::mem::take(&mut self.request.batches);
        let empty_part = || Self { request: self.request.clone(), input_indexes: Vec::new() };
        let mut input_indexes = self.input_indexes.iter().copied();

        let mut parts = BTreeMap::new();
        for produce in batches {
            let part = parts.entry(shard_of(produce.partition)).or_insert_with(empty_part);
            let record_count = produce.batch.record_count() as usize;
            part.input_indexes.extend(input_indexes.by_ref().take(record_count));
            part.request.batches.push(produce);
        }
        parts
    }

    /// The indexes of the records in the input, ascending.
    pub(crate) fn sorted_indexes(&self) -> Vec<usize> {
        let mut indexes = self.input_indexes.clone();
        indexes.sort_unstable();
        indexes
    }

    /// Returns the request for the engine, and the layout with which to interpret its acks.
    pub(crate) fn into_request(self) -> (ProduceRequest, BatchLayout) {
        let layout = BatchLayout::new(&self.request, self.input_indexes);
        (self.request, layout)
    }
}

/// Describes which records are in which batch of a request, so that the acks of the batches can be
/// turned into positions of records after the engine has consumed the request.
pub(crate) struct BatchLayout {
    batches: Vec<BatchSize>,
    /// The index of each record in the input, in the order of the batches. Empty for a request from
    /// another broker, which restores the order itself.
    input_indexes: Vec<usize>,
}

/// The partition of a batch, and the number of its records.
struct BatchSize {
    partition: u32,
    records: u32,
}

impl BatchLayout {
    pub(crate) fn new(request: &ProduceRequest, input_indexes: Vec<usize>) -> Self {
        let size = |produce: &Produce| BatchSize {
            partition: produce.partition,
            records: produce.batch.record_count(),
        };
        Self { batches: request.batches.iter().map(size).collect(), input_indexes }
    }

    /// Returns the position of each record in the order of the batches, given one ack per batch.
    pub(crate) fn positions(&self, acks: &[Ack]) -> Vec<Published> {
        let mut published = Vec::new();
        for (ack, &BatchSize { partition, records }) in acks.iter().zip(&self.batches) {
            let duplicates: BTreeMap<_, _> =
                ack.duplicates.iter().map(|duplicate| (duplicate.index, duplicate)).collect();

            // A duplicate is not stored, so it takes no offset.
            let mut offset = ack.base_offset;
            for in_batch in 0..records {
                if let Some(original) = duplicates.get(&in_batch) {
                    published.push(Published {
                        partition: original.partition,
                        offset: original.offset,
                        append_ts: None,
                        is_unrouted: false,
                        has_overflowed: false,
                    });
                } else {
                    published.push(Published {
                        partition,
                        offset,
                        append_ts: Some(ack.append_ts),
                        is_unrouted: ack.unrouted.binary_search(&in_batch).is_ok(),
                        has_overflowed: ack.overflowed.binary_search(&in_batch).is_ok(),
                    });
                    offset = offset.next();
                }
            }
        }
        published
    }

    /// Reorders positions from the order of the batches to the order of the input.
    pub(crate) fn in_input_order(&self, positions: Vec<Published>) -> Vec<Published> {
        let mut indexed: Vec<_> = self.input_indexes.iter().copied().zip(positions).collect();
        indexed.sort_by_key(|(index, _)| *index);
        indexed.into_iter().map(|(_, position)| position).collect()
    }
}

/// A produce request in the form in which it is sent to the owner of another shard.
///
/// It has every option that a request from [`Batches`] can have, so the result does not depend on
/// the broker that received the records. [`ProduceRequest`] describes the fields.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SentBatches {
    batches: Vec<SentBatch>,
    queue: Option<DeploymentName>,
    is_direct: bool,
    is_moved: bool,
    skips_full_queues: bool,
    is_webhook: bool,
}

/// One encoded batch of [`SentBatches`].
#[derive(Clone, Serialize, Deserialize)]
struct SentBatch {
    partition: u32,
    bytes: Bytes,
    crc: u32,
    /// The offset at which the partition must end: see [`Batches::expect_end`].
    expected_end: Option<Offset>,
    /// The index of each record in the input, or empty if that order need not be kept.
    indexes: Vec<usize>,
    has_explicit_keys: bool,
}

impl From<ProduceRequest> for SentBatches {
    fn from(request: ProduceRequest) -> Self {
        // The patterns name every field, so that a new option cannot be left out unnoticed.
        // `Batches` has neither a transaction nor a registered producer.
        let ProduceRequest {
            batches,
            queue,
            transaction: _,
            is_direct,
            is_moved,
            skips_full_queues,
            is_webhook,
        } = request;
        let encode = |produce| {
            let Produce { partition, batch, producer: _, expected_end, indexes, has_explicit_keys } =
                produce;
            let (bytes, crc) = (batch.bytes().clone(), batch.crc());
            SentBatch { partition, bytes, crc, expected_end, indexes, has_explicit_keys }
        };
        let batches = batches.into_iter().map(encode).collect();
        Self { batches, queue, is_direct, is_moved, skips_full_queues, is_webhook }
    }
}

impl TryFrom<SentBatches> for ProduceRequest {
    type Error = Fault;

    fn try_from(sent: SentBatches) -> Result<Self> {
        let SentBatches { batches, queue, is_direct, is_moved, skips_full_queues, is_webhook } =
            sent;
        let mut request =
            Self { queue, is_direct, is_moved, skips_full_queues, is_webhook, ..Self::default() };
        for SentBatch { partition, bytes, crc, expected_end, indexes, has_explicit_keys } in batches
        {
            let batch = RecordBatch::check(bytes, crc)?;
            request.batches.push(Produce {
                expected_end,
                indexes,
                has_explicit_keys,
                ..Produce::new(partition, batch)
            });
        }
        Ok(request)
    }
}

/// The position of a durable record. A duplicate has the position of its original.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Published {
    /// The record's partition.
    pub partition: u32,
    /// The record's offset in its partition.
    pub offset: Offset,
    /// When the record was appended, or `None` if it is a duplicate and was not stored again.
    pub append_ts: Option<Timestamp>,
    /// Whether the record was written to a route-only topic, and reached no topic that stores it:
    /// see [`Ack::unrouted`].
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub is_unrouted: bool,
    /// Whether a full queue has rejected the record: see [`Ack::overflowed`].
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub has_overflowed: bool,
}

/// The result of a write whose records are durable.
#[derive(Debug, Clone)]
pub enum Stored {
    /// The records are in one shard, at these positions, in the order of the input.
    At(Vec<Published>),
    /// The records were committed to forwarding queues, so it is not known which offsets they get
    /// or which of them are duplicates.
    Forwarded {
        /// The number of records.
        records: usize,
        /// Whether all records have reached their partitions. If not, the rest will still arrive,
        /// and must not be sent again.
        has_arrived: bool,
        /// The ascending indexes in the input of the records that reached no topic that stores them.
        unrouted: Vec<usize>,
        /// The ascending indexes in the input of the records that a full queue has rejected.
        overflowed: Vec<usize>,
    },
}

impl Stored {
    /// Summarizes records that were committed to forwarding queues, given in the order of the input.
    pub(crate) fn forwarded(queued: &[Published], has_arrived: bool) -> Self {
        let records = queued.len();
        let unrouted = (0..records).filter(|index| queued[*index].is_unrouted).collect();
        let overflowed = (0..records).filter(|index| queued[*index].has_overflowed).collect();
        Self::Forwarded { records, has_arrived, unrouted, overflowed }
    }

    /// The positions of the records, or `None` if the records were forwarded.
    pub(crate) fn into_positions(self) -> Option<Vec<Published>> {
        match self {
            Self::At(published) => Some(published),
            Self::Forwarded { .. } => None,
        }
    }

    /// Whether the record at this index of the input reached no topic that stores it.
    #[must_use]
    pub fn is_unrouted(&self, index: usize) -> bool {
        match self {
            Self::At(published) => published.get(index).is_some_and(|record| record.is_unrouted),
            Self::Forwarded { unrouted, .. } => unrouted.binary_search(&index).is_ok(),
        }
    }

    /// Whether a full queue has rejected the record at this index of the input. Other queues may
    /// have received the record.
    #[must_use]
    pub fn has_overflowed(&self, index: usize) -> bool {
        match self {
            Self::At(published) => published.get(index).is_some_and(|record| record.has_overflowed),
            Self::Forwarded { overflowed, .. } => overflowed.binary_search(&index).is_ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_have_the_order_of_their_input_only_on_request() {
        let keys = ["a", "b", "c", "d", "e", "f"];
        let records = keys.map(|key| Record { key: Some(key.into()), ..Record::default() });
        let mut batches = Batches::new(&records, None, 4).unwrap();
        assert!(batches.request.batches.iter().all(|produce| produce.indexes.is_empty()));
        batches.keep_input_order();
        assert!(batches.request.batches.len() > 1);
        for Produce { partition, indexes, .. } in &batches.request.batches {
            let is_own = |index: &usize| partition_of_key(keys[*index].as_bytes(), 4) == *partition;
            assert_eq!(*indexes, (0..keys.len()).filter(is_own).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_request_keeps_its_options_on_the_way_to_another_shard() {
        let headers = vec![logmill_model::Header::new(Idempotency::HEADER, "a")];
        let records = [Record { headers, ..Record::default() }];
        let keys = ExplicitKeys { is_webhook: true, is_spread: false };
        let mut batches = Batches::with_explicit_keys(&records, None, 1, keys).unwrap();
        assert!(batches.request.is_webhook && batches.request.batches[0].has_explicit_keys);
        batches.set_direct();
        batches.set_moved();
        batches.skip_full_queues();
        batches.expect_end(Offset(7));
        batches.keep_input_order();
        let request = ProduceRequest { queue: Some("jobs".parse().unwrap()), ..batches.request };

        let sent = SentBatches::from(request.clone());
        assert_eq!(ProduceRequest::try_from(sent).unwrap(), request);
    }

    #[test]
    fn a_position_reports_whether_its_record_is_unrouted() {
        let ack = Ack {
            base_offset: Offset(7),
            append_ts: Timestamp(1),
            csn: logmill_model::Csn(1),
            epoch: logmill_model::Epoch(1),
            is_duplicate: false,
            duplicates: Vec::new(),
            unrouted: vec![0, 2],
            overflowed: Vec::new(),
        };
        let batch = BatchSize { partition: 0, records: 3 };
        let layout = BatchLayout { batches: vec![batch], input_indexes: Vec::new() };
        let published = layout.positions(&[ack]);
        let unrouted: Vec<bool> = published.iter().map(|record| record.is_unrouted).collect();
        assert_eq!(unrouted, [true, false, true]);
    }
}
