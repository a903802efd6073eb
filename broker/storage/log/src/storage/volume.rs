//! Recognizes an unused directory, which may be the root of a freshly formatted volume.

use std::path::Path;
use std::{fs, io};

use super::disk::LOCK_FILE;

/// Directories that file systems keep in the root of a volume: ext4, NFS appliances and ZFS.
const VOLUME_ENTRIES: [&str; 3] = ["lost+found", ".snapshot", ".zfs"];

/// Whether the directory entry with this name belongs to the file system itself, such as
/// `lost+found`. Often only root may read such an entry.
#[must_use]
pub fn is_volume_entry(name: &str) -> bool {
    VOLUME_ENTRIES.contains(&name)
}

/// Whether a directory is empty, except for the file system's own entries and the lock file that
/// a failed attempt to use it leaves.
///
/// # Errors
/// If the directory cannot be listed.
pub fn is_unused(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        if name != LOCK_FILE && !name.to_str().is_some_and(is_volume_entry) {
            return Ok(false);
        }
    }
    Ok(true)
}
