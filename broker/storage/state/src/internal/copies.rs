//! The internal topic `_copies`: the plans of [deferred copies](crate::commit::deferred).
//!
//! If the copies that bindings make of a commit's records do not fit that commit, it stores a
//! *plan* instead, from which later commits build them. The records to copy are the plan's
//! *originals*. A plan is written by one commit, and has these records, in this order:
//!
//! 1. a header with the next two counts;
//! 2. the originals, unchanged;
//! 3. a record for each set of headers that bindings set, with only those headers;
//! 4. a [`DeferredBatch`] for each batch of copies.
//!
//! Here, a *run* is a [`CopyRun`]: the copies of consecutive originals that all get the same
//! additional headers.

use std::borrow::Cow;
use std::collections::VecDeque;

use logmill_log::StoredBatch;
use logmill_matching::constant_headers::ConstantHeaders;
use logmill_model::{
    BatchBuilder, BatchKeys, Error, IdempotencyScope, Offset, PartitionId, Record, RecordBatch,
    Timestamp, serialize_as_array,
};

use super::Kind;
use crate::fingerprints;

/// The type of the first record of a plan.
const HEADER: Kind = Kind(60, "plan of copies");
/// The type of the record of a [`DeferredBatch`].
const BATCH: Kind = Kind(61, "deferred batch");

/// The copies of consecutive [originals](Originals) that all get the same additional headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct CopyRun {
    /// The index of the first original in [`Originals::records`].
    pub first: u32,
    /// The number of copies.
    pub count: u32,
    /// The index in [`Originals::headers`] of the headers to set; `None` if the copies are
    /// unchanged.
    pub headers: Option<u32>,
}

impl CopyRun {
    /// The maximum size of an encoded run, in bytes.
    pub(crate) const BYTES_MAX: usize = 16;

    /// Adds a copy of the original at the index `original` to the end of `runs`. Extends the last
    /// run if possible.
    pub fn push(runs: &mut Vec<Self>, original: u32, headers: Option<u32>) {
        match runs.last_mut() {
            Some(last) if last.first + last.count == original && last.headers == headers => {
                last.count += 1
            }
            _ => runs.push(Self { first: original, count: 1, headers }),
        }
    }

    /// Returns `runs` without the copies at these ascending indices, which count through all runs.
    pub(crate) fn without(runs: &[Self], indices: &[u32]) -> Vec<Self> {
        let mut kept = Vec::new();
        for (index, (original, headers)) in (0..).zip(Self::copies(runs)) {
            if indices.binary_search(&index).is_err() {
                Self::push(&mut kept, original, headers);
            }
        }
        kept
    }

    /// The number of copies in the runs.
    pub fn total(runs: &[Self]) -> u32 {
        runs.iter().map(|run| run.count).sum()
    }

    /// Iterates over the copies in `runs`, each as the index of its original and the index of its
    /// headers.
    fn copies(runs: &[Self]) -> impl Iterator<Item = (u32, Option<u32>)> {
        runs.iter().flat_map(|run| {
            (run.first..run.first + run.count).map(|original| (original, run.headers))
        })
    }
}

/// The material from which the deferred copies of one commit are built.
#[derive(Debug, Default)]
pub struct Originals {
    /// The records to copy.
    pub records: Vec<Record>,
    /// The distinct sets of headers that bindings set on their copies.
    pub headers: Vec<ConstantHeaders>,
}

impl Originals {
    /// Builds the batch that has the copies in `runs`.
    ///
    /// # Panics
    /// If the runs name a missing original, or exceed the limits of a batch.
    pub fn batch(&self, runs: &[CopyRun]) -> RecordBatch {
        seal(self.copies(runs))
    }

    /// Returns the idempotency keys of the copies in `runs`, without the cost of copying their
    /// values. The `records` of the result are empty.
    pub fn keys(&self, runs: &[CopyRun], scope: IdempotencyScope) -> BatchKeys {
        let plain = |batch: RecordBatch| batch.plain().expect("it is not compressed");
        let without_values =
            self.copies(runs).map(|copy| Cow::Owned(Record { value: None, ..copy.into_owned() }));
        let BatchKeys { keys, .. } = fingerprints::from_batch(plain(seal(without_values)), scope);
        BatchKeys { keys, records: plain(RecordBatch::empty(0)), explicit_ms: None }
    }

    /// Iterates over the records of the copies in `runs`, with their headers set.
    fn copies(&self, runs: &[CopyRun]) -> impl Iterator<Item = Cow<'_, Record>> {
        CopyRun::copies(runs).map(|(original, headers)| {
            let record = &self.records[original as usize];
            match headers {
                Some(at) => Cow::Owned(self.headers[at as usize].set_on(record.clone())),
                None => Cow::Borrowed(record),
            }
        })
    }

    /// Encodes the records with which a plan begins: its header, the originals and the sets of
    /// headers.
    pub fn encode(&self) -> impl Iterator<Item = Record> {
        let value = Some(HEADER.encode(&(self.records.len(), self.headers.len())));
        let headers = self.headers.iter().map(ConstantHeaders::to_record);
        std::iter::once(Record { value, ..Record::default() })
            .chain(self.records.iter().cloned())
            .chain(headers)
    }
}

