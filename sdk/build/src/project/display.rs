//! The settings of declared resources, for display.

use std::collections::BTreeMap;

use serde_json::Value as Json;
use toml_edit::{ArrayOfTables, Item, Table, Value};

use super::Declarations;
use super::file::KINDS;
use super::form::Form as _;

impl Declarations {
    /// The keys and values of each resource as [`to_toml`](Self::to_toml) writes them, by `KIND NAME`, such as
    /// `topic orders`. A module has its `world` and the keys of its `deploy` table. The URL and the headers of a
    /// webhook may hold credentials.
    pub fn settings(&self) -> BTreeMap<String, Vec<(String, Json)>> {
        let root = Self::write(self);
        let mut all = BTreeMap::new();
        for kind in KINDS {
            let tables = root.get(kind).and_then(Item::as_array_of_tables);
            for table in tables.into_iter().flat_map(ArrayOfTables::iter) {
                let name = table.get("name").and_then(Item::as_str).unwrap_or_default();
                let deploy = table.get("deploy").and_then(Item::as_table);
                let keys = table
                    .iter()
                    .chain(deploy.into_iter().flat_map(Table::iter))
                    .filter(|(key, _)| {
                        !matches!(
                            *key,
                            "name" | "path" | "entry" | "build" | "component" | "deploy" | "expect"
                        )
                    })
                    .filter_map(|(key, item)| {
                        Some((key.to_owned(), to_json(&item.clone().into_value().ok()?)))
                    });
                all.insert(format!("{kind} {name}"), keys.collect());
            }
        }
        all
    }
}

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
