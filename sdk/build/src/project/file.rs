//! The project file as a whole: its short form for one module, its environments, and its schema.

use std::collections::HashMap;
use std::path::Path;

use logmill_model::EnvironmentName;
use serde_json::{Value as Json, json};
use toml_edit::DocumentMut;

use super::form::{Definitions, Form as _};
use super::tree::{Content, Entry, Invalid, Node};
use super::{DEFAULT_ENVIRONMENT, Declarations, FILE, Variables};
use crate::Error;

/// The keys of the resources. Modules come first.
pub(super) const KINDS: [&str; 7] =
    ["module", "topic", "queue", "binding", "webhook", "cron", "token"];
/// The keys of a module that a file with only one may have at the top level.
const MODULE_KEYS: [&str; 7] = ["name", "world", "entry", "build", "component", "deploy", "expect"];

/// Checks the project file of `dir` as far as that needs no variables, and applies an environment.
pub(super) fn select(text: &str, dir: &Path, environment: &str) -> Result<Node, Error> {
    let in_project = |invalid: Invalid| invalid.in_project(dir);
    let mut root = Node::parse(text).map_err(in_project)?;
    let environments = normalize(&mut root).map_err(in_project)?;
    let mut selected = (environment == DEFAULT_ENVIRONMENT).then(|| root.clone());
    for overrides in &environments {
        let merged = merge(root.clone(), overrides).map_err(in_project)?;
        if overrides.key == environment {
            selected = Some(merged);
        }
    }
    selected.ok_or_else(|| Error::UnknownEnvironment {
        file: dir.join(FILE),
        name: environment.to_owned(),
        declared: environments.into_iter().map(|entry| entry.key).collect(),
    })
}

/// Reads the result of [`select`], and replaces its variables.
pub(super) fn declare(root: &Node, variables: Variables<'_>) -> Result<Declarations, Invalid> {
    let declarations = Declarations::read(root, variables)?;
    check_names(root, variables)?;
    Ok(declarations)
}

/// Turns a top-level module into a `[[module]]`, checks the file, and takes out its environments.
fn normalize(root: &mut Node) -> Result<Vec<Entry>, Invalid> {
    if let Some(setup) = root.entry("setup") {
        return Err(setup.location.invalid(
            "`setup` was removed; declare each resource in a [[topic]], [[queue]], [[binding]], \
             [[webhook]], [[cron]] or [[token]] table, with the flags of its command as keys",
        ));
    }
    root.check_keys(
        &[&["project", "shard_offset", "input", "test", "env"][..], &KINDS[..], &MODULE_KEYS[..]]
            .concat(),
    )?;
    if root.entries()?.is_empty() {
        let what = "the file is empty; add a `project`, or the `name` of a module";
        return Err(root.location.invalid(what));
    }
    let project = root.entry("project").or_else(|| root.entry("name")).cloned();
    let mut keys = root.take(&MODULE_KEYS);
    if let Some(first) = keys.first() {
        let location = first.location;
        if root.get("module").is_some() {
            let key = &first.key;
            return Err(location.invalid(format!(
                "`{key}` belongs to one module, but there are several; move it below a [[module]]"
            )));
        }
        let node = |content: Content| Node { location, content };
        let path = node(Content::Scalar("string", String::new()));
        keys.push(Entry { key: "path".to_owned(), location, node: path });
        let modules = node(Content::List(vec![node(Content::Table(keys))]));
        root.merge(Entry { key: "module".to_owned(), location, node: modules });
    }
    let environments = root.take(&["env"]);
    Declarations::check(root)?;
    // After the check, so that an invalid `name` is reported as that of a module.
    if let Some(project) = project {
        root.merge(Entry { key: "project".to_owned(), ..project });
    }
    environments.first().map_or_else(|| Ok(Vec::new()), |env| env.node.entries().map(Vec::from))
}

