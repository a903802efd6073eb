//! Packs records into batches by partition, and finds the position of each record in the acks of those.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use logmill_engine::{Ack, Produce};
use logmill_model::{BatchPacker, Offset, Record, RecordBatch, Timestamp, partition_of_key};
use serde::{Deserialize, Serialize};

use crate::Result;

/// The partition, bytes, checksum and [indexes](Produce::indexes) of each batch for another shard, and whether it
/// [is moved](Produce::is_moved).
pub(crate) type SentBatches = Vec<(u32, Bytes, u32, Vec<usize>, bool)>;

/// Validated records, in batches by partition.
#[derive(Default)]
pub struct Batches {
    pub(crate) batches: Vec<Produce>,
    /// The index of each record in the input, in the order of the batches.
    pub(crate) indexes: Vec<usize>,
}

impl Batches {
    /// Assigns records to `partition`, or else by key. Records without a key share a partition that
    /// rotates between requests.
    ///
    /// # Errors
    /// Record too large, batch too large, reserved header.
    pub fn new(records: &[Record], partition: Option<u32>, partitions: u32) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let keyless = NEXT.fetch_add(1, Ordering::Relaxed) % partitions.max(1);
        let mut builders = BTreeMap::<u32, (BatchPacker, Vec<usize>)>::new();
        for (index, record) in records.iter().enumerate() {
            let by_key =
                || record.key.as_ref().map_or(keyless, |key| partition_of_key(key, partitions));
            let (builder, indexes) = builders.entry(partition.unwrap_or_else(by_key)).or_default();
            builder.push(record)?;
            indexes.push(index);
        }
        let mut all = Self { batches: Vec::new(), indexes: Vec::new() };
        for (partition, (builder, indexes)) in builders {
            for batch in builder.finish() {
                batch.plain().map_or(Ok(()), |records| records.check_produced())?;
                all.batches.push(Produce::new(partition, batch));
            }
            all.indexes.extend(indexes);
        }
        Ok(all)
    }

    /// Makes the records skip bindings and routers. Only for records that were received before their writer
    /// reported a [sole destination](crate::TopicWriter::sole_destination).
    pub fn set_direct(&mut self) {
        for produce in &mut self.batches {
            produce.is_direct = true;
        }
    }

    /// Makes a full queue [miss](Stored::has_overflowed) the records, instead of failing them all. Only for a caller
    /// that splits them when a topic is full.
    pub fn skip_full_queues(&mut self) {
        for produce in &mut self.batches {
            produce.skips_full_queues = true;
        }
    }

    /// Rejects the records with end moved, unless the partition of the first one ends at this offset.
    pub fn expect_end(&mut self, end: Offset) {
        if let Some(first) = self.batches.first_mut() {
            first.expected_end = Some(end);
        }
    }

    /// Exempts the records from the size limit of their topic. Only for records that the broker has read from
    /// another topic.
    pub fn set_moved(&mut self) {
        for produce in &mut self.batches {
            produce.is_moved = true;
        }
    }

    /// Makes routers and bindings handle the records in the order of the input, rather than batch by batch.
    pub(crate) fn keep_input_order(&mut self) {
        let mut indexes = self.indexes.iter().copied();
        for Produce { batch, indexes: own, .. } in &mut self.batches {
            *own = indexes.by_ref().take(batch.record_count() as usize).collect();
        }
    }

    /// The batches.
    pub fn iter(&self) -> impl Iterator<Item = &RecordBatch> {
        self.batches.iter().map(|produce| &produce.batch)
    }
}

/// The position of a durable record.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Published {
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: Offset,
    /// When it was appended; None for a duplicate, which has the position of the original.
    pub append_ts: Option<Timestamp>,
    /// Whether its topic is route-only, and it reached no storing topic: see [`Ack::unrouted`].
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub is_unrouted: bool,
    /// Whether a full queue has rejected it: see [`Ack::overflowed`].
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub has_overflowed: bool,
}

/// The outcome for durable records.
#[derive(Debug, Clone)]
pub enum Stored {
    /// They are in one shard, at these positions, in the order of the input.
    At(Vec<Published>),
    /// They pass forwarding queues, so neither their offsets nor their duplicates are known.
    Forwarded {
        /// Their number.
        records: usize,
        /// Whether all are in their partitions. The others will arrive, and must not be sent again.
        has_arrived: bool,
        /// The ascending indexes in the input of those that reached no storing topic.
        unrouted: Vec<usize>,
        /// The same for those that a full queue has rejected.
        overflowed: Vec<usize>,
    },
}

impl Stored {
    /// Whether the record at this index of the input reached no storing topic.
    #[must_use]
    pub fn is_unrouted(&self, index: usize) -> bool {
        match self {
            Self::At(published) => published.get(index).is_some_and(|record| record.is_unrouted),
            Self::Forwarded { unrouted, .. } => unrouted.binary_search(&index).is_ok(),
        }
    }

    /// Whether a full queue has rejected the record at this index of the input. Other queues may have it.
    #[must_use]
    pub fn has_overflowed(&self, index: usize) -> bool {
        match self {
            Self::At(published) => published.get(index).is_some_and(|record| record.has_overflowed),
            Self::Forwarded { overflowed, .. } => overflowed.binary_search(&index).is_ok(),
        }
    }
}

/// The partition and record count of each batch.
pub(crate) fn sizes_of(batches: &[Produce]) -> Vec<(u32, u32)> {
    batches.iter().map(|produce| (produce.partition, produce.batch.record_count())).collect()
}

/// The positions of the records of acknowledged batches.
pub(crate) fn positions(acks: &[Ack], sizes: &[(u32, u32)]) -> Vec<Published> {
    let mut published = Vec::new();
    for (ack, &(partition, records)) in acks.iter().zip(sizes) {
        let duplicates: BTreeMap<_, _> =
            ack.duplicates.iter().map(|duplicate| (duplicate.index, duplicate)).collect();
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
                let append_ts = Some(ack.append_ts);
                let is_unrouted = ack.unrouted.binary_search(&in_batch).is_ok();
                let has_overflowed = ack.overflowed.binary_search(&in_batch).is_ok();
                published.push(Published {
                    partition,
                    offset,
                    append_ts,
                    is_unrouted,
                    has_overflowed,
                });
                offset = offset.next();
            }
        }
    }
    published
}

/// Sorts items by their indexes.
pub(crate) fn in_input_order<T>(indexes: Vec<usize>, items: Vec<T>) -> (Vec<usize>, Vec<T>) {
    let mut pairs: Vec<_> = indexes.into_iter().zip(items).collect();
    pairs.sort_by_key(|(index, _)| *index);
    pairs.into_iter().unzip()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_have_the_order_of_their_input_only_on_request() {
        let keys = ["a", "b", "c", "d", "e", "f"];
        let records = keys.map(|key| Record { key: Some(key.into()), ..Record::default() });
        let mut batches = Batches::new(&records, None, 4).unwrap();
        assert!(batches.batches.iter().all(|produce| produce.indexes.is_empty()));
        batches.keep_input_order();
        assert!(batches.batches.len() > 1);
        for Produce { partition, indexes, .. } in &batches.batches {
            let is_own = |index: &usize| partition_of_key(keys[*index].as_bytes(), 4) == *partition;
            assert_eq!(*indexes, (0..keys.len()).filter(is_own).collect::<Vec<_>>());
        }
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
        let published = positions(&[ack], &[(0, 3)]);
        let unrouted: Vec<bool> = published.iter().map(|record| record.is_unrouted).collect();
        assert_eq!(unrouted, [true, false, true]);
    }
}
