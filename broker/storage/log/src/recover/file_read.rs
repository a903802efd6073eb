//! Determines a live file's contents and how it ends, from its index or else by scanning it.

use std::collections::VecDeque;

use logmill_model::Csn;
use logmill_model::internal::CsnRange;

use super::continuity::MissingEntries;
use super::directory::JournalFile;
use super::evidence::{Lookahead, look_ahead};
use super::live_files::Live;
use super::placed::{Overlap, Placed};
use super::scan::{Next, Scan};
use super::segment_read::SegmentRead;
use crate::files::{IndexBuilder, Seal, Summary};
use crate::format::{ENTRY_HEADER_BYTES, EntryError, FileKind, Kind, Newest, SealReason};
use crate::{Corruption, Error};

/// How a file ends.
pub(super) enum End {
    Sealed(SealReason),
    /// A newer file replaces the rest; with the seal there, if any.
    Replaced(Option<SealReason>),
    /// No intact entry follows, and the rest may be a torn write.
    Torn,
    /// The rest was durable, and can't be read.
    Lost,
}

/// Where the batches of a file are.
pub(super) enum Contents {
    Summary(Summary),
    Index(IndexBuilder),
}

pub(super) struct FileRead {
    /// The commit before its first.
    pub(super) before: Newest,
    /// Without the unproven commits.
    pub(super) contents: Contents,
    /// Intact commits at the end that nothing proves durable.
    pub(super) unproven: VecDeque<Placed>,
    pub(super) end: End,
    /// Where the last intact entry ends, before the seal.
    pub(super) position: u64,
    pub(super) newest: Newest,
    /// The newest commit that is proven durable, or the one before the file.
    pub(super) proven: Newest,
    pub(super) corruptions: Vec<Corruption>,
}

impl FileRead {
    /// Reads the live part of a file. `before` is the last commit of earlier files, `next` the
    /// first one of a later file, and `gaps` the evidence of further commits.
    pub(super) fn read(
        live: &Live,
        before: Newest,
        next: &dyn Fn() -> Result<Option<Csn>, Error>,
        gaps: &MissingEntries,
    ) -> Result<Self, Error> {
        let Live { file, until, has_bad } = live;
        let until = *until;
        let summary = if *has_bad { None } else { file.summary()? };
        if file.header.kind == FileKind::Segment {
            return match summary {
                Some(summary) => Self::from_summary(file, summary, None, before),
                None => Self::segment(file, before),
            };
        }
        match summary {
            Some(summary) if until.is_none_or(|until| until == summary.seal.newest.csn.next()) => {
                Self::from_summary(file, summary, until, before)
            }
            _ => {
                let known = match until {
                    Some(until) => Durable::Followed(until),
                    None => Durable::new(file, next()?, gaps),
                };
                Self::scanned(file, until, known, before)
            }
        }
    }

    fn from_summary(
        file: &JournalFile,
        summary: Summary,
        until: Option<Csn>,
        before: Newest,
    ) -> Result<Self, Error> {
        let seal = summary.seal;
        let read = Self::sealed(file, Contents::Summary(summary), seal, before)?;
        let is_replaced = until.is_some();
        Ok(if is_replaced { Self { end: End::Replaced(Some(seal.reason)), ..read } } else { read })
    }

    fn segment(file: &JournalFile, before: Newest) -> Result<Self, Error> {
        let SegmentRead { index, newest, prev_crc, position, corruptions } =
            SegmentRead::read(file)?;
        let end = position + ENTRY_HEADER_BYTES as u64;
        let seal = Seal { reason: SealReason::Cleaned, prev_crc, newest, end };
        Ok(Self { corruptions, ..Self::sealed(file, Contents::Index(index), seal, before)? })
    }

    /// A file that is live up to its seal.
    fn sealed(
        file: &JournalFile,
        contents: Contents,
        Seal { reason, prev_crc, newest, end }: Seal,
        before: Newest,
    ) -> Result<Self, Error> {
        let position = end - ENTRY_HEADER_BYTES as u64;
        if before.is_chained() && prev_crc != before.entry_crc {
            let what = format!("entry {} belongs to a different history", before.csn.next());
            return Err(Error::corrupt(&file.path, position, what));
        }
        Ok(Self {
            before: Newest { entry_crc: prev_crc, ..before },
            contents,
            unproven: VecDeque::new(),
            end: End::Sealed(reason),
            position,
            newest,
            proven: newest,
            corruptions: Vec::new(),
        })
    }

