//! Reads partitions backward within a budget, and past removed or corrupt batches.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use logmill_log::StoredBatch;
use logmill_model::{
    Offset, PartitionId, Record, RecordBatch, RecordRef, StartPosition, Timestamp,
};
use logmill_state::database::Database;
use logmill_state::internal::RecordPosition;
use tokio::time::Instant;

use super::scope::Source;
use crate::Error;
use crate::backward::{BackwardReader, ScanQuota, batch_bytes, record_bytes};
use crate::limits::TIMELINE_READ_BYTES;

/// A lookup reads an aligned block of this many offsets, since the next ones are usually nearby.
const LOOKUP_OFFSETS: u64 = 64;

/// Why a search cannot go on.
pub(super) enum Stop {
    /// Its budget is spent.
    Exhausted,
    Failed(Box<Error>),
}

impl<E> From<E> for Stop
where
    Error: From<E>,
{
    fn from(error: E) -> Self {
        let error = Error::from(error);
        Self::Failed(Box::new(error))
    }
}

/// The bytes and the time that are left.
pub(super) struct Budget {
    bytes: usize,
    deadline: Instant,
}

impl Budget {
    pub(super) fn new(bytes: usize, time: Duration) -> Self {
        Self { bytes, deadline: Instant::now() + time }
    }

    pub(super) fn check(&self) -> Result<(), Stop> {
        let is_left = self.bytes > 0 && Instant::now() < self.deadline;
        if is_left { Ok(()) } else { Err(Stop::Exhausted) }
    }
}

/// The progress in one partition.
pub(super) struct Cursor {
    pub(super) partition: PartitionId,
    pub(super) source: Source,
    /// The offsets that are still to be read.
    pub(super) unread: Range<Offset>,
    /// Their batches are older than this.
    before: Timestamp,
    reader: BackwardReader,
}

impl Cursor {
    /// A cursor for the block of a record that is before `end`, the end of its partition.
    pub(super) fn around(position: RecordPosition, end: Offset) -> Self {
        let RecordPosition { partition, offset } = position;
        let start = offset.0 - offset.0 % LOOKUP_OFFSETS;
        Self {
            partition,
            source: Source::Topic,
            unread: Offset(start)..Offset(start.saturating_add(LOOKUP_OFFSETS)).min(end),
            before: Timestamp(u64::MAX),
            reader: BackwardReader::new(LOOKUP_OFFSETS, TIMELINE_READ_BYTES),
        }
    }

    /// The time from which all batches have been read; `None` if none is left.
    pub(super) fn unread_before(&self) -> Option<Timestamp> {
        (!self.unread.is_empty()).then_some(self.before)
    }
}

pub(super) struct Reader<'a> {
    db: &'a Database,
    pub(super) budget: Budget,
    pub(super) quota: &'a ScanQuota,
    /// The bytes that it has charged to the quota.
    charged: usize,
    /// The partitions in which it has skipped corrupt data.
    pub(super) damaged: BTreeSet<PartitionId>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(db: &'a Database, budget: Budget, quota: &'a ScanQuota) -> Self {
        Self { db, budget, quota, charged: 0, damaged: BTreeSet::new() }
    }

    pub(super) fn is_at_quota(&self) -> bool {
        self.charged >= self.quota.bytes_max
    }

    /// A cursor for the batches of a time range; `None` if there are none.
    pub(super) async fn open(
        &self,
        partition: PartitionId,
        source: Source,
        times: Range<Timestamp>,
    ) -> Result<Option<Cursor>, Stop> {
        let mut unread = self.db.log.ends(partition);
        if unread.is_empty() {
            return Ok(None);
        }
        self.budget.check()?;
        for (offset, time) in [(&mut unread.start, times.start), (&mut unread.end, times.end)] {
            match self.db.reader.position(partition, StartPosition::Time(time)).await {
                Ok(found) => *offset = found,
                // The range stays wider, and reading it reports the corruption.
                Err(error) if error.corrupt().is_some() => {}
                Err(error) => return Err(error.into()),
            }
        }
        let has_batches = !unread.is_empty();
        let reader = BackwardReader::default();
        let cursor = Cursor { partition, source, unread, before: times.end, reader };
        Ok(has_batches.then_some(cursor))
    }

    /// Moves a cursor back, and returns the batches that it has passed, oldest first. There may be none.
    pub(super) async fn step(&mut self, cursor: &mut Cursor) -> Result<Vec<StoredBatch>, Stop> {
        self.budget.check()?;
        let window = cursor.reader.read(self.db, cursor.partition, cursor.unread.clone()).await?;
        if window.is_corrupt {
            self.damaged.insert(cursor.partition);
        }
        let bytes: usize = window.batches.iter().map(batch_bytes).sum();
        self.budget.bytes = self.budget.bytes.saturating_sub(bytes);
        cursor.unread.end = window.start;
        if let Some(oldest) = window.batches.first() {
            cursor.unread.end = window.start.min(oldest.envelope.base_offset);
            cursor.before = cursor.before.min(oldest.envelope.append_ts.plus_ms(1));
        }
        Ok(window.batches)
    }

    /// The records of a batch that `keep` accepts and that retention has not removed, newest first.
    /// All of its records count against the quota.
    pub(super) fn select(
        &mut self,
        stored: &StoredBatch,
        keep: impl Fn(&RecordRef<'_>) -> bool,
    ) -> Vec<(RecordPosition, Record)> {
        let partition = stored.partition;
        let Ok(records) = stored.batch.decompressed() else {
            self.damaged.insert(partition);
            return Vec::new();
        };
        let bytes: usize = records.iter().map(record_bytes).sum();
        self.charged += bytes;
        self.quota.charge(bytes);
        let start = self.db.log.start_offset(partition);
        let mut selected = Vec::new();
        for record in &records {
            let offset = RecordBatch::offset_at(stored.envelope.base_offset, record.offset_delta);
            if offset >= start && keep(&record) {
                let position = RecordPosition { partition, offset };
                selected.push((position, record.to_record(records.bytes())));
            }
        }
        selected.reverse();
        selected
    }
}
