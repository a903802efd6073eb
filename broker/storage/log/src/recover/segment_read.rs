//! Scans a segment whose index is missing or corrupt.
//!
//! A *segment* is a file into which the cleaner rewrote older *source files*. It consists of
//! *blocks*, which are entries with the batches of one partition, then *coverage* entries, which
//! list the offsets of each partition that it covers, and finally a *seal*. An entry's *table*
//! follows its header, and lists its batches or those offsets.
//!
//! A segment becomes part of the log only once it is durable, so unreadable data in it is always
//! corruption, never a torn write. Its partitions are stored one after another, so a lost entry
//! held the offsets between the adjacent batches. That range may include offsets that compaction
//! had removed.

use logmill_model::internal::CsnRange;
use logmill_model::{Offset, PartitionId, limits};

use super::directory::JournalFile;
use crate::files::{EntryLocation, IndexBuilder};
use crate::format::{
    COVERAGE_BYTES, CommitInfo, Coverage, EntryError, EntryHeader, FILE_HEADER_BYTES, Head, Kind,
};
use crate::{Corruption, Error, OffsetRange};

/// The size in bytes of the table of a full coverage entry. All but the last coverage entry of a
/// segment are full.
const FULL_COVERAGE_BYTES: u64 = (limits::APPENDS_MAX * COVERAGE_BYTES) as u64;

/// The result of scanning a segment.
pub(super) struct SegmentRead {
    pub(super) index: IndexBuilder,
    /// The last commit of the segment's source files.
    pub(super) newest: CommitInfo,
    /// The checksum of the last commit before the segment's source files.
    pub(super) prev_crc: u32,
    /// The file position at which the segment's seal begins.
    pub(super) position: u64,
    pub(super) corruptions: Vec<Corruption>,
}

impl SegmentRead {
    /// Scans all entries of a segment, and skips unreadable regions. Fails if it has no intact
    /// entry, or has an entry that belongs in a journal file.
    pub(super) fn read(file: &JournalFile) -> Result<Self, Error> {
        let mut buffer = file.buffer()?;
        let end = buffer.zeros_from_end()?;
        let mut scan = SegmentScan::new(file);
        let mut entries = buffer.entries(file.header.salt, FILE_HEADER_BYTES as u64..end);
        while let Some(entry) = entries.next_entry()? {
            let position = entries.position;
            let (head, bytes) = match entry {
                Ok(entry) => entry,
                Err(what) => {
                    scan.bad(position, entries.skip()?, what);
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
            scan.take(position, &head, &bytes);
            if let Kind::Seal(_) = head.header.kind {
                return scan.end(position);
            }
        }
        // The seal is corrupt; its exact position does not matter.
        let seal_at = scan.corruptions.last().map_or(end, |corruption| corruption.position);
        scan.end(seal_at)
    }
}

/// The state of a scan of a segment.
struct SegmentScan<'a> {
    file: &'a JournalFile,
    index: IndexBuilder,
    coverage: Vec<Coverage>,
    /// The partition and end offset of the last batch that was read.
    last: Option<(PartitionId, Offset)>,
    corruptions: Vec<Corruption>,
    /// For each unreadable region, the batches on either side of it.
    neighbors: Vec<Neighbors>,
    /// Whether an unreadable region directly precedes the next entry.
    is_behind_corruption: bool,
    /// The last commit of the segment's source files; `None` until an entry was read. Every entry
    /// has its sequence number and time, but only the seal has its checksum.
    newest: Option<CommitInfo>,
    /// The checksum of the last commit before the segment's source files.
    prev_crc: u32,
    is_sealed: bool,
}

/// The batches on either side of an unreadable region, which bound the offsets that it held.
struct Neighbors {
    /// The index of the region in the scan's list of corruptions.
    corruption: usize,
    /// The partition and end offset of the last batch before the region, if there is one.
    before: Option<(PartitionId, Offset)>,
    /// The partition and first offset of the batch directly after the region, if there is one.
    after: Option<(PartitionId, Offset)>,
    /// Whether the region may have held a coverage entry.
    is_coverage: bool,
}

impl<'a> SegmentScan<'a> {
    fn new(file: &'a JournalFile) -> Self {
        Self {
            file,
            index: IndexBuilder::default(),
            coverage: Vec::new(),
            last: None,
            corruptions: Vec::new(),
            neighbors: Vec::new(),
            is_behind_corruption: false,
            newest: None,
            prev_crc: 0,
            is_sealed: false,
        }
    }

    /// Records an unreadable region of `bytes` bytes at `position`.
    fn bad(&mut self, position: u64, bytes: u64, what: EntryError) {
        let corruption = self.corruptions.len();
        let before = self.last;
        self.corruptions.push(Corruption::at(&self.file.path, position, bytes, what));
        self.neighbors.push(Neighbors { corruption, before, after: None, is_coverage: true });
        self.is_behind_corruption = true;
    }

    /// Processes the entry at `position`, whose header and table are valid: indexes a block's
    /// batches and records corrupt ones, or collects coverage.
    fn take(&mut self, position: u64, head: &Head, entry: &bytes::Bytes) {
        let EntryHeader { csn, time, prev_crc, kind, .. } = head.header;
        self.is_sealed = matches!(kind, Kind::Seal(_));
        let entry_crc = if self.is_sealed { prev_crc } else { 0 };
        self.newest = Some(CommitInfo { csn, entry_crc, time });
        if !self.is_sealed {
            self.prev_crc = prev_crc;
        }

        if std::mem::take(&mut self.is_behind_corruption)
            && let Some(neighbors) = self.neighbors.last_mut()
        {
            let row = head.rows.first();
            neighbors.after = row.map(|row| (row.partition, row.envelope.base_offset));
            let bytes = self.corruptions.last().map_or(0, |corruption| corruption.bytes);
            // Coverage follows all blocks, and only its last entry can be smaller than a full one.
            neighbors.is_coverage = match kind {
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

    /// Finishes the scan of a segment whose seal begins at `position`, and works out the offsets
    /// that each unreadable region held.
    fn end(mut self, position: u64) -> Result<SegmentRead, Error> {
        let Some(newest) = self.newest else {
            let what = "the segment has no intact entry";
            return Err(Error::corrupt(&self.file.path, position, what));
        };
        self.coverage.iter().for_each(|covered| self.index.cover(covered));
        for neighbors in &self.neighbors {
            let corruption = &mut self.corruptions[neighbors.corruption];
            corruption.lost = neighbors.lost(&self.coverage);
            // If only the seal is corrupt, the coverage is complete.
            if neighbors.is_coverage && (self.is_sealed || self.coverage.is_empty()) {
                corruption.csns =
                    Some(CsnRange { first: self.file.header.first, last: newest.csn });
                (corruption.is_cut, corruption.may_hide_partitions) = (true, true);
            }
        }
        let Self { index, prev_crc, corruptions, .. } = self;
        Ok(SegmentRead { index, newest, prev_crc, position, corruptions })
    }
}

impl Neighbors {
    /// Returns the offsets that the region may have held: the part of each partition's `coverage`
    /// that lies between the two neighboring batches.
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
