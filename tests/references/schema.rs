//! Describes the keys of a TOML file in Markdown, from its JSON Schema.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::markdown::{link, paragraphs};

/// The maximum depth of nested and referenced schemas.
const DEPTH_MAX: usize = 16;

/// A TOML table with a fixed set of keys.
pub(super) struct Table {
    /// Its header, such as `[[topic]]`; empty for the top level.
    pub(super) header: String,
    pub(super) description: String,
    /// The required keys, then the others, each in alphabetical order.
    pub(super) keys: Vec<Key>,
}

/// A key of a table. Its type and description are Markdown.
pub(super) struct Key {
    pub(super) name: String,
    pub(super) kind: String,
    pub(super) is_required: bool,
    /// The default, as written in TOML.
    pub(super) default: Option<String>,
    pub(super) description: String,
}

/// Returns the tables of a schema, the top level first. A table that occurs in several places is
/// described once, and the keys that hold it link there.
pub(super) fn tables(root: &Value) -> Vec<Table> {
    let top = Place { schema: root, path: String::new(), header: String::new() };
    let mut walk = Walk { root, places: vec![top] };
    let mut tables = Vec::new();
    // Describing a table finds further ones. The schema has finitely many.
    while let Some(Place { schema, path, header }) = walk.places.get(tables.len()).cloned() {
        let properties = schema["properties"].as_object().unwrap();
        let mut keys: Vec<_> =
            properties.keys().map(|name| walk.key(schema, &path, name)).collect();
        keys.sort_by_key(|key| (!key.is_required, key.name.clone()));
        tables.push(Table { header, description: description(schema), keys });
    }
    tables
}

/// Where a table first occurs.
#[derive(Clone)]
struct Place<'a> {
    schema: &'a Value,
    /// Its dotted key.
    path: String,
    header: String,
}

struct Walk<'a> {
    root: &'a Value,
    places: Vec<Place<'a>>,
}

impl<'a> Walk<'a> {
    fn key(&mut self, table: &'a Value, path: &str, name: &str) -> Key {
        let schema = &table["properties"][name];
        let path = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
        let mut required = table["required"].as_array().into_iter().flatten();
        let is_empty = [Value::Null, json!([]), json!({})].contains(&schema["default"]);
        let described = if schema["description"].is_null() { self.resolve(schema) } else { schema };
        Key {
            name: name.to_owned(),
            kind: self.kinds(schema, &path, false, 0).join(" or "),
            is_required: required.any(|key| key == name),
            default: (!is_empty).then(|| schema["default"].to_string()),
            description: description(described),
        }
    }

    fn resolve(&self, schema: &'a Value) -> &'a Value {
        let Some(reference) = schema["$ref"].as_str() else { return schema };
        let target = self.root.pointer(reference.trim_start_matches('#'));
        target.unwrap_or_else(|| panic!("{reference} does not exist"))
    }

    /// The types that a value may have, without null: TOML omits the key instead.
    fn kinds(&mut self, schema: &'a Value, path: &str, is_item: bool, depth: usize) -> Vec<String> {
        assert!(depth < DEPTH_MAX, "{path} is nested too deeply");
        let list = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
        let mut kinds = Vec::new();
        if schema["$ref"].is_string() {
            let target = self.resolve(schema);
            kinds = self.kinds(target, path, is_item, depth + 1);
        } else if schema["properties"].is_object() {
            kinds.push(self.table(schema, path, is_item));
        } else if schema["enum"].is_array() || !schema["const"].is_null() {
            let values = list("enum").chain([&schema["const"]]).filter(|value| !value.is_null());
            kinds.extend(values.map(|value| format!("`{value}`")));
        } else if let Some(format @ ("size" | "duration")) = schema["format"].as_str() {
            kinds.push(format.to_owned());
        } else {
            for option in list("anyOf").chain(list("oneOf")).chain(list("allOf")) {
                kinds.extend(self.kinds(option, path, is_item, depth + 1));
            }
            for name in list("type").chain([&schema["type"]]).filter_map(Value::as_str) {
                match name {
                    "null" => {}
                    "array" => {
                        let items = self.kinds(&schema["items"], path, true, depth + 1);
                        kinds.push(container("array", &items));
                    }
                    "object" => {
                        let values = &schema["additionalProperties"];
                        let values = self.kinds(values, &format!("{path}.NAME"), false, depth + 1);
                        kinds.push(container("table", &values));
                    }
                    _ => kinds.push(name.to_owned()),
                }
            }
        }
        let mut seen = BTreeSet::new();
        kinds.retain(|kind| seen.insert(kind.clone()));
        kinds
    }

    /// Returns a link to the description of a table.
    fn table(&mut self, schema: &'a Value, path: &str, is_item: bool) -> String {
        // Overrides repeat the keys of their resources, and bytes are written inline.
        if path.starts_with("env.NAME.") {
            return "overrides".to_owned();
        }
        if schema["properties"]["base64"].is_object() {
            return "string or `{ base64 }`".to_owned();
        }
        let is_same = |place: &&Place<'_>| place.schema["properties"] == schema["properties"];
        if let Some(place) = self.places.iter().skip(1).find(is_same) {
            return link(&place.header);
        }
        let header = if is_item { format!("[[{path}]]") } else { format!("[{path}]") };
        let linked = link(&header);
        self.places.push(Place { schema, path: path.to_owned(), header });
        linked
    }
}

fn container(name: &str, elements: &[String]) -> String {
    match elements {
        [] => name.to_owned(),
        [element] => format!("{name} of {element}"),
        _ => format!("{name} of ({})", elements.join(" or ")),
    }
}

fn description(schema: &Value) -> String {
    paragraphs(schema["description"].as_str().unwrap_or_default()).join("\n\n")
}

#[test]
fn references_alternatives_and_nested_tables_are_described() {
    let topic = json!({"$ref": "#/$defs/Topic"});
    let tables = tables(&json!({
        "properties": {
            "topic": {"type": "array", "items": topic, "default": []},
            "topics": {"type": "object", "additionalProperties": topic},
        },
        "$defs": {
            "Mode": {"description": "A mode", "oneOf": [{"const": "a"}, {"enum": ["b"]}]},
            "Topic": {
                "required": ["name"],
                "properties": {
                    "count": {"anyOf": [{"type": ["integer", "null"]}, {"type": "string"}]},
                    "mode": {"$ref": "#/$defs/Mode", "default": "a"},
                    "name": {"type": "string"},
                },
            },
        },
    }));
    let kinds = |table: &Table| table.keys.iter().map(|key| key.kind.clone()).collect::<Vec<_>>();
    let [top, topic] = &tables[..] else { panic!("{} tables", tables.len()) };
    assert_eq!(kinds(top), ["array of [`[[topic]]`](#topic)", "table of [`[[topic]]`](#topic)"]);
    assert_eq!(kinds(topic), ["string", "integer or string", r#"`"a"` or `"b"`"#]);
    assert!(top.keys[0].default.is_none() && topic.keys[0].is_required);
    assert_eq!(topic.keys[2].default.as_deref(), Some(r#""a""#));
    assert_eq!(topic.keys[2].description, "A mode.");
}
