//! Decides during recovery whether a file continues the previous one, and what a gap between them
//! means.
//!
//! Entries are numbered without gaps by their commit sequence number (CSN). Entries that are in no
//! file were either *dropped* on purpose by the cleaner, which records that in the internal topic
//! `_segments`, or they are *missing*. Missing entries fail startup, unless there is an explanation
//! or an operator has accepted the loss. A *segment* is a file that the cleaner wrote, and it is
//! *live* once `_segments` has a record of it.

use logmill_model::Csn;
use logmill_model::internal::{CsnRange, RemovedRecord};

use super::directory::JournalFile;
use super::expected::LastExpected;
use crate::damage::{AcceptedLosses, MISSING_BYTES_MAX, entries_in};
use crate::format::{CommitInfo, FILE_HEADER_BYTES, SEGMENT_FOLDER, file_name};
use crate::{Corruption, Error};

/// What directly precedes a file in the log.
pub(super) enum Predecessor {
    /// The file continues this commit, which may have been dropped.
    Commit(CommitInfo),
    /// Entries that are in no file, although no record shows that they were dropped.
    Gap(CsnRange),
}

/// A segment that `_segments` has a record of, but whose file is missing or unreadable.
#[derive(Debug, Clone)]
pub(super) struct MissingSegment {
    pub(super) name: String,
    /// The entries whose batches the segment holds.
    pub(super) range: CsnRange,
    /// Whether the segment's file exists, but without a valid header.
    pub(super) exists: bool,
}

/// Everything that recovery knows about entries that are in no file.
#[derive(Default)]
pub(super) struct MissingEntries {
    /// The entries whose files the cleaner has dropped.
    pub(super) removed: RemovedRecord,
    /// The losses that an operator has accepted.
    pub(super) accepted: AcceptedLosses,
    /// The CSN before which records of `_segments` may have been lost to corruption; 0 if none
    /// were. Earlier entries may have been dropped without a surviving record.
    pub(super) unsure_before: Csn,
    /// The live segments that cannot be read.
    pub(super) missing: Vec<MissingSegment>,
    /// The newest commit whose existence is proven by something other than the log's files, such as
    /// a snapshot.
    pub(super) last_expected: LastExpected,
    /// Whether an operator is about to accept all losses, so that missing entries do not fail
    /// startup.
    pub(super) accept_all: bool,
}

impl MissingEntries {
    /// Notes that a record of `_segments` may have been lost from an entry that precedes the CSN
    /// `before`.
    pub(super) fn unsure(&mut self, before: Csn) {
        self.unsure_before = self.unsure_before.max(before);
    }

    /// Whether the file at `path` is a live segment with a corrupt header, which must be kept.
    pub(super) fn is_of_missing(&self, path: &str) -> bool {
        self.missing.iter().any(|segment| segment.exists && file_name(path) == segment.name)
    }

    /// The paths of the live segments whose header is corrupt.
    pub(super) fn headerless_segments(&self) -> impl Iterator<Item = String> + '_ {
        let unreadable = self.missing.iter().filter(|segment| segment.exists);
        unreadable.map(|segment| format!("{SEGMENT_FOLDER}/{}", segment.name))
    }

    /// Determines what precedes `file`, given that the previous file ended with the commit
    /// `newest`. Fails if the two files overlap.
    pub(super) fn before(
        &self,
        file: &JournalFile,
        newest: CommitInfo,
    ) -> Result<Predecessor, Error> {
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
            return Ok(Predecessor::Commit(CommitInfo {
                csn: gap.last,
                entry_crc,
                time: newest.time,
            }));
        }
        Ok(Predecessor::Gap(gap))
    }

    /// Returns the corruption that represents a `gap` before the file at the path `next`.
    /// `location` is the path and position to attribute it to.
    ///
    /// An unexplained gap is an error, so that a partial copy of a directory is not mistaken for a
    /// complete one. But if records of `_segments` are lost, the files of the gap may have been
    /// dropped. The rest of the log is then served, and the gap is reported as a loss.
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

    /// Whether there is evidence of a commit after `newest`, the last one in the last file. This
    /// matters only if that file was sealed by a clean shutdown: every other seal already implies a
    /// newer file.
    pub(super) fn is_followed(&self, newest: Csn) -> bool {
        newest < self.last_expected.csn
    }

    /// Returns the corruption that represents a missing file at the end of the log, after the
    /// commit `newest`. The number of lost entries is unknown, so it covers all that are possible.
    /// Fails unless all losses are being accepted.
    pub(super) fn corruption_at_end(
        &self,
        newest: Csn,
        location: &(String, u64),
    ) -> Result<Corruption, Error> {
        let first = newest.next();
        let evidence = self.evidence(newest);
        if !self.accept_all {
            let path = location.0.clone();
            return Err(Error::Missing { first, last: None, place: "after", path, evidence });
        }
        let last = self.last_possible_csn(newest);
        let what = format!("entries from {first} on are in no file, though {evidence}");
        Ok(gap_corruption(CsnRange { first, last }, &location.0, location.1, what))
    }

    /// An upper bound for the CSN of the log's last entry, if an unknown number of entries after
    /// `newest` is missing.
    pub(super) fn last_possible_csn(&self, newest: Csn) -> Csn {
        Csn(newest.0.saturating_add(entries_in(MISSING_BYTES_MAX))).max(self.last_expected.csn)
    }

    /// Explains, for an error message, how it is known that the log continued after the commit
    /// `newest`.
    fn evidence(&self, newest: Csn) -> String {
        if self.is_followed(newest) {
            self.last_expected.evidence.clone()
        } else {
            "its seal proves that another file follows".to_owned()
        }
    }

    /// Builds the startup error for an unexplained `gap` before the file at the path `next`. Names
    /// the missing segment if one held the gap's first entry.
    fn missing_error(&self, gap: CsnRange, next: &str) -> Error {
        let CsnRange { first, last } = gap;
        let holds_first =
            |segment: &&MissingSegment| segment.range.first <= first && first <= segment.range.last;
        match self.missing.iter().find(holds_first) {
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

/// Builds the corruption for entries that are in no file, and whose size is therefore unknown.
fn gap_corruption(gap: CsnRange, path: &str, position: u64, what: String) -> Corruption {
    Corruption {
        csns: Some(gap),
        may_hide_partitions: true,
        is_cut: true,
        ..Corruption::at(path, position, 0, what)
    }
}

/// Returns the checksum of the commit before `file`, as the file's first entry states it, for when
/// that commit itself is gone. Returns 0 if the entry is unreadable.
pub(super) fn first_prev_crc(file: &JournalFile) -> Result<u32, Error> {
    let position = FILE_HEADER_BYTES as u64;
    let head = file.buffer()?.head(position, file.header.salt)?;
    Ok(head.map_or(0, |head| head.header.prev_crc))
}