/// Applies the overrides of an environment, and checks the result.
fn merge(mut root: Node, environment: &Entry) -> Result<Node, Invalid> {
    environment.key.parse::<EnvironmentName>().map_err(|why| environment.location.invalid(why))?;
    environment.node.check_keys(&KINDS)?;
    for Entry { key: kind, node: resources, .. } in environment.node.entries()? {
        for Entry { key: name, location, node: overrides } in resources.entries()? {
            let resource = root.find_mut(kind, name).ok_or_else(|| {
                location.invalid(format!(
                    "there is no {kind} {name:?} to override; write its name as it is declared, \
                     in quotes if it contains a dot"
                ))
            })?;
            if let Some(Entry { location, .. }) = overrides.entry("name") {
                return Err(location.invalid("`name` cannot be overridden; use a variable in it"));
            }
            overrides.entries()?.iter().for_each(|entry| resource.merge(entry.clone()));
        }
    }
    Declarations::check(&root)?;
    Ok(root)
}

/// Rejects the second use of a name. The message leaves the name out, since it may come from a variable.
fn check_names(root: &Node, variables: Variables<'_>) -> Result<(), Invalid> {
    let mut names = Vec::new();
    for kind in KINDS {
        let tables = root.get(kind).map(Node::elements).transpose()?.unwrap_or_default();
        for name in tables.iter().filter_map(|table| table.get("name")) {
            let kind = if kind == "cron" { "cron entry" } else { kind };
            names.push((name.location, kind, String::read(name, variables)?));
        }
    }
    names.sort_unstable();
    let mut seen = HashMap::new();
    for (location, kind, name) in names {
        let is_deployment = matches!(kind, "module" | "queue" | "binding" | "webhook");
        let namespace = if is_deployment { "deployment" } else { kind };
        if let Some((other, line)) = seen.insert((namespace, name), (kind, location.line)) {
            let what = format!("this {kind} has the same name as the {other} on line {line}");
            return Err(location.invalid(what + "; rename one"));
        }
    }
    Ok(())
}

impl Declarations {
    /// Writes a project file that parses to the same declarations. Keys with their default are omitted.
    pub fn to_toml(&self) -> String {
        DocumentMut::from(Self::write(self).into_table().unwrap_or_default()).to_string()
    }
}

/// The JSON Schema (draft 2020-12) of a project file. Every key has a `description`.
pub fn json_schema() -> Json {
    let mut definitions = Definitions::new();
    Declarations::schema(&mut definitions);
    let mut schema = definitions.remove("Declarations").unwrap_or_default();
    schema["$schema"] = "https://json-schema.org/draft/2020-12/schema".into();
    schema["$defs"] = definitions.into();
    schema["title"] = FILE.into();
    for key in MODULE_KEYS {
        schema["properties"][key] = schema["$defs"]["ModuleDeclaration"]["properties"][key].clone();
    }
    let mut kinds = serde_json::Map::new();
    for kind in KINDS {
        let reference = schema["properties"][kind]["items"]["$ref"].as_str().unwrap_or_default();
        let table = schema.pointer(reference.trim_start_matches('#')).unwrap_or(&Json::Null);
        let mut keys = table["properties"].as_object().cloned().unwrap_or_default();
        keys.remove("name");
        let overrides =
            json!({"type": "object", "properties": keys, "additionalProperties": false});
        let description = format!(
            "Overrides of `[[{kind}]]` tables by name, as in `[env.prod.{kind}.NAME]`. \
             They take every key except `name`."
        );
        kinds.insert(
            kind.to_owned(),
            json!({"type": "object", "description": description, "additionalProperties": overrides}),
        );
    }
    schema["$defs"]["Environment"] = json!({
        "type": "object",
        "description": "The overrides of an environment. Tables merge by key, and other values are replaced.",
        "properties": kinds,
        "additionalProperties": false
    });
    schema["properties"]["env"] = json!({
        "type": "object",
        "description": "The environments by name, as in `[env.prod]`. `--env` selects one. Default: only `default`, without overrides.",
        "additionalProperties": {"$ref": "#/$defs/Environment"}
    });
    schema
}
