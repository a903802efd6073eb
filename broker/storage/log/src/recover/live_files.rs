//! Selects the *live* journal files, which make up the log, after earlier recoveries that may have
//! been interrupted. All others are *dead*.
//!
//! Each recovery creates a *superseding* file, and copies the commits that were not proven durable
//! to it. Once complete, that file replaces all older files from its first commit sequence number
//! (CSN) on: files that begin there or later are dead, and the one before it is live only up to
//! there. An incomplete superseding file is dead: the recovery crashed while it copied, and its
//! source still exists.

use logmill_model::Csn;

use super::directory::{HeaderlessFile, JournalFile};
use super::evidence::{is_complete, source_is_gone};
use crate::Error;

/// A journal file or segment that is part of the log.
#[derive(Clone)]
pub(super) struct LiveFile {
    pub(super) file: JournalFile,
    /// The CSN from which a newer file replaces this file's entries; `None` if all of them are
    /// live.
    pub(super) until: Option<Csn>,
    /// Whether corruption was found in the file. It is then scanned, even if it has an index.
    pub(super) has_corruption: bool,
}

impl LiveFile {
    pub(super) fn new(file: JournalFile, until: Option<Csn>) -> Self {
        Self { file, until, has_corruption: false }
    }
}

/// The journal files of a directory, divided into live and dead ones.
pub(super) struct LiveFiles {
    /// The readable live files, in the order of their entries.
    pub(super) live: Vec<LiveFile>,
    /// The live files that have entries but no valid header, in the order of their entries.
    pub(super) headerless: Vec<HeaderlessFile>,
    /// The paths of the files that are not live.
    pub(super) dead: Vec<String>,
}

impl LiveFiles {
    /// Selects the live files, from the newest to the oldest. `files` and `headerless` must be in
    /// the order of their creation. The `blank` files, which have no valid header, are all dead.
    pub(super) fn select(
        mut files: Vec<JournalFile>,
        mut headerless: Vec<HeaderlessFile>,
        blank: Vec<String>,
    ) -> Result<Self, Error> {
        let mut live = Vec::new();
        let mut dead = blank;
        // The first CSN of the oldest complete superseding file so far.
        let mut replaced_from = None;
        // The same CSN, until it has been applied to the file that it cuts short.
        let mut until = None;
        while let Some(file) = files.pop() {
            let first = file.header.first;
            if replaced_from.is_some_and(|from| first >= from) {
                dead.push(file.path);
                continue;
            }

            let until_here = until.take();
            if let Some(supersedes) = file.header.supersedes {
                // A newer file proves that this one was complete, even if its completion record is
                // lost.
                let is_followed = !live.is_empty()
                    || headerless.last().is_some_and(|newer| newer.name > file.name());
                if !is_followed && !is_complete(&file)? && !source_is_gone(&files, supersedes)? {
                    dead.push(file.path);
                    continue;
                }
                // The superseding file also replaces older files without a header.
                headerless
                    .retain(|other| other.name > file.name() || other.name.first < supersedes);
                replaced_from = Some(supersedes);
                until = Some(supersedes);
            }
            live.push(LiveFile::new(file, until_here));
        }
        live.reverse();
        Ok(Self { live, headerless, dead })
    }
}
