//! The user's cache of compiled modules, which local commands and development brokers share.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use anyhow::Context as _;
use logmill_wasm::{Runtime, Settings};

use crate::{Result, terminal};

/// A runtime that compiles like a broker, on several cores and within the same limits, unless the code is cached.
pub(crate) fn runtime() -> Result<Runtime> {
    let settings = Settings {
        cache: dir(),
        is_cache_shared: true,
        compile_in_subprocess: true,
        ..Settings::default()
    };
    Ok(Runtime::new(settings)?)
}

/// The directory of the cache. If it is unusable, this reports why, and commands work without it.
pub(crate) fn dir() -> Option<PathBuf> {
    let report = |error: &anyhow::Error| {
        terminal::note(&format!("compiled modules are not cached: {error:#}"));
    };
    create().inspect_err(report).ok()
}

fn create() -> Result<PathBuf> {
    let dir = logmill_build::cache_dir()?.join("compiled");
    fs::create_dir_all(&dir)
        .and_then(|()| fs::set_permissions(&dir, Permissions::from_mode(0o700)))
        .with_context(|| format!("cannot use {}", dir.display()))?;
    Ok(dir)
}
