//! The two cases in which the sequencer adjusts the time of log entries, which otherwise follows
//! the clock and never decreases: a correction after the clock was ahead, and the deletion of a
//! queue.

use logmill_model::{PartitionId, RecordBatch, Timestamp};

use super::validator::{CommitValidator, Sequenced};
use crate::Append;
use crate::internal::{CatalogRecord, SegmentsRecord, TimeRecord, TopicRecord};
use crate::views::table::InternalRecords;

impl CommitValidator {
    /// Gives each queue that a commit deletes its deletion time: replaces the placeholder
    /// [`TopicRecord::QUEUE_DELETED_NOW`] in the commit's catalog records with a time that no
    /// earlier entry exceeds.
    ///
    /// Returns the time for the commit: `now` if it deletes no queue, and otherwise a millisecond
    /// after the deletion time. Since times never decrease, a record's append time then shows
    /// whether it came before or after the deletion, also after a restart.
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

    /// Sequences an entry that resets the time of entries to `now`. Earlier entries with a later
    /// time count as written at `now`.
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
