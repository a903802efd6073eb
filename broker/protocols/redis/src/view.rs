//! Reads the entries of a stream by offset, and finds the offsets of IDs.

use std::ops::{Bound, Range};

use logmill_model::{EncodedRecord, Offset, RecordBatch, StartPosition, Timestamp};
use logmill_service::{ErrorCode, Extent, Fault, TopicReader};
use tokio::task::coop::consume_budget;

use crate::command::IdRange;
use crate::entry::EntryId;
use crate::error::Result;
use crate::limits::READ_BYTES;

/// Each read that continues the previous one is this many times as large.
const READ_AHEAD_GROWTH: usize = 8;

/// A record of a stream. It may be discarded.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) offset: Offset,
    pub(crate) id: EntryId,
    pub(crate) record: EncodedRecord,
}

/// The entries that a stream had at one moment. It keeps those of its latest read.
pub(crate) struct View {
    pub(crate) reader: TopicReader,
    /// The identity of the topic.
    pub(crate) topic: u64,
    pub(crate) extent: Extent,
    loaded: Range<Offset>,
    loaded_bytes: usize,
    entries: Vec<Entry>,
}

impl View {
    pub(crate) async fn new(reader: TopicReader, topic: u64) -> Result<Self> {
        let extent = reader.extent(0).await?;
        let (loaded, loaded_bytes, entries) = Default::default();
        Ok(Self { reader, topic, extent, loaded, loaded_bytes, entries })
    }

    pub(crate) fn start(&self) -> Offset {
        self.extent.offsets.start
    }

    pub(crate) fn end(&self) -> Offset {
        self.extent.offsets.end
    }

    /// Afterwards, either `from` is loaded, or it is no longer within the extent.
    async fn load(&mut self, from: Offset, bytes_max: usize) -> Result<()> {
        let end = self.end();
        self.entries.clear();
        (self.loaded, self.loaded_bytes) = (from..from, 0);
        let chunk = match self.reader.read(0, from, bytes_max).await {
            // Retention has removed it meanwhile.
            Err(fault) if fault.code == ErrorCode::OffsetOutOfRange => {
                let start = self.reader.offset(0, StartPosition::Earliest).await?;
                self.extent.offsets.start = if start > from { start.min(end) } else { end };
                return Ok(());
            }
            chunk => chunk?,
        };
        for stored in &chunk.batches {
            let records = stored.batch.decompressed().map_err(Fault::from)?;
            let (base, append_ts) = (stored.envelope.base_offset, stored.envelope.append_ts);
            self.entries.extend(records.iter().map(|record| {
                let offset = RecordBatch::offset_at(base, record.offset_delta);
                let record = records.share(&record);
                Entry { offset, id: EntryId::of(&record, self.topic, offset, append_ts), record }
            }));
            self.loaded = self.loaded.start.min(base)..stored.envelope.end_offset();
            self.loaded_bytes += records.bytes().len();
            if self.loaded_bytes >= READ_BYTES {
                break;
            }
        }
        if self.loaded.end <= from {
            self.loaded.end = end;
        }
        self.entries.retain(|entry| self.extent.offsets.contains(&entry.offset));
        Ok(())
    }

    /// The first record at or after an offset.
    async fn record_from(&mut self, mut offset: Offset) -> Result<Option<Entry>> {
        loop {
            consume_budget().await;
            offset = offset.max(self.start());
            if offset >= self.end() {
                return Ok(None);
            }
            if !self.loaded.contains(&offset) {
                let ahead = if offset == self.loaded.end { self.loaded_bytes } else { 0 };
                self.load(offset, (ahead * READ_AHEAD_GROWTH).clamp(1, READ_BYTES)).await?;
                continue;
            }
            match self.entries.get(self.entries.partition_point(|entry| entry.offset < offset)) {
                Some(entry) => return Ok(Some(entry.clone())),
                None => offset = self.loaded.end,
            }
        }
    }

    /// The last record before an offset.
    async fn record_before(&mut self, mut end: Offset) -> Result<Option<Entry>> {
        loop {
            consume_budget().await;
            end = end.min(self.end());
            if end <= self.start() {
                return Ok(None);
            }
            let last = Offset(end.0 - 1);
            if !self.loaded.contains(&last) {
                let growth = READ_AHEAD_GROWTH.min(READ_BYTES / self.loaded_bytes.max(1));
                let ahead = self.loaded.start.distance_to(self.loaded.end) * growth as u64;
                match ahead {
                    1.. if end == self.loaded.start => {
                        let from = Offset(end.0.saturating_sub(ahead)).max(self.start());
                        self.load(from, self.loaded_bytes.max(1) * growth * 2).await?;
                    }
                    _ => self.load(last, 1).await?,
                }
                continue;
            }
            match self.entries[..self.entries.partition_point(|entry| entry.offset < end)].last() {
                Some(entry) => return Ok(Some(entry.clone())),
                None => end = self.loaded.start,
            }
        }
    }

