//! Reads the records that a queue delivers, both new and redelivered.

use logmill_log::StoredBatch;
use logmill_model::{DeadLetter, Envelope, Offset, PartitionId, Record, Timestamp};
use logmill_state::internal::RecordPosition;

use super::QueueLane;
use crate::Error;
use crate::lanes::source::{covers, decode};
use crate::queues::QueuedRecord;

/// A batch that was read, with the offset of each record.
pub(super) struct DecodedBatch {
    partition: PartitionId,
    pub(super) envelope: Envelope,
    pub(super) records: Vec<(Offset, Record)>,
    /// See [`RecordBatch::is_large`](logmill_model::RecordBatch::is_large).
    is_large: bool,
}

/// A record as it is in the log.
pub(super) struct StoredRecord {
    /// If it was redriven, this is its dead letter.
    pub(super) record: Record,
    /// When it was appended to the source, if that is known.
    pub(super) append_ts: Option<Timestamp>,
    /// Number of modules it has passed through.
    pub(super) hops: u8,
    pub(super) is_redriven: bool,
}

impl DecodedBatch {
    /// The first record at or after `offset`.
    fn first_from(&self, offset: Offset) -> Option<&(Offset, Record)> {
        self.records.get(self.records.partition_point(|(at, _)| *at < offset))
    }

    /// One of its records, before its first attempt.
    fn new_record(&self, offset: Offset, record: &Record) -> QueuedRecord {
        let Envelope { append_ts, hops, .. } = self.envelope;
        QueuedRecord {
            offset,
            append_ts,
            attempt: 1,
            first_failed_ts: None,
            tried_ts: None,
            edited_ts: None,
            redriven_from: None,
            hops,
            record: record.clone(),
        }
    }
}

impl QueueLane {
    /// Drops the batches that the lane has finished, and large ones, whose memory other readers may need.
    pub(super) fn release_batches(&mut self) {
        let delivery = &self.driver.delivery;
        let next = delivery.cursor().next;
        self.new_batch.take_if(|batch| batch.is_large || batch.envelope.end_offset() <= next);
        self.old_batch.take_if(|batch| batch.is_large || delivery.open_records() == 0);
    }

    /// Returns up to `max` new records from the batch of the next one, without reading.
    pub(super) fn upcoming(&self, max: usize) -> Vec<QueuedRecord> {
        let next = self.driver.delivery.cursor().next;
        let Some(batch) = &self.new_batch else { return Vec::new() };
        let first = batch.records.partition_point(|(at, _)| *at < next);
        let records = batch.records[first..].iter().take(max);
        records.map(|(offset, record)| batch.new_record(*offset, record)).collect()
    }

    /// Returns the record at the cursor, selected or not, or `None` at the end of the source.
    pub(super) async fn record_at_cursor(&mut self) -> Result<Option<QueuedRecord>, Error> {
        loop {
            self.skip_discarded();
            let next = self.driver.delivery.cursor().next;
            let position = self.driver.source.position(next);
            if let Some(batch) = self
                .new_batch
                .as_ref()
                .filter(|batch| covers(batch.partition, &batch.envelope, position))
            {
                if let Some((offset, record)) = batch.first_from(next) {
                    return Ok(Some(batch.new_record(*offset, record)));
                }
                // It is a marker or aborted, or compaction has removed its last records.
                self.driver.delivery.skip_to(batch.envelope.end_offset());
                self.must_commit = true;
                continue;
            }
            if next >= self.driver.source.end() {
                return Ok(None);
            }
            if let Some(lost) = self.driver.source.accepted_loss(next) {
                self.driver.delivery.skip_lost(lost);
                continue;
            }
            self.release_batches();
            let Some(batch) = self.read(position).await? else { return Ok(None) };
            self.driver.delivery.skip_to(batch.envelope.base_offset);
            self.new_batch = Some(batch);
        }
    }

