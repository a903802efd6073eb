//! The files of the repository that the binary carries, so that it works without a checkout.
//!
//! Each is a pair of its path from the root of the repository, and its content.

macro_rules! embedded {
    ($($path:literal),+ $(,)?) => {
        &[$(($path, include_str!(concat!("../../../", $path)))),+]
    };
}

/// The module SDK and the WIT package.
pub(crate) const SDK: &[(&str, &str)] = embedded![
    "sdk/module/Cargo.toml",
    "sdk/module/LICENSE",
    "sdk/module/README.md",
    "sdk/module/src/batch.rs",
    "sdk/module/src/bindings.rs",
    "sdk/module/src/clock.rs",
    "sdk/module/src/config.rs",
    "sdk/module/src/consumer.rs",
    "sdk/module/src/error.rs",
    "sdk/module/src/filter.rs",
    "sdk/module/src/guest.rs",
    "sdk/module/src/http.rs",
    "sdk/module/src/idempotency.rs",
    "sdk/module/src/json.rs",
    "sdk/module/src/lib.rs",
    "sdk/module/src/log.rs",
    "sdk/module/src/message.rs",
    "sdk/module/src/output.rs",
    "sdk/module/src/random.rs",
    "sdk/module/src/router.rs",
    "sdk/module/src/state.rs",
    "sdk/module/src/stream.rs",
    "sdk/module/src/stream/codec.rs",
    "sdk/module/src/stream/join.rs",
    "sdk/module/src/stream/keyed.rs",
    "sdk/module/src/stream/name.rs",
    "sdk/module/src/stream/tables.rs",
    "sdk/module/src/stream/tests.rs",
    "sdk/module/src/stream/typed.rs",
    "sdk/module/src/stream/window.rs",
    "sdk/module/src/testing.rs",
    "sdk/module/src/testing/driver.rs",
    "sdk/module/src/testing/entries.rs",
    "sdk/module/src/testing/reply.rs",
    "sdk/module/src/verdict.rs",
    "sdk/module/wit/module.wit",
    "wit/module.wit",
];

/// The example that the demo runs, without [`DEMO_INPUT`].
pub(crate) const DEMO: &[(&str, &str)] = embedded![
    "examples/data/LICENSE-MIT",
    "examples/data/README.md",
    "examples/github-triage/README.md",
    "examples/github-triage/consumer/Cargo.toml",
    "examples/github-triage/consumer/src/alert.rs",
    "examples/github-triage/consumer/src/event.rs",
    "examples/github-triage/consumer/src/lib.rs",
    "examples/github-triage/consumer/src/tests.rs",
    "examples/github-triage/consumer/src/triaged.rs",
    "examples/github-triage/expected-ghosts.ndjson",
    "examples/github-triage/expected.ndjson",
    "examples/github-triage/filter/Cargo.toml",
    "examples/github-triage/filter/src/lib.rs",
    "examples/github-triage/ghosts.ndjson",
    "examples/github-triage/logmill.toml",
    "examples/github-triage/malformed.ndjson",
    "examples/github-triage/router/Cargo.toml",
    "examples/github-triage/router/src/lib.rs",
];

/// The example's input, compressed with gzip by the build script.
pub(crate) const DEMO_INPUT: (&str, &[u8]) = (
    "examples/data/github-webhooks.jsonl",
    include_bytes!(concat!(env!("OUT_DIR"), "/demo-input.gz")),
);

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
    fn all_files_of_the_sdk_and_the_demo_are_embedded() {
        let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut existing = Vec::new();
        for dir in ["sdk/module", "wit", "examples/data", "examples/github-triage"] {
            files_under(&root, dir, &mut existing);
        }
        // Such as the `.logmill` of a development broker.
        existing.retain(|path| !path.contains("/."));
        existing.sort();
        let paths = SDK.iter().chain(DEMO).map(|(path, _)| *path);
        let mut embedded: Vec<&str> = paths.chain([DEMO_INPUT.0]).collect();
        embedded.sort_unstable();
        assert_eq!(existing, embedded);
    }
}
