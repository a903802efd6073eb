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
    /// A core module, which has no interfaces.
    #[error(
        "a core WebAssembly module, not a component; convert it with `logmill module build` or wit-component's ComponentEncoder"
    )]
    CoreModule,
    /// A component without a known export.
    #[error(
        "the component exports {exported}, but none of {EXPORTS}; build it against a world of that WIT package"
    )]
    NoKnownExport {
        /// Its exports, formatted for display.
        exported: String,
    },
    /// The component was built against a version of the WIT package from before 1.0.
    #[error(
        "the component uses {interface}, which logmill:module@1.0.0 has replaced; rebuild it with the current SDK (`logmill module build`), and deploy it again"
    )]
    OutdatedVersion {
        /// One of its imports or exports.
        interface: String,
    },
    /// The component was built against a later version of the WIT package.
    #[error(
        "the component uses {interface}, but this broker implements logmill:module@1.0.0; upgrade the broker, or build the component against that version"
    )]
    UnknownVersion {
        /// One of its imports or exports.
        interface: String,
    },
    /// The component has an import that is not allowed.
    #[error("the component imports {import}, which is not granted; allowed imports are {IMPORTS}")]
    NotGranted {
        /// The import.
        import: String,
    },
    /// The component has a consumer-only import, but also exports another world.
    #[error(
        "the component imports {import}, which only consumers are granted, and exports a {world}; move the {world} to a separate component without this import"
    )]
    OnlyForConsumers {
        /// The import.
        import: String,
        /// The other world that it exports.
        world: logmill_model::World,
    },
    /// The component has an interface without another that it depends on.
    #[error(
        "the component {present}, but does not {missing}; build it against a world that includes `{world}`"
    )]
    Incomplete {
        /// What it has, such as "imports `keyed-state`".
        present: &'static str,
        /// What it lacks, such as "export `timers`".
        missing: &'static str,
        /// The WIT world that has what it lacks.
        world: &'static str,
    },
    /// The module is too large.
    #[error(
        "module size must be at most {MODULE_BYTES_MAX} bytes, got {bytes}; strip debug information and unused data"
    )]
    TooLarge {
        /// Its size.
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
    /// Invalid WebAssembly.
    #[error("not a valid component: {0}")]
    Invalid(String),
    /// The component's types don't match the WIT package.
    #[error(
        "the component's types do not match: {0}; build it against the WIT package of this broker"
    )]
    Mismatch(String),
    /// The WebAssembly runtime failed to start.
    #[error("failed to start the WebAssembly runtime: {0}")]
    Runtime(String),
    /// The compiled-code cache can't be read or written.
    #[error("cannot use {path} for the compiled-code cache: {source}")]
    Cache {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
}
