//! Decides whether a file continues the previous one. Entries between them were dropped, are lost,
//! or fail startup.

use logmill_model::Csn;
use logmill_model::internal::{CsnRange, RemovedRecord};

use super::directory::JournalFile;
use super::expected::LastExpected;
use crate::damage::{AcceptedLosses, MISSING_BYTES_MAX, entries_in};
use crate::format::{FILE_HEADER_BYTES, Newest, SEGMENT_FOLDER, file_name};
use crate::{Corruption, Error};

/// The predecessor of a file.
pub(super) enum Predecessor {
    Commit(Newest),
    /// Entries that are in no file, although no record shows that they were dropped.
    Gap(CsnRange),
}

/// A segment with a record that is missing or unreadable.
#[derive(Debug, Clone)]
pub(super) struct MissingSegment {
    pub(super) name: String,
    pub(super) range: CsnRange,
    /// Whether its file exists, without a header.
    pub(super) exists: bool,
}

/// Information about entries that are in no file.
#[derive(Default)]
pub(super) struct MissingEntries {
    /// The entries whose files were dropped.
    pub(super) removed: RemovedRecord,
    pub(super) accepted: AcceptedLosses,
    /// A record of `_segments` about entries before this one may be lost.
    pub(super) unsure_before: Csn,
    pub(super) missing: Vec<MissingSegment>,
    /// The newest commit that something besides the files proves.
    pub(super) last_expected: LastExpected,
    /// Whether all losses are about to be accepted.
    pub(super) accept_all: bool,
}

impl MissingEntries {
    /// Notes that a `_segments` record from before this entry may be lost.
    pub(super) fn unsure(&mut self, before: Csn) {
        self.unsure_before = self.unsure_before.max(before);
    }

    /// Whether a file is an unreadable live segment, which must be kept.
    pub(super) fn is_of_missing(&self, path: &str) -> bool {
        self.missing.iter().any(|segment| segment.exists && file_name(path) == segment.name)
    }

    /// Paths of unreadable live segments.
    pub(super) fn headerless_segments(&self) -> impl Iterator<Item = String> + '_ {
        let unreadable = self.missing.iter().filter(|segment| segment.exists);
        unreadable.map(|segment| format!("{SEGMENT_FOLDER}/{}", segment.name))
    }

    /// Decides whether a file may follow the commit `newest`.
    pub(super) fn before(&self, file: &JournalFile, newest: Newest) -> Result<Predecessor, Error> {
        let first = file.header.first;
        let expected = newest.csn.next();
        if first == expected {
            return Ok(Predecessor::Commit(newest));
        }
        if first < expected {
            let what = format!("it begins at entry {first}, which an older file contains");
            return Err(Error::foreign(&file.path, what));
        }
        let gap = CsnRange { first: expected, last: Csn(first.0 - 1) };
        if self.removed.contains(gap) {
            let entry_crc = first_prev_crc(file)?;
            return Ok(Predecessor::Commit(Newest { csn: gap.last, entry_crc, time: newest.time }));
        }
        Ok(Predecessor::Gap(gap))
    }

    /// The corruption that represents a gap before the file at `next`. An unexplained gap fails
    /// startup, so that a partial copy of a directory is not mistaken for a complete one.
    ///
    /// If records of `_segments` are lost, the files of the gap may have been dropped. Then the
    /// rest is served, and the gap is reported as a loss.
    pub(super) fn corruption(
        &self,
        gap: CsnRange,
        location: &(String, u64),
        next: &str,
    ) -> Result<Corruption, Error> {
        let CsnRange { first, last } = gap;
        let mut accepted = self.removed.clone();
        self.accepted.csns().for_each(|range| accepted.add(range));
        let headerless =
            self.missing.iter().find(|segment| segment.exists && segment.range.contains(gap));
        let what = if let Some(MissingSegment { name, .. }) = headerless {
            format!(
                "entries {first} to {last} are in segment {name}, whose header is corrupt in both copies"
            )
        } else if self.accept_all || accepted.contains(gap) {
            format!("entries {first} to {last} are in no file")
        } else if last < self.unsure_before {
            format!(
                "entries {first} to {last} are in no file; they may have been dropped, if the record of that is lost"
            )
        } else {
            return Err(self.missing_error(gap, next));
        };
        Ok(gap_corruption(gap, &location.0, location.1, what))
    }

    /// Whether there is evidence of a file newer than the last one. Only needed after a clean
    /// shutdown: all other seals imply a newer file.
    pub(super) fn is_followed(&self, newest: Csn) -> bool {
        newest < self.last_expected.csn
    }

    /// The corruption after the last file, when a newer one is missing. The number of lost entries
    /// is unknown.
    pub(super) fn corruption_at_end(
        &self,
        newest: Csn,
        location: &(String, u64),
    ) -> Result<Corruption, Error> {
        let first = newest.next();
        if !self.accept_all {
            let path = location.0.clone();
            let evidence = self.evidence(newest);
            return Err(Error::Missing { first, last: None, place: "after", path, evidence });
        }
        let last = self.last_possible_csn(newest);
        let evidence = self.evidence(newest);
        let what = format!("entries from {first} on are in no file, though {evidence}");
        Ok(gap_corruption(CsnRange { first, last }, &location.0, location.1, what))
    }

    /// The last entry that can have followed this one, when something proves that there were more.
    pub(super) fn last_possible_csn(&self, newest: Csn) -> Csn {
        Csn(newest.0.saturating_add(entries_in(MISSING_BYTES_MAX))).max(self.last_expected.csn)
    }

    fn evidence(&self, newest: Csn) -> String {
        match self.is_followed(newest) {
            true => self.last_expected.evidence.clone(),
            false => "its seal proves that another file follows".to_owned(),
        }
    }

    fn missing_error(&self, gap: CsnRange, next: &str) -> Error {
        let CsnRange { first, last } = gap;
        let has =
            |segment: &&MissingSegment| segment.range.first <= first && first <= segment.range.last;
        match self.missing.iter().find(has) {
            Some(MissingSegment { name, range, .. }) => {
                Error::SegmentMissing { file: name.clone(), first: range.first, last: range.last }
            }
            None => {
                let last = Some(last);
                let path = next.to_owned();
                Error::Missing { first, last, place: "before", path, evidence: String::new() }
            }
        }
    }
}

fn gap_corruption(gap: CsnRange, path: &str, position: u64, what: String) -> Corruption {
    Corruption {
        csns: Some(gap),
        may_hide_partitions: true,
        is_cut: true,
        ..Corruption::at(path, position, 0, what)
    }
}

/// The entry CRC that a file has for the commit before it, since that commit is gone; 0 when it
/// can't be read.
pub(super) fn first_prev_crc(file: &JournalFile) -> Result<u32, Error> {
    let position = FILE_HEADER_BYTES as u64;
    let head = file.buffer()?.head(position, file.header.salt)?;
    Ok(head.map_or(0, |head| head.header.prev_crc))
}
