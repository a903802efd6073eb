//! Reads and atomically writes small files with secrets, which only their owner may access.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

use logmill_platform::{AtomicFile, TemporaryName};

use crate::{Error, limits};

const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;
/// The mode bits that give any access to users other than the owner.
const OTHERS: u32 = 0o077;
/// The mode bit that lets a file's group read it.
const GROUP_READS: u32 = 0o040;

/// Rejects a path that exists and is not a directory.
pub(crate) fn check_directory(path: &Path) -> Result<(), Error> {
    match fs::symlink_metadata(path) {
        Ok(_) if !path.is_dir() => {
            let problem = "is not a directory, but the broker needs one there; move it elsewhere";
            Err(Error::content(path, problem))
        }
        _ => Ok(()),
    }
}

/// Creates a directory and its parents, accessible only to their owner. An existing directory stays
/// as it is.
pub(crate) fn create_directory(path: &Path) -> Result<(), Error> {
    path.ancestors().try_for_each(check_directory)?;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(path)
        .map_err(|cause| Error::file("create", path, cause))
}

/// Writes a temporary file, syncs it and renames it, so that readers and crashes see the old or the
/// new content, never a part. On a full disk, an existing file is overwritten instead, since the
/// broker must be able to start.
pub(crate) fn write(path: &Path, content: &[u8]) -> Result<(), Error> {
    let temporary_name = TemporaryName::WithExtension("new");
    let options = AtomicFile { mode: FILE_MODE, is_durable: true, temporary_name };
    let written = match options.write(path, &[content]) {
        Err(cause) if is_full(&cause) && path.exists() => overwrite(path, content),
        written => written,
    };
    written.map_err(|cause| Error::file("write", path, cause))
}

fn is_full(cause: &io::Error) -> bool {
    matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Overwrites a file in place, which needs no new disk space: a small file fits in one page.
fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    file.sync_all()
}

/// Reads a file with a secret. Returns `None` if it is missing, and fails if other users can access
/// it.
pub(crate) fn read(path: &Path) -> Result<Option<String>, Error> {
    read_checked(path, |path, metadata| check_mode(path, metadata, OTHERS))
}

/// Like [`read`], for a file that the operator provides. Its group may be allowed to read it: see
/// [`check_secret_file`].
pub(crate) fn read_provided(path: &Path) -> Result<Option<String>, Error> {
    read_checked(path, check_secret_file)
}

/// Checks the mode of an operator-provided file with a secret. If root owns it, its group may read
/// it, which is how Kubernetes provides secrets to a non-root process.
///
/// # Errors
///
/// [`Error::File`] if other users can access it.
pub fn check_secret_file(path: &Path, metadata: &Metadata) -> Result<(), Error> {
    check_mode(path, metadata, if metadata.uid() == 0 { OTHERS & !GROUP_READS } else { OTHERS })
}

/// Rejects a file whose mode has one of the `forbidden` bits.
fn check_mode(path: &Path, metadata: &Metadata, forbidden: u32) -> Result<(), Error> {
    let mode = metadata.permissions().mode() & 0o7777;
    if mode & forbidden != 0 {
        let problem = format!("contains a secret but has mode {mode:o}; run chmod 600 on it");
        return Err(Error::content(path, problem));
    }
    Ok(())
}

/// Reads a file if its metadata passes `check`. Returns `None` if the file is missing.
fn read_checked(
    path: &Path,
    check: fn(&Path, &Metadata) -> Result<(), Error>,
) -> Result<Option<String>, Error> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => Err(Error::content(
            path,
            "is a directory, but the broker needs a file there; move it elsewhere",
        )),
        Ok(metadata) => {
            check(path, &metadata)?;
            read_public(path).map(Some)
        }
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(cause) => Err(Error::file("read", path, cause)),
    }
}

/// Reads a small text file that is not secret.
pub(crate) fn read_public(path: &Path) -> Result<String, Error> {
    let mut bytes = Vec::new();
    let read = File::open(path)
        .and_then(|file| file.take(limits::SMALL_FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.and_then(|_| logmill_model::decode_text(bytes))
        .map_err(|cause| Error::file("read", path, cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn files_and_directories_are_private() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("a/b");
        create_directory(&directory).unwrap();
        assert_eq!((mode(&root.path().join("a")), mode(&directory)), (0o700, 0o700));
        let file = directory.join("secret");
        // Left by a crash, with a mode that is too open.
        let stale = directory.join("secret.new");
        fs::write(&stale, "half").unwrap();
        fs::set_permissions(&stale, fs::Permissions::from_mode(0o644)).unwrap();
        for content in ["one", "two"] {
            write(&file, content.as_bytes()).unwrap();
            assert_eq!((mode(&file), read(&file).unwrap().as_deref()), (0o600, Some(content)));
        }
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }

    #[test]
    fn an_overwritten_file_has_only_the_new_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        for content in ["a long one", "short", "longer again"] {
            write(&path, b"what was there").unwrap();
            overwrite(&path, content.as_bytes()).unwrap();
            assert_eq!(read(&path).unwrap().as_deref(), Some(content));
        }
    }

    #[test]
    fn a_secret_that_others_can_read_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("secret");
        assert_eq!(read(&file).unwrap(), None);
        write(&file, b"x").unwrap();
        for bad in [0o640, 0o604, 0o660] {
            fs::set_permissions(&file, fs::Permissions::from_mode(bad)).unwrap();
            let text = read(&file).unwrap_err().to_string();
            assert!(text.contains(&format!("{bad:o}")) && text.contains("chmod 600"), "{text}");
        }
    }

    #[test]
    fn a_provided_secret_of_root_may_be_readable_by_its_group() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("key");
        write(&file, b"x").unwrap();
        let is_root_owned = fs::metadata(&file).unwrap().uid() == 0;
        for (mode, is_read) in [
            (0o400, true),
            (0o440, is_root_owned),
            (0o640, is_root_owned),
            (0o660, false),
            (0o644, false),
        ] {
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(read_provided(&file).is_ok(), is_read, "{mode:o}");
        }
    }
}
