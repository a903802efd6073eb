//! Loads all files of the log in order during recovery, and finds the end of the log. Changes
//! nothing on disk.
//!
//! A commit is *proven* if something written later shows that it was durable. Only proven commits
//! are made visible here; the unproven ones at the end are copied to a new file afterward
//! (`successor.rs`). A *seal* is the entry that ends a finished file. A *headerless* file has
//! entries but no valid header, so they are all lost. CSN stands for commit sequence number.

use std::collections::VecDeque;

use logmill_model::internal::CsnRange;
use logmill_model::{Csn, Epoch};

use super::continuity::{MissingEntries, Predecessor, first_prev_crc};
use super::directory::{HeaderlessFile, JournalFile};
use super::file_read::{Contents, End, FileRead};
use super::live_files::LiveFile;
use super::losses::Losses;
use super::new_indexes::NewIndexes;
use super::scanned_commit::ScannedCommit;
use crate::damage::entries_in;
use crate::files::{IndexBuilder, index_file};
use crate::format::{CommitInfo, FileName, SealReason};
use crate::read::VisibleLog;
use crate::{Corruption, Error};

/// The result of loading all files of the log: where it ends, and what recovery must repair.
#[derive(Default)]
pub(super) struct History {
    /// The newest commit, proven or not. After lost entries at the end, this is the last one that
    /// they can have had.
    pub(super) newest: CommitInfo,
    /// The last journal file that the previous broker process wrote. `None` if the log is new or
    /// its end is lost.
    pub(super) tail: Option<Tail>,
    /// The older files whose end a newer file replaces, and that still lack a seal at that
    /// position.
    pub(super) unsealed: Vec<Unsealed>,
    /// The paths of the files that contribute no proven commit, and are to be removed.
    pub(super) empty: Vec<String>,
    pub(super) losses: Losses,
    /// Whether the end of the log is unreadable or missing.
    pub(super) lost_tail: bool,
    /// The path and size in bytes of the last file that was made visible.
    last_file: Option<(String, u64)>,
    /// The indexes that were rebuilt by scanning, and are not written yet.
    pub(super) new_indexes: NewIndexes,
    /// The number of files with proven commits.
    pub(super) files: u64,
    /// The total size in bytes of the files with proven commits.
    pub(super) bytes: u64,
    /// The number of files that were scanned instead of loaded from an index.
    pub(super) scanned_files: u64,
    /// The total size in bytes of the scanned files.
    pub(super) scanned_bytes: u64,
}

/// The last journal file that the previous broker process wrote, and how it ends.
pub(super) struct Tail {
    pub(super) file: JournalFile,
    /// Whether the file was sealed by a clean shutdown.
    pub(super) stopped: bool,
    /// The newest commit that is proven durable, here or in an earlier file.
    pub(super) proven: CommitInfo,
    /// Whether this file has a proven commit.
    pub(super) has_proven: bool,
    /// The intact commits at the end of the file that nothing proves durable.
    pub(super) unproven: VecDeque<ScannedCommit>,
    /// The file position at which the proven commits end.
    pub(super) proven_end: u64,
    /// The file position at which the intact entries end. Anything after it is a torn write or the
    /// seal.
    pub(super) whole_end: u64,
}

/// A file that needs a seal after its commit `newest`, which ends at `position`.
pub(super) struct Unsealed {
    pub(super) file: JournalFile,
    pub(super) newest: CommitInfo,
    pub(super) position: u64,
}

impl History {
    /// Loads the files of the log in order, and publishes their proven commits to `visible`. The
    /// entries of `headerless` files are recorded as lost.
    pub(super) fn read(
        live: Vec<LiveFile>,
        headerless: Vec<HeaderlessFile>,
        gaps: &MissingEntries,
        visible: &VisibleLog,
    ) -> Result<Self, Error> {
        let mut history = Self::default();
        let mut rest = RemainingFiles { live: live.into(), headerless: headerless.into() };
        while let Some(next) = rest.pop() {
            match next {
                NextFile::Live(live) => history.read_file(live, &mut rest, gaps, visible)?,
                NextFile::Headerless(file) => {
                    let next = rest.first_with_entries()?;
                    history.skip_headerless(&file, next, gaps, visible)?;
                }
            }
        }
        Ok(history)
    }