    fn scanned(
        file: &JournalFile,
        until: Option<Csn>,
        known: Durable,
        before: Newest,
    ) -> Result<Self, Error> {
        let mut scan = Scan::new(file, before)?;
        let mut commits = Commits::after(before);
        let mut position;
        let end = loop {
            position = scan.position();
            if until == Some(scan.newest().csn.next()) {
                break End::Replaced(read_seal(&mut scan)?);
            }
            let newest = scan.newest();
            match scan.next()? {
                Next::Commit(commit) => commits.newer.push_back(commit),
                Next::Damaged(commit, lost, what) => {
                    let csn = commit.newest.csn;
                    if look_ahead(file, position, csn, known.proof_of(csn))?.proof.is_none() {
                        scan.step_back(position, newest);
                        break End::Torn;
                    }
                    let bytes = u64::from(commit.length);
                    commits.newer.push_back(commit);
                    commits.prove(csn).map_err(|what| scan.corrupt(what))?;
                    commits.corruptions.push(Corruption {
                        lost,
                        ..Corruption::at(&file.path, position, bytes, what)
                    });
                }
                Next::Mark(Kind::Seal(reason)) => break End::Sealed(reason),
                Next::Mark(_) => {}
                Next::Bad(what) => match skip(file, &mut scan, &mut commits, until, known, what)? {
                    Skipped::Corruption => {}
                    Skipped::Rest => {
                        position = scan.position();
                        break End::Lost;
                    }
                    Skipped::Torn => break End::Torn,
                },
            }
            commits.prove(scan.durable_csn()).map_err(|what| scan.corrupt(what))?;
        };
        if matches!(end, End::Replaced(_)) {
            position = scan.position();
        }
        if !matches!(end, End::Torn) {
            commits.prove(scan.newest().csn).map_err(|what| scan.corrupt(what))?;
        }
        Ok(Self {
            before: scan.before(),
            contents: Contents::Index(commits.index),
            unproven: commits.newer,
            end,
            position,
            newest: scan.newest(),
            proven: commits.proven,
            corruptions: commits.corruptions,
        })
    }

    /// The file's seal, or the one that it gets after its proven commits.
    pub(super) fn seal(&self) -> Seal {
        let end = self.proven_end() + ENTRY_HEADER_BYTES as u64;
        let reason = match self.end {
            End::Sealed(reason) | End::Replaced(Some(reason)) => reason,
            End::Lost => SealReason::Rolled,
            End::Replaced(None) | End::Torn => SealReason::Superseded,
        };
        Seal { reason, prev_crc: self.before.entry_crc, newest: self.proven, end }
    }

    pub(super) fn take_contents(&mut self) -> Contents {
        std::mem::replace(&mut self.contents, Contents::Index(IndexBuilder::default()))
    }

    /// Where its proven commits end.
    pub(super) fn proven_end(&self) -> u64 {
        self.unproven.front().map_or(self.position, |commit| commit.position)
    }
}

/// The commits read so far.
struct Commits {
    /// Of commits that are proven durable.
    index: IndexBuilder,
    /// The other commits.
    newer: VecDeque<Placed>,
    proven: Newest,
    corruptions: Vec<Corruption>,
}

impl Commits {
    fn after(newest: Newest) -> Self {
        let index = IndexBuilder::default();
        let newer = VecDeque::new();
        Self { index, newer, proven: newest, corruptions: Vec::new() }
    }

    fn prove(&mut self, durable: Csn) -> Result<(), Overlap> {
        while let Some(commit) = self.newer.pop_front_if(|commit| commit.newest.csn <= durable) {
            let missing = commit.index(&mut self.index)?;
            if let Some(corruption) = self
                .corruptions
                .iter_mut()
                .rfind(|corruption| corruption.position < commit.position)
            {
                corruption.lost.extend(missing);
            }
            self.proven = commit.newest;
        }
        Ok(())
    }
}

