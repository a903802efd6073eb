//! Selects the files that make up the journal after interrupted recoveries.
//!
//! A complete superseding file replaces all older files from its first CSN on: files that begin
//! there or later are dead, and the one before it is live only up to there. An incomplete
//! superseding file is dead: a recovery crashed while it copied, and its source still exists.

use logmill_model::Csn;

use super::directory::{HeaderlessFile, JournalFile};
use super::evidence::{is_complete, source_is_gone};
use crate::Error;

/// A file of the journal.
#[derive(Clone)]
pub(super) struct Live {
    pub(super) file: JournalFile,
    /// Entries from this CSN on are in a newer file.
    pub(super) until: Option<Csn>,
    /// Whether corruption was found in it: it is then scanned, even with an index.
    pub(super) has_bad: bool,
}

impl Live {
    pub(super) fn new(file: JournalFile, until: Option<Csn>) -> Self {
        Self { file, until, has_bad: false }
    }
}

pub(super) struct LiveFiles {
    /// In the order of their entries.
    pub(super) live: Vec<Live>,
    /// Unreadable files with entries, in the same order.
    pub(super) headerless: Vec<HeaderlessFile>,
    /// Paths of files that are not live.
    pub(super) dead: Vec<String>,
}

impl LiveFiles {
    pub(super) fn select(
        mut files: Vec<JournalFile>,
        mut headerless: Vec<HeaderlessFile>,
        blank: Vec<String>,
    ) -> Result<Self, Error> {
        let mut live = Vec::new();
        let mut dead = blank;
        let mut replaced_from = None;
        let mut until = None;
        while let Some(file) = files.pop() {
            let first = file.header.first;
            if replaced_from.is_some_and(|from| first >= from) {
                dead.push(file.path);
                continue;
            }
            let until_here = until.take();
            if let Some(supersedes) = file.header.supersedes {
                // A newer file proves that it was complete, even if its record is lost.
                let is_followed = !live.is_empty()
                    || headerless.last().is_some_and(|newer| newer.name > file.name());
                if !is_followed && !is_complete(&file)? && !source_is_gone(&files, supersedes)? {
                    dead.push(file.path);
                    continue;
                }
                // It also replaces unreadable files.
                headerless
                    .retain(|other| other.name > file.name() || other.name.first < supersedes);
                replaced_from = Some(supersedes);
                until = Some(supersedes);
            }
            live.push(Live::new(file, until_here));
        }
        live.reverse();
        Ok(Self { live, headerless, dead })
    }
}
