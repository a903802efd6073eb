//! Determines during recovery what one file of the log contains and how it ends, from its index or
//! else by scanning it.
//!
//! Commits are identified by their commit sequence number (CSN). A commit is *proven* if something
//! written later shows that it was durable. An unreadable region that is proven is *corruption*,
//! and the scan continues after it. Any other may be a write that a power failure *tore*, and ends
//! the file. A *control entry* has no batches; a *seal* is the control entry that ends a finished
//! file.

use std::collections::VecDeque;

use logmill_model::Csn;
use logmill_model::internal::CsnRange;

use super::continuity::MissingEntries;
use super::directory::JournalFile;
use super::evidence::{Lookahead, look_ahead};
use super::live_files::LiveFile;
use super::scan::{Next, Scan};
use super::scanned_commit::{Overlap, ScannedCommit};
use super::segment_read::SegmentRead;
use crate::files::{IndexBuilder, Seal, Summary};
use crate::format::{CommitInfo, ENTRY_HEADER_BYTES, EntryError, FileKind, Kind, SealReason};
use crate::{Corruption, Error};

/// The way in which a log file ends.
pub(super) enum End {
    /// The file ends with a seal, which was written for this reason.
    Sealed(SealReason),
    /// A newer file replaces the rest of this one. Holds the reason of the seal at that position,
    /// if there is one.
    Replaced(Option<SealReason>),
    /// The file has no seal. It ends with zeros, or with bytes that may be a torn write.
    Torn,
    /// The rest of the file was durable, but is unreadable.
    Lost,
}

/// The locations of the batches in a file.
pub(super) enum Contents {
    /// The summary from the file's stored index.
    Summary(Summary),
    /// The index that a scan of the file has built.
    Index(IndexBuilder),
}

/// Everything that recovery has found out about one file.
pub(super) struct FileRead {
    /// The last commit before this file.
    pub(super) before: CommitInfo,
    /// The batches of the file's proven commits.
    pub(super) contents: Contents,
    /// The intact commits at the end of the file that nothing proves durable.
    pub(super) unproven: VecDeque<ScannedCommit>,
    pub(super) end: End,
    /// The file position at which the last intact entry ends, not counting the seal.
    pub(super) position: u64,
    /// The file's last commit, proven or not. If it has none, the last commit before the file.
    pub(super) newest: CommitInfo,
    /// The file's last proven commit. If it has none, the last commit before the file.
    pub(super) proven: CommitInfo,
    pub(super) corruptions: Vec<Corruption>,
}

impl FileRead {
    /// Reads the part of a file that belongs to the log.
    ///
    /// `before` is the last commit of the earlier files. `next` returns the first CSN of the next
    /// file that has entries. `gaps` has the evidence for commits that are in no file.
    pub(super) fn read(
        live: &LiveFile,
        before: CommitInfo,
        next: &dyn Fn() -> Result<Option<Csn>, Error>,
        gaps: &MissingEntries,
    ) -> Result<Self, Error> {
        let LiveFile { file, until, has_corruption } = live;
        let until = *until;
        let summary = if *has_corruption { None } else { file.summary()? };
        if file.header.kind == FileKind::Segment {
            return match summary {
                Some(summary) => Self::from_summary(file, summary, None, before),
                None => Self::segment(file, before),
            };
        }

        // The index is usable only if it ends exactly where a newer file takes over.
        if let Some(summary) = summary
            && until.is_none_or(|until| until == summary.seal.newest.csn.next())
        {
            return Self::from_summary(file, summary, until, before);
        }
        let known = match until {
            Some(until) => Durable::Followed(until),
            None => Durable::new(file, next()?, gaps),
        };
        Self::scanned(file, until, known, before)
    }

    /// Describes a sealed file by the `summary` in its index. `until` is set if a newer file
    /// replaces the commits from that CSN on.
    fn from_summary(
        file: &JournalFile,
        summary: Summary,
        until: Option<Csn>,
        before: CommitInfo,
    ) -> Result<Self, Error> {
        let seal = summary.seal;
        let mut read = Self::sealed(file, Contents::Summary(summary), seal, before)?;
        if until.is_some() {
            read.end = End::Replaced(Some(seal.reason));
        }
        Ok(read)
    }

    /// Scans a segment that has no usable index.
    fn segment(file: &JournalFile, before: CommitInfo) -> Result<Self, Error> {
        let SegmentRead { index, newest, prev_crc, position, corruptions } =
            SegmentRead::read(file)?;
        let end = position + ENTRY_HEADER_BYTES as u64;
        let seal = Seal { reason: SealReason::Cleaned, prev_crc, newest, end };
        Ok(Self { corruptions, ..Self::sealed(file, Contents::Index(index), seal, before)? })
    }

    /// Describes a file that belongs to the log up to its seal, so that all its commits are proven.
    /// Fails if the checksum of its predecessor does not match the commit `before`.
    fn sealed(
        file: &JournalFile,
        contents: Contents,
        Seal { reason, prev_crc, newest, end }: Seal,
        before: CommitInfo,
    ) -> Result<Self, Error> {
        let position = end - ENTRY_HEADER_BYTES as u64;
        if before.is_chained() && prev_crc != before.entry_crc {
            let what = format!("entry {} belongs to a different history", before.csn.next());
            return Err(Error::corrupt(&file.path, position, what));
        }
        Ok(Self {
            before: CommitInfo { entry_crc: prev_crc, ..before },
            contents,
            unproven: VecDeque::new(),
            end: End::Sealed(reason),
            position,
            newest,
            proven: newest,
            corruptions: Vec::new(),
        })
    }

