//! Corrects the time when earlier entries are ahead of the clock, and times the deletions of queues.

use logmill_model::{PartitionId, RecordBatch, Timestamp};

use super::validator::{CommitValidator, Sequenced};
use crate::Append;
use crate::internal::{CatalogRecord, SegmentsRecord, TimeRecord, TopicRecord};
use crate::views::table::InternalRecords;

impl CommitValidator {
    /// Replaces [`TopicRecord::QUEUE_DELETED_NOW`] with a time that no earlier entry exceeds. Returns the time
    /// for the commit, which is then a millisecond later: since times never decrease, that separates all
    /// later entries from the earlier ones, also after a restart.
    pub(super) fn time_queue_deletions(
        &self,
        appends: &mut [Append],
        internal: &mut [(usize, InternalRecords)],
        now: Timestamp,
    ) -> Timestamp {
        let deleted_ts = self.time(now);
        let mut time = now;
        for (index, records) in internal {
            let InternalRecords::Catalog(records) = records else { continue };
            let mut is_changed = false;
            for (_, record) in &mut *records {
                if let CatalogRecord::Topic(_, Some(topic)) = record
                    && topic.queue_deleted_ts == Some(TopicRecord::QUEUE_DELETED_NOW)
                {
                    topic.queue_deleted_ts = Some(deleted_ts);
                    is_changed = true;
                }
            }
            if is_changed {
                let encoded: Vec<_> = records.iter().map(|(_, record)| record.encode()).collect();
                appends[*index].batch =
                    RecordBatch::from_records(&encoded).expect("no larger than the proposed batch");
                time = deleted_ts.plus_ms(1);
            }
        }
        time
    }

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
