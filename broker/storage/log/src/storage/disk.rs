//! [`Storage`] in a directory of the file system.

use std::fs::{self, DirEntry, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::buffer::spare_capacity;
use rustix::io::Errno;

use super::{Storage, StorageFile, StorageLock, SyncSite};

pub(super) const LOCK_FILE: &str = "lock";
/// The maximum number of buffers in one `pwritev` call (`IOV_MAX`).
const PARTS_MAX: usize = 1024;
/// The most bytes in one write call. For a larger write, Linux takes larger blocks of free memory
/// as page cache. A virtual machine may have returned those to its host, which makes them several
/// times as slow to fill.
const WRITE_BYTES_MAX: usize = 256 << 10;
/// The unit of `st_blocks`, whatever the file system's own block size is.
const BLOCK_BYTES: u64 = 512;

#[derive(Debug)]
pub struct DiskStorage {
    root: PathBuf,
    is_read_only: bool,
}

impl DiskStorage {
    /// Opens an existing directory.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] or [`io::ErrorKind::NotADirectory`].
    pub fn open(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        if !root.metadata()?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        Ok(Self { root, is_read_only: false })
    }

    /// Opens an existing directory without changing anything in it.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn read_only(root: impl Into<PathBuf>) -> io::Result<Self> {
        Ok(Self { is_read_only: true, ..Self::open(root)? })
    }

    /// Opens a directory, creating it durably with its parents if it is missing.
    ///
    /// # Errors
    /// Any file system error.
    pub fn create(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
        let missing: Vec<&Path> = root.ancestors().take_while(is_missing).collect();
        fs::create_dir_all(&root)?;
        for made in missing {
            if let Some(parent) = made.canonicalize()?.parent() {
                sync_directory(parent)?;
            }
        }
        Self::open(root)
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.is_read_only { Err(io::ErrorKind::ReadOnlyFilesystem.into()) } else { Ok(()) }
    }
}