    /// Moves the cursor past the discarded records at it, if the queue skips those.
    pub(super) fn skip_discarded(&mut self) {
        if self.leasing.skips_discarded {
            let next = self.driver.delivery.cursor().next;
            let kept = self.driver.db.views.discards().of(self.driver.id.source).skip(next);
            self.driver.delivery.skip_to(kept);
            self.must_commit |= kept > next;
        }
    }

    /// Reads a parked record for delivery. If it no longer exists, drops it and returns `None`.
    pub(super) async fn parked_record(
        &mut self,
        offset: Offset,
    ) -> Result<Option<QueuedRecord>, Error> {
        let parked = self.driver.delivery.parked_record(offset);
        let place = self.driver.dead_letter_of(offset);
        let failed = parked.and_then(|parked| parked.failed.as_deref());
        let first_failed_ts =
            failed.filter(|failed| failed.attempts > 0).map(|failed| failed.first_failed_ts);
        let tried_ts = self.driver.delivery.tried_ts(offset);
        let Some(stored) = self.stored_record(offset, place).await? else {
            self.skip_missing(offset);
            return Ok(None);
        };
        let StoredRecord { record, append_ts, hops, is_redriven } = stored;
        let redriven_from = is_redriven.then(|| Box::new(record.clone()));
        let edited_ts = redriven_from.as_deref().and_then(DeadLetter::edited_ts);
        let record = if is_redriven { DeadLetter::original(&record) } else { record };
        let append_ts = append_ts.unwrap_or(record.create_ts);
        Ok(Some(QueuedRecord {
            offset,
            append_ts,
            attempt: 1,
            first_failed_ts,
            tried_ts,
            edited_ts,
            redriven_from,
            hops,
            record,
        }))
    }

    /// Gives up a parked record that retention or compaction has removed.
    pub(super) fn skip_missing(&mut self, offset: Offset) {
        if self.driver.dead_letter_of(offset).is_none() && offset < self.driver.source.start() {
            self.skip_removed_record(offset);
        } else if let Some(dead_letter) = self.driver.delivery.remove_missing(offset) {
            self.driver.spec.report_lost(offset, dead_letter, self.driver.db.clock.now());
        }
    }

    /// The record at an offset of the source, or its dead letter if it was redriven from there.
    pub(super) async fn stored_record(
        &mut self,
        offset: Offset,
        place: Option<RecordPosition>,
    ) -> Result<Option<StoredRecord>, Error> {
        let position = place.unwrap_or_else(|| self.driver.source.position(offset));
        let offset = position.offset;
        let has_record = |batch: &&DecodedBatch| covers(batch.partition, &batch.envelope, position);
        if ![&self.new_batch, &self.old_batch].into_iter().flatten().any(|batch| has_record(&batch))
        {
            self.release_batches();
            self.old_batch = self.read(position).await?;
        }
        let batch = [&self.new_batch, &self.old_batch].into_iter().flatten().find(has_record);
        Ok(batch.and_then(|batch| {
            let (_, record) = batch.first_from(offset).filter(|(at, _)| *at == offset)?;
            let Envelope { append_ts, hops, .. } = batch.envelope;
            let record = record.clone();
            let is_redriven = place.is_some();
            if !is_redriven {
                return Some(StoredRecord {
                    record,
                    append_ts: Some(append_ts),
                    hops,
                    is_redriven,
                });
            }
            let append_ts =
                DeadLetter::from_record(&record).and_then(|letter| letter.source_append_ts);
            Some(StoredRecord { record, append_ts, hops: hops.saturating_sub(1), is_redriven })
        }))
    }

    pub(super) async fn read(
        &self,
        position: RecordPosition,
    ) -> Result<Option<DecodedBatch>, Error> {
        let Some(stored) = self.driver.source.batch_at(position).await? else { return Ok(None) };
        let StoredBatch { partition, envelope, .. } = stored;
        Ok(Some(DecodedBatch {
            partition,
            envelope,
            records: decode(&stored)?,
            is_large: stored.batch.is_large(),
        }))
    }
}
