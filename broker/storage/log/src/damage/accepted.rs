//! The losses that an operator has accepted. A *loss* is a range of offsets that corruption has
//! made unreadable. Acceptances are recorded in the internal topic `_segments`, and the offsets
//! then read as gaps.

use std::collections::HashMap;

use logmill_model::PartitionId;
use logmill_model::internal::{AcceptedRange, AcceptedRecord, CsnRange, SegmentsRecord};

use crate::{Corruption, OffsetRange};

/// The accepted losses, by the file path and position of their corruption.
#[derive(Debug, Default)]
pub(crate) struct AcceptedLosses(HashMap<(String, u64), AcceptedRecord>);

impl AcceptedLosses {
    pub(crate) fn add(&mut self, path: String, position: u64, record: AcceptedRecord) {
        self.0.insert((path, position), record);
    }

    /// All offset ranges whose loss was accepted.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = OffsetRange> + '_ {
        self.0.values().flat_map(|record| &record.lost).map(|range| {
            let partition = PartitionId::new(range.topic, range.index);
            OffsetRange { partition, from: range.from, to: range.to }
        })
    }

    /// The ranges of commits that were lost completely, and whose loss was accepted.
    pub(crate) fn csns(&self) -> impl Iterator<Item = CsnRange> + '_ {
        self.0.values().filter_map(|record| record.csns)
    }

    fn get(&self, corruption: &Corruption) -> Option<&AcceptedRecord> {
        self.0.get(&(corruption.path.clone(), corruption.position))
    }

    /// Whether this corruption was accepted, and has not grown since. Its lost offsets are not
    /// compared.
    pub(crate) fn has(&self, corruption: &Corruption) -> bool {
        self.get(corruption).is_some_and(|record| {
            let was_accepted = |lost| record.csns.is_some_and(|csns| csns.contains(lost));
            // Entries that are missing take no bytes, so their numbers must be compared instead.
            corruption.bytes <= record.bytes
                && (corruption.bytes > 0 || corruption.csns.is_none_or(was_accepted))
        })
    }

    /// Builds the record of `_segments` that accepts a corruption, merged with any earlier
    /// acceptance of it.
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
