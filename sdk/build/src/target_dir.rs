//! The target directory that the builds of all projects share: where it is, how its size is
//! limited, and the locks that serialize builds.

use std::env;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::io::{FdFlags, fcntl_setfd};

use crate::toolchain::TARGET;
use crate::{Error, Options};

/// The subdirectory of the target directory that holds the components of Rust modules.
pub(crate) const COMPONENTS: &str = "components";
/// The subdirectory of the target directory that caches the components of Python, TypeScript and
/// JavaScript modules. The lock of the target directory does not cover it.
pub(crate) const PACKAGES: &str = "packages";
/// The size of the target directory above which Cargo's artifacts are removed and built again, in
/// bytes.
pub(crate) const ARTIFACT_BYTES_MAX: u64 = 8 << 30;
/// The maximum number of files that are kept in a directory of components.
const COMPONENTS_MAX: usize = 256;
/// The maximum total size of the files in a directory of components, in bytes. A Python component
/// has about 20 MB.
const COMPONENT_BYTES_MAX: u64 = 1 << 30;

/// Creates the target directory for `project`, and returns its canonical path. It is the one in
/// `options`, or else `target/guests` of the Logmill repository that contains the project, or else
/// a directory in the user's cache.
pub(crate) fn choose(project: &Path, options: &Options<'_>) -> Result<PathBuf, Error> {
    let dir = match &options.target_dir {
        Some(dir) => dir.clone(),
        None => match project.ancestors().find(|dir| is_repository(dir)) {
            Some(repository) => repository.join("target/guests"),
            None => cache_dir()?.join("guests"),
        },
    };
    fs::create_dir_all(&dir).map_err(|error| Error::io("failed to create", &dir, error))?;
    dir.canonicalize().map_err(|error| Error::io("cannot find", dir, error))
}

/// Returns whether `dir` is the root of a checkout of Logmill's own repository.
fn is_repository(dir: &Path) -> bool {
    ["Cargo.lock", "wit/module.wit", "sdk/module/Cargo.toml", "broker"]
        .iter()
        .all(|part| dir.join(part).exists())
}

/// Returns Logmill's directory in the user's cache: `$XDG_CACHE_HOME/logmill`, by default
/// `~/.cache/logmill`. The directory may not exist yet.
///
/// # Errors
/// [`Error::Io`] if the user has no home directory.
pub fn cache_dir() -> Result<PathBuf, Error> {
    Ok(user_cache()?.join("logmill"))
}

fn user_cache() -> Result<PathBuf, Error> {
    if let Some(cache) = env::var_os("XDG_CACHE_HOME").filter(|path| Path::new(path).is_absolute())
    {
        return Ok(cache.into());
    }
    let home = env::home_dir().ok_or_else(|| {
        let error = io::Error::other("HOME is not set");
        Error::io("cannot find the user's cache in", "~", error)
    })?;
    Ok(home.join(if cfg!(target_os = "macos") { "Library/Caches" } else { ".cache" }))
}

/// Removes Cargo's artifacts from the target directory `dir` if it exceeds `bytes_max`. By then,
/// many of them belong to toolchains, dependencies and projects that are no longer used.
pub(crate) fn limit_artifacts(dir: &Path, bytes_max: u64) -> Result<(), Error> {
    let failed = |error| Error::io("failed to remove old artifacts from", dir, error);
    if bytes_under(dir).map_err(failed)? <= bytes_max {
        return Ok(());
    }
    // Only Cargo's subdirectories are removed, since a target directory that the user chose may
    // contain other things.
    for subdirectory in [TARGET, "release"] {
        unless_missing(fs::remove_dir_all(dir.join(subdirectory))).map_err(failed)?;
    }
    Ok(())
}

/// Returns the total size of the files below `dir`, in bytes, without the [`PACKAGES`] cache.
fn bytes_under(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name() == PACKAGES {
            continue;
        }
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() { bytes_under(&entry.path())? } else { metadata.len() };
    }
    Ok(bytes)
}

/// Removes the oldest files from the directory of the newly `written` component, if they are too
/// many or too large. Other processes may change the directory meanwhile.
pub(crate) fn limit_components(written: &Path) -> Result<(), Error> {
    let failed = |error| Error::io("failed to remove old components next to", written, error);
    let dir = written.parent().unwrap_or(written);
    let mut components: Vec<(SystemTime, u64, PathBuf)> = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if let Some(metadata) = unless_missing(entry.metadata()).map_err(failed)? {
            components.push((metadata.modified().map_err(failed)?, metadata.len(), entry.path()));
        }
    }

    components.sort_unstable();
    let mut total: u64 = 0;
    for (newer_count, (_, bytes, path)) in components.iter().rev().enumerate() {
        total += bytes;
        if newer_count >= COMPONENTS_MAX || total > COMPONENT_BYTES_MAX {
            unless_missing(fs::remove_file(path)).map_err(failed)?;
        }
    }
    Ok(())
}

