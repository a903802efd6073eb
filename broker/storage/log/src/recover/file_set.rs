//! Selects the *live* files, which make up the log, after the cleaner has replaced or dropped some.
//!
//! The cleaner rewrites files into a *segment*, and commits a record of that to the internal topic
//! `_segments`. The segment is live once that record is durable. From then on, it replaces all
//! other files that begin in its range of commit sequence numbers (CSNs), even if they still exist.
//! A record of dropped entries does the same.
//!
//! Those records are themselves in the files that are being selected. So the files are checked from
//! the newest to the oldest: a replacement is always recorded later than everything that it
//! replaces, and a replaced file is never read.
//!
//! **If records of `_segments` may be lost, nothing is removed**, and a complete segment without a
//! record is *adopted* if it holds entries that no other file has (`adoption.rs`).

mod adoption;

use std::collections::{BTreeMap, HashMap, HashSet};

use logmill_model::internal::{CsnRange, SegmentRecord, SegmentsRecord, StartRecord, TimeRecord};
use logmill_model::{Csn, Offset, PartitionId, Timestamp};

use super::continuity::{MissingEntries, MissingSegment};
use super::directory::{HeaderlessFile, JournalFile};
use super::live_files::LiveFile;
use crate::Error;
use crate::format::{FileHeader, FileKind, SEGMENT_FOLDER, file_name};
use adoption::adoptable;

/// The live files of a log, and the other facts that the records of `_segments` state.
#[derive(Default)]
pub(super) struct FileSet {
    /// The live files, in the order of their entries.
    pub(super) live: Vec<LiveFile>,
    /// The paths of the files to remove: those that were replaced, and segments whose record was
    /// never committed.
    pub(super) dead: Vec<String>,
    /// Everything that is known about entries that are in no live file.
    pub(super) gaps: MissingEntries,
    /// The offset that each partition was trimmed to.
    pub(super) starts: HashMap<PartitionId, Offset>,
    /// The time corrections: the CSN of each entry that set the log's time back, and the time that
    /// it set.
    pub(super) corrections: Vec<(Csn, Timestamp)>,
    /// The segments that no record of `_segments` refers to, by file name.
    pub(super) unreferenced: HashMap<String, JournalFile>,
}

/// The files from which the live ones are selected.
pub(super) struct Candidates<'a> {
    /// The journal files that no recovery has replaced.
    pub(super) journal: &'a [LiveFile],
    pub(super) segments: &'a [JournalFile],
    /// The journal files with entries but without a valid header.
    pub(super) headerless: &'a [HeaderlessFile],
    /// The paths of files that are not candidates, including all segments without a valid header.
    pub(super) blank: &'a [String],
}

/// An item read from `_segments` in one file.
pub(super) enum SegmentsItem {
    Record(SegmentsRecord),
    /// A corrupt region, which may have held records of `_segments`. Any such record was committed
    /// before this CSN.
    Bad(Csn),
}

/// A function that reads the records of `_segments` in one file, newest first. Its second argument
/// is the first CSN of the next file that has entries, if there is one.
pub(super) type ReadRecords<'a> =
    &'a dyn Fn(&LiveFile, Option<Csn>) -> Result<Vec<SegmentsItem>, Error>;

impl FileSet {
    /// Selects the live files among the `candidates`. Starts over each time that it adopts a
    /// segment, since the records in that segment can change the selection.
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

/// One pass over the candidate files, from the newest to the oldest.
struct Selection<'a> {
    /// The paths of files that are not candidates, including all segments without a valid header.
    blank: &'a [String],
    /// The files that remain to be checked, by their first CSN.
    waiting: BTreeMap<Csn, LiveFile>,
    /// The keys of the `_segments` records that were applied. Older records with these keys are
    /// outdated.
    known: HashSet<String>,
    /// The ranges of entries that live segments replace.
    replaced: Vec<CsnRange>,
    set: FileSet,
}

impl<'a> Selection<'a> {
    /// Starts a pass. `adopted` has the segments that count as live although they have no record,
    /// each with its name and a stand-in for the record.
    fn new(candidates: &Candidates<'a>, adopted: &[(String, SegmentRecord)]) -> Self {
        let Candidates { journal, segments, headerless, blank } = candidates;
        let by_first = |live: &LiveFile| (live.file.header.first, live.clone());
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

        // An unreadable journal file may have held records of `_segments`.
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

    /// Checks all waiting files, newest first. Each is either replaced, or is live and has its
    /// records applied.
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
                        live.has_corruption = true;
                        self.set.gaps.unsure(before);
                    }
                }
            }
            // A file with only a header does not prove that the previous one was complete.
            if newer.is_some() || live.file.has_entries()? {
                newer = Some(first);
            }
            self.set.live.push(live);
        }
        Ok(())
    }

    /// Whether the entry `first` was dropped, or is in the range of a live segment.
    fn is_replaced(&self, first: Csn) -> bool {
        let first = CsnRange { first, last: first };
        self.set.gaps.removed.contains(first)
            || self.replaced.iter().any(|range| range.contains(first))
    }

    /// Applies a record of `_segments`, unless a newer record with the same key was applied.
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

    /// Applies the record of the segment with this file `name`: makes the segment live, or notes
    /// that it is missing.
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

    /// Makes `segment` replace the entries in `range`, and queues it to be checked in place of the
    /// file that begins there.
    fn replace_entries(&mut self, segment: JournalFile, range: CsnRange) {
        self.replaced.push(range);
        if let Some(old) = self.waiting.insert(range.first, LiveFile::new(segment, None)) {
            self.set.dead.push(old.file.path);
        }
    }

    /// Finishes the pass: lists the files to remove, and determines where each live journal file
    /// ends.
    fn end(self) -> FileSet {
        let mut set = self.set;
        set.dead.extend(set.unreferenced.values().map(|file| file.path.clone()));
        if set.gaps.unsure_before > Csn::ZERO {
            set.dead.clear();
        }

        // The files were found newest first, so each one is preceded by its successor.
        let mut next = None;
        for live in &mut set.live {
            let header = &live.file.header;
            live.until = match next {
                Some(next) if header.kind == FileKind::Journal => until(live, next, &set.gaps),
                _ => None,
            };
            next = Some(live.file.header);
        }
        set.live.reverse();
        set
    }
}

/// Returns the CSN from which the entries of a journal file are replaced: because they were
/// dropped, or because the `next` file is a segment or supersedes them. Returns `None` if the file
/// is live to its end.
///
/// Everything before that CSN was durable. The file may still lack its own seal: a crash may have
/// prevented it, and the file in which the next recovery recorded that may be gone.
fn until(live: &LiveFile, next: FileHeader, gaps: &MissingEntries) -> Option<Csn> {
    let begins = gaps.removed.ranges().iter().map(|range| range.first);
    let removed =
        begins.filter(|begin| *begin > live.file.header.first && *begin < next.first).min();
    let replaced = live.until.filter(|until| next.supersedes == Some(*until));
    let cleaned = (next.kind == FileKind::Segment).then_some(next.first);
    removed.or(replaced).or(cleaned)
}
