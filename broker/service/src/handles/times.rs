//! Finds records by their timestamps, which need not be in order.
//!
//! A lookup scans the partition in *steps*, and records what it learns in the partition's time
//! index, so that later lookups can skip those ranges.

use logmill_engine::PartitionChunk;
use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{Offset, RecordBatch, StartPosition, Timestamp};
use logmill_task::{Canceled, blocking};
use logmill_wire::{ErrorCode, Fault};
use tokio::time::{Instant, timeout_at};

use super::reader::TopicReader;
use crate::Result;
use crate::time_index::TimeIndexKey;

/// The size of each read from the log during a scan.
const READ_BYTES: usize = 1024 * 1024;
/// The uncompressed size after which a step of a scan ends.
const STEP_BYTES: usize = 4 * 1024 * 1024;

/// The record that a lookup by time searches for.
#[derive(Debug, Clone, Copy)]
pub enum TimeTarget {
    /// The first record with this timestamp or a later one.
    AtLeast(Timestamp),
    /// The first record with the partition's highest timestamp.
    Highest,
}

/// A request for the offset of a timestamp.
#[derive(Debug, Clone, Copy)]
pub struct TimeLookup {
    /// The partition to search.
    pub partition: u32,
    /// The record to find.
    pub target: TimeTarget,
    /// Whether the timestamp of a record is the time at which the broker appended it, rather than
    /// its producer's.
    pub uses_append_time: bool,
    /// The deadline after which the lookup stops scanning, and fails.
    pub until: Instant,
}

/// The result of a step of a scan.
struct Scanned {
    /// The offset after the scanned records.
    next: Offset,
    /// The highest timestamp of the scanned records, or `None` if there were none.
    highest: Option<Timestamp>,
    /// The offset and timestamp of the first record that matches.
    found: Option<(Offset, Timestamp)>,
    /// The uncompressed size of the scanned batches.
    bytes: usize,
}

impl TopicReader {
    /// Returns the offset and timestamp of the record that a lookup searches for, or `None` if
    /// there is none. Scans only the ranges that the partition's index cannot exclude. All scanned
    /// bytes count against the token's quota.
    ///
    /// # Errors
    /// As [`read`](Self::read). Unavailable if the lookup's deadline passes; another call then
    /// continues the scan.
    pub async fn find_time(&self, lookup: TimeLookup) -> Result<Option<(Offset, Timestamp)>> {
        let TimeLookup { partition, target, uses_append_time, until } = lookup;
        let mut start = self.offset(partition, StartPosition::Earliest).await?;
        let mut end = self.offset(partition, StartPosition::Latest).await?;
        let skipped = match target {
            // The log has an index of append times.
            TimeTarget::AtLeast(time) if uses_append_time => {
                self.offset(partition, StartPosition::Time(time)).await?
            }
            _ => start,
        };

        let cx = self.cx.for_partition(&self.topic, partition);
        let topic_id = cx.engine().topics().id(&self.topic).map_err(|error| cx.fault(error))?;
        let key = TimeIndexKey { topic_id, partition, uses_append_time };
        let index = cx.shard.time_indexes.get(key);
        let identity = cx.identity();
        loop {
            let next = {
                let mut index = index.lock();
                // Retention has removed the records before the start.
                index.set(Offset(0)..start, None);
                let range = start.max(skipped)..end;
                let time = match target {
                    TimeTarget::AtLeast(time) => Some(time),
                    TimeTarget::Highest => index.highest(range.clone()),
                };
                time.and_then(|time| Some((index.first(range, time)?, time)))
            };
            let Some((from, time)) = next else { return Ok(None) };

            let quota = timeout_at(until, identity.meter().ready_to_read());
            let is_ready = self.wait(quota).await?.is_ok();
            if !is_ready || Instant::now() >= until {
                let text = "the timestamps of the partition are still being indexed; try again";
                return Err(Fault::new(ErrorCode::Unavailable, text));
            }

            // The scan holds one batch as it is stored, and decompressed.
            let mut memory = identity.peer().responses.permit();
            memory.grow_for_read(2 * SHARED_BATCH_BYTES_MAX).await;
            let chunk = match self.read(partition, from, READ_BYTES).await {
                Err(fault) if fault.code == ErrorCode::OffsetOutOfRange => {
                    start = self.offset(partition, StartPosition::Earliest).await?;
                    end = end.min(self.offset(partition, StartPosition::Latest).await?);
                    continue;
                }
                chunk => chunk?,
            };
            let largest = chunk.batches.iter().map(|stored| stored.batch.records_bytes()).max();
            memory.grow(2 * largest.unwrap_or(0), 0).await;

            let scanned = blocking(move || {
                let _memory = memory;
                scan(&chunk, from, end, time, uses_append_time)
            });
            let scanned = scanned.await.map_err(|Canceled| Fault::shutting_down())??;

            identity.meter().charge_read(scanned.bytes);
            index.lock().set(from..scanned.next, scanned.highest);
            if scanned.found.is_some() {
                return Ok(scanned.found);
            }
            if scanned.next <= from {
                // Nothing is readable from here on.
                end = from;
            }
        }
    }
}

/// Scans the records of a chunk within `from..end` for the first one with a timestamp of at least
/// `time`.
fn scan(
    chunk: &PartitionChunk,
    from: Offset,
    end: Offset,
    time: Timestamp,
    uses_append_time: bool,
) -> Result<Scanned> {
    let mut scanned = Scanned { next: from, highest: None, found: None, bytes: 0 };
    for stored in &chunk.batches {
        let records = stored.batch.decompressed();
        let records = records.map_err(|error| Fault::new(ErrorCode::Corrupt, error.to_string()))?;
        for record in &records {
            let offset = RecordBatch::offset_at(stored.envelope.base_offset, record.offset_delta);
            let own = if uses_append_time { stored.envelope.append_ts } else { record.create_ts };
            if (from..end).contains(&offset) {
                scanned.highest = scanned.highest.max(Some(own));
                if own >= time && scanned.found.is_none() {
                    scanned.found = Some((offset, own));
                }
            }
        }
        scanned.next = stored.envelope.end_offset().min(end);
        scanned.bytes += records.bytes().len();
        if scanned.found.is_some() || scanned.next == end || scanned.bytes >= STEP_BYTES {
            break;
        }
    }
    Ok(scanned)
}
