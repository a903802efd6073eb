//! *Objects*: named files that are stored next to a log, such as modules, snapshots and checkpoints
//! of module state.

mod files;
mod memory;

use std::fmt;

use bytes::Bytes;

use crate::LogFuture;

pub use files::ObjectFiles;
pub(crate) use files::clear;
pub use memory::MemoryObjects;

/// The directories that may have objects.
pub(crate) const OBJECT_DIRS: [&str; 4] = ["backups", "checkpoints", "modules", "views"];
/// The largest size of an object, in bytes.
pub(crate) const OBJECT_BYTES_MAX: usize = 1 << 30;

/// A store of objects, whose names have the form `DIRECTORY/NAME`. **Writes are atomic**: an object
/// is complete or absent, whatever happens while it is written.
pub trait Objects: fmt::Debug + Send + Sync {
    /// Stores an object, replacing any with the same name. It is durable when this returns.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io), [`Error::Sync`](crate::Error::Sync): the name may refer to
    /// either version. Retrying is safe.
    fn put(&self, name: &str, bytes: Bytes) -> LogFuture<'_, ()>;

    /// Returns an object, or `None` if it does not exist.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io).
    fn get(&self, name: &str) -> LogFuture<'_, Option<Bytes>>;

    /// Lists the names in a directory, without the directory prefix, in arbitrary order.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io).
    fn list(&self, dir: &str) -> LogFuture<'_, Vec<String>>;

    /// Removes an object, if it exists.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io).
    fn delete(&self, name: &str) -> LogFuture<'_, ()>;
}

#[cfg(test)]
mod tests;
