//! Finds the aborted transactions whose records compaction has removed, so that they can be
//! forgotten.
//!
//! The broker keeps an *aborted range* for each aborted transaction in a partition, from its first
//! offset to its transaction marker, so that readers can skip its records. A range may be deleted
//! only once no read can return those records.
//!
//! **The evidence is a read of the log**, which shows only durable results of compaction. So a
//! restart, a failover or a backup that includes the deletion of a range has none of its records
//! either. Caches are invalidated before that read, and again before the deletion. A read that
//! spans the deletion is repeated (`database/read.rs`).

use logmill_log::{Log, StoredBatch};
use logmill_model::{AbortedRange, Offset};

use crate::database::Database;
use crate::views::Views;

/// The maximum number of aborted ranges that one pass checks.
const PASS_RANGES_MAX: usize = 10_000;
/// The number of bytes after which a pass begins no further read.
const PASS_BYTES_MAX: usize = 16 << 20;
/// The size of the first read of a range, in bytes. It is small, since a range that has records
/// usually begins with one. Each further read is twice as large.
const READ_BYTES_MIN: usize = 1 << 10;
/// The size of the largest read of a range, in bytes.
const READ_BYTES_MAX: usize = 1 << 20;

/// Checks the aborted ranges of compacted partitions in rotation, a limited number in each pass.
#[derive(Debug, Default)]
pub struct RangeSweep {
    /// The range at which the next pass begins, and an offset before which that range is known to
    /// have no records. `None` to begin with the first range.
    next: Option<(AbortedRange, Offset)>,
    /// The number of bytes that the current pass may still read.
    bytes_left: usize,
}

/// The result of checking an aborted range for records.
enum Checked {
    /// The range still has, or may have, records of its transaction.
    HasRecords,
    /// Compaction has removed all records of the transaction.
    Empty,
    /// The pass has reached its limit of bytes. The range has no records before this offset.
    Unfinished(Offset),
}

impl RangeSweep {
    /// Checks the next aborted ranges, and returns those that may be deleted, since no later read
    /// can return their records.
    pub async fn next_pass(&mut self, db: &Database) -> Vec<AbortedRange> {
        self.pass(db, PASS_BYTES_MAX).await
    }

    async fn pass(&mut self, db: &Database, bytes_max: usize) -> Vec<AbortedRange> {
        let resumed = self.next.take();
        let mut ranges = next_ranges(&db.views, resumed.map(|(range, _)| range));
        if ranges.len() > PASS_RANGES_MAX {
            self.next = ranges.pop().map(|(range, _)| (range, range.first));
        }
        // A cache may keep removed records for as long as nothing displaces them.
        invalidate_cached(&*db.log, &ranges);

        let mut empty = Vec::new();
        let mut failure = None;
        let mut failed = 0_usize;
        self.bytes_left = bytes_max;
        for (range, marker) in ranges {
            let from = match resumed {
                Some((unfinished, from)) if unfinished == range => from,
                _ => range.first,
            };
            match self.check(db, range, from, marker).await {
                Ok(Checked::HasRecords) => {}
                Ok(Checked::Empty) => empty.push((range, marker)),
                Ok(Checked::Unfinished(offset)) => {
                    self.next = Some((range, offset));
                    break;
                }
                Err(error) => {
                    failure = Some(error);
                    failed += 1;
                }
            }
        }

        if let Some(error) = failure {
            tracing::warn!(%error, failed, "failed to check aborted ranges; will retry");
        }
        // Another reader may have cached records that compaction has removed during this pass.
        invalidate_cached(&*db.log, &empty);
        empty.into_iter().map(|(range, _)| range).collect()
    }

    /// Looks for records of an aborted transaction, from the offset `from` up to that of its
    /// transaction marker.
    async fn check(
        &mut self,
        db: &Database,
        range: AbortedRange,
        from: Offset,
        marker: Offset,
    ) -> Result<Checked, logmill_log::Error> {
        let is_aborted = |StoredBatch { envelope, .. }: &StoredBatch| {
            envelope.records > 0
                && envelope.base_offset < marker
                && envelope.producer.is_some_and(|stamp| stamp.id == range.producer)
        };
        let mut from = from.max(db.log.start_offset(range.partition));
        let mut bytes_max = READ_BYTES_MIN;
        while from < marker {
            if self.bytes_left == 0 {
                return Ok(Checked::Unfinished(from));
            }
            let next = db.log.after_accepted(range.partition, from);
            let batches = db.log.read(range.partition, next, bytes_max).await?;
            let bytes: usize = batches.iter().map(StoredBatch::bytes).sum();
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            match batches.last() {
                Some(last) if !batches.iter().any(is_aborted) => from = last.envelope.end_offset(),
                // An empty read proves nothing, since compaction keeps the last batch.
                _ => return Ok(Checked::HasRecords),
            }
            bytes_max = (2 * bytes_max).min(READ_BYTES_MAX);
        }
        Ok(Checked::Empty)
    }
}

