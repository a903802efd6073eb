//! Producer identities and their last batches.

use serde::{Deserialize, Serialize};

use crate::{Csn, Offset, PlainBatch, Timestamp, serialize_as_array};

/// A registered producer. A later epoch of the same id fences earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProducerIdentity {
    /// Never 0, and never reused.
    pub id: u64,
    /// Number of registrations, from 1.
    pub epoch: u32,
}

/// A batch of a producer and where it was appended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SequencedBatch {
    /// The sequence of its first record.
    pub first: u64,
    /// Number of its sequences.
    pub count: u32,
    /// The offset of its first record.
    pub base_offset: Offset,
    /// When it was sequenced.
    pub append_ts: Timestamp,
    /// The commit that appended it.
    pub csn: Csn,
    /// Its records that were not stored because their idempotency keys already existed.
    pub duplicates: Vec<DuplicateRecord>,
}

impl SequencedBatch {
    /// The sequence after its last one.
    pub fn end(&self) -> u64 {
        self.first.saturating_add(u64::from(self.count))
    }
}

/// The idempotency keys of a batch's records, for a topic with a dedupe window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchKeys {
    /// The records of the batch.
    pub records: PlainBatch,
    /// Key fingerprints with the indices of their records, ascending.
    pub keys: Vec<(u32, u128)>,
}

/// A record of a commit that is not sequenced yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordIndex {
    /// The index of its append in the commit.
    pub append: usize,
    /// Its index in the batch of that append.
    pub index: u32,
}

/// The records that a router's outputs or a binding's copies derive from, if those may turn out to be
/// duplicates. A record is stored if it has no source here, or if any of its sources is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputSources {
    /// The records of the batch.
    pub records: PlainBatch,
    /// Pairs of an index in this batch and a source in an earlier append, ascending by that index.
    pub sources: Vec<(u32, RecordIndex)>,
}

impl OutputSources {
    /// The ascending indices of the records whose sources are all among `dropped`, which is sorted.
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
    /// Index of the record in the batch.
    pub index: u32,
    /// The partition of the existing record, in the same topic.
    pub partition: u32,
    /// Its offset.
    pub offset: Offset,
}

serialize_as_array! {
    SequencedBatch [first, count, base_offset, append_ts, csn, duplicates]
    DuplicateRecord [index, partition, offset]
}
