//! The project file as a whole: its short form, its environments, and its JSON Schema.
//!
//! In the *short form*, the only module of a file has its keys at the top level instead of in a `[[module]]`
//! table. An *environment* is a table `[env.NAME]` that overrides keys of the declared resources.
//!
//! Reading has two steps. [`ProjectFile::select`] checks everything that does not depend on variables, in all
//! environments, and merges the overrides of one. [`ProjectFile::declare`] then replaces the variables.

use std::collections::HashMap;
use std::path::Path;

use logmill_model::EnvironmentName;
use serde_json::{Value as Json, json};
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};
use toml_edit::DocumentMut;
use toml_edit::visit_mut::VisitMut as _;

use super::escape::Escaper;
use super::form::{Context, Definitions, Form as _};
use super::syntax::{FileText, Invalid, Node, as_list, as_table, as_table_mut, check_keys};
use super::{DEFAULT_ENVIRONMENT, Declarations, FILE, Variables};
use crate::Error;

/// The top-level keys that hold lists of resources. `module` is the first.
pub(super) const KINDS: [&str; 7] =
    ["module", "topic", "queue", "binding", "webhook", "cron", "token"];
/// The keys of a module that the short form has at the top level.
const MODULE_KEYS: [&str; 7] = ["name", "world", "entry", "build", "component", "deploy", "expect"];

/// The name of a TOML key, with its position in the project file.
type Key<'a> = Spanned<DeString<'a>>;

/// A checked project file with the overrides of one environment. Its variables are not replaced yet.
pub(super) struct ProjectFile<'a> {
    /// The directory of the file, for error messages.
    dir: &'a Path,
    text: FileText<'a>,
    /// The root table, in which every module is a `[[module]]` and no `env` is left.
    root: Node<'a>,
}

impl<'a> ProjectFile<'a> {
    /// Parses `text`, checks it as far as that needs no variables, and applies the overrides of `environment`.
    pub(super) fn select(text: &'a str, dir: &'a Path, environment: &str) -> Result<Self, Error> {
        let text = FileText::new(text);
        let report = |invalid: Invalid| text.report(invalid, dir);
        let mut base = text.parse().map_err(report)?;
        let environments = normalize(&mut base, &text).map_err(report)?;

        // Every environment is merged, so that its errors show up before anyone selects it.
        let mut selected = (environment == DEFAULT_ENVIRONMENT).then(|| base.clone());
        for (name, overrides) in &environments {
            let mut merged = base.clone();
            apply_environment(&mut merged, name, overrides).map_err(report)?;
            Declarations::check(&merged, &text).map_err(report)?;
            if name.get_ref() == environment {
                selected = Some(merged);
            }
        }

        let root = selected.ok_or_else(|| Error::UnknownEnvironment {
            file: dir.join(FILE),
            name: environment.to_owned(),
            declared: environments.keys().map(|name| name.get_ref().to_string()).collect(),
        })?;
        Ok(Self { dir, text, root })
    }

    /// Removes these top-level keys, so that their variables need not be set. Returns whether the file had any.
    pub(super) fn remove(&mut self, keys: &[&str]) -> bool {
        as_table_mut(&mut self.root).is_ok_and(|root| !take(root, keys).is_empty())
    }

    /// Replaces the variables, and returns what the file declares.
    pub(super) fn declare(&self, variables: Variables<'_>) -> Result<Declarations, Error> {
        let report = |invalid: Invalid| self.text.report(invalid, self.dir);
        let context = Context { file: &self.text, variables };
        let declarations = Declarations::read(&self.root, context).map_err(report)?;
        check_names(&self.root, context).map_err(report)?;
        Ok(declarations)
    }
}

/// Expands the short form and checks the file. Removes the environments from `root`, and returns them by name.
fn normalize<'a>(root: &mut Node<'a>, file: &FileText<'_>) -> Result<DeTable<'a>, Invalid> {
    if let Some((setup, _)) = as_table(root)?.get_key_value("setup") {
        return Err(Invalid::at(
            setup,
            "`setup` was removed; declare each resource in a [[topic]], [[queue]], [[binding]], \
             [[webhook]], [[cron]] or [[token]] table, with the flags of its command as keys",
        ));
    }
    let other_keys = ["project", "shard_offset", "input", "test", "env"];
    check_keys(root, &[&other_keys[..], &KINDS[..], &MODULE_KEYS[..]].concat())?;
    if as_table(root)?.is_empty() {
        let message = "the file is empty; add a `project`, or the `name` of a module";
        return Err(Invalid::at(root, message));
    }

    let table = as_table_mut(root)?;
    let project = table.get("project").or_else(|| table.get("name")).cloned();
    expand_short_form(table)?;
    let environments = table.remove("env");
    Declarations::check(root, file)?;

    // After the check, so that an invalid `name` is reported as the name of a module.
    if let Some(project) = project {
        as_table_mut(root)?.insert(Spanned::new(project.span(), "project".into()), project);
    }
    match environments {
        Some(environments) => as_table(&environments).cloned(),
        None => Ok(DeTable::new()),
    }
}

