//! Module validation and runtime errors.

use std::path::PathBuf;

use logmill_model::limits::MODULE_BYTES_MAX;

use crate::granted::{EXPORTS, IMPORTS};

/// A rejected module or an unusable runtime. No state was changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The bytes are not WebAssembly.
    #[error(
        "not a WebAssembly file: {looks_like}; give the .wasm that `logmill module build` printed"
    )]
    NotWasm {
        /// A description of the actual content.
        looks_like: String,
    },
    /// A core module, which has no interfaces.
    #[error(
        "a core WebAssembly module, not a component; make it one with `logmill module build` or wit-component's ComponentEncoder"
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
    /// An export of this WIT package in an unknown version.
    #[error(
        "the component exports {exported}, but this broker knows {EXPORTS}; build it against that version of the WIT package"
    )]
    WrongVersion {
        /// The export.
        exported: String,
    },
    /// The component has an import that no module gets.
    #[error("the component imports {import}, which is not granted; granted are {IMPORTS}")]
    NotGranted {
        /// The import.
        import: String,
    },
    /// The component has a consumer-only import, but also exports another world.
    #[error(
        "the component imports {import}, which only consumers are granted, and exports a {world}; make the {world} a component of its own that doesn't import it"
    )]
    OnlyForConsumers {
        /// The import.
        import: String,
        /// The other world that it exports.
        world: logmill_model::World,
    },
    /// The module is too large.
    #[error(
        "the module has {bytes} bytes, at most {MODULE_BYTES_MAX} are allowed; strip debug information and data that it doesn't need"
    )]
    TooLarge {
        /// Its size.
        bytes: u64,
    },
    /// The component needs too much work to compile.
    #[error(
        "the component is too complex to compile: {what}; split the module or remove what it doesn't need"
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
        "the component's types don't fit: {0}; build it against the WIT package of this broker"
    )]
    Mismatch(String),
    /// The WebAssembly runtime failed to start.
    #[error("the WebAssembly runtime can't start: {0}")]
    Runtime(String),
    /// The compiled-code cache can't be read or written.
    #[error("the compiled-code cache can't use {path}: {source}")]
    Cache {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
}
