//! The cache that holds the last component of each entry point, with a record of what it was built
//! from.
//!
//! An *entry point* is the source file of a module in Python, TypeScript or JavaScript, and the
//! *builder* is the SDK's program that turns it into a component. The builder names its *inputs*
//! only when it has finished, so their digests are taken afterward. **They are recorded only if no
//! input has changed since the build started**; otherwise the next build runs the builder again.
//!
//! The builder's list has one path per line: a file, a directory whose entry names matter, or a
//! missing path at which a file would change the result. With `!` before a path, the builder states
//! that it was missing, so its directory may change meanwhile.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::digest::{Digests, digest_bytes, digests};
use crate::{Built, EntryPoint, Error, World, component, target_dir};

/// The name of the file that a build writes in order to read the clock of a file system from the
/// file's change time.
const CLOCK: &str = ".logmill-clock";
/// The maximum number of writes while waiting for a file system's clock to tick, which usually
/// takes up to 10 ms.
const CLOCK_WRITES_MAX: u32 = 50_000;

/// The cache entry of one entry point. Its user must hold the lock of the package.
pub(super) struct CachedBuild {
    /// The root directory of the package.
    root: PathBuf,
    entry_file: PathBuf,
    /// The current digests of the package's manifests, lock files and package manager records.
    dependencies: Digests,
    /// The path of the cached component.
    component: PathBuf,
    /// The path of the JSON file with the component's [`Record`].
    record: PathBuf,
}

/// What a cached component was built from.
#[derive(Serialize, Deserialize)]
struct Record {
    /// The digests of the package's manifests, lock files and package manager records.
    dependencies: Digests,
    /// The digests of the paths that the builder listed.
    inputs: Digests,
    /// The SHA-256 of the component, in hexadecimal.
    digest: String,
    /// The worlds that the component exports, stored so that loading it needs no decoding.
    worlds: Vec<World>,
}

/// The temporary files that a builder writes: the component and the list of its inputs. They are
/// removed when this is dropped.
pub(super) struct Outputs {
    pub(super) component: PathBuf,
    pub(super) inputs: PathBuf,
}

/// The inputs that a builder has listed, with their digests after the build.
pub(super) struct Inputs {
    pub(super) digests: Digests,
    /// Whether no input has changed since the build started, so that the digests describe what the
    /// builder read.
    is_unchanged: bool,
}

/// The change time (`ctime`) of a file, in seconds and nanoseconds. Unlike the modification time,
/// no program can set it back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileTime(i64, i64);

impl CachedBuild {
    /// Returns the entry in the cache directory `dir` for `entry` of the package at `root`, and
    /// creates that directory.
    pub(super) fn new(
        dir: &Path,
        root: &Path,
        entry: &EntryPoint,
        dependencies: Digests,
    ) -> Result<Self, Error> {
        fs::create_dir_all(dir).map_err(|error| Error::io("failed to create", dir, error))?;
        let hash = Sha256::digest(root.join(entry.to_string()).as_os_str().as_encoded_bytes());
        let name = root.file_name().unwrap_or_default().display();
        let component = dir.join(format!("{name}-{hash:.16x}.wasm"));
        let record = component.with_extension("json");
        let entry_file = root.join(entry.file());
        Ok(Self { root: root.to_owned(), entry_file, dependencies, component, record })
    }

    /// Returns the cached component and its inputs, if it is intact and was built from the current
    /// files.
    pub(super) fn load(&self) -> Option<(Built, Digests)> {
        let record: Record = serde_json::from_slice(&fs::read(&self.record).ok()?).ok()?;
        let content = fs::read(&self.component).ok()?;
        let is_current = record.dependencies == self.dependencies
            && record.inputs == digests(&self.root, record.inputs.keys())
            && digest_bytes(&content) == record.digest;
        if !is_current {
            return None;
        }

        for file in [&self.record, &self.component] {
            // If this fails, the file is only evicted earlier.
            let _ = touch(file);
        }
        let bytes = content.len() as u64;
        let Record { inputs, digest, worlds, .. } = record;
        Some((Built { path: self.component.clone(), content, bytes, digest, worlds }, inputs))
    }

