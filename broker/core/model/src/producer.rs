//! The identities of idempotent producers, their recent batches, and the types that deduplicate
//! records by idempotency key.
//!
//! A producer gives each record a *sequence number* per partition. A topic's *dedupe window* is the
//! time within which it stores only one record per idempotency key. A commit consists of *appends*,
//! each with one batch.

use serde::{Deserialize, Serialize};

use crate::{Csn, Offset, PlainBatch, Timestamp, serialize_as_array};

/// The identity of a registered producer. A later epoch with the same ID fences the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProducerIdentity {
    /// The ID of the producer. It is never 0, and never reused.
    pub id: u64,
    /// The producer's epoch, which counts its registrations, starting at 1.
    pub epoch: u32,
}

/// A batch that the broker has appended for a producer, remembered so that a retry of it gets the
/// same response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SequencedBatch {
    /// The sequence number of the batch's first record.
    pub first: u64,
    /// How many sequence numbers the batch covers.
    pub count: u32,
    /// The offset of the batch's first record.
    pub base_offset: Offset,
    /// The append time of the batch.
    pub append_ts: Timestamp,
    /// The sequence number of the commit that appended the batch.
    pub csn: Csn,
    /// The records of the batch that were not stored because their idempotency keys already
    /// existed.
    pub duplicates: Vec<DuplicateRecord>,
}

impl SequencedBatch {
    /// Returns the first sequence number after the batch.
    pub fn end(&self) -> u64 {
        self.first.saturating_add(u64::from(self.count))
    }
}

/// The idempotency keys of a batch's records, for a topic with a dedupe window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchKeys {
    /// The records of the batch.
    pub records: PlainBatch,
    /// For each record that has an idempotency key, its index in the batch and the key's
    /// fingerprint (a 128-bit hash), by ascending index.
    pub keys: Vec<(u32, u128)>,
    /// If the keys are explicit, [how long](crate::internal::TopicRecord::explicit_key_ms) an earlier
    /// record makes them duplicates, in milliseconds. With `None`, only a dedupe window compares
    /// them.
    pub explicit_ms: Option<u64>,
}

/// The position of a record in a commit that has no offsets yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordIndex {
    /// The index of the record's append in the commit.
    pub append: usize,
    /// The index of the record in the batch of that append.
    pub index: u32,
}

/// Links a batch of a router's outputs or a binding's copies to the *source* records that they
/// derive from, where the sources may turn out to be duplicates. A derived record is stored if it
/// has no source here, or if any of its sources is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputSources {
    /// The derived records.
    pub records: PlainBatch,
    /// Pairs of a derived record's index in `records` and one of its sources in an earlier append,
    /// sorted by that index.
    pub sources: Vec<(u32, RecordIndex)>,
}

impl OutputSources {
    /// Returns the ascending indices of the derived records whose sources are all in `dropped`,
    /// which must be sorted.
    pub fn orphans(&self, dropped: &[RecordIndex]) -> Vec<u32> {
        if dropped.is_empty() {
            return Vec::new();
        }
        let is_dropped = |(_, source): &(u32, RecordIndex)| dropped.binary_search(source).is_ok();
        let by_record = self.sources.chunk_by(|one, next| one.0 == next.0);
        let orphans = by_record.filter(|sources| sources.iter().all(is_dropped));
        orphans.map(|sources| sources[0].0).collect()
    }
}

/// A record that was not stored because its idempotency key already existed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DuplicateRecord {
    /// The index of the duplicate in its batch.
    pub index: u32,
    /// The partition of the original record, in the same topic.
    pub partition: u32,
    /// The offset of the original record.
    pub offset: Offset,
}

serialize_as_array! {
    SequencedBatch [first, count, base_offset, append_ts, csn, duplicates]
    DuplicateRecord [index, partition, offset]
}
