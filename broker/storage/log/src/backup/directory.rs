//! Opens the directory that an operator has chosen for a backup.

use std::fs;
use std::io;
use std::path::Path;

use super::{INCOMPLETE, MANIFEST};
use crate::Error;
use crate::storage::{DiskStorage, is_unused, require_format};

/// Opens the directory `to` for a backup, and creates it if needed. It must be empty or contain a
/// backup, and must not be inside `log`, the log's own directory.
pub(super) fn open(to: &Path, log: &Path) -> Result<DiskStorage, Error> {
    let shown = to.display();
    let failed = |source: io::Error| {
        rejected(format!(
            "cannot use {shown}: {source}; choose a directory that the broker can write to"
        ))
    };
    if !to.is_absolute() {
        return Err(rejected(format!(
            "{shown} is not an absolute path; specify the full path of a directory on the broker's host"
        )));
    }
    if is_within(to, log).map_err(failed)? {
        return Err(rejected(format!(
            "{shown} is in the broker's own data directory; choose one outside it, preferably on another disk"
        )));
    }
    fs::create_dir_all(to).map_err(failed)?;
    let is_backup = [INCOMPLETE, MANIFEST].iter().any(|name| to.join(name).exists());
    if !is_backup && !is_unused(to).map_err(failed)? {
        return Err(rejected(format!(
            "{shown} is neither empty nor a backup; choose an empty directory"
        )));
    }
    let storage = DiskStorage::open(to).map_err(failed)?;
    require_format(&storage).map_err(|error| rejected(format!("cannot use {shown}: {error}")))?;
    Ok(storage)
}

pub(super) fn rejected(why: String) -> Error {
    Error::BackupRejected(why)
}

/// Whether `path` is `directory` or inside it. The path need not exist yet.
fn is_within(path: &Path, directory: &Path) -> io::Result<bool> {
    let existing = path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(path);
    Ok(existing.canonicalize()?.starts_with(directory.canonicalize()?))
}
