//! The settings of declared resources, for display.

use std::collections::BTreeMap;

use serde_json::Value as Json;
use toml_edit::{ArrayOfTables, Item, Table, Value};

use super::Declarations;
use super::file::KINDS;
use super::form::Form as _;
use crate::values::WebhookHeaderValue;

impl Declarations {
    /// The keys and values of each resource as [`to_toml`](Self::to_toml) writes them, by `KIND NAME`, such as
    /// `topic orders`. A module has its `world` and the keys of its `deploy` table. The header values and the
    /// URL path of a webhook are replaced by `…`, since they may be secret.
    pub fn settings(&self) -> BTreeMap<String, Vec<(String, Json)>> {
        let mut shown = self.clone();
        for webhook in shown.webhooks.iter_mut().map(|webhook| &mut webhook.declaration) {
            webhook.url = without_path(&webhook.url);
            for (_, value) in &mut webhook.headers {
                *value = WebhookHeaderValue { text: "…".to_owned(), secret: None };
            }
        }
        let root = Self::write(&shown);
        let mut all = BTreeMap::new();
        for kind in KINDS {
            let tables = root.get(kind).and_then(Item::as_array_of_tables);
            for table in tables.into_iter().flat_map(ArrayOfTables::iter) {
                let name = table.get("name").and_then(Item::as_str).unwrap_or_default();
                let deploy = table.get("deploy").and_then(Item::as_table);
                let keys = table
                    .iter()
                    .chain(deploy.into_iter().flat_map(Table::iter))
                    .filter(|(key, _)| !matches!(*key, "name" | "path" | "build" | "component"))
                    .filter_map(|(key, item)| Some((key.to_owned(), to_json(item.as_value()?))));
                all.insert(format!("{kind} {name}"), keys.collect());
            }
        }
        all
    }
}

/// Keeps only the scheme, host and port of a URL, since the rest may be a credential.
#[must_use]
pub fn without_path(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return "…".to_owned() };
    let authority = rest.split(['/', '\\', '?', '#']).next().unwrap_or_default();
    format!("{scheme}://{}/…", authority.rsplit('@').next().unwrap_or_default())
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
