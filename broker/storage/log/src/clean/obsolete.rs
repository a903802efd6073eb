//! Tracks the files that the cleaner has replaced or dropped, until they have left the disk.
//!
//! Such a file is removed when its last reader has finished, which a backup can delay for hours. A
//! purge is complete only afterward.

use std::sync::{Arc, Weak};

use super::Cleaner;
use crate::Error;
use crate::error::IoContext as _;
use crate::files::LogFile;
use crate::format::{FOLDER, SEGMENT_FOLDER, TORN_SUFFIX};
use crate::storage::{Storage, SyncSite};

/// The files that are no longer part of the log, but may still exist.
#[derive(Debug, Default, Clone)]
pub(super) struct ObsoleteFiles(Vec<(Weak<LogFile>, String)>);

impl ObsoleteFiles {
    pub(super) fn add(&mut self, file: &Arc<LogFile>) {
        self.0.push((Arc::downgrade(file), file.path.clone()));
    }

    /// Whether a reader or a backup still uses one of the files.
    pub(super) fn are_in_use(&self) -> bool {
        self.0.iter().any(|(file, _)| file.strong_count() > 0)
    }

    /// Forgets the files that are gone. Removes those that have no reader but still exist, because
    /// their first removal has failed. Returns whether no file remains.
    pub(super) fn are_gone(&mut self, storage: &dyn Storage) -> Result<bool, Error> {
        let mut at = 0;
        while let Some((file, path)) = self.0.get(at) {
            if file.strong_count() > 0 {
                at += 1;
                continue;
            }
            // The last reader may be removing the file at this moment.
            if storage.exists(path)?
                && let Err(error) = storage.remove(path)
                && storage.exists(path)?
            {
                return Err(Error::io("remove", path, error));
            }
            self.0.swap_remove(at);
        }
        Ok(self.0.is_empty())
    }
}

impl Cleaner {
    /// Completes the full pass that waits for the removal of old files, if those are gone now.
    pub(super) fn check_removals(&mut self) {
        let storage = self.visible.files.storage();
        if let Err(error) = self.obsolete.are_gone(storage) {
            tracing::debug!(%error, "an obsolete file of the log still exists");
        }

        let Some((request, mut files)) = self.awaiting_removal.take() else { return };
        match files.are_gone(storage) {
            Ok(true) => request.finish(remove_torn_writes(storage)),
            Ok(false) => self.awaiting_removal = Some((request, files)),
            Err(error) => request.finish(Err(error)),
        }
    }
}

/// Removes the `.torn` files, in which recovery has saved the writes that a crash had interrupted.
/// They may contain records. Also makes all earlier removals durable.
fn remove_torn_writes(storage: &dyn Storage) -> Result<(), Error> {
    for name in storage.names(FOLDER)?.iter().filter(|name| name.ends_with(TORN_SUFFIX)) {
        let path = format!("{FOLDER}/{name}");
        storage.remove(&path).context("remove", &path)?;
    }
    storage.sync_names(FOLDER, SyncSite::JOURNAL_FOLDER)?;
    storage.sync_names(SEGMENT_FOLDER, SyncSite::SEGMENT_FOLDER)
}
