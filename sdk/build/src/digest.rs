//! Digests of files, by which builds detect changes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

/// The digest of each file; `None` if it is missing.
pub(crate) type Digests = BTreeMap<PathBuf, Option<String>>;

/// SHA-256 of a file, in hex; `None` if it cannot be read.
pub(crate) fn digest(file: &Path) -> Option<String> {
    Some(format!("{:x}", Sha256::digest(fs::read(file).ok()?)))
}

/// The digests of files, by their paths as given. Relative ones are in `dir`.
pub(crate) fn digests(dir: &Path, files: impl IntoIterator<Item = impl AsRef<Path>>) -> Digests {
    files.into_iter().map(|file| (file.as_ref().to_owned(), digest(&dir.join(file)))).collect()
}
