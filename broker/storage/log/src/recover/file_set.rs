//! Selects the files that make up the log after the cleaner has replaced some.
//!
//! A segment is live once its record in `_segments` is durable. From then on, it replaces all
//! other files that begin in its range, even if they still exist; so do records of dropped entries.
//! Those records are in such files themselves. Therefore files are checked from the newest to the
//! oldest: a replacement is always newer than everything it replaces, and a replaced file is not
//! read.
//!
//! **If records of `_segments` may be lost, nothing is removed**, and a complete segment without a
//! record is adopted if it holds entries that no other file has (`adoption.rs`).

mod adoption;

use std::collections::{BTreeMap, HashMap, HashSet};

use logmill_model::internal::{CsnRange, SegmentRecord, SegmentsRecord, StartRecord, TimeRecord};
use logmill_model::{Csn, Offset, PartitionId, Timestamp};

use super::continuity::{MissingEntries, MissingSegment};
use super::directory::{HeaderlessFile, JournalFile};
use super::live_files::Live;
use crate::Error;
use crate::format::{FileHeader, FileKind, SEGMENT_FOLDER, file_name};
use adoption::adoptable;

#[derive(Default)]
pub(super) struct FileSet {
    /// In the order of their entries.
    pub(super) live: Vec<Live>,
    /// Paths of files that were replaced or never committed.
    pub(super) dead: Vec<String>,
    /// Information about entries that are in none of them.
    pub(super) gaps: MissingEntries,
    pub(super) starts: HashMap<PartitionId, Offset>,
    /// The entries that corrected the time, and the corrected times.
    pub(super) corrections: Vec<(Csn, Timestamp)>,
    /// Segments without a record, by name.
    pub(super) unreferenced: HashMap<String, JournalFile>,
}

pub(super) struct Candidates<'a> {
    pub(super) journal: &'a [Live],
    pub(super) segments: &'a [JournalFile],
    pub(super) headerless: &'a [HeaderlessFile],
    /// Paths of unreadable files.
    pub(super) blank: &'a [String],
}

/// An item read from `_segments` in one file.
pub(super) enum SegmentsItem {
    Record(SegmentsRecord),
    /// An unreadable region. Anything lost there is older than this entry.
    Bad(Csn),
}

/// Reads the records of `_segments` in one file, the newest first. The argument is the first entry
/// of the next file, if there is one.
pub(super) type ReadRecords<'a> =
    &'a dyn Fn(&Live, Option<Csn>) -> Result<Vec<SegmentsItem>, Error>;

impl FileSet {
    pub(super) fn select(
        candidates: &Candidates<'_>,
        read_records: ReadRecords<'_>,
    ) -> Result<Self, Error> {
        let mut adopted = Vec::new();
        loop {
            let mut selection = Selection::new(candidates, &adopted);
            selection.select(read_records)?;
            let set = selection.end();
            match adoptable(&set)? {
                Some(segment) => adopted.push(segment),
                None => return Ok(set),
            }
        }
    }
}

struct Selection<'a> {
    blank: &'a [String],
    /// Files to be checked, by their first entry.
    waiting: BTreeMap<Csn, Live>,
    /// The keys of the records that were applied.
    known: HashSet<String>,
    /// The entries that segments replace.
    replaced: Vec<CsnRange>,
    set: FileSet,
}

impl<'a> Selection<'a> {
    /// `adopted` are segments that are live without a record.
    fn new(candidates: &Candidates<'a>, adopted: &[(String, SegmentRecord)]) -> Self {
        let Candidates { journal, segments, headerless, blank } = candidates;
        let by_first = |live: &Live| (live.file.header.first, live.clone());
        let by_name = |file: &JournalFile| (file_name(&file.path).to_owned(), file.clone());
        let mut selection = Self {
            blank,
            waiting: journal.iter().map(by_first).collect(),
            known: HashSet::new(),
            replaced: Vec::new(),
            set: FileSet {
                unreferenced: segments.iter().map(by_name).collect(),
                ..FileSet::default()
            },
        };
        for HeaderlessFile { name, .. } in *headerless {
            let next = selection.waiting.range(name.first.next()..).next();
            selection.set.gaps.unsure(next.map_or(Csn(u64::MAX), |(first, _)| *first));
        }
        for (name, SegmentRecord { first, last, .. }) in adopted {
            if let Some(file) = selection.set.unreferenced.remove(name) {
                selection.replace_entries(file, CsnRange { first: *first, last: *last });
            }
        }
        selection
    }

