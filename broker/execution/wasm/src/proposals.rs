//! Decides which WebAssembly proposals a module may use.
//!
//! Each proposal is more code of the compiler and the runtime that a hostile module can reach, so a
//! new module gets only those that the SDKs' toolchains need. The engine itself enables more,
//! because stored modules may use them.

use wasmparser::{Validator, WasmFeatures};

use crate::Error;

/// The features that a new module may use. Extended constant expressions are part of LLVM's
/// target `lime1`, for which native Python packages are built. `externref` needs a garbage collector,
/// which the engine lacks.
const ALLOWED: WasmFeatures = WasmFeatures::WASM2
    .difference(WasmFeatures::GC_TYPES)
    .union(WasmFeatures::EXTENDED_CONST)
    .union(WasmFeatures::COMPONENT_MODEL);

/// The names of other proposals. Each precedes those that it builds on.
const NAMES: [(WasmFeatures, &str); 12] = [
    (WasmFeatures::STACK_SWITCHING, "stack switching"),
    (WasmFeatures::EXCEPTIONS.union(WasmFeatures::LEGACY_EXCEPTIONS), "exception handling"),
    (WasmFeatures::THREADS.union(WasmFeatures::SHARED_EVERYTHING_THREADS), "threads"),
    (WasmFeatures::GC.union(WasmFeatures::GC_TYPES), "garbage collection (gc)"),
    (WasmFeatures::FUNCTION_REFERENCES, "typed function references"),
    (WasmFeatures::TAIL_CALL, "tail calls"),
    (WasmFeatures::MEMORY64, "memory64"),
    (WasmFeatures::MULTI_MEMORY, "multiple memories (multi-memory)"),
    (WasmFeatures::RELAXED_SIMD, "relaxed SIMD"),
    (WasmFeatures::WIDE_ARITHMETIC, "wide arithmetic"),
    (WasmFeatures::CUSTOM_PAGE_SIZES, "custom page sizes"),
    (WasmFeatures::CM_ASYNC, "asynchronous components"),
];

/// Whether a module is offered to the broker, or is part of its data already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The module may use only the WebAssembly proposals that the SDKs need.
    New,
    /// A broker has accepted the module before, so it may use every proposal that the engine can run.
    Stored,
}

/// Checks that a component is valid without any proposal that a new module may not use. A hostile
/// component can make this as slow as compiling, so it belongs in the compiler's process.
///
/// # Errors
/// [`Error::Proposal`], or [`Error::Invalid`] if no proposal makes the component valid.
pub(crate) fn check(bytes: &[u8]) -> Result<(), Error> {
    let validate = |features| Validator::new_with_features(features).validate_all(bytes).map(drop);
    let Err(error) = validate(ALLOWED) else { return Ok(()) };
    let mut features = WasmFeatures::all();
    validate(features).map_err(|error| Error::Invalid(error.to_string()))?;

    // The validator's errors do not always name the proposal, so take away one after the other.
    for (proposal, name) in NAMES {
        features.remove(proposal);
        if validate(features).is_err() {
            return Err(Error::Proposal(name.to_owned()));
        }
    }
    Err(Error::Proposal(format!("that this error names: {error}")))
}
