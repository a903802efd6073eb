//! Losses that an operator has accepted. They are recorded in `_segments`, and their offsets read
//! as gaps.

use std::collections::HashMap;

use logmill_model::PartitionId;
use logmill_model::internal::{AcceptedRange, AcceptedRecord, CsnRange, SegmentsRecord};

use crate::{Corruption, OffsetRange};

/// Accepted losses by file path and position of the corruption.
#[derive(Debug, Default)]
pub(crate) struct AcceptedLosses(HashMap<(String, u64), AcceptedRecord>);

impl AcceptedLosses {
    pub(crate) fn add(&mut self, path: String, position: u64, record: AcceptedRecord) {
        self.0.insert((path, position), record);
    }

    /// The offsets that read as gaps.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = OffsetRange> + '_ {
        self.0.values().flat_map(|record| &record.lost).map(|range| {
            let partition = PartitionId::new(range.topic, range.index);
            OffsetRange { partition, from: range.from, to: range.to }
        })
    }

    /// Entries that were lost completely.
    pub(crate) fn csns(&self) -> impl Iterator<Item = CsnRange> + '_ {
        self.0.values().filter_map(|record| record.csns)
    }

    fn get(&self, corruption: &Corruption) -> Option<&AcceptedRecord> {
        self.0.get(&(corruption.path.clone(), corruption.position))
    }

    /// Whether the corruption was accepted and has not grown since, regardless of its offsets.
    pub(crate) fn has(&self, corruption: &Corruption) -> bool {
        self.get(corruption).is_some_and(|record| {
            let has = |lost| record.csns.is_some_and(|csns| csns.contains(lost));
            // Missing entries take no bytes.
            corruption.bytes <= record.bytes
                && (corruption.bytes > 0 || corruption.csns.is_none_or(has))
        })
    }

    /// The record that accepts a corruption, merged with any earlier acceptance.
    pub(crate) fn record_of(&self, corruption: &Corruption) -> SegmentsRecord {
        let range = |lost: &OffsetRange| AcceptedRange {
            topic: lost.partition.topic,
            index: lost.partition.index,
            from: lost.from,
            to: lost.to,
        };
        let mut lost: Vec<AcceptedRange> = corruption.lost.iter().map(range).collect();
        let before = self.get(corruption);
        let lost_before = before.iter().flat_map(|record| &record.lost);
        lost.extend(
            lost_before.filter(|old| !corruption.lost.iter().any(|lost| range(lost) == **old)),
        );
        let csns = corruption.csns.or_else(|| before.and_then(|record| record.csns));
        let record = AcceptedRecord { bytes: corruption.bytes, lost, csns };
        SegmentsRecord::Accepted(corruption.path.clone(), corruption.position, Some(record))
    }
}