/// Moves the keys of a top-level module, if there are any, into a `[[module]]` in the project's own directory.
fn expand_short_form(root: &mut DeTable<'_>) -> Result<(), Invalid> {
    let mut module = take(root, &MODULE_KEYS);
    let Some(first_key) = module.keys().next() else { return Ok(()) };
    if root.contains_key("module") {
        let name = first_key.get_ref();
        let message = format!(
            "`{name}` belongs to one module; in a file with [[module]] tables, move it below its \
             [[module]], and write a table such as [deploy] as [module.deploy]"
        );
        return Err(Invalid::at(first_key, message));
    }

    // The new keys and values have no text of their own, so their errors point at the module's first key.
    let span = first_key.span();
    let key = |name: &'static str| Spanned::new(span.clone(), DeString::Borrowed(name));
    let node = |value| Spanned::new(span.clone(), value);
    module.insert(key("path"), node(DeValue::String("".into())));
    let modules = std::iter::once(node(DeValue::Table(module))).collect();
    root.insert(key("module"), node(DeValue::Array(modules)));
    Ok(())
}

/// Removes these keys from `table`, and returns their entries in the order of the file.
fn take<'a>(table: &mut DeTable<'a>, keys: &[&str]) -> DeTable<'a> {
    let entries = std::mem::take(table).into_iter();
    let (taken, kept) = entries.partition(|(key, _)| keys.contains(&&**key.get_ref()));
    *table = kept;
    taken
}

/// Merges the overrides of the environment `name` into the resources of `root`.
fn apply_environment<'a>(
    root: &mut Node<'a>,
    name: &Key<'_>,
    environment: &Node<'a>,
) -> Result<(), Invalid> {
    name.get_ref().parse::<EnvironmentName>().map_err(|error| Invalid::at(name, error))?;
    check_keys(environment, &KINDS)?;

    for (kind, resources) in as_table(environment)? {
        let kind: &str = kind.get_ref();
        for (key, overrides) in as_table(resources)? {
            let name: &str = key.get_ref();
            let Some(resource) = find_resource(as_table_mut(root)?, kind, name) else {
                let message = format!(
                    "there is no {kind} {name:?} to override; write its name as it is declared, \
                     in quotes if it contains a dot"
                );
                return Err(Invalid::at(key, message));
            };
            let overrides = as_table(overrides)?;
            if let Some((key, _)) = overrides.get_key_value("name") {
                return Err(Invalid::at(key, "`name` cannot be overridden; use a variable in it"));
            }
            merge(as_table_mut(resource)?, overrides);
        }
    }
    Ok(())
}

/// Returns the table in the list `[[kind]]` that has this `name`, as it is written before variables are replaced.
fn find_resource<'n, 'a>(
    root: &'n mut DeTable<'a>,
    kind: &str,
    name: &str,
) -> Option<&'n mut Node<'a>> {
    let DeValue::Array(resources) = root.get_mut(kind)?.get_mut() else { return None };
    resources.iter_mut().find(|resource| {
        let declared = resource.get_ref().get("name");
        declared.and_then(|declared| declared.get_ref().as_str()) == Some(name)
    })
}

/// Sets the keys of `overrides` in `table`. Two tables under the same key are merged, and any other value is replaced.
fn merge<'a>(table: &mut DeTable<'a>, overrides: &DeTable<'a>) {
    for (key, new) in overrides {
        match (table.get_mut(key).map(Spanned::get_mut), new.get_ref()) {
            (Some(DeValue::Table(old)), DeValue::Table(new)) => merge(old, new),
            (Some(_), _) => {
                // `insert` would keep the span of the old key, and errors must point at the override.
                let entries = std::mem::take(table).into_iter();
                *table = entries
                    .map(|old| if old.0 == *key { (key.clone(), new.clone()) } else { old })
                    .collect();
            }
            (None, _) => {
                table.insert(key.clone(), new.clone());
            }
        }
    }
}

/// Rejects a resource that has the name of an earlier one. All kinds of deployments share one namespace.
///
/// The message leaves the name out, since it may come from a variable.
fn check_names(root: &Node<'_>, context: Context<'_>) -> Result<(), Invalid> {
    let mut names = Vec::new();
    for kind in KINDS {
        let Some(resources) = root.get_ref().get(kind) else { continue };
        let kind = if kind == "cron" { "cron entry" } else { kind };
        for name in as_list(resources)?.iter().filter_map(|table| table.get_ref().get("name")) {
            names.push((name.span().start, kind, String::read(name, context)?));
        }
    }
    names.sort_unstable();

    let mut seen = HashMap::new();
    for (offset, kind, name) in names {
        let is_deployment = matches!(kind, "module" | "queue" | "binding" | "webhook");
        let namespace = if is_deployment { "deployment" } else { kind };
        if let Some((other, other_offset)) = seen.insert((namespace, name), (kind, offset)) {
            let line = context.file.locate(other_offset).line;
            let message =
                format!("this {kind} has the same name as the {other} on line {line}; rename one");
            return Err(Invalid { offset, message });
        }
    }
    Ok(())
}

impl Declarations {
    /// Writes a project file that parses to the same declarations. Keys with their default are omitted.
    /// Characters that a terminal would interpret are escaped.
    pub fn to_toml(&self) -> String {
        let mut document = DocumentMut::from(Self::write(self).into_table().unwrap_or_default());
        Escaper.visit_document_mut(&mut document);
        document.to_string()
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
