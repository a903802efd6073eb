//! Reads what to install from a `pyproject.toml`: its dependencies and its dependency group `dev`.
//!
//! pip does not know `[tool.uv.sources]`. **A package with a source there is never requested by
//! name**, since an index may have an unrelated package of that name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// The package name of Logmill's module SDK for Python, on which every module must depend.
const SDK: &str = "logmill-module";
/// The dependency group that is installed in addition to the project's dependencies.
const GROUP: &str = "dev";

/// The packages that pip must install for a Python project.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Requirements {
    /// The requirements that pip resolves by itself, as they are written in the manifest.
    pub(super) indexed: Vec<String>,
    /// The packages that have a `path` in `[tool.uv.sources]`, by normalized name.
    pub(super) local: BTreeMap<String, Local>,
}

/// A dependency that is installed from a local directory or archive.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Local {
    /// The path of the dependency: absolute, or relative to the package's root.
    pub(super) path: PathBuf,
    /// The extras that requirements ask for, as in `name[extra]`.
    extras: BTreeSet<String>,
}

/// Why a `pyproject.toml` cannot be used. The message continues a sentence that starts with the
/// file's path.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidManifest {
    #[error("is invalid on line {line}: {message}")]
    Syntax { line: usize, message: String },
    #[error("has dynamic dependencies; list them as `dependencies` in [project]")]
    Dynamic,
    #[error("includes the dependency group {0:?}, but does not define it")]
    UnknownGroup(String),
    #[error("has the invalid requirement {0:?}; it must start with the name of a package")]
    Requirement(String),
    #[error(
        "has a source for {0} in [tool.uv.sources] that pip cannot use; give it a `path`, or require `{0} @ URL`"
    )]
    Source(String),
    #[error(
        "does not depend on {SDK}; declare it as in a project that `logmill module new` creates"
    )]
    NoSdk,
}

/// The parts of a `pyproject.toml` that determine what to install.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Manifest {
    project: Project,
    dependency_groups: BTreeMap<String, Vec<GroupItem>>,
    tool: Tool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Project {
    dependencies: Vec<String>,
    dynamic: Vec<String>,
}

