//! The files of Logmill that a module project needs: the SDK, and the WIT package that it is
//! generated from.
//!
//! They are embedded, so that a new project builds without this repository.

macro_rules! embedded {
    ($($path:literal),+ $(,)?) => {
        &[$(($path, include_str!(concat!("../../../", $path)))),+]
    };
}

/// The files, with their paths from the root. By convention they are in `vendor/logmill` of a
/// project, whose manifest then needs `logmill-module = { path = "vendor/logmill/sdk/module" }`.
pub(crate) const SDK: &[(&str, &str)] = embedded![
    "sdk/module/Cargo.toml",
    "sdk/module/LICENSE",
    "sdk/module/README.md",
    "sdk/module/src/bindings.rs",
    "sdk/module/src/clock.rs",
    "sdk/module/src/config.rs",
    "sdk/module/src/consumer.rs",
    "sdk/module/src/error.rs",
    "sdk/module/src/filter.rs",
    "sdk/module/src/guest.rs",
    "sdk/module/src/http.rs",
    "sdk/module/src/idempotency.rs",
    "sdk/module/src/lib.rs",
    "sdk/module/src/log.rs",
    "sdk/module/src/message.rs",
    "sdk/module/src/output.rs",
    "sdk/module/src/random.rs",
    "sdk/module/src/router.rs",
    "sdk/module/src/state.rs",
    "sdk/module/src/testing.rs",
    "sdk/module/src/verdict.rs",
    "sdk/module/wit/module.wit",
    "wit/module.wit",
];

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};

    use super::*;

    fn files_under(root: &Path, dir: &str, found: &mut Vec<String>) {
        for entry in fs::read_dir(root.join(dir)).unwrap() {
            let entry = entry.unwrap();
            let path = format!("{dir}/{}", entry.file_name().to_str().unwrap());
            if entry.path().is_dir() {
                files_under(root, &path, found);
            } else {
                found.push(path);
            }
        }
    }

    #[test]
    fn all_files_of_the_sdk_and_the_wit_package_are_embedded() {
        let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut existing = Vec::new();
        files_under(&root, "sdk/module", &mut existing);
        files_under(&root, "wit", &mut existing);
        existing.sort();
        let mut embedded: Vec<_> = SDK.iter().map(|(path, _)| (*path).to_owned()).collect();
        embedded.sort();
        assert_eq!(embedded, existing);
    }
}
