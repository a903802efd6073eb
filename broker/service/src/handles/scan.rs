//! Reads the records of a partition one by one, until a response is full.

use logmill_model::{Offset, Record, RecordBatch, Timestamp};
use logmill_wire::Fault;

use crate::handles::reader::TopicReader;
use crate::limits::{CHUNK_BYTES_MIN, HTTP_RESPONSE_BYTES_MAX};
use crate::memory::MemoryPermit;

/// The progress of filling one response with the records of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Scan {
    /// The offset after the last scanned record.
    pub next: Offset,
    /// The partition's first existing offset, as of the last read.
    pub start: Offset,
    /// The end of the partition's readable records, as of the last read: its durable end, or the
    /// first offset of its oldest open transaction.
    pub end: Offset,
    /// The number of records in the response so far.
    pub records: usize,
    /// The most records that the response may have.
    pub records_max: usize,
    /// The size of the response so far, in bytes.
    pub bytes: usize,
}

impl Scan {
    /// Starts a response with at most `records_max` records, from the offset `next` on.
    pub fn new(next: Offset, records_max: usize) -> Self {
        Self { next, records_max, ..Self::default() }
    }

    fn is_full(&self) -> bool {
        self.records >= self.records_max || self.bytes >= HTTP_RESPONSE_BYTES_MAX
    }

    /// Passes records to `take` until the partition has no more or the response is full. `take`
    /// gets a record's offset, append time and content, and returns its size in the response.
    /// `memory` grows to cover the response and the batch being read.
    ///
    /// # Errors
    /// The errors of [`TopicReader::read`] and of `take`.
    pub async fn read(
        &mut self,
        reader: &TopicReader,
        partition: u32,
        memory: &mut MemoryPermit,
        mut take: impl FnMut(Offset, Timestamp, Record) -> Result<usize, Fault>,
    ) -> Result<(), Fault> {
        reader.wait(reader.caller().identity().meter().ready_to_read()).await?;
        loop {
            let left = HTTP_RESPONSE_BYTES_MAX.saturating_sub(self.bytes);
            // Keep the read small if few records are needed.
            let few = self.records_max.saturating_sub(self.records).saturating_mul(1024);
            let bytes = left.min(few.max(CHUNK_BYTES_MIN));
            memory.grow_for_read(self.bytes + bytes).await;
            let chunk = reader.read(partition, self.next, bytes).await?;
            (self.start, self.end) = (chunk.start, chunk.stable_end);
            if chunk.batches.is_empty() {
                return Ok(());
            }
            for stored in chunk.batches {
                memory.grow(self.bytes + 2 * stored.batch.records_bytes(), 0).await;
                let envelope = &stored.envelope;
                let before = *self;
                self.take(envelope.base_offset, envelope.append_ts, &stored.batch, &mut take)?;
                reader
                    .caller()
                    .identity()
                    .meter()
                    .record_sent(self.records - before.records, self.bytes - before.bytes);
                if self.is_full() {
                    return Ok(());
                }
                self.next = self.next.max(stored.envelope.end_offset());
            }
        }
    }

    /// Passes the records of one batch to `take`, from the scan's next offset until the response is
    /// full. `base` is the batch's base offset, to which the offsets of its records are relative.
    fn take(
        &mut self,
        base: Offset,
        append_ts: Timestamp,
        batch: &RecordBatch,
        take: &mut impl FnMut(Offset, Timestamp, Record) -> Result<usize, Fault>,
    ) -> Result<(), Fault> {
        let records = batch.decompressed()?;
        for record in &records {
            let offset = RecordBatch::offset_at(base, record.offset_delta);
            if offset < self.next {
                continue;
            }
            if self.is_full() {
                break;
            }
            self.bytes += take(offset, append_ts, record.to_record(records.bytes()))?;
            self.records += 1;
            self.next = offset.next();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_starts_at_the_offset_and_stops_at_the_limit() {
        let record =
            |value: &'static str| Record { value: Some(value.into()), ..Record::default() };
        let batch = RecordBatch::from_records(&["a", "b", "c", "d"].map(record)).unwrap();
        let mut scan = Scan::new(Offset(11), 2);
        let mut taken = Vec::new();
        let mut take = |offset, append_ts, record: Record| {
            taken.push((offset, append_ts, record.value.unwrap()));
            Ok(5)
        };
        scan.take(Offset(10), Timestamp(7), &batch, &mut take).unwrap();
        let expected = [(11, "b"), (12, "c")];
        assert_eq!(taken, expected.map(|(at, value)| (Offset(at), Timestamp(7), value.into())));
        assert_eq!((scan.next, scan.records, scan.bytes), (Offset(13), 2, 10));
    }
}
