//! Producer identities and their last batches.

use serde::{Deserialize, Serialize};

use crate::{Csn, Offset, PlainBatch, RecordBatch, Timestamp, serialize_as_array};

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

/// The source records of a router's outputs, if they may turn out to be duplicates: the outputs of
/// a duplicate are dropped with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputSources {
    /// The records of the batch.
    pub records: PlainBatch,
    /// For each of them, the append with its source, and the index of the source there.
    pub sources: Vec<(u32, u32)>,
}

impl OutputSources {
    /// The batch without the outputs of these records; None if none are left. `duplicates` are ascending, each with the
    /// index of its append.
    pub fn without(&self, duplicates: &[(usize, DuplicateRecord)]) -> Option<RecordBatch> {
        let is_duplicate = |(append, index): &(u32, u32)| {
            let source = (*append as usize, *index);
            duplicates
                .binary_search_by_key(&source, |(append, record)| (*append, record.index))
                .is_ok()
        };
        let outputs = (0..).zip(&self.sources);
        self.records
            .without(outputs.filter(|(_, source)| is_duplicate(source)).map(|(output, _)| output))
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
