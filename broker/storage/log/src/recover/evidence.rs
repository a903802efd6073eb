//! Classifies an unreadable region of a journal file as a torn write or as corruption, based on
//! what follows it.
//!
//! *Control entries* (checkpoints, seals and completion records) are written only after everything
//! before them is durable, and each commit's header names the newest durable commit. So a valid
//! header after the unreadable region can *prove* that the region was durable, and that no power
//! failure tore it. Headers cannot be forged by record contents, since their checksums include the
//! file's secret salt.
//!
//! A *superseding* file is one that a recovery created. It starts with copies of the commits that
//! were not proven durable, followed by a *completion record*, and it replaces the older files from
//! there on. CSN stands for commit sequence number.

use std::ops::ControlFlow;

use logmill_model::Csn;

use super::directory::JournalFile;
use crate::Error;
use crate::files::find_headers;
use crate::format::{ALIGNMENT, EntryHeader, FILE_HEADER_BYTES, Kind, SealReason};

/// The evidence found after an unreadable region.
pub(super) struct Lookahead {
    /// The reason why the unreadable region must have been durable, for error messages. `None` if
    /// it may be a torn write.
    pub(super) proof: Option<&'static str>,
    /// The file position and header of the first later entry at which reading can resume, if there
    /// is one.
    pub(super) next: Option<(u64, EntryHeader)>,
}

/// Searches the file after an unreadable region for proof that the region was durable, and for the
/// next usable entry. The region begins at `position`, with the commit `expected` or a control
/// entry before it. `durable` is a proof that the caller already has.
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

/// Returns why a later entry with this `header` proves that the unreadable commit `expected` was
/// durable, or `None` if it does not.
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

/// Whether a superseding file has all its copies. That is so if its index shows that it was sealed,
/// or if it has a completion record or any other entry of its own epoch.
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

/// Whether the `older` files no longer have the commits that a superseding file replaces, from the
/// CSN `from` on. That is so if they were sealed exactly there, and any later ones are empty. The
/// superseding file must then have been complete, although its completion record is corrupt.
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

/// Whether a recovery has sealed `file` directly before the commit `from`.
fn is_sealed_before(file: &JournalFile, from: Csn) -> Result<bool, Error> {
    let is_before = |seal: EntryHeader| {
        seal.kind == Kind::Seal(SealReason::Superseded) && seal.csn.next() == from
    };
    Ok(file.seal()?.is_some_and(is_before))
}
