//! `_copies`: plans of [deferred copies](crate::commit::deferred).
//!
//! A plan is written by one commit. Its records are, in this order:
//!
//! 1. a header with the next two counts;
//! 2. the records to copy, unchanged;
//! 3. a record for each set of headers that bindings set, with only those;
//! 4. a [`DeferredBatch`] for each batch of copies.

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

const HEADER: Kind = Kind(60, "plan of copies");
const BATCH: Kind = Kind(61, "deferred batch");

/// Copies of consecutive [originals](Originals), on which the same headers are set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct CopyRun {
    /// The index of the first original.
    pub first: u32,
    pub count: u32,
    /// The index of the headers, if there are any.
    pub headers: Option<u32>,
}

impl CopyRun {
    /// The most bytes of an encoded run, and of the rest of its batch's record.
    pub(crate) const BYTES_MAX: (usize, usize) = (16, 128);

    /// Adds a copy to the runs of a batch.
    pub fn push(runs: &mut Vec<Self>, original: u32, headers: Option<u32>) {
        match runs.last_mut() {
            Some(last) if last.first + last.count == original && last.headers == headers => {
                last.count += 1
            }
            _ => runs.push(Self { first: original, count: 1, headers }),
        }
    }

    /// The runs without the copies at these ascending indices.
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

    fn copies(runs: &[Self]) -> impl Iterator<Item = (u32, Option<u32>)> {
        runs.iter().flat_map(|run| {
            (run.first..run.first + run.count).map(|original| (original, run.headers))
        })
    }
}

/// What the copies of one commit are made from.
#[derive(Debug, Default)]
pub struct Originals {
    pub records: Vec<Record>,
    pub headers: Vec<ConstantHeaders>,
}

impl Originals {
    /// Builds a batch of copies.
    ///
    /// # Panics
    /// If the runs name a missing original, or exceed the limits of a batch.
    pub fn batch(&self, runs: &[CopyRun]) -> RecordBatch {
        seal(self.copies(runs))
    }

    /// The idempotency keys of that batch, without the cost of building it. They have no records.
    pub fn keys(&self, runs: &[CopyRun], scope: IdempotencyScope) -> BatchKeys {
        let plain = |batch: RecordBatch| batch.plain().expect("it is not compressed");
        let without_values =
            self.copies(runs).map(|copy| Cow::Owned(Record { value: None, ..copy.into_owned() }));
        let BatchKeys { keys, .. } = fingerprints::from_batch(plain(seal(without_values)), scope);
        BatchKeys { keys, records: plain(RecordBatch::empty(0)) }
    }

    fn copies(&self, runs: &[CopyRun]) -> impl Iterator<Item = Cow<'_, Record>> {
        CopyRun::copies(runs).map(|(original, headers)| {
            let record = &self.records[original as usize];
            match headers {
                Some(at) => Cow::Owned(self.headers[at as usize].set_on(record.clone())),
                None => Cow::Borrowed(record),
            }
        })
    }

    /// The records with which a plan begins.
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
    copies.for_each(|copy| builder.push(&*copy).expect("the copies were planned to fit a batch"));
    builder.seal()
}

/// A batch of copies that has its offsets, but may not be written yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeferredBatch {
    pub partition: PartitionId,
    pub base_offset: Offset,
    /// These three are as in an [`Append`](crate::Append).
    pub hops: u8,
    pub awaits_routing: bool,
    pub ends_with_queue: Option<Timestamp>,
    /// Not empty.
    pub runs: Vec<CopyRun>,
}

impl DeferredBatch {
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
    /// The offset of its header.
    pub start: Offset,
    pub originals: Originals,
    pub batches: VecDeque<DeferredBatch>,
}

impl CopyPlan {
    /// Decodes the batches of whole commits.
    ///
    /// # Errors
    /// [`Error::Layout`].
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
            if let Some(plan) = plans
                .last_mut()
                .filter(|_| value.is_some_and(|value| value.starts_with(&[BATCH.0])))
            {
                plan.batches.extend(BATCH.decode::<DeferredBatch>(value)?);
                continue;
            }
            let counts: (usize, usize) =
                HEADER.decode(value)?.ok_or_else(|| HEADER.bad("missing value"))?;
            let mut next = records.by_ref().map(|(_, record)| record);
            let originals = Originals {
                records: next.by_ref().take(counts.0).collect(),
                headers: next.take(counts.1).map(ConstantHeaders::from_record).collect(),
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
