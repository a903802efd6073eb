//! Caches the decoded batches from which a queue's lane delivers records.
//!
//! A *new* record is one at or after the lane's cursor. A *redriven* record was sent back to the
//! queue from the dead-letter topic. The lane reads it from its dead letter, since the source may
//! no longer have it.

use logmill_log::StoredBatch;
use logmill_model::{DeadLetter, Envelope, Lineage, Offset, PartitionId, Record, Timestamp};
use logmill_state::delivery::Delivery;
use logmill_state::internal::RecordPosition;

use crate::Error;
use crate::lanes::driver::LaneDriver;
use crate::lanes::source::{SourceReader, covers, decode};
use crate::queues::QueuedRecord;
use crate::requests::descent::of_record;

/// The two batches that a lane keeps decoded, so that it does not read a batch again for each of
/// its records.
#[derive(Default)]
pub(super) struct BatchCache {
    /// The batch of the next new record.
    new_batch: Option<DecodedBatch>,
    /// The last batch that was read for a parked or leased record.
    old_batch: Option<DecodedBatch>,
}

/// A batch that was read from the log and decoded.
pub(super) struct DecodedBatch {
    partition: PartitionId,
    pub(super) envelope: Envelope,
    /// Whether the records are delivered with their lineages, as those of a webhook are.
    has_lineages: bool,
    /// The records with their offsets, in ascending order.
    pub(super) records: Vec<(Offset, Record)>,
    /// Whether the batch is [large](logmill_model::RecordBatch::is_large), so that it must not stay
    /// cached.
    is_large: bool,
}

/// A record as the log stores it.
pub(super) struct StoredRecord {
    /// The record itself, or its dead letter if it was redriven.
    pub(super) record: Record,
    /// When the record was appended to the source; `None` if that is unknown.
    pub(super) append_ts: Option<Timestamp>,
    /// The number of hops that the record has taken through modules, bindings and dead-lettering.
    /// For a redriven record, this excludes the hop that its last dead letter added.
    pub(super) hops: u8,
    pub(super) lineage: Option<Lineage>,
    pub(super) is_redriven: bool,
}

impl DecodedBatch {
    /// Reads and decodes the batch at `position`, or a later one if compaction has removed that
    /// batch. Returns `None` if there is no such batch, or if retention has removed the position.
    pub(super) async fn read(
        source: &SourceReader,
        position: RecordPosition,
    ) -> Result<Option<Self>, Error> {
        let Some(stored) = source.batch_at(position).await? else { return Ok(None) };
        let StoredBatch { partition, envelope, .. } = stored;
        let records = decode(&stored)?;
        Ok(Some(Self {
            partition,
            envelope,
            has_lineages: source.has_lineages,
            records,
            is_large: stored.batch.is_large(),
        }))
    }

    fn covers(&self, position: RecordPosition) -> bool {
        covers(self.partition, &self.envelope, position)
    }

    /// Returns the records at or after `from`.
    fn records_from(&self, from: Offset) -> &[(Offset, Record)] {
        &self.records[self.records.partition_point(|(offset, _)| *offset < from)..]
    }

    /// Returns the records at or after `from`, each as it is delivered in its first attempt.
    pub(super) fn new_records(&self, from: Offset) -> impl Iterator<Item = QueuedRecord> {
        let Envelope { append_ts, hops, .. } = self.envelope;
        self.records_from(from).iter().map(move |(offset, record)| {
            let (record, lineage) = self.split_lineage(*offset, record);
            QueuedRecord {
                offset: *offset,
                append_ts,
                attempt: 1,
                first_failed_ts: None,
                tried_ts: None,
                edited_ts: None,
                redriven_from: None,
                hops,
                lineage,
                record,
            }
        })
    }

    /// Returns a copy of the record at `offset` without the header of its lineage, and that lineage.
    fn split_lineage(&self, offset: Offset, record: &Record) -> (Record, Option<Lineage>) {
        let mut record = record.clone();
        if !self.has_lineages {
            return (record, None);
        }
        let lineage = Lineage::take_from(&mut record)
            .map(|stored| of_record(stored, &record))
            .or_else(|| Lineage::of_root(self.partition, &self.envelope, offset, record.create_ts));
        (record, lineage)
    }

    /// Returns the record at exactly `offset`, unless compaction has removed it.
    fn record_at(&self, offset: Offset) -> Option<&Record> {
        let (found, record) = self.records_from(offset).first()?;
        (*found == offset).then_some(record)
    }
}

impl BatchCache {
    /// Returns the cached batch of new records if it covers `position`.
    pub(super) fn new_batch_at(&self, position: RecordPosition) -> Option<&DecodedBatch> {
        self.new_batch.as_ref().filter(|batch| batch.covers(position))
    }

    pub(super) fn set_new_batch(&mut self, batch: Option<DecodedBatch>) {
        self.new_batch = batch;
    }

    /// Returns up to `max` new records from offset `from` on, out of the cached batch. Reads
    /// nothing from the log.
    pub(super) fn upcoming(&self, from: Offset, max: usize) -> Vec<QueuedRecord> {
        match &self.new_batch {
            Some(batch) => batch.new_records(from).take(max).collect(),
            None => Vec::new(),
        }
    }

    /// Drops the batches that the lane has finished, and large ones, whose memory other readers may
    /// need.
    pub(super) fn release(&mut self, delivery: &Delivery) {
        let next = delivery.cursor().next;
        self.new_batch.take_if(|batch| batch.is_large || batch.envelope.end_offset() <= next);
        self.old_batch.take_if(|batch| batch.is_large || delivery.open_records() == 0);
    }

    /// Reads the record at `offset` of the source. For a redriven record, reads the dead letter at
    /// position `dead_letter` instead. Returns `None` if the record or its dead letter no longer
    /// exists.
    pub(super) async fn stored_record(
        &mut self,
        driver: &LaneDriver,
        offset: Offset,
        dead_letter: Option<RecordPosition>,
    ) -> Result<Option<StoredRecord>, Error> {
        let position = dead_letter.unwrap_or_else(|| driver.source.position(offset));
        if self.batch_at(position).is_none() {
            self.release(&driver.delivery);
            self.old_batch = DecodedBatch::read(&driver.source, position).await?;
        }
        let Some(batch) = self.batch_at(position) else { return Ok(None) };
        let Some(record) = batch.record_at(position.offset) else { return Ok(None) };
        let (record, lineage) = batch.split_lineage(position.offset, record);

        let Envelope { append_ts, hops, .. } = batch.envelope;
        if dead_letter.is_none() {
            let append_ts = Some(append_ts);
            return Ok(Some(StoredRecord { record, append_ts, hops, lineage, is_redriven: false }));
        }
        let letter = DeadLetter::from_record(&record);
        let (append_ts, lineage) =
            letter.map(|letter| (letter.source_append_ts, letter.lineage)).unwrap_or_default();
        // Writing the dead letter added a hop.
        let hops = hops.saturating_sub(1);
        Ok(Some(StoredRecord { record, append_ts, hops, lineage, is_redriven: true }))
    }

    /// Returns the cached batch that covers `position`, if there is one.
    fn batch_at(&self, position: RecordPosition) -> Option<&DecodedBatch> {
        self.new_batch.iter().chain(&self.old_batch).find(|batch| batch.covers(position))
    }
}
