//! The storage of a repository: a local directory, or an object store.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use logmill_log::storage::is_volume_entry;
use tempfile::NamedTempFile;

use crate::Error;

/// Objects with names of the form `DIRECTORY/…/NAME`. Each write is atomic, and each change is
/// durable when it returns. All methods block, and return the errors of the storage.
pub trait Store: Send + Sync {
    /// Reads an object. Returns `None` if it does not exist, and fails with [`Archived`] if it is.
    fn get(&self, name: &str) -> io::Result<Option<Bytes>>;

    /// Whether an object, which exists and is not empty, is [`Archived`]. That includes one that can
    /// only be read until a temporary copy expires.
    fn is_archived(&self, _name: &str) -> io::Result<bool> {
        Ok(false)
    }

    /// Creates or replaces an object.
    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()>;

    /// Creates an object. Fails with [`io::ErrorKind::AlreadyExists`] if it exists.
    fn create(&self, name: &str, bytes: Bytes) -> io::Result<()>;

    /// Lists what is directly in a directory, which need not exist. `""` is the root.
    fn list(&self, dir: &str) -> io::Result<Entries>;

    /// Deletes an object, if it exists.
    fn delete(&self, name: &str) -> io::Result<()>;
}

/// The error for an object that the store has moved to an archive, such as Glacier. It is still
/// listed, but cannot be read.
#[derive(Debug, thiserror::Error)]
#[error(
    "is archived; have the store retrieve it, and exclude the repository from the bucket's lifecycle rules"
)]
pub struct Archived;

impl Archived {
    /// Whether this is the error that a [`Store`] has returned.
    #[must_use]
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}

/// The contents of a directory in a [`Store`], by their names within it.
#[derive(Debug, Default)]
pub struct Entries {
    /// The objects, each with its size in bytes.
    pub objects: BTreeMap<String, u64>,
    /// The subdirectories.
    pub directories: Vec<String>,
}

/// Connects to the object store at a URL such as `s3://BUCKET/PREFIX`, or returns why it cannot.
pub type ConnectStore = fn(&str) -> Result<Arc<dyn Store>, String>;

/// Where a repository is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// A directory of this machine, by its absolute path.
    Directory(PathBuf),
    /// A prefix in an object store, by its URL.
    Url(String),
}

impl Location {
    /// Parses an absolute path, or a URL with the scheme `s3`, `gs`, `az` or `file`. A URL names only a
    /// bucket and a prefix, so whoever chooses it has no say in where the credentials are sent.
    ///
    /// # Errors
    /// [`Error::Rejected`] for anything else.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let path = match text.split_once("://") {
            // The text is not quoted, since it may have credentials.
            Some((scheme, rest)) if scheme != "file" && !is_bucket_and_prefix(rest) => {
                return Err(Error::Rejected(
                    "the URL of a repository has only a bucket and a prefix, as in s3://BUCKET/PREFIX; set the endpoint and the credentials in the environment".to_owned(),
                ));
            }
            Some(("s3" | "gs" | "az", _)) => {
                return Ok(Self::Url(text.trim_end_matches('/').to_owned()));
            }
            Some(("file", _)) => url::Url::parse(text).ok().and_then(|url| url.to_file_path().ok()),
            Some(_) => None,
            None => Some(PathBuf::from(text)).filter(|path| path.is_absolute()),
        };
        let path = path.ok_or_else(|| {
            Error::Rejected(format!(
                "{text} is not an absolute path or the URL of an object store; use /DIRECTORY, s3://BUCKET/PREFIX, gs:// or az://"
            ))
        })?;
        // This removes a trailing slash, so that each directory has one name.
        Ok(Self::Directory(path.components().collect()))
    }

    /// Returns the store at this location. `connect` is `None` in a build without object stores.
    pub(crate) fn store(&self, connect: Option<ConnectStore>) -> Result<Arc<dyn Store>, Error> {
        match (self, connect) {
            (Self::Directory(path), _) => Ok(Arc::new(Directory(path.clone()))),
            (Self::Url(url), Some(connect)) => connect(url).map_err(Error::Rejected),
            (Self::Url(url), None) => Err(Error::Rejected(format!(
                "cannot use {url}: this binary was built without the cluster feature, which has the object stores"
            ))),
        }
    }
}

/// Whether the part of a URL after its scheme has no user, port, query or fragment.
fn is_bucket_and_prefix(text: &str) -> bool {
    let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
    bucket.starts_with(|first: char| first.is_ascii_alphanumeric())
        && bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        && !prefix.contains(['?', '#'])
}

impl std::fmt::Display for Location {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::Url(url) => url.fmt(f),
        }
    }
}

/// A store whose objects are files. Like a data directory, only its owner can read them.
struct Directory(PathBuf);

impl Directory {
    /// Writes and syncs a temporary file next to `path`.
    fn write_temporary(path: &Path, bytes: &[u8]) -> io::Result<NamedTempFile> {
        let parent = parent_of(path);
        create_directory(parent)?;
        let mut file = NamedTempFile::new_in(parent)?;
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        Ok(file)
    }
}

impl Store for Directory {
    fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        Ok(unless_missing(fs::read(self.0.join(name)))?.map(Bytes::from))
    }

    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        let path = self.0.join(name);
        Self::write_temporary(&path, &bytes)?.persist(&path)?;
        sync_parent(&path)
    }

    fn create(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        let path = self.0.join(name);
        Self::write_temporary(&path, &bytes)?.persist_noclobber(&path)?;
        sync_parent(&path)
    }

    fn list(&self, dir: &str) -> io::Result<Entries> {
        let mut entries = Entries::default();
        for entry in unless_missing(fs::read_dir(self.0.join(dir)))?.into_iter().flatten() {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if is_volume_entry(&name) {
                continue;
            }
            match unless_missing(entry.metadata())? {
                Some(metadata) if metadata.is_dir() => entries.directories.push(name),
                Some(metadata) => drop(entries.objects.insert(name, metadata.len())),
                None => {}
            }
        }
        Ok(entries)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        let path = self.0.join(name);
        match unless_missing(fs::remove_file(&path))? {
            Some(()) => sync_parent(&path),
            None => Ok(()),
        }
    }
}

/// Durably creates a directory and its missing parents, accessible only to their owner.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    create_directory(parent_of(path))?;
    // This also succeeds if another thread has just created it.
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    sync_parent(path)
}

fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent_of(path))?.sync_all()
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
