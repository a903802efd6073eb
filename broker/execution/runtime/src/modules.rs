//! Stores uploaded modules, and caches their compiled code.
//!
//! A module is an object named by its *digest*, the SHA-256 of its bytes. It is stored durably
//! before any commit refers to it, and is removed when no version of a deployment uses it anymore
//! (`modules/unused.rs`).
//!
//! The submodules have what is needed to run a module: its instances, threads, outputs and log.

pub mod active_version;
pub mod crash_reports;
pub mod failures;
pub mod filter;
pub mod handler;
pub mod in_flight;
pub(crate) mod instances;
pub(crate) mod log;
pub mod malformed;
pub mod outputs;
pub mod pool;
pub mod router;
pub mod seed;
pub(crate) mod unused;
pub mod workers;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use logmill_log::Objects;
use logmill_model::ModuleDigest;
use logmill_state::module_objects::{DIRECTORY, digest_of, path};
use logmill_task::blocking;
use logmill_wasm::{Module, Origin, Runtime};
use parking_lot::{Mutex, MutexGuard};
use ring::digest::{SHA256, digest};

use crate::limits::{
    CODE_MEMORY_PART, COMPILED_MODULES_MAX, FOUND_KEPT, LOADED_MODULES_MAX, UPLOAD_KEPT,
};
use crate::{CatalogError, Error, StateError};

/// The uploaded modules of a shard, and their compiled code.
pub struct Modules {
    objects: Arc<dyn Objects>,
    runtime: Runtime,
    /// The compiled modules, the newest last: all that are in use, and some others for a while.
    /// Locked only for a lookup or a change.
    compiled: Mutex<VecDeque<Compiled>>,
    /// The modules that no version uses yet, each with the time until which it is kept. Locked
    /// while modules are stored or removed.
    undeployed: tokio::sync::Mutex<HashMap<ModuleDigest, Instant>>,
}

struct Compiled {
    module: Module,
    /// When the module was last requested.
    used: Instant,
}

impl Modules {
    /// Opens the module store. `named` lists the modules that versions refer to. Any other stored
    /// module is kept only briefly.
    ///
    /// # Errors
    /// Fails if the stored modules cannot be listed.
    pub async fn open(
        objects: Arc<dyn Objects>,
        runtime: Runtime,
        named: &HashSet<ModuleDigest>,
    ) -> Result<Self, Error> {
        let until = Instant::now() + FOUND_KEPT;
        let unnamed = list(&*objects).await?.into_iter().filter(|digest| !named.contains(digest));
        let undeployed = unnamed.map(|digest| (digest, until)).collect();
        let compiled = Mutex::default();
        let undeployed = tokio::sync::Mutex::new(undeployed);
        Ok(Self { objects, runtime, compiled, undeployed })
    }

    /// Returns an uploaded module, and compiles it if necessary.
    ///
    /// # Errors
    /// Fails with [`CatalogError::UnknownModule`] if no such module is stored, with
    /// [`StateError::DamagedModule`] if its bytes do not match its digest, and with
    /// [`Error::ModuleRejected`] if it cannot be compiled or loaded.
    pub async fn get(self: &Arc<Self>, digest: ModuleDigest) -> Result<Module, Error> {
        if let Some(module) = self.compiled(digest) {
            return Ok(module);
        }
        let bytes = self.read(digest).await?;
        let modules = Arc::clone(self);
        let compile = move || {
            if digest_of_bytes(&bytes) != digest {
                return Err(StateError::DamagedModule(path(digest)).into());
            }
            modules.compile(Origin::Stored, digest, &bytes)
        };
        blocking(compile).await.map_err(StateError::from)?
    }

    /// Whether [`get`](Self::get) finds a module's code in memory or on disk, and is therefore
    /// quick.
    pub fn is_compiled(&self, digest: ModuleDigest) -> bool {
        self.compiled(digest).is_some() || self.runtime.is_cached(digest)
    }

