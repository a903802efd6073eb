//! Checks the dependencies and versions of packages.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use cargo_metadata::DependencyKind;

use super::repository::Repository;

/// The dependencies of the workspace's packages, from `cargo metadata`.
pub(crate) struct Metadata(cargo_metadata::Metadata);

/// Runs cargo in the root of the repository, and returns its output.
fn cargo(arguments: &str) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(arguments.split(' ')).args(["--offline", "--color=never"]);
    let output = cargo.current_dir(logmill_tests::repository()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

impl Metadata {
    pub(crate) fn read() -> Self {
        Self(serde_json::from_str(&cargo("metadata --format-version 1 --no-deps")).unwrap())
    }

    /// The names of a package's binaries.
    pub(crate) fn binaries(&self, package: &str) -> Vec<&str> {
        let packages = self.0.packages.iter().filter(|found| found.name.as_str() == package);
        let targets = packages.flat_map(|package| &package.targets);
        targets.filter(|target| target.is_bin()).map(|target| target.name.as_str()).collect()
    }

    /// Whether this file, relative to the root, is the root of a crate.
    pub(crate) fn is_target(&self, path: &str) -> bool {
        let path = self.0.workspace_root.join(path);
        self.0
            .packages
            .iter()
            .flat_map(|package| &package.targets)
            .any(|target| target.src_path == path)
    }
}

/// The allowed dependencies between our packages. Describe a new one in broker/ARCHITECTURE.md.
const EDGES: [(&str, &[&str]); 30] = [
    ("logmill-model", &[]),
    ("logmill-wire", &["logmill-model"]),
    ("logmill-platform", &[]),
    ("logmill-task", &["logmill-model", "logmill-platform"]),
    ("logmill-headers", &["logmill-model"]),
    ("logmill-log", &["logmill-model", "logmill-platform"]),
    ("logmill-backup", &["logmill-model", "logmill-log"]),
    (
        "logmill-cluster",
        &["logmill-model", "logmill-platform", "logmill-log", "logmill-backup", "logmill-state"],
    ),
    ("logmill-wasm", &["logmill-model", "logmill-platform"]),
    ("logmill-matching", &["logmill-model", "logmill-platform", "logmill-wire"]),
    ("logmill-catalog", &["logmill-model", "logmill-wire", "logmill-matching"]),
    (
        "logmill-state",
        &[
            "logmill-model",
            "logmill-platform",
            "logmill-wire",
            "logmill-matching",
            "logmill-catalog",
            "logmill-log",
        ],
    ),
    (
        "logmill-runtime",
        &[
            "logmill-model",
            "logmill-wire",
            "logmill-matching",
            "logmill-catalog",
            "logmill-log",
            "logmill-wasm",
            "logmill-state",
            "logmill-platform",
        ],
    ),
    (
        "logmill-history",
        &[
            "logmill-model",
            "logmill-wire",
            "logmill-matching",
            "logmill-catalog",
            "logmill-log",
            "logmill-wasm",
            "logmill-state",
            "logmill-platform",
            "logmill-runtime",
        ],
    ),
    (
        "logmill-engine",
        &[
            "logmill-model",
            "logmill-wire",
            "logmill-matching",
            "logmill-catalog",
            "logmill-log",
            "logmill-wasm",
            "logmill-state",
            "logmill-platform",
            "logmill-backup",
            "logmill-runtime",
            "logmill-history",
        ],
    ),
    ("logmill-service", &["logmill-model", "logmill-platform", "logmill-wire", "logmill-engine"]),
    ("logmill-quic", &["logmill-model", "logmill-wire", "logmill-service"]),
    ("logmill-kafka", &["logmill-model", "logmill-wire", "logmill-service"]),
    ("logmill-amqp", &["logmill-model", "logmill-wire", "logmill-headers", "logmill-service"]),
    ("logmill-pubsub", &["logmill-model", "logmill-wire", "logmill-service"]),
    ("logmill-redis", &["logmill-model", "logmill-wire", "logmill-service"]),
    ("logmill-sqs", &["logmill-model", "logmill-wire", "logmill-service"]),
    ("logmill-sns", &["logmill-model", "logmill-wire", "logmill-service", "logmill-sqs"]),
    ("logmill-console", &["logmill-model", "logmill-wire", "logmill-headers"]),
    (
        "logmill-http",
        &[
            "logmill-model",
            "logmill-wire",
            "logmill-service",
            "logmill-console",
            "logmill-sqs",
            "logmill-sns",
        ],
    ),
    (
        "logmill-server",
        &[
            "logmill-platform",
            "logmill-model",
            "logmill-wire",
            "logmill-backup",
            "logmill-engine",
            "logmill-service",
            "logmill-quic",
            "logmill-http",
            "logmill-kafka",
            "logmill-amqp",
            "logmill-pubsub",
            "logmill-redis",
            "logmill-sns",
            "logmill-sqs",
        ],
    ),
    (
        "logmill-cli",
        &[
            "logmill-wire",
            "logmill-model",
            "logmill-platform",
            "logmill-headers",
            "logmill-log",
            "logmill-backup",
            "logmill-cluster",
            "logmill-wasm",
            "logmill-engine",
            "logmill-amqp",
            "logmill-server",
            "logmill-client",
            "logmill-build",
            "logmill-module",
        ],
    ),
    ("logmill-client", &["logmill-model", "logmill-wire"]),
    ("logmill-module", &[]),
    ("logmill-build", &["logmill-model"]),
];

/// These may depend on any package.
const TEST_PACKAGES: [&str; 5] =
    ["logmill-tests", "logmill-guarantees", "logmill-benches", "logmill-load", "logmill-fuzz"];

/// Additional dependencies of tests: fakes and test data from other packages.
const TEST_EDGES: [(&str, &str); 5] = [
    ("logmill-amqp", "logmill-engine"),
    ("logmill-amqp", "logmill-log"),
    ("logmill-kafka", "logmill-log"),
    ("logmill-server", "logmill-log"),
    ("logmill-service", "logmill-log"),
];

/// The allowed dependencies of packages outside of the product, by directory.
fn edges_of_dir(dir: &str) -> &'static [&'static str] {
    if dir.starts_with("examples/clients") { &["logmill-client"] } else { &["logmill-module"] }
}

