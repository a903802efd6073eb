//! Checks the location of files.

use std::fs;

use super::manifests::Metadata;
use super::repository::Repository;

/// What the root may have. Tool settings are dot files, and `target` is not committed.
const ROOT: [&str; 10] = [
    "Cargo.toml",
    "Cargo.lock",
    "README.md",
    "LICENSE",
    "broker",
    "sdk",
    "examples",
    "wit",
    "tests",
    "target",
];

fn names(repository: &Repository, dir: &str) -> Vec<String> {
    let entries = fs::read_dir(repository.root.join(dir)).into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

pub(crate) fn root(repository: &Repository) -> Vec<String> {
    let names = names(repository, ".").into_iter();
    names
        .filter(|name| !name.starts_with('.') && !ROOT.contains(&name.as_str()))
        .map(|name| format!("{name}: does not belong in the root"))
        .collect()
}

/// A guest that no test uses is untested.
pub(crate) fn guests(repository: &Repository) -> Vec<String> {
    let tests: Vec<&str> = repository
        .files
        .iter()
        .filter(|file| file.is_rust() && file.is_test() && !file.is_tidy())
        .map(|file| file.text.as_str())
        .collect();
    names(repository, "tests/guests")
        .into_iter()
        .filter(|guest| {
            let quoted = format!("\"{guest}\"");
            !tests.iter().any(|text| text.contains(&quoted))
        })
        .map(|guest| format!("tests/guests/{guest}: no test names it"))
        .collect()
}

/// The tests of a file that no module declares never run.
pub(crate) fn undeclared_tests(repository: &Repository, metadata: &Metadata) -> Vec<String> {
    let is_declared = |path: &str| {
        let module = path.trim_end_matches(".rs").trim_end_matches("/mod");
        let (directory, name) = module.rsplit_once('/').unwrap();
        let mut nearby = repository.files.iter().filter(|file| file.path.starts_with(directory));
        nearby.any(|file| file.text.contains(&format!("mod {name};")))
    };
    let tests = repository.files.iter().filter(|file| file.is_rust() && file.is_test());
    tests
        .filter(|file| !metadata.is_target(&file.path) && !is_declared(&file.path))
        .map(|file| format!("{}: no module declares it", file.path))
        .collect()
}
