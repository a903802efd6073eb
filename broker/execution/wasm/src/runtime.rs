//! The [`Runtime`], which compiles WebAssembly modules and provides what their instances share. A
//! *guest* is the running code of a module.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use logmill_model::ModuleDigest;
use wasmtime::component::{HasSelf, Linker};

use crate::bindings::Worlds;
use crate::budget::BeforeGrowth;
use crate::cache::Cache;
use crate::compile::Compiler;
use crate::engine::{Compiling, engine};
use crate::host::{Host, wasi};
use crate::shared::Shared;
use crate::ticker::Ticker;
use crate::{Error, Module, Origin, fatal_signals};

/// The settings of the runtime.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The directory in which compiled code is cached, which must be private to this user. With
    /// `None`, nothing is cached on disk.
    pub cache: Option<PathBuf>,
    /// Whether other shards or brokers keep their modules in the cache directory too.
    /// [`Runtime::keep_only`] then removes nothing.
    pub is_cache_shared: bool,
    /// The maximum size of the cache directory, in bytes. The least recently used files are removed
    /// first.
    pub cache_bytes_max: u64,
    /// Whether to compile modules in a separate process with limits on memory and time, so that
    /// none can crash this one. The program must call [`crate::run_if_compiler_process`] first in `main`.
    pub compile_in_subprocess: bool,
    /// A callback that runs about every millisecond on the thread of a running guest. It may block
    /// to pause the guest, which does not use up the guest's deadline. It must return once its
    /// argument reports that the call was canceled.
    pub between_ticks: Option<fn(&dyn Fn() -> bool)>,
    /// A callback that runs on a guest's thread before the [footprint](crate::Instance::footprint)
    /// of its instance grows, within its limit, by the given number of bytes. It may block to pause
    /// the guest, and must return once its second argument reports that the call was canceled.
    pub before_growth: Option<BeforeGrowth>,
}

impl Default for Settings {
    /// Returns settings without a cache, which compile in this process and never pause a guest. A
    /// cache, once set, is limited to 1 GiB.
    fn default() -> Self {
        Self {
            cache: None,
            is_cache_shared: false,
            cache_bytes_max: 1 << 30,
            compile_in_subprocess: false,
            between_ticks: None,
            before_growth: None,
        }
    }
}

/// Compiles modules and runs their instances. Clones share everything.
#[derive(Clone, derive_more::Debug)]
#[debug("Runtime({:?})", compiler)]
pub struct Runtime {
    shared: Arc<Shared>,
    compiler: Arc<Compiler>,
    is_cache_shared: bool,
}

impl Runtime {
    /// Creates a runtime.
    ///
    /// # Errors
    /// If the machine can't run WebAssembly, or the cache directory can't be created.
    pub fn new(settings: Settings) -> Result<Self, Error> {
        fatal_signals::install_handler();
        let broken = |error: wasmtime::Error| Error::Runtime(format!("{error:#}"));
        let engine = engine(Compiling::OnOneThread).map_err(broken)?;
        let ticker = Ticker::start(engine.weak()).map_err(|error| {
            Error::Runtime(format!("failed to spawn the epoch thread: {error}"))
        })?;

        let mut plain = Linker::new(&engine);
        Worlds::add_to_linker::<Host, HasSelf<Host>>(&mut plain, |host| host).map_err(broken)?;
        let mut with_wasi = plain.clone();
        wasi::add_to_linker(&mut with_wasi).map_err(broken)?;

        let cache = match settings.cache {
            Some(dir) => Some(Cache::open(dir, settings.cache_bytes_max, &engine)?),
            None => None,
        };
        let compiler = Arc::new(Compiler::new(cache, settings.compile_in_subprocess));
        let Settings { between_ticks, before_growth, .. } = settings;
        let shared = Shared { engine, ticker, plain, with_wasi, between_ticks, before_growth };
        Ok(Self { shared: Arc::new(shared), compiler, is_cache_shared: settings.is_cache_shared })
    }

    /// Checks and compiles a new component, or loads its code from the cache. Takes seconds for a
    /// large one, so don't call it on an async thread. Components are compiled one at a time with
    /// low priority, so that running modules are not disturbed.
    ///
    /// # Errors
    /// See [`Error`] for the reasons.
    pub fn compile(&self, bytes: &[u8]) -> Result<Module, Error> {
        self.compile_as(Origin::New, bytes)
    }

    /// Like [`compile`](Self::compile), for a component of either origin.
    ///
    /// # Errors
    /// See [`Error`] for the reasons.
    pub fn compile_as(&self, origin: Origin, bytes: &[u8]) -> Result<Module, Error> {
        let code = self.compiler.compile(&self.shared, origin, bytes)?;
        Ok(Module::new(code, Arc::clone(&self.shared)))
    }

    /// Whether the cache has a module's code. If so, that code counts as just used, and is evicted
    /// last.
    #[must_use]
    pub fn is_cached(&self, digest: ModuleDigest) -> bool {
        self.compiler.is_cached(digest)
    }

    /// Removes the code of all modules but those in `kept` from the cache, unless the cache is
    /// shared.
    pub fn keep_only(&self, kept: &HashSet<ModuleDigest>) {
        if !self.is_cache_shared {
            self.compiler.keep_only(kept);
        }
    }
}