/// An item of a dependency group (PEP 735): a requirement, or the inclusion of another group.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a requirement or an `include-group`")]
enum GroupItem {
    Requirement(String),
    Include {
        #[serde(rename = "include-group")]
        group: String,
    },
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Tool {
    uv: Uv,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Uv {
    sources: BTreeMap<String, toml::Value>,
}

impl Requirements {
    /// Reads the requirements from the `text` of a `pyproject.toml`, which must depend on the
    /// module SDK.
    pub(super) fn parse(text: &str) -> Result<Self, InvalidManifest> {
        let Manifest { project, dependency_groups, tool } =
            toml::from_str(text).map_err(|error: toml::de::Error| {
                let before = text.bytes().take(error.span().map_or(0, |span| span.start));
                let line = before.filter(|byte| *byte == b'\n').count() + 1;
                InvalidManifest::Syntax { line, message: error.message().replace('\n', "; ") }
            })?;
        if project.dynamic.iter().any(|field| field == "dependencies") {
            return Err(InvalidManifest::Dynamic);
        }

        let sources = by_normalized_name(tool.uv.sources);
        let development = development(by_normalized_name(dependency_groups))?;
        let mut requirements = Self::default();
        // Every local source is installed, even one that only another package requires.
        for (name, source) in &sources {
            if let Some(path) = source.get("path").and_then(toml::Value::as_str) {
                let local = Local { path: path.into(), extras: BTreeSet::new() };
                requirements.local.insert(name.clone(), local);
            }
        }

        let mut has_sdk = false;
        for requirement in project.dependencies.into_iter().chain(development) {
            let Some((name, extras)) = split(&requirement) else {
                return Err(InvalidManifest::Requirement(requirement));
            };
            has_sdk |= name == SDK;
            match requirements.local.get_mut(&name) {
                Some(local) => local.extras.extend(extras),
                None if sources.contains_key(&name) => return Err(InvalidManifest::Source(name)),
                None => requirements.indexed.push(requirement),
            }
        }
        if has_sdk { Ok(requirements) } else { Err(InvalidManifest::NoSdk) }
    }
}

impl Local {
    /// Returns the argument that makes pip install this dependency. It is a path that cannot be
    /// mistaken for a package name.
    pub(super) fn argument(&self) -> String {
        let path = Path::new(".").join(&self.path).display().to_string();
        let extras: Vec<&str> = self.extras.iter().map(String::as_str).collect();
        if extras.is_empty() { path } else { format!("{path}[{}]", extras.join(",")) }
    }
}

/// Returns the requirements of the group `dev`, and of the groups that it includes, directly or
/// indirectly.
fn development(
    mut groups: BTreeMap<String, Vec<GroupItem>>,
) -> Result<Vec<String>, InvalidManifest> {
    let mut requirements = Vec::new();
    let mut pending = groups.remove(GROUP).unwrap_or_default();
    let mut seen = BTreeSet::from([GROUP.to_owned()]);
    while let Some(item) = pending.pop() {
        match item {
            GroupItem::Requirement(requirement) => requirements.push(requirement),
            GroupItem::Include { group } if seen.insert(normalize(&group)) => {
                let included = groups.remove(&normalize(&group));
                pending.extend(included.ok_or(InvalidManifest::UnknownGroup(group))?);
            }
            GroupItem::Include { .. } => {}
        }
    }
    requirements.reverse();
    Ok(requirements)
}

/// Returns the normalized name and the extras of a requirement such as `name[a,b]>=1`, or `None` if
/// it is malformed.
fn split(requirement: &str) -> Option<(String, Vec<String>)> {
    let text = requirement.trim_start();
    if !text.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        return None;
    }
    let end = text.find(|letter: char| !letter.is_ascii_alphanumeric() && !is_separator(letter));
    let (name, rest) = text.split_at(end.unwrap_or(text.len()));
    let extras = match rest.trim_start().strip_prefix('[') {
        Some(rest) => rest.split_once(']')?.0,
        None => "",
    };
    let extras = extras.split(',').map(str::trim).filter(|extra| !extra.is_empty());
    Some((normalize(name), extras.map(str::to_owned).collect()))
}

fn by_normalized_name<T>(map: BTreeMap<String, T>) -> BTreeMap<String, T> {
    map.into_iter().map(|(name, value)| (normalize(&name), value)).collect()
}

/// Normalizes the name of a package or group as PEP 503 specifies: lowercase, with each run of
/// separators as one hyphen.
fn normalize(name: &str) -> String {
    let words: Vec<&str> = name.split(is_separator).filter(|word| !word.is_empty()).collect();
    words.join("-").to_ascii_lowercase()
}

fn is_separator(letter: char) -> bool {
    matches!(letter, '-' | '_' | '.')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_with_a_path_are_not_requested_by_name() {
        let text = r#"
            [project]
            dependencies = ["Logmill_Module>=0.1", "attrs==25.1; python_version >= '3'"]
            [dependency-groups]
            dev = ["logmill-module [build, x]", { include-group = "Test" }, "mypy"]
            test = ["pytest", { include-group = "dev" }]
            docs = ["sphinx"]
            [tool.uv.sources]
            "logmill.module" = { path = "sdk", editable = true }
            indirect = { path = "/wheels/indirect.whl" }
            sphinx = { git = "https://example.com/sphinx" }
        "#;
        let Requirements { indexed, local } = Requirements::parse(text).unwrap();
        assert_eq!(indexed, ["attrs==25.1; python_version >= '3'", "pytest", "mypy"]);
        let arguments: Vec<String> = local.values().map(Local::argument).collect();
        assert_eq!(arguments, ["/wheels/indirect.whl", "./sdk[build,x]"]);
    }

    #[test]
    fn what_cannot_be_installed_is_rejected() {
        for (text, part) in [
            ("", "does not depend on logmill-module"),
            ("[project]\ndependencies = 1", "is invalid on line 2"),
            ("[project]\ndynamic = ['dependencies']", "has dynamic dependencies"),
            ("[project]\ndependencies = ['--index-url=x']", "invalid requirement"),
            ("[project]\ndependencies = ['a[b']", "invalid requirement"),
            ("[dependency-groups]\ndev = [{ include-group = 'x' }]", "does not define it"),
            ("project.dependencies = ['a']\ntool.uv.sources.a.git = 'u'", "a source for a"),
        ] {
            let error = Requirements::parse(text).unwrap_err().to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