    fn select(&mut self, read_records: ReadRecords<'_>) -> Result<(), Error> {
        let mut newer = None;
        while let Some((first, mut live)) = self.waiting.pop_last() {
            if live.file.header.kind == FileKind::Journal && self.is_replaced(first) {
                self.set.dead.push(live.file.path);
                continue;
            }
            for item in read_records(&live, newer)? {
                match item {
                    SegmentsItem::Record(record) => self.take(record)?,
                    SegmentsItem::Bad(before) => {
                        live.has_bad = true;
                        self.set.gaps.unsure(before);
                    }
                }
            }
            // A preallocated header proves nothing.
            if newer.is_some() || live.file.has_entries()? {
                newer = Some(first);
            }
            self.set.live.push(live);
        }
        Ok(())
    }

    fn is_replaced(&self, first: Csn) -> bool {
        let first = CsnRange { first, last: first };
        self.set.gaps.removed.contains(first)
            || self.replaced.iter().any(|range| range.contains(first))
    }

    fn take(&mut self, record: SegmentsRecord) -> Result<(), Error> {
        if !self.known.insert(record.key()) {
            return Ok(());
        }
        match record {
            SegmentsRecord::Segment(name, Some(segment)) => self.add_segment(name, &segment)?,
            SegmentsRecord::Removed(Some(removed)) => self.set.gaps.removed = removed,
            SegmentsRecord::Accepted(path, position, Some(accepted)) => {
                self.set.gaps.accepted.add(path, position, accepted);
            }
            SegmentsRecord::Start(partition, Some(StartRecord { offset, .. })) => {
                self.set.starts.insert(partition, offset);
            }
            SegmentsRecord::Time(csn, Some(TimeRecord { time })) => {
                self.set.corrections.push((csn, time));
            }
            _ => {}
        }
        Ok(())
    }

    fn add_segment(&mut self, name: String, segment: &SegmentRecord) -> Result<(), Error> {
        let SegmentRecord { first, last, .. } = *segment;
        if self.is_replaced(first) {
            // A newer segment replaces it, though the record of that is lost.
            return Ok(());
        }
        let range = CsnRange { first, last };
        let Some(file) = self.set.unreferenced.remove(&name) else {
            // The files that it was made from may still exist. Otherwise its entries are missing.
            let exists = self.blank.contains(&format!("{SEGMENT_FOLDER}/{name}"));
            self.set.gaps.missing.push(MissingSegment { name, range, exists });
            return Ok(());
        };
        if file.header.first != first {
            return Err(Error::foreign(&file.path, "its header does not match its record"));
        }
        self.replace_entries(file, range);
        Ok(())
    }

    /// The segment replaces these entries.
    fn replace_entries(&mut self, segment: JournalFile, range: CsnRange) {
        self.replaced.push(range);
        if let Some(old) = self.waiting.insert(range.first, Live::new(segment, None)) {
            self.set.dead.push(old.file.path);
        }
    }

    fn end(self) -> FileSet {
        let mut set = self.set;
        set.dead.extend(set.unreferenced.values().map(|file| file.path.clone()));
        if set.gaps.unsure_before > Csn::ZERO {
            set.dead.clear();
        }
        set.live.reverse();
        let mut next = None;
        for live in set.live.iter_mut().rev() {
            let header = &live.file.header;
            live.until = match next {
                Some(next) if header.kind == FileKind::Journal => until(live, next, &set.gaps),
                _ => None,
            };
            next = Some(live.file.header);
        }
        set
    }
}

/// The CSN at which a journal file stops being live, if the next file, a segment or dropped entries
/// replace its end. Everything before that was durable. The file may lack its own seal: a crash may
/// have prevented it, and the file in which the next recovery recorded that may be gone.
fn until(live: &Live, next: FileHeader, gaps: &MissingEntries) -> Option<Csn> {
    let begins = gaps.removed.ranges().iter().map(|range| range.first);
    let removed =
        begins.filter(|begin| *begin > live.file.header.first && *begin < next.first).min();
    let replaced = live.until.filter(|until| next.supersedes == Some(*until));
    let cleaned = (next.kind == FileKind::Segment).then_some(next.first);
    removed.or(replaced).or(cleaned)
}