    /// The record at an offset, even if it is discarded.
    pub(crate) async fn record_at(&mut self, offset: Offset) -> Result<Option<Entry>> {
        Ok(self.record_from(offset).await?.filter(|entry| entry.offset == offset))
    }

    /// The ID of the last record before an offset, even if it is discarded; `0-0` if there is none.
    pub(crate) async fn id_before(&mut self, end: Offset) -> Result<EntryId> {
        Ok(self.record_before(end).await?.map_or(EntryId::MIN, |entry| entry.id))
    }

    /// Takes the first entry of a range that is not discarded.
    pub(crate) async fn pop_first(&mut self, range: &mut Range<Offset>) -> Result<Option<Entry>> {
        loop {
            range.start = self.extent.discarded.skip(range.start.max(self.start()));
            let found = if range.is_empty() { None } else { self.record_from(range.start).await? };
            let Some(entry) = found.filter(|entry| entry.offset < range.end) else {
                return Ok(None);
            };
            range.start = entry.offset.next();
            if self.extent.has(entry.offset) {
                return Ok(Some(entry));
            }
        }
    }

    /// Takes the last entry of a range that is not discarded.
    pub(crate) async fn pop_last(&mut self, range: &mut Range<Offset>) -> Result<Option<Entry>> {
        loop {
            let discarded = self.extent.discarded.range_of(Offset(range.end.0.saturating_sub(1)));
            range.end = discarded.map_or(range.end, |discarded| discarded.start);
            let found = if range.is_empty() { None } else { self.record_before(range.end).await? };
            let Some(entry) = found.filter(|entry| entry.offset >= range.start) else {
                return Ok(None);
            };
            range.end = entry.offset;
            if self.extent.has(entry.offset) {
                return Ok(Some(entry));
            }
        }
    }

    /// The offset of the record with an ID, as a range. If there is none, the range is empty, and is where it would be.
    pub(crate) async fn find(&mut self, id: EntryId) -> Result<Range<Offset>> {
        let (mut low, mut high) = (self.start(), self.end());
        let place = |entry: &Entry| match entry.id == id {
            true => entry.offset..entry.offset.next(),
            false => entry.offset..entry.offset,
        };
        if id == EntryId::MIN || id == EntryId::MAX {
            return Ok(if id == EntryId::MIN { low..low } else { high..high });
        }
        let loaded = self.entries.partition_point(|entry| entry.id < id);
        if let Some(entry) = self.entries.get(loaded).filter(|entry| loaded > 0 || entry.id == id) {
            return Ok(place(entry));
        }
        // The sequence of a generated ID is its offset.
        if self.extent.offsets.contains(&Offset(id.sequence))
            && let Some(entry) = self.record_at(Offset(id.sequence)).await?
            && entry.id == id
        {
            return Ok(place(&entry));
        }
        // No ID is later than its append. From there on, this is an exponential search.
        let appended = self.reader.offset(0, StartPosition::Time(Timestamp(id.ms))).await?;
        low = appended.clamp(low, high);
        let mut step = 0;
        while low < high {
            let probe = Offset(low.0 + step.min(low.distance_to(high) / 2));
            step = step.saturating_mul(2).saturating_add(1);
            match self.record_from(probe).await? {
                Some(entry) if entry.id == id => return Ok(place(&entry)),
                Some(entry) if entry.id < id => low = entry.offset.next().min(high),
                _ => high = probe,
            }
        }
        Ok(low..low)
    }

    /// The first offset whose ID is within a lower bound.
    pub(crate) async fn find_start(&mut self, start: Bound<EntryId>) -> Result<Offset> {
        Ok(match start {
            Bound::Included(id) => self.find(id).await?.start,
            Bound::Excluded(id) => self.find(id).await?.end,
            Bound::Unbounded => self.start(),
        })
    }

    /// The offsets of a range of IDs.
    pub(crate) async fn find_range(&mut self, (start, end): IdRange) -> Result<Range<Offset>> {
        let end = match end {
            Bound::Included(id) => self.find(id).await?.end,
            Bound::Excluded(id) => self.find(id).await?.start,
            Bound::Unbounded => self.end(),
        };
        Ok(self.find_start(start).await?.min(end)..end)
    }

    /// The offsets of those IDs that exist, even if they are discarded.
    pub(crate) async fn find_all(&mut self, ids: &[EntryId]) -> Result<Vec<Offset>> {
        let mut offsets = Vec::with_capacity(ids.len());
        for id in ids {
            let found = self.find(*id).await?;
            offsets.extend((!found.is_empty()).then_some(found.start));
        }
        Ok(offsets)
    }
}
