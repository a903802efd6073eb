//! On-disk cache of compiled code, which avoids recompiling after a restart.
//!
//! A file is named by the digest of its module and by a hash of the compiler: its version, its
//! settings and the processor's features. Layout, little-endian:
//!
//! | bytes | content |
//! |---|---|
//! | 0..8 | `LMCODE02` |
//! | 8..12 | CRC-32C of the rest |
//! | 12.. | the serialized component |
//!
//! A module in an interpreted language ends with a *source section*, which has its source code. Its
//! compiled code is named by the digest of the bytes before that section, and the digest of the
//! whole module names a symbolic link to that file.
//!
//! The cache is disposable: missing, torn or outdated files are recompiled. Nothing is synced, and
//! I/O errors after startup never stop the broker.
//!
//! Processes may share the directory. **They write and remove files only while they hold its lock**, so
//! an unfinished file that the holder finds is left from a crash. Reading needs no lock.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::hash::{Hash, Hasher};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crc32c::crc32c;
use logmill_model::ModuleDigest;
use logmill_platform::{AtomicFile, TemporaryName};
use rustix::fs::{Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, futimens};
use sha2::{Digest, Sha256};
use wasmtime::Engine;

use crate::Error;
use crate::deserialize::Serialized;

const MAGIC: &[u8; 8] = b"LMCODE02";
const HEADER_BYTES: usize = 12;
/// The fewest bytes that a file counts for in the size of the cache. This matters for symbolic
/// links.
const FILE_BYTES_MIN: u64 = 4096;
/// The extension of a file of compiled code.
const EXTENSION: &str = "code";
/// The extension of a file that is still being written.
const UNFINISHED: &str = "unfinished";

/// A directory of compiled code.
#[derive(Debug)]
pub(crate) struct Cache {
    dir: PathBuf,
    bytes_max: u64,
    /// The hash of the compiler, in hexadecimal, which is part of each file's name.
    compiler: String,
}

impl Cache {
    /// Opens the cache in `dir`, which it creates if needed and makes private to this user. Evicts
    /// files if the cache exceeds `bytes_max`.
    pub(crate) fn open(dir: PathBuf, bytes_max: u64, engine: &Engine) -> Result<Self, Error> {
        let failed = |source| Error::Cache { path: dir.clone(), source };
        DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(failed)?;
        fs::set_permissions(&dir, Permissions::from_mode(0o700)).map_err(failed)?;
        let compiler = compiler_hash(engine);
        let cache = Self { dir, bytes_max, compiler };
        cache.evict();
        Ok(cache)
    }

    /// Loads a module's code. Returns `None` if it is missing or corrupt.
    pub(crate) fn load(&self, digest: ModuleDigest) -> Option<Serialized> {
        let path = self.path(digest);
        match read_verified(&path) {
            Ok(Some(code)) => Some(code),
            Ok(None) => {
                tracing::warn!(path = %path.display(), "cached code is corrupt; recompiling");
                None
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(path = %path.display(), "failed to read cached code: {error}");
                None
            }
        }
    }

    /// Whether the cache has a file for this module. If so, the file counts as just used, and is
    /// evicted last. Its content is not verified.
    pub(crate) fn contains(&self, digest: ModuleDigest) -> bool {
        File::open(self.path(digest)).and_then(|file| mark_used(&file)).is_ok()
    }

    /// Stores the code of a module, and removes the least recently used files if the cache is too
    /// large.
    pub(crate) fn store(&self, digest: ModuleDigest, code: &[u8]) {
        let path = self.path(digest);
        if let Err(error) = self.locked(|| write_code(&path, code)) {
            tracing::warn!(path = %path.display(), "failed to cache compiled code: {error}");
        }
        self.evict();
    }

