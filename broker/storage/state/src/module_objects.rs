//! The paths of uploaded WebAssembly modules among the *objects* of a log: the files that are
//! stored next to it.

use logmill_model::ModuleDigest;

/// The directory that has the uploaded modules, within a log's objects.
pub const DIRECTORY: &str = "modules";

const SUFFIX: &str = ".wasm";

/// Returns the path of the module with this digest, within a log's objects.
pub fn path(digest: ModuleDigest) -> String {
    format!("{DIRECTORY}/{digest}{SUFFIX}")
}

/// Returns the digest of the module with this file name; `None` if it is not the name of a module.
pub fn digest_of(name: &str) -> Option<ModuleDigest> {
    name.strip_suffix(SUFFIX)?.parse().ok()
}
