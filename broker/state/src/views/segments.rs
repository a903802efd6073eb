//! The view of `_segments`: starts of partitions, and corrections of the time. Its other records
//! only concern the log.

use logmill_model::{Error, RecordRef};

use super::catalog::Catalog;
use super::view::{AppendPoint, Halted, LogChange, TopicLosses, View};
use crate::internal::SegmentsRecord;

/// Has no state of its own: the log keeps the starts.
#[derive(Debug, Clone, Default)]
pub struct Segments;

impl View for Segments {
    type Record = SegmentsRecord;

    fn decode(record: RecordRef<'_>) -> Result<SegmentsRecord, Error> {
        SegmentsRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, _: AppendPoint, record: SegmentsRecord) -> Option<LogChange> {
        match record {
            SegmentsRecord::Start(partition, Some(start)) => {
                Some(LogChange::StartsAt(partition, start.offset))
            }
            SegmentsRecord::Time(csn, Some(corrected)) => {
                Some(LogChange::TimeCorrected(csn, corrected.time))
            }
            _ => None,
        }
    }

    /// A loss here halts no deployment: the log then keeps all its files.
    fn halted(&self, _: Option<&TopicLosses>, _: &Catalog) -> Halted {
        Halted::Nothing
    }
}
