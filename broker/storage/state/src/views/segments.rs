//! The view of `_segments`: starts of partitions, and corrections of the time. Its other records
//! only concern the log.

use std::collections::HashMap;
use std::ops::Range;

use logmill_catalog::Catalog;
use logmill_model::{Error, Offset, PartitionId, RecordRef, Timestamp};

use super::view::{AppendPoint, Halted, LogChange, TopicLosses, View};
use crate::internal::{SegmentsRecord, SplitRecord};

/// What the log does not know about the starts that it keeps.
#[derive(Debug, Clone, Default)]
pub struct Segments {
    /// The offsets directly before a partition's start that had only markers and aborted records.
    pub(super) empty: HashMap<PartitionId, Range<Offset>>,
    /// The append time of the last record that was removed from a partition.
    pub(super) last_removed_ts: HashMap<PartitionId, Timestamp>,
    pub(super) split: Option<SplitRecord>,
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
            SegmentsRecord::Split(split) => {
                self.split = split;
                None
            }
            _ => None,
        }
    }

    /// A loss here halts no deployment: the log then keeps all its files.
    fn halted(&self, _: Option<&TopicLosses>, _: &Catalog) -> Halted {
        Halted::Nothing
    }
}