fn seal<'a>(copies: impl Iterator<Item = Cow<'a, Record>>) -> RecordBatch {
    let mut builder = BatchBuilder::default();
    for copy in copies {
        builder.push(&*copy).expect("the copies were planned to fit a batch");
    }
    builder.seal()
}

/// A batch of copies that has been assigned its offsets, but may not be written yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeferredBatch {
    pub partition: PartitionId,
    pub base_offset: Offset,
    /// The number of hops that the copies get in their envelope.
    pub hops: u8,
    /// Whether the batch goes to a forwarding queue, and the shard that receives it must still
    /// apply the topic's bindings.
    pub awaits_routing: bool,
    /// If set, the copies are not stored if the queue on their topic was deleted since they were
    /// planned. The value is the topic's `queue_deleted_ts` at that time, or zero if it had none.
    pub ends_with_queue: Option<Timestamp>,
    /// The copies in the batch, in order. Never empty.
    pub runs: Vec<CopyRun>,
}

impl DeferredBatch {
    /// The maximum size of the encoded record of a deferred batch without its runs, in bytes.
    pub(crate) const FIXED_BYTES_MAX: usize = 128;

    pub(crate) fn end_offset(&self) -> Offset {
        Offset(self.base_offset.0 + u64::from(CopyRun::total(&self.runs)))
    }

    pub(crate) fn encode(&self) -> Record {
        Record { value: Some(BATCH.encode(self)), ..Record::default() }
    }
}

serialize_as_array! {
    CopyRun [first, count, headers]
    DeferredBatch [partition, base_offset, hops, awaits_routing, ends_with_queue, runs]
}

/// The deferred copies of one commit.
#[derive(Debug)]
pub struct CopyPlan {
    /// The offset in `_copies` of the plan's first record.
    pub start: Offset,
    pub originals: Originals,
    /// The batches that are still to be written, in order.
    pub batches: VecDeque<DeferredBatch>,
}

impl CopyPlan {
    /// Decodes the plans in consecutive batches of `_copies`, which must cover whole commits.
    ///
    /// # Errors
    /// [`Error::Layout`] if a record is malformed.
    pub fn decode_all(batches: &[StoredBatch]) -> Result<Vec<Self>, Error> {
        let mut records = Vec::new();
        for StoredBatch { envelope, batch, .. } in batches {
            let at =
                |(delta, record)| (RecordBatch::offset_at(envelope.base_offset, delta), record);
            records.extend(batch.decompressed()?.to_records().map(at));
        }

        let mut records = records.into_iter();
        let mut plans = Vec::<Self>::new();
        while let Some((start, Record { value, .. })) = records.next() {
            let value = value.as_deref();
            let is_batch = value.is_some_and(|value| value.starts_with(&[BATCH.0]));
            if is_batch && let Some(plan) = plans.last_mut() {
                plan.batches.extend(BATCH.decode::<DeferredBatch>(value)?);
                continue;
            }

            let (record_count, headers_count): (usize, usize) =
                HEADER.decode(value)?.ok_or_else(|| HEADER.bad("missing value"))?;
            let mut next = records.by_ref().map(|(_, record)| record);
            let originals = Originals {
                records: next.by_ref().take(record_count).collect(),
                headers: next.take(headers_count).map(ConstantHeaders::from_record).collect(),
            };
            plans.push(Self { start, originals, batches: VecDeque::new() });
        }
        Ok(plans)
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;
    use crate::testing::stored_batch;

    #[test]
    fn a_plan_has_golden_bytes() {
        let original = Record { value: Some("v".into()), ..Record::default() };
        let originals = Originals { records: vec![original.clone()], headers: Vec::new() };
        let batch = DeferredBatch {
            partition: PartitionId::new(TopicId(33), 2),
            base_offset: Offset(5),
            hops: 1,
            awaits_routing: false,
            ends_with_queue: None,
            runs: vec![CopyRun { first: 0, count: 1, headers: None }],
        };
        let records = Vec::from_iter(originals.encode().chain([batch.encode()]));
        let golden: [&[u8]; 3] = [
            b"\x3c\x01\x82\x01\x00",
            b"v",
            b"\x3d\x01\x86\x82\x18\x21\x02\x05\x01\xf4\xf6\x81\x83\x00\x01\xf6",
        ];
        assert_eq!(
            Vec::from_iter(records.iter().map(|record| record.value.as_deref().unwrap())),
            golden
        );
        let stored = stored_batch(Offset(7), RecordBatch::from_records(&records).unwrap());
        let plan = CopyPlan::decode_all(&[stored]).unwrap().remove(0);
        assert_eq!((plan.start, plan.originals.records), (Offset(7), vec![original]));
        assert_eq!(plan.batches, [batch]);
    }
}
