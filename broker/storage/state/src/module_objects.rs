//! The names of uploaded modules among the objects of a log.

use logmill_model::ModuleDigest;

/// The directory of modules among the objects of a log.
pub const DIRECTORY: &str = "modules";

const SUFFIX: &str = ".wasm";

pub fn path(digest: ModuleDigest) -> String {
    format!("{DIRECTORY}/{digest}{SUFFIX}")
}

/// The digest of the module with this name.
pub fn digest_of(name: &str) -> Option<ModuleDigest> {
    name.strip_suffix(SUFFIX)?.parse().ok()
}
