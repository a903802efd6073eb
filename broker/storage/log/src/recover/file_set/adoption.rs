//! Finds segments that belong to the log although their record is lost.
//!
//! A *segment* is a file into which the cleaner rewrote older files. Normally, it belongs to the
//! log only if the internal topic `_segments` has a record of it. If that record may have been lost
//! to corruption, and some entries are in no other file, a complete segment that holds them is
//! *adopted*, since its source files are gone. If several qualify, the newest one was made from the
//! others.

use logmill_model::Csn;
use logmill_model::internal::{CsnRange, SegmentRecord};

use super::FileSet;
use crate::Error;
use crate::format::{Kind, SealReason};
use crate::recover::directory::JournalFile;

/// Finds a segment to adopt: one without a record that holds entries which no other file has.
/// Returns its file name and a stand-in for its record. Returns `None` if there is no such segment,
/// or if no record can have been lost.
pub(super) fn adoptable(set: &FileSet) -> Result<Option<(String, SegmentRecord)>, Error> {
    if set.gaps.unsure_before == Csn::ZERO || set.unreferenced.is_empty() {
        return Ok(None);
    }

    let mut segments = Vec::new();
    for (name, file) in &set.unreferenced {
        if let Some(last) = last_of_segment(file)? {
            segments.push((file.header.epoch, name, CsnRange { first: file.header.first, last }));
        }
    }
    // By epoch and then by name, so that the last match is the newest segment.
    segments.sort_unstable();

    for gap in gaps(set)? {
        let holds_gap = |(_, _, range): &&(_, &String, CsnRange)| {
            range.first <= gap.first && gap.first <= range.last
        };
        if let Some((_, name, CsnRange { first, last })) = segments.iter().rfind(holds_gap) {
            let record = SegmentRecord { first: *first, last: *last, replaces: Vec::new() };
            return Ok(Some(((*name).clone(), record)));
        }
    }
    Ok(None)
}

/// Lists the ranges of entries that are missing between the selected files, and that a lost record
/// may explain. A gap is found only if the end of the file before it is known.
fn gaps(set: &FileSet) -> Result<Vec<CsnRange>, Error> {
    let mut gaps = Vec::new();
    let mut next = Some(Csn::ZERO.next());
    for live in &set.live {
        let first = live.file.header.first;
        if let Some(next) = next.filter(|next| *next < first) {
            gaps.push(CsnRange { first: next, last: Csn(first.0 - 1) });
        }
        let sealed = live.file.seal()?.map(|seal| seal.csn.next());
        next = live.until.into_iter().chain(sealed).min();
    }
    gaps.retain(|gap| gap.last < set.gaps.unsure_before && !set.gaps.removed.contains(*gap));
    Ok(gaps)
}

/// The sequence number of the last commit that a segment covers; `None` if the segment is
/// incomplete.
fn last_of_segment(file: &JournalFile) -> Result<Option<Csn>, Error> {
    let seal = file.seal()?.filter(|seal| seal.kind == Kind::Seal(SealReason::Cleaned));
    Ok(seal.map(|seal| seal.csn))
}
