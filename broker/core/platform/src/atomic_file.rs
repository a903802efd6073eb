//! Atomic replacement of a file: the content is written to a temporary file in the same directory,
//! which is then renamed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use tempfile::{NamedTempFile, TempPath};

/// The options for writing a file atomically, so that a reader sees the old or the new content,
/// never a part.
#[derive(Debug, Clone, Copy)]
pub struct AtomicFile {
    /// The Unix permission bits of the new file, before the umask is applied.
    pub mode: u32,
    /// Whether the file and its directory are synced, so that the new content survives a power
    /// failure.
    pub is_durable: bool,
    /// How the temporary file is named.
    pub temporary_name: TemporaryName,
}

/// The name of the temporary file of an [`AtomicFile`].
#[derive(Debug, Clone, Copy)]
pub enum TemporaryName {
    /// A random name. Several processes may write the same file at once, but a crash leaves the
    /// temporary file behind.
    Random,
    /// The file's own name followed by a dot and this extension. The next write removes a temporary
    /// file that a crash has left. The caller must ensure that only one process writes the file at
    /// a time.
    WithExtension(&'static str),
}

impl AtomicFile {
    /// Creates or replaces the file at `path`. Its content is the concatenation of `parts`. The
    /// directory must exist.
    ///
    /// # Errors
    /// Any file system error. The temporary file is then removed, and `path` is unchanged unless
    /// only the sync of the directory failed.
    pub fn write(self, path: &Path, parts: &[&[u8]]) -> io::Result<()> {
        // The parent of a bare file name is the empty path, which cannot be opened for the sync.
        let directory = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        let mut temporary = match self.temporary_name {
            TemporaryName::Random => {
                tempfile::Builder::new().make_in(directory, |random| self.create(random))?
            }
            TemporaryName::WithExtension(extension) => self.create_next_to(path, extension)?,
        };

        // Errors of the plain file do not name the temporary path, which would only confuse the
        // user.
        let file = temporary.as_file_mut();
        for part in parts {
            file.write_all(part)?;
        }
        if self.is_durable {
            file.sync_all()?;
        }

        temporary.persist(path)?;
        if self.is_durable {
            File::open(directory)?.sync_all()?;
        }
        Ok(())
    }

    /// Creates an empty temporary file whose name is `path` followed by a dot and `extension`.
    fn create_next_to(self, path: &Path, extension: &str) -> io::Result<NamedTempFile> {
        let mut name = path.as_os_str().to_owned();
        name.push(".");
        name.push(extension);

        // A file that a crash has left is not reused, since it may have other permissions.
        if let Err(error) = fs::remove_file(&name)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        let file = self.create(Path::new(&name))?;
        Ok(NamedTempFile::from_parts(file, TempPath::try_from_path(name)?))
    }

    /// Creates a file with the permissions in `self.mode`. Fails if the file exists.
    fn create(self, path: &Path) -> io::Result<File> {
        OpenOptions::new().write(true).create_new(true).mode(self.mode).open(path)
    }
}
