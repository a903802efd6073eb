//! Loads compiled code. This is unsafe because the bytes are executed as machine code.

use wasmtime::Engine;
use wasmtime::component::Component;

/// Compiled code that is known to be the unchanged output of Wasmtime's compiler.
pub(crate) struct Serialized {
    bytes: Vec<u8>,
    /// The position in `bytes` at which the code begins.
    begin: usize,
}

impl Serialized {
    /// Wraps compiler output from this process or its compiler subprocess.
    pub(crate) fn from_compiler(bytes: Vec<u8>) -> Self {
        Self { bytes, begin: 0 }
    }

    /// Wraps a cache file whose code starts at the position `begin`. The cache directory must be
    /// writable only by this user, and the file's checksum must have been verified.
    pub(crate) fn from_cache(file: Vec<u8>, begin: usize) -> Self {
        Self { bytes: file, begin }
    }
}

/// Loads a component from its compiled code.
///
/// # Errors
/// If the code was compiled by another Wasmtime version or with other settings.
#[expect(unsafe_code, reason = "machine code can only be trusted, not checked")]
pub(crate) fn component(engine: &Engine, code: &Serialized) -> wasmtime::Result<Component> {
    // SAFETY: `deserialize` needs unchanged output of `Engine::precompile_component`. `Serialized`
    // is just that; see its two constructors.
    unsafe { Component::deserialize(engine, &code.bytes[code.begin..]) }
}
