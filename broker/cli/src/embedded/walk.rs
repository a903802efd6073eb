//! Finds the files that the binary embeds. This is part of the build script.

use std::path::Path;
use std::{fs, io};

/// The demo's input, which is embedded compressed.
pub(crate) const DEMO_INPUT: &str = "examples/data/github-webhooks.jsonl";

/// The name of each constant in `embedded`, and its directories.
pub(crate) const GROUPS: [(&str, &[&str]); 3] = [
    ("SDK", &["sdk/module", "sdk/python", "sdk/typescript", "wit"]),
    ("DEMO", &["examples/data", "examples/github-triage"]),
    (
        "TEMPLATES",
        &[
            "broker/cli/templates/shared",
            "broker/cli/templates/rust",
            "broker/cli/templates/python",
            "broker/cli/templates/typescript",
            "broker/cli/templates/javascript",
        ],
    ),
];

/// What tools write, at any depth.
const OUTPUTS: [&str; 5] =
    ["__pycache__", "node_modules", "target", "package-lock.json", "uv.lock"];
const OUTPUT_SUFFIXES: [&str; 7] =
    [".egg-info", ".pyc", ".tgz", ".tsbuildinfo", ".wasm", ".whl", "~"];
/// Left out only at the top of a directory, since a source directory may have such a name.
const TOP_LEVEL: [&str; 6] = ["tests", "test", "build", "dist", "coverage", "htmlcov"];
/// The endings of files next to which tools write their caches.
const NEAR_CACHES: [&str; 3] = [".py", ".toml", "package.json"];

/// Paths from the root of the repository.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) files: Vec<String>,
    /// The directories in and below which no tool writes, so that any change in them matters.
    pub(crate) source_dirs: Vec<String>,
}

/// Lists the files in directories, in order and following links.
pub(crate) fn walk(root: &Path, dirs: &[&str]) -> io::Result<Found> {
    let mut found = Found::default();
    for dir in dirs {
        visit(root, dir, &TOP_LEVEL, &mut found)
            .map_err(|error| io::Error::new(error.kind(), format!("{dir}: {error}")))?;
    }
    found.files.sort();
    Ok(found)
}

/// Returns whether `dir` is one of the [`Found::source_dirs`].
fn visit(root: &Path, dir: &str, excluded: &[&str], found: &mut Found) -> io::Result<bool> {
    let mut is_source_dir = true;
    for entry in fs::read_dir(root.join(dir))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let path = format!("{dir}/{name}");
        if is_output(&name) || excluded.contains(&name.as_str()) {
            is_source_dir = false;
        } else if root.join(&path).is_dir() {
            is_source_dir &= visit(root, &path, &[], found)?;
        } else if path != DEMO_INPUT {
            is_source_dir &= !NEAR_CACHES.iter().any(|ending| name.ends_with(ending));
            found.files.push(path);
        }
    }
    if is_source_dir {
        found.source_dirs.push(dir.to_owned());
    }
    Ok(is_source_dir)
}

fn is_output(name: &str) -> bool {
    name.starts_with('.')
        || OUTPUTS.contains(&name)
        || OUTPUT_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}
