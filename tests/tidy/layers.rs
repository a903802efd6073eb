//! Checks the structure inside the engine and the crates below it.

use std::collections::{BTreeMap, BTreeSet};

use super::repository::{Repository, TextFile};
use super::rust::production;

/// The top-level modules that each one imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

/// Reports the top-level modules in `source` that import one another.
pub(crate) fn cycles(repository: &Repository, source: &str) -> Vec<String> {
    let files = repository.files.iter().filter(|file| file.is_rust() && !file.is_test());
    let files: BTreeMap<&str, &str> =
        files.filter_map(|file| Some((file.path.strip_prefix(source)?, &*file.text))).collect();
    let exports: BTreeMap<_, _> =
        paths(files["lib.rs"]).filter_map(|path| Some((*path.last()?, path[0]))).collect();
    let mut imports = Imports::new();
    for (path, text) in files.iter().filter(|(path, _)| **path != "lib.rs") {
        let module = path.split(['/', '.']).next().unwrap();
        let production = text.split("#[cfg(test)]\nmod tests").next().unwrap();
        let used = paths(production).map(|path| *exports.get(path[0]).unwrap_or(&path[0]));
        let others = used.filter(|used| *used != module).map(str::to_owned);
        imports.entry(module.to_owned()).or_default().extend(others);
    }
    in_cycles(imports).iter().map(|(module, used)| format!("{source}{module}: {used:?}")).collect()
}

/// The segments of each path that starts with `crate::`, outside of comments.
fn paths(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let is_code = |start: &usize| !text[..*start].rsplit('\n').next().unwrap().contains("//");
    let starts = text.match_indices("crate::").map(|(start, _)| start).filter(is_code);
    starts.flat_map(|start| {
        let rest = &text[start + "crate::".len()..];
        let (prefix, rest) =
            rest.split_at(rest.find(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).unwrap());
        let group = rest.strip_prefix('{').map_or("", |group| group.split('}').next().unwrap());
        group.split(',').filter_map(move |item| {
            let segments = prefix.split("::").chain(item.trim().split("::"));
            let segments: Vec<_> = segments.filter(|segment| !segment.is_empty()).collect();
            (!segments.is_empty()).then_some(segments)
        })
    })
}

/// Removes modules without imports or importers, until only cycles are left.
fn in_cycles(mut imports: Imports) -> Imports {
    for _ in 0..imports.len() {
        let before = imports.clone();
        imports.retain(|module, used| {
            used.retain(|used| before.contains_key(used));
            !used.is_empty() && before.values().any(|used| used.contains(module))
        });
    }
    imports
}

/// Features belong on their own handles.
pub(crate) fn engine_methods(repository: &Repository) -> Vec<String> {
    let files = repository
        .files
        .iter()
        .filter(|file| file.path.starts_with("broker/execution/engine/src/"));
    files
        .filter(|file| file.text.contains("impl Engine ") && !file.path.ends_with("/engine.rs"))
        .map(|file| format!("{}: add methods to a feature's handle, not to Engine", file.path))
        .collect()
}

/// Reports code that adds definitions to a `CatalogChange`. Outside the reconciler, that bypasses the planner's rules.
pub(crate) fn catalog_writes(file: &TextFile) -> Vec<String> {
    if file.is_test() || file.path.starts_with("broker/execution/engine/src/reconciler") {
        return Vec::new();
    }
    let code: String =
        production(&file.text).replace("impl CatalogChange", "").split_whitespace().collect();
    let sets_field = |literal: &str| {
        literal.split('}').next().unwrap().split([',', ':']).any(|field| field == "catalog")
    };
    let writes = code.split("CatalogChange{").skip(1).any(sets_field)
        || ["push(", "extend(", "append(", "insert("]
            .iter()
            .any(|method| code.contains(&format!(".catalog.{method}")))
        || code.contains("change.catalog=");
    Vec::from_iter(
        writes.then(|| format!("{}: change definitions with a command of the planner", file.path)),
    )
}

