//! Finds the offsets of the records that one erasure applies to.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use logmill_log::StoredBatch;
use logmill_model::{Offset, PartitionId, Record, RecordBatch};

use crate::Error;
use crate::database::Reader;
use crate::internal::{ErasureRecord, ScheduleLocation, ScheduleRecord};
use crate::views::erasures::{Erasures, ShowErased};

/// The size of one read, in bytes.
const READ_BYTES: usize = 1 << 20;

/// The size of one read for single offsets, which may be far apart, in bytes.
const LOOKUP_BYTES: usize = 64 << 10;

/// A search for the records of one erasure, whether or not that has begun.
pub struct ErasedSearch {
    reader: Reader,
    /// A view that has only the erasure.
    erasure: Arc<Erasures>,
}

impl ErasedSearch {
    /// Prepares a search for the records of an erasure, whenever they were committed. Records that
    /// earlier erasures have already hidden are not found.
    pub fn new(reader: &Reader, erasure: ErasureRecord) -> Self {
        Self {
            reader: reader.showing(ShowErased::OfOpen),
            erasure: Arc::new(Erasures::preview(erasure)),
        }
    }

    /// Searches the first megabyte of a partition's `unread` offsets, and advances that range.
    /// Returns the offsets found, in ascending order. Skips the offsets that cannot be read because
    /// they are removed or lost.
    ///
    /// # Errors
    /// Any other error of the read.
    pub async fn next_in(
        &self,
        partition: PartitionId,
        unread: &mut Range<Offset>,
    ) -> Result<Vec<Offset>, Error> {
        self.read(partition, unread, READ_BYTES).await
    }

    /// Returns those of a partition's `offsets` whose records are erased, in ascending order.
    ///
    /// # Errors
    /// As for [`next_in`](Self::next_in).
    pub async fn among(
        &self,
        partition: PartitionId,
        offsets: &BTreeSet<Offset>,
    ) -> Result<Vec<Offset>, Error> {
        let mut found = Vec::new();
        let mut unread = Offset::ZERO..self.reader.log.end_offset(partition);
        while let Some(next) = offsets.range(unread.start..).next()
            && *next < unread.end
        {
            unread.start = *next;
            let erased = self.read(partition, &mut unread, LOOKUP_BYTES).await?;
            found.extend(erased.into_iter().filter(|offset| offsets.contains(offset)));
        }
        Ok(found)
    }

    /// Lists the pending delayed records with the erasure's keys, as far as they were stored at the
    /// offset `from` of `_schedules` or later.
    ///
    /// # Errors
    /// As for [`next_in`](Self::next_in).
    pub async fn delayed(&self, from: Offset) -> Result<Vec<ScheduleLocation>, Error> {
        let mut pending = Vec::new();
        for topic in self.erasure.all().flat_map(|erasure| &erasure.record.scope.topics) {
            let schedules = self.reader.views.schedules();
            pending.extend(schedules.pending(*topic).filter(|delayed| delayed.offset >= from));
        }

        let offsets = pending.iter().map(|delayed| delayed.offset).collect();
        let found = self.among(PartitionId::SCHEDULES, &offsets).await?;
        pending.retain(|delayed| found.binary_search(&delayed.offset).is_ok());
        Ok(pending)
    }

    async fn read(
        &self,
        partition: PartitionId,
        unread: &mut Range<Offset>,
        bytes_max: usize,
    ) -> Result<Vec<Offset>, Error> {
        let wanted = unread.clone();
        let batches = match self.reader.read_past_open(partition, wanted.start, bytes_max).await {
            Ok(batches) => batches,
            Err(Error::OffsetOutOfRange { start, .. }) if start > wanted.start => {
                unread.start = start;
                return Ok(Vec::new());
            }
            Err(Error::CorruptRange(lost)) if lost.to > wanted.start => {
                unread.start = lost.to;
                return Ok(Vec::new());
            }
            Err(error) => return Err(error),
        };
        unread.start = batches.last().map_or(wanted.end, |last| last.envelope.end_offset());

        let erasure = Arc::clone(&self.erasure);
        let search = move || {
            let mut found = Vec::new();
            for stored in &batches {
                let base = stored.envelope.base_offset;
                let erased = erased_in(&erasure, stored)
                    .map_err(|error| Error::Unreadable { base, error })?;
                found.extend(erased.into_iter().filter(|offset| wanted.contains(offset)));
            }
            Ok(found)
        };
        logmill_task::blocking(search).await?
    }
}

/// Lists the offsets of a batch's erased records.
fn erased_in(
    erasure: &Erasures,
    stored: &StoredBatch,
) -> Result<Vec<Offset>, logmill_model::Error> {
    let records = stored.batch.decompressed()?;
    let offset_at = |delta| RecordBatch::offset_at(stored.envelope.base_offset, delta);
    if stored.partition == PartitionId::SCHEDULES {
        let erased = records.to_records().filter(|(_, record)| is_erased_delayed(erasure, record));
        return Ok(erased.map(|(delta, _)| offset_at(delta)).collect());
    }

    let erased = records.iter().filter(|record| erasure.has_erased(stored, record, |_| true));
    Ok(erased.map(|record| offset_at(record.offset_delta)).collect())
}

/// Whether a record of `_schedules` stores a delayed record with one of the erasure's keys.
fn is_erased_delayed(erasure: &Erasures, stored: &Record) -> bool {
    // The topic's other records, such as cron entries, do not decode as delayed records.
    let Ok((_, delayed)) = ScheduleRecord::delayed(stored.clone()) else { return false };
    delayed.key.is_some_and(|key| !erasure.with_key(&key).is_empty())
}
