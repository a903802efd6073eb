//! Finds live segments whose record is lost.
//!
//! Normally, only its record in `_segments` makes a segment live. If that record may be lost and
//! some entries are in no file, a complete segment that holds them is adopted, since its source
//! files are gone. If several qualify, the newest one was made from the others.

use logmill_model::Csn;
use logmill_model::internal::{CsnRange, SegmentRecord};

use super::FileSet;
use crate::Error;
use crate::format::{Kind, SealReason};
use crate::recover::directory::JournalFile;

/// A segment without a record that holds entries which no other file has, if records may be lost.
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
    segments.sort_unstable();
    for gap in gaps(set)? {
        let has = |(_, _, range): &&(_, &String, CsnRange)| {
            range.first <= gap.first && gap.first <= range.last
        };
        if let Some((_, name, CsnRange { first, last })) = segments.iter().rfind(has) {
            let record = SegmentRecord { first: *first, last: *last, replaces: Vec::new() };
            return Ok(Some(((*name).clone(), record)));
        }
    }
    Ok(None)
}

/// Missing entries between the files, as far as their ends are known.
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
    let gone =
        |gap: &CsnRange| gap.last < set.gaps.unsure_before && !set.gaps.removed.contains(*gap);
    Ok(gaps.into_iter().filter(gone).collect())
}

/// The last entry of a segment; `None` if it is not sealed.
fn last_of_segment(file: &JournalFile) -> Result<Option<Csn>, Error> {
    let seal = file.seal()?.filter(|seal| seal.kind == Kind::Seal(SealReason::Cleaned));
    Ok(seal.map(|seal| seal.csn))
}
