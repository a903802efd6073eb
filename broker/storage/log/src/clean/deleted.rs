//! Rewrites the files that have batches of deleted partitions, so that a backup does not copy them.
//!
//! This takes precedence over a running [pass](super::pass), which may take hours.

use logmill_model::Csn;

use super::job::Task;
use super::plan::{Bounds, joined};
use super::requests::PurgeRequest;
use super::stats::CleanerView;
use super::{Cleaner, CleanerInputs};
use crate::Error;
use crate::files::SealedFile;

/// The state of a running purge of the deleted partitions.
#[derive(Debug)]
pub(super) struct DeletedPurge {
    request: PurgeRequest,
    /// The newest commit that the purge covers. Files that begin later have no batch of the
    /// partitions that were deleted when it began.
    last_commit: Csn,
    /// The commit up to which the files are finished, once the running job has succeeded.
    finished: Csn,
    /// The number of rolls of the journal so far.
    rolls: u8,
}

impl DeletedPurge {
    /// Ends the purge, and passes `error` to its caller.
    pub(super) fn abandon(self, error: &Error) {
        self.request.finish(Err(error.clone()));
    }
}

impl Cleaner {
    /// Returns the next step of a requested purge of the deleted partitions. Returns `None` if
    /// there is no such request, or if it is finished now.
    pub(super) fn deleted_task(
        &mut self,
        view: &CleanerView,
        inputs: &CleanerInputs<'_>,
        bounds: Bounds,
    ) -> Option<Task> {
        let running = self.deleted_purge.take().filter(|purge| !purge.request.is_canceled());
        let mut purge = running.or_else(|| self.begin_deleted_purge(view))?;
        match self.next_deleted_step(&mut purge, view, inputs, bounds) {
            Ok(Some(task)) => {
                self.deleted_purge = Some(purge);
                return Some(task);
            }
            Ok(None) => purge.request.finish(Ok(())),
            Err(error) => purge.abandon(&error),
        }
        None
    }

    fn begin_deleted_purge(&self, view: &CleanerView) -> Option<DeletedPurge> {
        let request = self.visible.purges.take(|scope| !scope.is_everything())?;
        let last_commit = view.newest().max(self.visible.last_deleted_commit());
        Some(DeletedPurge { request, last_commit, finished: Csn::ZERO, rolls: 0 })
    }

    /// Returns a roll of the journal, or the rewrite of the oldest file with a deleted partition.
    /// Returns `None` if there is no such file.
    fn next_deleted_step(
        &mut self,
        purge: &mut DeletedPurge,
        view: &CleanerView,
        inputs: &CleanerInputs<'_>,
        bounds: Bounds,
    ) -> Result<Option<Task>, Error> {
        if view.newest() < purge.last_commit {
            return self.roll(&mut purge.rolls).map(Some);
        }

        let needs_rewrite = |sealed: &SealedFile| {
            let first = sealed.file.header.first;
            let is_deleted = |id: &_| self.visible.partition(*id).is_none();
            purge.finished < first
                && first <= purge.last_commit
                && sealed.partitions.iter().any(is_deleted)
        };
        let Some(at) = view.files.iter().position(needs_rewrite) else { return Ok(None) };
        let file = &view.files[at].file;
        if self.is_avoided(file) {
            return Err(Error::blocked_by_corruption(&file.path));
        }
        if !view.stats[at].cleanable {
            return self.roll(&mut purge.rolls).map(Some);
        }
        purge.finished = file.header.first;
        let run = joined(&view.stats, at..at + 1, bounds);
        Ok(Some(self.rewrite_or_drop(view, run, inputs)))
    }
}
