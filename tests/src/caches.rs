//! The caches that all tests share, so that each module is built and compiled once. They are in `target`.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crate::repository;

/// The environment variable with the directory in which a test broker keeps compiled code.
pub const CODE_VARIABLE: &str = "HARNESS_CODE_CACHE";
/// The variable that gives a test's broker the size of each cache of its log, in bytes.
pub const LOG_BYTES_VARIABLE: &str = "HARNESS_LOG_CACHE_BYTES";

/// The target directory that the builder chooses for the modules in this repository.
#[must_use]
pub fn guests() -> PathBuf {
    create("guests")
}

/// The target directory of the module projects that tests create outside the repository.
///
/// A target directory keeps the crates of only one workspace, so sharing [`guests`] would rebuild the
/// repository's modules after each such project.
#[must_use]
pub fn projects() -> PathBuf {
    create("projects")
}

/// The directory of compiled code.
#[must_use]
pub fn code() -> PathBuf {
    create("compiled")
}

/// The `XDG_CACHE_HOME` of commands.
#[must_use]
pub fn home() -> &'static Path {
    static HOME: LazyLock<PathBuf> = LazyLock::new(|| {
        let home = create("cache");
        link_from(&home);
        home
    });
    &HOME
}

/// Prepares `home` as the `XDG_CACHE_HOME` of commands, so that they can build modules in the shared caches.
pub fn link_from(home: &Path) {
    crate::install_rust_target();
    let dir = home.join("logmill");
    fs::create_dir_all(&dir).unwrap();
    for (name, shared) in [("guests", projects()), ("compiled", code())] {
        let link = dir.join(name);
        // The checkout may have moved since the last run.
        if fs::read_link(&link).is_ok_and(|target| target != shared) {
            fs::remove_file(&link).unwrap();
        }
        if let Err(error) = symlink(shared, link) {
            assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
        }
    }
}

fn create(name: &str) -> PathBuf {
    let dir = repository().join("target").join(name);
    fs::create_dir_all(&dir).unwrap();
    dir.canonicalize().unwrap()
}
