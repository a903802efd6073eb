//! The user's cache of WebAssembly modules that were compiled to machine code. Local commands and
//! development brokers share it.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use logmill_wasm::{Runtime, Settings};

use crate::{Result, terminal};

/// Creates a WebAssembly runtime that uses the cache. It compiles like a broker: on several cores,
/// and within the same limits.
pub(crate) fn runtime() -> Result<Runtime> {
    let settings = Settings {
        cache: dir(),
        is_cache_shared: true,
        compile_in_subprocess: true,
        ..Settings::default()
    };
    Ok(Runtime::new(settings)?)
}

/// Creates the cache's directory if necessary, and returns it. If it is unusable, prints why and
/// returns `None`; commands then work without the cache.
pub(crate) fn dir() -> Option<PathBuf> {
    let report = |error: &anyhow::Error| {
        terminal::note(&format!("compiled modules are not cached: {error:#}"));
    };
    create().inspect_err(report).ok()
}

fn create() -> Result<PathBuf> {
    create_in(&logmill_build::cache_dir()?, rustix::process::geteuid().as_raw())
}

/// Creates the directory `compiled` in `cache`, accessible only to the user with the ID `user`.
fn create_in(cache: &Path, user: u32) -> Result<PathBuf> {
    let cache = create_owned(cache, user)?;
    let dir = create_owned(&cache.join("compiled"), user)?;
    fs::set_permissions(&dir, Permissions::from_mode(0o700))
        .with_context(|| format!("cannot use {}", dir.display()))?;
    Ok(dir)
}

/// Creates a directory if necessary, and returns its canonical path. Fails unless `user` owns it.
///
/// The cache holds machine code, so another owner could run code as this user, for example under
/// `sudo`.
fn create_owned(dir: &Path, user: u32) -> Result<PathBuf> {
    let failed = || format!("cannot use {}", dir.display());
    let real = fs::create_dir_all(dir).and_then(|()| dir.canonicalize()).with_context(failed)?;
    let owner = fs::symlink_metadata(&real).with_context(failed)?.uid();
    ensure!(owner == user, "{} belongs to another user", dir.display());
    Ok(real)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_of_another_user_is_not_used() {
        let top = tempfile::tempdir().unwrap();
        let cache = top.path().join("logmill");
        let user = rustix::process::geteuid().as_raw();
        let error = create_in(&cache, user + 1).unwrap_err();
        assert!(error.to_string().ends_with("belongs to another user"), "{error}");
        assert!(!cache.join("compiled").exists());
        let dir = create_in(&cache, user).unwrap();
        assert_eq!(fs::metadata(dir).unwrap().mode() & 0o777, 0o700);
    }
}
