//! Module validation and runtime errors.

use std::path::PathBuf;

use logmill_model::limits::MODULE_BYTES_MAX;

use crate::imports::{EXPORTS, IMPORTS};

/// A rejected module or an unusable runtime. No state was changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The bytes are not WebAssembly.
    #[error(
        "not a WebAssembly file: {looks_like}; pass the .wasm file that `logmill module build` printed"
    )]
    NotWasm {
        /// A description of the actual content.
        looks_like: String,
    },
    /// The bytes are a core WebAssembly module, which has no interfaces, instead of a component.
    #[error(
        "a core WebAssembly module, not a component; convert it with `logmill module build` or wit-component's ComponentEncoder"
    )]
    CoreModule,
    /// The component exports none of the interfaces that the broker can call.
    #[error(
        "the component exports {exported}, but none of {EXPORTS}; build it against a world of that WIT package"
    )]
    NoKnownExport {
        /// The component's exports, formatted for display.
        exported: String,
    },
    /// The component was built against a version of the WIT package from before 1.0.
    #[error(
        "the component uses {interface}, which logmill:module@1.0.0 has replaced; rebuild it with the current SDK (`logmill module build`), and deploy it again"
    )]
    OutdatedVersion {
        /// An import or export of the component that has the old version.
        interface: String,
    },
    /// The component was built against a later version of the WIT package.
    #[error(
        "the component uses {interface}, but this broker implements logmill:module@1.0.0; upgrade the broker, or build the component against that version"
    )]
    UnknownVersion {
        /// An import or export of the component that has the unknown version.
        interface: String,
    },
    /// The component has an import that is not allowed.
    #[error("the component imports {import}, which is not granted; allowed imports are {IMPORTS}")]
    NotGranted {
        /// The name of the import that is not allowed.
        import: String,
    },
    /// The component has a consumer-only import, but also exports another world.
    #[error(
        "the component imports {import}, which only consumers are granted, and exports a {world}; move the {world} to a separate component without this import"
    )]
    OnlyForConsumers {
        /// The name of the import that only consumers may use.
        import: String,
        /// The world other than the consumer that the component exports.
        world: logmill_model::World,
    },
    /// The component has an interface without another that it depends on.
    #[error(
        "the component {present}, but does not {missing}; build it against a world that includes `{world}`"
    )]
    Incomplete {
        /// The interface that the component has, such as "imports `keyed-state`".
        present: &'static str,
        /// The interface that the component lacks, such as "export `timers`".
        missing: &'static str,
        /// The WIT world that includes the missing interface.
        world: &'static str,
    },
    /// The module is too large.
    #[error(
        "module size must be at most {MODULE_BYTES_MAX} bytes, got {bytes}; strip debug information and unused data"
    )]
    TooLarge {
        /// The module's size in bytes.
        bytes: u64,
    },
    /// The component needs too much work to compile.
    #[error(
        "the component is too complex to compile: {what}; split the module or remove unused code"
    )]
    TooComplex {
        /// The limit that was exceeded.
        what: String,
    },
    /// A new component uses a WebAssembly proposal that no SDK needs. Holds the proposal's name.
    #[error(
        "the component uses the WebAssembly proposal {0}, which new modules may not use; build it for WebAssembly 2.0"
    )]
    Proposal(String),
    /// The bytes are not valid WebAssembly.
    #[error("not a valid component: {0}")]
    Invalid(String),
    /// The component's types don't match the WIT package.
    #[error(
        "the component's types do not match: {0}; build it against the WIT package of this broker"
    )]
    Mismatch(String),
    /// The WebAssembly runtime or its compiler has failed, through no fault of the module.
    #[error("failed to start the WebAssembly runtime: {0}")]
    Runtime(String),
    /// The directory for the cache of compiled code cannot be created, or made private to this
    /// user.
    #[error("cannot use {path} for the compiled-code cache: {source}")]
    Cache {
        /// The path of the cache directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
}