/// Returns the aborted ranges of compacted partitions from `first` on, each with the offset of its
/// transaction marker. Returns as many as a pass checks, and one more at which the next pass can
/// begin.
fn next_ranges(views: &Views, first: Option<AbortedRange>) -> Vec<(AbortedRange, Offset)> {
    let catalog = views.catalog();
    // The index is copied, so that no commit waits.
    let index = views.transactions().index.clone();
    let later = index.aborted().skip_while(|(range, _)| Some(*range) < first);
    let compacted = later.filter(|(range, _)| catalog.is_compacted(range.partition));
    compacted.take(PASS_RANGES_MAX + 1).collect()
}

/// Invalidates the log's caches for the partitions of these ranges, each up to its last transaction
/// marker. The ranges must be in ascending order.
fn invalidate_cached(log: &dyn Log, ranges: &[(AbortedRange, Offset)]) {
    for group in ranges.chunk_by(|(left, _), (right, _)| left.partition == right.partition) {
        if let Some((range, marker)) = group.iter().max_by_key(|(_, marker)| *marker) {
            log.invalidate_cached(range.partition, *marker);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use logmill_log::MemoryStore;
    use logmill_log::faulty::FaultyStorage;
    use logmill_model::{Record, RecordBatch, TopicPolicy};
    use tokio::time::timeout;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Commit;
    use crate::clock::Clock;
    use crate::database::Started;
    use crate::internal::TransactionResult;
    use crate::testing::Disk as _;
    use crate::testing::transactions::{
        begin, end, partition, plain, producer, remove_range, set_topic_with, transactional,
    };

    fn compacted_topic() -> Commit {
        set_topic_with(Some(1), TopicPolicy { compact: true, ..TopicPolicy::default() })
    }

    fn range(producer: u64, first: u64) -> AbortedRange {
        AbortedRange { partition: partition(0), producer, first: Offset(first) }
    }

    /// Producers 7 and 8 have aborted. Only the range of 8 has a record left.
    async fn with_long_ranges() -> Arc<Database> {
        let (log, state) = MemoryStore::default().open_log().unwrap();
        let db = Database::start(log, state, Clock::machine(), Duration::MAX, None).db;
        // As compaction leaves it.
        let emptied = |id| {
            let mut commit = transactional(producer(id), 0);
            commit.appends[0].batch = RecordBatch::empty(0);
            commit
        };
        let mut commits = vec![compacted_topic()];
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
            db.committer.commit(commit).await.unwrap();
        }
        db
    }

    #[tokio::test]
    async fn only_a_range_without_any_record_may_be_deleted() {
        let db = with_long_ranges().await;
        let empty = range(7, 0);
        let mut sweep = RangeSweep::default();
        assert_eq!(sweep.next_pass(&db).await, [empty]);

        sweep.next = Some((range(8, 1), Offset(1)));
        assert!(sweep.next_pass(&db).await.is_empty(), "a pass resumes after the last range");
        assert_eq!(sweep.next_pass(&db).await, [empty], "the next one starts over");
    }

    #[tokio::test]
    async fn a_pass_stops_within_a_range_and_the_next_one_resumes_there() {
        let db = with_long_ranges().await;
        let mut sweep = RangeSweep::default();
        let mut empty = sweep.pass(&db, 1).await;
        assert!(empty.is_empty(), "one read does not reach the marker");
        let mut before = None;
        while sweep.next.is_some() {
            assert!(sweep.next > before, "each pass advances");
            before = sweep.next;
            empty.extend(sweep.pass(&db, 1).await);
        }
        assert_eq!(empty, [range(7, 0)]);
    }

    #[tokio::test]
    async fn a_range_is_found_after_compaction_although_its_records_were_cached() {
        let (log, state) = FaultyStorage::new().open_log().unwrap();
        let Started { db, maintenance, .. } =
            Database::start(log, state, Clock::machine(), Duration::MAX, None);
        let mut commits = vec![
            compacted_topic(),
            begin(producer(7), 1),
            transactional(producer(7), 0),
            end(producer(7), TransactionResult::Abort),
        ];
        // Several files of superseded records.
        let record = Record {
            key: Some("k".into()),
            value: Some(vec![b'x'; 8 << 10].into()),
            ..Record::default()
        };
        let mut overwrite = plain(0);
        overwrite.appends[0].batch = RecordBatch::from_records([&record]).unwrap();
        commits.extend(std::iter::repeat_n(overwrite, 60));
        for commit in commits {
            db.committer.commit(commit).await.unwrap();
        }
        assert!(db.log.read_tail(partition(0), Offset(0), 1).is_some());
        let mut sweep = RangeSweep::default();
        assert!(sweep.next_pass(&db).await.is_empty());

        let mut stats = maintenance.watch();
        let maintain = maintenance.attach(db.clone());
        let stop = CancellationToken::new();
        let sweeping = timeout(Duration::from_secs(60), async {
            let _guard = stop.clone().drop_guard();
            loop {
                stats.changed().await.unwrap();
                let empty = sweep.next_pass(&db).await;
                if !empty.is_empty() {
                    break empty;
                }
            }
        });
        let ((), empty) = tokio::join!(maintain(stop.clone()), sweeping);
        assert_eq!(empty.expect("the sweep finds the range"), [range(7, 0)]);

        db.committer.commit(remove_range(range(7, 0))).await.unwrap();
        assert!(db.reader.record_at(partition(0), Offset(0)).await.unwrap().is_none());
        db.sequencer.close().await.unwrap();
    }
}