    /// Loads one readable file, after accounting for any gap before it, and acts on how it ends.
    /// `rest` has the files that follow it.
    fn read_file(
        &mut self,
        live: LiveFile,
        rest: &mut RemainingFiles,
        gaps: &MissingEntries,
        visible: &VisibleLog,
    ) -> Result<(), Error> {
        let before = match gaps.before(&live.file, self.newest)? {
            Predecessor::Commit(before) => before,
            Predecessor::Gap(gap) => {
                self.skip_gap(gap, &live.file.path, gaps, visible)?;
                CommitInfo { entry_crc: first_prev_crc(&live.file)?, ..self.newest }
            }
        };

        let is_last = rest.is_empty();
        let mut read = FileRead::read(&live, before, &|| rest.first_with_entries(), gaps)?;
        let file = live.file;
        self.newest = read.newest;
        if let Contents::Index(_) = read.contents {
            self.scanned_files += 1;
            self.scanned_bytes += read.position;
        }

        match &read.end {
            End::Replaced(seal) => {
                let newest = read.newest;
                let position = read.position;
                let sealed = seal.is_some();
                self.add_file(&file, &mut read, visible)?;
                if !sealed {
                    self.unsealed.push(Unsealed { file, newest, position });
                }
            }
            End::Sealed(SealReason::Stopped) if is_last && !gaps.is_followed(read.newest.csn) => {
                self.end(file, read, visible)?;
            }
            End::Sealed(_) if is_last => {
                // The seal or other evidence shows that a later file existed, but it is missing.
                let newest = read.newest.csn;
                let location = (file.path.clone(), read.seal().end);
                let corruption = gaps.corruption_at_end(newest, &location)?;
                self.add_file(&file, &mut read, visible)?;
                self.skip(corruption, visible);
                self.lost_tail = true;
            }
            End::Sealed(_) => self.add_file(&file, &mut read, visible)?,
            End::Lost => {
                self.add_file(&file, &mut read, visible)?;
                self.lost_tail |= is_last;
            }
            End::Torn => {
                if rest.first_with_entries()?.is_some() {
                    let what = "it is not sealed, although a later file exists";
                    return Err(Error::corrupt(&file.path, read.position, what));
                }
                self.empty.extend(rest.live.drain(..).map(|later| later.file.path));
                self.end(file, read, visible)?;
            }
        }
        Ok(())
    }

    /// Records all entries of a headerless file as lost, and any gap before it. `next` is the first
    /// CSN of the next file with entries. Without one, the number of lost entries is bounded by the
    /// file's size.
    fn skip_headerless(
        &mut self,
        file: &HeaderlessFile,
        next: Option<Csn>,
        gaps: &MissingEntries,
        visible: &VisibleLog,
    ) -> Result<(), Error> {
        let HeaderlessFile { path, name, bytes } = file;
        let gap =
            CsnRange { first: self.newest.csn.next(), last: Csn(name.first.0.saturating_sub(1)) };
        if gap.first <= gap.last {
            self.skip_gap(gap, path, gaps, visible)?;
        }

        let expected = self.newest.csn.next();
        let what = "both copies of the file's header are corrupt";
        let last = match next {
            Some(next) => Csn(next.0.saturating_sub(1)),
            None if name.first < expected => return Err(Error::corrupt(path, 0, what)),
            None => Csn(self.newest.csn.0.saturating_add(entries_in(*bytes))),
        };
        let csns = (last >= expected).then_some(CsnRange { first: expected, last });
        let corruption =
            Corruption { csns, may_hide_partitions: true, ..Corruption::at(path, 0, *bytes, what) };
        self.lost_tail = next.is_none();
        self.skip(corruption, visible);
        Ok(())
    }

    /// Records the entries of a `gap` before the file at the path `next` as lost, or fails if
    /// nothing explains the gap. The corruption is attributed to the end of the previous file,
    /// which is therefore kept, or else to the start of the next one.
    fn skip_gap(
        &mut self,
        gap: CsnRange,
        next: &str,
        gaps: &MissingEntries,
        visible: &VisibleLog,
    ) -> Result<(), Error> {
        let location = self.last_file.clone().unwrap_or_else(|| (next.to_owned(), 0));
        let corruption = gaps.corruption(gap, &location, next)?;
        self.skip(corruption, visible);
        Ok(())
    }

