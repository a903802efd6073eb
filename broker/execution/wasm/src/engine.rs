//! Configures wasmtime, and runs its compiler.

use std::thread;

use wasmtime::{Config, Engine};

use crate::{Error, Origin, proposals};

/// The maximum stack size of a module's code, in bytes. CPython reaches its own recursion limit
/// with less.
const GUEST_STACK_BYTES_MAX: usize = 512 << 10;

/// How many threads a compiler uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compiling {
    /// One thread, in the broker's process, since running modules need the other cores.
    OnOneThread,
    /// All threads of the pool, in a separate process of low priority.
    OnAllThreads,
}

/// Creates a Wasmtime engine. All processes use the same settings for the generated code, so that
/// they can load each other's.
pub(crate) fn engine(compiling: Compiling) -> wasmtime::Result<Engine> {
    let mut config = Config::new();
    config.wasm_component_model(true);
    config.epoch_interruption(true);
    config.max_wasm_stack(GUEST_STACK_BYTES_MAX);
    // A module must behave the same on every machine.
    config.cranelift_nan_canonicalization(true);
    config.relaxed_simd_deterministic(true);
    config.parallel_compilation(compiling == Compiling::OnAllThreads);
    Engine::new(&config)
}

/// The niceness (lowered scheduling priority) of the compiler's thread or process.
pub(crate) const NICENESS: i32 = 10;

/// The stack size in bytes of the compiler's thread, which recurses over nested types and blocks.
const COMPILER_STACK_BYTES: usize = 16 << 20;

/// Compiles a component on a low-priority thread with a large stack. A compiler panic is reported
/// as an invalid component.
pub(crate) fn precompile(engine: &Engine, origin: Origin, bytes: &[u8]) -> Result<Vec<u8>, Error> {
    thread::scope(|scope| {
        let thread = thread::Builder::new()
            .name("wasm-compile".to_owned())
            .stack_size(COMPILER_STACK_BYTES)
            .spawn_scoped(scope, || {
                if let Err(error) = logmill_platform::current().lower_thread_priority(NICENESS) {
                    tracing::debug!("failed to lower the compiler's priority: {error}");
                }
                if origin == Origin::New {
                    proposals::check(bytes)?;
                }
                let compiled = engine.precompile_component(bytes);
                compiled.map_err(|error| Error::Invalid(format!("{error:#}")))
            })
            .map_err(|error| {
                Error::Runtime(format!("failed to spawn the compiler thread: {error}"))
            })?;
        thread.join().map_err(|_| Error::Invalid("the compiler panicked".to_owned()))
    })?
}
