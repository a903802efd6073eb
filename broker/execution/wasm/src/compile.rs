//! Compiles and links WebAssembly components, and shares their compiled code.
//!
//! A module in Python or JavaScript consists of an interpreter, whose code has tens of megabytes,
//! and a last section with its source. Modules that differ only in that *source section* share the
//! interpreter's compiled code, on disk and in memory. It is identified by the *code digest*: the
//! SHA-256 of the bytes before that section. Each instance still has a memory of its own.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Instant;

use logmill_model::{ModuleDescription, ModuleDigest, Timestamp};
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use wasmtime::Engine;
use wasmtime::component::types::ComponentItem;
use wasmtime::component::{Component, InstancePre, Linker};

use crate::cache::Cache;
use crate::check::{Exports, check};
use crate::compiler_process::compile_in_subprocess;
use crate::deserialize::Serialized;
use crate::engine::precompile;
use crate::guest::Guest;
use crate::host::Host;
use crate::host::batch::outside_batch;
use crate::imports::Interface;
use crate::instance::{new_store, run};
use crate::module::Code;
use crate::shared::Shared;
use crate::{CallContext, CancelFlag, Error, Limits, Origin, Seed, deserialize};

/// The limits of the throwaway instance that is created to check the types of a component's
/// exports.
const TRIAL_LIMITS: Limits = Limits {
    memory_bytes: 256 << 20,
    deadline_ms: 1000,
    init_deadline_ms: 1000,
    output_bytes: Limits::OUTPUT_BYTES,
    log_bytes: 0,
};

/// Compiles components or loads them from the cache. It compiles only one at a time, to bound
/// memory use.
#[derive(Debug)]
pub(crate) struct Compiler {
    cache: Option<Cache>,
    use_subprocess: bool,
    /// Held while a component is being compiled.
    busy: Mutex<()>,
    /// The compiled code that is in memory, by code digest.
    loaded: Mutex<HashMap<ModuleDigest, LoadedCode>>,
}

/// The linked code for one code digest, as long as any module uses it. The mutex is held while the
/// code is loaded, so that modules which start together load it only once.
type LoadedCode = Arc<Mutex<Weak<InstancePre<Host>>>>;

impl Compiler {
    pub(crate) fn new(cache: Option<Cache>, use_subprocess: bool) -> Self {
        Self { cache, use_subprocess, busy: Mutex::new(()), loaded: Mutex::default() }
    }

    /// Checks the component in `bytes`, and returns its linked code. Code that is in memory or in
    /// the cache is not compiled again, and has been accepted before, whatever its `origin`.
    pub(crate) fn compile(
        &self,
        shared: &Shared,
        origin: Origin,
        bytes: &[u8],
    ) -> Result<Code, Error> {
        let exports = check(bytes)?;
        let code_end = exports.source.map_or(bytes.len(), |source| source.start);
        let (code, source_section) = bytes.split_at(code_end);

        // The code is a prefix of the module, so one pass yields both digests.
        let mut hasher = Context::new(&SHA256);
        hasher.update(code);
        let code_digest = finish_digest(hasher.clone());
        hasher.update(source_section);
        let digest = finish_digest(hasher);

        // The link comes first, because only through it does `keep_only` know whose code that is.
        if let Some(cache) = &self.cache
            && digest != code_digest
        {
            cache.link(digest, code_digest);
        }
        let (pre, compile_ms) = self.share_or_load(shared, origin, code_digest, code, &exports)?;

        let Exports { worlds, extensions, imports, source } = exports;
        let source = source.map(|source| bytes[source.content..].into());
        let bytes = bytes.len() as u64;
        let is_stream = extensions.timers;
        let description =
            ModuleDescription { digest, bytes, worlds, is_stream, imports, compile_ms };
        Ok(Code { description, extensions, pre, code_digest, source })
    }

    /// Returns the linked code for `bytes`, a component without its source section, from memory if
    /// another module already uses it. Also returns the milliseconds spent compiling, or 0 if
    /// nothing was compiled.
    fn share_or_load(
        &self,
        shared: &Shared,
        origin: Origin,
        digest: ModuleDigest,
        bytes: &[u8],
        exports: &Exports,
    ) -> Result<(Arc<InstancePre<Host>>, u64), Error> {
        let entry = {
            let mut all = self.loaded.lock();
            // Forget the code that no module uses, unless another thread is about to load it.
            all.retain(|_, entry| Arc::strong_count(entry) > 1 || entry.lock().strong_count() > 0);
            Arc::clone(all.entry(digest).or_default())
        };
        let mut loaded = entry.lock();
        if let Some(pre) = loaded.upgrade() {
            if self.cache.as_ref().is_none_or(|cache| cache.contains(digest)) {
                return Ok((pre, 0));
            }
            // The cache file was evicted. Compiling stores it again, so that the next start need
            // not compile. The second copy in memory is dropped.
            let (_, compile_ms) = self.load_or_compile(&shared.engine, origin, digest, bytes)?;
            return Ok((pre, compile_ms));
        }

        let (component, compile_ms) =
            self.load_or_compile(&shared.engine, origin, digest, bytes)?;
        let pre = Arc::new(link(shared, &component, exports)?);
        *loaded = Arc::downgrade(&pre);
        Ok((pre, compile_ms))
    }