    /// Returns the stored bytes of a module, without verifying them.
    ///
    /// # Errors
    /// Fails with [`CatalogError::UnknownModule`] if no such module is stored.
    pub async fn read(&self, digest: ModuleDigest) -> Result<Bytes, Error> {
        self.objects
            .get(&path(digest))
            .await?
            .ok_or(Error::Catalog(CatalogError::UnknownModule(digest)))
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Compiled>> {
        self.compiled.lock()
    }

    /// Returns a module from the in-memory cache, and notes that it was requested.
    fn compiled(&self, digest: ModuleDigest) -> Option<Module> {
        let mut compiled = self.lock();
        let found =
            compiled.iter_mut().find(|entry| entry.module.description().digest == digest)?;
        found.used = Instant::now();
        Some(found.module.clone())
    }

    /// Checks and compiles a module, and stores it durably. It is kept for a grace period even if no
    /// version uses it. A module that is stored already need not meet the rules for new ones, so that
    /// it can be deployed again.
    ///
    /// # Errors
    /// Fails with [`Error::ModuleRejected`] if the module is invalid, or if there is no room for
    /// its code. Also fails if it cannot be written, for example because the disk is full.
    pub async fn upload(self: &Arc<Self>, bytes: Bytes) -> Result<Module, Error> {
        let content = bytes.clone();
        let digest = blocking(move || digest_of_bytes(&content)).await.map_err(StateError::from)?;
        let is_stored = list(&*self.objects).await?.contains(&digest);
        let origin = if is_stored { Origin::Stored } else { Origin::New };

        // The grace period starts before the code is in the cache, or a sweep could remove it there.
        let earlier = self.undeployed.lock().await.insert(digest, Instant::now() + UPLOAD_KEPT);
        let (modules, content) = (Arc::clone(self), bytes.clone());
        let compiled = blocking(move || modules.compile(origin, digest, &content))
            .await
            .map_err(StateError::from)?;
        if compiled.is_ok() {
            self.keep(digest, bytes).await?;
        } else if earlier.is_none() {
            self.undeployed.lock().await.remove(&digest);
        }
        compiled
    }

    /// Compiles a module from its bytes, unless it is cached.
    fn compile(&self, origin: Origin, digest: ModuleDigest, bytes: &[u8]) -> Result<Module, Error> {
        if let Some(module) = self.compiled(digest) {
            return Ok(module);
        }
        let module = self
            .runtime
            .compile_as(origin, bytes)
            .map_err(|error| Error::ModuleRejected(error.to_string()))?;

        let bytes_max = logmill_platform::current().memory_bytes() / CODE_MEMORY_PART;
        let mut compiled = self.lock();
        let in_use = compiled.iter().map(|entry| &entry.module).filter(|other| other.is_shared());
        check_room(in_use.chain([&module]), bytes_max)?;
        compiled.push_back(Compiled { module: module.clone(), used: Instant::now() });

        let is_unused = |entry: &Compiled| !entry.module.is_shared();
        if compiled.iter().filter(|entry| is_unused(entry)).count() > COMPILED_MODULES_MAX
            && let Some(oldest) = compiled.iter().position(is_unused)
        {
            compiled.remove(oldest);
        }
        Ok(module)
    }

    /// Stores a module durably, and starts its grace period anew.
    async fn keep(&self, digest: ModuleDigest, bytes: Bytes) -> Result<(), Error> {
        let mut undeployed = self.undeployed.lock().await;
        undeployed.insert(digest, Instant::now() + UPLOAD_KEPT);
        let stored = self.objects.put(&path(digest), bytes).await;
        stored.map_err(|error| {
            if error.is_disk_full() { Error::State(StateError::DiskFull) } else { error.into() }
        })
    }
}

/// Compiles a stored module into the disk cache of `runtime`, unless it is already there.
///
/// # Errors
/// Fails as [`Modules::get`] does.
pub async fn precompile(
    objects: Arc<dyn Objects>,
    runtime: Runtime,
    digest: ModuleDigest,
) -> Result<(), Error> {
    let modules = Arc::new(Modules {
        objects,
        runtime,
        compiled: Mutex::default(),
        undeployed: tokio::sync::Mutex::default(),
    });
    modules.get(digest).await?;
    Ok(())
}

/// Checks that these modules together use at most `bytes_max` bytes. Each counts as at least a
/// minimum size, which also limits their number.
fn check_room<'a>(modules: impl Iterator<Item = &'a Module>, bytes_max: u64) -> Result<(), Error> {
    let least_bytes = bytes_max / LOADED_MODULES_MAX;
    let mut counted_code = HashSet::new();
    let mut bytes = 0;
    for module in modules {
        let mut own_bytes = module.source_bytes();
        if counted_code.insert(module.code_digest()) {
            // The initial content of each memory may take a file descriptor.
            own_bytes += module.code_bytes().max(least_bytes * u64::from(module.memories()));
        }
        bytes += own_bytes.max(least_bytes);
    }

    if bytes <= bytes_max {
        return Ok(());
    }
    Err(Error::ModuleRejected(format!(
        "no room for its code: this machine holds at most {} MiB of compiled code, in at most {LOADED_MODULES_MAX} different modules; delete a deployment, or add memory",
        bytes_max >> 20
    )))
}

/// Returns the digests of all stored modules.
async fn list(objects: &dyn Objects) -> Result<Vec<ModuleDigest>, Error> {
    let names = objects.list(DIRECTORY).await?;
    Ok(names.iter().filter_map(|name| digest_of(name)).collect())
}

fn digest_of_bytes(bytes: &[u8]) -> ModuleDigest {
    ModuleDigest(digest(&SHA256, bytes).as_ref().try_into().expect("it has 32 bytes"))
}

/// Whether `bytes` are the content of the stored module object with this `name`, which contains its
/// digest.
pub fn is_intact(name: &str, bytes: &[u8]) -> bool {
    digest_of(name) == Some(digest_of_bytes(bytes))
}

#[cfg(test)]
mod tests;