/// The classification of an unreadable region.
enum Skipped {
    /// Corrupt; the scan continues after it.
    Corruption,
    /// Corrupt, and no intact entry follows.
    Rest,
    /// Possibly torn.
    Torn,
}

/// The part of a file that is known to have been durable.
#[derive(Debug, Clone, Copy)]
enum Durable {
    Unknown,
    /// Everything: a later file begins with this commit.
    Followed(Csn),
    /// Commits up to this one.
    Sealed(Csn),
    /// The last file; commits up to the first of these, here or later. The second is the last one
    /// possible.
    Expected(Csn, Csn),
}

impl Durable {
    fn new(file: &JournalFile, next: Option<Csn>, gaps: &MissingEntries) -> Self {
        let last_expected = gaps.last_expected.csn;
        match (next, file.sealed_at()) {
            (Some(next), _) => Self::Followed(next),
            (None, Some(last)) if last >= last_expected => Self::Sealed(last),
            (None, _) if last_expected >= file.header.first => {
                Self::Expected(last_expected, gaps.last_possible_csn(last_expected))
            }
            (None, Some(last)) => Self::Sealed(last),
            (None, None) => Self::Unknown,
        }
    }

    /// Why `csn`, or a mark before it, must have been durable, if anything proves it.
    fn proof_of(self, csn: Csn) -> Option<&'static str> {
        match self {
            // The last mark precedes the first entry of the next file.
            Self::Followed(next) => (csn <= next).then_some("a later file follows"),
            Self::Sealed(last) => (csn <= last).then_some("its index was written with it"),
            Self::Expected(last, _) => (csn <= last).then_some("a later entry is known"),
            Self::Unknown => None,
        }
    }

    /// The file's last commit, when `newest` is the last one found.
    fn last(self, newest: Csn) -> Csn {
        match self {
            Self::Followed(next) => Csn(next.0.saturating_sub(1)),
            Self::Sealed(last) | Self::Expected(_, last) => last,
            Self::Unknown => newest,
        }
    }
}

/// Continues after an unreadable region, if it was durable.
fn skip(
    file: &JournalFile,
    scan: &mut Scan<'_>,
    commits: &mut Commits,
    until: Option<Csn>,
    known: Durable,
    what: EntryError,
) -> Result<Skipped, Error> {
    let position = scan.position();
    let newest = scan.newest();
    let expected = newest.csn.next();
    let Lookahead { proof, next } = look_ahead(file, position, expected, known.proof_of(expected))?;
    let Some(proof) = proof else { return Ok(Skipped::Torn) };
    commits.prove(newest.csn).map_err(|what| scan.corrupt(what))?;
    let what = format!("expected entry {expected}: {what}, and {proof}");
    let (bytes, skipped) = match next {
        Some((at, header)) => {
            scan.resume_at(at, &header);
            if let Some(until) = until {
                scan.end_at(Csn(until.0.saturating_sub(1)));
            }
            (at - position, Skipped::Corruption)
        }
        None => {
            let bytes = scan.rest()?;
            scan.skip_rest(known.last(newest.csn), bytes);
            (bytes, Skipped::Rest)
        }
    };
    let last = scan.newest().csn;
    let csns = (last >= expected).then_some(CsnRange { first: expected, last });
    commits.proven = scan.newest();
    let is_cut = matches!(skipped, Skipped::Rest);
    commits.corruptions.push(Corruption {
        csns,
        is_cut,
        ..Corruption::at(&file.path, position, bytes, what)
    });
    Ok(skipped)
}

/// Reads the marks after the last live commit, up to the seal if there is one.
fn read_seal(scan: &mut Scan<'_>) -> Result<Option<SealReason>, Error> {
    loop {
        match scan.peek()? {
            Some(Kind::Seal(reason)) => return Ok(Some(reason)),
            Some(Kind::Checkpoint | Kind::Recovered) => _ = scan.next()?,
            Some(Kind::Commit | Kind::Block | Kind::Coverage) | None => return Ok(None),
        }
    }
}