    /// Loads a component from the cache on disk, or else compiles it. Also returns the milliseconds
    /// that this took, or 0 for cached code.
    fn load_or_compile(
        &self,
        engine: &Engine,
        origin: Origin,
        digest: ModuleDigest,
        bytes: &[u8],
    ) -> Result<(Component, u64), Error> {
        let began = Instant::now();
        if let Some(component) = self.cached(engine, digest) {
            return Ok((component, 0));
        }
        let _one_at_a_time = self.busy.lock();
        // The previous holder of the lock may have compiled the same module.
        if let Some(component) = self.cached(engine, digest) {
            return Ok((component, 0));
        }
        let component = self.compile_uncached(engine, origin, digest, bytes)?;
        Ok((component, logmill_model::as_ms(began.elapsed()).max(1)))
    }

    pub(crate) fn is_cached(&self, digest: ModuleDigest) -> bool {
        self.cache.as_ref().is_some_and(|cache| cache.contains(digest))
    }

    /// Removes the code of all modules but those in `kept` from the cache on disk.
    pub(crate) fn keep_only(&self, kept: &HashSet<ModuleDigest>) {
        if let Some(cache) = &self.cache {
            cache.keep_only(kept);
        }
    }

    /// Loads a component from the cache on disk. Returns `None` if it is missing or unusable.
    fn cached(&self, engine: &Engine, digest: ModuleDigest) -> Option<Component> {
        let code = self.cache.as_ref()?.load(digest)?;
        deserialize::component(engine, &code)
            .inspect_err(|error| tracing::warn!(%digest, "failed to load cached code: {error:#}"))
            .ok()
    }

    /// Compiles a component, stores its code in the cache, and loads it.
    fn compile_uncached(
        &self,
        engine: &Engine,
        origin: Origin,
        digest: ModuleDigest,
        bytes: &[u8],
    ) -> Result<Component, Error> {
        let code = if self.use_subprocess {
            compile_in_subprocess(origin, bytes)?
        } else {
            precompile(engine, origin, bytes)?
        };
        if let Some(cache) = &self.cache {
            cache.store(digest, &code);
        }
        deserialize::component(engine, &Serialized::from_compiler(code))
            .map_err(|error| Error::Runtime(format!("failed to load compiled code: {error:#}")))
    }
}

fn finish_digest(hasher: Context) -> ModuleDigest {
    ModuleDigest(hasher.finish().as_ref().try_into().expect("it has 32 bytes"))
}

/// Links the component's imports and checks its exports.
fn link(
    shared: &Shared,
    component: &Component,
    exports: &Exports,
) -> Result<InstancePre<Host>, Error> {
    let mismatch = |error: wasmtime::Error| Error::Mismatch(format!("{error:#}"));
    let imports_wasi = exports
        .imports
        .iter()
        .any(|import| Interface::parse(import).is_some_and(Interface::is_wasi));
    let linker = if imports_wasi { &shared.with_wasi } else { &shared.plain };
    let linker = with_batch_stubs(linker, component).map_err(mismatch)?;
    let pre = linker.instantiate_pre(component).map_err(mismatch)?;
    check_types(shared, &pre, exports).map_err(mismatch)?;
    Ok(pre)
}

/// Returns a linker that also satisfies the component's imports of an unknown version of the
/// optional WIT package `logmill:batch`, with functions that trap. The component never calls them,
/// because the broker then calls its `handle` for each record instead of `handle-batch`.
fn with_batch_stubs<'a>(
    linker: &'a Linker<Host>,
    component: &Component,
) -> wasmtime::Result<Cow<'a, Linker<Host>>> {
    let mut linker = Cow::Borrowed(linker);
    let engine = component.engine();
    for (name, import) in component.component_type().imports(engine) {
        let ComponentItem::ComponentInstance(interface) = import.ty else { continue };
        if !Interface::parse(name).is_some_and(Interface::is_unknown_batch) {
            continue;
        }
        let mut stubs = linker.to_mut().instance(name)?;
        for (function, export) in interface.exports(engine) {
            if matches!(export.ty, ComponentItem::ComponentFunc(_)) {
                stubs.func_new(function, |_, _, _, _| Err(outside_batch().into()))?;
            }
        }
    }
    Ok(linker)
}

/// Checks the types of a component's exports. Wasmtime does that only for an instance, so this
/// creates one. If the instantiation itself fails, the check passes, and the first real instance
/// reports why.
fn check_types(
    shared: &Shared,
    pre: &InstancePre<Host>,
    exports: &Exports,
) -> wasmtime::Result<()> {
    let mut store = new_store(shared, &TRIAL_LIMITS, CancelFlag::default());
    let call = CallContext {
        now: Timestamp::ZERO,
        seed: Seed::fixed(0),
        log: &mut |_, _| {},
        state: None,
    };
    let instance = run(shared, &mut store, TRIAL_LIMITS.init_deadline_ms, call, |store| {
        pre.instantiate(store).map(Ok)
    });
    let Ok(instance) = instance else { return Ok(()) };
    for world in &exports.worlds {
        Guest::find(*world, exports.extensions, pre, &mut store, &instance)?;
    }
    Ok(())
}
