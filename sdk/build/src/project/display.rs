//! The keys and values of declared resources as JSON, for the plan that `logmill plan` and
//! `logmill apply` show.

use std::collections::BTreeMap;

use serde_json::Value as Json;
use toml_edit::{ArrayOfTables, Item, Table, Value};

use super::Declarations;
use super::file::KINDS;
use super::form::Form as _;

/// The keys that are not shown as settings: the name, the keys that describe a module's build and test, and `deploy`,
/// whose own keys are shown instead.
const HIDDEN_KEYS: [&str; 7] = ["name", "path", "entry", "build", "component", "deploy", "expect"];

impl Declarations {
    /// Returns the keys and values of each resource as [`to_toml`](Self::to_toml) writes them, by `KIND NAME`, such
    /// as `topic orders`. A module has its `world` and the keys of its `deploy` table. The URL and the headers of a
    /// webhook may hold credentials.
    pub fn settings(&self) -> BTreeMap<String, Vec<(String, Json)>> {
        let root = Self::write(self);
        let mut all = BTreeMap::new();
        for kind in KINDS {
            let tables = root.get(kind).and_then(Item::as_array_of_tables);
            for table in tables.into_iter().flat_map(ArrayOfTables::iter) {
                let name = table.get("name").and_then(Item::as_str).unwrap_or_default();
                all.insert(format!("{kind} {name}"), shown_settings(table));
            }
        }
        all
    }
}

/// Returns the keys and values to show for the `table` of one resource, followed by those of its `deploy` table.
fn shown_settings(table: &Table) -> Vec<(String, Json)> {
    let deploy = table.get("deploy").and_then(Item::as_table);
    let mut settings = Vec::new();
    for (key, item) in table.iter().chain(deploy.into_iter().flat_map(Table::iter)) {
        if !HIDDEN_KEYS.contains(&key)
            && let Ok(value) = item.clone().into_value()
        {
            settings.push((key.to_owned(), to_json(&value)));
        }
    }
    settings
}

/// Converts a value that a project file was written with to JSON. Such a value is never a float or
/// a date.
fn to_json(value: &Value) -> Json {
    match value {
        Value::Integer(number) => Json::from(*number.value()),
        Value::Boolean(boolean) => Json::from(*boolean.value()),
        Value::Array(list) => list.iter().map(to_json).collect(),
        Value::InlineTable(table) => {
            table.iter().map(|(key, value)| (key, to_json(value))).collect()
        }
        text => Json::from(text.as_str()),
    }
}
