//! External tools that some tests need.
//!
//! Such a test is marked `#[ignore = "needs …"]` and calls [`require`]. `cargo test --workspace` reports
//! it as ignored, with the reason. With `--ignored` or `--include-ignored`, as in CI, it runs, and
//! fails if the tool is missing. It never passes by skipping.

use std::ffi::OsString;
use std::path::PathBuf;

use crate::repository;

/// Where `tests/tools/install` puts programs, relative to the repository.
const DIRECTORIES: [&str; 3] = [
    "target/tools/python/bin",
    "target/tools/node/node_modules/.bin",
    "target/tools/seaweedfs/bin",
];

/// Where Debian installs servers. Only root has it in `PATH`.
const SERVER_DIRECTORY: &str = "/usr/sbin";

/// Returns the path of an external program, preferring the pinned version.
///
/// # Panics
/// If the program is missing, or if the calling test is not marked as ignored.
#[track_caller]
pub fn require(program: &str) -> PathBuf {
    // `cargo bench` passes the last one.
    let runs_ignored = std::env::args()
        .any(|arg| ["--ignored", "--include-ignored", "--bench"].contains(&arg.as_str()));
    assert!(runs_ignored, "mark this test with #[ignore = \"needs {program}\"]");
    let found = std::env::split_paths(&search_path())
        .chain([PathBuf::from(SERVER_DIRECTORY)])
        .map(|directory| directory.join(program))
        .find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("this test needs {program}; run tests/tools/install"))
}

/// Returns the path of a Python interpreter that can import `modules`, a comma-separated list.
///
/// # Panics
/// Like [`require`], and if the import fails.
#[track_caller]
pub fn require_python(modules: &str) -> PathBuf {
    let python = require("python3");
    let import = format!("import {modules}");
    let output = std::process::Command::new(&python).args(["-c", &import]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "this test needs {modules}; run tests/tools/install\n{stderr}"
    );
    python
}

/// Returns the path of the Python interpreter in a separate virtualenv of `tests/tools/install`.
///
/// # Panics
/// Like [`require`].
#[track_caller]
pub fn require_python_in(environment: &str) -> PathBuf {
    let python = repository().join("target/tools").join(environment).join("bin/python3");
    // An absolute path replaces the directories that are searched.
    require(python.to_str().expect("paths here are text"))
}

/// Removes the variables that `cargo test` and `.ci/timed` set for a test, from a command that runs Cargo.
/// Build scripts depend on them, so that Cargo would otherwise rebuild their crates.
pub fn remove_cargo_variables(command: &mut tokio::process::Command) {
    const PREFIXES: [&str; 6] = [
        "CARGO_PKG_",
        "CARGO_MANIFEST_",
        "CARGO_BIN_",
        "CARGO_CRATE_",
        "OUT_DIR",
        "RUSTC_BOOTSTRAP",
    ];
    for (name, _) in std::env::vars_os() {
        if PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
}

/// `PATH`, preceded by the directories of the pinned tools.
#[must_use]
pub fn search_path() -> OsString {
    let pinned = DIRECTORIES.iter().map(|directory| repository().join(directory));
    let system = std::env::var_os("PATH").unwrap_or_default();
    std::env::join_paths(pinned.chain(std::env::split_paths(&system))).unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CI runs this one without `--ignored`, and the next one with it.
    #[test]
    #[should_panic(expected = "needs no-such-tool")]
    fn a_test_with_an_undeclared_tool_fails() {
        require("no-such-tool");
    }

    #[test]
    #[ignore = "needs a run with the external tools"]
    #[should_panic(expected = "needs no-such-tool; run tests/tools/install")]
    fn a_test_with_a_missing_tool_fails() {
        require("no-such-tool");
    }
}
