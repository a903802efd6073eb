//! Checks the files in a data directory at startup, before anything is changed. The log checks its
//! own directories.

use std::path::Path;

use crate::files::{CONNECTION_FILE, DIRECTORY, IDENTITY_FILE, TOKEN_FILE};
use crate::identity::TlsIdentity;
use crate::token::TokenSet;
use crate::{Error, Settings, private_file};

/// The directories in the data directory that only the broker uses.
const DIRECTORIES: [&str; 3] = ["modules", "cache", DIRECTORY];

/// Checks that the server's existing directories, certificate and token files are usable. Missing
/// ones that the server creates itself are not an error.
pub(crate) fn check(settings: &Settings) -> Result<(), Error> {
    for name in DIRECTORIES {
        private_file::check_directory(&settings.data.join(name))?;
    }
    let connection = settings.data.join(CONNECTION_FILE);
    if connection.is_dir() {
        let problem = "is a directory, but the broker needs a file there; move it elsewhere";
        return Err(Error::content(&connection, problem));
    }
    let directory = settings.data.join(DIRECTORY);
    match settings.certificate() {
        Some((chain, key)) => drop(TlsIdentity::load(chain, key)?),
        None => read_existing(&directory.join(IDENTITY_FILE), TlsIdentity::load_or_create)?,
    }
    match &settings.token_file {
        Some(path) => TokenSet::read(path).map(drop),
        None => read_existing(&directory.join(TOKEN_FILE), TokenSet::load_or_create),
    }
}

/// Checks a file by reading it with `read`, unless it does not exist.
fn read_existing<T>(
    path: &Path,
    read: impl FnOnce(&Path) -> Result<T, Error>,
) -> Result<(), Error> {
    if path.exists() { read(path).map(drop) } else { Ok(()) }
}