    /// Makes the digest of a whole `module` a symbolic link to the file of `code`, the digest of
    /// that module without its source section. That file need not exist yet.
    pub(crate) fn link(&self, module: ModuleDigest, code: ModuleDigest) {
        match self.locked(|| symlink(self.name(code), self.path(module))) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                tracing::warn!(dir = %self.dir.display(), "failed to link cached code: {error}");
            }
            _ => self.evict(),
        }
    }

    /// Removes the code of all modules except those in `kept`, and the code that they link to.
    pub(crate) fn keep_only(&self, kept: &HashSet<ModuleDigest>) {
        let keep_only = || {
            let mut digests = kept.clone();
            for module in kept {
                if let Ok(target) = self.path(*module).read_link() {
                    digests.extend(digest_of(&target));
                }
            }
            remove_others(&self.dir, &digests)
        };
        if let Err(error) = self.locked(keep_only) {
            tracing::warn!(dir = %self.dir.display(), "failed to remove unused code: {error}");
        }
    }

    fn path(&self, digest: ModuleDigest) -> PathBuf {
        self.dir.join(self.name(digest))
    }

    fn name(&self, digest: ModuleDigest) -> String {
        format!("{digest}-{}.{EXTENSION}", self.compiler)
    }

    /// Runs `change` while holding the directory's lock, which excludes other processes.
    fn locked(&self, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let dir = File::open(&self.dir)?;
        dir.lock()?;
        change()
    }

    /// Removes the least recently used files until the cache fits its limit. A failure is only
    /// logged.
    fn evict(&self) {
        if let Err(error) = self.locked(|| remove_oldest(&self.dir, self.bytes_max)) {
            tracing::warn!(dir = %self.dir.display(), "failed to evict cached code: {error}");
        }
    }
}

/// Hashes everything besides the module that compiled code depends on. Returns the first 64 bits in
/// hexadecimal.
fn compiler_hash(engine: &Engine) -> String {
    struct Sha(Sha256);
    impl Hasher for Sha {
        fn write(&mut self, bytes: &[u8]) {
            self.0.update(bytes);
        }
        fn finish(&self) -> u64 {
            let hash: [u8; 32] = self.0.clone().finalize().into();
            hash.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
        }
    }
    let mut hasher = Sha(Sha256::new_with_prefix(MAGIC));
    engine.precompile_compatibility_hash().hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// Reads a cache file, verifies its checksum, and records its use. Returns `None` if the file is
/// corrupt.
fn read_verified(path: &Path) -> io::Result<Option<Serialized>> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let is_intact = bytes.len() > HEADER_BYTES
        && bytes.starts_with(MAGIC)
        && bytes[MAGIC.len()..HEADER_BYTES] == crc32c(&bytes[HEADER_BYTES..]).to_le_bytes();
    if !is_intact {
        return Ok(None);
    }
    mark_used(&file)?;
    Ok(Some(Serialized::from_cache(bytes, HEADER_BYTES)))
}

/// Records that a file was just used, by setting its modification time, which determines the order
/// of eviction.
fn mark_used(file: &File) -> io::Result<()> {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let omit = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
    Ok(futimens(file, &Timestamps { last_access: omit, last_modification: now })?)
}

/// Atomically writes a cache file: the header, followed by the compiled code.
fn write_code(path: &Path, code: &[u8]) -> io::Result<()> {
    let temporary_name = TemporaryName::WithExtension(UNFINISHED);
    let options = AtomicFile { mode: 0o600, is_durable: false, temporary_name };
    options.write(path, &[MAGIC, &crc32c(code).to_le_bytes(), code])
}

/// Parses the module digest at the start of a cache file's name.
fn digest_of(file: &Path) -> Option<ModuleDigest> {
    file.file_name()?.to_str()?.split_once('-')?.0.parse().ok()
}

/// Removes the cache files whose digest is not in `kept`.
fn remove_others(dir: &Path, kept: &HashSet<ModuleDigest>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if digest_of(&path).is_some_and(|digest| !kept.contains(&digest)) {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// Removes unfinished files, and then the least recently used ones until the rest takes at most
/// `bytes_max`. The caller must hold the directory's lock.
fn remove_oldest(dir: &Path, bytes_max: u64) -> io::Result<()> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let Some(extension) = path.extension() else { continue };
        if extension == UNFINISHED {
            fs::remove_file(&path)?;
        } else if extension == EXTENSION {
            let metadata = entry.metadata()?;
            let used = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
            files.push((used, metadata.len().max(FILE_BYTES_MIN), path));
        }
    }

    files.sort();
    let mut bytes: u64 = files.iter().map(|(_, bytes, _)| bytes).sum();
    for (_, file_bytes, path) in files {
        if bytes <= bytes_max {
            break;
        }
        fs::remove_file(&path)?;
        bytes -= file_bytes;
    }
    Ok(())
}
