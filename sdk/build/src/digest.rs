//! Digests of files, by which builds detect changes.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

/// The digest of each file, by its path. `None` stands for a file that is missing or unreadable.
pub(crate) type Digests = BTreeMap<PathBuf, Option<String>>;

/// Returns the SHA-256 of a file's content, or of the names in a directory, in hexadecimal. Returns
/// `None` if the path cannot be read.
pub(crate) fn digest(file: &Path) -> Option<String> {
    let bytes = if file.is_dir() { listing(file) } else { fs::read(file) };
    Some(digest_bytes(&bytes.ok()?))
}

/// Returns the SHA-256 of `bytes`, in hexadecimal.
pub(crate) fn digest_bytes(bytes: &[u8]) -> String {
    format!("{:x}", Sha256::digest(bytes))
}

/// Returns the sorted names in a directory, joined by slashes. It omits hidden files and
/// `__pycache__`, which editors and Python create next to source files.
fn listing(dir: &Path) -> io::Result<Vec<u8>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().into_encoded_bytes();
        if !name.starts_with(b".") && name != b"__pycache__" {
            names.push(name);
        }
    }
    names.sort_unstable();
    Ok(names.join(&b'/'))
}

/// Returns the digests of these files, keyed by their paths as given. Relative paths are resolved
/// against `dir`.
pub(crate) fn digests(dir: &Path, files: impl IntoIterator<Item = impl AsRef<Path>>) -> Digests {
    files.into_iter().map(|file| (file.as_ref().to_owned(), digest(&dir.join(file)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_changes_with_a_new_source_file() {
        let dir = tempfile::tempdir().unwrap();
        let empty = digest(dir.path()).unwrap();
        fs::create_dir(dir.path().join("__pycache__")).unwrap();
        fs::write(dir.path().join(".app.py.swp"), "").unwrap();
        assert_eq!(digest(dir.path()).unwrap(), empty);
        fs::write(dir.path().join("plugin.py"), "").unwrap();
        assert_ne!(digest(dir.path()).unwrap(), empty);
    }
}
