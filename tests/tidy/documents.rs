//! Checks the documents against the repository.

use super::repository::{Repository, TextFile};

const README: &str = "README.md";

pub(crate) fn rust_version(repository: &Repository) -> Vec<String> {
    let Some(readme) = repository.file(README) else { return missing(README) };
    let manifest = repository.file("Cargo.toml").expect("the root has a manifest");
    let version = manifest
        .text
        .lines()
        .find_map(|line| line.strip_prefix("rust-version = "))
        .expect("the manifest has a rust-version")
        .trim_matches('"');
    let stated = rust_versions(&readme.text);
    if stated.is_empty() {
        return vec![format!("{README}: does not say that it needs Rust {version}")];
    }
    stated
        .into_iter()
        .filter(|stated| stated != version)
        .map(|stated| {
            format!("{README}: requires Rust {stated}, but Cargo.toml requires {version}")
        })
        .collect()
}

/// Finds each `Rust 1.2` in a text.
fn rust_versions(text: &str) -> Vec<String> {
    text.split("Rust ")
        .skip(1)
        .map(|after| {
            let end = after.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(after.len());
            after[..end].trim_end_matches('.').to_owned()
        })
        .filter(|version| version.contains('.'))
        .collect()
}

fn missing(path: &str) -> Vec<String> {
    vec![format!("{path}: is missing")]
}

pub(crate) fn paths(repository: &Repository) -> Vec<String> {
    let mut violations = Vec::new();
    let is_document = |file: &&TextFile| {
        let is_checked = ["broker/", "tests/"].iter().any(|dir| file.path.starts_with(dir));
        file.path == README || (is_checked && file.path.ends_with(".md"))
    };
    for document in repository.files.iter().filter(is_document) {
        for named in paths_in(repository, document) {
            if !resolves(repository, document, &named) {
                violations.push(format!("{}: names {named}, which does not exist", document.path));
            }
        }
    }
    violations
}

fn dir_of(document: &TextFile) -> &str {
    document.path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

/// Whether a path exists, relative to the root or to the document, or as the end of a path.
fn resolves(repository: &Repository, document: &TextFile, named: &str) -> bool {
    let dir = dir_of(document);
    let end = format!("/{named}");
    repository.exists(named)
        || repository.exists(&format!("{dir}/{named}"))
        || repository.files.iter().any(|file| file.path.ends_with(&end))
}

/// Finds paths of the repository in backticks: the names of source files, and paths that begin with
/// a directory of the root or next to the document.
fn paths_in(repository: &Repository, document: &TextFile) -> Vec<String> {
    let dir = dir_of(document);
    let begins_here = |text: &str| {
        let first = text.split('/').next().unwrap_or_default();
        let here = |first: &str| repository.exists(first);
        text.contains('/')
            && !first.is_empty()
            && (here(first) || (!dir.is_empty() && here(&format!("{dir}/{first}"))))
    };
    prose(&document.text)
        .split('`')
        .skip(1)
        .step_by(2)
        .filter(|text| !text.contains([' ', '<', '*', '$', '{', '\n', ':']))
        .filter(|text| !is_readers_own(&document.text, text))
        .filter(|text| {
            [".rs", ".md", ".wit"].iter().any(|end| text.ends_with(end)) || begins_here(text)
        })
        .map(str::to_owned)
        .collect()
}

/// Whether the document tells its reader to create a file, or the project that contains it.
fn is_readers_own(document: &str, path: &str) -> bool {
    let first = path.split('/').next().unwrap_or_default();
    let ends = [format!("logmill module new {first}"), format!("{path} -->")];
    document.lines().any(|line| ends.iter().any(|end| line.ends_with(end)))
}

/// A text without its code blocks.
fn prose(text: &str) -> String {
    let blocks = text.split("\n```").enumerate();
    blocks.filter(|(index, _)| index % 2 == 0).map(|(_, part)| part).collect::<Vec<_>>().join("\n")
}

pub(crate) fn commands(repository: &Repository) -> Vec<String> {
    let Some(readme) = repository.file(README) else { return missing(README) };
    let tests: Vec<&str> = repository
        .files
        .iter()
        .filter(|file| file.is_rust() && file.is_test() && !file.is_tidy())
        .map(|file| file.text.as_str())
        .collect();
    commands_in(&readme.text)
        .into_iter()
        .filter(|command| !tests.iter().any(|text| text.contains(command.as_str())))
        .map(|command| format!("{README}: no test runs `{command}`"))
        .collect()
}

/// The commands in a text's shell blocks, except those that no test can run. `console` blocks are
/// run as a page.
fn commands_in(text: &str) -> Vec<String> {
    let mut commands = Vec::new();
    let mut block: Option<&str> = None;
    for line in text.lines() {
        if let Some(language) = line.trim_start().strip_prefix("```") {
            block = if block.is_some() { None } else { Some(language.trim()) };
            continue;
        }
        if !matches!(block, Some("sh" | "bash" | "shell")) {
            continue;
        }
        let line = line.split(" #").next().unwrap_or(line).trim();
        for command in line.strip_prefix("$ ").unwrap_or(line).split(" && ") {
            let command = command.trim_end_matches(" &");
            let exempt = ["git clone ", "cargo test", "cd ", "export ", "#"];
            if !command.is_empty() && !exempt.iter().any(|start| command.starts_with(start)) {
                commands.push(command.to_owned());
            }
        }
    }
    commands
}

#[test]
fn versions_and_commands_are_found() {
    assert_eq!(rust_versions("needs Rust 1.95 or newer, in Rust. Rust 1.96."), ["1.95", "1.96"]);
    let text = "x\n```sh\n# why\ngit clone x && cd x\ncargo test --release\nlogmill dev &   # this\n```\n\
                ```toml\nlogmill = 1\n```\n```console\n$ logmill status\n```\n";
    assert_eq!(commands_in(text), ["logmill dev"]);
}