/// Whether the package `name` in `dir` may depend on our package `needed`.
fn is_allowed(name: &str, dir: &str, needed: &str, kind: DependencyKind) -> bool {
    let allowed = BTreeMap::from(EDGES).get(name).copied().unwrap_or_else(|| edges_of_dir(dir));
    TEST_PACKAGES.contains(&name)
        || allowed.contains(&needed)
// Whatever runs tasks in the broker starts them with this crate.
|| (needed == "logmill-task" && dir.starts_with("broker/") && !dir.starts_with("broker/core/"))
        || (kind == DependencyKind::Development && TEST_EDGES.contains(&(name, needed)))
}

pub(crate) fn edges(Metadata(metadata): &Metadata) -> Vec<String> {
    let mut violations = Vec::new();
    for package in &metadata.packages {
        let name = package.name.as_str();
        let manifest = package.manifest_path.strip_prefix(&metadata.workspace_root).unwrap();
        let dir = manifest.parent().unwrap().as_str();
        for needed in package.dependencies.iter().filter(|dependency| dependency.path.is_some()) {
            if !is_allowed(name, dir, &needed.name, needed.kind) {
                violations.push(format!("{dir}: `{name}` must not depend on `{}`", needed.name));
            }
        }
    }
    violations
}

/// Cargo unifies features over the packages that one command selects. If a dependency had other features in
/// the demo or in one tier of the tests, it would be built twice, with everything that depends on it.
pub(crate) fn feature_differences() -> Vec<String> {
    const SELECTIONS: [(&str, &str); 4] = [
        ("`cargo install`", "--package logmill-cli --edges no-dev"),
        ("`cargo run`", "--edges no-dev"),
        ("`cargo test`", "--edges normal,build,dev"),
        ("the second tier", "--workspace --exclude logmill-cli --exclude logmill-guarantees"),
    ];
    let resolve = |selection: &str| -> BTreeSet<String> {
        let tree = cargo(&format!("tree {selection} --prefix none --format {{p}}[{{f}}]"));
        tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    };

    let workspace = resolve("--workspace");
    let mut violations = Vec::new();
    for (name, selection) in SELECTIONS {
        for package in resolve(selection).difference(&workspace) {
            violations.push(format!(
                "{package}: {name} has fewer features than the workspace; enable them in broker/cli/Cargo.toml"
            ));
        }
    }
    violations
}

/// The SDKs are released together with the broker.
pub(crate) fn sdk_versions(repository: &Repository) -> Vec<String> {
    let version = env!("CARGO_PKG_VERSION");
    let expected = [
        ("sdk/python/pyproject.toml", format!("version = \"{version}\"")),
        ("sdk/bindings/Cargo.toml", format!("version = \"{version}\"")),
        ("sdk/bindings/node/package.json", format!("  \"version\": \"{version}\",")),
        ("sdk/typescript/package.json", format!("  \"version\": \"{version}\",")),
    ];
    let has_line = |path: &str, line: &str| {
        repository.file(path).is_some_and(|file| file.text.lines().any(|found| found == line))
    };
    expected
        .iter()
        .filter(|(path, line)| !has_line(path, line))
        .map(|(path, _)| format!("{path}: must have the workspace's version, {version}"))
        .collect()
}

#[test]
fn an_edge_outside_the_table_is_found() {
    let bad = [
        ("logmill-log", "broker/storage/log", "logmill-wasm"),
        ("logmill-client", "sdk/client", "logmill-engine"),
        ("triage", "examples/github-triage", "logmill-client"),
    ];
    for (name, dir, needs) in bad {
        assert!(!is_allowed(name, dir, needs, DependencyKind::Normal), "{name}");
    }
    let good = [
        ("logmill-engine", "broker/execution/engine", "logmill-log"),
        ("produce", "examples/clients/produce", "logmill-client"),
        ("hostile", "tests/guests/hostile", "logmill-module"),
    ];
    for (name, dir, needs) in good {
        assert!(is_allowed(name, dir, needs, DependencyKind::Normal), "{name}");
    }
}