/// The planner's result must depend only on its arguments.
pub(crate) fn io_in_catalog(file: &TextFile) -> Vec<String> {
    if !file.path.starts_with("broker/core/catalog/") {
        return Vec::new();
    }
    let found = ["async ", "std::fs", "std::io", "std::env", "std::thread", "::now("]
        .into_iter()
        .filter(|word| file.text.contains(word));
    found
        .map(|word| format!("{}: replace `{word}` with one of the planner's facts", file.path))
        .collect()
}

#[test]
fn only_writes_of_definitions_are_reported() {
    for (code, count) in [
        ("change\n.catalog\n.push(record)", 1),
        ("CatalogChange { class, catalog: vec![record] }", 1),
        ("CatalogChange { cursors }; change.catalog.len()", 0),
    ] {
        assert_eq!(catalog_writes(&TextFile::new("broker/a.rs", code)).len(), count, "{code}");
    }
}

#[test]
fn paths_are_split_into_segments() {
    let text = "use crate::a::{B, c::D};\n// crate::e\ncrate::f(); use crate::{G, h};";
    let expected = [vec!["a", "B"], vec!["a", "c", "D"], vec!["f"], vec!["G"], vec!["h"]];
    assert_eq!(paths(text).collect::<Vec<_>>(), expected);
}

#[test]
fn only_the_modules_of_a_cycle_are_reported() {
    let edges = [("a", "b"), ("b", "c"), ("c", "b"), ("d", "e")];
    let imports = edges.map(|(module, used)| (module.to_owned(), [used.to_owned()].into()));
    assert!(in_cycles(imports.into()).keys().eq(["b", "c"]));
}

/// These protocols are one crate each. Elsewhere, only the `Protocol` enum, its metric label and the server name them.
pub(crate) fn names_of_gateways(repository: &Repository) -> Vec<String> {
    let files = repository.files.iter().filter(|file| must_not_name_gateways(file));
    let names = |file: &&TextFile| {
        let text = file.text.to_lowercase();
        let mut words = text.split(|c: char| !c.is_alphanumeric());
        text.contains("pub/sub") || words.any(|word| ["pubsub", "redis"].contains(&word))
    };
    files.filter(names).map(|file| file.path.clone()).collect()
}

/// Whether a file is Rust code below the protocols, apart from the two files that list all protocols.
fn must_not_name_gateways(file: &TextFile) -> bool {
    let layers = ["broker/core/", "broker/storage/", "broker/execution/", "broker/service/"];
    let protocol_lists = ["types/audit.rs", "metrics/catalog.rs"];
    file.is_rust()
        && layers.iter().any(|layer| file.path.starts_with(layer))
        && !protocol_lists.iter().any(|path| file.path.ends_with(path))
}

/// Reports the identifiers in production code below the protocols that name SNS, SQS or the RSA signer of SNS.
/// Comments, messages and stored texts may name them.
pub(crate) fn aws_identifiers(file: &TextFile) -> Vec<String> {
    // The header prefix that is reserved for the gateway, and the size that its memory budget must allow.
    const ALLOWED: [&str; 2] = ["SQS_PREFIX", "SQS_REQUEST_BYTES_MAX"];
    if file.is_test() || !must_not_name_gateways(file) {
        return Vec::new();
    }

    let names_aws = |identifier: &str| {
        let is_word = |word: &str| ["sns", "sqs", "rsa"].contains(&word.to_lowercase().as_str());
        identifier.split('_').any(is_word)
            || ["Sns", "Sqs", "Rsa"].iter().any(|word| identifier.contains(word))
    };
    let mut violations = Vec::new();
    for line in production(&file.text).lines() {
        // Between the quotes of a line, every second part is a string literal.
        let code: String = line.split('"').step_by(2).collect();
        let code = code.split("//").next().unwrap();
        for identifier in code.split(|c: char| !c.is_alphanumeric() && c != '_') {
            if names_aws(identifier) && !ALLOWED.contains(&identifier) {
                violations.push(format!("{}: move {identifier} to its gateway", file.path));
            }
        }
    }
    violations
}
