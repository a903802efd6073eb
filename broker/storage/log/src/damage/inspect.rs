//! The implementation of `logmill inspect`, which examines a data directory that no broker has
//! open. Accepting a loss is the only change that it makes.

mod dump;
mod expect;
mod repair;
mod verify;

use std::io::ErrorKind;

pub use dump::{DumpedBatch, DumpedEntry, dump};
pub use repair::accept_losses;
pub use verify::{Cost, FileReport, Finding, verify};

use crate::Error;
use crate::format::{FOLDER, SEGMENT_FOLDER, SEGMENT_SUFFIX, SUFFIX};
use crate::storage::{Storage, StorageLock};

/// Locks the directory against brokers. Returns `None` if it is on a read-only file system, and so
/// cannot be locked.
fn own(storage: &dyn Storage) -> Result<Option<Box<dyn StorageLock>>, Error> {
    match storage.own() {
        Err(Error::Io { source, .. }) if source.kind() == ErrorKind::ReadOnlyFilesystem => Ok(None),
        lock => lock.map(Some),
    }
}

/// The paths of all files in the directories for journal files and segments, sorted by name.
fn paths(storage: &dyn Storage) -> Result<Vec<String>, Error> {
    let mut paths = Vec::new();
    for dir in [FOLDER, SEGMENT_FOLDER] {
        paths.extend(storage.names(dir)?.into_iter().map(|name| format!("{dir}/{name}")));
    }
    paths.sort_unstable();
    Ok(paths)
}

fn is_log_file(path: &str) -> bool {
    path.ends_with(SUFFIX) || path.ends_with(SEGMENT_SUFFIX)
}
