//! Corrects the time when earlier entries are ahead of the clock.

use logmill_model::{PartitionId, RecordBatch, Timestamp};

use super::validator::{CommitValidator, Sequenced};
use crate::Append;
use crate::internal::{SegmentsRecord, TimeRecord};
use crate::views::table::InternalRecords;

impl CommitValidator {
    /// Creates an entry that resets the time to `now`. Earlier entries with a later time count as
    /// written now.
    pub fn correct_time(&mut self, now: Timestamp) -> Sequenced {
        let before = self.last_csn();
        self.producers.correct_time(now);
        self.keys.correct_time(now);
        self.resume_after(before, now);
        let record = SegmentsRecord::Time(before.next(), Some(TimeRecord { time: now }));
        let batch =
            RecordBatch::from_records([&record.encode()]).expect("one small record fits a batch");
        let internal = vec![(0, InternalRecords::Segments(vec![(0, record)]))];
        self.sequence(vec![Append::new(PartitionId::SEGMENTS, batch)], internal, now)
    }
}
