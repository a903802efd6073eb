//! Reads partitions backward for a key's timeline, and skips removed or corrupt batches.
//!
//! Two limits apply. The *budget* bounds the bytes and the time of one request, and stops it at
//! once. The *quota* is the client's allowance for scanned records, and ends a page only after some
//! progress.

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

/// The number of offsets that are read to look up one record. They start at a multiple of this
/// number, and the next lookups usually fall among them too.
const LOOKUP_OFFSETS: u64 = 64;

/// The reason why a timeline's search cannot continue.
pub(super) enum Stop {
    /// The search has spent its budget.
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

/// The bytes that a search may still read, and the time by which it must stop.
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

/// The position of a backward scan in one partition.
pub(super) struct Cursor {
    pub(super) partition: PartitionId,
    pub(super) source: Source,
    /// The offsets that are still to be read.
    pub(super) unread: Range<Offset>,
    /// The time before which all unread batches were appended.
    before: Timestamp,
    reader: BackwardReader,
}

impl Cursor {
    /// Creates a cursor for the block of [`LOOKUP_OFFSETS`] offsets that contains a record. `end`
    /// is the end offset of its partition.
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

    /// Returns the time before which all unread batches were appended, or `None` if no batch is
    /// left.
    pub(super) fn unread_before(&self) -> Option<Timestamp> {
        if self.unread.is_empty() { None } else { Some(self.before) }
    }
}

/// Reads the partitions of one timeline request, and accounts for its budget and its quota.
pub(super) struct Reader<'a> {
    db: &'a Database,
    pub(super) budget: Budget,
    pub(super) quota: &'a ScanQuota,
    /// The number of bytes that were charged to the quota so far.
    charged: usize,
    /// The partitions in which corrupt data was skipped.
    pub(super) damaged: BTreeSet<PartitionId>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(db: &'a Database, budget: Budget, quota: &'a ScanQuota) -> Self {
        Self { db, budget, quota, charged: 0, damaged: BTreeSet::new() }
    }

    pub(super) fn is_at_quota(&self) -> bool {
        self.charged >= self.quota.bytes_max
    }

    /// Creates a cursor for the batches that were appended to a partition within a time range.
    /// Returns `None` if there are none.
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
        if unread.is_empty() {
            return Ok(None);
        }

        let reader = BackwardReader::default();
        Ok(Some(Cursor { partition, source, unread, before: times.end, reader }))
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

    /// Returns the records of a batch that `keep` accepts and that retention has not removed,
    /// newest first. All records of the batch count against the quota.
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