    /// Returns the paths to which a builder should write. They include the process ID, because the
    /// builder of a killed process may still be running.
    pub(super) fn outputs(&self) -> Outputs {
        let path = |extension: &str| {
            self.component.with_extension(format!("{}.{extension}", std::process::id()))
        };
        Outputs { component: path("wasm"), inputs: path("inputs") }
    }

    /// Reads the list of inputs after the builder has exited, and takes their digests. A builder
    /// that failed may have written no list, which is an error.
    pub(super) fn read_inputs(
        &self,
        outputs: &Outputs,
        started: FileTime,
    ) -> Result<Inputs, Error> {
        let listed = fs::read_to_string(&outputs.inputs)
            .map_err(|error| Error::io("failed to read", &outputs.inputs, error))?;
        let files = listed.lines().filter(|line| !line.is_empty() && !line.starts_with('!'));
        let files = files.map(|line| self.root.join(line)).chain([self.entry_file.clone()]);
        let mut digests = digests(&self.root, files);
        let is_unchanged = digests.keys().all(|file| is_unchanged_since(file, started));

        let missing = listed.lines().filter_map(|line| line.strip_prefix('!'));
        digests.extend(missing.map(|line| (self.root.join(line), None)));
        Ok(Inputs { digests, is_unchanged })
    }

    /// Moves the component of a successful build into the cache, and returns it. Its inputs are
    /// recorded only if they did not change during the build.
    pub(super) fn store(self, outputs: &Outputs, inputs: Inputs) -> Result<Built, Error> {
        let Inputs { digests: inputs, is_unchanged } = inputs;
        fs::rename(&outputs.component, &self.component)
            .map_err(|error| Error::io("failed to rename", &outputs.component, error))?;
        let built = component::read(&self.component)?;
        // An earlier record may stay: it has the digest of its own component.
        if is_unchanged {
            let digest = built.digest.clone();
            let worlds = built.worlds.clone();
            let record = Record { dependencies: self.dependencies, inputs, digest, worlds };
            let json = serde_json::to_vec(&record).map_err(|error| {
                Error::io("failed to write", &self.record, io::Error::from(error))
            })?;
            component::write(&self.record, &json)?;
        }
        target_dir::limit_components(&built.path)?;
        Ok(built)
    }
}

impl Drop for Outputs {
    fn drop(&mut self) {
        for file in [&self.component, &self.inputs] {
            // Usually it is gone already. One that remains is evicted like a component.
            let _ = fs::remove_file(file);
        }
    }
}

impl FileTime {
    /// Returns the current time of the file system of `dir`. A file that is changed afterward gets
    /// this change time or a later one. A file that was changed before has an earlier one, unless
    /// the file system's clock is too coarse to wait for its next tick.
    pub(super) fn now(dir: &Path) -> io::Result<Self> {
        let file = File::create(dir.join(CLOCK))?;
        let read = || -> io::Result<Self> {
            file.write_all_at(b"\n", 0)?;
            Ok(Self::from(&file.metadata()?))
        };
        let first = read()?;
        for _ in 0..CLOCK_WRITES_MAX {
            let next = read()?;
            if next > first {
                return Ok(next);
            }
        }
        Ok(first)
    }
}

impl From<&Metadata> for FileTime {
    fn from(metadata: &Metadata) -> Self {
        Self(metadata.ctime(), metadata.ctime_nsec())
    }
}

/// Returns whether `file` was last changed before `time`. For a symbolic link, both the link and
/// its target count. For a missing file, the nearest existing directory counts, since the file may
/// have been removed from it.
fn is_unchanged_since(file: &Path, time: FileTime) -> bool {
    let existing = file.ancestors().find(|path| path.exists()).unwrap_or(file);
    [fs::metadata(existing), fs::symlink_metadata(existing)]
        .into_iter()
        .all(|metadata| metadata.is_ok_and(|metadata| FileTime::from(&metadata) < time))
}

/// Sets the modification time of a cached file to now. The cache evicts the least recently modified
/// files first.
#[expect(clippy::disallowed_methods, reason = "file times are those of the system clock")]
fn touch(file: &Path) -> io::Result<()> {
    File::open(file)?.set_modified(SystemTime::now())
}