    /// Scans a journal file entry by entry, up to the CSN `until` if a newer file replaces the
    /// rest. `known` is the evidence from outside the file for which commits were durable.
    fn scanned(
        file: &JournalFile,
        until: Option<Csn>,
        known: Durable,
        before: CommitInfo,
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
                    // Corrupt batches in an entry that nothing proves durable may be a torn write.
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
                Next::Control(Kind::Seal(reason)) => break End::Sealed(reason),
                Next::Control(_) => {}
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
        // Any end but a torn one proves all commits before it.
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

    /// Returns the file's seal. If it has none, returns the seal that describes its proven commits.
    pub(super) fn seal(&self) -> Seal {
        let end = self.proven_end() + ENTRY_HEADER_BYTES as u64;
        let reason = match self.end {
            End::Sealed(reason) | End::Replaced(Some(reason)) => reason,
            End::Lost => SealReason::Rolled,
            End::Replaced(None) | End::Torn => SealReason::Superseded,
        };
        Seal { reason, prev_crc: self.before.entry_crc, newest: self.proven, end }
    }

    /// Takes the locations of the file's batches, and leaves an empty index.
    pub(super) fn take_contents(&mut self) -> Contents {
        std::mem::replace(&mut self.contents, Contents::Index(IndexBuilder::default()))
    }

    /// The file position at which the proven commits end.
    pub(super) fn proven_end(&self) -> u64 {
        self.unproven.front().map_or(self.position, |commit| commit.position)
    }
}

/// The commits that the scan of a file has read so far.
struct Commits {
    /// The index of the commits that are proven durable.
    index: IndexBuilder,
    /// The later commits, which are not proven yet, oldest first.
    newer: VecDeque<ScannedCommit>,
    /// The newest proven commit.
    proven: CommitInfo,
    corruptions: Vec<Corruption>,
}

impl Commits {
    /// Starts with no commits, for a file that follows the commit `newest`.
    fn after(newest: CommitInfo) -> Self {
        let index = IndexBuilder::default();
        let newer = VecDeque::new();
        Self { index, newer, proven: newest, corruptions: Vec::new() }
    }

    /// Moves the commits up to the CSN `durable` into the index. Offsets that are missing before
    /// one of their batches are attributed to the last corruption before it.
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
    /// The region is corrupt, and the scan continues after it.
    Corruption,
    /// The region is corrupt, and no intact entry follows it.
    Rest,
    /// Nothing proves that the region was durable, so it may be a torn write.
    Torn,
}

/// The evidence from outside a file for which of its commits were durable.
#[derive(Debug, Clone, Copy)]
enum Durable {
    /// There is no such evidence.
    Unknown,
    /// The whole file was durable, because a later file begins with this commit.
    Followed(Csn),
    /// The commits up to this one were durable, because the file's index says that it was sealed
    /// after it.
    Sealed(Csn),
    /// The file is the last one, but the log is known to have reached a commit in it or after it.
    Expected {
        /// The newest commit that is known to have been durable.
        known: Csn,
        /// An upper bound for the last commit of the log.
        last_possible: Csn,
    },
}

impl Durable {
    /// Chooses the strongest evidence for `file`. `next` is the first CSN of the next file with
    /// entries, if there is one.
    fn new(file: &JournalFile, next: Option<Csn>, gaps: &MissingEntries) -> Self {
        let last_expected = gaps.last_expected.csn;
        match (next, file.sealed_at()) {
            (Some(next), _) => Self::Followed(next),
            (None, Some(last)) if last >= last_expected => Self::Sealed(last),
            (None, _) if last_expected >= file.header.first => {
                let last_possible = gaps.last_possible_csn(last_expected);
                Self::Expected { known: last_expected, last_possible }
            }
            (None, Some(last)) => Self::Sealed(last),
            (None, None) => Self::Unknown,
        }
    }

    /// Returns why the commit `csn`, or a control entry directly before it, must have been durable.
    /// Returns `None` if this evidence does not prove it.
    fn proof_of(self, csn: Csn) -> Option<&'static str> {
        match self {
            // The file's last control entry precedes the first commit of the next file.
            Self::Followed(next) => (csn <= next).then_some("a later file follows"),
            Self::Sealed(last) => (csn <= last).then_some("its index was written with it"),
            Self::Expected { known, .. } => (csn <= known).then_some("a later entry is known"),
            Self::Unknown => None,
        }
    }

    /// The CSN of the last commit that the file can have had, given that `newest` is the last
    /// readable one.
    fn last(self, newest: Csn) -> Csn {
        match self {
            Self::Followed(next) => Csn(next.0.saturating_sub(1)),
            Self::Sealed(last) => last,
            Self::Expected { last_possible, .. } => last_possible,
            Self::Unknown => newest,
        }
    }
}

/// Classifies the unreadable region at the scan's position. If the region was durable, records it
/// as corruption and moves the scan past it. `what` is the reason why it is unreadable.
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

/// Skips the control entries after the last commit that belongs to the log. Returns the reason of
/// the seal if one follows them.
fn read_seal(scan: &mut Scan<'_>) -> Result<Option<SealReason>, Error> {
    loop {
        match scan.peek()? {
            Some(Kind::Seal(reason)) => return Ok(Some(reason)),
            Some(Kind::Checkpoint | Kind::Recovered) => _ = scan.next()?,
            Some(Kind::Commit | Kind::Block | Kind::Coverage) | None => return Ok(None),
        }
    }
}