/// The readable entries of a directory. Errors are ignored.
fn entries(dir: &Path) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// Calls `show` with the path, relative to `root`, and the allocated size of a file, or of a
/// directory and everything in it.
fn visit(entry: &DirEntry, root: &Path, show: &mut dyn FnMut(&Path, u64)) {
    // This doesn't follow links.
    let Ok(metadata) = entry.metadata() else { return };
    let path = entry.path();
    show(path.strip_prefix(root).unwrap_or(&path), metadata.blocks() * BLOCK_BYTES);
    if metadata.is_dir() {
        entries(&path).for_each(|inner| visit(&inner, root, show));
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// The options for opening a file to read and write. A file that they create is private to its
/// owner.
fn read_write() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    options
}

impl Storage for DiskStorage {
    fn place(&self) -> String {
        self.root.display().to_string()
    }

    fn available(&self) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(&self.root)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn visit(&self, show: &mut dyn FnMut(&Path, u64)) {
        entries(&self.root).for_each(|entry| visit(&entry, &self.root, show));
    }

    fn lock(&self) -> io::Result<Box<dyn StorageLock>> {
        let file = read_write().create(true).truncate(false).open(self.path(LOCK_FILE))?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(DiskLock { _file: file })),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.check_writable()?;
        match fs::create_dir(self.path(dir)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            other => other,
        }
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.path(dir))? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.extend(entry.file_name().into_string());
            }
        }
        Ok(names)
    }

    fn create(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.check_writable()?;
        let file = read_write().create_new(true).open(self.path(path))?;
        Ok(Arc::new(DiskFile { file }))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        let file = read_write().write(!self.is_read_only).open(self.path(path))?;
        Ok(Arc::new(DiskFile { file }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.check_writable()?;
        fs::remove_file(self.path(path))
    }

    fn sync_dir(&self, dir: &str, _site: SyncSite) -> io::Result<()> {
        sync_directory(&self.path(dir))
    }
}

/// Holds the advisory lock of the lock file, which the kernel releases when the process exits.
#[derive(Debug)]
struct DiskLock {
    _file: File,
}

impl StorageLock for DiskLock {}

#[derive(Debug)]
struct DiskFile {
    file: File,
}

impl StorageFile for DiskFile {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, position: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let next = position + bytes.len() as u64;
            match rustix::io::pread(&self.file, spare_capacity(&mut bytes), next) {
                Ok(0) => break,
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(bytes)
    }

    fn write_at(&self, parts: &[io::IoSlice<'_>], mut position: u64) -> io::Result<()> {
        // This also omits empty parts, which would look like a full disk.
        let parts = parts.iter().flat_map(|part| part.chunks(WRITE_BYTES_MAX));
        let mut parts: Vec<_> = parts.map(io::IoSlice::new).collect();
        let mut rest = &mut parts[..];
        while !rest.is_empty() {
            // Take as many parts as one call allows. The first always fits.
            let ends = rest.iter().take(PARTS_MAX).scan(0, |end, part| {
                *end += part.len();
                Some(*end)
            });
            let count = ends.take_while(|end| *end <= WRITE_BYTES_MAX).count();
            match rustix::io::pwritev(&self.file, &rest[..count], position) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(bytes) => {
                    position += bytes as u64;
                    io::IoSlice::advance_slices(&mut rest, bytes);
                }
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn preallocate(&self, end: u64) -> io::Result<()> {
        logmill_platform::current().preallocate(&self.file, end)
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn sync(&self, _site: SyncSite) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk() -> (tempfile::TempDir, DiskStorage) {
        let directory = tempfile::tempdir().unwrap();
        let disk = DiskStorage::open(directory.path()).unwrap();
        (directory, disk)
    }

    #[test]
    fn a_directory_has_one_owner_at_a_time() {
        let (_directory, disk) = disk();
        let lock = disk.lock().unwrap();
        assert_eq!(disk.lock().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        disk.lock().unwrap();
    }

    #[test]
    fn read_only_storage_changes_nothing() {
        let (directory, disk) = disk();
        disk.create("f").unwrap();
        let disk = DiskStorage::read_only(directory.path()).unwrap();
        let changes = [
            disk.create("g").err(),
            disk.rename("f", "g").err(),
            disk.remove("f").err(),
            disk.create_dir("d").err(),
            disk.open("f").unwrap().write_at(&[io::IoSlice::new(b"a")], 0).err(),
        ];
        assert!(changes.iter().all(Option::is_some), "{changes:?}");
        assert_eq!(disk.list("").unwrap(), ["f"]);
    }

    #[test]
    fn more_parts_than_one_call_takes_are_all_written() {
        let (_directory, disk) = disk();
        let file = disk.create("f").unwrap();
        let bytes: Vec<u8> = (0..5000_u32).flat_map(u32::to_le_bytes).collect();
        let mut parts = vec![io::IoSlice::new(&[])];
        parts.extend(bytes.chunks(4).map(io::IoSlice::new));
        file.write_at(&parts, 7).unwrap();
        assert_eq!(file.read_at(7, bytes.len() + 100).unwrap(), bytes);
    }

    #[test]
    fn preallocated_space_reads_as_zeros_and_can_be_truncated() {
        let (_directory, disk) = disk();
        let file = disk.create("f").unwrap();
        file.write_at(&[io::IoSlice::new(b"abc")], 0).unwrap();
        file.preallocate(8192).unwrap();
        assert_eq!(file.bytes().unwrap(), 8192);
        assert_eq!(file.read_at(0, 6).unwrap(), b"abc\0\0\0");
        file.truncate(3).unwrap();
        assert_eq!(file.bytes().unwrap(), 3);
    }

    #[test]
    fn a_missing_directory_is_an_error_and_stays_missing() {
        let (directory, _disk) = disk();
        let missing = directory.path().join("missing");
        assert_eq!(DiskStorage::open(&missing).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(!missing.exists());
        DiskStorage::create(missing.join("deeper")).unwrap();
        assert!(missing.join("deeper").exists());
    }

    #[test]
    fn a_file_is_created_once() {
        let (_directory, disk) = disk();
        disk.create_dir("journal").unwrap();
        disk.create_dir("journal").unwrap();
        disk.create("journal/a").unwrap();
        assert_eq!(disk.create("journal/a").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        disk.sync_dir("journal", SyncSite::JOURNAL_FOLDER).unwrap();
        assert_eq!(disk.list("journal").unwrap(), ["a"]);
    }
}
