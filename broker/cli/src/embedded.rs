//! The files of the repository that the binary carries, so that it works without a checkout.
//!
//! Each source file is a pair of its path from the root of the repository, and its content. The build script lists them with
//! `embedded/walk.rs`.

/// A list of embedded files, each as its path from the repository's root and its content.
type Files = &'static [(&'static str, &'static str)];

/// Includes the files at these paths from the repository's root, as [`Files`]. The build script
/// generates the invocations.
macro_rules! embedded {
    ($($path:literal),+) => {
        &[$(($path, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../", $path)))),+]
    };
}

/// The directory of the Rust module SDK, from the repository's root.
pub(crate) const RUST_SDK: &str = "sdk/module";

/// The source files of the module SDKs of all languages, and the WIT package that defines the
/// interface of modules.
const SDK: Files = include!(concat!(env!("OUT_DIR"), "/SDK.rs"));

/// The source files of the example that `logmill demo` runs, without [`DEMO_INPUT`].
pub(crate) const DEMO: Files = include!(concat!(env!("OUT_DIR"), "/DEMO.rs"));

/// The compiled router of the demo's example. `cargo bless` regenerates it.
pub(crate) const DEMO_ROUTER: &[u8] = include_bytes!("../demo/router.wasm");

/// The compiled consumer of the demo's example. `cargo bless` regenerates it.
pub(crate) const DEMO_CONSUMER: &[u8] = include_bytes!("../demo/consumer.wasm");

/// The templates of `logmill module new`.
const TEMPLATES: Files = include!(concat!(env!("OUT_DIR"), "/TEMPLATES.rs"));

/// The path and content of the demo's input records. The build script has compressed the content
/// with gzip.
pub(crate) const DEMO_INPUT: (&str, &[u8]) = (
    "examples/data/github-webhooks.jsonl",
    include_bytes!(concat!(env!("OUT_DIR"), "/demo-input.gz")),
);

/// Returns the path and content of each file of the SDK in `dir`, such as [`RUST_SDK`], and of the
/// WIT package.
pub(crate) fn sdk(dir: &str) -> Vec<(&'static str, &'static str)> {
    let prefix = format!("{dir}/");
    let files = SDK.iter().copied();
    files.filter(|(path, _)| path.starts_with(&prefix) || path.starts_with("wit/")).collect()
}

/// Returns the files in a subdirectory of `broker/cli/templates`, each as its path from that
/// subdirectory and its content.
pub(crate) fn templates(dir: &str) -> Vec<(&'static str, &'static str)> {
    let prefix = format!("broker/cli/templates/{dir}/");
    TEMPLATES.iter().filter_map(|&(path, text)| Some((path.strip_prefix(&prefix)?, text))).collect()
}

#[cfg(test)]
mod walk;

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn the_embedded_files_are_those_of_the_repository() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for ((_, dirs), embedded) in walk::GROUPS.into_iter().zip([SDK, DEMO, TEMPLATES]) {
            let embedded: Vec<&str> = embedded.iter().map(|(path, _)| *path).collect();
            let existing = walk::walk(&root, dirs).unwrap().files;
            assert_eq!(existing, embedded, "run `touch broker/cli/build.rs`");
        }
        assert_eq!(DEMO_INPUT.0, walk::DEMO_INPUT);
    }

    #[test]
    fn tests_and_outputs_are_neither_embedded_nor_watched() {
        let root = tempfile::tempdir().unwrap();
        let sources = ["sdk/bin/build.mjs", "sdk/src/build/main.py", "sdk/src/index.test.ts"];
        let others = [
            "sdk/.gitignore",
            "sdk/build/lib.py",
            "sdk/dist/index.js",
            "sdk/node_modules/a/index.js",
            "sdk/package-lock.json",
            "sdk/src/__pycache__/a.pyc",
            "sdk/src/a.egg-info/PKG-INFO",
            "sdk/tests/test_a.py",
        ];
        for file in sources.iter().chain(&others) {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        let found = walk::walk(root.path(), &["sdk"]).unwrap();
        assert_eq!(found.files, sources);
        assert_eq!(found.source_dirs, ["sdk/bin"]);
    }
}