    /// Records a `corruption` that spans whole entries, and advances the newest commit past them.
    fn skip(&mut self, corruption: Corruption, visible: &VisibleLog) {
        if let Some(CsnRange { last, .. }) = corruption.csns {
            self.newest = CommitInfo { csn: last, entry_crc: 0, time: self.newest.time };
        }
        self.losses.add_file(&[corruption], &IndexBuilder::default(), visible);
    }

    /// The newest commit that is proven durable.
    pub(super) fn proven(&self) -> CommitInfo {
        self.tail.as_ref().map_or(self.newest, |tail| tail.proven)
    }

    /// Makes the proven commits of a file visible, together with its losses. A file without any is
    /// listed for removal instead.
    fn add_file(
        &mut self,
        file: &JournalFile,
        read: &mut FileRead,
        visible: &VisibleLog,
    ) -> Result<(), Error> {
        if read.proven.csn == read.before.csn {
            self.empty.push(file.path.clone());
            return Ok(());
        }
        let seal = read.seal();
        let corruptions = std::mem::take(&mut read.corruptions);
        let summary = match read.take_contents() {
            Contents::Summary(summary) => summary,
            Contents::Index(index) => {
                self.losses.add_file(&corruptions, &index, visible);
                let (summary, mut bytes) = index.finish(file.header.salt, file.header.first, seal);
                if !corruptions.is_empty() {
                    index_file::hide_summary(&mut bytes);
                }
                self.new_indexes.push(&file.path, bytes);
                summary
            }
        };

        let log_file = visible.files.add(&file.path, file.header);
        log_file.set_seal(seal);
        self.last_file = Some((file.path.clone(), seal.end));
        self.files += 1;
        self.bytes += seal.end;
        self.losses.find_gaps(&file.path, &summary, visible);
        visible.publish_file(&log_file, &summary)?;
        Losses::publish_lost(&corruptions, visible);
        Ok(())
    }

    /// Adds the last journal file that the previous broker process wrote, and records it as the
    /// [`Tail`].
    fn end(
        &mut self,
        file: JournalFile,
        mut read: FileRead,
        visible: &VisibleLog,
    ) -> Result<(), Error> {
        self.add_file(&file, &mut read, visible)?;
        self.tail = Some(Tail {
            stopped: matches!(read.end, End::Sealed(_)),
            proven: read.proven,
            has_proven: read.proven.csn > read.before.csn,
            proven_end: read.proven_end(),
            whole_end: read.position,
            unproven: read.unproven,
            file,
        });
        Ok(())
    }
}

/// The files that remain to be loaded. Each list is in the order of the log.
struct RemainingFiles {
    live: VecDeque<LiveFile>,
    headerless: VecDeque<HeaderlessFile>,
}

enum NextFile {
    Live(LiveFile),
    Headerless(HeaderlessFile),
}

impl RemainingFiles {
    fn is_empty(&self) -> bool {
        self.live.is_empty() && self.headerless.is_empty()
    }

    /// Takes the next file in the order of the log, from either list.
    fn pop(&mut self) -> Option<NextFile> {
        let headerless = self.headerless.front().map(|file| sort_key(file.name));
        match self.live.front().map(|live| sort_key(live.file.name())) {
            Some(live) if headerless.is_none_or(|headerless| live < headerless) => {
                self.live.pop_front().map(NextFile::Live)
            }
            _ => self.headerless.pop_front().map(NextFile::Headerless),
        }
    }

    /// The first CSN of the next remaining file that has entries, if there is one. A file with only
    /// a header is skipped, since it does not prove that the previous file was complete.
    fn first_with_entries(&self) -> Result<Option<Csn>, Error> {
        let headerless = self.headerless.front().map(|file| file.name);
        for LiveFile { file, .. } in &self.live {
            let is_before = headerless.is_none_or(|name| sort_key(file.name()) < sort_key(name));
            if is_before && file.has_entries()? {
                return Ok(Some(file.header.first));
            }
        }
        Ok(headerless.map(|name| name.first))
    }
}

/// The key that orders files in the log: by their first CSN, and then by the epoch in which they
/// were created.
fn sort_key(name: FileName) -> (Csn, Epoch) {
    (name.first, name.epoch)
}
