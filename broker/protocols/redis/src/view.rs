//! Reads the entries of a stream by offset, and finds the offsets of entry IDs.
//!
//! An entry is *discarded* once `XDEL` or a trim has removed it. Its record stays in the log until
//! retention removes it, so its ID can still be found.

use std::ops::{Bound, Range};

use logmill_model::{EncodedRecord, Offset, RecordBatch, StartPosition, Timestamp};
use logmill_service::{ErrorCode, Extent, Fault, TopicReader};
use tokio::task::coop::consume_budget;

use crate::command::IdRange;
use crate::entry::EntryId;
use crate::error::Result;
use crate::limits::READ_BYTES;

/// The factor by which a read from the log grows if it continues the previous one.
const READ_AHEAD_GROWTH: usize = 8;

/// An entry of a stream, which may be discarded.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) offset: Offset,
    pub(crate) id: EntryId,
    pub(crate) record: EncodedRecord,
}

/// A snapshot of a stream: the entries that it had at one moment. It caches the entries of its
/// latest read from the log.
pub(crate) struct View {
    pub(crate) reader: TopicReader,
    /// The [identity](logmill_model::internal::TopicRecord::identity) of the stream's topic, a
    /// number that no other topic has. An entry ID that a client has chosen counts only if it was
    /// stored for this topic.
    pub(crate) topic: u64,
    /// The stream's range of offsets at the time of the snapshot, and which of them are discarded.
    pub(crate) extent: Extent,
    /// The offsets that the latest read from the log has covered.
    loaded: Range<Offset>,
    /// The decompressed size of the latest read, in bytes.
    loaded_bytes: usize,
    /// The cached entries from the latest read from the log, in order.
    entries: Vec<Entry>,
}

impl View {
    /// Takes a snapshot of the stream that `reader` reads. `topic` is the identity of its topic.
    pub(crate) async fn new(reader: TopicReader, topic: u64) -> Result<Self> {
        let extent = reader.extent(0).await?;
        let loaded = Offset::ZERO..Offset::ZERO;
        Ok(Self { reader, topic, extent, loaded, loaded_bytes: 0, entries: Vec::new() })
    }

    pub(crate) fn start(&self) -> Offset {
        self.extent.offsets.start
    }

    pub(crate) fn end(&self) -> Offset {
        self.extent.offsets.end
    }

    /// Replaces the cached entries with about `bytes_max` bytes of entries, starting with the batch
    /// that has the offset `from`. Afterward, the cached range of offsets contains `from`, unless
    /// retention has removed that offset from the stream.
    async fn load(&mut self, from: Offset, bytes_max: usize) -> Result<()> {
        let end = self.end();
        self.entries.clear();
        self.loaded = from..from;
        self.loaded_bytes = 0;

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
            let base = stored.envelope.base_offset;
            let append_ts = stored.envelope.append_ts;
            self.entries.extend(records.iter().map(|record| {
                let offset = RecordBatch::offset_at(base, record.offset_delta);
                let record = records.share(&record);
                let id = EntryId::from_record(&record, self.topic, offset, append_ts);
                Entry { offset, id, record }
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

    /// Returns the first entry at or after `offset`, even if it is discarded.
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

    /// Returns the last entry before the offset `end`, even if it is discarded.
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
                if ahead > 0 && end == self.loaded.start {
                    // This continues a backward scan, so it reads a growing number of entries
                    // before the loaded ones.
                    let from = Offset(end.0.saturating_sub(ahead)).max(self.start());
                    self.load(from, self.loaded_bytes.max(1) * growth * 2).await?;
                } else {
                    self.load(last, 1).await?;
                }
                continue;
            }

            match self.entries[..self.entries.partition_point(|entry| entry.offset < end)].last() {
                Some(entry) => return Ok(Some(entry.clone())),
                None => end = self.loaded.start,
            }
        }
    }

    /// Returns the entry at `offset`, even if it is discarded.
    pub(crate) async fn record_at(&mut self, offset: Offset) -> Result<Option<Entry>> {
        Ok(self.record_from(offset).await?.filter(|entry| entry.offset == offset))
    }

    /// Returns the ID of the last entry before the offset `end`, even if it is discarded; `0-0` if
    /// there is none.
    pub(crate) async fn id_before(&mut self, end: Offset) -> Result<EntryId> {
        Ok(self.record_before(end).await?.map_or(EntryId::MIN, |entry| entry.id))
    }

    /// Returns the first entry in `range` that is not discarded, and advances the start of `range`
    /// past it.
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

    /// Returns the last entry in `range` that is not discarded, and moves the end of `range` back
    /// to it.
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

    /// Returns the offset of the entry with `id` as a range of length 1, even if it is discarded.
    /// If there is no such entry, the range is empty, and lies where the entry would be.
    pub(crate) async fn find(&mut self, id: EntryId) -> Result<Range<Offset>> {
        let mut low = self.start();
        let mut high = self.end();
        if id == EntryId::MIN {
            return Ok(low..low);
        }
        if id == EntryId::MAX {
            return Ok(high..high);
        }

        // Converts the first entry whose ID is at least `id` to the result.
        let place = |entry: &Entry| {
            let end = if entry.id == id { entry.offset.next() } else { entry.offset };
            entry.offset..end
        };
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

        // No entry's ID is later than its append time, so the search can start at the ID's time.
        // From there on, it is an exponential search.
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

    /// Returns the first offset whose entry's ID is within the lower bound `start`.
    pub(crate) async fn find_start(&mut self, start: Bound<EntryId>) -> Result<Offset> {
        Ok(match start {
            Bound::Included(id) => self.find(id).await?.start,
            Bound::Excluded(id) => self.find(id).await?.end,
            Bound::Unbounded => self.start(),
        })
    }

    /// Returns the offsets of the entries within a range of IDs.
    pub(crate) async fn find_range(&mut self, (start, end): IdRange) -> Result<Range<Offset>> {
        let end = match end {
            Bound::Included(id) => self.find(id).await?.end,
            Bound::Excluded(id) => self.find(id).await?.start,
            Bound::Unbounded => self.end(),
        };
        Ok(self.find_start(start).await?.min(end)..end)
    }

    /// Returns the offset of each of `ids` that exists, even if its entry is discarded, and skips
    /// the others.
    pub(crate) async fn find_all(&mut self, ids: &[EntryId]) -> Result<Vec<Offset>> {
        let mut offsets = Vec::with_capacity(ids.len());
        for id in ids {
            let found = self.find(*id).await?;
            if !found.is_empty() {
                offsets.push(found.start);
            }
        }
        Ok(offsets)
    }
}