/// Turns a "not found" error into `Ok(None)`.
fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// A lock on the target directory or on a package, which is released when this is dropped.
///
/// Cargo's own lock covers neither the installation of the toolchain nor the reading of the built
/// library.
pub(crate) struct BuildLock(File);

impl BuildLock {
    /// Locks the target directory, and waits if another build holds it. Child processes do not
    /// inherit this lock: Cargo has its own, and may start a daemon.
    pub(crate) fn take(dir: &Path, options: &Options<'_>) -> Result<Self, Error> {
        let path = dir.join(".lock");
        let file = File::options().create(true).truncate(false).write(true).open(&path);
        file.and_then(|file| Self::lock(file, options))
            .map_err(|error| Error::io("failed to lock", &path, error))
    }

    /// Locks a directory itself, which leaves no file in the user's project.
    ///
    /// Child processes inherit the descriptor. If this process is killed, the directory therefore stays locked until
    /// its package manager or builder has exited.
    pub(crate) fn on_directory(dir: &Path, options: &Options<'_>) -> Result<Self, Error> {
        let failed = |error: io::Error| Error::io("failed to lock", dir, error);
        let lock = File::open(dir).and_then(|file| Self::lock(file, options)).map_err(failed)?;
        fcntl_setfd(&lock.0, FdFlags::empty()).map_err(io::Error::from).map_err(failed)?;
        Ok(lock)
    }

    fn lock(file: File, options: &Options<'_>) -> io::Result<Self> {
        if file.try_lock().is_err() {
            options.note("waiting for another module build to finish");
            file.lock()?;
        }
        Ok(Self(file))
    }
}

impl Drop for BuildLock {
    fn drop(&mut self) {
        // Closing is not enough while another process has the descriptor. If this fails, the lock lasts until it exits.
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_child_keeps_the_package_lock_only_if_its_parent_is_killed() {
        for is_killed in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let mut lock = BuildLock::on_directory(dir.path(), &Options::default()).unwrap();
            // Runs until `wait` closes its input.
            let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
            if is_killed {
                // Closes the descriptor without unlocking it, as the kernel does.
                lock.0 = tempfile::tempfile().unwrap();
            }
            drop(lock);
            let is_locked = File::open(dir.path()).unwrap().try_lock().is_err();
            child.wait().unwrap();
            assert_eq!(is_locked, is_killed);
        }
    }

    #[test]
    fn modules_in_the_repository_use_its_target_directory() {
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        let dir = choose(&here.join("no/such/module"), &Options::default()).unwrap();
        assert!(dir.ends_with("target/guests"), "{}", dir.display());
    }

    #[test]
    fn old_artifacts_and_components_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for kept in [COMPONENTS, "release/deps"] {
            fs::create_dir_all(path(kept)).unwrap();
        }
        for (file, bytes) in [("notes", 0), ("components/0.wasm", 1), ("release/deps/lib", 9)] {
            fs::write(path(file), vec![0; bytes]).unwrap();
        }
        limit_artifacts(dir.path(), 10).unwrap();
        assert!(path("release/deps/lib").exists());
        limit_artifacts(dir.path(), 9).unwrap();
        assert!(!path("release").exists());
        assert!(path("notes").exists() && path("components/0.wasm").exists());

        for number in 0..COMPONENTS_MAX + 2 {
            let file = File::create(path(&format!("components/{number}.wasm"))).unwrap();
            let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(number as u64);
            file.set_modified(time).unwrap();
        }
        limit_components(&path("components/0.wasm")).unwrap();
        assert_eq!(fs::read_dir(path(COMPONENTS)).unwrap().count(), COMPONENTS_MAX);
        assert!(!path("components/1.wasm").exists() && path("components/2.wasm").exists());

        let (old, large) = (path("components/old.wasm"), path("components/large.wasm"));
        for entry in fs::read_dir(path(COMPONENTS)).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }
        fs::write(&old, "1").unwrap();
        File::open(&old).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        File::create(&large).unwrap().set_len(COMPONENT_BYTES_MAX).unwrap();
        limit_components(&large).unwrap();
        assert!(large.exists() && !old.exists());
    }

    #[test]
    fn a_given_directory_is_used() {
        let temporary = tempfile::tempdir().unwrap();
        let options =
            Options { target_dir: Some(temporary.path().join("a/b")), ..Options::default() };
        let dir = choose(Path::new(env!("CARGO_MANIFEST_DIR")), &options).unwrap();
        assert!(dir.ends_with("a/b"));
    }
}
