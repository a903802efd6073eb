//! The view of the internal topic `_segments`. It applies the start offsets of partitions,
//! corrections of the clock, the progress of full passes, and the record of a shard's split.
//! The topic's other records concern only the log's files.

use std::collections::HashMap;
use std::ops::Range;

use logmill_catalog::Catalog;
use logmill_model::{Error, Offset, PartitionId, RecordRef, Timestamp};

use super::view::{AppendPoint, Halted, LogChange, TopicLosses, View};
use crate::internal::{PassRecord, SegmentsRecord, SplitRecord};

/// The facts in `_segments` that the log does not keep itself, mostly about the records that were
/// removed from the starts of partitions.
#[derive(Debug, Clone, Default)]
pub struct Segments {
    /// For each partition, the removed offsets directly before its start that had only transaction
    /// markers and aborted records.
    pub(super) empty: HashMap<PartitionId, Range<Offset>>,
    /// For each partition, the append time of the last record that was removed.
    pub(super) last_removed_ts: HashMap<PartitionId, Timestamp>,
    /// The split that created this shard from another, if any.
    pub(super) split: Option<SplitRecord>,
    pub(super) passes: PassRecord,
}

impl View for Segments {
    type Record = SegmentsRecord;

    fn decode(record: RecordRef<'_>) -> Result<SegmentsRecord, Error> {
        SegmentsRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: SegmentsRecord) -> Option<LogChange> {
        match record {
            SegmentsRecord::Start(partition, start) => {
                match start.and_then(|start| Some(start.empty_from?..start.offset)) {
                    Some(offsets) => self.empty.insert(partition, offsets),
                    None => self.empty.remove(&partition),
                };
                match start.and_then(|start| start.last_ts) {
                    Some(time) => self.last_removed_ts.insert(partition, time),
                    None => self.last_removed_ts.remove(&partition),
                };
                start.map(|start| LogChange::StartsAt(partition, start.offset))
            }
            SegmentsRecord::Time(csn, Some(corrected)) => {
                Some(LogChange::TimeCorrected(csn, corrected.time))
            }
            SegmentsRecord::Pass(passes) => {
                self.passes = passes.unwrap_or_default();
                None
            }
            SegmentsRecord::Split(split) => {
                self.split = split;
                None
            }
            _ => None,
        }
    }

    /// A loss in `_segments` halts no deployment: the log then keeps all its files.
    fn halted(&self, _: Option<&TopicLosses>, _: &Catalog) -> Halted {
        Halted::Nothing
    }
}
