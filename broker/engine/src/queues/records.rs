//! Reads the records that a queue delivers, both new and redelivered.

use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{DeadLetter, Envelope, Offset, PartitionId, Record, RecordBatch, Timestamp};
use logmill_state::internal::RecordPosition;
use logmill_wire::LostOffsets;

use super::QueuedRecord;
use super::lane::QueueLane;
use crate::Error;

/// A batch that was read, with the offset of each record.
pub(super) struct DecodedBatch {
    partition: PartitionId,
    envelope: Envelope,
    records: Vec<(Offset, Record)>,
}

/// A record as it is in the log.
pub(super) struct StoredRecord {
    /// If it was redriven, this is its dead letter.
    pub(super) record: Record,
    /// When it was appended to the source, if that is known.
    pub(super) append_ts: Option<Timestamp>,
    /// Number of modules it has passed through.
    pub(super) hops: u8,
}

impl DecodedBatch {
    fn covers(&self, partition: PartitionId, offset: Offset) -> bool {
        let offsets = self.envelope.base_offset..self.envelope.end_offset();
        self.partition == partition && offsets.contains(&offset)
    }

    /// The first record at or after `offset`.
    fn first_from(&self, offset: Offset) -> Option<&(Offset, Record)> {
        self.records.get(self.records.partition_point(|(at, _)| *at < offset))
    }
}

impl QueueLane {
    /// Returns the next undelivered record, or `None` at the end of the source.
    pub(super) async fn new_record(&mut self) -> Result<Option<QueuedRecord>, String> {
        let source = self.id.source;
        loop {
            let next = self.delivery.cursor().next;
            if let Some(batch) = self.new_batch.as_ref().filter(|batch| batch.covers(source, next))
            {
                if let Some((offset, record)) = batch.first_from(next) {
                    let append_ts = batch.envelope.append_ts;
                    let record = record.clone();
                    return Ok(Some(QueuedRecord {
                        offset: *offset,
                        append_ts,
                        attempt: 1,
                        first_failed_ts: None,
                        edited_ts: None,
                        hops: batch.envelope.hops,
                        record,
                    }));
                }
                // Compaction has removed its last records.
                self.delivery.skip_to(batch.envelope.end_offset());
                continue;
            }
            if next >= self.db.log.end_offset(source) {
                return Ok(None);
            }
            let to = self.db.log.after_accepted(source, next);
            if to > next {
                self.delivery.skip_lost(LostOffsets { from: next, to });
                continue;
            }
            let Some(batch) = self.read(source, next).await? else { return Ok(None) };
            self.delivery.skip_to(batch.envelope.base_offset);
            self.new_batch = Some(batch);
        }
    }

    /// Reads a parked record for delivery. If it no longer exists, drops it and returns `None`.
    pub(super) async fn parked_record(
        &mut self,
        offset: Offset,
    ) -> Result<Option<QueuedRecord>, String> {
        let parked = self.delivery.parked_record(offset);
        let place = parked.and_then(|parked| parked.place.as_deref().copied());
        let first_failed_ts =
            parked.and_then(|parked| Some(parked.failed.as_ref()?.first_failed_ts));
        let Some(stored) = self.stored_record(offset, place).await? else {
            if let Some(dead_letter) = self.delivery.remove_missing(offset) {
                tracing::error!(queue = %self.context.deployment, topic = %self.topic, %offset, dead_letter = %dead_letter.offset, "redriven record lost: its dead letter was removed before it was handled");
            }
            return Ok(None);
        };
        let StoredRecord { record, append_ts, hops } = stored;
        let edited_ts = place.and_then(|_| DeadLetter::edited_ts(&record));
        let record = if place.is_some() { DeadLetter::original(&record) } else { record };
        let append_ts = append_ts.unwrap_or(record.create_ts);
        Ok(Some(QueuedRecord {
            offset,
            append_ts,
            attempt: 1,
            first_failed_ts,
            edited_ts,
            hops,
            record,
        }))
    }

    /// The record at an offset of the source, or its dead letter if it was redriven from there.
    pub(super) async fn stored_record(
        &mut self,
        offset: Offset,
        place: Option<RecordPosition>,
    ) -> Result<Option<StoredRecord>, String> {
        let in_source = RecordPosition { partition: self.id.source, offset };
        let RecordPosition { partition, offset } = place.unwrap_or(in_source);
        let has_record = |batch: &&DecodedBatch| batch.covers(partition, offset);
        if ![&self.new_batch, &self.old_batch].into_iter().flatten().any(|batch| has_record(&batch))
        {
            self.old_batch = self.read(partition, offset).await?;
        }
        let batch = [&self.new_batch, &self.old_batch].into_iter().flatten().find(has_record);
        let found = batch.and_then(|batch| Some((batch, batch.first_from(offset)?)));
        let found = found.filter(|(_, (at, _))| *at == offset);
        Ok(found.map(|(batch, (_, record))| {
            let Envelope { append_ts, hops, .. } = batch.envelope;
            match place {
                None => StoredRecord { record: record.clone(), append_ts: Some(append_ts), hops },
                Some(_) => StoredRecord {
                    record: record.clone(),
                    append_ts: DeadLetter::from_record(record)
                        .and_then(|letter| letter.source_append_ts),
                    hops: hops.saturating_sub(1),
                },
            }
        }))
    }

    /// The batch with this offset, or the next one if it no longer exists.
    async fn read(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<DecodedBatch>, String> {
        let stored = match self.db.read(partition, offset, 1).await {
            Ok(batches) => batches.into_iter().next(),
            Err(Error::OffsetOutOfRange { .. }) => None,
            Err(error) => return Err(error.to_string()),
        };
        let Some(stored) = stored else { return Ok(None) };
        let envelope = stored.envelope;
        let records = stored.batch.decompressed(BATCH_BYTES_MAX);
        let records = records
            .map_err(|error| Error::Unreadable { base: envelope.base_offset, error }.to_string())?;
        let records = records.to_records();
        let records = records
            .map(|(delta, record)| (RecordBatch::offset_at(envelope.base_offset, delta), record));
        Ok(Some(DecodedBatch { partition, envelope, records: records.collect() }))
    }
}
