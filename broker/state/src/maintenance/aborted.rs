//! Finds the aborted ranges whose records compaction has removed.
//!
//! **The evidence is a read of the log**, which shows only durable results of compaction. So a restart, a
//! failover or a backup that includes the deletion of a range has none of its records either. Caches are
//! invalidated before the deletion, and a read that spans it is repeated (`database/read.rs`).

use std::collections::BTreeMap;

use logmill_log::StoredBatch;
use logmill_model::{AbortedRange, Offset};

use crate::database::Database;

/// A pass checks at most this many ranges, and begins no further one after this many bytes.
const PASS_RANGES_MAX: usize = 10_000;
const PASS_BYTES_MAX: usize = 16 << 20;
/// The reads of a range start small, since a range that has records usually begins with one.
const READ_BYTES_MIN: usize = 1 << 10;
const READ_BYTES_MAX: usize = 1 << 20;

/// Checks the aborted ranges of compacted partitions in rotation.
#[derive(Debug, Default)]
pub struct RangeSweep {
    /// The range after which the next pass begins.
    last: Option<AbortedRange>,
    /// The bytes that the current pass has read.
    bytes: usize,
}

impl RangeSweep {
    /// Checks the next ranges. Returns those that may be deleted, since no later read has their records.
    pub async fn next_pass(&mut self, db: &Database) -> Vec<AbortedRange> {
        let ranges = next_ranges(db, self.last.take());
        let mut empty = Vec::new();
        let mut ends = BTreeMap::new();
        let mut failure = None;
        self.bytes = 0;
        for (index, (range, marker)) in ranges.into_iter().enumerate() {
            match self.has_records(db, range, marker).await {
                Ok(true) => {}
                Ok(false) => {
                    empty.push(range);
                    let end = ends.entry(range.partition).or_insert(marker);
                    *end = marker.max(*end);
                }
                Err(error) => failure = Some(error),
            }
            if self.bytes >= PASS_BYTES_MAX || index + 1 == PASS_RANGES_MAX {
                self.last = Some(range);
                break;
            }
        }
        if let Some(error) = failure {
            tracing::warn!(%error, "failed to check an aborted range; will retry");
        }
        for (partition, end) in ends {
            db.log.invalidate_cached(partition, end);
        }
        empty
    }

    async fn has_records(
        &mut self,
        db: &Database,
        range: AbortedRange,
        marker: Offset,
    ) -> Result<bool, logmill_log::Error> {
        let is_aborted = |StoredBatch { envelope, .. }: &StoredBatch| {
            envelope.records > 0
                && envelope.base_offset < marker
                && envelope.producer.is_some_and(|stamp| stamp.id == range.producer)
        };
        let mut from = range.first.max(db.log.start_offset(range.partition));
        let mut bytes_max = READ_BYTES_MIN;
        while from < marker {
            let next = db.log.after_accepted(range.partition, from);
            let batches = db.log.read(range.partition, next, bytes_max).await?;
            self.bytes += batches.iter().map(StoredBatch::bytes).sum::<usize>();
            match batches.last() {
                Some(last) if !batches.iter().any(is_aborted) => from = last.envelope.end_offset(),
                // An empty read proves nothing, since compaction keeps the last batch.
                _ => return Ok(true),
            }
            bytes_max = (2 * bytes_max).min(READ_BYTES_MAX);
        }
        Ok(false)
    }
}

/// The ranges of compacted partitions after `last`, each with the offset of its marker.
fn next_ranges(db: &Database, last: Option<AbortedRange>) -> Vec<(AbortedRange, Offset)> {
    let catalog = db.views.catalog();
    // Copied, so that no commit waits.
    let index = db.views.transactions().index.clone();
    let later = index.aborted().skip_while(|(range, _)| Some(*range) <= last);
    later.filter(|(range, _)| catalog.is_compacted(range.partition)).take(PASS_RANGES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use logmill_log::MemoryStore;
    use logmill_model::{RecordBatch, TopicPolicy};

    use super::*;
    use crate::clock::Clock;
    use crate::internal::TransactionResult;
    use crate::testing::Disk as _;
    use crate::testing::transactions::{
        begin, end, partition, plain, producer, set_topic_with, transactional,
    };

    #[tokio::test]
    async fn only_a_range_without_any_record_may_be_deleted() {
        let (log, state) = MemoryStore::default().open_log().unwrap();
        let db = Database::start(log, state, Clock::machine(), Duration::MAX, None).db;
        // As compaction leaves it.
        let emptied = |id| {
            let mut commit = transactional(producer(id), 0);
            commit.appends[0].batch = RecordBatch::empty(0);
            commit
        };
        let policy = TopicPolicy { compact: true, ..TopicPolicy::default() };
        let mut commits = vec![set_topic_with(Some(1), policy)];
        commits.extend([begin(producer(7), 1), begin(producer(8), 1), emptied(7), emptied(8)]);
        // The record of producer 8 is beyond the first read.
        commits.extend((0..100).map(|_| plain(0)));
        commits.extend([
            transactional(producer(8), 0),
            end(producer(7), TransactionResult::Abort),
            end(producer(8), TransactionResult::Abort),
            begin(producer(7), 1),
            transactional(producer(7), 0),
            end(producer(7), TransactionResult::Commit),
        ]);
        for commit in commits {
            db.commit(commit).await.unwrap();
        }
        let empty = AbortedRange { partition: partition(0), producer: 7, first: Offset(0) };
        let mut sweep = RangeSweep::default();
        assert_eq!(sweep.next_pass(&db).await, [empty]);

        sweep.last = Some(empty);
        assert!(sweep.next_pass(&db).await.is_empty(), "a pass resumes after the last range");
        assert_eq!(sweep.next_pass(&db).await, [empty], "the next one starts over");
    }
}
