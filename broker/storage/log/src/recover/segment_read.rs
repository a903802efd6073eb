//! Reads a segment whose index is missing or corrupt.
//!
//! A segment is live only once it is durable, so unreadable data in it is corrupt, never torn. Its
//! partitions are stored consecutively, so a lost entry held the offsets between the adjacent
//! batches. That range may include offsets that compaction had removed.

use logmill_model::internal::CsnRange;
use logmill_model::{Offset, PartitionId, limits};

use super::directory::JournalFile;
use crate::files::{EntryLocation, IndexBuilder};
use crate::format::{
    COVERAGE_BYTES, Coverage, EntryError, EntryHeader, FILE_HEADER_BYTES, Head, Kind, Newest,
};
use crate::{Corruption, Error, OffsetRange};

/// The size of a coverage entry that another one follows.
const FULL_COVERAGE_BYTES: u64 = (limits::APPENDS_MAX * COVERAGE_BYTES) as u64;

pub(super) struct SegmentRead {
    pub(super) index: IndexBuilder,
    /// The last commit of the files that it was made from.
    pub(super) newest: Newest,
    /// The entry CRC of the commit before these files.
    pub(super) prev_crc: u32,
    /// Where its seal begins.
    pub(super) position: u64,
    pub(super) corruptions: Vec<Corruption>,
}

impl SegmentRead {
    pub(super) fn read(file: &JournalFile) -> Result<Self, Error> {
        let mut buffer = file.buffer()?;
        let end = buffer.zeros_from_end()?;
        let mut reading = Reading::new(file);
        let mut entries = buffer.entries(file.header.salt, FILE_HEADER_BYTES as u64..end);
        while let Some(entry) = entries.next_entry()? {
            let position = entries.position;
            let (head, bytes) = match entry {
                Ok(entry) => entry,
                Err(what) => {
                    reading.bad(position, entries.skip()?, what);
                    continue;
                }
            };
            if matches!(head.header.kind, Kind::Commit | Kind::Checkpoint | Kind::Recovered) {
                return Err(Error::corrupt(
                    &file.path,
                    position,
                    "a segment must not contain journal entries",
                ));
            }
            reading.take(position, &head, &bytes);
            if let Kind::Seal(_) = head.header.kind {
                return reading.end(position);
            }
        }
        // The seal is corrupt; its exact position does not matter.
        let seal_at = reading.corruptions.last().map_or(end, |corruption| corruption.position);
        reading.end(seal_at)
    }
}

struct Reading<'a> {
    file: &'a JournalFile,
    index: IndexBuilder,
    coverage: Vec<Coverage>,
    /// The last batch: its partition, and the offset after it.
    last: Option<(PartitionId, Offset)>,
    corruptions: Vec<Corruption>,
    /// The neighbors of each lost entry.
    around: Vec<Around>,
    /// Whether corruption directly precedes the next entry.
    is_behind_corruption: bool,
    /// The last commit of the files that it was made from. Every entry has it; only the seal has
    /// its checksum.
    newest: Option<Newest>,
    prev_crc: u32,
    is_sealed: bool,
}

/// The neighbors of a lost entry.
struct Around {
    corruption: usize,
    before: Option<(PartitionId, Offset)>,
    after: Option<(PartitionId, Offset)>,
    /// Whether the lost entry may be the coverage.
    is_coverage: bool,
}

impl<'a> Reading<'a> {
    fn new(file: &'a JournalFile) -> Self {
        Self {
            file,
            index: IndexBuilder::default(),
            coverage: Vec::new(),
            last: None,
            corruptions: Vec::new(),
            around: Vec::new(),
            is_behind_corruption: false,
            newest: None,
            prev_crc: 0,
            is_sealed: false,
        }
    }

    fn bad(&mut self, position: u64, bytes: u64, what: EntryError) {
        let corruption = self.corruptions.len();
        let before = self.last;
        self.corruptions.push(Corruption::at(&self.file.path, position, bytes, what));
        self.around.push(Around { corruption, before, after: None, is_coverage: true });
        self.is_behind_corruption = true;
    }

    fn take(&mut self, position: u64, head: &Head, entry: &bytes::Bytes) {
        let EntryHeader { csn, time, prev_crc, kind, .. } = head.header;
        self.is_sealed = matches!(kind, Kind::Seal(_));
        let entry_crc = if self.is_sealed { prev_crc } else { 0 };
        self.newest = Some(Newest { csn, entry_crc, time });
        if !self.is_sealed {
            self.prev_crc = prev_crc;
        }
        if std::mem::take(&mut self.is_behind_corruption)
            && let Some(around) = self.around.last_mut()
        {
            let row = head.rows.first();
            around.after = row.map(|row| (row.partition, row.envelope.base_offset));
            let bytes = self.corruptions.last().map_or(0, |corruption| corruption.bytes);
            around.is_coverage = match kind {
                Kind::Block => false,
                Kind::Coverage => bytes >= FULL_COVERAGE_BYTES,
                _ => self.coverage.is_empty() || bytes >= FULL_COVERAGE_BYTES,
            };
        }
        if kind == Kind::Block {
            let place = EntryLocation::new(position, head.header.length);
            for row in &head.rows {
                self.index.add(row.partition, place, &row.envelope);
                self.last = Some((row.partition, row.envelope.end_offset()));
            }
            if let Err(what) = head.batches(entry) {
                let lost = head.bad_batches(entry);
                let bytes = u64::from(head.header.length);
                let corruption = Corruption::at(&self.file.path, position, bytes, what);
                self.corruptions.push(Corruption { lost, ..corruption });
            }
        }
        self.coverage.extend(&head.coverage);
    }

    /// Ends the file, whose seal begins at `position`.
    fn end(mut self, position: u64) -> Result<SegmentRead, Error> {
        let Some(newest) = self.newest else {
            let what = "the segment has no intact entry";
            return Err(Error::corrupt(&self.file.path, position, what));
        };
        self.coverage.iter().for_each(|covered| self.index.cover(covered));
        for around in &self.around {
            let corruption = &mut self.corruptions[around.corruption];
            corruption.lost = around.lost(&self.coverage);
            // If only the seal is corrupt, the coverage is complete.
            if around.is_coverage && (self.is_sealed || self.coverage.is_empty()) {
                corruption.csns =
                    Some(CsnRange { first: self.file.header.first, last: newest.csn });
                (corruption.is_cut, corruption.may_hide_partitions) = (true, true);
            }
        }
        let Self { index, prev_crc, corruptions, .. } = self;
        Ok(SegmentRead { index, newest, prev_crc, position, corruptions })
    }
}

impl Around {
    /// The offsets between the neighboring batches, of all partitions that belong there.
    fn lost(&self, coverage: &[Coverage]) -> Vec<OffsetRange> {
        let lost = |covered: &Coverage| {
            let partition = covered.partition;
            if self.before.is_some_and(|(before, _)| partition < before)
                || self.after.is_some_and(|(after, _)| after < partition)
            {
                return None;
            }
            let from = self.before.filter(|(before, _)| *before == partition);
            let to = self.after.filter(|(after, _)| *after == partition);
            let from = from.map_or(covered.base, |(_, end)| end.max(covered.base));
            let to = to.map_or(covered.end, |(_, base)| base.min(covered.end));
            (from < to).then_some(OffsetRange { partition, from, to })
        };
        coverage.iter().filter_map(lost).collect()
    }
}
