//! The interface between the log and the disk. It lets tests simulate a power cut, a failed sync or
//! a full disk at any point.
//!
//! Paths are `FILE` or `DIRECTORY/FILE` in one data directory. **A file's bytes are durable once
//! [`StorageFile::sync`] returns, and its name once [`Storage::sync_dir`] of its directory
//! returns**; no implementation guarantees more. Never retry a failed sync: the page cache may have
//! marked pages clean that never reached the disk.

mod disk;
pub mod faulty;
mod operations;
mod sync_site;
mod volume;

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

pub use disk::DiskStorage;
pub use operations::require_format;
pub use sync_site::SyncSite;
pub use volume::{is_unused, is_volume_entry};

/// A data directory. All methods return the errors of the file system.
pub trait Storage: Send + Sync + fmt::Debug {
    /// The directory's path, for messages.
    fn place(&self) -> String;

    /// The free space on the directory's disk, in bytes.
    fn available(&self) -> io::Result<u64>;

    /// Calls `show` with the path and allocated size, as `du` counts it, of everything in the
    /// directory, including files that do not belong to the log. Skips unreadable entries.
    fn visit(&self, show: &mut dyn FnMut(&Path, u64));

    /// Locks the directory until the lock is dropped or the process exits.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if another process holds the lock.
    fn lock(&self) -> io::Result<Box<dyn StorageLock>>;

    /// Creates a directory, unless it exists. `sync_dir("")` makes its name durable.
    fn create_dir(&self, dir: &str) -> io::Result<()>;

    /// The names of the files in a directory, in arbitrary order.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Creates an empty file, which must not exist yet.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`].
    fn create(&self, path: &str) -> io::Result<Arc<dyn StorageFile>>;

    /// Opens a file to read and write.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`].
    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>>;

    /// Renames a file within a directory atomically, replacing a file of that name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles can still read it.
    fn remove(&self, path: &str) -> io::Result<()>;

    /// Makes the names in a directory durable; `""` is the data directory itself. After a failure,
    /// it is unknown which names are durable. `site` identifies the caller, for fault injection.
    fn sync_dir(&self, dir: &str, site: SyncSite) -> io::Result<()>;
}

/// An open file. Several readers can share it, since each call takes its position as an argument.
pub trait StorageFile: Send + Sync + fmt::Debug {
    /// The file's size in bytes.
    fn bytes(&self) -> io::Result<u64>;

    /// Reads `length` bytes from `position`; fewer if the file ends before.
    fn read_at(&self, position: u64, length: usize) -> io::Result<Vec<u8>>;

    /// Writes all parts, one after another, from `position`. After a failure, it is unknown how
    /// much was written.
    fn write_at(&self, parts: &[io::IoSlice<'_>], position: u64) -> io::Result<()>;

    /// Allocates the file's space up to `end`, which reads as zeros.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`].
    fn preallocate(&self, end: u64) -> io::Result<()>;

    fn truncate(&self, bytes: u64) -> io::Result<()>;

    /// Makes the file's bytes and size durable (`fdatasync`). After a failure, it is unknown which
    /// bytes are durable. `site` identifies the caller, for fault injection.
    fn sync(&self, site: SyncSite) -> io::Result<()>;
}

/// The exclusive lock on a data directory, which is held until this value is dropped.
pub trait StorageLock: Send + Sync + fmt::Debug {}
