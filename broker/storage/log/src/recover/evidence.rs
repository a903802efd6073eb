//! Classifies an unreadable region as a torn write or corruption, based on what follows it.
//!
//! Marks (checkpoints, seals, completion records) are written only after everything before them is
//! durable, and a commit's header names the newest durable commit. So a valid header after the
//! unreadable region can prove that a power cut did not tear it. Headers can't be forged, since
//! their checksums include the file's salt.

use std::ops::ControlFlow;

use logmill_model::Csn;

use super::directory::JournalFile;
use crate::Error;
use crate::files::find_headers;
use crate::format::{ALIGNMENT, EntryHeader, FILE_HEADER_BYTES, Kind, SealReason};

/// The evidence found after an unreadable region.
pub(super) struct Lookahead {
    /// Why the entry at the unreadable region must have been durable, if anything proves it.
    pub(super) proof: Option<&'static str>,
    /// Where the next possible entry begins.
    pub(super) next: Option<(u64, EntryHeader)>,
}

/// Looks past `position`, where the commit `expected` or a mark before it can't be read. `durable`
/// is an earlier proof that it was durable.
pub(super) fn look_ahead(
    file: &JournalFile,
    position: u64,
    expected: Csn,
    durable: Option<&'static str>,
) -> Result<Lookahead, Error> {
    let mut ahead = Lookahead { proof: durable, next: None };
    let mut buffer = file.buffer()?;
    let from = position + ALIGNMENT as u64;
    find_headers(&mut buffer, file.header.salt, from, |at, header| {
        let follows = match header.kind {
            Kind::Commit => header.csn >= expected,
            _ => header.csn.next() >= expected,
        };
        if follows && ahead.next.is_none() {
            ahead.next = Some((at, *header));
        }
        if ahead.proof.is_none() {
            ahead.proof = proves(header, expected);
        }
        match (&ahead.proof, &ahead.next) {
            (Some(_), Some(_)) => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        }
    })?;
    Ok(ahead)
}

fn proves(header: &EntryHeader, expected: Csn) -> Option<&'static str> {
    match header.kind {
        Kind::Commit if header.durable_csn >= expected => {
            Some("a later entry proves it was durable")
        }
        Kind::Commit if header.csn == expected => Some("it was written again later"),
        Kind::Commit => None,
        _ => Some("everything before the next entry was durable"),
    }
}

/// Whether a superseding file contains everything that it supersedes: its index shows that it was
/// sealed, or it has a completion record or a later entry.
pub(super) fn is_complete(file: &JournalFile) -> Result<bool, Error> {
    if file.sealed_at().is_some() {
        return Ok(true);
    }
    let begin = FILE_HEADER_BYTES as u64;
    let complete = find_headers(&mut file.buffer()?, file.header.salt, begin, |_, header| {
        if header.kind == Kind::Recovered || header.epoch == file.header.epoch {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?;
    Ok(complete.is_some())
}

/// Whether older files lack what a file supersedes from `from` on. Then the file was complete,
/// although its completion record is corrupt. The older files end exactly there with a seal, and
/// later ones are empty.
pub(super) fn source_is_gone(older: &[JournalFile], from: Csn) -> Result<bool, Error> {
    for file in older.iter().rev() {
        if file.header.first < from {
            return is_sealed_before(file, from);
        }
        if !file.is_blank()? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_sealed_before(file: &JournalFile, from: Csn) -> Result<bool, Error> {
    let is_before = |seal: EntryHeader| {
        seal.kind == Kind::Seal(SealReason::Superseded) && seal.csn.next() == from
    };
    Ok(file.seal()?.is_some_and(is_before))
}
